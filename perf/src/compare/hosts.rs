//! Cross-host benchmark: heddle's overlay against kernel VXLAN, with and without ESP, on an
//! underlay without offloads.

use super::Comparison;
use super::table::Table;
use super::tcp::{NO_TRAFFIC, SocketWorkload, THROUGHPUT};
use crate::document::HEDDLE;
use crate::lab::overlay::{Encryption, Family, HostKind, Kind, Plan, Topology};
use crate::lab::peers::bridge::add_docker_rules;
use crate::lab::peers::{Subject, Variant};
use crate::lab::underlay::Underlay;
use crate::lab::{Error, esp};

pub(super) const KERNEL: &str = "kernel VXLAN";

/// Its hosts track connections and masquerade egress, as heddle's and Docker's do.
pub(super) const KERNEL_WITH_RULES: &str = "kernel VXLAN, Docker's rules";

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
        (HEDDLE, (heddle, veth), None),
        (no_offload.name(), (heddle, no_offload), None),
        (Variant::Taps.name(), (heddle, Variant::Taps), None),
        (KERNEL, (HostKind::Kernel, veth), None),
        (HEDDLE_ENCRYPTED, (heddle, veth), Some(Encryption::Agreed)),
    ];
    let mut topologies = Vec::new();
    for (subject, kind, encryption) in subjects {
        if context.includes(subject, KERNEL) {
            topologies.push((subject, start(context, Underlay::default(), kind, encryption)?));
        }
    }
    let additions: [(_, fn(&Topology) -> _); 2] = [
        (KERNEL_WITH_RULES, |hosts| (0..2).try_for_each(|host| add_docker_rules(hosts.host(host)))),
        (KERNEL_ESP, esp::enable),
    ];
    for (subject, add) in additions.into_iter().filter(|(name, _)| context.includes(name, KERNEL)) {
        let topology = start(context, Underlay::default(), (HostKind::Kernel, veth), None)?;
        match add(&topology) {
            Ok(()) => topologies.push((subject, topology)),
            Err(error) => table.add_unavailable(subject, format!("cannot set it up: {error}")),
        }
    }
    for workload in SocketWorkload::ALL {
        for index in context.interleaved(topologies.len()) {
            let (name, topology) = &topologies[index];
            let family = if workload.is_v6() { Family::V6 } else { Family::V4 };
            workload.measure(&topology.pair(0, 1, family), &[], name, table, context)?;
        }
    }
    add_idle_cpu(context, table, &mut topologies[0].1)?;
    for (workload, ratio) in TARGETS {
        table.target(workload, THROUGHPUT, KERNEL, ratio);
    }
    Ok(())
}

pub(super) fn add_idle_cpu(
    context: &Comparison<'_>,
    table: &mut Table<'_>,
    heddle: &mut Topology,
) -> Result<(), Error> {
    let pids: Vec<_> = heddle.switches().map(|switch| switch.pid()).collect();
    table.add(NO_TRAFFIC, HEDDLE, context.idle_cpu(&pids)?);
    Ok(())
}

/// Starts two hosts with a container each.
pub(super) fn start(
    context: &Comparison<'_>,
    underlay: Underlay,
    (host_kind, variant): (HostKind, Variant),
    encryption: Option<Encryption>,
) -> Result<Topology, Error> {
    context.show_progress("building two hosts");
    let mut plan = Plan::pair(&(context.name("hosts") + "-"), underlay, [host_kind; 2]);
    plan.kind = if encryption.is_some() { Kind::of_containers(true) } else { variant.kind() };
    plan.encryption = encryption;
    plan.settings.host = variant.setting().to_owned();
    Topology::start(context.lab, &context.options.heddle, plan)
}
