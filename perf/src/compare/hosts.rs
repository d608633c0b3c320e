//! Cross-host benchmark: heddle's overlay against kernel VXLAN, with and without ESP, on an
//! underlay without offloads.

use super::Comparison;
use super::table::Table;
use super::tcp::{SocketWorkload, THROUGHPUT};
use crate::document::HEDDLE;
use crate::lab::overlay::{Encryption, Family, HostKind, Plan, Topology};
use crate::lab::peers::{Subject, Variant};
use crate::lab::underlay::Underlay;
use crate::lab::{Error, esp};

pub(super) const KERNEL: &str = "kernel VXLAN";

const KERNEL_ESP: &str = "kernel VXLAN in ESP";

const HEDDLE_ENCRYPTED: &str = "heddle, encrypted";

/// Target ratios of heddle's throughput to kernel VXLAN's.
const TARGETS: [(&str, f64); 2] = [("TCP v4, 1 stream", 1.1), ("TCP v4, 8 streams", 1.1)];

pub(super) fn measure(context: &Comparison<'_>, table: &mut Table<'_>) -> Result<(), Error> {
    table.note(
        "Two hosts as namespaces, joined by a veth with segmentation and checksum offloads \
         disabled. CPU seconds cover both hosts.",
    );
    let (heddle, veth, no_offload) = (HostKind::Heddle, Variant::Default, Variant::OffloadOff);
    let subjects = [
        (HEDDLE, "default", (heddle, veth), None),
        (no_offload.name(), "off", (heddle, no_offload), None),
        (Variant::Taps.name(), "taps", (heddle, Variant::Taps), None),
        (KERNEL, "kernel", (HostKind::Kernel, veth), None),
        (HEDDLE_ENCRYPTED, "encrypted", (heddle, Variant::Taps), Some(Encryption::Agreed)),
    ];
    let mut topologies = Vec::new();
    for (subject, name, kind, encryption) in subjects {
        if context.includes(subject, KERNEL) {
            topologies.push((subject, start(context, name, kind, encryption)?));
        }
    }
    if context.includes(KERNEL_ESP, KERNEL) {
        let with_esp = start(context, "kernel-esp", (HostKind::Kernel, veth), None)?;
        match esp::enable(&with_esp) {
            Ok(()) => topologies.push((KERNEL_ESP, with_esp)),
            Err(error) => {
                table.add_unavailable(KERNEL_ESP, format!("cannot configure kernel ESP: {error}"))
            }
        }
    }
    for workload in SocketWorkload::ALL {
        for index in context.interleaved(topologies.len()) {
            let (name, topology) = &topologies[index];
            let family = if workload.is_v6() { Family::V6 } else { Family::V4 };
            workload.measure(&topology.pair(0, 1, family), name, table, context)?;
        }
    }
    for (workload, ratio) in TARGETS {
        table.target(workload, THROUGHPUT, KERNEL, ratio);
    }
    Ok(())
}

pub(super) fn start(
    context: &Comparison<'_>,
    name: &str,
    (host_kind, variant): (HostKind, Variant),
    encryption: Option<Encryption>,
) -> Result<Topology, Error> {
    context.show_progress(&format!("building two hosts: {name}"));
    let underlay = Underlay { family: Family::V4, ..Underlay::default() };
    let mut plan = Plan::pair(&format!("{name}-"), underlay, [host_kind; 2]);
    (plan.kind, plan.encryption) = (variant.kind(), encryption);
    plan.settings.host = variant.setting().to_owned();
    Topology::start(context.lab, &context.options.heddle, plan)
}
