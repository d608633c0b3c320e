//! The part of `heddle setup` that makes heddle the pod network of a Kubernetes node.

use std::os::unix::fs::symlink;
use std::path::Path;
use std::process::Command;
use std::{fs, io};

use config::Configuration;
use ipnet::IpNet;
use serde::Deserialize;
use serde_json::{Value, json};

use super::args::CONFIG_PATH;
use super::install::remove_file;
use super::{Failure, print};
use crate::run::cni;

const POD_NETWORK: &str = "pods";
const PLUGIN_PATH: &str = "/opt/cni/bin/heddle";
/// The paths at which cargo and the distribution package install `heddle-cni`, relative to the
/// directory of `heddle`.
const PLUGIN_BINARIES: [&str; 2] = ["heddle-cni", "../lib/cni/heddle"];
/// The upstream path of the plugin for host ports, and Debian's.
const PORTMAP_PATHS: [&str; 2] = ["/opt/cni/bin/portmap", "/usr/lib/cni/portmap"];
/// The first version of CNI in which a runtime sends STATUS.
const STATUS_VERSION: &str = "1.1.0";

#[derive(Debug, clap::Args)]
pub(super) struct PodNetwork {
    /// Become the pod network of a Kubernetes node, with these subnets for the pods of all nodes:
    /// kube-proxy's `clusterCIDR`. It must be the same on every node.
    #[arg(long = "pod-range", value_name = "CIDR", value_delimiter = ',')]
    pub(super) subnets: Vec<IpNet>,
    /// Encrypt the pods' traffic between nodes. It must be the same on every node.
    #[arg(long, requires = "subnets")]
    encrypted: bool,
}

impl PodNetwork {
    /// The `[[network]]` table for the pod network, as TOML; empty if `config` already has that
    /// network, or if none is requested.
    pub(super) fn toml_to_add(&self, config: &Configuration) -> Result<String, Failure> {
        if self.subnets.is_empty() {
            return Ok(String::new());
        }
        for network in &config.networks {
            let name = &network.name;
            let prefixes = network.subnets.iter().map(|net| net.prefix);
            if name == POD_NETWORK {
                let is_same = network.overlay.is_some()
                    && network.is_encrypted() == self.encrypted
                    && prefixes.eq(self.subnets.iter().copied());
                let message =
                    format!("{CONFIG_PATH} has a network `{POD_NETWORK}` with other settings");
                return if is_same { Ok(String::new()) } else { Err(Failure::wrong(message)) };
            }
            if let Some(prefix) = prefixes.into_iter().find(|prefix| self.overlaps(prefix)) {
                let message =
                    format!("the pod range overlaps {prefix} of network `{name}` in {CONFIG_PATH}");
                return Err(Failure::wrong(message));
            }
        }
        Ok(format!(
            "\n[[network]]\nname      = \"{POD_NETWORK}\"\ndriver    = \"overlay\"\nsubnets   = {}\n\
             encrypted = {}\n",
            json!(self.subnets),
            self.encrypted
        ))
    }

    fn overlaps(&self, other: &IpNet) -> bool {
        self.subnets.iter().any(|subnet| subnet.contains(other) || other.contains(subnet))
    }

    /// Installs the CNI plugin, and the configuration list that the daemon passes to the runtime.
    pub(super) fn install(&self, program: &Path) -> Result<(), Failure> {
        if self.subnets.is_empty() {
            return repair_link(program);
        }
        let plugin = Path::new(PLUGIN_PATH);
        link_binary(plugin, program).map_err(|error| Failure::of_file(plugin, error))?;
        let conflist_path = cni::source_conflist_path(Path::new(CONFIG_PATH));
        if !conflist_path.exists() {
            let has_status = portmap_supports(STATUS_VERSION);
            if !has_status {
                print(format!(
                    "the plugin `portmap` is missing or lacks CNI {STATUS_VERSION}, so the node stays Ready while heddle is down; \
                     with a current one, add \"{STATUS_VERSION}\" to `cniVersions` in {}",
                    conflist_path.display()
                ))?;
            }
            let result = fs::write(&conflist_path, format!("{:#}\n", conflist(has_status)));
            result.map_err(|error| Failure::of_file(&conflist_path, error))?;
        }
        print(format!(
            "installed {PLUGIN_PATH}; the node serves pods after `heddle cluster init` or `join`"
        ))?;
        for file in fs::read_dir(cni::CONFIG_DIRECTORY).into_iter().flatten().flatten() {
            let path = file.path();
            let has_extension = |name| path.extension().is_some_and(|found| found == name);
            if file.file_name().as_os_str() < cni::CONFLIST_NAME
                && ["conf", "conflist", "json"].into_iter().any(has_extension)
            {
                print(format!("remove {}, or the runtime keeps using it", path.display()))?;
            }
        }
        Ok(())
    }
}

/// Links the plugin to `program` if the link's target has been removed, as with an installation.
pub(super) fn repair_link(program: &Path) -> Result<(), Failure> {
    let plugin = Path::new(PLUGIN_PATH);
    if !plugin.is_symlink() || plugin.exists() {
        return Ok(());
    }
    link_binary(plugin, program).map_err(|error| Failure::of_file(plugin, error))
}

/// Removes the link to the plugin, and the runtime's configuration list.
pub(super) fn remove() -> Result<(), Failure> {
    let plugin = Path::new(PLUGIN_PATH);
    if plugin.is_symlink() {
        remove_file(plugin)?;
    }
    remove_file(&Path::new(cni::CONFIG_DIRECTORY).join(cni::CONFLIST_NAME))
}

/// containerd 1.6 reads only `cniVersion`, and supports none after 1.0.0. Later runtimes use the
/// highest of `cniVersions`, for all plugins. Host ports use `portmap`, as with flannel: its rules
/// work with kube-proxy's.
fn conflist(has_status: bool) -> Value {
    let versions = ["1.0.0"].into_iter().chain(has_status.then_some(STATUS_VERSION));
    json!({
        "cniVersion": "1.0.0",
        "cniVersions": Vec::from_iter(versions),
        "name": POD_NETWORK,
        "plugins": [
            { "type": "heddle", "driver": "overlay", "capabilities": { "bandwidth": true } },
            { "type": "portmap", "capabilities": { "portMappings": true } },
        ],
    })
}

/// Whether `portmap` is installed, and each copy that a runtime may use supports a version of CNI.
fn portmap_supports(version: &str) -> bool {
    #[derive(Deserialize)]
    #[serde(rename_all = "camelCase")]
    struct Versions {
        supported_versions: Vec<String>,
    }

    let supports = |path: &&str| {
        let output = Command::new(path).env(plugins::cni::COMMAND, "VERSION").output().ok();
        let reply =
            output.and_then(|output| serde_json::from_slice::<Versions>(&output.stdout).ok());
        reply.is_some_and(|reply| reply.supported_versions.iter().any(|known| known == version))
    };
    let mut installed = PORTMAP_PATHS.iter().filter(|path| Path::new(path).exists()).peekable();
    installed.peek().is_some() && installed.all(supports)
}

/// Creates `link` as a symbolic link to `heddle-cni`, which starts faster, or to `heddle` if that
/// is not installed.
fn link_binary(link: &Path, heddle: &Path) -> io::Result<()> {
    let resolve_path = |path| heddle.with_file_name(path).canonicalize().ok();
    let binary =
        PLUGIN_BINARIES.into_iter().find_map(resolve_path).unwrap_or_else(|| heddle.to_owned());
    link.parent().map_or(Ok(()), fs::create_dir_all)?;
    if link != heddle && link.symlink_metadata().is_ok() {
        fs::remove_file(link)?;
    }
    symlink(binary, link)
}
