//! Validation of networks that share a parent device: conflicting VLANs and I/O backends.

use std::collections::BTreeMap;

use dataplane::wire::vlan::Vid;

use super::parent_macs::ParentMacs;
use crate::device::Io;
use crate::document::report::Problem;
use crate::network::Network;
use crate::network::parent::{Lan, Parent};

/// The usage of each parent, by device name.
#[derive(Debug, Clone, Default)]
pub(crate) struct Parents(BTreeMap<String, ParentUsage>);

/// Which networks use one parent, and for what.
#[derive(Debug, Clone, Default)]
struct ParentUsage {
    /// The name of one network on this parent, for error messages.
    user: String,
    /// The explicit I/O backend, and the network that sets it.
    io: Option<(Io, String)>,
    macs: ParentMacs,
    /// The network that owns the untagged frames.
    untagged: Option<String>,
    /// The native VLAN, and the trunk that sets it.
    native: Option<(Vid, String)>,
    /// The network that owns each VLAN, not counting trunks.
    vlans: BTreeMap<Vid, String>,
}

impl Parents {
    /// A network that the device is the parent of, if there is one.
    pub(crate) fn network_on(&self, device: &str) -> Option<&str> {
        self.0.get(device).map(|usage| &*usage.user)
    }

    /// Checks a network against the others on its parent. The error's path is relative to the
    /// network.
    pub(crate) fn network_conflict(&self, network: &Network, parent: &Parent) -> Option<Problem> {
        let unused = ParentUsage::default();
        let usage = self.0.get(&parent.device).unwrap_or(&unused);
        let (device, io) = (&parent.device, parent.io);
        let conflict = |key: &str, found: String, expected: String| {
            super::problems::conflict(key, found, expected, "")
        };
        if let Some((other, network)) = &usage.io
            && ![Io::Auto, *other].contains(&io)
        {
            let expected = format!("`{other}`, which network `{network}` sets for {device}");
            return Some(conflict("io", format!("`{io}`"), expected));
        }
        let mac_conflict = usage.macs.network_conflict(network, parent, usage.af_xdp_network());
        if mac_conflict.is_some() {
            return mac_conflict;
        }
        match &parent.lan {
            Lan::Untagged => {
                let expected = usage.untagged_conflict(device)?;
                Some(conflict("parent", format!("`{device}`"), expected))
            }
            Lan::Vlan(vid) => {
                let expected = usage.vlan_conflict(*vid, device)?;
                Some(conflict("vlan", vid.to_string(), expected))
            }
            Lan::Trunk(trunk) => {
                let native = trunk.native?;
                let expected = usage.native_conflict(native, device)?;
                Some(conflict("native", native.to_string(), expected))
            }
        }
    }

    /// Checks a new port of a network with this parent. The error's path is relative to the port.
    pub(crate) fn port_conflict(&self, network: &Network, parent: &Parent) -> Option<Problem> {
        let usage = self.0.get(&parent.device)?;
        usage.af_xdp_network()?;
        usage.macs.port_conflict(network, &parent.device)
    }

    pub(crate) fn insert_port(&mut self, parent: &Parent) {
        if let Some(usage) = self.0.get_mut(&parent.device) {
            usage.macs.insert_port();
        }
    }

    pub(crate) fn remove_port(&mut self, parent: &Parent) {
        if let Some(usage) = self.0.get_mut(&parent.device) {
            usage.macs.remove_port();
        }
    }

    pub(crate) fn insert_network(&mut self, network: &Network, parent: &Parent) {
        let usage = self.0.entry(parent.device.clone()).or_default();
        let name = || network.name.clone();
        usage.user = name();
        usage.macs.insert_network(network);
        if parent.io != Io::Auto {
            usage.io.get_or_insert_with(|| (parent.io, name()));
        }
        match &parent.lan {
            Lan::Untagged => usage.untagged = Some(name()),
            Lan::Vlan(vid) => _ = usage.vlans.insert(*vid, name()),
            Lan::Trunk(trunk) => {
                if let Some(native) = trunk.native {
                    usage.native.get_or_insert_with(|| (native, name()));
                }
            }
        }
    }
}

impl ParentUsage {
    /// The network that selects AF_XDP for the device, if any.
    fn af_xdp_network(&self) -> Option<&str> {
        let (_, network) = self.io.as_ref().filter(|(io, _)| *io == Io::AfXdp)?;
        Some(network)
    }

    /// The "expected" text of the error if the untagged frames are already in use.
    fn untagged_conflict(&self, device: &str) -> Option<String> {
        if let Some(network) = &self.untagged {
            let reason = format!("whose untagged frames belong to network `{network}`");
            return Some(format!("a parent other than {device}, {reason}"));
        }
        let (native, trunk) = self.native.as_ref()?;
        let network = self.vlans.get(native)?;
        let reason =
            format!("whose native VLAN {native} (set by `{trunk}`) belongs to network `{network}`");
        Some(format!("a parent other than {device}, {reason}"))
    }

    /// The "expected" text of the error if the VLAN is already in use.
    fn vlan_conflict(&self, vid: Vid, device: &str) -> Option<String> {
        if let Some(network) = self.vlans.get(&vid) {
            return Some(format!("a VLAN of {device} not used by network `{network}`"));
        }
        let (native, trunk) = self.native.as_ref()?;
        let network = self.untagged.as_ref().filter(|_| *native == vid)?;
        let reason = format!("which belongs to network `{network}`");
        Some(format!("a VLAN of {device} other than the native one (set by `{trunk}`), {reason}"))
    }

    /// The "expected" text of the error if a trunk can't have this native VLAN.
    fn native_conflict(&self, vid: Vid, device: &str) -> Option<String> {
        if let Some((native, trunk)) = self.native.as_ref().filter(|(native, _)| *native != vid) {
            return Some(format!("{native}, the native VLAN of {device} set by network `{trunk}`"));
        }
        let (untagged, tagged) = (self.untagged.as_ref()?, self.vlans.get(&vid)?);
        let reason =
            format!("since the untagged frames of {device} belong to network `{untagged}`");
        Some(format!("a VLAN not used by network `{tagged}`, {reason}"))
    }
}
