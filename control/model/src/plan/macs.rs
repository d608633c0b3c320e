//! Chooses the MAC addresses of endpoints.

use std::collections::HashSet;

use dataplane::ids::{MacAddr, PortId};
use ipnet::IpNet;

use crate::Network;

/// The MAC addresses in use. A network is identified by its gateway's port.
#[derive(Debug, Default)]
pub(super) struct Macs {
    pub(super) taken: HashSet<(PortId, MacAddr)>,
}

/// The MAC address of a port without an explicit one, unless it is already in use.
pub(crate) fn default_mac(
    port: &config::Port,
    network: &config::Network,
    addresses: &[IpNet],
) -> MacAddr {
    config::default_mac(network, || addresses.iter().map(IpNet::addr), &port.name)
}

impl Macs {
    /// Claims the port's explicit MAC address (`None` if it is in use), or else its first derived
    /// one that no local or remote endpoint has.
    pub(super) fn choose(
        &mut self,
        port: &config::Port,
        network: &Network,
        addresses: &[IpNet],
        is_remote: impl Fn(MacAddr) -> bool,
    ) -> Option<MacAddr> {
        if let Some(mac) = port.mac {
            return self.taken.insert((network.host, mac)).then_some(mac);
        }
        let addresses = || addresses.iter().map(IpNet::addr);
        let seed = config::mac_seed(&network.spec, addresses(), &port.name);
        let derive = |attempt| config::derive_mac(addresses(), &seed, attempt);
        let mut claim = |mac: &MacAddr| !is_remote(*mac) && self.taken.insert((network.host, *mac));
        (0..=u32::MAX).map(derive).find(|mac| claim(mac))
    }
}
