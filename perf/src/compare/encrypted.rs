//! Encryption benchmark: heddle's encrypted overlay against cleartext kernel VXLAN and wireguard-go.

use super::Comparison;
use super::hosts::{KERNEL, start};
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

pub(super) fn measure(context: &Comparison<'_>, table: &mut Table<'_>) -> Result<(), Error> {
    table.note(
        "Two hosts as namespaces, joined by a veth without offloads. heddle's endpoints are TAPs, \
         the default in encrypted networks. Kernel VXLAN is not encrypted. wireguard-go's traffic \
         starts and ends in the hosts' own namespaces.",
    );
    let heddle =
        start(context, "esp", (HostKind::Heddle, Variant::Taps), Some(Encryption::Agreed))?;
    let kernel = start(context, "clear", (HostKind::Kernel, Variant::Default), None)?;
    let tunnel =
        table.available(wireguard::PROGRAM, Tunnel::start(context.lab, Underlay::default()))?;
    let mut subjects =
        vec![(HEDDLE, heddle.pair(0, 1, Family::V4)), (KERNEL, kernel.pair(0, 1, Family::V4))];
    subjects.extend(tunnel.as_ref().map(|tunnel| (wireguard::PROGRAM, tunnel.pair(false))));
    subjects.retain(|(name, _)| context.includes(name, KERNEL));
    for workload in WORKLOADS {
        for index in context.interleaved(subjects.len()) {
            let (name, pair) = &subjects[index];
            workload.measure(pair, name, table, context)?;
        }
    }
    table.target(ONE_STREAM.name(), THROUGHPUT, KERNEL, 0.9);
    table.target(ONE_STREAM.name(), THROUGHPUT, wireguard::PROGRAM, 2.0);
    Ok(())
}
