//! heddle's encrypted overlay against VXLAN in the kernel's ESP, timed or by instructions.

use super::Comparison;
use super::hosts::{KERNEL_ESP, KERNEL_VXLAN, plan, start, start_plan};
use super::table::{Reading, Table};
use super::tcp::{ONE_STREAM, SocketWorkload};
use crate::document::{Better, HEDDLE};
use crate::lab::overlay::{Encryption, Family, HostKind};
use crate::lab::peers::Variant;
use crate::lab::underlay::Underlay;
use crate::lab::{Result, vxlan};

const WITHOUT_POLLING: &str = "heddle, without polling";
const WITH_AWS_LC: &str = "heddle, with AWS-LC";

/// Each workload, with the name of its cost when instructions are counted.
const WORKLOADS: [(SocketWorkload, &str); 3] = [
    (ONE_STREAM, "instructions per byte"),
    (SocketWorkload::RoundTrips, "instructions per round trip"),
    (SocketWorkload::Connections, "instructions per connection"),
];

pub(super) fn measure(context: &Comparison<'_>, table: &mut Table<'_>) -> Result<()> {
    let underlay = Underlay { plain: true, ..Underlay::default() };
    let start = |kind, encryption| start(context, underlay, kind, Variant::Default, encryption);
    let kernel = start(HostKind::Kernel, None)?;
    if let Err(error) = vxlan::enable_esp(&kernel) {
        let hint =
            "`tests/vm/count-esp` in heddle's source counts instructions on a kernel with ESP";
        table.add_unavailable(KERNEL_ESP, format!("{error}; {hint}"));
        return Ok(());
    }
    let start_with = |host_toml: &str| {
        let encryption = Some(Encryption::Agreed);
        let mut plan = plan(context, underlay, HostKind::Heddle, Variant::Default, encryption);
        plan.settings.host += host_toml;
        start_plan(context, plan)
    };
    let systems = [
        (HEDDLE, start(HostKind::Heddle, Some(Encryption::Agreed))?),
        (WITHOUT_POLLING, start_with("busy_poll = false\n")?),
        (WITH_AWS_LC, start_with("crypto = \"aws-lc\"\n")?),
        (KERNEL_ESP, kernel),
        (KERNEL_VXLAN, start(HostKind::Kernel, None)?),
    ];
    table.add_note(
        "The kernel uses AES-128-GCM in transport mode, as for Docker's encrypted overlays, and has \
         no firewall. The wire is a veth with offloads.",
    );
    let is_counted = context.selection.clock_counts_instructions;
    if is_counted {
        table.add_note(
            "Counted under emulation, not timed: both hosts and both programs share one CPU. \
             Instructions omit cache misses and most of a system call's cost, which favours heddle.",
        );
    }
    table.measure_rows(WORKLOADS, |table, (workload, cost)| {
        for index in context.run_order(systems.len()) {
            let (subject, hosts) = &systems[index];
            let mut reading = workload.run(&hosts.pair(0, 1, Family::V4), &[], context)?.remove(0);
            if is_counted {
                // One instruction takes a nanosecond, and a stream's rate is in Gbit/s.
                let scale = if workload == ONE_STREAM { 8.0 } else { 1e9 };
                reading = Reading::new(cost, "instructions", Better::Lower, scale / reading.value);
            }
            table.add(workload.name(), subject, reading);
        }
        Ok(())
    })
}
