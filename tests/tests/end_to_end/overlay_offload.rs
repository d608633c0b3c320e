//! Flow offload between hosts: through a kernel VXLAN device, and never for an encrypted network.

use perf::lab::overlay::{Kind, Plan};
use tests::daemon_down::{expire_lease, flush_neighbors};
use tests::prelude::*;

const EXCHANGES: u64 = 200;

fn plan(family: Family, peer: HostKind) -> Plan {
    let underlay = Underlay { family, ..Underlay::default() };
    Plan { kind: Kind::VethByPacketSockets, ..Plan::pair("", underlay, [HostKind::Heddle, peer]) }
}

fn start(plan: Plan) -> Testbed<Overlay> {
    let testbed = Testbed::start(plan);
    echo::serve(testbed.container(1), ECHO_PORT, 0);
    testbed
}

fn connect(testbed: &Testbed<Overlay>, family: Family) -> TcpStream {
    echo::open(testbed.container(0), (testbed.plan().addresses(1)[family as usize], ECHO_PORT))
}

/// Opens a connection, and waits until the first host has offloaded both directions.
fn open_offloaded(testbed: &Testbed<Overlay>, family: Family) -> TcpStream {
    testbed.on(0).wait_until_offloaded(connect(testbed, family))
}

fn stdout_on_host(testbed: &Testbed<Overlay>, arguments: &[&str]) -> String {
    String::from_utf8(testbed.host(0).output(&mut testbed.on(0).command(arguments)).stdout).unwrap()
}

#[test]
fn offloaded_overlay_traffic_appears_in_peer_counters() {
    let peers = [HostKind::Heddle, HostKind::Kernel];
    for (outer, peer_kind) in peers.into_iter().flat_map(|kind| Family::BOTH.map(|f| (f, kind))) {
        let testbed = start(plan(outer, peer_kind));
        for family in Family::BOTH {
            let mut stream = open_offloaded(&testbed, family);
            let packets =
                || ["rx_packets", "tx_packets"].map(|key| testbed.on(0).column_sum("peers", key));
            let before = packets();
            testbed.on(0).worker_packets(&mut stream, EXCHANGES);
            assert!(packets().iter().zip(before).all(|(now, before)| now - before >= EXCHANGES));
            testbed.check_tcp(family);
        }
        assert!(stdout_on_host(&testbed, &["show", "flows"]).contains("host-2"));
    }
}

#[test]
fn new_connections_to_remote_backends_are_offloaded_on_both_hosts() {
    let base_plan = plan(V4, HostKind::Heddle);
    let mut plan = Plan { places: vec![0, 1, 1], ..base_plan };
    let backends = [1, 2].map(|member| plan.addresses(member)).concat();
    let backends = Vec::from_iter(backends.iter().map(|address| json!({ "address": address })));
    plan.settings.more =
        service_toml("web", json!({ "vip": VIPS, "ports": [80], "backends": backends }));
    let testbed = Testbed::start(plan);
    for member in [1, 2] {
        let listener = testbed.container(member.into()).listen(("::", 80));
        thread::spawn(move || {
            listener.incoming().flatten().for_each(|mut client| _ = client.write_all(&[member]))
        });
    }
    let read_packets = || [0, 1].map(|host| testbed.on(host).handled_packets());
    for vip in VIPS {
        let server = SocketAddr::new(vip.parse().unwrap(), 80);
        let backend = |_| {
            let mut stream = TcpStream::connect_timeout(&server, TIMEOUT).unwrap();
            let mut member = [0];
            stream.set_read_timeout(Some(TIMEOUT)).unwrap();
            stream.read_exact(&mut member).map(|()| member[0]).unwrap()
        };
        let client = testbed.container(0).netns();
        let connect = |count| client.run(|| BTreeSet::from_iter((0..count).map(backend))).unwrap();
        connect(if server.is_ipv4() { 4096 } else { 0 });
        wait_until("new connections need no worker", || {
            let old_packets = read_packets();
            assert_eq!(connect(200), [1, 2].into());
            read_packets().iter().zip(old_packets).all(|(now, before)| now - before < 20)
        });
    }
}

#[test]
fn big_tcp_reaches_peers_with_and_without_encryption() {
    let cases = [(HostKind::Kernel, None), (HostKind::Heddle, Some(Encryption::Given))];
    for (peer, encryption) in cases {
        let testbed = start(Plan { encryption, ..plan(V4, peer) }.with_host("big_tcp = true\n"));
        assert!(testbed.container(0).sh("ip -details link show").contains("gso_max_size 196608"));
        Family::BOTH.into_iter().for_each(|family| testbed.check_tcp(family));
        testbed.on(0).assert_no_drops(&["oversized", "bad_offload"]);
    }
}

#[test]
fn big_tcp_packets_pass_the_tunnel_whole_if_the_kernel_supports_that() {
    const COUNT_BIG_PACKETS: &str = "table inet own { chain output { \
        type filter hook output priority 0; meta length > 66000 counter; }; }";
    for (outer, has_big_tcp) in [(V4, true), (V6, true), (V4, false)] {
        let settings = format!("big_tcp = {has_big_tcp}\n");
        let testbed = start(plan(outer, HostKind::Heddle).with_host(&settings));
        let host = testbed.host(0);
        host.exec("ip link add probe type vxlan id 1 dstport 9");
        let probe = host.link("probe").unwrap().index;
        let is_supported = host.with_netlink(|netlink| Ok(netlink.enable_big_tcp(probe).is_ok()));
        let stream = open_offloaded(&testbed, V4);
        let tunnel =
            Netns::open(host.own_netns()).unwrap().exec("ip -details link show vxlan-4789");
        let is_raised = tunnel.contains("gso_max_size 196608");
        assert_eq!(is_raised, has_big_tcp && is_supported, "{tunnel}");
        if is_raised {
            host.change_link(underlay::DEVICE, Netlink::enable_big_tcp);
            host.nft(COUNT_BIG_PACKETS);
            wait_until("the host sends a tunnel packet above 64 KiB", || {
                echo::send_verified(&stream, &stream, 4 << 20);
                !host.exec("nft list table inet own").contains("packets 0 ")
            });
        }
    }
}

/// Two connected UDP sockets, in the containers of the first host and of the second.
struct UdpPair([UdpSocket; 2]);

impl UdpPair {
    fn open(testbed: &Testbed<Overlay>) -> Self {
        let address = |member| (testbed.plan().addresses(member)[0], ECHO_PORT);
        Self([0, 1].map(|member| {
            let socket = testbed.container(member).bind_udp(address(member));
            socket.connect(address(1 - member)).unwrap();
            socket
        }))
    }

    fn arrives(&self, from: usize, timeout: Duration) -> bool {
        self.0[from].send(&[7; 100]).unwrap();
        self.0[1 - from].set_read_timeout(Some(timeout)).unwrap();
        self.0[1 - from].recv(&mut [0; 200]).is_ok_and(|length| length == 100)
    }

    /// Exchanges datagrams, and returns the VXLAN packets that the first host's firewall counted at
    /// output and input.
    fn firewall_counts(&self, testbed: &Testbed<Overlay>) -> [u64; 2] {
        testbed.host(0).exec("nft reset counters");
        assert!((0..EXCHANGES).all(|_| self.arrives(0, TIMEOUT) && self.arrives(1, TIMEOUT)));
        ["output", "input"].map(|hook| {
            let listing = testbed.host(0).sh(&format!("nft list counter ip own {hook}_vxlan"));
            let mut words = listing.split_whitespace().skip_while(|word| *word != "packets");
            words.nth(1).unwrap().parse().unwrap()
        })
    }
}

fn start_with_firewall(plan: Plan) -> (Testbed<Overlay>, UdpPair) {
    let testbed = Testbed::start(plan);
    for hook in ["output", "input"] {
        testbed.host(0).nft(&format!(
            "table ip own {{ counter {hook}_vxlan {{}}; chain {hook} {{ \
             type filter hook {hook} priority 0; udp dport 4789 counter name {hook}_vxlan; }}; }}"
        ));
    }
    let udp_pair = UdpPair::open(&testbed);
    (testbed, udp_pair)
}

#[test]
fn the_hosts_firewall_and_routes_apply_to_every_offloaded_packet() {
    let (testbed, datagrams) = start_with_firewall(plan(V4, HostKind::Heddle));
    let (host, timeout) = (testbed.host(0), Duration::from_millis(150));
    let wait_until_offloaded = || {
        wait_until("the datagrams are offloaded", || {
            let old_packets = testbed.on(0).handled_packets();
            let counts = datagrams.firewall_counts(&testbed);
            assert!(counts.iter().all(|counts| *counts >= EXCHANGES), "{counts:?}");
            testbed.on(0).handled_packets() - old_packets < EXCHANGES / 4
        });
    };
    for (from, hook) in [(0, "output"), (1, "input")] {
        wait_until_offloaded();
        host.drop_packets(hook, "udp dport 4789");
        assert!(!datagrams.arrives(from, timeout), "{hook}");
        host.stop_dropping();
    }
    wait_until_offloaded();
    host.exec(&format!("ip route add blackhole {}", testbed.host_address(1)));
    assert!(!datagrams.arrives(0, timeout), "a blackhole route");
}

#[test]
fn offload_misses_dropped_at_a_full_worker_queue_are_counted() {
    const DATAGRAMS: u64 = 20_000;
    let mut testbed = start(plan(V4, HostKind::Kernel));
    // A TCP connection resolves the neighbours without creating an offloaded UDP flow.
    drop(connect(&testbed, V4));
    let pid = testbed.switch(0).pid();
    let target = (testbed.plan().addresses(0)[0], ECHO_PORT);
    let socket = testbed.container(1).bind_udp("0.0.0.0:0");
    let old_packets = testbed.on(0).column_sum("peers", "rx_packets");
    testbed.host(0).sh(&format!(
        "kill -STOP {pid}; while grep -qv ') T ' /proc/{pid}/task/*/stat; do :; done"
    ));
    let sent = (0..DATAGRAMS).filter(|_| socket.send_to(b"x", target).is_ok()).count();
    testbed.host(0).sh(&format!("kill -CONT {pid}"));
    wait_until("every datagram is forwarded or counted", || {
        let forwarded = testbed.on(0).column_sum("peers", "rx_packets") - old_packets;
        let lost = testbed.on(0).drops("queue_full");
        lost > 0 && forwarded + lost >= sent as u64
    });
}

/// The kernel's VXLAN device applies GRO, so the workers receive GSO packets from it.
#[test]
fn a_port_without_offload_receives_through_the_kernel_vxlan_device() {
    for outer in Family::BOTH {
        let mut testbed = start(plan(outer, HostKind::Kernel));
        let limit_toml =
            "device = \"eth0\"\nlimits = { egress = { rate = \"100Gbps\" } }\naddress = [";
        testbed.reconfigure(0, |text| text.replace("device = \"eth0\"\naddress = [", limit_toml));
        wait_until("the port is limited", || {
            testbed.on(0).worker_packets(&mut connect(&testbed, outer), EXCHANGES) >= 2 * EXCHANGES
        });
        Family::BOTH.into_iter().for_each(|family| testbed.check_tcp(family));
        testbed.on(0).assert_no_drops(&["bad_offload", "too_big", "malformed"]);
    }
}

#[test]
fn an_offloaded_flow_between_hosts_loses_no_packet_during_restarts() {
    let mut testbed = start(plan(V4, HostKind::Heddle));
    let mut stream = open_offloaded(&testbed, V4);
    let flows = testbed.paced_both_ways(Duration::from_millis(1));
    wait_until("the datagrams are offloaded", || {
        let is_used = |flow: &&Value| flow["protocol"] == "udp" && flow["packets"] != 0;
        testbed.on(0).rows("flows").iter().filter(is_used).count() == 2
    });
    for exit in [Exit::Killed, Exit::Stopped] {
        testbed.stop(0, exit);
        echo::round_trip(&mut stream);
        testbed.launch(0);
    }
    assert_eq!(testbed.upgrade(0)["anew"], json!([]));
    flows.into_iter().for_each(|flow| assert_eq!(flow.stop().lost(), [0; 0]));
    open_offloaded(&testbed, V6);
}

#[test]
fn a_kernel_peer_resolves_its_neighbors_while_heddle_is_down() {
    for outer in Family::BOTH {
        let mut testbed = start(plan(outer, HostKind::Kernel));
        let mut streams = Family::BOTH.map(|family| open_offloaded(&testbed, family));
        testbed.stop(0, Exit::Killed);
        expire_lease(testbed.host(0));
        (0..2).for_each(|container| flush_neighbors(testbed.container(container)));
        streams.iter_mut().for_each(echo::round_trip);
    }
}

#[test]
fn vxlan_device_is_restored_after_each_change() {
    let testbed = start(plan(V4, HostKind::Kernel));
    let mut stream = open_offloaded(&testbed, V4);
    let own_netns = Netns::open(testbed.host(0).own_netns()).unwrap();
    for change in ["tc qdisc delete dev vxlan-4789 clsact", "ip link set vxlan-4789 down"] {
        own_netns.exec(change);
        stream = testbed.on(0).wait_until_offloaded(stream);
    }
}

#[test]
fn vxlan_switches_between_udp_sockets_and_the_kernel_device_as_offload_is_toggled() {
    let veth_plan = plan(V4, HostKind::Kernel);
    let mut testbed = start(Plan { kind: Kind::VethByAfXdp, ..veth_plan.clone() });
    assert!(testbed.on(0).worker_packets(&mut connect(&testbed, V4), EXCHANGES) >= 2 * EXCHANGES);
    testbed.reload(veth_plan.clone());
    let offloaded_ports = || testbed.on(0).show("flows")["ports"].as_array().unwrap().len();
    wait_until("the port is offloaded", || offloaded_ports() >= 2);
    let mut stream = open_offloaded(&testbed, V4);
    assert_contains(&stdout_on_host(&testbed, &["doctor", "--all"]), "no conflict for VXLAN");
    testbed
        .host(0)
        .exec(&format!("ip -netns {} link delete vxlan-4789", testbed.host(0).own_netns()));
    echo::round_trip(&mut stream);
    open_offloaded(&testbed, V6);
    testbed.stop(0, Exit::Killed);
    testbed.reload(veth_plan.with_host("offload = \"off\"\n"));
    testbed.launch(0);
    assert!(testbed.on(0).worker_packets(&mut stream, EXCHANGES) >= 2 * EXCHANGES);
}

#[test]
fn an_encrypted_network_is_not_offloaded_while_a_cleartext_one_is() {
    let encryption = Some(Encryption::Given);
    let testbed = start(Plan { encryption, has_open: true, ..plan(V4, HostKind::Heddle) });
    let listener = Listener::open(testbed.host(1).netns()).unwrap();
    assert!(testbed.on(0).worker_packets(&mut connect(&testbed, V4), EXCHANGES) >= 2 * EXCHANGES);
    let encrypted_mac = testbed.plan().mac(0).0;
    let is_leak = |frame: &&Vec<u8>| {
        Tunnelled::parse(frame).is_some() && frame.windows(6).any(|bytes| bytes == encrypted_mac)
    };
    let frames = listener.frames().unwrap();
    assert!(frames.len() > 10 && frames.iter().find(is_leak).is_none());
    let flow = Paced::start(&testbed.open_pair(0, 1, V4), Duration::from_millis(1));
    wait_until("the clear network is offloaded", || {
        testbed.on(0).column_sum("flows", "packets") > 0
    });
    flow.stop();
    let [source, target] = [0, 1].map(|member| testbed.plan().addresses(member)[0]);
    let text =
        stdout_on_host(&testbed, &["explain", "tcp", &source.to_string(), &format!("{target}:80")]);
    assert!(text.contains("offload  no: its network is encrypted"), "{text}");
}
