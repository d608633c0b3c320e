//! Validation of networks that share a parent device: conflicting VLANs and I/O backends.

use std::collections::BTreeMap;

use dataplane::wire::vlan::Vid;

use super::parent_macs::ParentMacs;
use crate::device::Io;
use crate::document::report::Problem;
use crate::network::Network;
use crate::network::parent::{Lan, Parent};

/// By device.
#[derive(Debug, Clone, Default)]
pub(crate) struct Parents(BTreeMap<String, ParentUsage>);

/// Which networks use one parent, and for what.
#[derive(Debug, Clone, Default)]
struct ParentUsage {
    /// Any of them.
    user: String,
    /// The one that says how the device is driven.
    io: Option<(Io, String)>,
    stations: ParentMacs,
    /// The one of frames without a VLAN.
    untagged: Option<String>,
    /// A trunk that says which VLAN is native.
    native: Option<(Vid, String)>,
    /// The one of each VLAN, trunks left out.
    vlans: BTreeMap<Vid, String>,
}

impl Parents {
    /// A network that the device is the parent of, if there is one.
    pub(crate) fn user(&self, device: &str) -> Option<&str> {
        self.0.get(device).map(|taken| &*taken.user)
    }

    /// What keeps a network from having this parent, with a path that starts at the network.
    pub(crate) fn clash(&self, network: &Network, parent: &Parent) -> Option<Problem> {
        let nothing = ParentUsage::default();
        let taken = self.0.get(&parent.device).unwrap_or(&nothing);
        let (device, io) = (&parent.device, parent.io);
        let conflict = |key: &str, found: String, expected: String| {
            super::problems::conflict(key, found, expected, "")
        };
        if let Some((other, network)) = &taken.io
            && ![Io::Auto, *other].contains(&io)
        {
            let expected = format!("`{other}`, which network `{network}` sets for {device}");
            return Some(conflict("io", format!("`{io}`"), expected));
        }
        let stations = taken.stations.clash(network, parent, taken.by_af_xdp());
        if stations.is_some() {
            return stations;
        }
        match &parent.lan {
            Lan::Untagged => {
                let expected = taken.clash_of_untagged(device)?;
                Some(conflict("parent", format!("`{device}`"), expected))
            }
            Lan::Vlan(vid) => {
                let expected = taken.clash_of_vlan(*vid, device)?;
                Some(conflict("vlan", vid.to_string(), expected))
            }
            Lan::Trunk(trunk) => {
                let native = trunk.native?;
                let expected = taken.clash_of_native(native, device)?;
                Some(conflict("native", native.to_string(), expected))
            }
        }
    }

    /// What keeps a port from being in a network with this parent, with a path that starts at the
    /// port.
    pub(crate) fn clash_of_port(&self, network: &Network, parent: &Parent) -> Option<Problem> {
        let taken = self.0.get(&parent.device)?;
        taken.by_af_xdp()?;
        taken.stations.clash_of_port(network, &parent.device)
    }

    /// Notes a port that fits.
    pub(crate) fn count_port(&mut self, parent: &Parent) {
        if let Some(taken) = self.0.get_mut(&parent.device) {
            taken.stations.count_port();
        }
    }

    /// Forgets a port that fitted.
    pub(crate) fn forget_port(&mut self, parent: &Parent) {
        if let Some(taken) = self.0.get_mut(&parent.device) {
            taken.stations.forget_port();
        }
    }

    /// Notes what a network that fits takes.
    pub(crate) fn count(&mut self, network: &Network, parent: &Parent) {
        let taken = self.0.entry(parent.device.clone()).or_default();
        let name = || network.name.clone();
        taken.user = name();
        taken.stations.count(network);
        if parent.io != Io::Auto {
            taken.io.get_or_insert_with(|| (parent.io, name()));
        }
        match &parent.lan {
            Lan::Untagged => taken.untagged = Some(name()),
            Lan::Vlan(vid) => _ = taken.vlans.insert(*vid, name()),
            Lan::Trunk(trunk) => {
                if let Some(native) = trunk.native {
                    taken.native.get_or_insert_with(|| (native, name()));
                }
            }
        }
    }
}

impl ParentUsage {
    /// The network which says that the device is driven by AF_XDP, if one does.
    fn by_af_xdp(&self) -> Option<&str> {
        let (_, network) = self.io.as_ref().filter(|(io, _)| *io == Io::AfXdp)?;
        Some(network)
    }

    /// What a network of frames without a VLAN should have instead.
    fn clash_of_untagged(&self, device: &str) -> Option<String> {
        if let Some(network) = &self.untagged {
            let taken = format!("whose untagged frames belong to network `{network}`");
            return Some(format!("a parent other than {device}, {taken}"));
        }
        let (native, trunk) = self.native.as_ref()?;
        let network = self.vlans.get(native)?;
        let taken =
            format!("whose native VLAN {native} (set by `{trunk}`) belongs to network `{network}`");
        Some(format!("a parent other than {device}, {taken}"))
    }

    /// What a network of one VLAN should have instead.
    fn clash_of_vlan(&self, vid: Vid, device: &str) -> Option<String> {
        if let Some(network) = self.vlans.get(&vid) {
            return Some(format!("a VLAN of {device} not used by network `{network}`"));
        }
        let (native, trunk) = self.native.as_ref()?;
        let network = self.untagged.as_ref().filter(|_| *native == vid)?;
        let taken = format!("which belongs to network `{network}`");
        Some(format!("a VLAN of {device} other than the native one (set by `{trunk}`), {taken}"))
    }

    /// What a trunk with a native VLAN should have instead.
    fn clash_of_native(&self, vid: Vid, device: &str) -> Option<String> {
        if let Some((native, trunk)) = self.native.as_ref().filter(|(native, _)| *native != vid) {
            return Some(format!("{native}, the native VLAN of {device} set by network `{trunk}`"));
        }
        let (untagged, tagged) = (self.untagged.as_ref()?, self.vlans.get(&vid)?);
        let taken = format!("since the untagged frames of {device} belong to network `{untagged}`");
        Some(format!("a VLAN not used by network `{tagged}`, {taken}"))
    }
}
