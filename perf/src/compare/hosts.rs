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

/// What two hosts of the kernel's are called.
pub(super) const KERNEL: &str = "kernel VXLAN";

/// Subject name of kernel VXLAN inside ESP.
const KERNEL_ESP: &str = "kernel VXLAN in ESP";

/// Subject name of heddle with encryption.
const HEDDLE_ENCRYPTED: &str = "heddle, encrypted";

/// What heddle is to reach beside the kernel's.
const TARGETS: [(&str, f64); 2] = [("TCP v4, 1 stream", 1.1), ("TCP v4, 8 streams", 1.1)];

/// Measures both by turns.
///
/// # Errors
/// If the lab fails or is cancelled.
pub(super) fn measure(lineup: &Comparison<'_>, table: &mut Table<'_>) -> Result<(), Error> {
    table.note(
        "Two hosts as namespaces, joined by a veth with segmentation and checksum offloads \
         disabled. CPU seconds cover both hosts.",
    );
    let (heddle, veth, off) = (HostKind::Heddle, Variant::Default, Variant::OffloadOff);
    let subjects = [
        (HEDDLE, "ours", (heddle, veth), None),
        (off.name(), "off", (heddle, off), None),
        (Variant::Taps.name(), "taps", (heddle, Variant::Taps), None),
        (KERNEL, "kernel", (HostKind::Kernel, veth), None),
        (HEDDLE_ENCRYPTED, "secret", (heddle, Variant::Taps), Some(Encryption::Agreed)),
    ];
    let mut contestants = Vec::new();
    for (subject, name, kind, encryption) in subjects {
        if lineup.includes(subject, KERNEL) {
            contestants.push((subject, start(lineup, name, kind, encryption)?));
        }
    }
    if lineup.includes(KERNEL_ESP, KERNEL) {
        let sealed = start(lineup, "sealed", (HostKind::Kernel, veth), None)?;
        match esp::seal(&sealed) {
            Ok(()) => contestants.push((KERNEL_ESP, sealed)),
            Err(error) => table.lacks(KERNEL_ESP, format!("cannot configure kernel ESP: {error}")),
        }
    }
    for work in SocketWorkload::ALL {
        for turn in lineup.turns(contestants.len()) {
            let (name, topology) = &contestants[turn];
            let family = if work.is_v6() { Family::V6 } else { Family::V4 };
            work.add(&topology.pair(0, 1, family), (name, table), lineup)?;
        }
    }
    for (workload, ratio) in TARGETS {
        table.target(workload, THROUGHPUT, KERNEL, ratio);
    }
    Ok(())
}

pub(super) fn start(
    lineup: &Comparison<'_>,
    name: &str,
    (by, variant): (HostKind, Variant),
    encryption: Option<Encryption>,
) -> Result<Topology, Error> {
    lineup.begin(&format!("building two hosts: {name}"));
    let underlay = Underlay { family: Family::V4, ..Underlay::default() };
    let mut plan = Plan::pair(&format!("{name}-"), underlay, [by; 2]);
    (plan.kind, plan.encryption) = (variant.kind(), encryption);
    plan.settings.host = variant.setting().to_owned();
    Topology::start(lineup.lab, &lineup.options.heddle, plan)
}
