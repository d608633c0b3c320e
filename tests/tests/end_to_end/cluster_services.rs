//! Services and networks that belong to a cluster, while its hosts fail.

use std::collections::BTreeSet;
use std::net::TcpStream;
use std::process::Command;
use std::thread::sleep;
use std::time::{Duration, Instant};

use perf::lab::overlay::{HostKind, Plan};
use perf::lab::underlay::Underlay;
use serde_json::Value;
use tests::greeter::{connect, greeted, serve, speak};
use tests::{End, PATIENCE, Sites, eventually};

use super::cluster::{bare, gather, plug, refusal, resolve, run, state, wait_for_network};

const ELECTION: Duration = Duration::from_secs(60);

/// Three managers with a backend each, and a client outside. The first has created the service.
struct Cluster {
    sites: Sites,
    plan: Plan,
}

impl Cluster {
    fn start() -> Self {
        let plan = Plan::new("", Underlay::default());
        let plan = (0..3).fold(plan, |plan, _| plan.host(HostKind::Heddle, 1));
        let plan = plan.host(HostKind::Kernel, 0);
        let mut sites = Sites::start(plan.clone());
        (0..3).for_each(|host| sites.reconfigure(host, |text| bare(&text)));
        gather(&sites, 3, plan.host_address(0));
        let cluster = Self { sites, plan };
        for line in [
            "cluster promote host-2",
            "cluster promote host-3",
            "network create app --driver overlay",
        ] {
            cluster.run(0, line);
        }
        for host in 0..3 {
            wait_for_network(&cluster.sites, host, "app");
            plug(&cluster.sites, (host, host), "app");
            serve(cluster.sites.container(host).netns(), 80, host);
        }
        let backends = "--backend app-0 --backend app-1 --backend app-2";
        cluster.run(0, &format!("service create web --network app --port 8080:80 {backends}"));
        (0..3).for_each(|host| cluster.wait_for_backends(host, &[0, 1, 2]));
        eventually("all three vote", ELECTION, || {
            let voters =
                cluster.run(0, "cluster status --json").matches("\"decides\": true").count();
            (voters == 3).then_some(())
        });
        cluster
    }

    fn run(&self, host: usize, line: &str) -> String {
        run(&self.sites, host, &line.split(' ').collect::<Vec<_>>())
    }

    fn inspect(&self, host: usize, kind: &str, name: &str) -> Value {
        serde_json::from_str(&self.run(host, &format!("{kind} inspect {name}"))).unwrap()
    }

    /// A connection to a host's published port, and its backend.
    fn connect(&self, host: usize) -> Option<(TcpStream, usize)> {
        let (outside, entry) =
            (self.sites.topology().host(3).netns(), self.plan.host_address(host));
        let mut stream = connect(outside, (&entry.to_string(), 8080)).ok()?;
        let (backend, _) = greeted(&mut stream);
        Some((stream, backend))
    }

    /// The backends of the next connections; `None` if one fails.
    fn backends(&self, host: usize) -> Option<BTreeSet<usize>> {
        (0..30).map(|_| Some(self.connect(host)?.1)).collect()
    }

    fn wait_for_backends(&self, host: usize, expected: &[usize]) {
        eventually(&format!("host {host} serves {expected:?}"), PATIENCE, || {
            self.backends(host).filter(|found| found.iter().eq(expected))
        });
    }

    /// Isolated ports of the bridge between the hosts do not reach each other.
    fn isolate(&self, hosts: &[usize], state: &str) {
        let middle = self.sites.topology().wire().middle().unwrap();
        for host in hosts {
            let mut command = Command::new("bridge");
            command.args(["link", "set", "dev", &format!("port{host}"), "isolated", state]);
            assert!(middle.netns().run(|| command.status()).unwrap().unwrap().success());
        }
    }

    fn wait_for_state(&self, host: usize, of: usize, expected: &str) {
        eventually(expected, PATIENCE, || (state(&self.sites, host, of) == expected).then_some(()));
    }
}

#[test]
fn a_service_outlives_the_host_that_created_it() {
    let mut cluster = Cluster::start();
    // It is published on one host only, so it belongs to that host.
    cluster.run(0, "service create own --network app --port 9090:80,mode=host --backend app-1");
    let file: toml::Table = cluster.sites.topology().configuration(2).parse().unwrap();
    let cache = format!("{}/cluster-records.json", file["host"]["state"].as_str().unwrap());
    eventually("it is cached", PATIENCE, || {
        std::fs::read_to_string(&cache).ok().filter(|text| text.contains("9090"))
    });
    cluster.sites.end(0, End::Killed);
    cluster.wait_for_state(1, 0, "dead");
    cluster.run(1, "service update web --backend-rm app-1");
    assert_eq!(cluster.backends(1), Some([2].into()));
    cluster.run(2, "service update web --backend-add app-1");

    cluster.sites.end(2, End::Killed);
    cluster.sites.launch(2);
    cluster.sites.reconfigure(2, |text| bare(&text));
    // It starts with the plan's file, whose port displaces its endpoint until the reload.
    eventually("its endpoint is back", PATIENCE, || {
        cluster.run(2, "show ports").contains("app-2").then_some(())
    });
    cluster.wait_for_backends(2, &[1, 2]);
    assert_eq!(cluster.inspect(2, "service", "own")["host"], "host-1");

    cluster.run(1, "cluster rm host-1");
    let in_use = refusal(&cluster.sites, 2, &["network", "rm", "app"]);
    assert!(in_use.contains("service `web`"), "{in_use}");
    [1, 2].into_iter().for_each(|host| cluster.wait_for_backends(host, &[1, 2]));
    cluster.run(2, "service rm web");
    assert!(cluster.connect(2).is_none());
}

#[test]
fn connections_survive_a_host_that_is_unreachable_for_six_seconds() {
    survive_a_short_fault(&Cluster::start());
}

#[test]
#[ignore = "the same with a service of the cluster runs by default"]
fn connections_of_a_service_in_a_file_survive_that_too() {
    let mut cluster = Cluster::start();
    let subnets = cluster.inspect(0, "network", "app")["subnets"].clone();
    let vip = subnets.to_string().replace(".0/24", ".250");
    cluster.run(0, "service rm web");
    let tables = format!(
        "[[network]]\nname = 'app'\ndriver = 'overlay'\nsubnets = {subnets}\n\
         [[service]]\nname = 'file'\nnetwork = 'app'\nvip = {vip}\nports = ['8080:80']\n\
         backends = [{{ endpoint = 'app-0' }}, {{ endpoint = 'app-1' }}, {{ endpoint = 'app-2' }}]"
    );
    cluster.sites.reconfigure(0, |text| format!("{}\n{tables}", bare(&text)));
    (0..3).for_each(|host| cluster.wait_for_backends(host, &[0, 1, 2]));
    assert_eq!(cluster.inspect(2, "service", "file")["host"], "host-1");
    survive_a_short_fault(&cluster);
}

#[test]
#[ignore = "it waits for probes to time out"]
fn hosts_avoid_backends_that_only_others_reach() {
    let cluster = Cluster::start();
    let to_last = || cluster.connect(1).filter(|(_, backend)| *backend == 2);
    let (mut stream, _) = eventually("a connection over the path", PATIENCE, to_last);
    cluster.wait_for_state(1, 2, "alive");
    cluster.wait_for_state(2, 1, "alive");

    cluster.isolate(&[1, 2], "on");
    for (host, backends) in [(1, [0, 1]), (2, [0, 2])] {
        eventually("a backend has no weight", PATIENCE, || {
            cluster.run(host, "show services --json").contains("\"weight\": 0").then_some(())
        });
        assert_eq!(cluster.backends(host), Some(backends.into()));
        assert_eq!(state(&cluster.sites, host, 3 - host), "suspect");
    }
    cluster.wait_for_backends(0, &[0, 1, 2]);

    cluster.isolate(&[1, 2], "off");
    speak(&mut stream);
    [1, 2].into_iter().for_each(|host| cluster.wait_for_backends(host, &[0, 1, 2]));
}

fn survive_a_short_fault(cluster: &Cluster) {
    let to_last = || cluster.connect(0).filter(|(_, backend)| *backend == 2);
    let (mut to_last, _) = eventually("a connection to the last host", PATIENCE, to_last);
    let from_last = || cluster.connect(2).filter(|(_, backend)| *backend == 0);
    let (mut from_last, _) = eventually("a connection through it", PATIENCE, from_last);
    cluster.wait_for_state(0, 2, "alive");

    let begun = Instant::now();
    cluster.sites.topology().wire().part(&[2]).unwrap();
    cluster.wait_for_state(0, 2, "dead");
    cluster.wait_for_state(2, 0, "dead");
    assert_eq!(cluster.backends(0), Some([0, 1].into()));
    sleep(Duration::from_secs(6).saturating_sub(begun.elapsed()));
    cluster.sites.topology().wire().part(&[]).unwrap();
    speak(&mut to_last);
    speak(&mut from_last);
    cluster.wait_for_backends(0, &[0, 1, 2]);
}

#[test]
fn a_network_is_updated_on_every_host() {
    let mut cluster = Cluster::start();
    let to_second = || cluster.connect(0).filter(|(_, backend)| *backend == 1);
    let (mut stream, _) = eventually("a connection between two hosts", PATIENCE, to_second);
    cluster.sites.end(2, End::Stopped);
    cluster.run(1, "network update app --mac-limit 67");
    cluster.sites.launch(2);
    cluster.sites.reconfigure(2, |text| bare(&text));
    for host in 0..3 {
        eventually("it has the update", PATIENCE, || {
            (cluster.inspect(host, "network", "app")["mac_limit"] == 67).then_some(())
        });
    }
    speak(&mut stream);
    let fixed =
        refusal(&cluster.sites, 0, &["network", "update", "app", "--subnet", "10.67.0.0/24"]);
    assert!(fixed.contains("cannot be modified"), "{fixed}");
}

#[test]
fn a_round_robin_service_without_ports_resolves_on_every_host() {
    let cluster = Cluster::start();
    let create = "service create names --network app --mode dnsrr --backend app-0 --backend app-1";
    cluster.run(0, create);
    let address = |host: usize| {
        let endpoint = cluster.inspect(host, "endpoint", &format!("app-{host}"));
        endpoint["address"][0].as_str().unwrap().split_once('/').unwrap().0.to_owned()
    };
    let wait_for_names = |expected: &[String]| {
        for host in 0..3 {
            eventually("the name resolves to the backends", PATIENCE, || {
                let found = resolve(&cluster.sites, host, "127.0.0.11", "names");
                (found == expected.iter().cloned().collect()).then_some(())
            });
        }
    };
    wait_for_names(&[address(0), address(1)]);
    assert_eq!(cluster.inspect(2, "service", "names")["host"], "*");
    let table = cluster.run(2, "show services");
    let rows: Vec<_> = table.lines().filter(|line| line.contains("names")).collect();
    assert!(rows.len() == 2 && rows[0].contains(&format!(" {} ", address(0))), "{table}");

    // No backend listens on that port.
    cluster.run(2, "service update names --health tcp,port=81,interval=100ms");
    serve(cluster.sites.container(1).netns(), 81, 1);
    wait_for_names(&[address(1)]);
}
