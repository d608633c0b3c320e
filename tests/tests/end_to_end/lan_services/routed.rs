//! Balancers behind a router, which learns their VIPs from BIRD and spreads clients by ECMP.

use super::*;

const BIRD_CONF: &str = include_str!("../../../../examples/bird.conf");
/// They are outside every subnet.
const VIPS: [&str; 2] = ["198.18.0.100", "2001:db8:9::100"];
const ROUTER_CONF: &str = "router id 192.0.2.1;
    protocol device {}
    protocol kernel { merge paths on; ipv4 { export all; }; }
    protocol kernel { merge paths on; ipv6 { export all; }; }
    protocol bgp {
        local as 65000; neighbor range 192.0.2.0/24 as 65001;
        ipv4 { import all; export none; }; ipv6 { import all; export none; };
    }";

struct Rack {
    _router_bird: KillOnDrop,
    lan: BalancedLan,
    testbed: Testbed<()>,
}

fn start_bird(testbed: &Testbed<()>, host: &Container, config: &str) -> KillOnDrop {
    let file = |extension| testbed.directory().join(host.name()).with_extension(extension);
    fs::write(file("bird"), config).unwrap();
    let mut command = Command::new("bird");
    command.arg("-d").arg("-c").arg(file("bird")).arg("-s").arg(file("ctl"));
    KillOnDrop(host.spawn_logged(&mut command, &file("bird-log")))
}

impl Rack {
    fn build() -> Self {
        let (testbed, lan) = lan();
        for (number, machine) in lan.machines.iter().enumerate() {
            for vip in VIPS {
                machine.exec(&format!("ip address add {vip} dev lo"));
            }
            serve(machine, TCP_PORT, number);
        }
        for version in ["ipv4", "ipv6"] {
            lan.router.set_sysctl(&format!("{version}/fib_multipath_hash_policy"), "1");
        }
        Self { _router_bird: start_bird(&testbed, &lan.router, ROUTER_CONF), lan, testbed }
    }

    /// Starts heddle and the example's BIRD on a new host, with the gateway of this number.
    fn add_balancer(&self, gateway: u8) -> (Balancer, KillOnDrop) {
        let number = 19 + gateway;
        let host =
            self.lan.add_host(self.testbed.lab(), &format!("lb-{gateway}"), Some(number)).unwrap();
        let config = BIRD_CONF
            .replace("192.0.2.21;", &format!("192.0.2.{number};"))
            .replace(".2;", &format!(".{gateway};"))
            .replace("::2;", &format!("::{gateway};"))
            .replace("hold time 9;", "connect delay time 1;");
        let bird = start_bird(&self.testbed, &host, &config);
        let keys =
            format!("ports = [80]\nforwarding = \"direct\"\nroute_table = 100\n{FAST_CHECK}");
        let mut service = balanced_lan::service_toml(machine_addresses(0..3), &keys);
        for (on_lan, routed) in vips().into_iter().zip(VIPS) {
            service = service.replace(&on_lan.to_string(), routed);
        }
        let tables = balanced_lan::network_toml(gateway, PARENT) + &service;
        (Balancer::start(&self.testbed, host, &tables), bird)
    }

    /// The numbers of the router's next hops, for each VIP.
    fn next_hops(&self) -> [Vec<u8>; 2] {
        [0, 1].map(|index| {
            let routes =
                self.lan.router.exec(&format!("ip -{} route show {}", [4, 6][index], VIPS[index]));
            let is_listed = |number: &u8| {
                routes.contains(&format!("via {} ", Site::Lan.addresses(*number)[index]))
            };
            (2..9).filter(is_listed).collect()
        })
    }

    #[track_caller]
    fn wait_for_next_hops(&self, numbers: &[u8]) {
        wait_for_eq("the next hops", &[numbers.to_vec(), numbers.to_vec()], || self.next_hops());
    }

    fn open_connections(&self, count: usize) -> Vec<TcpStream> {
        VIPS.repeat(count).into_iter().map(|vip| open(&self.lan.far, (vip, TCP_PORT))).collect()
    }
}

#[test]
fn no_connection_breaks_when_a_balancer_is_killed_upgraded_or_added() {
    let rack = Rack::build();
    let [mut killed, mut upgraded, third] = [2, 3, 4].map(|gateway| rack.add_balancer(gateway));
    rack.wait_for_next_hops(&[2, 3, 4]);
    let mut streams = rack.open_connections(30);
    for (balancer, _) in [&killed, &upgraded, &third] {
        assert_ne!(balancer.client.rows("connections").len(), 0);
        assert_eq!(balancer.metric(&["service_vip_routed", VIPS[0]]), 1);
    }

    killed.0.kill();
    rack.wait_for_next_hops(&[3, 4]);
    assert_connected(&mut streams);

    let log = rack.testbed.directory().join("routes");
    let _monitor = KillOnDrop(
        rack.lan.router.spawn_logged(Command::new("ip").args(["monitor", "route"]), &log),
    );
    streams.extend(rack.open_connections(10));
    upgraded.0.upgrade(&rack.testbed);
    assert_connected(&mut streams);
    upgraded.0.client.run("service ready web");
    let changes = fs::read_to_string(log).unwrap();
    assert!(VIPS.iter().all(|vip| !changes.contains(vip)), "{changes}");

    let _added = rack.add_balancer(5);
    rack.wait_for_next_hops(&[3, 4, 5]);
    assert_connected(&mut streams);
    assert_contains(&upgraded.0.client.run("status"), "Nothing needs attention");

    third.0.client.run("drain");
    rack.wait_for_next_hops(&[3, 5]);
    assert_connected(&mut streams);
    third.0.client.run("activate");
    rack.wait_for_next_hops(&[3, 4, 5]);

    rack.lan.machines.iter().for_each(silence);
    rack.wait_for_next_hops(&[]);
    assert_contains(&third.0.client.error_of("service ready web"), "no backend is healthy");
}

#[test]
fn an_icmp_error_at_another_balancer_reaches_the_connections_backend() {
    let rack = Rack::build();
    let _balancers = [2, 3].map(|gateway| rack.add_balancer(gateway));
    rack.wait_for_next_hops(&[2, 3]);
    for (index, vip) in VIPS.into_iter().enumerate() {
        let [for_tcp, for_errors] = [2, 3].map(|number| Site::Lan.addresses(number)[index]);
        let ip = format!("ip -{}", [4, 6][index]);
        rack.lan.router.sh(&format!(
            "{ip} route add {vip} via {for_tcp} table 2; {ip} rule add iif far table 2
             {ip} route add {vip} via {for_errors} table 3; {ip} rule add iif lo table 3"
        ));
    }
    narrow_far_path(&rack.lan);
    for vip in VIPS {
        for server in 0..3 {
            let stream = connect_to(&rack.lan.far, ip(vip), server);
            send_verified(&stream, &stream, 100_003);
        }
    }
}

/// The kernel sends no message for an IPv4 route that goes with its device.
#[test]
fn routing_daemons_are_told_when_the_last_service_goes_and_when_heddle_stops() {
    let (testbed, lan) = lan();
    let mut balancer = Balancer::on_parent(&testbed, &lan, "");
    let log = testbed.directory().join("routes");
    let _monitor =
        KillOnDrop(balancer.host.spawn_logged(Command::new("ip").args(["monitor", "route"]), &log));
    let count = |start: &str| {
        fs::read_to_string(&log).unwrap().lines().filter(|line| line.starts_with(start)).count()
    };
    wait_until("the monitor runs", || {
        balancer.host.sh("ip route add blackhole 198.18.1.0; ip route del 198.18.1.0");
        count("blackhole") > 0
    });
    let vip = VIPS[0];
    for round in 1..=2 {
        balancer.client.run(&format!(
            "service create web --network lan --vip {vip} --port 80 --masquerade true \
             --route-table 100 --backend 192.0.2.11"
        ));
        wait_for_eq("the added routes", &round, || count(vip));
        if round == 1 {
            balancer.client.run("service rm web");
        } else {
            balancer.switch.take().unwrap().stop().unwrap();
        }
        wait_for_eq("the deleted routes", &round, || count(&format!("Deleted {vip}")));
    }
}

#[test]
fn a_vips_route_returns_after_each_change_of_its_device_or_table() {
    let (testbed, lan) = lan();
    let balancer = Balancer::on_parent(&testbed, &lan, "");
    balancer.client.run(&format!(
        "service create web --network lan --vip {} --port 80 --masquerade true \
         --route-table 100 --backend 192.0.2.11",
        VIPS[0]
    ));
    let routes = || balancer.host.sh("ip -4 route show table all | grep 'table 100' || true");
    let original =
        eventually("the VIP has its route", || Some(routes()).filter(|it| !it.is_empty()));
    let device = original.split_whitespace().find(|word| word.starts_with("heddle-r")).unwrap();
    for change in [
        "ip route flush table 100".to_owned(),
        format!("ip link set {device} down"),
        format!("ip link set {device} down name renamed"),
    ] {
        balancer.host.exec(&change);
        wait_for_eq(&change, &original, routes);
    }
}
