//! Real programs behind a service with three replicas: nginx with wrk, and Redis with its benchmark client.

mod deployment;
mod programs;

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use super::Comparison;
use super::table::{Reading, Table};
use crate::document::{Better, Cost, HEDDLE};
use crate::lab::overlay::HostKind;
use crate::lab::traffic::StopOnDrop;
use crate::lab::{Error, Result};
use deployment::{Deployment, HostLayout};
use programs::{Program, RunningPrograms};

const KERNEL_BASELINE: &str = "kernel, nftables DNAT";
/// The number and length of warm-up time slices. heddle offloads a service only after thousands of connections. The slices are short,
/// because wrk's requests time out while it is suspended.
const WARM_UP_TURNS: usize = 25;
const WARM_UP_TURN: Duration = Duration::from_millis(100);

struct Workload {
    name: &'static str,
    program: Program,
    /// Whether a busy-looping thread competes for every core during the measurement.
    has_cpu_load: bool,
    /// Whether the veth between the hosts keeps TSO and checksum offload, to resemble a server's NIC.
    has_underlay_offloads: bool,
    /// The target ratios to the kernel, in the order of [`HostLayout::ALL`].
    target_ratios: [f64; 3],
}

const WORKLOADS: [Workload; 7] = {
    use Program::{KeepAlive, LargeFiles, NewConnections, Redis};
    [
        Workload::new("HTTP, keep-alive", KeepAlive, [1.2, 1.1, 1.0]),
        Workload::new("HTTP, new connections", NewConnections(32), [1.1, 1.1, 1.0]),
        Workload::new("1 MB files, offloads off", LargeFiles, [1.2, 1.0, 1.0]),
        Workload::new("1 MB files, offloads on", LargeFiles, [1.2, 1.0, 0.5])
            .with_underlay_offloads(),
        Workload::new("one Redis client", Redis, [1.0, 1.0, 0.7]),
        Workload::new("busy, new connections", NewConnections(1), [1.0, 1.0, 0.7]).with_cpu_load(),
        Workload::new("busy, one Redis client", Redis, [1.0, 1.0, 0.7]).with_cpu_load(),
    ]
};

impl Workload {
    const fn new(name: &'static str, program: Program, target_ratios: [f64; 3]) -> Self {
        Self { name, program, has_cpu_load: false, has_underlay_offloads: false, target_ratios }
    }

    const fn with_cpu_load(self) -> Self {
        Self { has_cpu_load: true, ..self }
    }

    const fn with_underlay_offloads(self) -> Self {
        Self { has_underlay_offloads: true, ..self }
    }
}

/// A row of the benchmark's report: one workload on one layout of hosts.
struct Row {
    name: String,
    layout: HostLayout,
    workload: &'static Workload,
    target_ratio: f64,
}

/// All rows, in the report's order. A single host has no underlay, and so no row with underlay offloads.
fn all_rows() -> impl Iterator<Item = Row> {
    let rows = HostLayout::ALL.into_iter().enumerate().flat_map(|(column, layout)| {
        WORKLOADS.iter().map(move |workload| {
            let name = format!("{}: {}", layout.name(), workload.name);
            Row { name, layout, workload, target_ratio: workload.target_ratios[column] }
        })
    });
    rows.filter(|row| row.layout != HostLayout::OneHost || !row.workload.has_underlay_offloads)
}

/// The names of the rows of the application benchmark `apps`, which [`Selection::rows`](super::Selection::rows) can select.
pub fn app_rows() -> impl Iterator<Item = String> {
    all_rows().map(|row| row.name)
}

pub(super) fn measure(context: &Comparison<'_>, table: &mut Table<'_>) -> Result<()> {
    table.add_note(
        "A client reaches three replicas through a virtual IP; on an overlay they are on another \
         host. The kernel has a bridge, VXLAN between hosts, and DNAT in the client's namespace, \
         and never encrypts. The wire is a veth, without offloads unless the row says otherwise. \
         Busy: a thread spins on every core. A row with a failed request has no value.",
    );
    let mut selected_rows = Vec::new();
    let patterns = &context.selection.rows;
    let is_selected =
        |row: &Row| patterns.is_empty() || patterns.iter().any(|p| row.name.contains(p));
    for row in all_rows().filter(is_selected) {
        selected_rows.extend(
            table.or_unavailable(&row.name, row.workload.program.check_installed())?.map(|()| row),
        );
    }
    for rows in selected_rows.chunk_by(|row, next| row.layout == next.layout) {
        let layout = rows[0].layout;
        // The deployments of heddle and of the kernel, without and with offloads on the underlay.
        let mut deployments = [None, None];
        for row in rows {
            let has_offloads = row.workload.has_underlay_offloads;
            let start = |kind| Deployment::start(context, kind, layout, has_offloads);
            let heddle_and_kernel = match &mut deployments[usize::from(has_offloads)] {
                Some(heddle_and_kernel) => heddle_and_kernel,
                slot => slot.insert([start(HostKind::Heddle)?, start(HostKind::Kernel)?]),
            };
            measure_row(context, table, row, heddle_and_kernel)?;
        }
        if let Some([heddle, _]) = deployments.iter().flatten().next() {
            let idle_label = format!("{}: no traffic", layout.name());
            table.add(&idle_label, HEDDLE, context.measure_idle_cpu(&heddle.pids())?);
        }
    }
    Ok(())
}

fn measure_row(
    context: &Comparison<'_>,
    table: &mut Table<'_>,
    row: &Row,
    [heddle, kernel]: &[Deployment; 2],
) -> Result<()> {
    context.show_progress(&row.name);
    let Workload { program, has_cpu_load, .. } = *row.workload;
    let start_programs =
        |side: &Deployment| RunningPrograms::start(context.lab, program, &side.service());
    let running_programs =
        [(HEDDLE, start_programs(heddle)?), (KERNEL_BASELINE, start_programs(kernel)?)];
    let (quantity, unit, cost_unit, cost_scale) = match program {
        Program::LargeFiles => ("throughput", "Gbit/s", "Gbit", 1.0),
        _ => ("requests", "/s", "million requests", 1e6),
    };
    if matches!(program, Program::NewConnections(2..)) && !context.options.quick {
        for (_, load) in running_programs.iter().cycle().take(2 * WARM_UP_TURNS) {
            load.run_slice(WARM_UP_TURN, context.cancel)?;
        }
    }
    with_spinners(has_cpu_load, || {
        context.run_order(running_programs.len()).try_for_each(|index| {
            let (subject, load) = &running_programs[index];
            let sample = load.run_slice(context.tcp_duration(), context.cancel)?;
            let seconds = sample.cpu_seconds / sample.work_done * cost_scale;
            let cpu_cost = (!has_cpu_load && seconds.is_finite())
                .then(|| Cost { seconds, per: cost_unit.to_owned() });
            let reading =
                Reading::new(quantity, unit, Better::Higher, sample.work_done / sample.seconds);
            table.add(&row.name, subject, Reading { cpu: cpu_cost, ..reading });
            Ok::<_, Error>(())
        })
    })?;
    for (subject, load) in running_programs {
        if let Some(failures) = load.finish()
            && let Some(figure) = table.figure_mut(&row.name, quantity, subject)
        {
            figure.disturbed = Some(failures);
        }
    }
    table.set_target(&row.name, quantity, KERNEL_BASELINE, row.target_ratio);
    Ok(())
}

/// Runs `work`. With `has_cpu_load`, one busy-looping thread per core runs meanwhile. Threads are used because the scheduler treats them like
/// processes, and they cannot outlive the benchmark.
fn with_spinners<T>(has_cpu_load: bool, work: impl FnOnce() -> T) -> T {
    let spinner_count =
        if has_cpu_load { thread::available_parallelism().map_or(1, usize::from) } else { 0 };
    let stop = AtomicBool::new(false);
    thread::scope(|scope| {
        let _stop = StopOnDrop(&stop);
        for _ in 0..spinner_count {
            // Do not use `spin_loop`: a hypervisor would treat its PAUSE instruction as a reason to deschedule the vCPU.
            scope.spawn(|| while !std::hint::black_box(&stop).load(Ordering::Relaxed) {});
        }
        work()
    })
}
