//! Devices that heddle does not create: an endpoint's existing device, a parent, and the underlay.

use std::path::PathBuf;

use config::{Io, Transport};
use dataplane::ids::Mtu;
use netdev::netns::{Identity, Netns, identity_of};

use super::device::{DeviceError, open_netlink};
use super::frame_match::{FrameMatch, MacSet, Tunnels};
use super::io_backend::IoBackendError;
use super::mtu_mismatch::MtuMismatch;
use super::port::{Device, PortQueues};
use super::port_error::PortError;
use super::port_spec::{DeviceKind, current_netns};
use super::private_netns::{PortResources, PortResourcesError};
use crate::stable_text::StableText;

/// A device that is found by its name. `mtu` is the MTU that its networks need, and
/// `prefers_offload` is as in [`FrameMatch`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum HostDevice {
    /// An endpoint's device, in `netns` or else in the host's namespace. `is_lan` is the port's
    /// key `lan`.
    Existing {
        netns: Option<PathBuf>,
        name: String,
        io: Io,
        mtu: Mtu,
        is_lan: bool,
        prefers_offload: bool,
    },
    /// The parent of networks, shared with the host.
    Parent { name: String, io: Io, macs: MacSet, mtu: Mtu, prefers_offload: bool },
    /// The device that carries the tunnels, shared with the host.
    Underlay { name: String, io: Transport, tunnels: Tunnels, required_mtu: Option<RequiredMtu> },
}

/// The underlay MTU that the overlay networks need, including outer headers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct RequiredMtu {
    pub mtu: Mtu,
    /// The names of the networks with the largest MTU.
    pub networks: String,
}

impl HostDevice {
    pub(super) fn name(&self) -> &str {
        let (Self::Existing { name, .. } | Self::Parent { name, .. } | Self::Underlay { name, .. }) =
            self;
        name
    }

    pub(super) fn is_lan(&self) -> bool {
        matches!(self, Self::Existing { is_lan: true, .. })
    }

    pub(super) fn matched_frames(&self) -> FrameMatch<'_> {
        match self {
            Self::Existing { io, prefers_offload, .. } => {
                FrameMatch::All { io: *io, prefers_offload: *prefers_offload }
            }
            Self::Parent { io, macs, prefers_offload, .. } => {
                FrameMatch::Macs { io: *io, macs, prefers_offload: *prefers_offload }
            }
            Self::Underlay { io, tunnels, .. } => FrameMatch::Tunnels(*io, tunnels),
        }
    }

    pub(super) fn mtu_mismatch(&self, device_mtu: u32) -> Option<MtuMismatch> {
        match self {
            Self::Existing { mtu, .. } | Self::Parent { mtu, .. } => {
                MtuMismatch::check(device_mtu, *mtu)
            }
            Self::Underlay { required_mtu, .. } => {
                let RequiredMtu { mtu, networks } = required_mtu.as_ref()?;
                let mismatch = MtuMismatch::check(device_mtu, *mtu)?;
                Some(MtuMismatch { overlays: Some(networks.clone()), ..mismatch })
            }
        }
    }

    pub(super) fn needs_reopening(&self, other: &Self) -> bool {
        match (self, other) {
            (
                Self::Parent { io: old, macs: before, .. },
                Self::Parent { io: new, macs: after, .. },
            ) => old != new || before.is_some() != after.is_some(),
            // The queue key has the device's name, the I/O mode and the sockets' settings.
            (Self::Underlay { .. }, Self::Underlay { .. }) => self.queue_key() != other.queue_key(),
            _ => self.is_lan() != other.is_lan(),
        }
    }

    /// The path of the device's network namespace; `None` for the host's.
    pub(super) fn netns_path(&self) -> Option<&PathBuf> {
        if let Self::Existing { netns, .. } = self { netns.as_ref() } else { None }
    }
}

impl DeviceKind for HostDevice {
    fn open(&self, queues: PortQueues<'_>) -> Result<Device, PortError> {
        if self.name().is_empty() {
            return Err(PortError::NoUnderlayDevice);
        }
        let netns = self.socket_netns(queues.resources()).map_err(IoBackendError::from)?;
        let Some(link) = open_netlink(&netns)?.link(self.name()).map_err(DeviceError::from)? else {
            let name = self.name().to_owned();
            let netns = self.netns_path().cloned();
            return Err(PortError::NoDevice { name, netns });
        };
        if self.is_lan() && !link.is_ethernet {
            return Err(PortError::NotEthernet(link.name));
        }
        if let Self::Underlay { tunnels, .. } = self
            && let Some(missing) = tunnels.missing_address()
        {
            return Err(missing.into());
        }
        let netns_id = netns.identity()?;
        let backend = queues.open_backend(&netns, &link, self.matched_frames())?;
        Ok(Device::Socket { link, netns: netns_id, drive: backend, adopted: false })
    }

    fn netns(&self) -> Option<Identity> {
        self.netns_path().map_or_else(current_netns, |path| identity_of(path).ok())
    }

    fn queue_key(&self) -> Option<String> {
        Some(match self {
            Self::Existing { netns, name, io, .. } => {
                format!("device {} {name} {}", io.text(), netns.text())
            }
            Self::Parent { name, io, .. } => format!("parent {} {name}", io.text()),
            Self::Underlay {
                name,
                io,
                tunnels: Tunnels { address, port, fragments, answers_any_address, .. },
                ..
            } => {
                let suffix = if *fragments { " fragments" } else { "" };
                let any = if *answers_any_address { " any" } else { "" };
                format!("underlay {} {name} {address} {port}{suffix}{any}", io.text())
            }
        })
    }

    fn frame_match(&self) -> Option<FrameMatch<'_>> {
        Some(self.matched_frames())
    }

    fn socket_netns(&self, _: &PortResources) -> Result<Netns, PortResourcesError> {
        Ok(self.netns_path().map_or_else(Netns::current, Netns::open)?)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn parent_is_reopened_only_for_a_new_io_mode_or_mac_policy() {
        let spec = |io, macs| {
            let (name, mtu) = ("eth1".to_owned(), Mtu::ETHERNET);
            HostDevice::Parent { name, io, macs, mtu, prefers_offload: false }
        };
        let mac_set = |number| Some(BTreeSet::from([dataplane::ids::MacAddr::from_u64(number)]));
        let old_spec = spec(Io::Auto, mac_set(1));
        assert!(!old_spec.needs_reopening(&spec(Io::Auto, mac_set(2))), "only XDP rules change");
        assert!(old_spec.needs_reopening(&spec(Io::AfPacket, mac_set(1))));
        assert!(old_spec.needs_reopening(&spec(Io::Auto, None)), "a trunk was added");
        assert!(spec(Io::Auto, None).needs_reopening(&old_spec), "the trunk was removed");
    }

    #[test]
    fn underlay_is_reopened_for_a_new_address_but_not_for_new_vnis() {
        let underlay_spec = |io, number: u8, vni| HostDevice::Underlay {
            name: "eth0".to_owned(),
            io,
            tunnels: Tunnels::for_test(number, vni),
            required_mtu: None,
        };
        let old_spec = underlay_spec(Transport::AfXdp, 11, 67);
        assert!(!old_spec.needs_reopening(&underlay_spec(Transport::AfXdp, 11, 257)));
        assert!(old_spec.needs_reopening(&underlay_spec(Transport::AfXdp, 12, 67)));
        assert!(old_spec.needs_reopening(&underlay_spec(Transport::Udp, 11, 67)));
    }
}
