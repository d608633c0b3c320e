//! The file with which `heddle setup` extends Podman's configuration.
//!
//! Podman binds each published port, and so refuses one that another program has. heddle's proxy
//! therefore listens at another port, to which nftables redirects its clients. Without heddle's
//! nftables rules, the proxy needs the published port itself.

use std::{fs, io};

use config::Firewall;

/// The file's path.
pub const PATH: &str = "/etc/containers/containers.conf.d/50-heddle.conf";
/// The directory in which the file makes netavark look for plugins.
pub const PLUGIN_DIRECTORY: &str = "/etc/heddle/netavark";
/// The lines that turn Podman's port reservation off.
const NO_RESERVATION: &str = "# Otherwise Podman binds the ports that heddle is to publish.\n\
                              enable_port_reservation = false\n";

/// The file's contents for a host with this `outside.firewall`.
pub fn text(firewall: Firewall) -> String {
    let reservation = if firewall == Firewall::Off { NO_RESERVATION } else { "" };
    format!(
        "# Written by `heddle setup`.\n\
         [network]\n\
         netavark_plugin_dirs = [\"{PLUGIN_DIRECTORY}\", {{ append = true }}]\n\
         [engine]\n\
         {reservation}"
    )
}

/// Turns Podman's port reservation on or off in an existing file, as `firewall` requires. Call it
/// only after a handoff has succeeded, since the file has to suit the daemon that stays.
pub fn update(firewall: Firewall) {
    let Ok(old) = fs::read_to_string(PATH) else { return };
    let new = match firewall {
        Firewall::Off if old == text(Firewall::Auto) => text(firewall),
        Firewall::Off => return,
        _ => old.replace(NO_RESERVATION, ""),
    };
    if new == old {
        return;
    }
    match replace(&new) {
        Ok(()) => tracing::info!("updated Podman's port reservation in {PATH}"),
        Err(error) => tracing::warn!(%error, "cannot update {PATH}; run `heddle setup`"),
    }
}

/// Podman never sees a part of the file, and keeps reading it for users other than root.
fn replace(text: &str) -> io::Result<()> {
    let draft = format!("{PATH}.new");
    fs::write(&draft, text)?;
    fs::set_permissions(&draft, fs::metadata(PATH)?.permissions())?;
    fs::rename(draft, PATH)
}
