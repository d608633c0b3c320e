//! Guests on vhost-user ports, with the tests' own front-end and with testpmd.

use std::os::unix::net::UnixListener;

use dataplane::port::tap::device::open_as_hypervisor;
use tests::virtio::{Descriptor, Frontend, Hypervisor, Ring};

use super::*;

/// A namespace whose card is connected to a vhost-user port.
#[derive(derive_more::Deref)]
struct Guest {
    #[deref]
    kernel: Container,
    card: OwnedFd,
    hypervisor: Hypervisor,
}

impl Guest {
    fn boot(testbed: &Testbed<()>, number: u8, frontend: Frontend) -> Self {
        let kernel = testbed.add_namespace(&format!("vm{number}"));
        let card = kernel.netns().run(|| open_as_hypervisor("eth0", false)).unwrap().unwrap();
        kernel.exec(&format!("ip link set eth0 address {}", mac(number)));
        add_addresses(&kernel, "eth0", &[address(number)]);
        kernel.set_up_with_mtu("eth0", 1400);
        serve(&kernel, ECHO_PORT, number.into());
        Self { kernel, hypervisor: Hypervisor::start(frontend, &card), card }
    }

    /// Runs `work` on the front-end while the guest is paused.
    fn with_frontend(self, work: impl FnOnce(&mut Frontend)) -> Self {
        let mut frontend = self.hypervisor.stop();
        work(&mut frontend);
        Self { hypervisor: Hypervisor::start(frontend, &self.card), ..self }
    }
}

impl Hosts<'_> {
    fn socket(&self, number: u8) -> PathBuf {
        self.testbed.directory().join(format!("vm{number}.sock"))
    }

    fn create_vhost_port(&self, host: usize, number: u8, flags: &str) {
        let (address, socket) = (address(number), self.socket(number));
        let keys = format!("--network vms --address {address} --socket {}", socket.display());
        self.create_port(host, number, &format!("{keys} {flags}"));
    }

    /// Creates a port for which heddle listens, and attaches a device to it.
    fn add_frontend(&self, host: usize, number: u8, queues: u16) -> Frontend {
        self.create_vhost_port(host, number, &format!("--vhost-user --queues {queues}"));
        self.connect(number, Frontend::new(queues))
    }

    fn connect(&self, number: u8, mut frontend: Frontend) -> Frontend {
        frontend.attach(UnixStream::connect(self.socket(number)).unwrap()).unwrap();
        frontend
    }

    /// Restarts the first host's heddle with three workers.
    fn use_three_workers(&mut self) {
        let path = self.testbed.directory().join("host-1.toml");
        let toml = fs::read_to_string(path).unwrap() + "workers = [1000, 1001, 1002]\n";
        self.kill(0);
        let switch = Switch::start(self.testbed.lab(), &self.hosts[0], &heddle(), &toml);
        self.site.switches[0] = Some(switch.unwrap());
    }
}

fn datagram(from: u8, to: u8, port: u16, payload: &[u8]) -> Vec<u8> {
    udp_frame((mac(from), address(from)), (mac(to), address(to)), [port, 9], payload)
}

/// Takes the frames from the guest `sender` that have arrived on a queue pair.
fn frames_from(sender: u8, frontend: &mut Frontend, pair: usize) -> Vec<Vec<u8>> {
    let mut frames = frontend.take_frames(pair);
    frames.retain(|frame| frame[6..12] == mac(sender).0);
    frames
}

#[track_caller]
fn assert_forwards(from: (u8, &mut Frontend), to: (u8, &mut Frontend)) {
    let frame = datagram(from.0, to.0, 67_u16.pow(2), b"intact");
    assert!(from.1.send(0, &frame));
    wait_until("the frame arrives", || frames_from(from.0, to.1, 0).contains(&frame));
}

#[test]
fn guest_has_dhcp_containers_services_egress_rules_and_anti_spoofing() {
    let testbed = Testbed::empty();
    let hosts = Hosts::single(&testbed, &format!("{SUBNET} --mtu 1400"));
    let client = hosts.on(0);
    let guest = Guest::boot(&testbed, 11, hosts.add_frontend(0, 11, 1));
    let _tap_guest = hosts.add_guest(0, 12);
    let _other_guest = Guest::boot(&testbed, 13, hosts.add_frontend(0, 13, 1));
    assert_contains(&guest.sh("busybox udhcpc -fnq -s /bin/true 2>&1"), "lease of 10.0.9.11");
    guest.exec("ip route add default via 10.0.9.1");
    let container = testbed.add_namespace("web");
    let netns = container.netns_name();
    client.run(&format!(
        "endpoint create web --network vms --kind veth --netns {netns} --address 10.0.9.20"
    ));
    for (vip, port, backend) in [(30, "", "web"), (31, "8080:", "vm11")] {
        client.run(&format!(
            "service create to-{backend} --network vms --vip 10.0.9.{vip} --backend {backend} \
             --port {port}{ECHO_PORT} --port {port}{ECHO_PORT}/udp"
        ));
    }
    add_addresses(&hosts.lan, "br0", &[ip("192.0.2.1")]);
    serve(&container, ECHO_PORT, 1);
    serve(&hosts.lan, ECHO_PORT, 2);
    let from_guest = [12, 13, 20, 30].map(|number| (&*guest, (address(number), ECHO_PORT)));
    for (from, server) in from_guest.into_iter().chain([
        (&*guest, (ip("192.0.2.1"), ECHO_PORT)),
        (&container, (address(31), ECHO_PORT)),
        (&hosts.lan, (Site::address(0), 8080)),
    ]) {
        println!("from {} to {server:?}", from.name());
        drop(open_when_reachable(from, server));
        bulk_echo(from, server);
        udp_banner(from, server);
    }
    let port = client.port("vm11");
    assert_eq!((port.io.as_deref(), &port.reason), (Some("vhost-user"), &None));
    assert!(port.rx_bytes > 1514 * port.rx_packets / 2 && port.tx_packets > 0, "{port:?}");
    client.assert_no_drops(&["bad_offload"]);

    client.run(&["endpoint", "update", "vm11", "--acl", "reject out tcp to web"]);
    let error = connect(&*guest, (address(20), ECHO_PORT)).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::ConnectionRefused);
    guest.with_frontend(|frontend| {
        let from = (mac(11), address(99));
        frontend.send(0, &udp_frame(from, (mac(12), address(12)), [9; 2], b"spoofed"));
    });
    client.wait_for_drops("spoofed_ip", 1);
}

#[test]
fn capture_has_a_guests_frames_in_both_directions() {
    let testbed = Testbed::empty();
    let hosts = Hosts::single(&testbed, SUBNET);
    let client = hosts.on(0);
    let [mut first, mut second] = [11, 12].map(|number| hosts.add_frontend(0, number, 1));
    let mut command = client.command("capture --count 2 vm11 udp l4 port 9");
    let mut capture = KillOnDrop(command.stdout(Stdio::piped()).spawn().unwrap());
    client.wait_for_workers("capturing", true);
    assert_forwards((11, &mut first), (12, &mut second));
    assert_forwards((12, &mut second), (11, &mut first));
    let lines = std::io::read_to_string(capture.0.stdout.take().unwrap()).unwrap();
    assert_contains_all(&lines, &["vm11 in", "10.0.9.11 > 10.0.9.12", "vm11 out"]);
}

#[test]
fn guests_on_two_hosts_use_an_encrypted_overlay() {
    let testbed = Testbed::empty();
    let hosts = Hosts::with_network(&testbed, Fabric::Cluster, 2, &format!("{SUBNET} --encrypted"));
    let guests = [(0, 11), (1, 12)]
        .map(|(host, number)| Guest::boot(&testbed, number, hosts.add_frontend(host, number, 1)));
    let server = (address(12), ECHO_PORT);
    drop(open_when_reachable(&guests[0], server));
    bulk_echo(&*guests[0], server);
}

/// Each flow keeps its queue and its order, whichever worker has the ring.
#[test]
fn several_queues_lose_nothing_in_upgrades_and_changes_of_interrupts() {
    const FLOWS: u16 = 67;
    let testbed = Testbed::empty();
    let mut hosts = Hosts::single(&testbed, SUBNET);
    hosts.use_three_workers();
    let [mut sender, mut receiver] =
        [(11, 4), (12, 2)].map(|(number, queues)| hosts.add_frontend(0, number, queues));
    assert_eq!(hosts.on(0).port("vm11").io.unwrap(), "vhost-user, 4 queues");
    let mut queue_of_flow = BTreeMap::new();
    let mut exchange = |round: u32| {
        let frame = |flow| datagram(11, 12, 1000 + flow, &round.to_be_bytes().repeat(5));
        let mut missing = BTreeSet::from_iter((0..FLOWS).map(frame));
        (0..FLOWS).for_each(|flow| assert!(sender.send(usize::from(flow % 4), &frame(flow))));
        [&sender, &receiver][round as usize % 2].renew_calls();
        wait_until("a round arrives", || {
            for pair in 0..2 {
                for frame in frames_from(11, &mut receiver, pair) {
                    assert!(missing.remove(&frame));
                    assert_eq!(*queue_of_flow.entry(frame[35]).or_insert(pair), pair);
                }
            }
            missing.is_empty()
        });
    };
    let is_upgraded = std::sync::atomic::AtomicBool::new(false);
    thread::scope(|scope| {
        scope.spawn(|| {
            for round in (0..).take_while(|_| !is_upgraded.load(Ordering::Relaxed)) {
                exchange(round);
                thread::sleep(Duration::from_millis(1));
            }
            exchange(0);
        });
        let upgrades = || (0..2).for_each(|_| hosts.upgrade());
        let result = std::panic::catch_unwind(std::panic::AssertUnwindSafe(upgrades));
        is_upgraded.store(true, Ordering::Relaxed);
        result.unwrap();
    });
    assert_eq!(BTreeSet::from_iter(queue_of_flow.values()).len(), 2);
}

#[test]
fn connection_survives_restarts_of_heddle_and_of_the_hypervisor_in_both_roles() {
    let testbed = Testbed::empty();
    let mut hosts = Hosts::single(&testbed, SUBNET);
    let client = hosts.on(0);
    let listener = UnixListener::bind(hosts.socket(12)).unwrap();
    hosts.create_vhost_port(0, 12, "--vhost-user=client");
    let accept = |frontend: &mut Frontend| frontend.attach(listener.accept().unwrap().0).unwrap();
    let server = Guest::boot(&testbed, 12, Frontend::new(1)).with_frontend(accept);
    let guest = Guest::boot(&testbed, 11, hosts.add_frontend(0, 11, 1));
    let mut stream = open_when_reachable(&guest, (address(12), ECHO_PORT));

    hosts.restart(0);
    let server = server.with_frontend(accept);
    let guest = guest.with_frontend(|frontend| {
        frontend.attach(UnixStream::connect(hosts.socket(11)).unwrap()).unwrap();
    });
    round_trip(&mut stream);

    let second = Frontend::new(1).attach(UnixStream::connect(hosts.socket(11)).unwrap());
    assert!(second.is_err(), "the port has a guest");
    let _server = server.with_frontend(|frontend| {
        *frontend = Frontend::new(1);
        client.wait_for_text("ports", "no guest attached");
        accept(frontend);
    });
    let _guest = guest.with_frontend(|frontend| {
        *frontend = Frontend::new(1);
        frontend.attach(UnixStream::connect(hosts.socket(11)).unwrap()).unwrap();
    });
    round_trip(&mut stream);
    client.run("endpoint rm vm11");
    client.run("endpoint rm vm12");
    assert_eq!([11, 12].map(|number| hosts.socket(number).exists()), [false, true]);
}

#[test]
fn guest_keeps_its_session_in_another_network_and_may_send_an_empty_segment() {
    let testbed = Testbed::empty();
    let hosts = Hosts::single(&testbed, SUBNET);
    let client = hosts.on(0);
    let [mut first, mut second] = [11, 12].map(|number| hosts.add_frontend(0, number, 1));
    assert_forwards((11, &mut first), (12, &mut second));
    // This network has no subnet, so the guests' addresses are only static.
    client.run("network create other");
    for name in ["vm11", "vm12"] {
        client.run(&format!("endpoint update {name} --network other"));
    }
    assert_forwards((11, &mut first), (12, &mut second));
    assert_forwards((12, &mut second), (11, &mut first));

    let frame = datagram(11, 12, 9, b"in three segments");
    let buffer = [&[0; 12], &frame[..]].concat();
    assert!(first.pairs[0][1].offer(&[32, 0, buffer.len() - 32], &buffer, false));
    wait_until("the frame arrives", || frames_from(11, &mut second, 0).contains(&frame));

    // The listening socket has moved too.
    drop(first);
    assert_forwards((11, &mut hosts.connect(11, Frontend::new(1))), (12, &mut second));
}

#[test]
fn fault_in_a_guests_memory_stops_only_its_port() {
    fn offer(ring: &mut Ring, address: u64, flags: u16) {
        ring.set_descriptor(0, Descriptor { address, len: 100, flags, next: 0 });
        ring.publish(0, 1);
    }
    type Fault = fn(&mut Frontend);
    let faults: [(&str, Fault); 7] = [
        ("advanced by more", |guest| guest.pairs[0][1].publish(0, 257)),
        ("outside its table", |guest| guest.pairs[0][1].publish(256, 1)),
        ("chain loops", |guest| offer(&mut guest.pairs[0][1], 0, Descriptor::NEXT)),
        ("chain loops", |guest| {
            let empty = Descriptor { address: 0, len: 0, flags: Descriptor::NEXT, next: 0 };
            guest.pairs[0][1].set_descriptor(0, empty);
            guest.pairs[0][1].publish(0, 1);
        }),
        ("points outside", |guest| offer(&mut guest.pairs[0][1], guest.memory.size() - 99, 0)),
        ("wrong direction", |guest| offer(&mut guest.pairs[0][1], 0, Descriptor::WRITE)),
        ("was truncated", |guest| {
            guest.memory.file.set_len(0).unwrap();
            rustix::io::write(&guest.pairs[0][1].kick, &1_u64.to_ne_bytes()).unwrap();
        }),
    ];
    let testbed = Testbed::empty();
    let hosts = Hosts::single(&testbed, SUBNET);
    let client = hosts.on(0);
    let [mut first, mut second] = [11, 12].map(|number| hosts.add_frontend(0, number, 1));
    hosts.create_vhost_port(0, 13, "--vhost-user");
    for (reason, cause_fault) in faults {
        let mut guest = hosts.connect(13, Frontend::new(1));
        assert_forwards((11, &mut first), (13, &mut guest));
        cause_fault(&mut guest);
        wait_until(reason, || client.port("vm13").reason.is_some_and(|it| it.contains(reason)));
        assert!(first.send(0, &datagram(11, 13, 9, b"dropped")));
        assert_forwards((11, &mut first), (12, &mut second));
    }
    assert_eq!(client.drops("port_failed").min(1), 1);

    let error = Frontend::new(2).attach(UnixStream::connect(hosts.socket(13)).unwrap());
    assert!(error.is_err());
    let status = client.command("status --json").output().unwrap().stdout;
    assert_contains(&String::from_utf8(status).unwrap(), "more queues than");
    let mut silent = UnixStream::connect(hosts.socket(13)).unwrap();
    silent.write_all(&[1, 0, 0]).unwrap();
    assert_eq!(client.port("vm11").reason, None, "half a request does not block the daemon");
}

#[test]
fn guest_that_does_not_read_loses_only_its_own_frames_and_its_memory_is_not_locked() {
    let testbed = Testbed::empty();
    let hosts = Hosts::single(&testbed, SUBNET);
    let [mut sender, mut receiver, stalled] = [11, 12, 13].map(|it| hosts.add_frontend(0, it, 1));
    for _ in 0..300 {
        wait_until("the ring has room", || sender.send(0, &datagram(11, 13, 9, b"unread")));
    }
    assert_forwards((11, &mut sender), (12, &mut receiver));
    hosts.on(0).wait_for_drops("port_full", 300 - 256);
    assert_eq!(stalled.stop_ring(0), u64::from((u16::MAX - 6).wrapping_add(256)));

    let pid = hosts.switches[0].as_ref().unwrap().pid();
    let mappings = fs::read_to_string(format!("/proc/{pid}/smaps")).unwrap();
    let flags = mappings
        .split("guest-memory")
        .skip(1)
        .filter_map(|mapping| mapping.lines().find_map(|line| line.strip_prefix("VmFlags:")));
    assert_eq!(Vec::from_iter(flags.map(|flags| flags.contains(" lo "))), [false; 3]);
}

#[test]
fn only_the_named_user_or_group_attaches() {
    const NOBODY: u32 = 65534;
    // Asks for the features, and expects a reply.
    const CLIENT: &str = "s.connect(path); s.send(struct.pack('III', 1, 1, 0)); assert s.recv(20)";
    const SERVER: &str = "s.bind(path); s.listen(); c = s.accept()[0]; \
                          c.send(struct.pack('III', 1, 1, 0)); assert c.recv(20)";
    let testbed = Testbed::empty();
    let hosts = Hosts::single(&testbed, SUBNET);
    let directory = TempDir::new_in("/run").unwrap();
    fs::set_permissions(&directory, fs::Permissions::from_mode(0o777)).unwrap();
    let path = |number: u8| format!("{}/{number}", directory.path().display());
    let is_served = |number, (user, group): (u32, u32), steps: &str| {
        let script = format!(
            "import os, socket, struct; os.setgroups([]); os.setgid({group}); os.setuid({user}); \
             path = '{}'; s = socket.socket(socket.AF_UNIX); {steps}",
            path(number)
        );
        Command::new("python3").args(["-c", &script]).output().unwrap().status.success()
    };
    let create = |number, flags: &str| {
        hosts.create_port(0, number, &format!("--network vms --socket {} {flags}", path(number)));
    };
    let accounts = [(NOBODY, NOBODY), (NOBODY, 1), (1, NOBODY)];
    for (number, flags, expected) in [
        (11, "", [false; 3]),
        (12, " --user nobody", [true, true, false]),
        (13, " --group nogroup", [true, false, true]),
        (14, " --user nobody --group nogroup", [true, false, false]),
    ] {
        create(number, &format!("--vhost-user{flags}"));
        assert_eq!(accounts.map(|account| is_served(number, account, CLIENT)), expected, "{flags}");
    }
    hosts.on(0).run("endpoint update vm12 --user 1");
    assert_eq!(accounts.map(|account| is_served(12, account, CLIENT)), [false, false, true]);
    for (number, user) in [(15, NOBODY), (16, 1)] {
        create(number, "--vhost-user=client --user nobody");
        assert_eq!(is_served(number, (user, user), SERVER), user == NOBODY);
    }
    let taken = format!("guest create other --network vms --vhost-user --socket {}", path(11));
    assert_contains(&hosts.on(0).error_of(&taken), "vm11");
}

/// testpmd sends a capture on one port, and writes what arrives on another into a second capture.
#[cfg(target_arch = "x86_64")]
#[test]
fn testpmd_passes_intact_frames() {
    let testbed = Testbed::empty();
    let hosts = Hosts::single(&testbed, &format!("{SUBNET} --mtu 9000"));
    let [sent, received] = ["sent", "received"].map(|name| testbed.directory().join(name));
    let frame = |number: u8| datagram(11, 12, 9, &vec![number; 18 + 35 * usize::from(number)]);
    let frames = Vec::from_iter((0..=255).map(frame));
    pcap::write(&sent, &frames);
    let [first, second] =
        [(11, "--vhost-user"), (12, "--vhost-user=client")].map(|(number, role)| {
            hosts.create_vhost_port(0, number, role);
            hosts.on(0).run(&format!("guest show vm{number} --format dpdk"))
        });
    let tools = tests::tool_directory("HEDDLE_GENERATORS", "generators");
    let arguments = format!(
        "--no-pci --no-telemetry --no-huge --legacy-mem --no-shconf -m 128 --lcores 0@0,1@0 \
         --vdev net_pcap0,rx_pcap={} {first} {second} --vdev net_pcap1,tx_pcap={} -- \
         --total-num-mbufs 8192 --no-mlockall --no-flush-rx --rxd 1024 --txd 1024 --interactive",
        sent.display(),
        received.display(),
    );
    let mut command = Command::new(format!("{tools}/bin/dpdk-testpmd"));
    command.args(arguments.split_whitespace()).stdin(Stdio::piped());
    let mut testpmd = Program(hosts.hosts[0].spawn(&mut command));
    wait_within("both ports are attached", CONVERGENCE_TIMEOUT, || {
        ["vm11", "vm12"].iter().all(|name| hosts.on(0).port(name).reason.is_none())
    });
    testpmd.0.stdin.as_ref().unwrap().write_all(b"start\n").unwrap();
    let total_len: usize = frames.iter().map(Vec::len).sum();
    wait_until("all frames are written", || {
        fs::metadata(&received).is_ok_and(|file| file.len() >= (total_len + 16 * 256) as u64)
    });
    testpmd.0.stdin.as_ref().unwrap().write_all(b"quit\n").unwrap();
    assert!(testpmd.0.wait().unwrap().success());
    let mut arrived = pcap::read(&received);
    arrived.retain(|frame| frame[6..12] == mac(11).0);
    assert!(arrived == frames, "{} frames have arrived", arrived.len());
}
