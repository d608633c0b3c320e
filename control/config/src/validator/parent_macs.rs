//! Validation of the MAC addresses on a parent that uses AF_XDP. The XDP program redirects only
//! frames for known MAC addresses and leaves the rest to the host.

use netdev::xdp::MAX_MACS;

use super::problems;
use crate::device::Io;
use crate::document::report::Problem;
use crate::network::Network;
use crate::network::parent::Parent;

const AF_XDP_ADVICE: &str = "AF_XDP receives only frames for known MAC addresses (at most 4096) and \
    leaves the rest to the host; af_packet has no such limit";
const _: () = assert!(MAX_MACS == 4096);

/// Counts the MAC addresses of the networks that share one parent.
#[derive(Debug, Clone, Default)]
pub(crate) struct ParentMacs {
    /// The number of MAC addresses: one gateway per network, and one per port.
    mac_count: usize,
    /// A network without anti-spoofing, on which any MAC address may appear.
    unrestricted_network: Option<String>,
}

impl ParentMacs {
    /// Checks that AF_XDP can serve the parent with this network added. `af_xdp_network` is the
    /// existing network that selects AF_XDP, if any.
    pub(crate) fn network_conflict(
        &self,
        network: &Network,
        parent: &Parent,
        af_xdp_network: Option<&str>,
    ) -> Option<Problem> {
        let device = &parent.device;
        let reason = if !network.anti_spoof {
            "any MAC address may appear on this network".to_owned()
        } else if let Some(unrestricted_network) = &self.unrestricted_network {
            format!("any MAC address may appear on network `{unrestricted_network}`")
        } else if self.mac_count >= MAX_MACS {
            format!("{device} has {} MAC addresses", self.mac_count + 1)
        } else {
            return None;
        };
        if parent.io == Io::AfXdp {
            let expected = format!("`{}` or `{}`, since {reason}", Io::AfPacket, Io::Auto);
            return Some(conflict("io", format!("`{}`", parent.io), expected));
        }
        let (owner, io) = (af_xdp_network?, Io::AfXdp);
        let expected =
            format!("known MAC addresses only, since network `{owner}` uses {io} on {device}");
        let key = match network.anti_spoof {
            true => "parent",
            false if parent.is_trunk() => "trunk",
            false => "anti_spoof",
        };
        Some(conflict(key, reason, expected))
    }

    /// Checks that an AF_XDP parent has room for the MAC address of another port.
    pub(crate) fn port_conflict(&self, network: &Network, device: &str) -> Option<Problem> {
        if self.mac_count < MAX_MACS {
            return None;
        }
        let found = format!("`{}`, with one more MAC address", network.name);
        let expected =
            format!("at most {MAX_MACS} MAC addresses on {device}, which uses {}", Io::AfXdp);
        Some(conflict("network", found, expected))
    }

    pub(crate) fn insert_network(&mut self, network: &Network) {
        self.mac_count += 1;
        if !network.anti_spoof {
            self.unrestricted_network = Some(network.name.clone());
        }
    }

    pub(crate) fn insert_port(&mut self) {
        self.mac_count += 1;
    }

    pub(crate) fn remove_port(&mut self) {
        self.mac_count -= 1;
    }
}

fn conflict(key: &str, found: String, expected: String) -> Problem {
    problems::conflict(key, found, expected, AF_XDP_ADVICE)
}
