//! Benchmarks with the containers' kernel sockets: TCP throughput, connection rate and UDP
//! round-trip time, directly, through a virtual IP, and through the host's NAT.

use super::Comparison;
use super::table::{Reading, Table};
use crate::document::{Better, Cost, PERCENTILE, Point};
use crate::lab::Error;
use crate::lab::cpu::{self, Meter};
use crate::lab::peers::{
    BareVeth, BigTcpBridge, Direction, DockerBridge, HostNat, Interface, LinuxBridge, OpenVSwitch,
    Parent, Service, ServiceWithAffinity, Subject, Variant, VirtualIp,
};
use crate::lab::traffic::tcp::{self, Bulk};
use crate::lab::traffic::{Pair, udp};

/// What heddle is to reach beside the Linux bridge.
const TARGETS: [(&str, f64); 2] = [("TCP v4, 1 stream", 1.0), ("TCP v4, 8 streams", 1.0)];

const THROUGH_NAT: [SocketWorkload; 3] = [
    SocketWorkload::Bulk { streams: 1, v6: false },
    SocketWorkload::Bulk { streams: 8, v6: false },
    SocketWorkload::Connections,
];

/// Containers by their own addresses.
///
/// # Errors
/// If the lab fails or is cancelled. A peer that can't be had is told in the table.
pub(super) fn measure(lineup: &Comparison<'_>, table: &mut Table<'_>) -> Result<(), Error> {
    table.note(
        "Kernel sockets in both containers, with separate threads for each end. Nothing is \
         pinned, as in a default installation. CPU seconds cover the whole machine.",
    );
    let peers: [&dyn Subject; 9] = [
        &Variant::Default,
        &Variant::OffloadOff,
        &Variant::Taps,
        &Variant::BigTcp,
        &LinuxBridge,
        &BigTcpBridge,
        &BareVeth,
        &DockerBridge,
        &OpenVSwitch(Interface::System),
    ];
    run_interleaved(lineup, table, (&peers, LinuxBridge.name()), &SocketWorkload::ALL)?;
    for (workload, ratio) in TARGETS {
        table.target(workload, THROUGHPUT, LinuxBridge.name(), ratio);
    }
    Ok(())
}

/// A container by a virtual IP.
///
/// # Errors
/// As [`measure`].
pub(super) fn services(lineup: &Comparison<'_>, table: &mut Table<'_>) -> Result<(), Error> {
    let peers: [&dyn Subject; 5] = [
        &VirtualIp::Heddle,
        &ServiceWithAffinity,
        &Service(Variant::OffloadOff),
        &VirtualIp::Nftables,
        &VirtualIp::Ipvs,
    ];
    let works = [&THROUGH_NAT[..], &[SocketWorkload::RoundTrips]].concat();
    run_interleaved(lineup, table, (&peers, VirtualIp::Nftables.name()), &works)?;
    set_targets(table, VirtualIp::Nftables.name());
    Ok(())
}

/// A container by a port that its host publishes.
///
/// # Errors
/// As [`measure`].
pub(super) fn published(lineup: &Comparison<'_>, table: &mut Table<'_>) -> Result<(), Error> {
    run_host_nat(lineup, table, Direction::Published)
}

/// A server outside the host, from a container.
///
/// # Errors
/// As [`measure`].
pub(super) fn egress(lineup: &Comparison<'_>, table: &mut Table<'_>) -> Result<(), Error> {
    run_host_nat(lineup, table, Direction::Egress)
}

/// A machine on the host's LAN, from a container on a network with a parent.
///
/// # Errors
/// As [`measure`].
pub(super) fn parent(lineup: &Comparison<'_>, table: &mut Table<'_>) -> Result<(), Error> {
    table.note("The parent is a veth with its default offloads. The container sends.");
    let [veths, taps] = [Variant::Default, Variant::Taps].map(Parent::Sockets);
    let works = [&THROUGH_NAT[..], &[SocketWorkload::RoundTrips]].concat();
    let peers: [&dyn Subject; 4] = [&veths, &taps, &Parent::AfXdp, &Parent::Macvlan];
    run_interleaved(lineup, table, (&peers, Parent::Macvlan.name()), &works)
}

fn run_host_nat(
    lineup: &Comparison<'_>,
    table: &mut Table<'_>,
    direction: Direction,
) -> Result<(), Error> {
    table.note(
        "The outside is a namespace behind a veth with its default offloads. The client sends. \
         CPU seconds cover the whole machine.",
    );
    let baseline = HostNat::Nftables(direction);
    let [veths, taps] =
        [Variant::Default, Variant::Taps].map(|one| HostNat::Heddle(one, direction));
    run_interleaved(lineup, table, (&[&veths, &taps, &baseline], baseline.name()), &THROUGH_NAT)?;
    set_targets(table, baseline.name());
    Ok(())
}

/// The target of TCP through NAT is to equal `baseline`.
fn set_targets(table: &mut Table<'_>, baseline: &str) {
    for work in THROUGH_NAT {
        let quantity = if work == SocketWorkload::Connections { CONNECTIONS } else { THROUGHPUT };
        table.target(work.name(), quantity, baseline, 1.0);
    }
}

fn run_interleaved(
    lineup: &Comparison<'_>,
    table: &mut Table<'_>,
    (peers, baseline): (&[&dyn Subject], &str),
    works: &[SocketWorkload],
) -> Result<(), Error> {
    let mut contestants = Vec::new();
    for peer in peers.iter().filter(|peer| lineup.includes(peer.name(), baseline)) {
        let connected = table.available(peer.name(), lineup.connect(*peer, "kernel"))?;
        if let Some((site, mut connection)) = connected {
            connection.rest(true)?;
            contestants.push((peer.name(), site, connection));
        }
    }
    for work in works {
        for turn in lineup.turns(contestants.len()) {
            let (name, site, connection) = &mut contestants[turn];
            connection.rest(false)?;
            let pair = site.pair(work.is_v6());
            let address = connection.address().unwrap_or(pair.address);
            work.add(&Pair { address, ..pair }, (name, table), lineup)?;
            connection.rest(true)?;
        }
    }
    Ok(())
}

pub(super) const THROUGHPUT: &str = "throughput";
const CONNECTIONS: &str = "connections";

/// The traffic between two containers.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum SocketWorkload {
    /// So many streams, over IPv6 or not.
    Bulk {
        streams: usize,
        v6: bool,
    },
    Connections,
    RoundTrips,
}

impl SocketWorkload {
    pub(super) const ALL: [Self; 6] = [
        Self::Bulk { streams: 1, v6: false },
        Self::Bulk { streams: 8, v6: false },
        Self::Bulk { streams: 1, v6: true },
        Self::Bulk { streams: 8, v6: true },
        Self::Connections,
        Self::RoundTrips,
    ];

    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Bulk { streams: 1, v6: false } => "TCP v4, 1 stream",
            Self::Bulk { v6: false, .. } => "TCP v4, 8 streams",
            Self::Bulk { streams: 1, v6: true } => "TCP v6, 1 stream",
            Self::Bulk { v6: true, .. } => "TCP v6, 8 streams",
            Self::Connections => "TCP connections, one after the other",
            Self::RoundTrips => "UDP, 64 bytes, one after the other",
        }
    }

    pub(super) fn is_v6(self) -> bool {
        matches!(self, Self::Bulk { v6: true, .. })
    }

    /// Has it done once, and adds what came out.
    pub(super) fn add(
        self,
        pair: &Pair<'_>,
        (subject, table): (&str, &mut Table<'_>),
        lineup: &Comparison<'_>,
    ) -> Result<(), Error> {
        lineup.begin(&format!("{}: {subject}", self.name()));
        let (time, cancel) = (lineup.time(), lineup.cancel);
        let mut add = |reading| table.add(self.name(), subject, reading);
        match self {
            Self::Bulk { streams, .. } => {
                let meter = Meter::start(None);
                let done = tcp::bulk(pair, &Bulk::throughput(streams, time), cancel)?;
                let seconds = cpu::per_gigabit(meter.read().busy_seconds, done.bytes);
                let value = done.bits_per_second() / 1e9;
                add(Reading {
                    cpu: Some(Cost { seconds, per: "Gbit".to_owned() }),
                    ..Reading::new(THROUGHPUT, "Gbit/s", Better::Higher, value)
                });
            }
            Self::Connections => {
                let made = tcp::connections(pair, time, cancel)?;
                add(Reading::new(CONNECTIONS, "/s", Better::Higher, made.per_second()));
            }
            Self::RoundTrips => {
                let trips = udp::round_trips(pair, 64, time, cancel)?;
                for (percentile, value) in
                    [(50.0, trips.p50_us), (99.0, trips.p99_us), (99.9, trips.p999_us)]
                {
                    let at = Some(Point { axis: PERCENTILE.to_owned(), value: percentile });
                    add(Reading { at, ..Reading::new("round trip", "µs", Better::Lower, value) });
                }
            }
        }
        Ok(())
    }
}
