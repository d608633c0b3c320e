//! The `server` layout of tests and benchmarks: many workers, a card with many queues, many
//! containers, and large tables of other programs.

use std::io;
use std::net::{Ipv4Addr, UdpSocket};
use std::path::Path;
use std::process::Command;

use serde::Deserialize;

use super::host::{Container, Lab};
use super::overlay::{Family, HostKind, Kind, Plan, Topology};
use super::traffic::counters::segment_counts;
use super::traffic::tcp::{self, Amount, Bulk, Direction};
use super::underlay::{self, Underlay};
use super::{Error, Result, process};

/// The line of `[host]` for eight workers, which `workers = "auto"` gives from 16 CPUs on.
pub const WORKERS_TOML: &str = "workers = [0, 1, 2, 3, 4, 5, 6, 7]\n";
/// The queues of the card.
pub const QUEUES: u32 = 32;
/// The containers of the host.
pub const CONTAINERS: usize = 250;
/// Half of them are in the main table.
pub const ROUTES: u32 = 400_000;
/// Just below the default of `nf_conntrack_max`.
pub const CONNTRACK_ENTRIES: u32 = 250_000;

/// Adds routes for addresses in 100.64.0.0/10, as a routing daemon would: to the main table and to
/// another one by turns.
pub fn add_foreign_routes(host: &Container, count: u32) -> Result<()> {
    const LOOPBACK_INDEX: u32 = 1;
    let mut netlink = host.netns().run(netdev::netlink::Netlink::open)??;
    for number in 0..count {
        let address = Ipv4Addr::from_bits(Ipv4Addr::new(100, 64, 0, 0).to_bits() + number);
        let table = if number % 2 == 0 { 254 } else { 67 };
        netlink.add_bgp_route((address.into(), 32), LOOPBACK_INDEX, table)?;
    }
    Ok(())
}

/// Adds entries for UDP on the loopback device to the kernel's conntrack table. They last for an
/// hour.
pub fn add_foreign_connections(host: &Container, count: u32) -> Result<()> {
    const TIMEOUT_SYSCTL: &str = "netfilter/nf_conntrack_udp_timeout";
    // The kernel tracks connections only while a rule needs that.
    host.load_nft_rules("table ip filler { chain output { ct state new; }; }")?;
    host.set_sysctl(TIMEOUT_SYSCTL, "3600")?;
    let send = || -> io::Result<()> {
        let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?;
        let port = socket.local_addr()?.port();
        for number in 0..count {
            let address = Ipv4Addr::from_bits(Ipv4Addr::new(127, 1, 0, 0).to_bits() + number);
            socket.send_to(&[], (address, port))?;
        }
        Ok(())
    };
    let result = host.netns().run(send)?;
    result.map_err(|error| Error::Shown(format!("cannot fill the conntrack table: {error}")))?;
    host.set_sysctl(TIMEOUT_SYSCTL, "30")?;
    host.load_nft_rules("delete table ip filler")
}

/// How a card with many queues has carried a container's TCP streams.
#[derive(Debug, Clone, Copy)]
pub struct QueueUse {
    /// The segments that arrived. A GSO packet counts as one.
    pub segments: u64,
    /// Those that arrived out of order.
    pub reordered: u64,
    /// The percentage of the bytes that left by the first quarter of the queues, whose numbers are
    /// also those of workers.
    pub first_quarter_percent: u64,
}

/// Sends streams over an overlay of two hosts: with eight workers, or with a bridge and the
/// kernel's VXLAN.
pub fn measure_queue_use(lab: &Lab, heddle: &Path, host: HostKind) -> Result<QueueUse> {
    let mut lab = Lab::new(lab.cancel().clone())?;
    lab.set_card_queues(QUEUES);
    let mut plan = Plan::pair("", Underlay { plain: true, ..Underlay::default() }, [host; 2]);
    plan.kind = Kind::VethByPacketSockets;
    plan.settings.host = WORKERS_TOML.to_owned();
    let hosts = Topology::start(&lab, heddle, plan)?;
    delay_queues(hosts.host(0))?;
    let pair = hosts.pair(0, 1, Family::V4);
    let amount = Amount::BytesPerStream(1 << 20);
    let streams = Bulk { streams: 4, amount, direction: Direction::ClientSends, verify: None };
    // The first streams offload the flows.
    tcp::bulk(&pair, &streams, lab.cancel())?;
    let [old_segments, old_reordered] = segment_counts(pair.server)?;
    for _ in 0..32 {
        tcp::bulk(&pair, &streams, lab.cancel())?;
    }
    let [segments, reordered] = segment_counts(pair.server)?;
    Ok(QueueUse {
        segments: segments - old_segments,
        reordered: reordered - old_reordered,
        first_quarter_percent: first_quarter_percent(hosts.host(0))?,
    })
}

/// A card holds packets until it has sent them. A veth does not, so each queue gets a rate.
fn delay_queues(host: &Container) -> Result<()> {
    let device = underlay::DEVICE;
    host.run("tc", &format!("qdisc replace dev {device} root handle 1: mq"))?;
    for queue in 1..=QUEUES {
        let rate = "tbf rate 400mbit burst 70k limit 8m";
        host.run("tc", &format!("qdisc replace dev {device} parent 1:{queue:x} {rate}"))?;
    }
    Ok(())
}

fn first_quarter_percent(host: &Container) -> Result<u64> {
    #[derive(Deserialize)]
    struct Qdisc {
        parent: Option<String>,
        bytes: u64,
    }
    let arguments = ["-statistics", "-json", "qdisc", "show", "dev", underlay::DEVICE];
    let json = host.netns().run(|| process::stdout_of(Command::new("tc").args(arguments)))??;
    let qdiscs: Vec<Qdisc> = serde_json::from_str(&json).map_err(|_| Error::Shown(json.clone()))?;
    let bytes_of_first = |count: u32| -> u64 {
        let parents: Vec<_> = (1..=count).map(|queue| Some(format!("1:{queue:x}"))).collect();
        qdiscs.iter().filter(|qdisc| parents.contains(&qdisc.parent)).map(|qdisc| qdisc.bytes).sum()
    };
    Ok(100 * bytes_of_first(QUEUES / 4) / bytes_of_first(QUEUES).max(1))
}
