//! Several workers share the queues of devices.

use dataplane::port::tap::device;
use perf::lab::traffic::udp;
use tests::prelude::*;

#[test]
fn tcp_is_intact_over_two_queues() {
    for kind in Kind::ALL {
        let testbed =
            Testbed::start(plan(kind, "[0, 1]").host("workers = [0, 1]\noffload = \"off\""));
        check_tcp(&testbed);
        if kind.is_precreated() && kind.is_xdp() {
            // This device has a single queue, so only one worker receives from it and the
            // per-worker checks below do not apply.
            continue;
        }
        let workers = testbed.show("workers");
        for worker in workers["workers"].as_array().unwrap() {
            assert!(worker["packets"].as_u64().unwrap() > 257, "{kind:?}: {workers:#}");
        }
        assert_eq!(testbed.drops("handoff_full"), 0, "{kind:?}: every queue has its own worker");
    }
}

#[test]
fn flows_keep_their_order_over_two_queues() {
    let time = Duration::from_millis(short_or_full(75, 300));
    let flow = udp::Flow { interval: Duration::from_micros(20), payload: 67, time };
    for kind in Kind::ALL {
        let testbed = Testbed::start(plan(kind, "[0, 1]"));
        for (from, to) in [("a", "b"), ("b", "a"), ("a", "b"), ("b", "a")] {
            for family in Family::BOTH {
                // Resolves the neighbour first, because packets that wait for ARP or ND would be
                // reordered.
                assert!(testbed.can_ping(from, to, family), "{kind:?}, {family:?}");
                let pair = testbed.pair(from, to, family);
                let arrivals = udp::flow(&pair, &flow, testbed.cancel()).unwrap();
                assert!(arrivals.received > 257, "{kind:?}, {family:?}: {arrivals:?}");
                assert_eq!(arrivals.out_of_order, 0, "{kind:?}, {family:?}: {arrivals:?}");
            }
        }
    }
}

/// A device keeps its name, address and connections whatever number of queues it had before.
#[test]
fn a_device_is_kept_when_the_number_of_workers_changes() {
    let mut testbed = Testbed::start(plan(Kind::Tap, "[0]"));
    let old_link = testbed.link("a").unwrap();
    let restarts = [("[0, 1]", Exit::Stopped), ("[1]", Exit::Killed), ("[0, 1]", Exit::Killed)];
    for (workers, exit) in restarts {
        testbed.stop(exit);
        testbed.launch_with(plan(Kind::Tap, workers));
        testbed.wait_until_running();
        let new_link = testbed.link("a").unwrap();
        assert_eq!((new_link.index, new_link.mac), (old_link.index, old_link.mac), "{workers}");
        check_tcp(&testbed);
    }
}

/// A process that exits waits for an RCU grace period with each packet socket.
#[test]
fn a_veth_has_one_queue_and_one_socket_for_any_number_of_workers() {
    let testbed = Testbed::start(plan(Kind::VethPacket, "[0, 1, 2]"));
    assert_eq!(testbed.link("a").unwrap().rx_queues, 1);
    let private_netns = Netns::open(testbed.host().own_netns()).unwrap();
    assert_eq!(private_netns.proc_net("packet").lines().skip(1).count(), 2);
}

/// With AF_XDP, the veth gets a queue per worker.
#[test]
fn a_veth_keeps_its_routes_whatever_its_number_of_queues() {
    let mut testbed = Testbed::start(plan(Kind::VethXdp, "[0, 1]"));
    let old_link = testbed.link("a").unwrap();
    assert_eq!(old_link.rx_queues, 2);
    testbed.netns("a").exec(&format!("ip route add 192.0.2.0/24 dev {DEVICE}"));
    let restarts =
        [(Kind::VethXdp, "[0]"), (Kind::VethPacket, "[0, 1, 2]"), (Kind::VethPacket, "[0]")];
    for (kind, workers) in restarts {
        testbed.stop(Exit::Stopped);
        testbed.launch_with(plan(kind, workers));
        testbed.wait_for_pings("a", "b");
        assert_eq!(testbed.link("a").unwrap().index, old_link.index, "{kind:?}, {workers}");
        assert_contains(&testbed.netns("a").exec("ip route"), "192.0.2.0/24");
    }
}

/// Each worker has its own delay queue, also one that only transmits on the veth.
#[test]
fn a_rate_limit_delivers_the_delayed_packets_of_every_worker() {
    let limit = "limits = { ingress = { rate = \"1Mbps\", burst = \"2KiB\" } }";
    let plan = Plan::new().network("web", "").port("a", limit).with_ports(&["b", "c"]);
    let testbed = Testbed::start(plan.host("workers = [0, 1]"));
    let server = testbed.netns("a").udp_receiver((testbed.address("a", V4), 0), TIMEOUT);
    for sender in ["b", "c"] {
        testbed.wait_for_pings(sender, "a");
        let client = testbed.netns(sender).connect_udp(server.local_addr().unwrap(), TIMEOUT);
        (0..4).for_each(|_| _ = client.send(&[0; 1000]).unwrap());
        (0..4).for_each(|_| _ = server.recv(&mut [0]).unwrap());
    }
}

const QUEUES: usize = 3;

/// The kernel steers all frames of a flow to one TAP queue, and the reverse flow to the same one.
#[test]
fn flows_stick_to_a_queue_in_both_directions() {
    const FLOWS: u16 = 67;
    let testbed = Testbed::empty();
    let [forward, backward] = ["there", "back"].map(|name| testbed.add_namespace(name));
    for (version, prefix) in [(4, "10.67.0."), (6, "fd00:67::")] {
        let [local, remote]: [IpAddr; 2] = [1, 2].map(|n| format!("{prefix}{n}").parse().unwrap());
        let name = format!("tap{version}");
        let local_tap = TapSide::open(&forward, &name, local, remote);
        let remote_tap = TapSide::open(&backward, &name, remote, local);
        for flow in 0..FLOWS {
            // Each direction sends twice, to check that a flow stays on its queue after its first
            // packet.
            for _ in 0..2 {
                local_tap.send(1000 + flow, 2000);
                remote_tap.send(2000, 1000 + flow);
            }
        }
        let [forward, backward] =
            [&local_tap, &remote_tap].map(|tap| tap.flow_queues(FLOWS.into()));
        for flow in 0..FLOWS {
            let (port, reverse) = ((1000 + flow, 2000), (2000, 1000 + flow));
            assert_eq!(forward[&port].len(), 1, "v{version}, flow {flow}");
            assert_eq!(forward[&port], backward[&reverse], "v{version}, flow {flow}");
        }
        for queue in 0..QUEUES {
            let flows = forward.values().filter(|queues| queues.contains(&queue)).count();
            assert!(flows > usize::from(FLOWS) / QUEUES / 3, "v{version}: {flows} on {queue}");
        }
    }
}

fn plan(kind: Kind, workers: &str) -> Plan {
    Plan::pair("").with_all_ports_as(kind).host(&format!("workers = {workers}"))
}

fn check_tcp(testbed: &Testbed) {
    for family in Family::BOTH {
        transfer_both_ways(&testbed.pair("a", "b", family), 8, (1 << 20) + 67);
    }
}

/// A TAP device in a container. The container's kernel transmits on it, and the test reads its
/// queues.
struct TapSide<'a> {
    container: &'a Container,
    queues: Vec<OwnedFd>,
    local: IpAddr,
    peer: IpAddr,
}

impl<'a> TapSide<'a> {
    fn open(container: &'a Container, name: &str, local: IpAddr, peer: IpAddr) -> Self {
        let queues = container.inside(|| device::open(name, QUEUES));
        device::set_carrier(queues[0].as_fd(), true).unwrap();
        add_addresses(container, name, &[local]);
        container.change_link(name, Netlink::set_up);
        container.wait_until_running(name, TIMEOUT, &Cancel::new()).unwrap();
        container.exec(&format!("ip neigh add {peer} lladdr 02:00:00:00:00:67 dev {name}"));
        Self { container, queues, local, peer }
    }

    fn send(&self, from: u16, to: u16) {
        self.container.bind_udp((self.local, from)).send_to(b"67", (self.peer, to)).unwrap();
    }

    /// The queues on which each flow's frames arrived. A flow is identified by its UDP ports.
    fn flow_queues(&self, flows: usize) -> BTreeMap<(u16, u16), BTreeSet<usize>> {
        let mut queues_by_flow = BTreeMap::<_, BTreeSet<_>>::new();
        let mut frame_count = 0;
        wait_until("all frames arrive", || {
            for (number, queue) in self.queues.iter().enumerate() {
                let mut frame = [0; 2048];
                while let Ok(length) = rustix::io::read(queue, &mut frame) {
                    let Some(ports) = self.udp_ports(&frame[..length]) else { continue };
                    frame_count += 1;
                    queues_by_flow.entry(ports).or_default().insert(number);
                }
            }
            frame_count == 2 * flows
        });
        queues_by_flow
    }

    /// The ports of a UDP datagram behind a virtio-net header and an Ethernet header.
    fn udp_ports(&self, frame: &[u8]) -> Option<(u16, u16)> {
        const IP_OFFSET: usize = 10 + 14;
        let (protocol, header_len) = if self.local.is_ipv4() { (9, 20) } else { (6, 40) };
        if frame[IP_OFFSET + protocol] != 17 {
            return None;
        }
        let ports = frame.get(IP_OFFSET + header_len..)?;
        let read_u16 = |offset: usize| u16::from_be_bytes([ports[offset], ports[offset + 1]]);
        Some((read_u16(0), read_u16(2)))
    }
}
