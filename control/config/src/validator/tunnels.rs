//! Validation of the underlay, peers, static SAs and VNIs against each other.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::IpAddr;

use dataplane::ids::{Spi, Vni};

use super::problems::{check_name, conflict, name_conflict, unknown_reference};
use crate::underlay::{self, Transport, Underlay};
use crate::{
    Direction, FIRST_FOREIGN_SPI, Fingerprint, NetworkConfig, PeerAddress, PeerConfig, Problem, Sa,
    overlay_mtu,
};

const UNDERLAY_ADVICE: &str = "add [underlay] with the `device` that reaches the peers";

#[derive(Debug, Clone, Default)]
pub(crate) struct TunnelIndex {
    /// The underlay: `None` if there is none, and `Some(None)` if it failed validation, in which
    /// case checks against it are skipped.
    underlay: Option<Option<Underlay>>,
    /// The peers by name. `None` marks an invalid peer.
    peers: BTreeMap<String, Option<PeerConfig>>,
    /// The direction, peer and SPI of each static SA.
    sas: BTreeSet<(Direction, String, Spi)>,
    address_owners: HashMap<IpAddr, String>,
    fingerprint_owners: HashMap<Fingerprint, String>,
    vni_owners: HashMap<Vni, String>,
}

impl TunnelIndex {
    pub(crate) fn set_underlay(&mut self, underlay: Option<Underlay>) {
        self.underlay = Some(underlay);
    }

    /// Records a peer's name even if the peer is invalid, so that its remotes do not also fail with
    /// an unknown peer.
    pub(crate) fn declare_peer(&mut self, name: &str) {
        self.peers.entry(name.to_owned()).or_insert(None);
    }

    pub(crate) fn is_underlay_device(&self, device: &str) -> bool {
        self.underlay.iter().flatten().any(|underlay| underlay.device == device)
    }

    pub(crate) fn is_peer(&self, name: &str) -> bool {
        self.peers.contains_key(name)
    }

    pub(crate) fn check_peer_exists(&self, name: &str) -> Option<Problem> {
        let peer_names = self.peers.keys().map(String::as_str);
        (!self.is_peer(name)).then(|| unknown_reference(name, "peer", peer_names))
    }

    /// Describes the peer or underlay device that has this name, if any. Ports and parent devices
    /// must not reuse such a name.
    pub(crate) fn name_owner(&self, name: &str) -> Option<String> {
        let underlay = self.is_underlay_device(name).then_some("the underlay's device");
        self.is_peer(name).then_some("a peer").or(underlay).map(str::to_owned)
    }

    /// Validates an overlay network. Error paths are relative to the network.
    pub(crate) fn overlay_conflicts(&self, network: &NetworkConfig) -> Vec<Problem> {
        let Some(overlay) = &network.overlay else { return Vec::new() };
        let mut problems = Vec::new();
        if self.underlay.is_none() {
            let found = "\"overlay\" without [underlay]";
            problems.push(
                conflict("driver", found, "an [underlay] for it").with_advice(UNDERLAY_ADVICE),
            );
        }
        if let Some((vni, owner)) =
            overlay.vni.and_then(|vni| Some((vni, self.vni_owners.get(&vni)?)))
        {
            let expected = format!("a VNI not used by network `{owner}`");
            problems.push(conflict("vni", vni, expected));
        }
        problems.extend(self.mtu_conflict(network));
        let needs_xdp =
            |underlay: &Underlay| underlay.io == Transport::AfXdp || underlay.direct_return;
        if network.fragment && self.underlay.iter().flatten().any(needs_xdp) {
            let expected = "false with AF_XDP on the underlay: only UDP sockets fragment";
            let advice = "remove `io = \"af_xdp\"` and `direct_return` from [underlay]";
            problems.push(conflict("fragment", true, expected).with_advice(advice));
        }
        problems
    }

    /// For an encrypted network, checks that the peer has a fingerprint or static SAs.
    pub(crate) fn check_peer_has_keys(
        &self,
        peer: &str,
        network: &NetworkConfig,
    ) -> Option<Problem> {
        let peer_spec = self.peers.get(peer)?.as_ref().filter(|_| network.is_encrypted())?;
        let has_sa = |direction| self.sas.iter().any(|sa| (sa.0, &*sa.1) == (direction, peer));
        (!peer_spec.has_keys(has_sa)).then(|| {
            let found = format!("`{peer}`, which has no keys");
            let expected = format!(
                "a peer with a fingerprint, or with `[[sa]]` tables for both directions: network `{}` is encrypted",
                network.name
            );
            let advice = "add the `fingerprint` that `heddle fingerprint` prints on that peer";
            conflict("peer", found, expected).with_advice(advice)
        })
    }

    pub(crate) fn sa_conflicts(&self, sa: &Sa) -> Vec<Problem> {
        let mut problems = Vec::new();
        // The receiver looks up an SA by SPI, so inbound SPIs must be unique on this host, and
        // outbound SPIs per peer.
        let is_duplicate = |(sa_direction, peer, spi): &&(Direction, String, Spi)| {
            (*sa_direction, *spi) == (sa.direction, sa.spi)
                && (*sa_direction == Direction::In || *peer == sa.peer)
        };
        if let Some((_, peer, _)) = self.sas.iter().find(is_duplicate) {
            let expected =
                format!("an SPI not used by another `[[sa]]`: one for peer `{peer}` uses it");
            problems.push(conflict("spi", sa.spi, expected));
        }
        if sa.direction == Direction::In && sa.spi.to_u32() >= FIRST_FOREIGN_SPI {
            let expected =
                "an inbound SPI below 0x80000000: higher ones are left to the host's IPsec";
            problems.push(conflict("spi", sa.spi, expected));
        }
        if let Some(Some(PeerConfig { address: PeerAddress::Any, .. })) = self.peers.get(&sa.peer) {
            let expected = "a peer with an `address`: only negotiated keys follow a peer";
            problems.push(conflict("peer", format!("`{}`", sa.peer), expected));
        }
        let uses_sockets = self.underlay.iter().flatten().any(|u| u.io != Transport::AfXdp);
        if uses_sockets && sa.udp_encap == Some(false) {
            let expected =
                "true, unless the underlay's io is \"af_xdp\": UDP sockets can't send raw ESP";
            problems.push(conflict("udp_encap", "false", expected));
        }
        problems
    }

    pub(crate) fn insert_sa(&mut self, sa: &Sa) {
        self.sas.insert((sa.direction, sa.peer.clone(), sa.spi));
    }

    /// Checks an overlay's explicit MTU against the underlay's explicit MTU.
    fn mtu_conflict(&self, network: &NetworkConfig) -> Option<Problem> {
        let underlay_mtu = self.underlay.as_ref()?.as_ref()?.mtu?;
        let is_ipv6 = self.ip_version_source()?.0.is_ipv6();
        let overlay = network.overlay.filter(|_| !network.fragment)?;
        let max_mtu =
            overlay_mtu(underlay_mtu, is_ipv6, overlay.encrypted).map_or(0, |mtu| mtu.bytes());
        (!overlay.derives_mtu && network.mtu.bytes() > max_mtu).then(|| {
            let expected =
                format!("at most {max_mtu}, the limit for an underlay mtu of {underlay_mtu}");
            conflict("mtu", network.mtu, expected)
                .with_advice("write mtu = \"auto\" for the maximum")
        })
    }

    /// Validates a peer. Error paths are relative to the peer.
    pub(crate) fn peer_conflicts(&self, peer: &PeerConfig) -> Vec<Problem> {
        let name = &peer.name;
        let name_problem = check_name("peer", name, self.is_peer(name), self.peers.len());
        let name_problem = name_problem.map(|problem| problem.with_advice("")).or_else(|| {
            let expected = "a name not used by the underlay's device";
            self.is_underlay_device(name).then(|| name_conflict("name", name, expected))
        });
        let mut problems = Vec::from_iter(name_problem);
        if self.underlay.is_none() {
            let found = format!("`{name}` without [underlay]");
            let expected = "an [underlay] to reach it through";
            let problem = conflict("name", found, expected).with_advice(UNDERLAY_ADVICE);
            problems.push(problem.with_sentence("a peer needs an [underlay]".to_owned()));
        } else if let Some(expected) = self.address_conflict(peer) {
            problems.push(conflict("address", &peer.address, expected));
        }
        let duplicate =
            peer.fingerprint.and_then(|hash| Some((hash, self.fingerprint_owners.get(&hash)?)));
        if let Some((fingerprint, owner)) = duplicate {
            let expected = format!("a fingerprint not used by peer `{owner}`");
            problems.push(conflict("fingerprint", fingerprint, expected));
        }
        problems
    }

    /// If the peer's addresses conflict with the underlay or other peers, describes valid ones for
    /// the error message.
    fn address_conflict(&self, peer: &PeerConfig) -> Option<String> {
        let local_addresses =
            self.underlay.iter().flatten().flat_map(|underlay| [underlay.address, underlay.other]);
        if local_addresses.flatten().any(|local| peer.addresses().any(|address| address == local)) {
            return Some("an address other than this host's own on the underlay".to_owned());
        }
        if let Some(owner) = peer.addresses().find_map(|address| self.address_owners.get(&address))
        {
            return Some(format!("an address not used by peer `{owner}`"));
        }
        let (reference_address, owner) = self.ip_version_source()?;
        let expected =
            || format!("an {} address, to match {owner}", underlay::family_name(reference_address));
        (reference_address.is_ipv4() != peer.address.ip()?.is_ipv4()).then(expected)
    }

    /// An address that determines the underlay's IP version, from `[underlay]` or else from a peer,
    /// and its origin for error messages.
    fn ip_version_source(&self) -> Option<(IpAddr, String)> {
        let local_address = self.underlay.iter().flatten().find_map(|underlay| underlay.address);
        let local_address = local_address.map(|address| (address, "[underlay]".to_owned()));
        local_address.or_else(|| {
            let mut peers = self.peers.iter();
            peers.find_map(|(name, peer)| {
                Some((peer.as_ref()?.address.ip()?, format!("peer `{name}`")))
            })
        })
    }

    pub(crate) fn insert_network(&mut self, network: &NetworkConfig) {
        if let Some(vni) = network.overlay.and_then(|overlay| overlay.vni) {
            self.vni_owners.insert(vni, network.name.clone());
        }
    }

    pub(crate) fn insert_peer(&mut self, peer: &PeerConfig) {
        self.peers.insert(peer.name.clone(), Some(peer.clone()));
        self.address_owners.extend(peer.addresses().map(|address| (address, peer.name.clone())));
        if let Some(fingerprint) = peer.fingerprint {
            self.fingerprint_owners.insert(fingerprint, peer.name.clone());
        }
    }

    pub(crate) fn remove_peer(&mut self, peer: &PeerConfig) {
        self.peers.remove(&peer.name);
        peer.addresses().for_each(|address| _ = self.address_owners.remove(&address));
        if let Some(fingerprint) = peer.fingerprint {
            self.fingerprint_owners.remove(&fingerprint);
        }
    }
}
