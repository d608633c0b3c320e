//! MAC address translation on a parent, with the effect of ipvlan's L2 mode: on the wire, endpoints
//! have the parent's address. Two tc programs do it (`dataplane/xdp/ipvlan.c`), and stay when heddle exits.

use std::collections::HashSet;
use std::net::IpAddr;
use std::os::fd::{AsFd, AsRawFd};

use aya::include_bytes_aligned;
use aya_obj::Object;
use rustix::io::Errno;
use thiserror::Error;
use zerocopy::{Immutable, IntoBytes};

use super::netlink::{self, Link, Netlink};
use crate::bpf::{self, Instruction, ProgramType};
use crate::ids::MacAddr;
use crate::wire::vlan::Vid;

static OBJECT: &[u8] = include_bytes_aligned!("../../xdp/ipvlan.o");

/// An endpoint or a gateway whose MAC address is translated.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Station {
    /// The tag of its frames on the wire.
    pub vlan: Option<Vid>,
    /// Its own MAC address.
    pub mac: MacAddr,
    /// The IP addresses by which incoming frames are recognised as its own.
    pub addresses: Vec<IpAddr>,
}

/// Why a parent does not translate.
#[derive(Debug, Error)]
pub enum Error {
    /// The embedded object cannot be read.
    #[error("the ipvlan programs are damaged: {0}")]
    Object(String),
    /// The kernel refused a program or its map.
    #[error("the kernel refuses the ipvlan programs: {0}")]
    Refused(#[from] Errno),
    /// The kernel lacks `clsact` or `cls_bpf`, or the device is gone.
    #[error(transparent)]
    Netlink(#[from] netlink::Error),
}

#[derive(IntoBytes, Immutable)]
#[repr(C)]
struct Key {
    vlan: u16,
    address_length: u16,
    address: [u8; 16],
}

/// Translates the addresses of these stations on `parent`, in place of those of an earlier call with
/// the same `handle`. [`Netlink::remove_classifiers`] ends it.
///
/// # Errors
/// [`enum@Error`].
pub fn attach(
    netlink: &mut Netlink,
    parent: &Link,
    handle: u32,
    stations: &[Station],
) -> Result<(), Error> {
    let entries: Vec<_> = stations.iter().flat_map(|own| own.entries(parent.mac)).collect();
    let map = bpf::hash_map(&entries)?;
    let mut object = Object::parse(OBJECT).map_err(|error| Error::Object(error.to_string()))?;
    let maps = std::mem::take(&mut object.maps);
    let descriptors = maps.iter().map(|(name, own)| (name.as_str(), map.as_raw_fd(), own));
    let relocated = object.relocate_maps(descriptors, &HashSet::new());
    relocated.map_err(|error| Error::Object(error.to_string()))?;
    for (is_ingress, name) in [(false, "heddle_to_lan"), (true, "heddle_from_lan")] {
        let function = object.functions.values().find(|function| function.name == name);
        let function = function.ok_or_else(|| Error::Object(name.to_owned()))?;
        let code: Vec<_> = function.instructions.iter().map(Instruction::from).collect();
        let program = bpf::load(ProgramType::Classifier, name, &code)?;
        netlink.set_last_classifier((parent.index, is_ingress), handle, program.as_fd(), name)?;
    }
    Ok(())
}

impl Station {
    fn entries(&self, parent: MacAddr) -> impl Iterator<Item = (Key, [u8; 6])> {
        let inbound = self.addresses.iter().map(|address| match address {
            IpAddr::V4(address) => (self.key(address.octets()), self.mac.0),
            IpAddr::V6(address) => (self.key(address.octets()), self.mac.0),
        });
        inbound.chain([(self.key(self.mac.0), parent.0)])
    }

    fn key<const N: usize>(&self, bytes: [u8; N]) -> Key {
        let mut address = [0; 16];
        address[..N].copy_from_slice(&bytes);
        let address_length = u16::try_from(N).unwrap_or_default();
        Key { vlan: self.vlan.map_or(0, Vid::number), address_length, address }
    }
}
