//! The notices that heddle hosts send on a LAN or through tunnels. A notice is a JSON object in a
//! frame for [`NOTICE_GROUP`], padded with zeroes. Unknown kinds and keys are ignored. Times are
//! relative, so hosts need no common clock.

use std::time::Duration;

use dataplane::ids::MacAddr;
use dataplane::wire::ethernet::HEADER_LEN;
use ipnet::Ipv4Net;
use pipelines::bridge::lan::NOTICE_GROUP;
use serde::{Deserialize, Serialize};

use super::frames::ethernet_frame;

/// The second local experimental ethertype (IEEE 802-2014, 9.2.3).
const ETHERTYPE: [u8; 2] = [0x88, 0xb6];
/// The bytes of a frame that are read.
const MAX_LEN: usize = 512;
/// The items of a health query or reply that fit into [`MAX_LEN`].
pub const MAX_HEALTH_ITEMS: usize = 16;
/// The addresses of a [`FailoverNotice`] that fit into [`MAX_LEN`].
pub const MAX_FAILOVER_ADDRESSES: usize = 6;

/// A message between heddle hosts.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Notice {
    /// A guest is on the sending host. Of two such notices, the one with the lower age holds.
    Location {
        /// The guest's MAC address.
        mac: [u8; 6],
        /// The time since its arrival.
        age: Duration,
        /// The time of that arrival by the sender's clock. A receiver uses it only to recognise a
        /// repeated notice.
        arrived: Duration,
        /// The `arrived` of the last notice that the sender has accepted before that arrival.
        previous: Option<Duration>,
    },
    /// The DHCP lease of a guest that is or was on the sending host.
    Lease {
        /// The guest's MAC address.
        mac: [u8; 6],
        /// The granted address.
        address: Ipv4Net,
        /// The time until the lease ends.
        remaining: Duration,
    },
    /// A probe that shows a loop if it returns to its host.
    LoopProbe {
        /// A random number of the sending host.
        host: u64,
        /// A random number of the sending port.
        token: u64,
        /// How many more hosts may pass it on.
        hops: u8,
    },
    /// Holds a NAT mapping and tests an encrypted tunnel.
    Keepalive,
    /// The reply to a keepalive.
    KeepaliveReply,
    /// The sender needs new keys, and cannot connect to the receiver for them.
    RekeyRequest,
    /// A path MTU probe inside a tunnel. Its frame is padded.
    MtuProbe(MtuProbe),
    /// The reply to a path MTU probe.
    MtuProbeReply(MtuProbe),
    /// Whether the sending host is the hub of the notice's network.
    Role {
        /// Whether it is.
        is_hub: bool,
        /// Whether this answers the receiver's notice. Any other gets an answer.
        is_reply: bool,
    },
    /// Asks a static peer for the results of its health checks, each named by a hash.
    HealthQuery(Vec<u64>),
    /// Whether each item of a query is up, or `None` if the sending host does not check it.
    HealthReply(Vec<(u64, Option<bool>)>),
    /// Whether the sending host is drained or stopping, for a static peer.
    Drain {
        /// Whether it is.
        is_drained: bool,
        /// Whether it takes the receiver for drained. A receiver in service then answers.
        asks: bool,
    },
    /// The sending host's claim for VIPs that move together.
    Failover(FailoverNotice),
}

/// A host's state in the election for VIPs that move together.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FailoverNotice {
    /// A hash of the services' hosts or of their VRRP instance. It names the VIPs only in a notice
    /// without `addresses`.
    pub group: u64,
    /// A hash that identifies the sending host.
    pub host: u64,
    /// How long the notice holds without another.
    pub lifetime: Duration,
    /// What the host can serve.
    pub offer: Offer,
    /// The hashes of up to [`MAX_FAILOVER_ADDRESSES`] VIPs, each with the host's MAC address for it.
    #[serde(default)]
    pub addresses: Vec<(u32, u64)>,
    /// The host's index in its own `failover_hosts`.
    #[serde(default)]
    pub place: Option<u8>,
    /// Whether the host is drained or stopping.
    #[serde(default)]
    pub leaves: bool,
    /// Whether the host is about to take the VIPs.
    #[serde(default)]
    pub probes: bool,
    /// Whether the host still serves connections from the time when it held the VIPs.
    #[serde(default)]
    pub finishes: bool,
}

/// What identifies a path MTU probe.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct MtuProbe {
    /// The size of the outer packet that it tests.
    pub size: u16,
    /// Its sequence number.
    pub sequence: u16,
    /// A random number.
    pub token: u64,
}

/// What a host can serve of the services that fail over together.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Offer {
    /// Whether it holds their VIPs.
    pub holds: bool,
    /// Whether it knows the health of all their backends.
    pub has_results: bool,
    /// The number of backends that get new connections.
    pub serving: u32,
    /// A hash of those backends.
    pub digest: u64,
}

impl Notice {
    pub(super) fn parse(frame: &[u8]) -> Option<Self> {
        if !frame.starts_with(&NOTICE_GROUP.0) || *frame.get(12..14)? != ETHERTYPE {
            return None;
        }
        serde_json::from_slice(
            frame[HEADER_LEN..frame.len().min(MAX_LEN)].split(|byte| *byte == 0).next()?,
        )
        .ok()
    }

    /// The notice as a frame, from a locally administered MAC address that follows from `sender`.
    pub fn frame(&self, sender: u64) -> Vec<u8> {
        let [.., a, b, c, d, e] = sender.to_be_bytes();
        let json = serde_json::to_vec(self).unwrap_or_default();
        ethernet_frame(MacAddr([0x0e, a, b, c, d, e]), NOTICE_GROUP, ETHERTYPE, &json)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_longest_failover_notice_is_read_whole() {
        let notice = Notice::Failover(FailoverNotice {
            group: u64::MAX,
            host: u64::MAX,
            lifetime: Duration::from_millis(29_999),
            offer: Offer { serving: u32::MAX, digest: u64::MAX, ..Offer::default() },
            addresses: vec![(u32::MAX, u64::MAX >> 16); MAX_FAILOVER_ADDRESSES],
            ..FailoverNotice::default()
        });
        assert_eq!(Notice::parse(&notice.frame(67)), Some(notice));
    }
}
