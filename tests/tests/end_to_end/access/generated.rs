//! Generates projects, rules and changes, and compares every connection with the
//! [reference](super::reference).
//!
//! The test makes the API calls of Docker's driver itself, so a container can stay unidentified for
//! as long as its probes take.

use api::show::flows;
use tests::prelude::*;

use super::internet::{Internet, SITES};
use super::probes::{PORTS, Probe, Prober};
use super::reference::{Attempt, End, Rule, Workload};
use super::service_flows::start_service_flows;
use crate::cluster::{start_cluster, wait_for_network, without_objects};
use crate::dns::resolve_udp;

/// The containers of a slot all get the same addresses.
const SLOTS: usize = 6;
/// The slot behind the virtual IP and the published port.
const BACKEND: usize = 0;
const PROJECTS: [&str; 2] = ["shop", "blog"];
const SERVICES: [&str; 2] = ["api", "db"];
const TIERS: [&str; 2] = ["front", "back"];
const DOMAINS: [&str; 5] =
    ["example.org", "*.example.org", "*.example.org@private", "*.b.example.org", "example.net"];
const GATEWAY: &str = "10.63.0.1";
const SERVICE_IP: &str = "10.63.0.200";

test_cases! {
    one_host_with_offload: compare(1, "auto"),
    one_host_without_offload: compare(1, "off"),
    two_hosts_with_offload: compare(2, "auto"),
    two_hosts_without_offload: compare(2, "off"),
}

fn compare(hosts: usize, offload: &str) {
    let seed =
        env_number("HEDDLE_SEED", 67_u64) * 4 + hosts as u64 + 2 * u64::from(offload == "off");
    let mut world = World::start(hosts, offload, Random::new(seed));
    if offload == "auto" {
        world.add_busy_pairs();
    }
    let mut used_service_flows = 0;
    let mut allowed = 0;
    let mut total = 0;
    for step in 1..=short_or_full(30, 400) {
        let host = step % hosts;
        match step % 30 {
            15 => {
                world.testbed.stop(host, Exit::Killed);
                world.testbed.launch_edited(host, without_objects);
            }
            28 => _ = world.testbed.upgrade(host),
            _ => world.change(),
        }
        allowed += world.check(step);
        // Each host has service flows from here until its next restart or upgrade.
        if offload == "auto" && step % 30 == 5 {
            world.start_service_flows();
        }
        if offload == "auto" && (5..15).contains(&(step % 30)) {
            used_service_flows += world.check_service_flows(step);
        }
        total += world.probes().len();
    }
    assert!(offload == "off" || used_service_flows > 0, "no service flow was used");
    assert!(allowed > total / 10 && allowed < total * 9 / 10, "{allowed} of {total} are allowed");
    println!(
        "figure: access rules: {total} connections agree with the reference, {allowed} of them allowed"
    );
}

struct World {
    namespaces: Vec<Container>,
    /// A client and a server on each host, in another network.
    busy_pairs: Vec<[Container; 2]>,
    prober: Prober,
    internet: Internet,
    testbed: Testbed<Overlay>,
    random: Random,
    hosts: usize,
    workloads: Vec<Workload>,
    network_rules: Vec<Rule>,
    created_count: usize,
}

impl World {
    fn start(hosts: usize, offload: &str, random: Random) -> Self {
        let plan = overlay_hosts(&vec![0; hosts])
            .with_kernel_host(0)
            .with_host(&format!("offload = \"{offload}\"\n"));
        let testbed = start_cluster(plan, without_objects);
        let router = testbed.host_address(hosts);
        let internet = Internet::start(testbed.host(hosts), router);
        let network = json!({
            "name": "net",
            "driver": if hosts == 1 { "bridge" } else { "overlay" },
            "subnets": ["10.63.0.0/24", "fd00:63::/64"],
            "dns": { "upstreams": [router] },
        });
        testbed.on(0).create("networks", &network).unwrap();
        let namespaces =
            Vec::from_iter((0..SLOTS).map(|slot| testbed.add_namespace(&format!("slot-{slot}"))));
        let mut prober = Prober::default();
        for namespace in namespaces.iter().chain([testbed.host(hosts)]) {
            prober.add(namespace);
        }
        for host in 0..hosts {
            testbed.host(host).sh(&format!("ip route replace default via {router}"));
            prober.serve(testbed.host(host), PORTS[1]);
            wait_for_network(&testbed, host, "net");
        }
        let mut world = Self {
            namespaces,
            busy_pairs: Vec::new(),
            prober,
            internet,
            testbed,
            random,
            hosts,
            workloads: Vec::new(),
            network_rules: Vec::new(),
            created_count: 0,
        };
        for slot in 0..SLOTS {
            let workload = world.create(slot);
            world.workloads.push(workload);
            world.identify(slot);
        }
        let service = json!({
            "name": "front",
            "network": "net",
            "vip": SERVICE_IP,
            "ports": tcp_and_udp(PORTS[0], PORTS[0]),
            "backends": [{ "address": addresses(BACKEND)[0] }],
        });
        world.testbed.on(0).create("services", &service).unwrap();
        world
    }

    fn add_busy_pairs(&mut self) {
        for host in 0..self.hosts {
            let client = self.testbed.on(host);
            let name = format!("busy{host}");
            let subnet = format!("10.64.{host}.0/24");
            let network = json!({ "name": name, "driver": "bridge", "subnets": [subnet] });
            client.create("networks", &network).unwrap();
            let pair = ["client", "server"].map(|role| {
                let namespace = self.testbed.add_namespace(&format!("{name}-{role}"));
                let endpoint = json!({
                    "name": format!("{name}-{role}"),
                    "network": name,
                    "kind": "veth",
                    "netns": namespace.netns_name(),
                    "acl": ["allow any"],
                });
                client.create("endpoints", &endpoint).unwrap();
                namespace
            });
            let service = json!({
                "name": name,
                "network": name,
                "vip": format!("10.64.{host}.200"),
                "ports": [{ "target": PORTS[0] }],
                "backends": [{ "endpoint": format!("{name}-server") }],
            });
            client.create("services", &service).unwrap();
            serve(&pair[1], PORTS[0], 0);
            self.busy_pairs.push(pair);
        }
    }

    /// Gives both conntrack tables to each host's tc programs.
    fn start_service_flows(&self) {
        for (host, [client, _]) in self.busy_pairs.iter().enumerate() {
            let vip = ip(&format!("10.64.{host}.200"));
            start_service_flows(&self.testbed.on(host), || drop(open(client, (vip, PORTS[0]))));
        }
    }

    /// Repeats the TCP probes so that they get service flows, which the next change has to revoke.
    /// Returns the number of such flows that have forwarded packets.
    fn check_service_flows(&mut self, step: usize) -> usize {
        let mut probes = self.probes();
        probes.retain(|probe| probe.protocol == "tcp");
        let twice = Vec::from_iter(probes.iter().flat_map(|probe| [*probe; 2]));
        let mut used_flows = 0;
        for probes in [twice, probes] {
            self.check_probes(step, &probes);
            // A listing sweeps the flow table first.
            let flows = (0..self.hosts).flat_map(|host| {
                self.testbed.on(host).show_as::<flows::View>("flows?limit=65536").flows
            });
            let is_used = |flow: &flows::Flow| {
                flow.matched.map(|end| end.port) == [None, Some(PORTS[1])] && flow.packets > 0
            };
            used_flows = flows.filter(is_used).count();
        }
        used_flows
    }

    fn change(&mut self) {
        let slot = self.random.below(SLOTS);
        let unidentified = self.workloads.iter().position(|workload| !workload.is_identified);
        match (self.random.below(10), unidentified) {
            (0..6, Some(slot)) => self.identify(slot),
            (0..3 | 6, _) => {
                self.client(slot)
                    .remove("endpoints", &endpoint_name(&self.workloads[slot]))
                    .unwrap();
                self.workloads[slot] = self.create(slot);
            }
            (7, _) => self.change_network(),
            _ => {
                self.workloads[slot].rules = self.rules(false);
                self.update(slot, &json!({ "acl": acl(&self.workloads[slot].rules) }));
            }
        }
        for workload in &mut self.workloads {
            if workload.rules.is_empty() && self.network_rules.is_empty() {
                workload.resolved.clear();
            }
        }
    }

    fn create(&mut self, slot: usize) -> Workload {
        self.created_count += 1;
        let workload = Workload {
            name: format!("c{}", self.created_count),
            project: self.random.choose(&PROJECTS),
            service: self.random.choose(&SERVICES),
            tier: self.random.choose(&TIERS),
            is_identified: false,
            rules: self.rules(false),
            resolved: BTreeMap::new(),
        };
        let mut endpoint = json!({
            "name": endpoint_name(&workload),
            "network": "net",
            "kind": "veth",
            "netns": self.namespaces[slot].netns_name(),
            "address": addresses(slot),
            "reuse": true,
            "acl_scope": "container",
        });
        if let Some(rules) = acl(&workload.rules) {
            endpoint["acl"] = rules.into();
        }
        self.client(slot).create("endpoints", &endpoint).unwrap();
        workload
    }

    fn identify(&mut self, slot: usize) {
        self.workloads[slot].is_identified = true;
        let Workload { name, project, service, tier, .. } = &self.workloads[slot];
        let container = json!({ "name": name, "project": project, "service": service });
        self.update(
            slot,
            &json!({ "container": container, "selectors": [format!("{tier}.tier._label")] }),
        );
    }

    fn change_network(&mut self) {
        self.network_rules = self.rules(true);
        let patch = json!({ "acl": acl(&self.network_rules), "acl_scope": "container" });
        let stored = self.testbed.on(0).update("networks", "net", &patch).unwrap();
        for host in 1..self.hosts {
            wait_for_eq("the network's rules", &stored["acl"], || {
                self.testbed.on(host).request("GET", "/v1/networks/net", "").unwrap()["acl"].take()
            });
        }
    }

    fn rules(&mut self, is_for_network: bool) -> Vec<Rule> {
        let mut rules = Vec::new();
        let allows_the_rest = self.random.below(2) == 0;
        for _ in 0..self.random.below(7) {
            let protocol = self.random.choose(&["any", "any", "tcp", "udp"]);
            let port = self
                .random
                .choose(&[None, Some(PORTS[0]), Some(PORTS[1])])
                .filter(|_| protocol != "any");
            let (from, to) = match self.random.below(6) {
                0 => (None, Some(format!("domain:{}", self.random.choose(&DOMAINS)))),
                1 if is_for_network => (Some(self.subject()), Some(self.subject())),
                1 | 2 => (None, Some(self.subject())),
                _ => (Some(self.subject()), None),
            };
            let allows = (self.random.below(4) == 0) == allows_the_rest;
            let direction = match (rules.len() % 3, &from) {
                (1, Some(_)) if is_for_network => Some("in"),
                (1 | 2, _) if is_for_network => Some("out"),
                _ => None,
            };
            rules.push(Rule { allows, direction, protocol, from, to, port });
        }
        if allows_the_rest && !rules.is_empty() {
            let (direction, from, to, port) = (None, None, None, None);
            rules.push(Rule { allows: true, direction, protocol: "any", from, to, port });
        }
        rules
    }

    fn subject(&mut self) -> String {
        let random = &mut self.random;
        match random.below(7) {
            0 | 1 => random.choose(&SERVICES).to_owned(),
            2 => format!("service:{}/{}", random.choose(&PROJECTS), random.choose(&SERVICES)),
            3 => format!("label:tier={}", random.choose(&TIERS)),
            4 => format!(
                "container:c{}",
                (self.created_count + 2).saturating_sub(random.below(SLOTS))
            ),
            5 => random.choose(&["@host", "@private", "@internet"]).to_owned(),
            _ => random
                .choose(&["any", "10.63.0.12/30", "fd00:63::/64", "203.0.113.0/30"])
                .to_owned(),
        }
    }

    /// Returns the number of allowed probes.
    fn check(&mut self, step: usize) -> usize {
        for slot in 0..SLOTS {
            if self.workloads[slot].is_identified {
                self.check_lookup(slot);
            }
        }
        self.check_probes(step, &self.probes())
    }

    fn check_probes(&mut self, step: usize, probes: &[Probe]) -> usize {
        let expected =
            BTreeSet::from_iter(probes.iter().copied().filter(|probe| self.is_allowed(probe)));
        let started = Instant::now();
        let mut passed = self.prober.run(probes, &expected);
        // A change holds on its own host once it is acknowledged, and reaches the other one later.
        while self.hosts > 1 && passed != expected && started.elapsed() < TIMEOUT {
            passed = self.prober.run(probes, &expected);
        }
        assert!(
            passed == expected,
            "step {step}\nwrongly allowed: {:?}\nwrongly denied: {:?}\n{}",
            passed.difference(&expected).collect::<Vec<_>>(),
            expected.difference(&passed).collect::<Vec<_>>(),
            self.describe()
        );
        expected.len()
    }

    fn check_lookup(&mut self, slot: usize) {
        let (name, address) = self.random.choose(&SITES);
        let server = SocketAddr::new(ip(GATEWAY), 53);
        let earlier_queries = self.internet.queries_with(name);
        let answer = resolve_udp(self.namespaces[slot].netns(), server, name).unwrap();
        let is_allowed =
            self.workloads[slot].may_resolve(&self.network_rules, &addresses(slot), name);
        assert_eq!(
            answer.as_deref(),
            is_allowed.then_some(address),
            "{name} in slot {slot}\n{}",
            self.describe()
        );
        let workload = &mut self.workloads[slot];
        if !is_allowed {
            assert_eq!(self.internet.queries_with(name), earlier_queries);
        } else if !workload.rules.is_empty() || !self.network_rules.is_empty() {
            workload.resolved.insert(name, ip(address));
            self.prober.open_socket(slot, ip(address));
        }
    }

    /// From each container, and from outside, which is the source after the last slot.
    fn probes(&self) -> Vec<Probe> {
        let mut probes = Vec::new();
        for source in 0..=SLOTS {
            let mut destinations = Vec::new();
            if source == SLOTS {
                destinations.push((self.testbed.host_address(BACKEND % self.hosts), PORTS[0]));
            } else {
                let others = (0..SLOTS).filter(|slot| *slot != source).flat_map(addresses);
                let sites = SITES.map(|(_, address)| ip(address));
                destinations.extend(
                    others.chain(sites).flat_map(|address| PORTS.map(|port| (address, port))),
                );
                let host = self.testbed.host_address(source % self.hosts);
                destinations.push((host, PORTS[1]));
                if source != BACKEND {
                    destinations.extend([(ip(SERVICE_IP), PORTS[0]), (host, PORTS[0])]);
                }
            }
            for destination in destinations {
                probes.extend(["tcp", "udp"].map(|protocol| Probe {
                    source,
                    destination: destination.into(),
                    protocol,
                }));
            }
        }
        probes
    }

    fn is_allowed(&self, &Probe { source, destination, protocol }: &Probe) -> bool {
        let address = destination.ip();
        let port = destination.port();
        let end_of = |slot: usize| End {
            address: addresses(slot)[usize::from(address.is_ipv6())],
            workload: self.workloads.get(slot),
            is_own_host: false,
        };
        let is_own_host = (0..self.hosts).any(|host| self.testbed.host_address(host) == address);
        let responder = if address == ip(SERVICE_IP) || is_own_host && port == PORTS[0] {
            Some(end_of(BACKEND))
        } else {
            (0..SLOTS).map(end_of).find(|end| end.address == address)
        };
        let mut from = end_of(source);
        if source == SLOTS {
            from.address = self.testbed.host_address(self.hosts);
        }
        let to = End { address, workload: responder.and_then(|end| end.workload), is_own_host };
        let sent = Attempt { is_outgoing: true, protocol, from, to, port };
        let received = Attempt { is_outgoing: false, to: responder.unwrap_or(to), ..sent };
        from.workload.is_none_or(|initiator| initiator.allows(&self.network_rules, &sent))
            && to.workload.is_none_or(|responder| responder.allows(&self.network_rules, &received))
    }

    fn update(&self, slot: usize, patch: &Value) {
        self.client(slot)
            .update("endpoints", &endpoint_name(&self.workloads[slot]), patch)
            .unwrap();
    }

    fn client(&self, slot: usize) -> Client {
        self.testbed.on(slot % self.hosts)
    }

    fn describe(&self) -> String {
        let lines = self
            .workloads
            .iter()
            .enumerate()
            .map(|(slot, workload)| format!("{slot}: {workload:?}"));
        format!("{}\nnetwork: {:?}", Vec::from_iter(lines).join("\n"), self.network_rules)
    }
}

fn addresses(slot: usize) -> [IpAddr; 2] {
    [ip(&format!("10.63.0.1{slot}")), ip(&format!("fd00:63::1{slot}"))]
}

fn endpoint_name(workload: &Workload) -> String {
    format!("docker-{:0>12}", workload.name)
}

fn acl(rules: &[Rule]) -> Option<String> {
    let texts = Vec::from_iter(rules.iter().map(|rule| format!("{rule:?}")));
    Some(texts.join("; ")).filter(|text| !text.is_empty())
}
