//! Host setup for egress NAT: enables IP forwarding and installs one nftables table that
//! masquerades (SNAT) traffic from heddle's egress device. Every change is logged.
//!
//! The table is named after the device and belongs to the device's owner: a second heddle in the
//! same network namespace touches neither.

use std::net::IpAddr;
use std::ops::RangeInclusive;
use std::{fs, io};

use config::{Device, OUTSIDE};
use dataplane::device::netlink::Netlink;
use model::Model;
use model::device_location::DeviceLocation;

/// Where the kernel's settings are, those of this process's network namespace.
const SETTINGS: &str = "/proc/sys/net";

/// By which ports the host's kernel masquerades: as those of its own connections (`net.ipv4.ip_local_port_range`), and
/// never as one of those that endpoints have on the underlay.
const PORTS: RangeInclusive<u16> = 32_768..=60_999;

/// The egress NAT rules currently installed on the host.
#[derive(Debug, Default)]
pub struct EgressNat {
    rules: Option<Rules>,
}

/// Packets from these addresses leave as the host's own.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Rules {
    table: String,
    sources: Vec<IpAddr>,
}

impl Rules {
    fn of(model: &Model) -> Option<Self> {
        // Programs of the host need none of it to reach published ports.
        let (network, port) = (model.networks.get(OUTSIDE)?, model.endpoints.get(OUTSIDE)?);
        model.leads_out().then_some(())?;
        let Device::Tap { name, .. } = &port.spec.device else { return None };
        let sources = network.spec.subnets.iter().filter_map(|subnet| subnet.gateway).collect();
        Some(Self { table: name.clone(), sources })
    }
}

impl EgressNat {
    /// Has the host do what the way out needs now, if its device `is_there`. What it refuses is a warning: networks are
    /// as good inside.
    pub fn follow(&mut self, model: &Model, is_there: bool) {
        let rules = Rules::of(model).filter(|_| is_there);
        if rules == self.rules {
            return;
        }
        let table = |rules: &Rules| rules.table.clone();
        if let Some(old) = &self.rules
            && rules.as_ref().map(table) != Some(table(old))
        {
            remove(&old.table);
        }
        self.rules = rules;
        self.renew();
    }

    /// Has the host do it again: others may have flushed its tables and set its settings.
    pub fn renew(&mut self) {
        if let Some(Rules { table, sources }) = &self.rules {
            match Netlink::masquerade(table, sources, &PORTS) {
                Ok(()) => {
                    tracing::info!(table, ?sources, "egress NAT: nftables masquerade table created")
                }
                Err(error) => {
                    tracing::warn!(%error, "egress NAT is unavailable until the next reload")
                }
            }
            for source in sources {
                if let Err(error) = forward(source.is_ipv6()) {
                    tracing::warn!(%error, %source, "egress NAT: cannot enable IP forwarding");
                }
            }
        }
    }

    /// Removes what was made.
    pub fn close(&mut self) {
        if let Some(rules) = self.rules.take() {
            remove(&rules.table);
        }
    }
}

/// Removes the table that an earlier run has left beside its device, unless that is somebody else's by now.
pub fn clear(device: &DeviceLocation) {
    let found = Netlink::open().and_then(|mut netlink| netlink.link(&device.name));
    if found.is_ok_and(|link| link.is_none_or(|link| link.alias.as_ref() == Some(&device.alias))) {
        remove(&device.name);
    }
}

fn remove(table: &str) {
    match Netlink::remove_table(table) {
        Ok(()) => tracing::info!(table, "nftables table removed"),
        Err(error) => tracing::warn!(table, %error, "cannot remove the nftables table"),
    }
}

/// Has the kernel forward packets of an IP version.
fn forward(is_v6: bool) -> io::Result<()> {
    if !is_v6 {
        return set("ipv4/ip_forward", "0", "1");
    }
    if fs::read_to_string(format!("{SETTINGS}/ipv6/conf/all/forwarding"))?.trim() != "0" {
        return Ok(());
    }
    // A router takes no other router's word, unless it is told to: the host would lose its own way out.
    for device in fs::read_dir(format!("{SETTINGS}/ipv6/conf"))? {
        let name = device?.file_name();
        match set(&format!("ipv6/conf/{}/accept_ra", name.to_string_lossy()), "1", "2") {
            // The device has gone meanwhile.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            done => done?,
        }
    }
    set("ipv6/conf/all/forwarding", "0", "1")
}

/// Changes a setting, if it is the one that is to be changed.
fn set(setting: &str, from: &str, to: &str) -> io::Result<()> {
    let path = format!("{SETTINGS}/{setting}");
    if fs::read_to_string(&path)?.trim() == from {
        fs::write(&path, to)?;
        tracing::info!(setting = format!("net/{setting}"), from, to, "egress NAT: sysctl changed");
    }
    Ok(())
}
