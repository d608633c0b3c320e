//! Validation of the MAC addresses on a parent that uses AF_XDP. The XDP program redirects only
//! frames for known MAC addresses and leaves the rest to the host.

use dataplane::device::xdp::MAX_MACS;

use super::problems;
use crate::device::Io;
use crate::document::report::Problem;
use crate::network::Network;
use crate::network::parent::Parent;

const ADVICE: &str = "AF_XDP receives only frames for known MAC addresses (at most 4096) and \
    leaves the rest to the host; af_packet has no such limit";
const _: () = assert!(MAX_MACS == 4096);

/// Counts the MAC addresses of the networks that share one parent.
#[derive(Debug, Clone, Default)]
pub(crate) struct ParentMacs {
    /// heddle's own in each network, and those of ports.
    known: usize,
    /// A network behind which there may be any.
    open: Option<String>,
}

impl ParentMacs {
    /// What keeps AF_XDP from driving the parent with this network as well; `driver` is the network
    /// which says that it does.
    pub(crate) fn clash(
        &self,
        network: &Network,
        parent: &Parent,
        driver: Option<&str>,
    ) -> Option<Problem> {
        let device = &parent.device;
        let reason = if !network.anti_spoof {
            "any MAC address may appear on this network".to_owned()
        } else if let Some(open) = &self.open {
            format!("any MAC address may appear on network `{open}`")
        } else if self.known >= MAX_MACS {
            format!("{device} has {} MAC addresses", self.known + 1)
        } else {
            return None;
        };
        if parent.io == Io::AfXdp {
            let expected = format!("`{}` or `{}`, since {reason}", Io::AfPacket, Io::Auto);
            return Some(conflict("io", format!("`{}`", parent.io), expected));
        }
        let (driver, driven) = (driver?, Io::AfXdp);
        let expected =
            format!("known MAC addresses only, since network `{driver}` uses {driven} on {device}");
        let key = match network.anti_spoof {
            true => "parent",
            false if parent.is_trunk() => "trunk",
            false => "anti_spoof",
        };
        Some(conflict(key, reason, expected))
    }

    /// What keeps a port of `network` from being one more station of a parent by AF_XDP.
    pub(crate) fn clash_of_port(&self, network: &Network, device: &str) -> Option<Problem> {
        if self.known < MAX_MACS {
            return None;
        }
        let found = format!("`{}`, with one more MAC address", network.name);
        let expected =
            format!("at most {MAX_MACS} MAC addresses on {device}, which uses {}", Io::AfXdp);
        Some(conflict("network", found, expected))
    }

    /// Notes a network that fits.
    pub(crate) fn count(&mut self, network: &Network) {
        self.known += 1;
        if !network.anti_spoof {
            self.open = Some(network.name.clone());
        }
    }

    /// Notes a port that fits.
    pub(crate) fn count_port(&mut self) {
        self.known += 1;
    }

    /// Forgets a port that fitted.
    pub(crate) fn forget_port(&mut self) {
        self.known -= 1;
    }
}

fn conflict(key: &str, found: String, expected: String) -> Problem {
    problems::conflict(key, found, expected, ADVICE)
}
