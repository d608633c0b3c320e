//! The part of `heddle setup` that makes heddle a network driver of Podman.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;
use std::process::Command;

use config::Firewall;
use plugins::cni::netavark::NETWORK_DIRECTORY;
use plugins::cni::netavark::drop_in::{self, PATH as DROP_IN_FILE, PLUGIN_DIRECTORY};

use super::install::remove_file;
use super::{Failure, print};

const PLUGIN_LINK: &str = "/etc/heddle/netavark/heddle";
/// The oldest supported Podman version: older ones cannot parse `{ append = true }` in the drop-in
/// file.
const MIN_VERSION: (u32, u32) = (4, 8);

/// Writes Podman's drop-in file and links the plugin to `program`, if Podman is installed.
pub(super) fn run(program: &Path, firewall: Firewall) -> Result<(), Failure> {
    let Ok(output) = Command::new("podman").arg("--version").output() else { return Ok(()) };
    if parse_version(&String::from_utf8_lossy(&output.stdout)) < Some(MIN_VERSION) {
        let (major, minor) = MIN_VERSION;
        return print(format!("Podman is not configured: heddle needs {major}.{minor} or later"));
    }
    link_plugin(program)?;
    let text = drop_in::text(firewall);
    // Creates Podman's network directory now, so that the daemon can watch it as soon as it starts.
    fs::create_dir_all(NETWORK_DIRECTORY)
        .map_err(|error| Failure::of_file(Path::new(NETWORK_DIRECTORY), error))?;
    let path = Path::new(DROP_IN_FILE);
    let mkdir_result = path.parent().map_or(Ok(()), fs::create_dir_all);
    mkdir_result.and_then(|()| fs::write(path, text)).map_err(|e| Failure::of_file(path, e))?;
    print(format!("wrote {DROP_IN_FILE}; Podman has the driver heddle"))
}

/// Links the plugin to `program` if the link's target has been removed, as with an installation.
pub(super) fn repair_link(program: &Path) -> Result<(), Failure> {
    let link = Path::new(PLUGIN_LINK);
    if link.is_symlink() && !link.exists() { link_plugin(program) } else { Ok(()) }
}

/// Removes the drop-in file and the link.
pub(super) fn remove() -> Result<(), Failure> {
    remove_file(Path::new(DROP_IN_FILE))?;
    remove_file(Path::new(PLUGIN_LINK))?;
    // This fails for a directory that is missing or has other files.
    _ = fs::remove_dir(PLUGIN_DIRECTORY);
    Ok(())
}

fn link_plugin(program: &Path) -> Result<(), Failure> {
    let link = Path::new(PLUGIN_LINK);
    fs::create_dir_all(PLUGIN_DIRECTORY)
        .and_then(|()| if link.is_symlink() { fs::remove_file(link) } else { Ok(()) })
        .and_then(|()| symlink(program, link))
        .map_err(|error| Failure::of_file(link, error))
}

/// The major and minor version in a text such as `podman version 5.4.2`.
fn parse_version(text: &str) -> Option<(u32, u32)> {
    let mut numbers = text.split_whitespace().last()?.split('.');
    Some((numbers.next()?.parse().ok()?, numbers.next()?.parse().ok()?))
}
