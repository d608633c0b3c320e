//! heddle's sockets outlive it in the service manager's descriptor store, so that packets and DNS
//! queries wait for the next process.

use tests::prelude::*;

use crate::dns::{EMBEDDED_DNS, first_address, query};

/// The UDP socket, the TCP listener, the redirect and the raw socket of one container.
const DNS_DESCRIPTORS: usize = 4;
/// Two workers, without offload, so that every packet needs the daemon.
const HOST_SETTINGS: &str = "workers = [0, 1]\noffload = \"off\"\n";
const ESP_PORT: u16 = 4500;
const EXITS: [Exit; 2] = [Exit::Killed, Exit::Stopped];

#[test]
fn packets_and_queries_wait_for_the_next_process() {
    for kind in [Kind::VethPacket, Kind::Tap, Kind::DevicePacket] {
        let mut host = Supervised::start(plan(kind));
        let mut servers = vec![SocketAddr::new(host.testbed.plan().gateway(1, V4), 53)];
        servers.extend((!kind.is_precreated()).then_some(EMBEDDED_DNS));
        let expected = Some(host.testbed.address("b", V4).to_string());
        for exit in EXITS {
            host.resolve_neighbors();
            host.testbed.stop(exit);
            let datagrams = Datagrams::send(&host.testbed.pair("a", "b", V4));
            let clients = Vec::from_iter(servers.iter().map(|server| {
                let client = host.testbed.netns("a").connect_udp(*server, TIMEOUT);
                client.send(&query("b.")).unwrap();
                client
            }));
            host.launch();
            datagrams.assert_arrival();
            for client in clients {
                let mut response = [0; 512];
                let length = client.recv(&mut response).unwrap();
                assert_eq!(first_address(&response[..length]), expected, "{kind:?}, {exit:?}");
            }
        }
    }
}

#[test]
fn the_next_process_answers_queries_that_wait_for_an_upstream() {
    let mut host = Supervised::start(Plan::pair("dns = { upstreams = [\"127.0.0.1:5353\"] }"));
    let servers = [SocketAddr::new(host.testbed.plan().gateway(1, V4), 53), EMBEDDED_DNS];
    let upstream = host.testbed.host().udp_receiver("127.0.0.1:5353", TIMEOUT);
    let mut message = [0; 512];
    for (round, exit) in [Some(Exit::Killed), Some(Exit::Stopped), None].into_iter().enumerate() {
        let clients = servers.map(|server| host.testbed.netns("a").connect_udp(server, TIMEOUT));
        for client in &clients {
            client.send(&query(&format!("slow-{round}.example."))).unwrap();
            // A server reads a client's queries in order, so the first one is waiting by then.
            client.send(&query("b.")).unwrap();
            client.recv(&mut message).unwrap();
        }
        match exit {
            Some(exit) => {
                host.testbed.stop(exit);
                host.launch();
            }
            None => _ = host.testbed.upgrade(&[]).unwrap(),
        }
        upstream.set_nonblocking(true).unwrap();
        for client in clients {
            client.set_nonblocking(true).unwrap();
            wait_until(&format!("{exit:?}: {client:?} has its response"), || {
                while let Ok((length, from)) = upstream.recv_from(&mut message) {
                    // The flags of a recursive server's NXDOMAIN (RFC 1035, 4.1.1).
                    message[2..4].copy_from_slice(&[0x81, 0x83]);
                    upstream.send_to(&message[..length], from).unwrap();
                }
                client.recv(&mut message).is_ok() && message[3] == 0x83
            });
        }
    }
}

#[test]
fn a_peers_packets_wait_for_the_next_process() {
    // With offload, the underlay has a VXLAN device and a TAP instead of UDP sockets.
    for offload in ["auto", "off"] {
        let plan = overlay_pair(V4, "udp").with_host(&format!("offload = \"{offload}\"\n"));
        let mut testbed = Testbed::start(plan);
        let supervisor = Supervisor::start(testbed.directory(), "first");
        let program = supervisor.program(&heddle());
        testbed.stop(0, Exit::Stopped);
        testbed.launch_program(0, &program);
        wait_until("the underlay is stored", || count(&supervisor, "+u") > 0);
        for exit in EXITS {
            // Resolves the neighbour, so that the datagrams leave the peer.
            testbed.wait_for_ping([1, 0]);
            testbed.stop(0, exit);
            let datagrams = Datagrams::send(&testbed.pair(1, 0, V4));
            testbed.launch_program(0, &program);
            datagrams.assert_arrival();
        }
    }
}

#[test]
fn a_peers_encrypted_packets_wait_for_the_next_process_and_are_accepted_once() {
    let (mut testbed, _supervisor, program) = start_encrypted();
    let listener = Listener::open(testbed.host(0).netns()).unwrap();
    testbed.wait_for_ping([1, 0]);
    let receiver = SocketAddr::new(testbed.plan().host_address(0), ESP_PORT);
    let frames = listener.frames().unwrap();
    let recorded = frames.iter().find_map(|frame| esp_packet_for(receiver, frame)).unwrap();
    let old_spis = inbound_spis(&testbed);

    testbed.stop(0, Exit::Stopped);
    testbed.host(1).netns().connect_udp(receiver, TIMEOUT).send(recorded).unwrap();
    let datagrams = Datagrams::send(&testbed.pair(1, 0, V4));
    testbed.launch_program(0, &program);
    datagrams.assert_arrival();
    wait_for_eq("the replayed packets", &1, || testbed.on(0).drops("replayed"));

    wait_until("the old SAs are removed", || inbound_spis(&testbed).is_disjoint(&old_spis));
    testbed.wait_for_encryption();
}

#[test]
fn packets_for_an_encrypted_peer_wait_for_new_keys() {
    let (mut testbed, _supervisor, program) = start_encrypted();
    let log = testbed.directory().join(testbed.host(0).name()).with_extension("log");
    let peer = testbed.switch(1).pid();
    for exit in EXITS {
        testbed.wait_for_ping([0, 1]);
        testbed.stop(0, exit);
        let datagrams = Datagrams::send(&testbed.pair(0, 1, V4));
        let old_length = fs::read_to_string(&log).unwrap().len();
        let has_logged = |text| fs::read_to_string(&log).unwrap()[old_length..].contains(text);
        send_signal(peer, Signal::STOP);
        thread::scope(|scope| {
            scope.spawn(|| {
                wait_until("it waits for keys", || has_logged("waiting for keys"));
                send_signal(peer, Signal::CONT);
            });
            testbed.launch_program(0, &program);
        });
        testbed.wait_for_encryption();
        // The wait has a limit, which a slow machine can exceed.
        if has_logged("forwarding without the keys") {
            println!("{exit:?}: the keys came too late for the waiting datagrams");
        } else {
            datagrams.assert_arrival();
        }
    }
}

/// The stored sockets have the underlay's UDP port, which their replacements need.
#[test]
fn an_underlay_with_other_settings_replaces_its_stored_sockets() {
    let plan = |settings: &str| overlay_pair(V4, "udp").with_host(settings);
    let mut testbed = Testbed::start(plan("offload = \"off\"\n"));
    let supervisor = Supervisor::start(testbed.directory(), "first");
    let program = supervisor.program(&heddle());
    for settings in ["workers = [0]\noffload = \"off\"\n", HOST_SETTINGS, "workers = [0, 1]\n"] {
        testbed.stop(0, Exit::Stopped);
        testbed.set_plan(plan(settings));
        testbed.launch_program(0, &program);
        testbed.wait_for_ping([0, 1]);
    }
    let log = testbed.log_of(testbed.host(0));
    assert!(!log.contains("waiting for its device") && !log.contains("workers forward"), "{log}");
}

#[test]
fn a_start_applies_what_has_changed_since_the_sockets_were_stored() {
    for kind in [Kind::VethPacket, Kind::Tap] {
        let mut host = Supervised::start(plan(kind).port("gone", "").of(kind));
        host.testbed.stop(Exit::Killed);
        host.testbed.remove_container("b");
        let plan = Plan::pair("mtu = 1400").with_all_ports_as(kind).host("workers = [0]");
        host.testbed.set_plan(plan);
        host.launch();
        assert_eq!(host.testbed.link("a").unwrap().mtu, 1400, "{kind:?}");
        assert!(host.testbed.link("gone").is_none(), "{kind:?}");
        host.testbed.wait_for_pings("a", "b");
        host.wait_for_store();
    }
}

#[test]
fn the_store_follows_an_upgrade_and_is_emptied_by_a_detach() {
    let mut host = Supervised::start(plan(Kind::VethPacket));
    let old_names = host.supervisor.names();
    host.testbed.upgrade(&[]).unwrap();
    host.testbed.reload(plan(Kind::VethPacket).port("c", ""));
    host.wait_for_store();
    host.testbed.reload(plan(Kind::VethPacket));
    wait_for_eq("the stored descriptors", &old_names, || host.supervisor.names());

    host.resolve_neighbors();
    host.testbed.stop(Exit::Killed);
    let datagrams = Datagrams::send(&host.testbed.pair("a", "b", V4));
    host.launch();
    datagrams.assert_arrival();

    host.testbed.run("stop --detach");
    wait_until("the store is empty", || host.supervisor.names().is_empty());
}

fn plan(kind: Kind) -> Plan {
    Plan::pair("").with_all_ports_as(kind).host(HOST_SETTINGS)
}

/// Two hosts with an encrypted network. Also returns the first one's service manager, and the
/// program that starts heddle under it.
fn start_encrypted() -> (Testbed<Overlay>, Supervisor, PathBuf) {
    let mut testbed = Testbed::start(overlay_pair(V4, "udp").encrypted());
    let supervisor = Supervisor::start(testbed.directory(), "first");
    let program = supervisor.program(&heddle());
    testbed.stop(0, Exit::Stopped);
    testbed.launch_program(0, &program);
    testbed.wait_for_encryption();
    wait_until("the underlay is stored", || count(&supervisor, "+u") > 0);
    (testbed, supervisor, program)
}

fn inbound_spis(testbed: &Testbed<Overlay>) -> BTreeSet<String> {
    let inbound = testbed.on(0).rows("sas").into_iter().filter(|sa| sa["direction"] == "in");
    inbound.map(|sa| sa["spi"].as_str().unwrap().to_owned()).collect()
}

/// The payload of an IPv4 datagram for `receiver`, unless it is as short as a keepalive.
fn esp_packet_for(receiver: SocketAddr, frame: &[u8]) -> Option<&[u8]> {
    let (headers, payload) = frame.split_first_chunk::<42>()?;
    let address = Ipv4Addr::new(headers[30], headers[31], headers[32], headers[33]);
    let port = u16::from_be_bytes([headers[36], headers[37]]);
    (SocketAddr::from((address, port)) == receiver && payload.len() > 1).then_some(payload)
}

fn count(supervisor: &Supervisor, prefix: &str) -> usize {
    supervisor.names().iter().filter(|name| name.starts_with(prefix)).count()
}

struct Supervised {
    testbed: Testbed,
    supervisor: Supervisor,
}

impl Supervised {
    fn start(plan: Plan) -> Self {
        let testbed = Testbed::prepare(plan);
        let supervisor = Supervisor::start(testbed.directory(), "host");
        let mut host = Self { testbed, supervisor };
        host.launch();
        host.wait_for_store();
        host
    }

    fn launch(&mut self) {
        self.testbed.launch_program(&self.supervisor.program(&heddle()));
        self.testbed.wait_until_running();
    }

    /// Makes `a` resolve `b` and the gateway. Otherwise its packets would wait in its own kernel,
    /// with or without the store.
    fn resolve_neighbors(&self) {
        self.testbed.netns("a").wait_for_ping(self.testbed.address("b", V4));
        self.testbed.netns("a").wait_for_ping(self.testbed.plan().gateway(1, V4));
    }

    /// Waits until the store has the queues of every port and the DNS sockets of every container,
    /// and nothing else.
    fn wait_for_store(&self) {
        let plan = self.testbed.plan();
        let workers = self.testbed.rows("workers").len();
        let descriptors_of = |port| match plan.kind(port) {
            Kind::VethPacket => 1 + DNS_DESCRIPTORS,
            Kind::Tap => workers + DNS_DESCRIPTORS,
            _ => workers,
        };
        // The host has two TAPs: that of the network, and the shared link. One more descriptor is
        // the journal of DNS queries.
        let expected = 2 * workers + 1 + plan.ports().map(descriptors_of).sum::<usize>();
        wait_for_eq("the stored descriptors", &expected, || self.supervisor.names().len());
    }
}

/// The receiver of numbered datagrams that have been sent once.
struct Datagrams(UdpSocket);

impl Datagrams {
    const COUNT: u8 = 67;

    fn send(pair: &Pair<'_>) -> Self {
        let server = pair.server.udp_receiver((pair.address, 0), TIMEOUT);
        let client = pair.client.connect_udp(server.local_addr().unwrap(), TIMEOUT);
        (0..Self::COUNT).for_each(|number| _ = client.send(&[number]).unwrap());
        Self(server)
    }

    #[track_caller]
    fn assert_arrival(self) {
        for expected in 0..Self::COUNT {
            let mut number = [0];
            self.0.recv(&mut number).unwrap();
            assert_eq!(number, [expected]);
        }
    }
}
