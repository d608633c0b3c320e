//! `heddle uninstall`: reverses `heddle setup`, as the removal of the package does
//! (`packaging/hooks.sh`).

use std::fs;
use std::io::ErrorKind;
use std::path::Path;

use config::HostConfig;
use plugins::docker::installed;

use super::args::CONFIG_PATH;
use super::install::{self, Edits, remove_file};
use super::service::{self, DOCKER_SOCKET_UNIT, UNIT};
use super::{Failure, print, setup_podman, setup_pods, stop};
use crate::run::cni;

const AUXILIARY_UNITS: [&str; 2] = ["heddle-isolation.service", "heddle-docker-fallback.socket"];
/// The file in which `heddle.service` notes its last failure.
const FAILURE_FILE: &str = "/run/heddle.failed";
const ENGINE_SOCKET: &str = "/run/docker.sock";
const ENGINE_DIRECTORIES: [&str; 2] = ["/var/lib/docker", "/etc/docker"];
/// The swarm plugin's subdirectory of the state directory.
const PLUGIN_DIRECTORY: &str = "swarm";

#[derive(Debug, clap::Args)]
pub(super) struct Options {
    /// Also delete the configuration, the state, the groups and Docker's plugin.
    #[arg(long)]
    purge: bool,
}

pub(super) fn run(options: &Options) -> Result<(), Failure> {
    if install::is_packaged() {
        return Err(Failure::failed(
            "a package has installed heddle: remove that with the package manager. \
             `heddle setup --install-only` removes what an earlier `heddle setup` has installed",
        ));
    }
    if !rustix::process::geteuid().is_root() {
        return Err(Failure::failed("`heddle uninstall` requires root"));
    }
    let host = stop::host_settings(None)?;
    stop_daemon(&host)?;
    for unit in [UNIT, DOCKER_SOCKET_UNIT].into_iter().filter(|unit| service::is_enabled(unit)) {
        service::systemctl(&["disable", "--quiet", unit])?;
    }
    setup_podman::remove()?;
    if options.purge {
        purge(&host)?;
    }
    let edits = if options.purge { Edits::Delete } else { Edits::Save };
    let files = if install::remove(edits)? {
        "removed heddle's programs, units and manuals"
    } else {
        "removed no program, because `heddle setup` has installed none"
    };
    if options.purge {
        return print(format!("{files}; deleted the configuration and the state"));
    }
    print(format!("{files}; kept {CONFIG_PATH} and {}", host.state.display()))
}

/// Stops the daemon and its units, and removes its devices.
fn stop_daemon(host: &HostConfig) -> Result<(), Failure> {
    // Docker Engine would start the daemon again through this socket.
    service::stop(DOCKER_SOCKET_UNIT)?;
    let has_detached = stop::is_running(&host.api) && stop::run(&host.api, true, None).is_ok();
    [UNIT].into_iter().chain(AUXILIARY_UNITS).try_for_each(service::stop)?;
    if has_detached || !host.state.exists() {
        return Ok(());
    }
    // Without a daemon, this removes what a stop, a crash or a failed start has left.
    stop::run(&host.api, true, None)
}

fn purge(host: &HostConfig) -> Result<(), Failure> {
    let defaults = HostConfig::default();
    remove_state(&defaults.state, host.swarm.as_deref().unwrap_or(Path::new(ENGINE_SOCKET)))?;
    // A directory that the administrator has chosen may have other files.
    if host.state != defaults.state {
        print(format!("kept {}, which `host.state` names", host.state.display()))?;
    }
    defaults.api.parent().map_or(Ok(()), remove_tree)?;
    remove_file(Path::new(FAILURE_FILE))?;
    setup_pods::remove()?;
    install::groups::remove();
    remove_config()
}

/// Docker Engine does not start if a plugin mounts a missing directory, as an outdated one may.
fn remove_state(state: &Path, engine: &Path) -> Result<(), Failure> {
    let plugin_state = state.join(PLUGIN_DIRECTORY);
    let has_engine =
        engine.exists() || ENGINE_DIRECTORIES.iter().any(|path| Path::new(path).exists());
    let removal = if has_engine { installed::remove(engine, &plugin_state) } else { Ok(()) };
    let Some(cause) = removal.err().filter(|_| plugin_state.exists()) else {
        return remove_tree(state);
    };
    remove_entries(state, &plugin_state)?;
    remove_entries(&plugin_state, &plugin_state)?;
    eprintln!(
        "warning: Docker may still have heddle's plugin ({cause}). Run `docker plugin rm --force \
         heddle:swarm`, and only then remove {}",
        state.display()
    );
    Ok(())
}

fn remove_config() -> Result<(), Failure> {
    let config = Path::new(CONFIG_PATH);
    remove_file(&cni::source_conflist_path(config))?;
    remove_file(config)?;
    let Some(directory) = config.parent().filter(|directory| directory.exists()) else {
        return Ok(());
    };
    match fs::remove_dir(directory) {
        Err(error) if error.kind() == ErrorKind::DirectoryNotEmpty => {
            print(format!("kept {}, which has other files", directory.display()))
        }
        result => result.map_err(|error| Failure::of_file(directory, error)),
    }
}

fn remove_entries(directory: &Path, except: &Path) -> Result<(), Failure> {
    let entries = fs::read_dir(directory).map_err(|error| Failure::of_file(directory, error))?;
    let mut paths = entries.flatten().map(|entry| entry.path()).filter(|path| path != except);
    paths.try_for_each(|path| remove_tree(&path))
}

fn remove_tree(path: &Path) -> Result<(), Failure> {
    if !path.is_dir() {
        return remove_file(path);
    }
    fs::remove_dir_all(path).map_err(|error| Failure::of_file(path, error))
}
