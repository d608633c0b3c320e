//! Generated configuration lists, and sequences of ADD, CHECK, DEL, restarts and reboots.

use tests::prelude::*;

use super::host::{CniHost, Conflist, HOST_IP, ROUTER_IP};

const POD_COUNT: usize = 4;
/// How long the first attempt of a connection waits.
const FIRST_TIMEOUT: Duration = Duration::from_millis(200);

test_cases! {
    bridge_chains_behave_as_with_the_reference_plugin: compare("bridge"),
    ptp_chains_behave_as_with_the_reference_plugin: compare("ptp"),
    macvlan_chains_behave_as_with_the_reference_plugin: compare("macvlan"),
}

fn compare(plugin: &str) {
    let first_seed = env_number("HEDDLE_SEED", 67);
    for seed in first_seed..first_seed + short_or_full(1, 15) {
        let mut random = Random::new(seed);
        let lists = [0, 1].map(|number| generate_list(&mut random, plugin, number));
        println!("HEDDLE_SEED={seed}");
        lists.iter().for_each(|list| println!("{} {}", list.version, json!(list.plugins)));
        let mut run = Run { hosts: CniHost::pair(), lists, pods: BTreeMap::new() };
        (0..3).for_each(|pod| run.add(pod, pod / 2));
        run.compare_all();
        for _ in 0..short_or_full(4, 8) {
            run.step(&mut random);
            run.compare_all();
        }
        run.delete_all();
    }
}

fn generate_list(random: &mut Random, plugin: &str, number: usize) -> Conflist {
    let version = random.choose(&["0.3.0", "0.3.1", "0.4.0", "1.0.0", "1.0.0"]);
    let mut one_in = |count| random.below(count) == 0;
    let prefix = format!("10.{}.{number}", if plugin == "macvlan" { 80 } else { 70 });
    let mut main = json!({ "type": plugin });
    let mut ranges = vec![json!([{ "subnet": format!("{prefix}.0/24") }])];
    let mut routes = vec![json!({ "dst": "0.0.0.0/0" })];
    match plugin {
        "bridge" => {
            main["isGateway"] = (!one_in(5)).into();
            main["isDefaultGateway"] = one_in(4).into();
            main["hairpinMode"] = true.into();
            main["ipMasq"] = (!one_in(3)).into();
            if number > 0 || one_in(2) {
                main["bridge"] = format!("cni{number}").into();
            }
        }
        "ptp" => main["ipMasq"] = one_in(2).into(),
        _ if one_in(2) => main["master"] = "eth0".into(),
        _ => main["mode"] = "bridge".into(),
    }
    if plugin == "ptp" && one_in(2) {
        let full = json!({ "subnet": format!("{prefix}.0/25"), "rangeEnd": format!("{prefix}.2") });
        ranges[0] = json!([full, { "subnet": format!("{prefix}.128/25") }]);
    } else if plugin != "ptp" && one_in(3) {
        routes = vec![
            json!({ "dst": "192.0.2.0/28" }),
            json!({ "dst": "198.51.100.0/24", "gw": format!("{prefix}.99") }),
        ];
    }
    if one_in(3) {
        ranges.push(json!([{ "subnet": format!("fd00:70:{number}::/64") }]));
        routes.push(json!({ "dst": "::/0" }));
    }
    if main["isDefaultGateway"] == true {
        // The reference fails to add such a route twice.
        routes.retain(|route| !route["dst"].as_str().unwrap().ends_with("/0"));
    }
    if plugin != "macvlan" && one_in(3) {
        main["mtu"] = 1400.into();
    }
    let data_directory = if one_in(2) { "/run/cni" } else { "/var/lib/cni" };
    main["ipam"] = json!({ "type": "host-local", "ranges": ranges, "routes": routes, "dataDir": data_directory });
    let policy = if plugin == "bridge" && one_in(2) { "same-bridge" } else { "open" };
    let followers = [
        (true, json!({ "type": "tuning", "mtu": 1300, "sysctl": { "net.core.somaxconn": "67" } })),
        (plugin != "macvlan", json!({ "type": "portmap" })),
        (
            !version.starts_with("0.3"),
            json!({ "type": "firewall", "backend": "iptables", "ingressPolicy": policy }),
        ),
        (
            plugin != "macvlan",
            json!({ "type": "bandwidth", "egressRate": 8_000_000, "egressBurst": 800_000 }),
        ),
        (plugin == "macvlan", json!({ "type": "sbr" })),
    ];
    let followers =
        followers.into_iter().filter(|(fits, _)| *fits && one_in(2)).map(|(_, config)| config);
    Conflist {
        name: format!("net{number}"),
        version,
        plugins: [main].into_iter().chain(followers).collect(),
    }
}

struct Run {
    /// With the reference plugin, and with heddle.
    hosts: [CniHost; 2],
    lists: [Conflist; 2],
    pods: BTreeMap<usize, Pod>,
}

struct Pod {
    name: String,
    list: Conflist,
    addresses: Vec<IpAddr>,
}

#[derive(Debug)]
struct Probe<'r> {
    client: &'r str,
    server: SocketAddr,
    compares_source: bool,
}

impl Run {
    fn step(&mut self, random: &mut Random) {
        let pod = random.below(POD_COUNT);
        match (random.below(6), self.pods.contains_key(&pod)) {
            (0, _) => self.reboot(random.below(2) == 0),
            (1, _) => {
                println!("restart");
                self.hosts[1].restart_heddle();
            }
            (_, false) => self.add(pod, random.below(2)),
            (2 | 3, true) => self.check(pod),
            (_, true) => self.delete(pod),
        }
    }

    fn call(&mut self, command: &str, pod: &str, list: &Conflist) -> Vec<Result<Value, String>> {
        println!("{command} {pod} {}", list.name);
        concurrently(&mut self.hosts, |host| host.call(command, pod, list))
    }

    fn add(&mut self, number: usize, network: usize) {
        let name = format!("pod{number}");
        let mut list = self.lists[network].clone();
        for plugin in &mut list.plugins[1..] {
            let mapping =
                json!({ "hostPort": host_port(number), "containerPort": 80, "protocol": "tcp" });
            plugin["runtimeConfig"] =
                json!({ "portMappings": [mapping], "mac": format!("02:67:00:00:00:0{number}") });
        }
        for host in &self.hosts {
            host.create_pod(&name);
            // After a reboot, `host-local` refuses a container that it still has an address for.
            host.run(&format!("rm -f $(grep -rls {name} /var/lib/cni)"));
        }
        let results = self.call("ADD", &name, &list);
        let [Ok(expected), Ok(actual)] = &results[..] else {
            panic!("{results:?}");
        };
        assert_eq!(summary(actual), summary(expected));
        let ips = expected["ips"].as_array().unwrap().iter();
        let addresses = ips
            .map(|ip| ip["address"].as_str().unwrap().split('/').next().unwrap().parse().unwrap());
        self.pods.insert(number, Pod { name, list, addresses: addresses.collect() });
    }

    fn check(&mut self, number: usize) {
        let Pod { name, list, .. } = &self.pods[&number];
        let results = self.call("CHECK", &name.clone(), &list.clone());
        // The reference plugins also fail for what later ones have changed, and before version
        // 0.4.0 of the CNI specification.
        assert!(results[0].is_err() || results[1].is_ok(), "{results:?}");
    }

    fn delete(&mut self, number: usize) {
        let Pod { name, list, .. } = self.pods.remove(&number).unwrap();
        self.call("DEL", &name, &list).into_iter().for_each(|result| drop(result.unwrap()));
        for host in &self.hosts {
            assert!(host.netns(&name).link("eth0").is_none());
            host.run(&format!("ip netns delete {name}"));
        }
    }

    /// Reboots without DEL. The runtime then starts one pod again, whose namespace may exist before
    /// heddle starts.
    fn reboot(&mut self, is_runtime_first: bool) {
        println!("reboot");
        self.pods.clear();
        for host in &mut self.hosts {
            host.reboot();
            if is_runtime_first {
                host.create_pod("pod1");
            }
            host.start_heddle();
        }
        self.add(1, 0);
    }

    fn delete_all(&mut self) {
        while let Some(number) = self.pods.keys().next().copied() {
            self.delete(number);
        }
        assert_eq!(
            self.hosts[1].run("heddle show ports | grep cni-; ip -brief link show type ifb"),
            ""
        );
    }

    fn compare_all(&self) {
        for pod in self.pods.values() {
            let [expected, actual] = [0, 1].map(|host| device_settings(&self.hosts[host], pod));
            assert_eq!(actual, expected, "{}", pod.name);
        }
        concurrently(self.probes(), |probe| {
            let attempt =
                |host: &CniHost| host.source_seen(probe.client, probe.server, FIRST_TIMEOUT);
            if concurrently(&self.hosts, attempt).iter().all(Option::is_none) {
                return;
            }
            let sources =
                concurrently(self.hosts.iter().zip(["the reference", "heddle"]), |(host, name)| {
                    eventually(&format!("{probe:?} passes with {name} too"), || attempt(host))
                });
            assert!(!probe.compares_source || sources[0] == sources[1], "{probe:?}: {sources:?}");
        });
    }

    fn probes(&self) -> Vec<Probe<'_>> {
        let mut probes = Vec::new();
        let mut add = |client, server: (IpAddr, u16), compares_source| {
            probes.push(Probe { client, server: server.into(), compares_source })
        };
        for (number, pod) in &self.pods {
            let published = (HOST_IP.parse().unwrap(), host_port(*number));
            // A file of `ptp` with `ipMasq` is also one of heddle's releases, whose networks admit
            // only published ports.
            let is_closed =
                pod.list.plugins[0]["type"] == "ptp" && pod.list.plugins[0]["ipMasq"] == true;
            add(&pod.name, (ROUTER_IP.parse().unwrap(), 80), true);
            add("router", published, true);
            add("host", published, true);
            add("host", (pod.addresses[0], 80), true);
            if !is_closed {
                add("router", (pod.addresses[0], 80), true);
            }
            for client in self.pods.values() {
                let is_neighbor = client.list.name == pod.list.name;
                add(&client.name, published, false);
                // `ptp` masquerades between the subnets of one network too.
                for address in pod.addresses.iter().filter(|_| is_neighbor || !is_closed) {
                    add(&client.name, (*address, 80), pod.list.plugins[0]["type"] != "ptp");
                }
            }
        }
        probes
    }
}

fn host_port(pod: usize) -> u16 {
    8000 + u16::try_from(pod).unwrap()
}

/// The parts of a result that runtimes read.
fn summary(result: &Value) -> Value {
    let entries = |key: &str| result[key].as_array().cloned().unwrap_or_default();
    let describe = |ip: &Value| {
        let interface =
            &result["interfaces"][usize::try_from(ip["interface"].as_u64().unwrap()).unwrap()];
        json!([
            ip["address"],
            ip["gateway"],
            ip["version"],
            interface["name"],
            interface["sandbox"]
        ])
    };
    let destinations =
        BTreeSet::from_iter(entries("routes").iter().map(|route| route["dst"].to_string()));
    json!([result["cniVersion"], Vec::from_iter(entries("ips").iter().map(describe)), destinations])
}

/// A pod's addresses, MTU, the MAC address that `tuning` has set, and its routes beyond its
/// subnets.
fn device_settings(host: &CniHost, pod: &Pod) -> String {
    host.netns(&pod.name).sh(
        "{ ip address show eth0 | grep -oE 'mtu [0-9]+|ether 02:67:00\\S+|inet.* scope global'
           ip route show table all | grep -oE '^(default|19\\S+) via \\S+ dev eth0( table \\S+)?'; } | sort -u",
    )
}
