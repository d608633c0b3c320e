//! Boots a [`Machine`] with a private Docker Engine and the image `web`.

use std::env;
use std::net::IpAddr;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::Duration;

use rustix::net::sockopt::socket_peercred;

use super::host::{Container, Lab};
use super::machine::{Machine, TIMEOUT};
use super::process::require_program;
use super::{Error, Result};

/// A host after `heddle setup`.
pub(crate) fn start_with_heddle(
    lab: &Lab,
    heddle: &Path,
    host: &Container,
    router: IpAddr,
) -> Result<Machine> {
    let machine = boot(lab, heddle, host, router)?;
    machine.run("heddle setup")?;
    machine.spawn("heddle", "heddle run")?;
    retry_command(lab, &machine, "heddle show ports")?;
    start_engine(lab, machine, "docker plugin ls | grep true")
}

/// A host on which heddle does not run.
pub(crate) fn start_without_heddle(
    lab: &Lab,
    heddle: &Path,
    host: &Container,
    router: IpAddr,
) -> Result<Machine> {
    start_engine(lab, boot(lab, heddle, host, router)?, "docker network ls")
}

fn boot(lab: &Lab, heddle: &Path, host: &Container, router: IpAddr) -> Result<Machine> {
    ["dockerd", "docker", "busybox", "tar"].into_iter().try_for_each(require_program)?;
    host.run("ip", &format!("route add default via {router}"))?;
    let disk = lab.directory().join(host.name());
    Machine::boot(host, &disk, heddle, &env::var("PATH").unwrap_or_default())
}

fn start_engine(lab: &Lab, machine: Machine, readiness_check: &str) -> Result<Machine> {
    machine.spawn_docker()?;
    retry_command(lab, &machine, readiness_check)?;
    machine.import_image()?;
    Ok(machine)
}

/// Repeats a command until it succeeds, and returns its output.
pub(crate) fn retry_command(lab: &Lab, machine: &Machine, line: &str) -> Result<String> {
    let mut output = None;
    lab.cancel().poll(line, Duration::from_millis(250), TIMEOUT, &mut || {
        output = machine.run(line).ok();
        Ok(output.is_some())
    })?;
    Ok(output.unwrap_or_default())
}

/// The process ID of a machine's heddle, in this process's PID namespace.
pub(crate) fn heddle_pid(machine: &Machine) -> Result<u32> {
    let api = machine.path_via_proc("/run/heddle/heddle.sock");
    let peer = UnixStream::connect(&api).and_then(|socket| Ok(socket_peercred(socket)?));
    let peer = peer.map_err(|error| Error::file_io("connect to", &api, error))?;
    Ok(peer.pid.as_raw_nonzero().get().cast_unsigned())
}
