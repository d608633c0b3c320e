//! The source MAC addresses of heddle's own frames. Peers accept them without the check of a frame's
//! source, so no endpoint may use them.

use dataplane::ids::MacAddr;

use super::multicast::SNOOPING_MAC;

/// The source MAC address, the same on all hosts, of packets relayed for external clients.
pub const RELAY_MAC: MacAddr = MacAddr([0x02, 0x68, 0x65, 0x64, 0x64, 0x6d]);

/// Whether only heddle sends from an address.
pub(crate) fn contains(mac: MacAddr) -> bool {
    [RELAY_MAC, SNOOPING_MAC].contains(&mac)
}
