//! `heddle setup`, and the default configuration: that command writes it to the configuration file,
//! and `heddle run` uses it if there is none.

use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};

use base::files::write_private;
use client::Client;
use config::{Configuration, HostConfig, Outside};
use ipnet::IpNet;
use plugins::docker::NodeSetup;
use tokio::time::timeout;

use super::args::CONFIG_PATH;
use super::install::{self, Installation};
use super::service::{Service, UNIT, has_systemd, systemctl};
use super::setup_pods::{self, PodNetwork};
use super::{Failure, control, print, setup_podman, stop};

/// The file in the state directory that `heddle run` generates.
const GENERATED_CONFIG_FILE: &str = "default.toml";
/// The `[underlay]` table of the default configuration. It names no device, so that the underlay
/// follows the swarm.
const UNDERLAY_TOML: &str = "\n[underlay]\nvxlan_port = 4790\n";
const OPEN_PORTS_ADVICE: &str =
    "other hosts must reach UDP 4500, 4790 and 7950, and TCP 7947, 7950 and 7951";
const NO_SYSTEMD_ADVICE: &str = "systemd is not running: start the daemon with `heddle run`";
const NO_SYSTEMD_RESTART_ADVICE: &str =
    "heddle is already running, without systemd: restart it if its configuration has changed";
const PLUGIN_TIMEOUT: Duration = Duration::from_secs(120);

#[derive(Debug, clap::Args)]
pub(super) struct Options {
    /// Use this device for traffic between hosts, whatever the swarm or the default route uses.
    #[arg(long, value_name = "DEVICE")]
    underlay: Option<String>,
    #[command(flatten)]
    pods: PodNetwork,
    /// Only install, as a package does: keep the configuration, and upgrade a running daemon
    /// without packet loss.
    #[arg(long, conflicts_with_all = ["underlay", "subnets"])]
    install_only: bool,
}

/// Returns the configuration file for `heddle run` without `--config`. If the host has none, a
/// default file is generated and kept, so that the default network's subnet stays the same. An
/// `[underlay]` table is added later if the file lacks one.
pub(super) fn default_config_path() -> Result<PathBuf, Failure> {
    if fs::symlink_metadata(CONFIG_PATH).is_ok() {
        return Ok(CONFIG_PATH.into());
    }
    let state_dir = HostConfig::default().state;
    let path = state_dir.join(GENERATED_CONFIG_FILE);
    let file = path.exists().then(|| Configuration::load_with_flaws(&path)).transpose()?;
    let text = match file.map(|file| file.config) {
        Some(Configuration { underlay: Some(_), .. }) => None,
        Some(_) => Some(fs::read_to_string(&path).map_err(file_error(&path))? + UNDERLAY_TOML),
        None => Some(generate_config(&[])?),
    };
    if let Some(text) = text {
        let result = fs::create_dir_all(&state_dir)
            .and_then(|()| write_private(&state_dir, GENERATED_CONFIG_FILE, &text));
        result.map_err(file_error(&path))?;
    }
    tracing::info!("there is no {CONFIG_PATH}; using {}", path.display());
    Ok(path)
}

pub(super) fn run(options: &Options) -> Result<(), Failure> {
    let installation = Installation::plan()?;
    if options.install_only {
        // A program that refuses the file must not replace the installed one.
        if Path::new(CONFIG_PATH).exists() {
            Configuration::load(Path::new(CONFIG_PATH))?;
        }
        return start_or_upgrade(&installation.apply()?);
    }
    let config = write_config(options)?;
    let program = installation.apply()?;
    options.pods.install(&program)?;
    if config.underlay.is_none() {
        print(format!("for overlays, add this to {CONFIG_PATH}:\n{UNDERLAY_TOML}"))?;
    }
    setup_podman::run(&program, config.outside.firewall)?;
    if !has_systemd() {
        let is_running = stop::is_running(&config.host.api);
        return print(if is_running { NO_SYSTEMD_RESTART_ADVICE } else { NO_SYSTEMD_ADVICE });
    }
    require_no_other_daemon(&config.host.api)?;
    systemctl(&["enable", UNIT])?;
    systemctl(&["restart", UNIT])?;
    print("heddle is running")?;
    config.host.swarm.as_deref().map_or(Ok(()), wait_for_docker)
}

/// Makes the host run `program`, as `packaging/hooks.sh` does.
fn start_or_upgrade(program: &Path) -> Result<(), Failure> {
    setup_pods::repair_link(program)?;
    setup_podman::repair_link(program)?;
    let api = stop::host_settings(None)?.api;
    if has_systemd() {
        require_no_other_daemon(&api)?;
        write_missing_config()?;
        systemctl(&["enable", UNIT])?;
    }
    if stop::is_running(&api) {
        return control::upgrade(&Client::new(&api)?, Some(program.to_owned()), false);
    }
    if !has_systemd() {
        return print(NO_SYSTEMD_ADVICE);
    }
    systemctl(&["restart", UNIT])?;
    print("heddle is running")
}

/// The service would fail and restart for as long as another daemon has its state directory.
fn require_no_other_daemon(api: &Path) -> Result<(), Failure> {
    if Service::query().is_some_and(|service| service.is_stopped()) && stop::is_running(api) {
        return Err(Failure::failed(format!(
            "a daemon runs outside {UNIT}: run `heddle stop`, and then this command again"
        )));
    }
    Ok(())
}

/// The unit needs a file. It gets the one that `heddle run` has used so far, or an empty one.
fn write_missing_config() -> Result<(), Failure> {
    if fs::symlink_metadata(CONFIG_PATH).is_ok() {
        return Ok(());
    }
    save_config(&read_generated_config().unwrap_or_else(|_| install::files::empty_config()))
}

fn read_generated_config() -> io::Result<String> {
    fs::read_to_string(HostConfig::default().state.join(GENERATED_CONFIG_FILE))
}

fn save_config(text: &str) -> Result<(), Failure> {
    let path = Path::new(CONFIG_PATH);
    path.parent().map_or(Ok(()), fs::create_dir_all).map_err(file_error(path))?;
    fs::write(path, text).map_err(file_error(path))
}

/// Writes the default configuration if the file is missing or empty, and adds what the options ask
/// for to a file that `heddle setup` wrote.
fn write_config(Options { underlay, pods, .. }: &Options) -> Result<Configuration, Failure> {
    let path = Path::new(CONFIG_PATH);
    let old_config =
        path.exists().then(|| Configuration::load(path)).transpose()?.unwrap_or_default();
    let text = if old_config == Configuration::default() {
        read_generated_config().or_else(|_| generate_config(&pods.subnets))?
    } else {
        let pod_network_toml = pods.toml_to_add(&old_config)?;
        let has_pod_network = pod_network_toml.is_empty() && !pods.subnets.is_empty();
        if !old_config.host.swarm_setup && !has_pod_network {
            let text =
                if pod_network_toml.is_empty() { generate_config(&[])? } else { pod_network_toml };
            let message = format!(
                "{CONFIG_PATH} has settings of its own. To run the service with them, use \
                 --install-only; or add what it lacks of these:\n\n{text}"
            );
            return Err(Failure::failed(message));
        } else if pod_network_toml.is_empty() && underlay.is_none() {
            return Ok(old_config);
        }
        fs::read_to_string(path).map_err(file_error(path))?
    };
    let text = format!("{text}{}", pods.toml_to_add(&Configuration::parse(&text, CONFIG_PATH)?)?);
    let text = match underlay {
        Some(device) => name_underlay(text, device)?,
        None => text,
    };
    let config = Configuration::parse(&text, CONFIG_PATH)?;
    save_config(&text)?;
    print(format!("wrote {CONFIG_PATH}; {OPEN_PORTS_ADVICE}"))?;
    Ok(config)
}

/// Waits until the daemon has installed its Docker plugin, so that the user's next command can use
/// it.
fn wait_for_docker(engine: &Path) -> Result<(), Failure> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let wait = async { timeout(PLUGIN_TIMEOUT, NodeSetup::wait_for_plugin(engine)).await };
    match runtime.map_err(file_error(engine))?.block_on(wait) {
        Ok(true) => print("Docker has the drivers heddle and heddle:swarm"),
        Ok(false) => print("Docker is not running; it gets heddle's drivers when it starts"),
        Err(_) => Err(Failure::failed("Docker lacks the plugin: see `journalctl -u heddle`")),
    }
}

/// The default configuration, whose network avoids the host's routes and the `reserved` subnets.
fn generate_config(reserved: &[IpNet]) -> Result<String, Failure> {
    let routes =
        hostnet::routes::foreign(&Outside::default().device).map_err(Failure::from_error)?;
    let network_toml = free_subnet(&[&routes, reserved].concat()).map_or_else(String::new, |subnet| {
        format!(
            "\n[[network]]\nname    = \"default\"\ndriver  = \"bridge\"\nsubnets = [\"{subnet}\"]\n"
        )
    });
    Ok(format!(
        "# heddle.toml(5) describes every key. Docker's swarm has the ports 4789 and 7946.\n\n\
         [host]\n\
         docker      = \"/run/docker/plugins/heddle.sock\"\n\
         swarm       = \"/run/docker.sock\"\n\
         swarm_setup = true\n\
         last_drop_is_policy = true\n\n\
         [cluster]\n\
         port = 7950\n\
         {network_toml}{UNDERLAY_TOML}"
    ))
}

/// Adds the underlay's `device` to the text of a configuration file, unless that names it already.
fn name_underlay(text: String, device: &str) -> Result<String, Failure> {
    const HEADER: &str = "\n[underlay]\n";
    let line = format!("device     = {}", serde_json::Value::from(device));
    let text = match Configuration::parse(&text, CONFIG_PATH)?.underlay {
        Some(underlay) if underlay.device == device => return Ok(text),
        Some(underlay) if underlay.named_device().is_none() && text.contains(HEADER) => text,
        Some(_) => {
            let message = format!("{CONFIG_PATH} has another [underlay]; set {line} there");
            return Err(Failure::wrong(message));
        }
        None => text + UNDERLAY_TOML,
    };
    Ok(text.replacen(HEADER, &format!("{HEADER}{line}\n"), 1))
}

/// The first candidate subnet that overlaps no route. The candidates avoid the start of 10.0.0.0/8,
/// where swarms and clusters allocate, and Docker's range from 172.17.0.0 to 192.168.255.255.
fn free_subnet(routes: &[IpNet]) -> Option<IpNet> {
    let candidates = (240..=254).map(|second| [10, second, 0, 0]).chain([[172, 16, 0, 0]]);
    let mut subnets = candidates.map(|first| IpNet::new_assert(first.into(), 16));
    subnets
        .find(|subnet| !routes.iter().any(|route| route.contains(subnet) || subnet.contains(route)))
}

fn file_error(path: &Path) -> impl FnOnce(io::Error) -> Failure {
    move |error| Failure::of_file(path, error)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_default_subnet_avoids_the_routes_of_the_host() {
        let subnet_for = |routes: &[&str]| {
            let routes: Vec<_> = routes.iter().map(|route| route.parse().unwrap()).collect();
            free_subnet(&routes).map(|subnet| subnet.to_string())
        };
        assert_eq!(subnet_for(&["10.240.7.0/24"]).as_deref(), Some("10.241.0.0/16"));
        assert_eq!(subnet_for(&["10.0.0.0/8"]).as_deref(), Some("172.16.0.0/16"));
        assert_eq!(subnet_for(&["10.0.0.0/8", "172.16.0.0/12"]), None);
    }
}
