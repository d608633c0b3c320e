//! Forwards frames between heddle's endpoints and the host's own addresses on a parent device, or
//! on macvlan devices above it. Two tc programs implement it (`dataplane/xdp/macvlan.c`), and stay attached when heddle
//! exits.

mod locations;

use aya::include_bytes_aligned;
use wire::ids::MacAddr;
use wire::vlan::Vid;
use zerocopy::{Immutable, IntoBytes};

use super::netlink::Netlink;
pub use super::tc::Error;
use crate::bpf::{Map, Object};
pub use locations::{Heard, Locations, Side};

/// The maximum number of macvlan devices per parent that receive the endpoints' multicast.
pub const MAX_DEVICES: u16 = 64;

static BPF_OBJECT: &[u8] = include_bytes_aligned!("../../xdp/macvlan.o");

/// The position that stands for the parent itself.
const PARENT_POSITION: u16 = u16::MAX;
/// This plus a VLAN ID, or zero for untagged frames, is the position of a [`HostVlan`].
const VLAN_POSITION: u16 = 0x8000;

/// The MAC addresses that share a parent.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Members {
    /// The parent's index.
    pub parent: u32,
    /// The parent's own address.
    pub parent_mac: MacAddr,
    /// The index and the address of each macvlan device.
    pub devices: Vec<(u32, MacAddr)>,
    /// heddle's addresses that the macvlan devices reach.
    pub endpoints: Vec<MacAddr>,
    /// heddle's addresses that the parent itself reaches too.
    pub guests: Vec<MacAddr>,
    /// Whether further, unknown addresses can be behind heddle.
    pub has_learned: bool,
    /// The VLANs in which the parent itself reaches all of heddle's addresses.
    pub host_vlans: Vec<HostVlan>,
}

/// A VLAN of a parent in which the host is a member.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HostVlan {
    tag: Option<Vid>,
    has_unknown: bool,
}

impl HostVlan {
    /// `tag` is `None` for the untagged frames. With `has_unknown`, addresses that are not listed can
    /// be behind heddle, which then gets the host's frames for those that are not known to be on the
    /// LAN.
    pub const fn new(tag: Option<Vid>, has_unknown: bool) -> Self {
        Self { tag, has_unknown }
    }

    /// Its VLAN ID, or zero for the untagged frames.
    pub fn id(&self) -> u16 {
        self.tag.map_or(0, Vid::number)
    }

    /// Whether it has the untagged frames.
    pub const fn is_untagged(&self) -> bool {
        self.tag.is_none()
    }
}

/// The kinds up to `Learned` are heddle's addresses, and the others are the host's.
#[derive(Clone, Copy, IntoBytes, Immutable)]
#[repr(u16)]
enum Kind {
    Endpoint,
    Guest,
    Learned,
    Device,
    Parent,
    ParentWithoutGuests,
}

#[derive(Clone, Copy, IntoBytes, Immutable)]
#[repr(C)]
struct Owner {
    /// The device whose ingress takes the owner's frames.
    device: u32,
    mac: [u8; 6],
    kind: Kind,
}

/// A MAC address, or a position in the list of devices, counted from 1. The other field is zero.
/// The key of zeroes stands for all unknown addresses.
#[derive(IntoBytes, Immutable)]
#[repr(C)]
struct Key {
    mac: [u8; 6],
    device_list_position: u16,
}

impl Members {
    /// Attaches the tc programs to the parent, in place of earlier programs with the same `handle`.
    /// They learn into `locations`. [`Netlink::remove_classifiers`] detaches them.
    pub fn attach(
        &self,
        netlink: &mut Netlink,
        handle: u32,
        locations: &Locations,
    ) -> Result<(), Error> {
        let on_parent = |mac: &MacAddr, kind| Owner { device: self.parent, mac: mac.0, kind };
        let parent_kind =
            if self.guests.is_empty() { Kind::ParentWithoutGuests } else { Kind::Parent };
        let parent = on_parent(&self.parent_mac, parent_kind);
        let devices = self.devices.iter();
        let devices =
            devices.map(|&(device, mac)| Owner { device, mac: mac.0, kind: Kind::Device });

        let mut owners = vec![parent];
        owners.extend(self.endpoints.iter().map(|mac| on_parent(mac, Kind::Endpoint)));
        owners.extend(self.guests.iter().map(|mac| on_parent(mac, Kind::Guest)));
        owners.extend(devices.clone());
        if self.has_learned {
            owners.push(on_parent(&MacAddr::default(), Kind::Learned));
        }

        let by_mac = |owner: Owner| (Key { mac: owner.mac, device_list_position: 0 }, owner);
        let list_key = |device_list_position| Key { mac: [0; 6], device_list_position };
        let mut entries: Vec<_> = owners.into_iter().map(by_mac).collect();
        entries.extend((1..=MAX_DEVICES).map(list_key).zip(devices));
        entries.push((list_key(PARENT_POSITION), parent));
        entries.extend(self.host_vlans.iter().map(|vlan| {
            let kind = if vlan.has_unknown { Kind::Learned } else { Kind::Endpoint };
            (list_key(VLAN_POSITION + vlan.id()), on_parent(&MacAddr::default(), kind))
        }));
        let object = Object::with_maps(BPF_OBJECT, |name, shape| match name {
            locations::MAP_NAME => locations.map.share(),
            _ => Map::with_entries(name, shape, &entries)?.share(),
        })?;
        super::tc::attach(
            netlink,
            self.parent,
            handle,
            &object,
            ["heddle_macvlan", "heddle_no_echo"],
        )
    }
}

#[cfg(test)]
wire::c_header! {
    "macvlan_map.h";
    const MAX_DEVICES, PARENT_POSITION, VLAN_POSITION;
    const KIND_ENDPOINT = Kind::Endpoint as u16, KIND_GUEST = Kind::Guest as u16,
        KIND_LEARNED = Kind::Learned as u16, KIND_DEVICE = Kind::Device as u16,
        KIND_PARENT = Kind::Parent as u16,
        KIND_PARENT_WITHOUT_GUESTS = Kind::ParentWithoutGuests as u16;
    struct key = Key { mac, device_list_position }
    struct owner = Owner { device, mac, kind: u16 }
}
