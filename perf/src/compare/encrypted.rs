//! Encryption benchmark: heddle's encrypted overlay against cleartext kernel VXLAN and wireguard-go.

use super::Comparison;
use super::hosts::{KERNEL, add_idle_cpu, start};
use super::table::Table;
use super::tcp::{SocketWorkload, THROUGHPUT};
use crate::document::HEDDLE;
use crate::lab::Error;
use crate::lab::overlay::{Encryption, Family, HostKind};
use crate::lab::peers::Variant;
use crate::lab::underlay::Underlay;
use crate::lab::wireguard::{self, Tunnel};

const ONE_STREAM: SocketWorkload = SocketWorkload::Bulk { streams: 1, v6: false };

const WORKLOADS: [SocketWorkload; 4] = [
    ONE_STREAM,
    SocketWorkload::Bulk { streams: 8, v6: false },
    SocketWorkload::Connections,
    SocketWorkload::RoundTrips,
];

pub(super) fn without_offloads(
    context: &Comparison<'_>,
    table: &mut Table<'_>,
) -> Result<(), Error> {
    table.note(
        "The veth between the hosts has no offloads, so software segmentation slows all subjects.",
    );
    measure(context, table, Underlay::default(), [0.9, 2.0])
}

pub(super) fn with_offloads(context: &Comparison<'_>, table: &mut Table<'_>) -> Result<(), Error> {
    table.note(
        "The veth between the hosts segments and checksums for free, as a server's card does.",
    );
    measure(context, table, Underlay { plain: true, ..Underlay::default() }, [0.5, 3.0])
}

/// `targets` are the ratios of one stream to kernel VXLAN and to wireguard-go.
fn measure(
    context: &Comparison<'_>,
    table: &mut Table<'_>,
    underlay: Underlay,
    targets: [f64; 2],
) -> Result<(), Error> {
    table.note(
        "Two hosts as namespaces. heddle's endpoints are those that containers get. Kernel VXLAN \
         is not encrypted. wireguard-go's traffic starts and ends in the hosts' own namespaces.",
    );
    let mut heddle =
        start(context, underlay, (HostKind::Heddle, Variant::Default), Some(Encryption::Agreed))?;
    let kernel = start(context, underlay, (HostKind::Kernel, Variant::Default), None)?;
    let tunnel = Tunnel::start(context.lab, &context.name("wireguard"), underlay);
    let tunnel = table.available(wireguard::PROGRAM, tunnel)?;
    let mut subjects =
        vec![(HEDDLE, heddle.pair(0, 1, Family::V4)), (KERNEL, kernel.pair(0, 1, Family::V4))];
    subjects.extend(tunnel.as_ref().map(|tunnel| (wireguard::PROGRAM, tunnel.pair(false))));
    for workload in WORKLOADS {
        for index in context.interleaved(subjects.len()) {
            let (name, pair) = &subjects[index];
            workload.measure(pair, &[], name, table, context)?;
        }
    }
    add_idle_cpu(context, table, &mut heddle)?;
    for (baseline, target) in [KERNEL, wireguard::PROGRAM].into_iter().zip(targets) {
        table.target(ONE_STREAM.name(), THROUGHPUT, baseline, target);
    }
    Ok(())
}
