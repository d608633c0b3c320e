//! How a conntrack entry records the host kernel through which its replies must
//! [return](crate::nat::return_path).

use dataplane::ids::MacAddr;

use super::Connection;
use crate::packet::address::Address;
use crate::tables::host::alias;

/// The host kernel that a connection's first packet came from. Replies must return through the same
/// kernel.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Entry {
    /// This host's kernel, forwarding a local endpoint's packet after DNAT.
    Local,
    /// This host's kernel, sending from the gateway's address.
    Gateway,
    /// The kernel of a peer, which this synthetic IPv4 address ([`alias`]) identifies.
    Peer(Address),
}

/// Pseudo MAC addresses that encode an [`Entry`] in a connection's MAC field. Their multicast bit
/// is set, so no endpoint has them.
const LOCAL_PSEUDO_MAC: u64 = 0x0368_6500_0000;
const GATEWAY_PSEUDO_MAC: u64 = LOCAL_PSEUDO_MAC + 1;
const PEER_MAC_PREFIX: u64 = 0x0368_6400_0000;
const HOST_ALIAS_MASK: u64 = 0xff_ffff;

impl Entry {
    /// Decodes a connection's return path; `None` if it has none.
    #[inline]
    pub(crate) fn of(connection: &Connection) -> Option<Self> {
        match connection.mac.to_u64() {
            LOCAL_PSEUDO_MAC => Some(Self::Local),
            GATEWAY_PSEUDO_MAC => Some(Self::Gateway),
            mac if mac & !HOST_ALIAS_MASK == PEER_MAC_PREFIX => {
                let [.., a, b, c] = mac.to_be_bytes();
                Some(Self::Peer(alias(Address::v4([0, a, b, c]), true)))
            }
            _ => None,
        }
    }

    pub(crate) fn to_mac(self) -> MacAddr {
        MacAddr::from_u64(match self {
            Self::Local => LOCAL_PSEUDO_MAC,
            Self::Gateway => GATEWAY_PSEUDO_MAC,
            Self::Peer(alias) => PEER_MAC_PREFIX | alias.to_words()[1] & HOST_ALIAS_MASK,
        })
    }
}
