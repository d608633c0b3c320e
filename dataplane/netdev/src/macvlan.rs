//! Forwards frames between heddle's endpoints and the host's macvlan devices that share a parent device. Two tc programs
//! implement it (`dataplane/xdp/macvlan.c`), and stay attached when heddle exits.

use aya::include_bytes_aligned;
use wire::ids::MacAddr;
use zerocopy::{Immutable, IntoBytes};

use super::netlink::Netlink;
pub use super::tc::Error;
use crate::bpf::Object;

/// The maximum number of macvlan devices per parent that receive the endpoints' multicast.
pub const MAX_DEVICES: u16 = 64;

static BPF_OBJECT: &[u8] = include_bytes_aligned!("../../xdp/macvlan.o");

/// The BPF map value that marks a MAC address as one of heddle's. Other entries hold a macvlan device's index.
const HEDDLE_MAC_MARK: u32 = 0;

#[derive(IntoBytes, Immutable)]
#[repr(C)]
struct Key {
    mac: [u8; 6],
    device_list_position: u16,
}

/// Attaches tc programs to a parent device that forward frames between heddle's `macs` and the macvlan `devices` (index and MAC). They
/// replace earlier programs with the same `handle`. [`Netlink::remove_classifiers`] detaches them.
pub fn attach(
    netlink: &mut Netlink,
    parent: u32,
    handle: u32,
    macs: &[MacAddr],
    devices: &[(u32, MacAddr)],
) -> Result<(), Error> {
    let mac_key = |mac: &MacAddr| Key { mac: mac.0, device_list_position: 0 };
    let list_key = |device_list_position| Key { mac: [0; 6], device_list_position };
    let mut entries: Vec<_> = macs.iter().map(|mac| (mac_key(mac), HEDDLE_MAC_MARK)).collect();
    entries.extend(devices.iter().map(|(index, mac)| (mac_key(mac), *index)));
    entries.extend((1..=MAX_DEVICES).map(list_key).zip(devices.iter().map(|(index, _)| *index)));
    let object = Object::with_entries(BPF_OBJECT, &entries)?;
    super::tc::attach(netlink, parent, handle, &object, ["heddle_macvlan", "heddle_no_echo"])
}
