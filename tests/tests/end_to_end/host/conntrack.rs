//! The conntrack tables across restarts, and under many short connections.

use std::sync::mpsc::{self, TryRecvError};

use netdev::xdp::{BPFFS_TABLES_DIR, TABLES};

use super::*;

/// Extra objects whose names sort before the other networks and before `b`, so that those get new
/// internal IDs at the next start.
const ID_SHIFTING_CONFIG: &str = r#"
[[network]]
name = "aaa"
driver = "bridge"
subnets = ["10.199.0.0/24"]
[[port]]
network = "aaa"
name = "aa"
kind = "memory""#;

const FOREIGN_VIP: IpAddr = link_ips(9, 1)[0];

/// The client `a`, and a service whose backends are among `b` and `c`.
fn plan(b_settings: &str, backends: &[&str], extra_config: &str) -> Plan {
    let backends: Vec<_> = backends.iter().map(|name| json!({ "endpoint": name })).collect();
    let ports = [json!({ "target": ECHO_PORT, "published": PUBLISHED_PORT })];
    let service = service_toml("echo", json!({ "vip": VIP, "ports": ports, "backends": backends }));
    let plan = Plan::new().network("web", "").port("a", "").port("b", b_settings).port("c", "");
    plan.extra_toml(&(service + extra_config)).with_all_ports_as(Kind::VethPacket)
}

/// The two client-to-service paths, as (client, destination): through the virtual IP, and through
/// the published port.
fn paths() -> [(&'static str, SocketAddr); 2] {
    [("a", (VIP.parse().unwrap(), ECHO_PORT)), ("outside", (HOST[0], PUBLISHED_PORT))]
        .map(|(client, to)| (client, to.into()))
}

#[test]
fn idle_connections_keep_their_backend_through_a_stop_a_crash_and_an_upgrade() {
    restart_with_idle_connections();
}

/// The test's process has its own mount namespace, as in a container. A tmpfs that heddle mounted
/// there would vanish with the namespace.
#[test]
fn the_conntrack_table_falls_back_to_a_bpf_pin_in_a_private_mount_namespace() {
    assert!(Command::new("umount").args(["--lazy", TABLES]).status().unwrap().success());
    let _setup = restart_with_idle_connections();
    assert_eq!([entry_count(TABLES), entry_count(BPFFS_TABLES_DIR)], [0, 1]);
}

/// A client `a` and a server `b`. The host's kernel DNATs every UDP port of [`FOREIGN_VIP`] to the
/// server.
fn start_with_foreign_dnat() -> (HostSetup, [UdpSocket; 2]) {
    let setup = HostSetup::start(Plan::pair("").with_all_ports_as(Kind::VethPacket));
    let rule = format!("-d {FOREIGN_VIP} -p udp -j DNAT --to {}:{ECHO_PORT}", address(1, 3)[0]);
    setup.run("host", &format!("iptables -w -t nat -A PREROUTING {rule}"));
    let bind = |name, port| setup.netns(name).udp_receiver(("0.0.0.0", port), TIMEOUT);
    let sockets = [bind("a", 0), bind("b", ECHO_PORT)];
    (setup, sockets)
}

/// Sends one datagram, and returns the source that the receiver sees.
fn deliver([from, to]: [&UdpSocket; 2], destination: SocketAddr) -> SocketAddr {
    from.send_to(b"x", destination).unwrap();
    to.recv_from(&mut [0]).unwrap_or_else(|error| panic!("to {destination}: {error}")).1
}

/// The first return-path entry makes the daemon move the table to a file, within a second.
#[test]
fn flows_that_start_while_the_conntrack_table_moves_to_a_file_get_their_replies() {
    let (_setup, [client, server]) = start_with_foreign_dnat();
    let (mut flows, mut flows_after_move) = (Vec::new(), 0);
    for service in (1024..20_000).map(|port| SocketAddr::new(FOREIGN_VIP, port)) {
        flows.push((service, deliver([&client, &server], service)));
        flows_after_move += entry_count(TABLES);
        if flows_after_move == 0 {
            thread::sleep(Duration::from_micros(100));
        } else if flows_after_move > 500 {
            break;
        }
    }
    wait_until("the table has a file", || entry_count(TABLES) > 0);
    for (service, source) in flows {
        assert_eq!(deliver([&server, &client], source), service);
    }
}

#[test]
fn the_first_return_path_entry_survives_an_immediate_upgrade() {
    let (mut setup, [client, server]) = start_with_foreign_dnat();
    let service = SocketAddr::new(FOREIGN_VIP, 53);
    let source = deliver([&client, &server], service);
    setup.testbed.upgrade(&[]).unwrap();
    assert_eq!(deliver([&server, &client], source), service);
}

fn entry_count(directory: &str) -> usize {
    fs::read_dir(directory).unwrap().count()
}

fn restart_with_idle_connections() -> HostSetup {
    let mut setup = HostSetup::start(plan("", &["b"], ""));
    let listener = setup.netns("b").listen(("::", ECHO_PORT));
    let open_pair = |(client, to): (&str, SocketAddr)| {
        [setup.netns(client).connect_tcp(to, TIMEOUT).unwrap(), listener.accept().unwrap().0]
    };
    let mut connections: Vec<_> = paths().into_iter().cycle().take(16).map(open_pair).collect();
    // The server sends first: without the conntrack entry, its packet would not be translated.
    let mut check = |setup: &HostSetup, after: &str| {
        for [client_end, server_end] in &mut connections {
            for (mut from, mut to) in [(&*server_end, &*client_end), (&*client_end, &*server_end)] {
                to.set_read_timeout(Some(TIMEOUT)).unwrap();
                from.write_all(b"x").unwrap();
                to.read_exact(&mut [0]).unwrap_or_else(|error| panic!("after {after}: {error}"));
            }
        }
        // Starts a trace, which removes offloaded flows; those would keep working even if a
        // conntrack entry were lost.
        let trace =
            KillOnDrop(setup.testbed.command("trace").stdout(Stdio::null()).spawn().unwrap());
        setup.testbed.wait_for_workers("tracing", true);
        wait_until("the flows leave the kernel", || setup.testbed.show("flows")["total"] == 0);
        drop(trace);
        setup.testbed.wait_for_workers("tracing", false);
    };
    check(&setup, "the start");
    setup.testbed.stop(Exit::Stopped);
    setup.testbed.launch_with(plan("", &["b", "c"], ID_SHIFTING_CONFIG));
    check(&setup, "a stop");
    setup.testbed.upgrade(&[]).unwrap();
    setup.testbed.stop(Exit::Killed);
    setup.testbed.launch_with(plan("", &["b", "c"], "").host("offload = \"off\""));
    check(&setup, "an upgrade and a crash");
    setup
}

#[test]
fn connections_tracked_by_the_tc_program_keep_their_backend_through_an_upgrade_and_a_crash() {
    let mut setup = HostSetup::start(plan("", &["b", "c"], ""));
    for (backend, name) in [("b", 1), ("c", 2)] {
        let listener = setup.netns(backend).listen(("::", ECHO_PORT));
        // Sends the backend's ID on connect. If the client then sends a byte, the connection stays
        // open and each byte is answered with the ID.
        let serve = move |mut client: TcpStream| {
            if client.write_all(&[name]).is_ok() && client.read_exact(&mut [0]).is_ok() {
                thread::spawn(move || {
                    while client.write_all(&[name]).and(client.read_exact(&mut [0])).is_ok() {}
                });
            }
        };
        thread::spawn(move || listener.incoming().flatten().for_each(serve));
    }
    let read_name = |stream: &mut TcpStream| {
        let mut name = [0];
        stream.read_exact(&mut name).map(|()| name[0]).unwrap()
    };
    let connect = || {
        let mut stream = TcpStream::connect_timeout(&paths()[0].1, TIMEOUT).unwrap();
        stream.set_read_timeout(Some(TIMEOUT)).unwrap();
        (read_name(&mut stream), stream)
    };
    let assert_same_backend = |(name, stream): &mut (u8, TcpStream)| {
        stream.write_all(b"?").unwrap();
        assert_eq!(read_name(stream), *name);
    };
    let mut open_connections = Vec::new();
    let mut open_until_offloaded = |setup: &HostSetup| {
        let open = |count, keep: bool| {
            let keep =
                |mut connection| keep.then(|| (assert_same_backend(&mut connection), connection).1);
            let open_all = || Vec::from_iter((0..count).filter_map(|_| keep(connect())));
            setup.netns("a").run(open_all).unwrap()
        };
        open_connections.extend(open(8, true));
        open(4096, false);
        wait_until("new connections need no worker", || {
            let before = setup.testbed.handled_packets();
            open(200, false);
            setup.testbed.handled_packets() - before < 20
        });
        open_connections.extend(open(16, true));
        open_connections.iter_mut().for_each(assert_same_backend);
    };
    open_until_offloaded(&setup);
    assert_eq!(entry_count(BPFFS_TABLES_DIR), 1);
    setup.testbed.upgrade(&[]).unwrap();
    open_until_offloaded(&setup);
    setup.testbed.stop(Exit::Killed);
    // The tc programs must still handle new connections while the daemon is down, even after a
    // burst of unrelated datagrams.
    let socket = setup.netns("a").bind_udp(("0.0.0.0", 0));
    (1..2_000).for_each(|port| drop(socket.send_to(b"x", (paths()[0].1.ip(), port))));
    let mut daemonless_conn = setup.netns("a").run(connect).unwrap();
    assert_same_backend(&mut daemonless_conn);
    open_connections.push(daemonless_conn);
    assert_eq!(BTreeSet::from_iter(open_connections.iter().map(|(name, _)| *name)), [1, 2].into());
    let lost_before = unreceived_segments(&setup);
    thread::scope(|scope| {
        let ((_starting, started), connections) = (mpsc::channel::<()>(), &mut open_connections);
        scope.spawn(move || {
            while started.try_recv() == Err(TryRecvError::Empty) {
                connections.iter_mut().for_each(assert_same_backend);
            }
        });
        // Adding backend `a` changes the Maglev table, which would move a third of the connections
        // if conntrack had lost them.
        setup.testbed.launch_with(plan("", &["a", "b", "c"], ID_SHIFTING_CONFIG));
    });
    open_connections.iter_mut().for_each(assert_same_backend);
    wait_until("all segments arrive", || unreceived_segments(&setup) == lost_before);
}

/// The number of TCP segments that the containers have sent and not received, read while none is
/// sent.
fn unreceived_segments(setup: &HostSetup) -> u64 {
    let per_port = |name| ["a", "b", "c"].map(|port| setup.netns(port).snmp_counter("Tcp:", name));
    let read_totals =
        || ["OutSegs", "RetransSegs", "InSegs"].map(|name| per_port(name).iter().sum::<u64>());
    let mut counters = read_totals();
    wait_until("TCP is idle", || std::mem::replace(&mut counters, read_totals()) == counters);
    let [sent, retransmitted, received] = counters;
    (sent + retransmitted).wrapping_sub(received)
}

#[test]
fn acl_connection_state_survives_a_restart_but_not_a_detach() {
    const ACL: &str = "acl = [\"allow any to 10.200.1.2\"]";
    let mut setup = HostSetup::start(plan(ACL, &["c"], ""));
    let bind = |name, port| setup.netns(name).bind_udp(("0.0.0.0", port));
    let [client, server, unrelated] = [bind("b", 5000), bind("a", 5001), bind("a", 5002)];
    let is_delivered = |from: &UdpSocket, timeout| {
        from.send_to(b"x", (address(1, 3)[0], 5000)).unwrap();
        client.set_read_timeout(Some(timeout)).unwrap();
        client.recv(&mut [0]).is_ok()
    };
    client.send_to(b"x", (address(1, 2)[0], 5001)).unwrap();
    server.set_read_timeout(Some(TIMEOUT)).unwrap();
    server.recv(&mut [0]).unwrap();
    setup.testbed.stop(Exit::Killed);
    setup.testbed.launch_with(plan(ACL, &["c"], ID_SHIFTING_CONFIG));
    assert!(is_delivered(&server, TIMEOUT));
    assert!(!is_delivered(&unrelated, Duration::from_millis(100)));
    setup.testbed.run("stop --detach");
    setup.testbed.restart(Exit::Killed);
    setup.testbed.wait_until_running();
    assert!(!is_delivered(&server, Duration::from_millis(100)));
}

/// Another program's masquerade, such as kube-proxy's, can choose any source port.
#[test]
fn high_ports_of_the_gateway_address_reach_the_host_if_no_health_checks_run() {
    const PORT: u16 = 62_000;
    let setup = HostSetup::start(plan("", &["b"], ""));
    let _listener = setup.testbed.host().listen(("::", PORT));
    setup.netns("a").connect_tcp((address(1, 1)[0], PORT), TIMEOUT).unwrap();
}

/// A packet socket's virtio-net header cannot describe tunnel or SCTP offloads, so packets that use
/// them would be lost.
#[test]
fn tunnel_and_sctp_offloads_are_disabled_in_containers() {
    let setup = HostSetup::start(plan("", &["b"], "").host("offload = \"off\""));
    let features = setup.run("a", "ethtool --show-features eth0");
    for kind in ["sctp", "udp_tnl", "gre"] {
        assert_contains(&features, &format!("tx-{kind}-segmentation: off"));
    }
    assert_contains_all(&features, &["tx-checksum-sctp: off", "tx-tcp-segmentation: on"]);
    for (name, local, peer) in [("a", 2, 3), ("b", 3, 2)] {
        let remote = address(1, peer)[0];
        let script = format!(
            "ip link add inner up type vxlan id 67 remote {remote} dstport 4790 dev eth0
                 ip address add 10.198.0.{local}/24 dev inner"
        );
        setup.run(name, &script);
    }
    echo::serve(setup.netns("b"), ECHO_PORT, 0);
    echo::bulk_echo(setup.netns("a"), ("10.198.0.3", ECHO_PORT));
}

#[test]
#[ignore = "a benchmark: tests/run --full benchmarks"]
fn a_million_short_connections_to_a_vip_and_a_published_port_all_succeed() {
    const CLIENTS: usize = 4;
    const CONNECTIONS: usize = 1_000_000;
    let setup = HostSetup::start(plan("", &["b", "c"], ""));
    for backend in ["b", "c"] {
        let listener = setup.netns(backend).listen(("::", ECHO_PORT));
        thread::spawn(move || {
            listener.incoming().flatten().for_each(|mut client| _ = client.write_all(b"x"))
        });
    }
    for (client, to) in paths() {
        let exchange = || -> std::io::Result<usize> {
            let mut stream = TcpStream::connect_timeout(&to, TIMEOUT)?;
            stream.set_read_timeout(Some(TIMEOUT))?;
            stream.read_to_end(&mut Vec::new())
        };
        let connect_all = || {
            let mut failures = BTreeMap::<String, usize>::new();
            for _ in 0..CONNECTIONS / CLIENTS {
                match exchange() {
                    Ok(1) => {}
                    result => *failures.entry(format!("{result:?}")).or_default() += 1,
                }
                assert!(failures.values().sum::<usize>() < 10, "{failures:?}");
            }
            failures
        };
        let (netns, start) = (setup.netns(client), Instant::now());
        let failures = concurrently(0..CLIENTS, |_| netns.run(connect_all).unwrap());
        println!("figure: {CONNECTIONS} connections to {to} in {:.0?}", start.elapsed());
        let has_no_failures = failures.iter().all(BTreeMap::is_empty);
        assert!(has_no_failures, "{failures:?}\n{}", setup.testbed.show("drops"));
    }
}
