//! Container run time on a heddle network and on Docker's bridge, and the driver's response times,
//! with a private Docker Engine.

use std::time::{Duration, Instant};

use super::Results;
use super::rig::{Rig, percentile};
use crate::lab::cgroup::ServiceCgroup;
use crate::lab::engine::{heddle_pid, start_with_heddle};
use crate::lab::lan::{self, Lan};
use crate::lab::plugin_proxy::PluginProxy;
use crate::lab::{Error, Result};

/// The median extra time that `docker run --rm` takes on a heddle network compared with Docker's
/// bridge; zero if it is faster.
pub(super) fn container_run_overhead(rig: &Rig<'_>) -> Result<Duration> {
    let machine = start_with_heddle(
        &rig.lab,
        rig.heddle,
        &Lan::build(&rig.lab, 2)?.hosts[0],
        lan::host_address(1),
    )?;
    machine
        .run("docker network create --driver heddle heddle && docker network create baseline")?;
    let time_docker_run = |network| {
        let started = Instant::now();
        machine
            .run(&format!("docker run --rm --network {network} web true"))
            .map(|_| started.elapsed())
    };
    percentile(50, 9, &mut |_| {
        Ok(time_docker_run("heddle")?.saturating_sub(time_docker_run("baseline")?))
    })
}

/// The response times of the driver, while containers with a published port start and are removed.
pub(super) fn time_driver_calls(rig: &Rig<'_>, figures: &mut Results<'_, '_>) -> Result<()> {
    let lan = Lan::build(&rig.lab, 2)?;
    let machine = start_with_heddle(&rig.lab, rig.heddle, &lan.hosts[0], lan::host_address(1))?;
    let [timed, plugin] = ["timed", "heddle"]
        .map(|name| machine.path_via_proc(&format!("/run/docker/plugins/{name}.sock")));
    let proxy =
        PluginProxy::start(&timed, &plugin).map_err(|e| Error::file_io("bind", &timed, e))?;
    machine.run("docker network create --driver timed timed")?;
    let container_count = if figures.is_quick { 20 } else { 50 };
    for (workload, concurrency, has_weight) in [
        ("one container at a time", 1, false),
        ("4 containers at a time", 4, false),
        ("4 at a time, with the service's CPU weight", 4, true),
    ] {
        let _cgroup =
            has_weight.then(|| ServiceCgroup::enter(heddle_pid(&machine)?)).transpose()?;
        proxy.take_completed();
        let xargs_prefix = format!("seq {container_count} | xargs -P {concurrency} -I N docker");
        machine.run(&format!(
            "{xargs_prefix} run --detach --name cN --network timed --publish 80 web sleep 600"
        ))?;
        machine.run(&format!("{xargs_prefix} rm --force cN"))?;
        let calls = proxy.take_completed();
        for (name, suffix, target_ms) in
            [("driver calls", "", Some(50.0)), ("DeleteEndpoint", "DeleteEndpoint", None)]
        {
            let calls: Vec<_> = calls.iter().filter(|call| call.method.ends_with(suffix)).collect();
            let p99 = percentile(99, calls.len(), &mut |index| Ok(calls[index].duration))?;
            figures.add_time(&format!("{name}, p99, {workload}"), p99, target_ms);
        }
    }
    Ok(())
}
