//! The underlay by AF_XDP on a device that the host uses as well: only VXLAN of our networks is
//! heddle's, and everything else stays the host's, a VXLAN device of the kernel's at the same port
//! included. The other host is another heddle's, or the kernel's.

use std::net::{IpAddr, Ipv4Addr, UdpSocket};
use std::process::Command;

use dataplane::device::netlink::Netlink;
use dataplane::ids::Vni;
use perf::lab::Cancel;
use perf::lab::host::{Container, Lab};
use perf::lab::overlay::{Family, HostKind, Plan, Topology, VNI};
use perf::lab::traffic::tcp::{self, Amount, Bulk, Direction};
use perf::lab::traffic::{Pair, ping};
use perf::lab::underlay::{self, Underlay};
use serde_json::Value;
use tests::{PATIENCE, Session, Turn, eventually, heddle};

/// The kernel's own network beside heddle's.
const BESIDE: Vni = Vni::new(67).unwrap();
/// A network that comes later.
const LATER: Vni = Vni::new(257).unwrap();

/// Hosts on an underlay, the first of which is heddle's.
struct Hosts {
    topology: Topology,
    lab: Lab,
    _turn: Turn,
}

impl Hosts {
    fn start(family: Family, io: &str, other: HostKind) -> Self {
        let turn = Turn::take();
        let lab = Lab::new(Cancel::new()).unwrap();
        let underlay = Underlay { family, ..Underlay::default() };
        let mut plan = Plan::pair("", underlay, [HostKind::Heddle, other]);
        plan.settings.underlay = format!("io = \"{io}\"\n");
        let topology = Topology::start(&lab, &heddle(), plan).unwrap();
        Self { topology, lab, _turn: turn }
    }

    fn show(&self, topic: &str) -> Value {
        let mut command = Command::new(heddle());
        command.arg("--api").arg(self.topology.api(0)).args(["show", topic, "--json"]);
        let output = command.output().unwrap();
        serde_json::from_slice(&output.stdout).unwrap_or_else(|_| panic!("{output:?}"))
    }

    /// How the underlay is driven.
    fn driven(&self) -> String {
        eventually("the underlay is driven", PATIENCE, || {
            let ports = self.show("ports");
            let mut ports = ports["ports"].as_array()?.iter();
            Some(ports.find(|port| port["kind"] == "underlay")?["io"].as_str()?.to_owned())
        })
    }

    /// What the underlay's program has counted.
    fn program(&self, counter: &str) -> u64 {
        let counters = self.show("counters");
        let count = counters["ports"][underlay::DEVICE]["xdp"][counter].as_u64();
        count.unwrap_or_else(|| panic!("{counters:#}"))
    }

    fn drops(&self, reason: &str) -> u64 {
        let drops = self.show("drops");
        let all = drops["drops"].as_array().unwrap();
        let found = all.iter().find(|drop| drop["reason"] == reason);
        found.and_then(|drop| drop["count"].as_u64()).unwrap_or_default()
    }

    fn address(&self, host: usize) -> IpAddr {
        self.topology.plan().underlay.address(host)
    }

    /// Containers reach each other from either side: TCP with checked contents, and echoes.
    fn check_containers(&self) {
        for (client, server) in [(0, 1), (1, 0)] {
            for family in Family::BOTH {
                let pair = self.topology.pair(client, server, family);
                self.await_answer(&pair);
                for direction in [Direction::ClientSends, Direction::ServerSends] {
                    let amount = Amount::BytesPerStream(1 << 20);
                    let plan = Bulk { streams: 2, amount, direction, verify: Some(67) };
                    let done = tcp::bulk(&pair, &plan, self.lab.cancel())
                        .unwrap_or_else(|error| panic!("{client} to {server}: {error}"));
                    assert_eq!((done.bytes, done.checksum_errors()), (2 << 20, 0));
                }
                let echoes = self.ping(pair.client, pair.address, 3);
                assert_eq!(echoes, 3, "{client} to {server}, {family:?}");
            }
        }
    }

    fn await_answer(&self, pair: &Pair<'_>) {
        eventually("a first answer", PATIENCE, || {
            (self.ping(pair.client, pair.address, 1) == 1).then_some(())
        });
    }

    fn ping(&self, from: &dataplane::device::netns::Netns, to: IpAddr, count: u16) -> u64 {
        let trips = ping::ping(from, to, count, 56, self.lab.cancel()).unwrap();
        u64::from(count) - trips.lost()
    }

    /// Gives each host a VXLAN device of the kernel's for one more network, at the same port.
    fn plug_beside(&self) {
        for (host, peer) in [(0, 1), (1, 0)] {
            let (own, other) = (self.address(host), self.address(peer));
            let add = |netlink: &mut Netlink| {
                netlink.add_vxlan("beside", BESIDE, own, self.topology.plan().port)?;
                let index = netlink.link("beside")?.expect("it was made").index;
                netlink.add_remote_station(index, None, other)?;
                netlink.set_up(index)?;
                netlink.add_address(index, (beside(host), 24))
            };
            self.topology.host(host).netlink(add).unwrap();
        }
    }

    /// The kernel's network, and the hosts themselves, whose neighbours are found anew.
    fn check_host(&self, session: &Session) {
        for (from, to) in [(0, 1), (1, 0)] {
            let host = self.topology.host(from);
            assert_eq!(self.ping(host.netns(), beside(to), 3), 3, "the kernel's VXLAN");
            session.between(|| forget(host, self.address(to)));
            assert_eq!(self.ping(host.netns(), self.address(to), 3), 3);
        }
    }

    /// Has the other host send one VXLAN packet of a network, which as it is says nothing.
    fn send_vxlan(&self, vni: Vni, payload: usize) {
        let mut datagram = vec![0; payload];
        datagram[0] = 8;
        datagram[4..8].copy_from_slice(&(vni.to_u32() << 8).to_be_bytes());
        let (own, to) = (self.address(1), (self.address(0), self.topology.plan().port));
        let send = || UdpSocket::bind((own, 0)).unwrap().send_to(&datagram, to).unwrap();
        self.topology.host(1).netns().run(send).unwrap();
    }
}

fn beside(host: usize) -> IpAddr {
    Ipv4Addr::new(198, 51, 100, u8::try_from(host).unwrap() + 1).into()
}

/// A packet that comes while the kernel does so goes with the neighbour: it is queued there.
fn forget(host: &Container, address: IpAddr) {
    let address = address.to_string();
    let arguments = ["neigh", "del", &address, "dev", underlay::DEVICE];
    let forget = || Command::new("ip").args(arguments).status();
    assert!(host.netns().run(forget).unwrap().unwrap().success());
}

const DRIVEN: &str = "af_xdp, driver mode, copy";

#[test]
fn two_heddles_talk_over_ipv4() {
    talk(Family::V4, HostKind::Heddle);
}

#[test]
fn two_heddles_talk_over_ipv6() {
    talk(Family::V6, HostKind::Heddle);
}

#[test]
fn heddle_and_the_kernel_talk_over_ipv4() {
    talk(Family::V4, HostKind::Kernel);
}

#[test]
fn heddle_and_the_kernel_talk_over_ipv6() {
    talk(Family::V6, HostKind::Kernel);
}

fn talk(family: Family, other: HostKind) {
    let hosts = Hosts::start(family, "af_xdp", other);
    assert_eq!(hosts.driven(), DRIVEN);
    hosts.check_containers();
    for defect in ["tx_invalid", "foreign", "quarantined"] {
        let counters = hosts.show("counters");
        assert_eq!(counters["ports"][underlay::DEVICE]["af_xdp"][defect], 0, "{defect}");
    }
    for reason in ["outer_checksum", "not_tunneled", "malformed"] {
        assert_eq!(hosts.drops(reason), 0, "{reason}");
    }
}

/// A veth is no hardware.
#[test]
fn a_veth_is_led_by_sockets_unless_asked() {
    let hosts = Hosts::start(Family::V4, "auto", HostKind::Heddle);
    assert_eq!(
        hosts.driven(),
        "udp (auto: only sockets receive GSO packets from a veth unsegmented)"
    );
    hosts.check_containers();
}

#[test]
fn the_host_keeps_what_is_its_own() {
    let mut hosts = Hosts::start(Family::V4, "af_xdp", HostKind::Kernel);
    let [one, other] = [0, 1].map(|host| hosts.topology.host(host).netns());
    let session = Session::start(one, other, hosts.address(1));
    hosts.plug_beside();
    hosts.check_containers();
    hosts.check_host(&session);

    let unknown = hosts.program("unknown_vni");
    hosts.send_vxlan(LATER, 67);
    eventually("it is counted", PATIENCE, || {
        (hosts.program("unknown_vni") > unknown).then_some(())
    });
    let mut plan = hosts.topology.plan().clone();
    plan.settings.more =
        format!("[[network]]\nname = \"later\"\ndriver = \"overlay\"\nvni = {LATER}\n");
    let passed = hosts.program("passed");
    hosts.topology.replan(plan).unwrap();
    eventually("packets of a new network are taken", PATIENCE, || {
        let before = hosts.drops("unknown_vni");
        hosts.send_vxlan(LATER, 67);
        (hosts.drops("unknown_vni") > before).then_some(())
    });
    assert!(hosts.program("passed") >= passed, "by the same program");
    hosts.check_containers();
    hosts.check_host(&session);

    hosts.topology.take(0).unwrap().kill().unwrap();
    hosts.check_host(&session);
    hosts.topology.launch(&hosts.lab, &heddle(), 0).unwrap();
    hosts.check_containers();
    hosts.check_host(&session);

    hosts.topology.take(0).unwrap().stop().unwrap();
    hosts.check_host(&session);
    session.check();
}

/// heddle puts no packets together: that is the host's, which may have asked for them.
#[test]
fn outer_fragments_are_left_to_the_host_and_counted() {
    for family in Family::BOTH {
        let hosts = Hosts::start(family, "af_xdp", HostKind::Heddle);
        hosts.check_containers();
        let (taken, before) = (hosts.program("taken"), hosts.program("fragments"));
        hosts.send_vxlan(VNI, 2000);
        eventually("a fragment", PATIENCE, || (hosts.program("fragments") > before).then_some(()));
        assert_eq!(hosts.program("fragments"), before + 1, "the first of two");
        hosts.send_vxlan(VNI, 67);
        eventually("a packet", PATIENCE, || (hosts.program("taken") > taken).then_some(()));
    }
}

/// Without a carrier there is no way, and with it there is one again.
#[test]
fn a_peer_without_a_way_is_waited_for() {
    let hosts = Hosts::start(Family::V4, "af_xdp", HostKind::Kernel);
    hosts.check_containers();
    let set = |up: bool| {
        let change = |netlink: &mut Netlink| {
            let index = netlink.link(underlay::DEVICE)?.expect("the device").index;
            if up { netlink.set_up(index) } else { netlink.set_down(index) }
        };
        hosts.topology.host(1).netlink(change).unwrap();
    };
    set(false);
    let pair = hosts.topology.pair(0, 1, Family::V4);
    eventually("there is no next hop", PATIENCE, || {
        hosts.ping(pair.client, pair.address, 1);
        (hosts.drops("no_next_hop") > 0).then_some(())
    });
    set(true);
    hosts.await_answer(&pair);
}
