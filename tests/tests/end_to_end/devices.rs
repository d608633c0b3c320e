//! A port's device is set down, changed, renamed or deleted. heddle detects it, recovers, and is
//! idle afterwards.

use dataplane::ids::PortId;
use dataplane::memory::{Arena, Geometry, Ledger, Pool};
use dataplane::port::Port;
use dataplane::port::af_xdp::{AfXdp, Peer, Queue, Settings};
use netdev::ethtool::{self, Queues, TAG_INSERTION};
use netdev::netlink::Link;
use tests::prelude::*;

const AVAILABLE_MESSAGE: &str = "device is available";

#[test]
fn traffic_resumes_after_a_link_flap() {
    for kind in Kind::ALL {
        let mut testbed = Testbed::start(plan(kind));
        flap_link(&testbed, testbed.netns("b"), DEVICE);
        if kind != Kind::Tap {
            let (netns, switch_end) = heddle_end(&testbed, kind);
            if kind.is_precreated() {
                flap_link(&testbed, &netns, &switch_end.name);
            } else {
                // heddle sets the end of its own veth up again.
                netns.change_link(&switch_end.name, Netlink::set_down);
                testbed.wait_for_log("restored a device that was set down");
                wait_for_traffic(&testbed);
            }
        }
        assert_idle(&mut testbed, kind, 0);
    }
}

#[test]
fn a_device_mtu_below_the_network_mtu_is_reported() {
    const MTU_WARNING: &str = "its MTU is 1280, its network's is 1500: larger packets are dropped";
    for kind in [Kind::DevicePacket, Kind::DeviceXdp] {
        let mut testbed = Testbed::start(plan(kind));
        for (mtu, reason) in [(9000, None), (1280, Some(MTU_WARNING)), (1500, None)] {
            testbed.set_mtu("b", mtu);
            wait_until("the port reports its MTU", || {
                testbed.port("b").reason.as_deref() == reason
            });
            assert_eq!(testbed.port("b").state, State::Serving);
            wait_for_traffic(&testbed);
        }
        testbed.set_mtu("b", 1280);
        wait_until("heddle warns again", || testbed.log().matches(MTU_WARNING).count() == 2);
        // Lowering the network's MTU also clears the warning.
        assert_contains(&testbed.run("show ports --all"), &format!(", but {MTU_WARNING}"));
        testbed.reload(plan_with(kind, "mtu = 1280"));
        wait_until("the reload is applied", || testbed.port("b").reason.as_deref().is_none());
        assert_idle(&mut testbed, kind, 0);
        // An MTU that is too small at the start is reported too.
        testbed.set_mtu("b", 1279);
        testbed.restart(Exit::Stopped);
        wait_until("the MTU is reported", || port_problem(&testbed).starts_with("its MTU is 1279"));
    }
}

/// heddle identifies a device by its name, not by its index.
#[test]
fn a_renamed_device_is_released_until_it_is_renamed_back() {
    for kind in [Kind::DevicePacket, Kind::DeviceXdp] {
        let mut testbed = Testbed::start(plan(kind));
        let (netns, switch_end) = heddle_end(&testbed, kind);
        let rename =
            |name: &str| netns.with_netlink(|netlink| netlink.rename(switch_end.index, name));
        rename("renamed");
        wait_until("the port is waiting", || testbed.port("b").state == State::Waiting);
        assert_eq!(
            port_problem(&testbed),
            format!("there is no device `{}` here", switch_end.name)
        );
        assert!(testbed.log().contains("its device was renamed"));
        let xdp_program = netns.with_netlink(|netlink| netlink.xdp(switch_end.index));
        assert_eq!(xdp_program, None, "the device is returned to the host");
        assert!(!testbed.can_ping("a", "b", V4));
        rename(&switch_end.name);
        wait_until("the port is serving", || testbed.port("b").state == State::Serving);
        wait_for_traffic(&testbed);
        assert_idle(&mut testbed, kind, 1);
    }
}

#[test]
fn a_new_device_with_the_same_name_replaces_the_old_one() {
    let mut testbed = Testbed::start(plan(Kind::DeviceXdp));
    let (netns, old_link) = heddle_end(&testbed, Kind::DeviceXdp);
    netns.with_netlink(|netlink| netlink.rename(old_link.index, "old"));
    netns.with_netlink(|netlink| netlink.add_veth(&old_link.name, "other", 1, None));
    let xdp_program = |index| netns.with_netlink(|netlink| netlink.xdp(index));
    eventually("the new device gets an XDP program", || {
        xdp_program(netns.link(&old_link.name)?.index)
    });
    assert_eq!(xdp_program(old_link.index), None);
    assert_idle(&mut testbed, Kind::DeviceXdp, 1);
}

/// After a crash, the pinned XDP program drops the port's frames until the next process can bind
/// the queue.
#[test]
fn frames_do_not_leak_to_the_host_while_another_socket_holds_the_af_xdp_queue() {
    let kind = Kind::DeviceXdp;
    let mut testbed = Testbed::start(plan(kind));
    let (netns, switch_end) = heddle_end(&testbed, kind);
    // The host would reply at this address if frames reached its stack.
    let host_ip = Plan::address_of(1, 201, V4);
    netns.with_netlink(|netlink| netlink.add_address(switch_end.index, (host_ip, 24)));
    for is_released in [true, false] {
        let pings = ping_continuously(&testbed, host_ip);
        testbed.stop(Exit::Killed);
        let foreign_socket = ForeignSocket::bind_queue(&netns, switch_end.index);
        testbed.launch();
        wait_until("the port is waiting", || port_problem(&testbed).contains("queue 0"));
        let lost_pings = || pings.count(|has_reply| !has_reply);
        let old_losses = lost_pings();
        wait_until("heddle has had time to retry", || lost_pings() > old_losses + 6);
        assert_eq!(testbed.port("b").state, State::Waiting);
        if is_released {
            foreign_socket.release();
            wait_for_traffic(&testbed);
            assert!(!pings.stop().contains(&true), "the host has replied");
        } else {
            assert!(!pings.stop().contains(&true), "the host has replied");
            testbed.run("stop --detach");
            let pings = ping_continuously(&testbed, host_ip);
            wait_until("the host has its device back", || pings.count(|has_reply| *has_reply) > 0);
            pings.stop();
            foreign_socket.release();
        }
    }
}

#[test]
fn a_device_renamed_in_its_container_is_removed_with_its_endpoint() {
    for kind in [Kind::Tap, Kind::VethPacket, Kind::VethXdp] {
        let mut testbed = Testbed::start(plan(kind));
        testbed.netns("b").change_link(DEVICE, |netlink, index| netlink.rename(index, "renamed"));
        wait_for_traffic(&testbed);
        testbed.reload(Plan::new().host("workers = [0, 1]").network("web", "").port("a", ""));
        wait_until("the device is removed", || testbed.netns("b").link("renamed").is_none());
    }
}

#[test]
fn deleted_veths_are_recreated() {
    for kind in [Kind::VethPacket, Kind::VethXdp] {
        let mut testbed = Testbed::start(plan(kind));
        let (netns, switch_end) = heddle_end(&testbed, kind);
        netns.with_netlink(|netlink| netlink.delete(switch_end.index));
        wait_for_new_device(&testbed);
        testbed.netns("b").change_link(DEVICE, |netlink, index| netlink.delete(index));
        wait_for_new_device(&testbed);
        assert_idle(&mut testbed, kind, 2);
    }
}

#[test]
fn a_port_waits_for_its_deleted_device_to_return() {
    for kind in [Kind::DevicePacket, Kind::DeviceXdp] {
        let mut testbed = Testbed::start(plan(kind));
        for _ in 0..2 {
            let (netns, switch_end) = heddle_end(&testbed, kind);
            netns.with_netlink(|netlink| netlink.delete(switch_end.index));
            wait_until("the port is waiting", || testbed.port("b").state == State::Waiting);
            let addresses = Family::BOTH.map(|family| testbed.address("b", family));
            add_port_veth(testbed.host(), "b", testbed.container("b"), &addresses);
            wait_for_traffic(&testbed);
        }
        assert_idle(&mut testbed, kind, 2);
    }
}

/// A device can enable more queues later, even more than there are workers. The kernel refuses to
/// disable a queue that has an AF_XDP socket.
#[test]
fn traffic_is_received_on_device_queues_that_are_enabled_at_run_time() {
    for kind in [Kind::DevicePacket, Kind::DeviceXdp] {
        let mut testbed = Testbed::start(plan(kind));
        let (netns, switch_end) = heddle_end(&testbed, kind);
        let mut reopen_count = 0;
        let queue_counts: &[u32] = if kind == Kind::DeviceXdp { &[2, 3] } else { &[2, 3, 2] };
        for &queues in queue_counts {
            // A veth with XDP needs at least as many receive queues as its peer has transmit
            // queues.
            let veth_ends = [(&netns, &*switch_end.name), (testbed.netns("b"), DEVICE)];
            let is_increase =
                netns.inside(|| ethtool::queues(&switch_end.name)).unwrap().receive < queues;
            for (netns, name) in if is_increase { veth_ends } else { [veth_ends[1], veth_ends[0]] }
            {
                let queues = Queues { receive: queues, send: queues };
                netns.inside(|| ethtool::set_queues(name, queues));
            }
            reopen_count += usize::from(kind == Kind::DeviceXdp);
            wait_until("heddle serves all queues", || {
                testbed.log().matches(AVAILABLE_MESSAGE).count() == reopen_count
            });
            // Both ends briefly lose their carrier, which can drop an ARP request.
            wait_for_traffic(&testbed);
            // Uses 17 flows, so that some of them hash to the last queue.
            let lost_pings = [(); 17].map(|()| testbed.ping("b", "a", V4).lost());
            assert_eq!(lost_pings, [0; 17], "{kind:?}, {queues}");
        }
        assert_idle(&mut testbed, kind, reopen_count);
        assert_eq!(testbed.upgrade(&[]).unwrap()["anew"], json!([]), "{kind:?}");
        assert_eq!([(); 17].map(|()| testbed.ping("b", "a", V4).lost()), [0; 17], "{kind:?}");
    }
}

fn plan(kind: Kind) -> Plan {
    plan_with(kind, "")
}

fn plan_with(kind: Kind, settings: &str) -> Plan {
    Plan::pair(settings).of(kind).host("workers = [0, 1]")
}

/// Another program's AF_XDP socket on queue 0 of a device.
struct ForeignSocket {
    socket: AfXdp,
    pool: Pool,
}

impl ForeignSocket {
    fn bind_queue(netns: &Netns, device: u32) -> Self {
        let pool = Arena::create(Geometry { small: 257, runs: 1, owners: 1 }).unwrap().remove(0);
        let umem_frames = Arc::new(Ledger::new(Arc::clone(pool.arena())));
        let queue = Queue { device, number: 0 };
        let settings = Settings { port: PortId(0), queue, frames: 1, peer: Peer::Wire };
        // The kernel closes heddle's socket some time after the process has exited.
        let socket = eventually("the queue is free", || {
            netns.run(|| AfXdp::open_native(&umem_frames, &[settings])).unwrap().ok()
        });
        Self { socket: { socket }.remove(0), pool }
    }

    fn release(mut self) {
        let mut frames = Vec::new();
        Box::new(self.socket).close(&mut frames);
        frames.into_iter().for_each(|frame| self.pool.give(frame));
    }
}

/// Pings the host from port `b` continuously. Each result is whether a request got a reply.
fn ping_continuously(testbed: &Testbed, host: IpAddr) -> Repeater<bool> {
    let netns = testbed.netns("b").reopen();
    Repeater::start(move || netns.can_ping(host))
}

/// The namespace and the link of heddle's end of the device of port `b`.
fn heddle_end(testbed: &Testbed, kind: Kind) -> (Netns, Link) {
    let netns = match kind.is_precreated() {
        true => testbed.host().reopen(),
        false => Netns::open(testbed.host().own_netns()).unwrap(),
    };
    let links = netns.with_netlink(Netlink::links);
    let is_switch_end = |link: &Link| {
        link.name == host_veth_name("b") || link.alias.as_deref().is_some_and(|a| a.ends_with(":b"))
    };
    (netns, links.into_iter().find(is_switch_end).expect("heddle's end"))
}

/// The reason that `show ports` gives for a problem with port `b`, or an empty string.
fn port_problem(testbed: &Testbed) -> String {
    testbed.port("b").reason.unwrap_or_default()
}

fn flap_link(testbed: &Testbed, netns: &Netns, name: &str) {
    netns.change_link(name, Netlink::set_down);
    assert!(!testbed.can_ping("a", "b", V4));
    netns.change_link(name, Netlink::set_up);
    wait_for_traffic(testbed);
}

fn wait_for_traffic(testbed: &Testbed) {
    testbed.netns("a").wait_for_ping(testbed.address("b", V4));
}

fn wait_for_new_device(testbed: &Testbed) {
    wait_until("the device is recreated", || testbed.link("b").is_some_and(|link| link.running));
    wait_for_traffic(testbed);
}

/// Asserts that heddle has reopened the device `reopen_count` times and is now idle: its own
/// changes to devices trigger no further work.
fn assert_idle(testbed: &mut Testbed, kind: Kind, reopen_count: usize) {
    let log = eventually("the log reports the reopened device", || {
        Some(testbed.log()).filter(|log| log.matches(AVAILABLE_MESSAGE).count() >= reopen_count)
    });
    assert_eq!(log.matches(AVAILABLE_MESSAGE).count(), reopen_count, "{kind:?}: {log}");
    tests::wait_until_idle(testbed.switch().pid());
    assert_eq!(testbed.log(), log, "{kind:?}");
}

#[test]
fn a_partly_configured_veth_is_recreated_after_a_crash() {
    for kind in [Kind::VethPacket, Kind::VethXdp] {
        let mut testbed = Testbed::start(Plan::pair("").with_all_ports_as(kind));
        testbed.stop(Exit::Killed);
        // Simulates a crash after heddle created the veth, and before it set the aliases of its
        // ends.
        let container_end = testbed.link("b").expect("heddle's device");
        let (private_netns, switch_end) = heddle_end(&testbed, kind);
        private_netns.with_netlink(|netlink| netlink.set_alias(switch_end.index, ""));
        testbed.netns("b").with_netlink(|netlink| netlink.set_alias(container_end.index, ""));
        testbed.launch();
        testbed.wait_until_running();
        let new_link = testbed.link("b").expect("a device");
        assert_eq!(new_link.mac, container_end.mac, "{kind:?}");
        assert_eq!(new_link.alias, container_end.alias, "{kind:?}");
        assert_eq!(testbed.ping("a", "b", V4).lost(), 0, "{kind:?}");
    }
}

/// XDP cannot see a VLAN tag that is offloaded to packet metadata, so heddle would assign the frame
/// to the wrong VLAN.
#[test]
fn vlan_tag_offload_is_disabled_on_af_xdp_veths() {
    let testbed = Testbed::start(Plan::pair("").with_all_ports_as(Kind::VethXdp));
    for port in ["a", "b"] {
        assert!(TAG_INSERTION.iter().all(|name| !testbed.netns(port).has_feature(DEVICE, name)));
    }
}
