//! `heddle perf deadlines`: how long restarts, changes and failures take, each with an upper bound.
//! The end-to-end tests check the behaviour and the loss in the same situations.

mod balancer;
mod cluster;
mod control;
mod docker;
mod floods;
mod flows;
mod footprint;
mod generator;
mod guests;
mod host;
mod idle;
mod overlay;
mod probe;
mod requests;
mod rig;
mod scale;
mod server;
mod sites;
mod swarm;
mod systemd;

use std::time::Duration;

use super::Comparison;
use super::table::{Reading, Table};
use crate::document::{Better, HEDDLE};
use crate::generator::SendBackend::{AfXdp, PacketSocket};
use crate::lab::host::Lab;
use crate::lab::network::Kind::{Tap, VethByAfXdp, VethByPacketSockets};
use crate::lab::overlay::Encryption::Agreed;
use crate::lab::{Error, Result};
use host::Port::{Created, Existing};
use rig::Rig;

/// One measurement: its group (as named on the command line), its workload name, its target in
/// milliseconds, and its function.
type Measurement = (&'static str, &'static str, u32, fn(&Rig<'_>) -> Result<Duration>);

#[rustfmt::skip]
const MEASUREMENTS: &[Measurement] = &[
    ("restart", "first packet, TAP", 100, |rig| host::restart_time(rig, Created(Tap))),
    ("restart", "first packet, veth, af_packet", 100, |rig| host::restart_time(rig, Created(VethByPacketSockets))),
    ("restart", "first packet, veth, af_xdp", 1000, |rig| host::restart_time(rig, Created(VethByAfXdp))),
    ("restart", "first packet, device, af_packet", 100, |rig| host::restart_time(rig, Existing("af_packet"))),
    ("restart", "first packet, device, af_xdp", 1000, |rig| host::restart_time(rig, Existing("af_xdp"))),
    ("restart", "first packet, overlay, udp", 1000, |rig| overlay::restart_time(rig, "udp")),
    ("restart", "first packet, overlay, af_xdp", 1000, |rig| overlay::restart_time(rig, "af_xdp")),
    ("restart", "first packet, overlay, encrypted", 5000, overlay::esp_restart_time),
    ("restart", "first multicast packet", 3000, host::multicast_resume_time),
    ("restart", "multicast gap while relearning", 200, host::multicast_gap),
    ("restart", "host's gap, parent, af_packet", 150, |rig| host::host_traffic_gap(rig, "af_packet")),
    ("restart", "host's gap, parent, af_xdp", 150, |rig| host::host_traffic_gap(rig, "af_xdp")),
    ("restart", "host's gap, underlay, af_xdp", 150, overlay::host_traffic_gap),
    ("upgrade", "pause, TAP", 100, |rig| host::upgrade_pause(rig, Created(Tap))),
    ("upgrade", "pause, veth, af_packet", 100, |rig| host::upgrade_pause(rig, Created(VethByPacketSockets))),
    ("upgrade", "pause, veth, af_xdp", 100, |rig| host::upgrade_pause(rig, Created(VethByAfXdp))),
    ("upgrade", "pause, device, af_packet", 100, |rig| host::upgrade_pause(rig, Existing("af_packet"))),
    ("upgrade", "pause, device, af_xdp", 100, |rig| host::upgrade_pause(rig, Existing("af_xdp"))),
    ("upgrade", "pause, 100,000 connections, udp", 100, |rig| overlay::upgrade_pause(rig, "udp")),
    ("upgrade", "pause, 100,000 connections, af_xdp", 100, |rig| overlay::upgrade_pause(rig, "af_xdp")),
    ("host", "wake-up of an idle worker", 2, host::wake_up_latency),
    ("host", "CPU time in 9 s without traffic", 90, idle::cpu_time_without_traffic),
    ("host", "CPU time in 1 s after a device has reappeared", 50, idle::cpu_time_after_device_change),
    ("host", "half-closed DNS connection ends", 5000, host::dns_close_time),
    ("host", "gateway's reset, kernel", 900, |rig| host::gateway_reset_time(rig, "")),
    ("host", "gateway's reset, own stack", 900, |rig| host::gateway_reset_time(rig, "[outside]\nsubnets = []\n")),
    ("host", "device reappears, af_packet", 1000, |rig| host::device_recovery_time(rig, "af_packet")),
    ("host", "device reappears, af_xdp", 1000, |rig| host::device_recovery_time(rig, "af_xdp")),
    ("control", "API change, median", 10, |rig| control::config_change_time(rig, 50)),
    ("control", "API change, maximum", 500, |rig| control::config_change_time(rig, 100)),
    ("control", "reading the metrics of 1,003 ports", 100, control::metrics_scrape_time),
    ("flows", "API change with 40,000 flows and 100,000 remotes, median", 10, |rig| flows::config_change_time(rig, flows::OBJECT_CHANGES)),
    ("flows", "the same for a network, median", 200, |rig| flows::config_change_time(rig, flows::NETWORK_CHANGES)),
    ("size", "start with 500 networks", 10_000, control::start_time_with_many_networks),
    ("size", "publishing 30,000 ports", 1000, control::port_publishing_time),
    ("overlay", "container moves", 1000, overlay::container_move_time),
    ("overlay", "host renumbered, udp", 1000, |rig| overlay::address_change_time(rig, "udp")),
    ("overlay", "host renumbered, af_xdp", 1000, |rig| overlay::address_change_time(rig, "af_xdp")),
    ("overlay", "address restored, udp", 1000, |rig| overlay::address_recovery_time(rig, "udp")),
    ("overlay", "address restored, af_xdp", 1000, |rig| overlay::address_recovery_time(rig, "af_xdp")),
    ("overlay", "gap while publishing", 200, |rig| overlay::port_publishing_gap(rig, None)),
    ("overlay", "gap while publishing, encrypted", 200, |rig| overlay::port_publishing_gap(rig, Some(Agreed))),
    ("overlay", "rekeying interval, set to 1 s", 2000, overlay::mean_rekey_interval),
    ("overlay", "key exchange refuses an unknown address", 2500, overlay::key_refusal_time),
    ("sites", "NAT mapping gets another port", 10_000, |rig| sites::remapping_time(rig, sites::SAME_ADDRESS)),
    ("sites", "NAT mapping gets another address", 10_000, |rig| sites::remapping_time(rig, sites::OTHER_ADDRESS)),
    ("sites", "the reachable host restarts", 10_000, sites::restart_time),
    ("cluster", "killed host is reported dead", 5000, cluster::failure_detection_time),
    ("cluster", "restarted host is reported alive", 1000, cluster::recovery_detection_time),
    ("cluster", "backend's health reaches a peer", 1000, cluster::health_propagation_time),
    ("balancer", "takeover of a VIP, keepalived", 3000, balancer::keepalived_takeover_time),
    ("balancer", "takeover of a VIP, cluster", 3000, balancer::cluster_takeover_time),
    ("docker", "container run, over Docker's bridge", 100, docker::container_run_overhead),
    ("generator", "19,000 frames at 20 kpps, af_xdp", 1000, |rig| generator::veth_transfer_time(rig, AfXdp, 1)),
    ("generator", "19,000 frames at 20 kpps, af_packet", 1000, |rig| generator::veth_transfer_time(rig, PacketSocket, 7)),
    ("generator", "10,007 frames at 20 kpps, memory", 2000, generator::in_memory_transfer_time),
    ("generator", "delay of a replay's last frame", 100, generator::replay_delay),
];

/// A scenario whose measurements share a slow set-up: (group name, maximum number of repeats,
/// measuring function).
type Scenario = (&'static str, usize, fn(&Rig<'_>, &mut Results<'_, '_>) -> Result<()>);

const SCENARIOS: [Scenario; 9] = [
    ("balancer", 3, balancer::measure_memory),
    ("guests", 5, guests::measure),
    ("docker", 3, docker::time_driver_calls),
    ("swarm", 3, swarm::measure),
    ("systemd", 1, systemd::measure),
    ("long-stop", 1, systemd::measure_long_stop),
    ("server", 3, server::measure),
    ("floods", 3, floods::measure),
    ("scale", 1, scale::measure),
];

/// Collects a scenario's figures. Lower is better for all of them.
struct Results<'a, 'b> {
    scenario_group: &'static str,
    is_quick: bool,
    table: &'a mut Table<'b>,
}

impl Results<'_, '_> {
    fn add(
        &mut self,
        workload: &str,
        (quantity, unit): (&'static str, &'static str),
        value: f64,
        target: Option<f64>,
    ) {
        let workload = format!("{}: {workload}", self.scenario_group);
        self.table.add(&workload, HEDDLE, Reading::new(quantity, unit, Better::Lower, value));
        if let Some(target) = target {
            self.table.set_target(&workload, quantity, HEDDLE, target);
        }
    }

    fn add_time(&mut self, workload: &str, time: Duration, target_ms: Option<f64>) {
        self.add(workload, ("time", "ms"), time.as_secs_f64() * 1e3, target_ms);
    }
}

/// The names of the groups that [`deadlines()`](super::deadlines()) measures.
pub fn deadline_groups() -> impl Iterator<Item = &'static str> {
    let groups = MEASUREMENTS.chunk_by(|row, next| row.0 == next.0).map(|rows| rows[0].0);
    let has_no_rows = |group: &&str| MEASUREMENTS.iter().all(|row| row.0 != *group);
    groups.chain(SCENARIOS.map(|row| row.0).into_iter().filter(has_no_rows))
}

/// Measures the selected rows, each repeat in a new lab. Returns a line for each row that failed.
/// A row that needs a missing program is listed as unavailable instead.
pub(super) fn measure(context: &Comparison<'_>, table: &mut Table<'_>) -> Result<Vec<String>> {
    let mut failures = Vec::new();
    let mut run_repeats = |scenario_group, name: &str, repeats: usize, measure: &Measure<'_>| {
        context.show_progress(name);
        let results = &mut Results { scenario_group, is_quick: context.options.quick, table };
        let result = (0..repeats.min(context.budget.repeats)).try_for_each(|_| {
            let lab = Lab::new(context.cancel.clone())?;
            measure(&Rig { lab, heddle: &context.options.heddle, cores: context.cores }, results)?;
            context.cancel.check()
        });
        match result {
            Ok(()) => {}
            Err(Error::Unavailable(reason)) => table.add_unavailable(name, reason),
            Err(error) => failures.push(format!("{name}: {error}")),
        }
        context.cancel.check()
    };
    let is_selected = |group| context.options.selects_table(group);
    for &(group, workload, target, measure) in MEASUREMENTS.iter().filter(|row| is_selected(row.0))
    {
        run_repeats(group, &format!("{group}: {workload}"), usize::MAX, &|rig, figures| {
            measure(rig).map(|time| figures.add_time(workload, time, Some(target.into())))
        })?;
    }
    for (group, repeats, measure) in SCENARIOS.into_iter().filter(|row| is_selected(row.0)) {
        run_repeats(group, group, repeats, &measure)?;
    }
    Ok(failures)
}

type Measure<'a> = dyn Fn(&Rig<'_>, &mut Results<'_, '_>) -> Result<()> + 'a;
