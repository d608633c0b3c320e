//! Container run time on a heddle network and on Docker's bridge, with a private Docker Engine.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use super::host::{Host, Port};
use super::rig::{Rig, percentile};
use crate::lab::daemon::{Daemon, require};
use crate::lab::network::Kind;
use crate::lab::{Error, process};

/// The median by which `docker run --rm` takes longer with heddle, or zero.
pub(super) fn overhead(rig: &Rig<'_>) -> Result<Duration, Error> {
    ["dockerd", "docker", "busybox", "tar"].into_iter().try_for_each(require)?;
    let host = Host::start(rig, Port::Created(Kind::VethByPacketSockets), "")?;
    let engine = Engine::start(rig, &host)?;
    rig.wait("Docker Engine", &mut || Ok(engine.run("version").is_ok()))?;
    let mut tar = Command::new("tar");
    process::run(tar.current_dir(engine.directory).args(["-chf", "image.tar", "/bin/busybox"]))?;
    engine.run("import image.tar busybox")?;
    engine.run(&format!("network create --driver {} heddle", host.host.netns_name()))?;
    engine.run("network create --driver bridge baseline")?;
    let run =
        |network| engine.run(&format!("run --rm --network {network} busybox /bin/busybox true"));
    percentile(50, 9, &mut |_| Ok(run("heddle")?.saturating_sub(run("baseline")?)))
}

/// An engine in the host's namespace, and heddle's plugin under the name of that namespace.
struct Engine<'a> {
    directory: &'a Path,
    dockerd: Daemon,
    _plugin: Daemon,
    plugin_socket: PathBuf,
}

impl<'a> Engine<'a> {
    fn start(rig: &'a Rig<'_>, host: &Host<'_>) -> Result<Self, Error> {
        let (directory, name) = (rig.lab.directory(), host.host.netns_name());
        let spawn = |command| Daemon::spawn(&rig.lab, host.host.netns(), command);
        let plugin_socket = PathBuf::from(format!("/run/docker/plugins/{name}.sock"));
        let mut plugin = Command::new(rig.heddle);
        plugin.arg("--api").arg(&host.api).args(["docker-plugin", "--socket"]).arg(&plugin_socket);
        plugin.arg("--state").arg(directory);
        let mut plugin = spawn(plugin)?;
        plugin.wait_for(&plugin_socket)?;
        let dockerd = spawn(dockerd(directory, name)?)?;
        Ok(Self { directory, dockerd, _plugin: plugin, plugin_socket })
    }

    /// The time that a `docker` command takes.
    fn run(&self, arguments: &str) -> Result<Duration, Error> {
        let (mut docker, started) = (Command::new("docker"), Instant::now());
        docker.current_dir(self.directory).arg(host_flag(self.directory));
        process::run(docker.args(arguments.split(' ')))?;
        Ok(started.elapsed())
    }
}

impl Drop for Engine<'_> {
    fn drop(&mut self) {
        // A killed engine would leave its mounts behind.
        self.dockerd.terminate();
        let _ = fs::remove_file(&self.plugin_socket);
    }
}

/// The command of an engine that shares no configuration or state with the machine's own.
fn dockerd(directory: &Path, name: &str) -> Result<Command, Error> {
    let config = directory.join("config-file");
    fs::write(&config, "{}").map_err(|e| Error::file("write", &config, e))?;
    let mut command = Command::new("dockerd");
    for flag in ["config-file", "data-root", "exec-root", "pidfile"] {
        command.arg(format!("--{flag}")).arg(directory.join(flag));
    }
    command.args(["--bridge=none", "--storage-driver=vfs", "--containerd-namespace", name]);
    // On the machine's bus, the engine would configure the firewalld of another namespace.
    command.arg(host_flag(directory)).env("DBUS_SYSTEM_BUS_ADDRESS", "unix:path=/nonexistent");
    Ok(command)
}

fn host_flag(directory: &Path) -> String {
    format!("--host=unix://{}/docker.sock", directory.display())
}
