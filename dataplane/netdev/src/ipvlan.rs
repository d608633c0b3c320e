//! MAC address translation on a parent device, as in ipvlan's L2 mode: on the wire, endpoints have
//! the parent's MAC address. Two tc programs implement it (`dataplane/xdp/ipvlan.c`), and stay
//! attached when heddle exits.

use std::net::IpAddr;

use aya::include_bytes_aligned;
use wire::ids::MacAddr;
use wire::vlan::Vid;
use zerocopy::{Immutable, IntoBytes};

use super::netlink::{Link, Netlink};
pub use super::tc::Error;
use crate::bpf::Object;

static BPF_OBJECT: &[u8] = include_bytes_aligned!("../../xdp/ipvlan.o");

/// An endpoint or a gateway whose MAC address is translated.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct IpvlanEndpoint {
    /// The endpoint's VLAN on the parent device.
    pub vlan: Option<Vid>,
    /// The endpoint's untranslated MAC address.
    pub mac: MacAddr,
    /// The endpoint's IP addresses, by which incoming frames are matched to it.
    pub addresses: Vec<IpAddr>,
}

/// An IP or MAC address in a VLAN. The address is followed by zeroes.
#[derive(IntoBytes, Immutable)]
#[repr(C)]
struct Key {
    vlan: u16,
    address_length: u16,
    address: [u8; 16],
}

/// Attaches the tc programs that translate between the endpoints' MAC addresses and that of
/// `parent`, replacing earlier programs with the same `handle`. [`Netlink::remove_classifiers`]
/// detaches them.
pub fn attach(
    netlink: &mut Netlink,
    parent: &Link,
    handle: u32,
    endpoints: &[IpvlanEndpoint],
) -> Result<(), Error> {
    let entries: Vec<_> =
        endpoints.iter().flat_map(|endpoint| endpoint.map_entries(parent.mac)).collect();
    let object = Object::with_entries(BPF_OBJECT, &entries)?;
    super::tc::attach(netlink, parent.index, handle, &object, ["heddle_to_lan", "heddle_from_lan"])
}

impl IpvlanEndpoint {
    fn map_entries(&self, parent: MacAddr) -> impl Iterator<Item = (Key, [u8; 6])> {
        let ingress_entries = self.addresses.iter().map(|address| match address {
            IpAddr::V4(address) => (self.map_key(address.octets()), self.mac.0),
            IpAddr::V6(address) => (self.map_key(address.octets()), self.mac.0),
        });
        ingress_entries.chain([(self.map_key(self.mac.0), parent.0)])
    }

    fn map_key<const N: usize>(&self, bytes: [u8; N]) -> Key {
        let mut address = [0; 16];
        address[..N].copy_from_slice(&bytes);
        let address_length = u16::try_from(N).unwrap_or_default();
        Key { vlan: self.vlan.map_or(0, Vid::number), address_length, address }
    }
}

#[cfg(test)]
wire::c_header! {
    "ipvlan_map.h";
    struct key = Key { vlan, address_length, address: [u32; 4] }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::TempNetns;

    /// Also checks that the loader skips the BPF object's `.rodata` section instead of creating a
    /// map for it.
    #[test]
    fn ipvlan_tc_programs_load_and_attach() {
        crate::require_root!();
        let namespace = TempNetns::create();
        let mut netlink = namespace.run(Netlink::open).unwrap();
        netlink.add_veth_pair();
        let parent = netlink.expect_link("a0");
        let addresses = vec![[192, 0, 2, 67].into()];
        let endpoint = IpvlanEndpoint { vlan: None, mac: MacAddr([2, 0, 0, 0, 0, 67]), addresses };
        attach(&mut netlink, &parent, 2, &[endpoint]).unwrap();
    }
}
