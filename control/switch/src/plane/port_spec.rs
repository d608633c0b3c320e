//! A port's desired state: the kind of device and its I/O settings.
//!
//! The `Debug` output is compared across versions at a hot restart to detect changed ports. If it
//! differs, the new process configures the device again.

use std::path::PathBuf;

use config::{Io, Transport};
use dataplane::device::netns::{self, Identity};
use dataplane::ids::Mtu;
use model::device_location::DeviceLocation;

use super::device::Wanted;
use super::frame_match::{FrameMatch, MacSet, Tunnels};
use super::mtu_mismatch::MtuMismatch;

/// Path of the calling thread's network namespace.
const OWN_NETNS: &str = "/proc/thread-self/ns/net";

/// The desired device and I/O settings of a port.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum PortSpec {
    /// A TAP in this namespace.
    Tap(PathBuf, Wanted),
    /// A TAP that a container engine moves, to this namespace if that is known; or one end of a veth, whose other end is
    /// driven so.
    Handover(Option<PathBuf>, Wanted, Option<Io>),
    /// A veth into this namespace, whose other end is driven so.
    Veth(PathBuf, Wanted, Io),
    /// A device that there is.
    Existing {
        /// Where, if not in heddle's namespace.
        netns: Option<PathBuf>,
        /// Its name.
        name: String,
        /// How it is driven.
        io: Io,
        /// What it is to carry.
        mtu: Mtu,
    },
    /// A device that the host uses as well, in heddle's namespace.
    Parent {
        /// Its name.
        name: String,
        /// How it is driven.
        io: Io,
        /// Whose frames are heddle's.
        stations: MacSet,
        /// What it is to carry.
        mtu: Mtu,
        /// Whether an endpoint behind it can have its flows offloaded.
        has_veths: bool,
    },
    /// The way to other hosts, by a device that the host uses as well, in heddle's namespace.
    Underlay {
        /// Its name.
        name: String,
        /// How it is driven.
        io: Transport,
        /// What comes and goes by it.
        tunnels: Tunnels,
        /// What its networks need, if there are any.
        load: Option<Load>,
    },
    /// Nothing of the kernel's.
    Memory,
}

/// What the networks of an underlay need.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Load {
    /// For packets of those with the largest MTU, in their outer headers.
    pub mtu: Mtu,
    /// What these are called.
    pub networks: String,
}

impl PortSpec {
    /// Where the device of it is, if heddle makes one.
    pub(super) fn site(&self) -> Option<DeviceLocation> {
        match self {
            Self::Tap(netns, wanted) | Self::Veth(netns, wanted, _) => Some(DeviceLocation {
                netns: netns.clone(),
                name: wanted.name.clone(),
                alias: wanted.alias.clone(),
            }),
            Self::Handover(..)
            | Self::Existing { .. }
            | Self::Parent { .. }
            | Self::Underlay { .. }
            | Self::Memory => None,
        }
    }

    /// Whether a device that was opened for this can't follow the other wish as it is.
    pub(super) fn is_driven_otherwise_than(&self, other: &Self) -> bool {
        match (self, other) {
            (
                Self::Parent { io: old, stations: before, .. },
                Self::Parent { io: new, stations: after, .. },
            ) => old != new || before.is_some() != after.is_some(),
            (
                Self::Underlay { name, io, tunnels: before, .. },
                Self::Underlay { name: new_name, io: new_io, tunnels: after, .. },
            ) => {
                (name, io, before.address, before.port)
                    != (new_name, new_io, after.address, after.port)
            }
            _ => false,
        }
    }

    /// The name of a device that heddle has not made: what has it now is what is meant.
    pub(super) fn finds(&self) -> Option<&str> {
        match self {
            Self::Existing { name, .. }
            | Self::Parent { name, .. }
            | Self::Underlay { name, .. } => Some(name),
            Self::Tap(..) | Self::Handover(..) | Self::Veth(..) | Self::Memory => None,
        }
    }

    /// What a device of this MTU is too small for, of those that heddle has not made; others are
    /// given their MTU.
    pub(super) fn exceeds(&self, device: u32) -> Option<MtuMismatch> {
        match self {
            Self::Existing { mtu, .. } | Self::Parent { mtu, .. } => {
                MtuMismatch::check(device, *mtu)
            }
            Self::Underlay { load, .. } => {
                let load = load.as_ref()?;
                let narrow = MtuMismatch::check(device, load.mtu)?;
                Some(MtuMismatch { overlays: Some(load.networks.clone()), ..narrow })
            }
            Self::Tap(..) | Self::Handover(..) | Self::Veth(..) | Self::Memory => None,
        }
    }

    /// What its queues belong to, for another heddle that may go on with them; nothing without a device.
    pub(super) fn place(&self) -> Option<String> {
        Some(match self {
            Self::Tap(netns, Wanted { name, alias, .. }) => {
                format!("tap {name} {alias} {}", netns.display())
            }
            Self::Handover(_, Wanted { alias, .. }, io) => format!("handover {alias} {io:?}"),
            Self::Veth(netns, Wanted { name, alias, .. }, io) => {
                format!("veth {io:?} {name} {alias} {}", netns.display())
            }
            Self::Existing { netns, name, io, .. } => format!("device {io:?} {name} {netns:?}"),
            Self::Parent { name, io, .. } => format!("parent {io:?} {name}"),
            Self::Underlay { name, io, tunnels: Tunnels { address, port, .. }, .. } => {
                format!("underlay {io:?} {name} {address} {port}")
            }
            Self::Memory => return None,
        })
    }

    /// What is heddle's of its device, where that is driven by sockets.
    pub(super) fn frame_match(&self) -> Option<FrameMatch<'_>> {
        match self {
            Self::Veth(_, _, io) | Self::Handover(_, _, Some(io)) | Self::Existing { io, .. } => {
                Some(FrameMatch::All(*io))
            }
            Self::Parent { io, stations, has_veths, .. } => {
                Some(FrameMatch::Macs { io: *io, macs: stations, has_veths: *has_veths })
            }
            Self::Underlay { io, tunnels, .. } => Some(FrameMatch::Tunnels(*io, tunnels)),
            Self::Tap(..) | Self::Handover(_, _, None) | Self::Memory => None,
        }
    }

    /// The namespace that the device is to be in, if that is there.
    pub(super) fn netns(&self) -> Option<Identity> {
        match self {
            Self::Tap(path, _)
            | Self::Veth(path, ..)
            | Self::Existing { netns: Some(path), .. } => netns::identity_of(path).ok(),
            Self::Handover(..)
            | Self::Existing { netns: None, .. }
            | Self::Parent { .. }
            | Self::Underlay { .. } => netns::identity_of(OWN_NETNS).ok(),
            Self::Memory => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use dataplane::ids::Vni;

    use super::*;

    #[test]
    fn a_parent_is_opened_anew_only_when_it_must_be() {
        let spec = |io, stations| {
            let (name, mtu) = ("eth1".to_owned(), Mtu::ETHERNET);
            PortSpec::Parent { name, io, stations, mtu, has_veths: false }
        };
        let some = |number| Some(BTreeSet::from([dataplane::ids::MacAddr::from_u64(number)]));
        let before = spec(Io::Auto, some(1));
        assert!(!before.is_driven_otherwise_than(&spec(Io::Auto, some(2))), "rules change");
        assert!(before.is_driven_otherwise_than(&spec(Io::AfPacket, some(1))));
        assert!(before.is_driven_otherwise_than(&spec(Io::Auto, None)), "a trunk came");
        assert!(spec(Io::Auto, None).is_driven_otherwise_than(&before), "and went");
        assert!(!PortSpec::Memory.is_driven_otherwise_than(&PortSpec::Memory));
    }

    #[test]
    fn an_underlay_follows_its_networks_and_is_opened_anew_for_another_address() {
        let spec = |io, number: u8, vni| PortSpec::Underlay {
            name: "eth0".to_owned(),
            io,
            tunnels: Tunnels {
                address: [192, 0, 2, number].into(),
                other: None,
                port: 4789,
                sealed: false,
                vnis: Vni::new(vni).into_iter().collect(),
                published: BTreeSet::new(),
                direct_return: false,
            },
            load: None,
        };
        let before = spec(Transport::AfXdp, 11, 67);
        assert!(!before.is_driven_otherwise_than(&spec(Transport::AfXdp, 11, 257)));
        assert!(before.is_driven_otherwise_than(&spec(Transport::AfXdp, 12, 67)));
        assert!(before.is_driven_otherwise_than(&spec(Transport::Udp, 11, 67)));
    }
}
