//! Container run time on a heddle network and on Docker's bridge, and the driver's response times, with a private Docker Engine.

use std::env;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use super::Results;
use super::lan::{self, Lan};
use super::rig::{Rig, percentile};
use crate::lab::host::Container;
use crate::lab::machine::Machine;
use crate::lab::plugin_proxy::PluginProxy;
use crate::lab::process::require_program;
use crate::lab::{Error, Result};

/// The median extra time that `docker run --rm` takes on a heddle network compared with Docker's bridge; zero if it is faster.
pub(super) fn container_run_overhead(rig: &Rig<'_>) -> Result<Duration> {
    let machine = start_machine(rig, &Lan::build(rig, 2)?.hosts[0], lan::host_address(1))?;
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
    let lan = Lan::build(rig, 2)?;
    let machine = start_machine(rig, &lan.hosts[0], lan::host_address(1))?;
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
        let _cgroup = has_weight.then(|| ServiceCgroup::enter(&machine)).transpose()?;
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

/// A cgroup for the daemon, with the `CPUWeight` of `packaging/heddle.service`. Dropping it moves the daemon back.
struct ServiceCgroup<'m> {
    machine: &'m Machine,
    /// The directory of the cgroup that the daemon was in.
    previous: String,
}

/// Sets `$root` to the hierarchy with the CPU controller, and `$file` and `$weight` for its cgroup version.
const FIND_CPU_CONTROLLER: &str = "root=/sys/fs/cgroup file=cpu.weight weight=1000 controllers=
    [ -e $root/cgroup.controllers ] || root=$root/cpu file=cpu.shares weight=10240 controllers='cpu(,.*)?'
    daemon=$(pgrep -ox heddle)";

impl<'m> ServiceCgroup<'m> {
    fn enter(machine: &'m Machine) -> Result<Self> {
        let previous = machine.run(&format!(
            "set -e; {FIND_CPU_CONTROLLER}
             echo $root$(grep -E \"^[0-9]+:$controllers:\" /proc/$daemon/cgroup | cut -d: -f3)
             mkdir -p $root/heddle-perf
             echo $weight > $root/heddle-perf/$file
             echo $daemon > $root/heddle-perf/cgroup.procs"
        ))?;
        Ok(Self { machine, previous })
    }
}

impl Drop for ServiceCgroup<'_> {
    fn drop(&mut self) {
        let previous = self.previous.trim();
        let leave = format!("echo $daemon > '{previous}/cgroup.procs'; rmdir $root/heddle-perf");
        _ = self.machine.run(&format!("{FIND_CPU_CONTROLLER}\n{leave}"));
    }
}

/// Boots a host with heddle, Docker Engine and the image `web`.
pub(super) fn start_machine(rig: &Rig<'_>, host: &Container, router: IpAddr) -> Result<Machine> {
    ["dockerd", "docker", "busybox", "tar"].into_iter().try_for_each(require_program)?;
    host.run("ip", &format!("route add default via {router}"))?;
    let (disk, path) =
        (rig.lab.directory().join(host.name()), env::var("PATH").unwrap_or_default());
    let machine = Machine::boot(host, &disk, rig.heddle, &path)?;
    machine.run("heddle setup")?;
    machine.spawn("heddle", "heddle run")?;
    retry_command(rig, &machine, "heddle show ports")?;
    machine.spawn_docker()?;
    retry_command(rig, &machine, "docker plugin ls | grep true")?;
    machine.import_image().map(|()| machine)
}

pub(super) fn retry_command(rig: &Rig<'_>, machine: &Machine, line: &str) -> Result<String> {
    let mut output = None;
    rig.wait_long(line, &mut || {
        output = machine.run(line).ok();
        Ok(output.is_some())
    })?;
    Ok(output.unwrap_or_default())
}
