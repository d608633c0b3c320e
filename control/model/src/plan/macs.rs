//! Chooses the MAC addresses of endpoints.

use std::collections::HashSet;

use dataplane::ids::{MacAddr, PortId};
use ipnet::IpNet;

use crate::Network;

/// The MAC addresses that are taken in each network, for which the host stack's port there stands.
#[derive(Debug, Default)]
pub(super) struct Macs {
    pub(super) taken: HashSet<(PortId, MacAddr)>,
}

/// What a port is given that asks for no MAC address, unless another one has it.
pub(crate) fn default_mac(
    port: &config::Port,
    network: &config::Network,
    addresses: &[IpNet],
) -> MacAddr {
    config::default_mac(network, || addresses.iter().map(IpNet::addr), &port.name)
}

impl Macs {
    /// The address that the port asks for, `None` if it is taken; or else the first of its
    /// defaults that is not, by an endpoint on another host either.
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
        let default = |attempt| config::derive_mac(addresses(), &seed, attempt);
        let mut free = |mac: &MacAddr| !is_remote(*mac) && self.taken.insert((network.host, *mac));
        (0..=u32::MAX).map(default).find(|mac| free(mac))
    }
}
