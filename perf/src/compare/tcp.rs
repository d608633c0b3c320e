//! Benchmarks with the containers' kernel sockets: TCP throughput, connection rate and UDP
//! round-trip time, directly, through a virtual IP, and through the host's NAT.

use super::Comparison;
use super::table::{Reading, Table};
use crate::document::{Better, Cost, HEDDLE, PERCENTILE, Point};
use crate::lab::Result;
use crate::lab::cpu::{self, Meter};
use crate::lab::host::Container;
use crate::lab::peers::host_nat::{
    self,
    Direction::{Egress, Published},
    Driver,
};
use crate::lab::peers::lans::{Layout, Machines};
use crate::lab::peers::{
    Interface, LinuxBridge, OpenVSwitch, Setup, Subject, Variant, VirtualIp, bridge, nat, parent,
};
use crate::lab::traffic::tcp::{self, Bulk};
use crate::lab::traffic::{Pair, udp};

pub(super) const HEDDLE_SOURCE_ROUTE: &str = "heddle, source route";
const HEDDLE_WITH_TAPS: Driver = Driver::Heddle(Variant::Taps);
const NAT_BASELINE: &str = "Linux bridge, nftables";

pub(super) const ONE_STREAM: SocketWorkload = SocketWorkload::Bulk { streams: 1, v6: false };
pub(super) const EIGHT_STREAMS: SocketWorkload = SocketWorkload::Bulk { streams: 8, v6: false };
pub(super) const TCP_WORKLOADS: [SocketWorkload; 3] =
    [ONE_STREAM, EIGHT_STREAMS, SocketWorkload::Connections];
pub(super) const IPV4_WORKLOADS: [SocketWorkload; 4] =
    [ONE_STREAM, EIGHT_STREAMS, SocketWorkload::Connections, SocketWorkload::RoundTrips];

/// Measures TCP and UDP between two containers' own addresses.
pub(super) fn measure(context: &Comparison<'_>, table: &mut Table<'_>) -> Result<()> {
    table.add_note(
        "Kernel sockets in both containers, with separate threads for each end. Nothing is \
         pinned, as in a default installation. CPU seconds cover the whole machine.",
    );
    let systems: [&dyn Subject; 9] = [
        &Variant::Default,
        &Variant::OffloadOff,
        &Variant::Taps,
        &Variant::BigTcp,
        &LinuxBridge,
        &Setup("Linux bridge, BIG TCP", bridge::with_big_tcp),
        &Setup("one veth, no switch", bridge::connect_veth),
        &Setup("Linux bridge, Docker's rules", bridge::with_docker_rules),
        &OpenVSwitch(Interface::System),
    ];
    run_interleaved(context, table, &systems, LinuxBridge.name(), &SocketWorkload::ALL)
}

pub(super) fn measure_vip(context: &Comparison<'_>, table: &mut Table<'_>) -> Result<()> {
    const AFFINITY_TOML: &str = "affinity = \"client_ip\"\n";
    table.add_note("The virtual IP has three backends.");
    let systems: [&dyn Subject; 5] = [
        &VirtualIp::Heddle,
        &Setup("heddle, affinity", |bed| nat::start_service(bed, Variant::Default, AFFINITY_TOML)),
        &Setup(Variant::OffloadOff.name(), |bed| nat::start_service(bed, Variant::OffloadOff, "")),
        &VirtualIp::Nftables,
        &VirtualIp::Ipvs,
    ];
    run_interleaved(context, table, &systems, VirtualIp::Nftables.name(), &IPV4_WORKLOADS)
}

/// Measures traffic to a published port.
pub(super) fn measure_dnat(context: &Comparison<'_>, table: &mut Table<'_>) -> Result<()> {
    const CNI_DRIVER: Driver = Driver::Heddle(Variant::Default);
    let systems: [&dyn Subject; 4] = [
        &Setup(HEDDLE, |bed| host_nat::connect(bed, Driver::Handover, Published)),
        &Setup(HEDDLE_SOURCE_ROUTE, |bed| host_nat::connect(bed, CNI_DRIVER, Published)),
        &Setup(Variant::Taps.name(), |bed| host_nat::connect(bed, HEDDLE_WITH_TAPS, Published)),
        &Setup(NAT_BASELINE, |bed| host_nat::connect(bed, Driver::Bridge, Published)),
    ];
    run_host_nat(context, table, &systems)
}

/// Measures traffic from a container to a server outside its host.
pub(super) fn measure_egress(context: &Comparison<'_>, table: &mut Table<'_>) -> Result<()> {
    let systems: [&dyn Subject; 3] = [
        &Setup(HEDDLE, |bed| host_nat::connect(bed, Driver::Heddle(Variant::Default), Egress)),
        &Setup(Variant::Taps.name(), |bed| host_nat::connect(bed, HEDDLE_WITH_TAPS, Egress)),
        &Setup(NAT_BASELINE, |bed| host_nat::connect(bed, Driver::Bridge, Egress)),
    ];
    run_host_nat(context, table, &systems)
}

/// Measures traffic from a container on a network with a parent to a machine on the LAN.
pub(super) fn measure_lan(context: &Comparison<'_>, table: &mut Table<'_>) -> Result<()> {
    table.add_note("The parent is a veth with its default offloads. The container sends.");
    let systems: [&dyn Subject; 4] = [
        &Setup(HEDDLE, |bed| parent::connect_heddle(bed, Variant::Default, "af_packet")),
        &Setup(Variant::Taps.name(), |bed| parent::connect_heddle(bed, Variant::Taps, "af_packet")),
        &Setup("heddle, AF_XDP parent", |bed| parent::connect_heddle(bed, Variant::Taps, "af_xdp")),
        &Setup("macvlan", parent::connect_macvlan),
    ];
    run_interleaved(context, table, &systems, "macvlan", &IPV4_WORKLOADS)
}

/// Measures traffic between two machines that heddle switches for.
pub(super) fn measure_machines(
    context: &Comparison<'_>,
    table: &mut Table<'_>,
    layout: Layout,
) -> Result<()> {
    table.add_note(
        "The cards are veths and TAPs with their offloads. CPU seconds cover the whole machine.",
    );
    let [heddle, workers, kernel] =
        [Some(Variant::Default), Some(Variant::OffloadOff), None].map(|it| Machines(layout, it));
    run_interleaved(context, table, &[&heddle, &workers, &kernel], kernel.name(), &IPV4_WORKLOADS)?;
    set_targets(table, kernel.name(), &IPV4_WORKLOADS, 0.9);
    Ok(())
}

fn run_host_nat(
    context: &Comparison<'_>,
    table: &mut Table<'_>,
    systems: &[&dyn Subject],
) -> Result<()> {
    table.add_note(
        "The outside is a namespace behind a veth with its default offloads. The client sends. \
         CPU seconds cover the whole machine.",
    );
    run_interleaved(context, table, systems, NAT_BASELINE, &TCP_WORKLOADS)
}

pub(super) fn set_targets(
    table: &mut Table<'_>,
    baseline: &str,
    workloads: &[SocketWorkload],
    ratio: f64,
) {
    for workload in workloads {
        table.set_target(workload.name(), workload.quantity(), baseline, ratio);
    }
}

fn run_interleaved(
    context: &Comparison<'_>,
    table: &mut Table<'_>,
    systems: &[&dyn Subject],
    baseline: &str,
    workloads: &[SocketWorkload],
) -> Result<()> {
    let mut testbeds = Vec::new();
    for system in systems.iter().filter(|system| context.should_measure(system.name(), baseline)) {
        let setup = table.or_unavailable(system.name(), context.connect(*system, "kernel"))?;
        if let Some((testbed, mut connection)) = setup {
            connection.rest(true)?;
            testbeds.push((system.name(), testbed, connection));
        }
    }
    table.measure_rows(workloads, |table, workload| {
        for index in context.run_order(testbeds.len()) {
            let (name, testbed, connection) = &mut testbeds[index];
            connection.rest(false)?;
            let pair = testbed.pair(workload.is_v6());
            let pair = Pair { address: connection.address().unwrap_or(pair.address), ..pair };
            workload.measure(&pair, connection.replicas(), name, table, context)?;
            connection.rest(true)?;
        }
        Ok(())
    })?;
    let heddle = testbeds.iter().find(|(name, ..)| *name == HEDDLE);
    if let Some(worker) = heddle.and_then(|(.., connection)| connection.worker())
        && workloads.contains(&SocketWorkload::RoundTrips)
    {
        table.add(IDLE_WORKLOAD, HEDDLE, context.measure_idle_cpu(&[worker.pid])?);
    }
    Ok(())
}

pub(super) const THROUGHPUT: &str = "throughput";
pub(super) const IDLE_WORKLOAD: &str = "no traffic";
const CONNECTIONS: &str = "connections";

/// A kind of TCP or UDP traffic that is measured between two containers.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum SocketWorkload {
    Bulk { streams: usize, v6: bool },
    Connections,
    RoundTrips,
}

impl SocketWorkload {
    pub(super) const ALL: [Self; 6] = [
        ONE_STREAM,
        EIGHT_STREAMS,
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

    /// The quantity of the workload's first reading.
    pub(super) fn quantity(self) -> &'static str {
        match self {
            Self::Bulk { .. } => THROUGHPUT,
            Self::Connections => CONNECTIONS,
            Self::RoundTrips => "round trips, by the median time",
        }
    }

    pub(super) fn is_v6(self) -> bool {
        matches!(self, Self::Bulk { v6: true, .. })
    }

    /// Runs the workload once, and adds its readings to the table. `replicas` are further servers
    /// behind the pair's address.
    pub(super) fn measure(
        self,
        pair: &Pair<'_>,
        replicas: &[Container],
        subject: &str,
        table: &mut Table<'_>,
        context: &Comparison<'_>,
    ) -> Result<()> {
        context.show_progress(&format!("{}: {subject}", self.name()));
        let readings = self.run(pair, replicas, context)?;
        readings.into_iter().for_each(|reading| table.add(self.name(), subject, reading));
        Ok(())
    }

    pub(super) fn run(
        self,
        pair: &Pair<'_>,
        replicas: &[Container],
        context: &Comparison<'_>,
    ) -> Result<Vec<Reading>> {
        let (time, cancel) = (context.tcp_duration(), context.cancel);
        Ok(match self {
            Self::Bulk { streams, .. } => {
                let (plan, meter) = (Bulk::throughput(streams, time), Meter::start(None));
                let transfer =
                    tcp::replicated_bulk(pair, replicas, &plan, cancel, tcp::Watch::none())?;
                let seconds = cpu::per_gigabit(meter.read().busy_seconds, transfer.bytes);
                let cpu = Some(Cost { seconds, per: "Gbit".to_owned() });
                let gbps = transfer.bits_per_second() / 1e9;
                vec![Reading { cpu, ..Reading::new(THROUGHPUT, "Gbit/s", Better::Higher, gbps) }]
            }
            Self::Connections => {
                let connections = tcp::replicated_connections(pair, replicas, time, cancel)?;
                vec![Reading::new(CONNECTIONS, "/s", Better::Higher, connections.per_second())]
            }
            Self::RoundTrips => {
                let rtts = udp::replicated_round_trips(pair, replicas, 64, time, cancel)?;
                let rtt_reading = |(percentile, value)| Reading {
                    point: Some(Point { axis: PERCENTILE.to_owned(), value: percentile }),
                    ..Reading::new("round trip", "µs", Better::Lower, value)
                };
                let percentiles = [(50.0, rtts.p50_us), (99.0, rtts.p99_us), (99.9, rtts.p999_us)];
                let per_second = if rtts.p50_us > 0.0 { 1e6 / rtts.p50_us } else { 0.0 };
                let rate = Reading::new(self.quantity(), "/s", Better::Higher, per_second);
                [rate].into_iter().chain(percentiles.map(rtt_reading)).collect()
            }
        })
    }
}
