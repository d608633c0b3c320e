//! Docker Engines in swarm mode, whose services are on a network of heddle's.

use std::collections::BTreeSet;
use std::process::Command;
use std::time::Duration;

use dataplane::device::netns::Netns;
use perf::lab::overlay::{HostKind, Plan};
use perf::lab::underlay::Underlay;
use tests::greeter::{connect, greeted, read, serve};
use tests::{Engine, PATIENCE, Sites, eventually};

/// What heddle is called as a plugin, on all nodes.
const DRIVER: &str = "heddle";
/// The same where a network asks for it.
const TAGGED: &str = "heddle:latest";
/// Swarm mode has the usual ports for itself.
const VXLAN: u16 = 4790;
/// How long engines may take until a service is as it is wanted.
const SETTLED: Duration = Duration::from_secs(60);
const CLUSTER: u16 = 7950;

/// Two hosts in one cluster of heddle's and one swarm, with the manager first.
fn swarm(mut plan: Plan) -> (Sites, [Engine; 2]) {
    plan.port = VXLAN;
    let mut sites = Sites::start(plan.clone());
    let addresses = [0, 1].map(|host| plan.host_address(host).to_string());
    for (host, address) in addresses.iter().enumerate() {
        let tells = |table: &&str| !table.contains("[[");
        sites.reconfigure(host, |text| {
            let own = text.split("\n\n").filter(tells).collect::<Vec<_>>().join("\n\n");
            format!("{own}\n[cluster]\nlisten = \"{address}:{CLUSTER}\"\n")
        });
    }
    heddle(&sites, 0, &["cluster", "init"]);
    let token = heddle(&sites, 0, &["cluster", "token"]);
    heddle(&sites, 1, &["cluster", "join", &token, &format!("{}:{CLUSTER}", addresses[0])]);
    let engines = [0, 1].map(|host| Engine::start_for_swarm(&sites, host, DRIVER));
    engines[0].run(&["swarm", "init", "--advertise-addr", &addresses[0]]);
    let token = engines[0].run(&["swarm", "join-token", "--quiet", "worker"]);
    let join = ["swarm", "join", "--advertise-addr", &addresses[1], "--token", &token];
    engines[1].run(&[&join[..], &[&addresses[0]]].concat());
    (sites, engines)
}

/// What heddle prints for a command on a host.
fn heddle(sites: &Sites, host: usize, words: &[&str]) -> String {
    let output = sites.command(host, words).output().unwrap();
    assert!(output.status.success(), "{words:?}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).unwrap().trim().to_owned()
}

/// The container of a service that runs on a host, and its address.
fn own(engine: &Engine, service: &str) -> Option<(String, String)> {
    let filter = format!("label=com.docker.swarm.service.name={service}");
    let all = engine.run(&["ps", "--quiet", "--filter", &filter]);
    let task = all.lines().next()?;
    let format = "{{.NetworkSettings.Networks.web.IPAddress}}";
    Some((task.to_owned(), engine.run(&["inspect", "--format", format, task])))
}

/// Has every task get a file from every one.
fn reach(engines: &[Engine; 2], tasks: &[(String, String); 2]) {
    let sum = Command::new("sha256sum").arg("/bin/busybox").output().unwrap().stdout;
    let sum = String::from_utf8(sum).unwrap();
    for (engine, (task, _)) in engines.iter().zip(tasks) {
        for (_, address) in tasks {
            let script = format!("nc -w 5 {address} 80 </dev/null | sha256sum");
            let get = ["exec", task, "sh", "-c", &script];
            eventually("they reach each other", PATIENCE, || {
                (engine.run(&get).split(' ').next() == sum.split(' ').next()).then_some(())
            });
        }
    }
}

/// The addresses that a container is told for a name.
fn resolve(engine: &Engine, container: &str, name: &str) -> BTreeSet<String> {
    let said = engine.command(&["exec", container, "nslookup", name]).output().unwrap();
    let said = String::from_utf8(said.stdout).unwrap();
    let answer = said.lines().filter_map(|line| line.strip_prefix("Address: "));
    answer.map(|address| address.trim().to_owned()).collect()
}

#[test]
fn tasks_on_two_hosts_find_and_reach_each_other() {
    let plan =
        Plan::new("", Underlay::default()).host(HostKind::Heddle, 1).host(HostKind::Heddle, 1);
    let (sites, mut engines) = swarm(plan);
    let create = ["network", "create", "--driver", TAGGED, "--opt", "encrypted", "--attachable"];
    engines[0].run(&[&create[..], &["web"]].concat());
    let create = ["service", "create", "--detach", "--no-resolve-image", "--network", "web"];
    let how = ["--mode", "global", "--stop-grace-period", "1s", "--endpoint-mode", "dnsrr"];
    let send = ["busybox", "nc", "-ll", "-p", "80", "-e", "cat", "/bin/busybox"];
    engines[0].run(&[&create[..], &how, &["--name", "app"], &send].concat());
    let both = || Some([own(&engines[0], "app")?, own(&engines[1], "app")?]);
    let tasks = eventually("each host has a task", SETTLED, both);
    let addresses: BTreeSet<_> = tasks.iter().map(|(_, address)| address.clone()).collect();
    for (engine, (task, _)) in engines.iter().zip(&tasks) {
        for name in ["app", "tasks.app"] {
            let is_known = || (resolve(engine, task, name) == addresses).then_some(());
            eventually("both tasks are known by name", SETTLED, is_known);
        }
    }
    reach(&engines, &tasks);
    assert_ne!(sites.show(0, "sas")["sas"], serde_json::json!([]), "what they say is encrypted");
    engines[1].container("other", "web", &[], &["sleep", "3600"]);
    assert_eq!(resolve(&engines[1], "other", "app"), addresses);
    engines[1].run(&["rm", "--force", "other"]);

    // The engine that leads the swarm next has the network allocated again.
    let options = ["network", "inspect", "--format", "{{.Options}}", "web"];
    let before = engines[0].run(&options);
    assert!(before.contains("vni:"), "{before}");
    engines[0].stop();
    engines[0].launch(&sites);
    let both = || Some([own(&engines[0], "app")?, own(&engines[1], "app")?]);
    reach(&engines, &eventually("there is a task again", SETTLED, both));
    assert_eq!(engines[0].run(&options), before);

    engines[0].run(&["service", "rm", "app"]);
    eventually("the swarm has noticed that no task needs it", SETTLED, || {
        let removed = engines[0].command(&["network", "rm", "web"]).output().unwrap();
        let why = String::from_utf8_lossy(&removed.stderr);
        assert!(removed.status.success() || why.contains("is in use by task"), "{why}");
        removed.status.success().then_some(())
    });
    eventually("nothing of it is left", SETTLED, || {
        (0..2)
            .all(|host| !heddle(&sites, host, &["network", "ls"]).contains("docker-"))
            .then_some(())
    });
}

#[test]
fn a_service_with_a_label_is_reached_at_its_address_and_published_port() {
    let directory = tempfile::tempdir().unwrap();
    let manager = directory.path().join("docker.sock");
    let plan =
        Plan::new("", Underlay::default()).host(HostKind::Heddle, 1).host(HostKind::Heddle, 1);
    let mut plan = plan.host(HostKind::Kernel, 1);
    // Both hear of services, as two do that are beside managers.
    plan.settings.host = format!("swarm = {manager:?}\n");
    let (sites, engines) = swarm(plan.clone());
    std::os::unix::fs::symlink(engines[0].socket(), &manager).unwrap();
    engines[0].run(&["network", "create", "--driver", TAGGED, "web"]);
    let create = ["service", "create", "--detach", "--no-resolve-image", "--network", "web"];
    let how = ["--mode", "global", "--stop-grace-period", "1s", "--label", "heddle.port=8080:80"];
    engines[0].run(&[&create[..], &how, &["--name", "app", "busybox", "sleep", "3600"]].concat());
    let both = || Some([own(&engines[0], "app")?, own(&engines[1], "app")?]);
    let tasks = eventually("each host has a task", SETTLED, both);
    for (host, (task, _)) in tasks.iter().enumerate() {
        let format = "{{.NetworkSettings.SandboxKey}}";
        let netns = engines[host].run(&["inspect", "--format", format, task]);
        serve(&Netns::open(netns).unwrap(), 80, host);
    }
    let outside = sites.topology().host(2).netns();
    for (host, (task, client)) in tasks.iter().enumerate() {
        let vip = || resolve(&engines[host], task, "app").into_iter().next();
        let vip = eventually("the service has an address", PATIENCE, vip);
        let script = format!("nc -w 5 {vip} 80 </dev/null");
        let mut served = [BTreeSet::new(), BTreeSet::new()];
        eventually("both tasks serve", SETTLED, || {
            let said =
                engines[host].command(&["exec", task, "sh", "-c", &script]).output().unwrap();
            if !said.stdout.is_empty() {
                let (server, seen) = read(&said.stdout);
                assert!(
                    server == host || seen.to_string() == *client,
                    "{seen} instead of {client}"
                );
                served[0].insert(server);
            }
            if let Ok(mut stream) = connect(outside, (&plan.host_address(host).to_string(), 8080)) {
                let (server, seen) = greeted(&mut stream);
                assert_eq!(seen, plan.host_address(2), "the server sees who asks");
                served[1].insert(server);
            }
            served.iter().all(|served| *served == BTreeSet::from([0, 1])).then_some(())
        });
    }

    engines[0].run(&["service", "rm", "app"]);
    eventually("heddle has no such service any more", PATIENCE, || {
        (0..2)
            .all(|host| sites.show(host, "services")["services"] == serde_json::json!([]))
            .then_some(())
    });
}
