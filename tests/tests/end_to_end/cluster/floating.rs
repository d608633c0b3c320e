//! Floating addresses in a cluster without a swarm.

use super::*;

const FIRST: &str = "192.0.2.50";
const SECOND: &str = "192.0.2.51";
const IPV6: &str = "2001:db8:f::50";
/// The host without heddle.
const OUTSIDE: usize = 3;

/// Three hosts on one LAN with a client. The containers of the last two serve port 80.
struct Site(Testbed<Overlay>);

fn ipv6_of(host: usize) -> String {
    format!("2001:db8:f::1{host}")
}

impl Site {
    fn start(subnets: &str) -> Self {
        let testbed = start_cluster(overlay_hosts(&[1, 1, 1]).with_kernel_host(0), without_objects);
        for host in 0..=OUTSIDE {
            testbed
                .host(host)
                .exec(&format!("ip address add {}/64 dev underlay nodad", ipv6_of(host)));
        }
        testbed.on(0).run(&format!("network create app --driver overlay --encrypted {subnets}"));
        for host in [1, 2] {
            wait_for_network(&testbed, host, "app");
            add_endpoint(&testbed, host, "app");
            serve(testbed.container(host), 80, host);
        }
        Self(testbed)
    }

    fn allow_addresses(&self) {
        self.0.on(0).run("cluster settings --floating 192.0.2.50-192.0.2.59 2001:db8:f::50/124");
    }

    fn client(&self) -> &Container {
        self.0.host(OUTSIDE)
    }

    fn holder_seen_by(&self, host: usize, address: &str) -> Option<usize> {
        let status = self.0.on(host).show("status");
        let row = status["floating"].as_array()?.iter().find(|row| row["address"] == address)?;
        Some(row["holder"].as_str()?.strip_prefix("host-")?.parse::<usize>().ok()? - 1)
    }

    /// Waits until these hosts agree that one of them holds the address.
    #[track_caller]
    fn wait_for_holder(&self, hosts: &[usize], address: &str) -> usize {
        within("the hosts agree on a holder", CONVERGENCE_TIMEOUT, || {
            let holder = self.holder_seen_by(hosts[0], address).filter(|it| hosts.contains(it))?;
            hosts
                .iter()
                .all(|host| self.holder_seen_by(*host, address) == Some(holder))
                .then_some(holder)
        })
    }

    /// Waits until a backend greets the client. Returns the greeting.
    #[track_caller]
    fn wait_for_greeting(&self, address: &str, port: u16) -> (usize, IpAddr) {
        within("a backend answers", CONVERGENCE_TIMEOUT, || {
            let mut stream =
                self.client().connect_tcp((ip(address), port), Duration::from_secs(1)).ok()?;
            stream
                .peek(&mut [0])
                .ok()
                .filter(|length| *length > 0)
                .map(|_| read_banner(&mut stream))
        })
    }

    /// The number of machines that answer an ARP request for the first address.
    fn arp_answers(&self) -> usize {
        let output = self
            .client()
            .sh(&format!("busybox arping -b -c 2 -w 2 -I underlay {FIRST} || [ $? = 1 ]"));
        let replies = output.lines().filter(|line| line.contains("reply from"));
        BTreeSet::from_iter(replies.filter_map(|line| line.split(['[', ']']).nth(1))).len()
    }

    fn problems(&self, host: usize) -> String {
        self.0.on(host).show("status")["problems"].to_string()
    }

    fn is_closed(&self, address: &str, port: u16) -> bool {
        !self.client().can_connect((ip(address), port), Duration::from_millis(500))
    }
}

#[test]
fn two_services_each_have_their_own_port_443_and_the_hosts_ports_stay_closed() {
    let site = Site::start("--subnet 10.9.0.0/24 --subnet fd00:9::/64");
    let Site(testbed) = &site;
    let _own_servers =
        [0, 1, 2].map(|host| [22, 443].map(|port| testbed.host(host).listen(("::", port))));
    let create = |name: &str, flags: &str| format!("service create {name} --network app {flags}");
    let first = create(
        "a",
        &format!(
            "--backend app-1 --floating {FIRST},{IPV6} --port {FIRST}:443:80 --port [{IPV6}]:443:80 --port 8053:80/udp"
        ),
    );
    assert_contains(&testbed.on(1).error_of(&first), "cluster settings --floating");
    assert_contains(
        &testbed.on(1).error_of("cluster settings --floating 192.0.2.0/24"),
        "only managers",
    );
    site.allow_addresses();
    testbed.on(0).run(&first);
    testbed
        .on(0)
        .run(&create("b", &format!("--backend app-2 --floating {SECOND} --port {SECOND}:443:80")));
    let shared =
        |port| create("c", &format!("--backend app-2 --floating {FIRST} --port {FIRST}:{port}:80"));
    assert_contains(&testbed.on(0).error_of(&shared(443)), "service `a`");
    testbed.on(0).run(&shared(444));
    let stranger = create("d", "--backend app-2 --floating 192.0.2.1 --port 81:80");
    assert_contains(&testbed.on(0).error_of(&stranger), "192.0.2.1");

    let client = testbed.host_address(OUTSIDE);
    assert_eq!(site.wait_for_holder(&[0, 1, 2], SECOND), 2, "the backend's host is preferred");
    for (address, port, greeting) in [
        (FIRST, 443, (1, client)),
        (SECOND, 443, (2, client)),
        (FIRST, 444, (2, client)),
        (IPV6, 443, (1, ip(&ipv6_of(OUTSIDE)))),
    ] {
        assert_eq!(site.wait_for_greeting(address, port), greeting);
        bulk_echo(site.client(), (address, port));
        for host in 0..3 {
            assert_eq!(
                read_banner(&mut wait_for_server(testbed.host(host), (address, port))).0,
                greeting.0
            );
        }
    }
    assert_eq!(tcp_banner(testbed.container(1), (SECOND, 443)).0, 2);
    assert_eq!(udp_banner(site.client(), (ip(FIRST), 8053)), (1, client));
    for address in [FIRST, IPV6] {
        site.client().wait_for_ping(ip(address));
        assert!(site.is_closed(address, 22), "{address}");
    }
    let service = testbed.on(0).run_json("service inspect b");
    let mesh_port = u16::try_from(service["ports"][0]["mesh_port"].as_u64().unwrap()).unwrap();
    let holder_address = testbed.host_address(2).to_string();
    assert!(site.is_closed(SECOND, mesh_port) && site.is_closed(&holder_address, mesh_port));
    assert!(site.is_closed(SECOND, 444) && !site.is_closed(&holder_address, 443));

    testbed.host(2).drop_packets("forward", &format!("ct original ip daddr {SECOND}"));
    assert!(site.is_closed(SECOND, 443), "the host's firewall applies");
    testbed.host(2).stop_dropping();
    testbed.on(0).run("cluster settings --floating");
    wait_until("the address is outside the range", || {
        site.problems(2).contains("not in the cluster's range")
    });
    wait_until("no host answers", || site.arp_answers() == 0);
}

#[test]
fn an_address_moves_when_its_holder_fails_or_leaves_and_not_for_an_upgrade() {
    let mut site = Site::start("");
    site.allow_addresses();
    site.0.on(0).run(&format!(
        "service create web --network app --backend all --floating {FIRST} --port 8080:80"
    ));
    let holder = site.wait_for_holder(&[0, 1, 2], FIRST);
    let others = Vec::from_iter((0..3).filter(|host| *host != holder));
    site.wait_for_greeting(FIRST, 8080);
    let mut streams = [(); 4].map(|()| echo::open(site.client(), (FIRST, 8080)));
    site.0.upgrade(holder);
    streams.iter_mut().for_each(round_trip);
    assert_eq!(site.wait_for_holder(&[0, 1, 2], FIRST), holder);

    let process = site.0.switch(holder).pid();
    send_signal(process, Signal::STOP);
    let successor = site.wait_for_holder(&others, FIRST);
    assert_eq!(site.arp_answers(), 1);
    send_signal(process, Signal::CONT);
    assert_eq!(site.wait_for_holder(&[0, 1, 2], FIRST), successor);
    site.wait_for_greeting(FIRST, 8080);

    site.0.wire().part(&[successor]).unwrap();
    site.wait_for_holder(&Vec::from_iter((0..3).filter(|host| *host != successor)), FIRST);
    site.wait_for_greeting(FIRST, 8080);
    site.0.wire().part(&[]).unwrap();
    let holder = site.wait_for_holder(&[0, 1, 2], FIRST);
    assert_eq!(site.arp_answers(), 1);
    site.wait_for_greeting(FIRST, 8080);

    // Without the only manager, there is no quorum.
    site.0.stop(0, Exit::Killed);
    let holder = if holder == 0 { site.wait_for_holder(&[1, 2], FIRST) } else { holder };
    site.0.on(holder).run("cluster leave --force");
    assert_eq!(site.wait_for_holder(&[3 - holder], FIRST), 3 - holder);
    site.wait_for_greeting(FIRST, 8080);
    assert_eq!(site.arp_answers(), 1);
}

#[test]
fn a_drained_host_gives_up_its_address_and_its_backend_and_a_stop_hands_over() {
    let mut site = Site::start("");
    site.allow_addresses();
    site.0.on(0).run(&format!(
        "service create web --network app --backend all --floating {FIRST} --port 8080:80"
    ));
    let servers =
        |site: &Site| BTreeSet::from_iter((0..24).map(|_| site.wait_for_greeting(FIRST, 8080).0));
    wait_for_eq("the servers", &BTreeSet::from([1, 2]), || servers(&site));
    let holder = site.wait_for_holder(&[0, 1, 2], FIRST);
    let drained = holder.max(1);
    assert_contains(&site.0.on(drained).run("drain"), "this host is drained");
    assert_ne!(site.wait_for_holder(&[0, 1, 2], FIRST), drained);
    wait_for_eq("the servers", &BTreeSet::from([3 - drained]), || servers(&site));
    site.0.on(drained).run("activate");
    wait_for_eq("the servers", &BTreeSet::from([1, 2]), || servers(&site));

    let holder = site.wait_for_holder(&[0, 1, 2], FIRST);
    site.0.stop(holder, Exit::Stopped);
    let others = Vec::from_iter((0..3).filter(|host| *host != holder));
    assert!(others.iter().any(|host| site.holder_seen_by(*host, FIRST) == Some(*host)));
}

#[test]
fn an_address_is_left_to_the_machine_that_has_it() {
    let site = Site::start("");
    let Site(testbed) = &site;
    site.allow_addresses();
    let addresses = |verb| {
        site.client().sh(&format!("ip address {verb} {FIRST}/24 dev underlay; ip address {verb} {IPV6}/64 dev underlay nodad"))
    };
    addresses("add");
    serve(site.client(), 443, OUTSIDE);
    testbed.on(0).run(&format!(
        "service create web --network app --backend app-1 --floating {FIRST},{IPV6} --port {FIRST}:443:80 --port [{IPV6}]:443:80"
    ));
    for host in 0..3 {
        wait_within("`status` names the owner", CONVERGENCE_TIMEOUT, || {
            site.problems(host).matches("is left to another device").count() == 2
        });
        [FIRST, IPV6]
            .into_iter()
            .for_each(|it| assert_eq!(tcp_banner(testbed.host(host), (it, 443)).0, OUTSIDE));
    }
    addresses("delete");
    // The network has no IPv6, so the proxy serves that address.
    [FIRST, IPV6].into_iter().for_each(|it| assert_eq!(site.wait_for_greeting(it, 443).0, 1));
    let holder = site.wait_for_holder(&[0, 1, 2], IPV6);
    let service = testbed.on(0).run_json("service inspect web");
    let mesh_port = u16::try_from(service["ports"][1]["mesh_port"].as_u64().unwrap()).unwrap();
    assert!(site.is_closed(&ipv6_of(holder), mesh_port));
}

#[test]
fn a_host_on_another_lan_knows_the_holder_which_needs_a_tunnel_to_a_backend() {
    let site = Site::start("");
    let Site(testbed) = &site;
    site.allow_addresses();
    testbed.host(1).exec(&format!("ip address delete {}/64 dev underlay", ipv6_of(1)));
    testbed.on(0).run(&format!(
        "service create web --network app --backend app-1 --floating {IPV6} --port [{IPV6}]:443:80"
    ));
    let holder = site.wait_for_holder(&[0, 1, 2], IPV6);
    assert_eq!(site.wait_for_greeting(IPV6, 443).0, 1);
    let from_backend = format!("ip saddr {}", testbed.host_address(1));
    testbed.host(holder).drop_packets(
        "input",
        &format!("{from_backend} udp dport 4500 drop; {from_backend} meta l4proto esp"),
    );
    assert_eq!(site.wait_for_greeting(IPV6, 443).0, 1);
    assert_eq!(site.wait_for_holder(&[0, 1, 2], IPV6), 2 - holder);
}

#[test]
fn udp_flows_leave_the_backend_of_a_lost_host_with_the_address() {
    let site = Site::start("");
    let Site(testbed) = &site;
    site.allow_addresses();
    testbed.on(0).run(&format!(
        "service create log --network app --backend all --floating {FIRST} --port 514:80/udp"
    ));
    testbed
        .on(0)
        .run(&format!("service create typo --network app --backend all --port {SECOND}:85:80"));
    assert_contains(&site.problems(0), "which is not its floating address");
    let sockets =
        [(); 16].map(|()| site.client().udp_receiver("0.0.0.0:0", Duration::from_millis(200)));
    let is_answered = |socket: &std::net::UdpSocket| {
        socket.send_to(b"x", (ip(FIRST), 514)).is_ok() && socket.recv(&mut [0; 99]).is_ok()
    };
    let holder = site.wait_for_holder(&[0, 1, 2], FIRST);
    wait_within("all flows are answered", CONVERGENCE_TIMEOUT, || sockets.iter().all(is_answered));
    // The host without a backend can be the first holder too.
    let lost = if holder == 2 { 1 } else { 2 };
    testbed.wire().part(&[lost]).unwrap();
    wait_within("all flows have moved", CONVERGENCE_TIMEOUT, || sockets.iter().all(is_answered));
    // The grace period, whose end removes the endpoint, has not ended.
    let neighbors = testbed.on(holder).rows("neighbors");
    assert!(neighbors.iter().any(|row| row["port"] == format!("host-{}", lost + 1)));
}
