//! Random edits of a file under traffic. `HEDDLE_SEED` selects them.
//!
//! A preview must change nothing and equal the reload, traffic that it does not name must lose
//! nothing, and an unconfirmed reload must leave no trace.

mod layout;

use super::*;
use layout::{Layout, PORTS, RUN_TIME_PORT, SERVICE_PORT};

const INTERVAL: Duration = Duration::from_millis(2);

/// How a reload ends.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Ending {
    Plain,
    Confirmed,
    Unconfirmed,
    Killed,
}

struct World {
    /// By the number of their port.
    containers: Vec<Container>,
    site: Site,
    layout: Layout,
}

/// Traffic, with the kinds and names of the objects that it depends on.
struct Flow {
    objects: Vec<String>,
    traffic: Traffic,
}

enum Traffic {
    Datagrams(Paced),
    /// A connection through a VIP.
    Connection(TcpStream),
}

#[test]
fn previews_and_rollbacks_hold_for_random_edits() {
    let mut random = Random::new(env_number("HEDDLE_SEED", 67));
    let mut world = World::start();
    let endings =
        [Ending::Plain, Ending::Unconfirmed, Ending::Confirmed, Ending::Plain, Ending::Killed];
    let mut spared = 0;
    for (round, ending) in endings.into_iter().cycle().take(short_or_full(5, 100)).enumerate() {
        let mut next = world.layout.clone();
        while next.to_toml(&world.containers) == world.layout.to_toml(&world.containers) {
            (0..=random.below(3)).for_each(|_| next.edit(&mut random));
        }
        println!("round {round}: {ending:?}");
        spared += world.reload(next, ending);
    }
    println!("figure: {spared} flows were not named, and lost nothing");
    assert!(spared > 0);
}

impl World {
    fn start() -> Self {
        let mut site = Site::new();
        let containers =
            Vec::from_iter((0..=PORTS).map(|port| site.testbed.add_namespace(&format!("p{port}"))));
        containers.iter().for_each(|container| serve(container, SERVICE_PORT, 0));
        let layout = Layout::default();
        site.start(&layout.to_toml(&containers));
        let netns = containers[RUN_TIME_PORT].netns_name();
        site.client.run(&format!("endpoint create p{RUN_TIME_PORT} --network n0 --netns {netns}"));
        Self { containers, site, layout }
    }

    /// Previews and reloads `next`. Returns the number of flows that had to lose nothing.
    fn reload(&mut self, next: Layout, ending: Ending) -> usize {
        let flows = self.start_flows();
        let (before, devices) = (self.snapshot(), self.devices());
        self.site.write(&next.to_toml(&self.containers));
        let preview = self.site.preview();
        println!("{}", json!(preview));
        assert_eq!((self.differences_from(&before), &self.devices()), (Vec::new(), &devices));
        let (named, mut flows): (Vec<_>, _) =
            flows.into_iter().partition(|it| it.is_named(&preview));
        named.into_iter().for_each(Flow::stop);

        let command =
            if ending == Ending::Plain { "reload --json" } else { "reload --json --confirm 1h" };
        assert_eq!(self.site.client.run_json(command)["changes"], json!(preview));
        let previous = std::mem::replace(&mut self.layout, next);
        self.check_effects(&preview, &devices);
        let spared = flows.len();
        if ending == Ending::Confirmed {
            self.site.client.run("confirm");
        } else if ending != Ending::Plain {
            // A crash loses packets.
            if ending == Ending::Killed {
                flows.drain(..).for_each(Flow::stop);
            }
            self.roll_back(previous, ending);
            wait_for_eq("the host is as before", &Vec::new(), || self.differences_from(&before));
            self.check_reachability();
        }
        flows.into_iter().for_each(Flow::stop);
        spared
    }

    fn roll_back(&mut self, previous: Layout, ending: Ending) {
        let rollbacks = self.site.rollbacks();
        self.site.client.run("reload --confirm 1s");
        if ending == Ending::Killed {
            self.site.kill();
            self.site.start(&self.layout.to_toml(&self.containers));
        }
        wait_until("the reload is rolled back", || self.site.rollbacks() > rollbacks);
        self.layout = previous;
        self.site.write(&self.layout.to_toml(&self.containers));
        assert_eq!(self.site.preview(), [Value::Null; 0]);
    }

    /// Compares the preview with what has happened to the containers' devices and to the objects.
    fn check_effects(&self, preview: &[Value], devices: &[Option<Device>]) {
        for (port, (old, new)) in devices.iter().zip(self.devices()).enumerate() {
            let Some(old) = old else { continue };
            let change = preview.iter().find(|it| title(it) == format!("port p{port}"));
            let costs = change.map(|it| it["costs"].to_string()).unwrap_or_default();
            let is_recreated = new.as_ref().is_some_and(|new| new.index != old.index);
            let has_moved = new.as_ref().is_some_and(|new| new.addresses != old.addresses);
            let predicted = ["device_deleted", "device_recreated", "address_moved"];
            let predicted = predicted.map(|kind| costs.contains(kind));
            assert_eq!(predicted, [new.is_none(), is_recreated, has_moved], "p{port}");
        }
        for change in preview.iter().filter(|it| it["name"] != "") {
            let kind = change["kind"].as_str().unwrap().replace("port", "endpoint");
            let path = format!("/v1/{kind}s/{}", change["name"].as_str().unwrap());
            let object = self.site.client.request("GET", &path, "");
            assert_eq!(object.is_err(), change["action"] == "remove", "{path}");
            // If the file only starts or stops naming a port's address, the key has what is written.
            let keeps_address = change["action"] == "change" && change["costs"] == json!([]);
            let keys = change["keys"].as_array().unwrap().iter();
            for key in keys.filter(|key| !keeps_address || key["key"] != "address") {
                let pointer = format!("/{}", key["key"].as_str().unwrap().replace('.', "/"));
                let value = object.as_ref().ok().and_then(|object| object.pointer(&pointer));
                assert!(value.is_none_or(|value| *value == key["new"]), "{path}: {key}, {value:?}");
            }
        }
        assert_eq!(self.site.preview(), [Value::Null; 0]);
    }

    fn check_reachability(&self) {
        for (from, to, is_allowed) in self.layout.pairs() {
            let (client, address) = (&self.containers[from], self.address(to));
            if is_allowed {
                client.wait_for_ping(address);
            } else {
                assert!(!client.can_connect((address, SERVICE_PORT), Duration::from_millis(50)));
            }
        }
    }

    fn start_flows(&self) -> Vec<Flow> {
        let mut flows = Vec::new();
        let objects = |ports: &[usize]| {
            let names = ports.iter().map(|port| format!("port p{port}"));
            Vec::from_iter(names.chain([format!("network {}", self.layout.network_name(ports[0]))]))
        };
        let mut send = |ports: &[usize], server: &Container, address| {
            let client = self.containers[ports[0]].netns();
            client.wait_for_ping(address);
            let paced = Paced::start(&Pair { client, server: server.netns(), address }, INTERVAL);
            flows.push(Flow { objects: objects(ports), traffic: Traffic::Datagrams(paced) });
        };
        for (from, to, _) in self.layout.pairs().filter(|(.., is_allowed)| *is_allowed) {
            send(&[from, to], &self.containers[to], self.address(to));
        }
        for (from, gateway) in self.layout.clients_of_host() {
            send(&[from], &self.site.host, gateway);
        }
        for (name, from, backends) in self.layout.clients_of_services() {
            let service = self.site.client.run_json(&["service", "inspect", &name]);
            let vip = service["vip"][0].as_str().unwrap();
            let mut stream = wait_for_server(&self.containers[from], (vip, SERVICE_PORT));
            read_banner(&mut stream);
            let mut objects = objects(&[&[from], &backends[..]].concat());
            objects.push(format!("service {name}"));
            flows.push(Flow { objects, traffic: Traffic::Connection(stream) });
        }
        flows
    }

    fn address(&self, port: usize) -> IpAddr {
        self.containers[port].global_addresses(DEVICE)[0].0
    }

    fn devices(&self) -> Vec<Option<Device>> {
        let device = |container: &Container| {
            let index = container.link(DEVICE)?.index;
            Some(Device { index, addresses: container.global_addresses(DEVICE) })
        };
        self.containers.iter().map(device).collect()
    }

    fn differences_from(&self, before: &BTreeSet<String>) -> Vec<String> {
        let now = self.snapshot();
        let lost = before.difference(&now).map(|line| format!("- {line}"));
        lost.chain(now.difference(before).map(|line| format!("+ {line}"))).collect()
    }

    /// The devices, addresses, routes and rules of all namespaces, and heddle's services. It omits
    /// the devices' indexes with the metrics and tables that follow from them, and what the kernel
    /// adds in its own time.
    fn snapshot(&self) -> BTreeSet<String> {
        const SCRIPT: &str = r"
            ip -o link | sed -E 's/^[0-9]+: ([^:@]+).* (mtu [0-9]+) .*link.[a-z]+ ([0-9a-f:]+).*/\1 \2 \3/'
            ip -o address show scope global | cut -d: -f2- | cut -d\\ -f1
            (ip -4 route show table all; ip rule) |
                sed -E 's/ linkdown//; s/(table|lookup) [0-9]{10}/\1 N/; s/metric 1[0-9]{3}\b//'";
        let namespaces = [&self.site.host].into_iter().chain(&self.containers);
        let mut texts = Vec::from_iter(namespaces.map(|it| (it.name().to_owned(), it.sh(SCRIPT))));
        texts.push(("nft".to_owned(), self.site.host.exec("nft --stateless list ruleset")));
        for name in self.site.client.show("service-names").as_array().unwrap() {
            let service = self.site.client.show(&format!("services/{}", name.as_str().unwrap()));
            texts.push(("service".to_owned(), service.to_string()));
        }
        let lines = texts.iter().flat_map(|(name, text)| text.lines().map(move |it| (name, it)));
        lines.map(|(name, line)| format!("{name}: {}", line.trim())).collect()
    }
}

/// A container's device.
#[derive(Debug, Clone, PartialEq)]
struct Device {
    index: u32,
    addresses: Vec<(IpAddr, u8)>,
}

impl Flow {
    fn is_named(&self, preview: &[Value]) -> bool {
        preview.iter().any(|it| it["costs"] != json!([]) && self.objects.contains(&title(it)))
    }

    /// Asserts that nothing was lost.
    fn stop(self) {
        match self.traffic {
            Traffic::Datagrams(paced) => {
                assert_eq!(paced.stop().lost(), [0; 0], "{:?}", self.objects)
            }
            Traffic::Connection(mut stream) => {
                let echo = stream.write_all(b"x").and_then(|()| stream.read_exact(&mut [0]));
                echo.unwrap_or_else(|error| panic!("{:?}: {error}", self.objects));
            }
        }
    }
}

fn title(change: &Value) -> String {
    format!("{} {}", change["kind"].as_str().unwrap(), change["name"].as_str().unwrap())
}
