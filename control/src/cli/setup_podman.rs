//! The part of `heddle setup` that makes heddle a network driver of Podman.

use std::os::unix::fs::symlink;
use std::path::Path;
use std::process::Command;
use std::{env, fs};

use plugins::cni::netavark::NETWORK_DIRECTORY;

use super::{Failure, print};

const DROP_IN_FILE: &str = "/etc/containers/containers.conf.d/50-heddle.conf";
const PLUGIN_DIRECTORY: &str = "/etc/heddle/netavark";
/// The oldest supported Podman version: older ones cannot parse `{ append = true }` in the drop-in
/// file.
const MIN_VERSION: (u32, u32) = (4, 8);

/// Writes Podman's drop-in file and links the plugin, if Podman is installed.
pub(super) fn run() -> Result<(), Failure> {
    let Ok(output) = Command::new("podman").arg("--version").output() else { return Ok(()) };
    if parse_version(&String::from_utf8_lossy(&output.stdout)) < Some(MIN_VERSION) {
        let (major, minor) = MIN_VERSION;
        return print(format!("Podman is not configured: heddle needs {major}.{minor} or later"));
    }
    let link = Path::new(PLUGIN_DIRECTORY).join("heddle");
    fs::create_dir_all(PLUGIN_DIRECTORY)
        .and_then(|()| if link.is_symlink() { fs::remove_file(&link) } else { Ok(()) })
        .and_then(|()| symlink(env::current_exe()?, &link))
        .map_err(|error| Failure::of_file(&link, error))?;
    let text = format!(
        "# Written by `heddle setup`.\n\
         [network]\n\
         netavark_plugin_dirs = [\"{PLUGIN_DIRECTORY}\", {{ append = true }}]\n\
         [engine]\n\
         # Otherwise Podman binds the ports that heddle is to publish.\n\
         enable_port_reservation = false\n"
    );
    // Creates Podman's network directory now, so that the daemon can watch it as soon as it starts.
    fs::create_dir_all(NETWORK_DIRECTORY)
        .map_err(|error| Failure::of_file(Path::new(NETWORK_DIRECTORY), error))?;
    let path = Path::new(DROP_IN_FILE);
    let mkdir_result = path.parent().map_or(Ok(()), fs::create_dir_all);
    mkdir_result.and_then(|()| fs::write(path, text)).map_err(|e| Failure::of_file(path, e))?;
    print(format!("wrote {DROP_IN_FILE}; Podman has the driver heddle"))
}

/// The major and minor version in a text such as `podman version 5.4.2`.
fn parse_version(text: &str) -> Option<(u32, u32)> {
    let mut numbers = text.split_whitespace().last()?.split('.');
    Some((numbers.next()?.parse().ok()?, numbers.next()?.parse().ok()?))
}
