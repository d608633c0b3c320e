//! The address and port at which a peer behind NAT is reached: the source of its newest authentic
//! packet (RFC 7296, 2.23). Workers record that in the inbound SAs, and the control thread moves
//! the tunnel there.

use std::net::{IpAddr, SocketAddr};

use dataplane::time::Nanos;
use dataplane::wire::esp::UDP_PORT;
use keys::Path;
use serde::{Deserialize, Serialize};

use crate::sa::negotiated::NegotiatedSas;

/// The path that a key exchange has found, and the peer's NAT mapping since.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct NegotiatedPath {
    path: Path,
    mapping: Option<SocketAddr>,
    /// When the packet arrived that has last confirmed the mapping, by this process's clock.
    #[serde(skip)]
    confirmed_at: Nanos,
}

impl NegotiatedPath {
    /// The path after an exchange. A mapping stays, unless the peer has moved elsewhere.
    pub(crate) fn new(path: Path, old: Option<Self>) -> Self {
        let mut next = old.unwrap_or(Self { path, mapping: None, confirmed_at: Nanos::default() });
        next.move_to(path.peer_address);
        Self { path, mapping: next.mapping.filter(|_| path.is_peer_behind_nat), ..next }
    }

    /// What the last key exchange has found.
    pub fn path(&self) -> Path {
        self.path
    }

    /// Where packets for the peer are sent, if it is behind NAT.
    pub fn destination(&self) -> Option<SocketAddr> {
        let default = SocketAddr::new(self.path.peer_address, UDP_PORT);
        self.path.is_peer_behind_nat.then(|| self.mapping.unwrap_or(default))
    }

    /// Takes a new address of the peer from an exchange, the configuration or DNS.
    pub(crate) fn move_to(&mut self, address: IpAddr) {
        if std::mem::replace(&mut self.path.peer_address, address) != address {
            self.mapping = self.mapping.filter(|mapping| mapping.ip() == address);
        }
    }

    /// Adopts the source of the newest packet on any SA, if this host can send there from `local`.
    pub(crate) fn follow(
        &mut self,
        sources: impl Iterator<Item = (Nanos, SocketAddr)>,
        local: IpAddr,
    ) {
        let newest = sources.filter(|(_, source)| is_destination(source.ip(), local)).max();
        if let Some((time, source)) = newest.filter(|(time, _)| *time > self.confirmed_at) {
            self.confirmed_at = time;
            self.mapping = Some(source);
        }
    }

    /// Sets the UDP ports of the outbound SAs, and lets the inbound ones record their sources.
    pub(crate) fn configure(&self, sas: &NegotiatedSas) {
        let destination = self.destination();
        if destination.is_some() {
            sas.inbound().for_each(|sa| sa.track_source());
        }
        for sa in sas.sealing.iter().filter(|_| self.path.has_nat()).flat_map(|set| set.iter()) {
            sa.traverse_nat(destination.map_or(UDP_PORT, |destination| destination.port()));
        }
    }
}

/// The outer source address is not authenticated, so it may be anything.
fn is_destination(address: IpAddr, local: IpAddr) -> bool {
    let is_special = address.is_unspecified() || address.is_loopback() || address.is_multicast();
    let is_broadcast = matches!(address, IpAddr::V4(address) if address.is_broadcast());
    !is_special && !is_broadcast && address != local && address.is_ipv4() == local.is_ipv4()
}

#[cfg(test)]
mod tests {
    use super::*;

    const LOCAL: [u8; 4] = [192, 0, 2, 11];

    fn behind_nat(address: &str) -> Path {
        let path = serde_json::json!({
            "peer_address": address, "is_behind_nat": false, "is_peer_behind_nat": true, "is_passive": true
        });
        serde_json::from_value(path).unwrap()
    }

    fn follow(path: &mut NegotiatedPath, sources: &[(u64, &str)]) -> String {
        let sources = sources.iter().map(|(time, source)| (Nanos(*time), source.parse().unwrap()));
        path.follow(sources, LOCAL.into());
        path.destination().unwrap().to_string()
    }

    #[test]
    fn the_newest_usable_source_of_all_sas_is_followed() {
        let path = &mut NegotiatedPath::new(behind_nat("192.0.2.1"), None);
        assert_eq!(follow(path, &[]), "192.0.2.1:4500");
        assert_eq!(follow(path, &[(2, "192.0.2.1:67"), (1, "192.0.2.9:257")]), "192.0.2.1:67");
        assert_eq!(follow(path, &[(1, "192.0.2.9:257")]), "192.0.2.1:67", "the newer SA is gone");
        for source in
            ["0.0.0.0", "127.0.0.1", "224.0.0.1", "255.255.255.255", "192.0.2.11", "[fd00::1]"]
        {
            assert_eq!(follow(path, &[(3, &format!("{source}:67"))]), "192.0.2.1:67");
        }
    }

    #[test]
    fn a_mapping_survives_rekeying_unless_the_peer_has_moved_elsewhere() {
        let mut path = NegotiatedPath::new(behind_nat("192.0.2.1"), None);
        let sources = [(1, "192.0.2.2:67")];
        follow(&mut path, &sources);
        for (address, expected) in [
            ("192.0.2.1", "192.0.2.2:67"),
            ("192.0.2.2", "192.0.2.2:67"),
            ("192.0.2.3", "192.0.2.3:4500"),
        ] {
            path = NegotiatedPath::new(behind_nat(address), Some(path));
            assert_eq!(follow(&mut path, &sources), expected);
        }
    }
}
