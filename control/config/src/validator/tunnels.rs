//! Validation of the underlay, peers, static SAs and VNIs against each other.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::IpAddr;

use dataplane::ids::{Spi, Vni};

use super::problems::{MAX_OBJECTS, conflict};
use crate::document::report::Problem;
use crate::network::Network;
use crate::network::driver::Driver;
use crate::network::overlay::overlay_mtu;
use crate::underlay::peer::{Fingerprint, Peer};
use crate::underlay::sa::{Direction, FIRST_FOREIGN_SPI, Sa};
use crate::underlay::{self, Transport, Underlay};

/// What leads to other hosts.
#[derive(Debug, Clone, Default)]
pub(crate) struct Tunnels {
    /// `Some(None)` is one that was refused: nothing can be said about what needs it.
    underlay: Option<Option<Underlay>>,
    /// `None` is a peer that was refused.
    peers: BTreeMap<String, Option<Peer>>,
    /// The manual security associations: which way, whose, and by which index.
    sas: BTreeSet<(Direction, String, Spi)>,
    /// The peer of each address.
    addresses: HashMap<IpAddr, String>,
    /// The peer of each certificate.
    fingerprints: HashMap<Fingerprint, String>,
    /// The network of each number that is pinned.
    vnis: HashMap<Vni, String>,
}

impl Tunnels {
    pub(crate) fn set_underlay(&mut self, underlay: Option<Underlay>) {
        self.underlay = Some(underlay);
    }

    /// Remembers a peer that was refused, so that its remotes are not told that it is missing.
    pub(crate) fn refuse_peer(&mut self, name: &str) {
        self.peers.entry(name.to_owned()).or_insert(None);
    }

    /// Whether the underlay has this device.
    pub(crate) fn is_device(&self, device: &str) -> bool {
        self.underlay.iter().flatten().any(|underlay| underlay.device == device)
    }

    pub(crate) fn is_peer(&self, name: &str) -> bool {
        self.peers.contains_key(name)
    }

    /// The names of all peers.
    pub(crate) fn peers(&self) -> impl Iterator<Item = &str> {
        self.peers.keys().map(String::as_str)
    }

    /// What has this name already, that ports and parents may not have.
    pub(crate) fn named(&self, name: &str) -> Option<&'static str> {
        if self.is_peer(name) {
            Some("a peer")
        } else {
            self.is_device(name).then_some("the underlay's device")
        }
    }

    /// What keeps a network from being an overlay, with paths that start at the network.
    pub(crate) fn clash_of_network(&self, network: &Network) -> Vec<Problem> {
        let Some(overlay) = &network.overlay else { return Vec::new() };
        let mut problems = Vec::new();
        if self.underlay.is_none() {
            let found = format!("\"{}\" without [underlay]", Driver::Overlay);
            let (expected, advice) =
                ("an [underlay] for it", "add [underlay] with the `device` that reaches the peers");
            problems.push(conflict("driver", found, expected, advice));
        }
        if let Some((vni, owner)) = overlay.vni.and_then(|vni| Some((vni, self.vnis.get(&vni)?))) {
            let expected = format!("a VNI not used by network `{owner}`");
            problems.push(conflict("vni", vni.to_string(), expected, ""));
        }
        problems.extend(self.clash_of_mtu(network));
        problems
    }

    /// What keeps a network from having endpoints at a peer, whose name is known. Keys that are given for
    /// a peer are its only ones.
    pub(crate) fn clash_of_keys(&self, peer: &str, network: &Network) -> Option<Problem> {
        let known = self.peers.get(peer)?.as_ref().filter(|_| network.is_encrypted())?;
        let has =
            |direction| self.sas.iter().any(|(way, of, _)| (*way, &**of) == (direction, peer));
        let can_encrypt = match (has(Direction::In), has(Direction::Out)) {
            (false, false) => known.fingerprint.is_some(),
            (inbound, outbound) => inbound && outbound,
        };
        (!can_encrypt).then(|| {
            let found = format!("`{peer}`, which has no keys");
            let expected = format!(
                "a peer with a fingerprint, or with `[[sa]]` tables for both directions: network `{}` is encrypted",
                network.name
            );
            let advice = "add the `fingerprint` that `heddle show keys` prints on that peer";
            conflict("peer", found, expected, advice)
        })
    }

    /// What is wrong with a manual security association beside the underlay and the others.
    pub(crate) fn clash_of_sa(&self, sa: &Sa) -> Vec<Problem> {
        let mut problems = Vec::new();
        // Receivers choose indices, so those of one receiver differ.
        let same = |(way, peer, spi): &&(Direction, String, Spi)| {
            (*way, *spi) == (sa.direction, sa.spi) && (*way == Direction::In || *peer == sa.peer)
        };
        if let Some((_, peer, _)) = self.sas.iter().find(same) {
            let expected =
                format!("an SPI not used by another `[[sa]]`: one for peer `{peer}` uses it");
            problems.push(conflict("spi", sa.spi.to_string(), expected, ""));
        }
        if sa.direction == Direction::In && sa.spi.to_u32() >= FIRST_FOREIGN_SPI {
            let expected =
                "an inbound SPI below 0x80000000: higher ones are left to the host's IPsec";
            problems.push(conflict("spi", sa.spi.to_string(), expected.to_owned(), ""));
        }
        let by_sockets = self.underlay.iter().flatten().any(|u| u.io != Transport::AfXdp);
        if by_sockets && sa.udp_encap == Some(false) {
            let expected =
                "true, unless the underlay's io is \"af_xdp\": UDP sockets can't send raw ESP";
            problems.push(conflict("udp_encap", "false".to_owned(), expected.to_owned(), ""));
        }
        problems
    }

    /// Notes a manual security association that fits.
    pub(crate) fn count_sa(&mut self, sa: &Sa) {
        self.sas.insert((sa.direction, sa.peer.clone(), sa.spi));
    }

    /// What is wrong with an MTU that is given, where the underlay's is given too.
    fn clash_of_mtu(&self, network: &Network) -> Option<Problem> {
        let outer = self.underlay.as_ref()?.as_ref()?.mtu?;
        let v6 = self.family()?.0.is_ipv6();
        let overlay = network.overlay?;
        let most = overlay_mtu(outer, v6, overlay.encrypted).map_or(0, |mtu| mtu.bytes());
        (!overlay.derives_mtu && network.mtu.bytes() > most).then(|| {
            let expected = format!("at most {most}, the limit for an underlay mtu of {outer}");
            conflict(
                "mtu",
                network.mtu.to_string(),
                expected,
                "write mtu = \"auto\" for the maximum",
            )
        })
    }

    /// What keeps a peer from being one, with paths that start at the peer.
    pub(crate) fn clash_of_peer(&self, peer: &Peer) -> Vec<Problem> {
        let mut problems = Vec::new();
        let name = &peer.name;
        if self.is_peer(name) {
            problems.push(conflict("name", format!("`{name}` again"), OTHER_NAME, ""));
        } else if self.peers.len() >= MAX_OBJECTS {
            let expected = format!("at most {MAX_OBJECTS} peers");
            problems.push(conflict("name", "one more", expected, ""));
        } else if self.is_device(name) {
            let expected = "a name not used by the underlay's device";
            problems.push(conflict("name", format!("`{name}`"), expected, ""));
        }
        let found = |expected: String| conflict("address", peer.address.to_string(), expected, "");
        let own = self.underlay.iter().flatten();
        let mut own = own.flat_map(|underlay| underlay.address.into_iter().chain(underlay.other));
        if self.underlay.is_none() {
            let advice = "add [underlay] with the `device` that reaches the peers";
            let found = format!("`{name}` without [underlay]");
            problems.push(conflict("name", found, "an [underlay] to reach it through", advice));
        } else if own.any(|own| peer.addresses().any(|address| address == own)) {
            problems
                .push(found("an address other than this host's own on the underlay".to_owned()));
        } else if let Some(owner) = peer.addresses().find_map(|own| self.addresses.get(&own)) {
            problems.push(found(format!("an address not used by peer `{owner}`")));
        } else if let Some((other, whose)) =
            self.family().filter(|(other, _)| other.is_ipv4() != peer.address.is_ipv4())
        {
            problems
                .push(found(format!("an {} address, to match {whose}", underlay::family(other))));
        }
        let known =
            peer.fingerprint.and_then(|known| Some((known, self.fingerprints.get(&known)?)));
        if let Some((fingerprint, owner)) = known {
            let expected = format!("a fingerprint not used by peer `{owner}`");
            problems.push(conflict("fingerprint", fingerprint.to_string(), expected, ""));
        }
        problems
    }

    /// An address of the family that outer packets have, and whose it is.
    fn family(&self) -> Option<(IpAddr, String)> {
        let own = self.underlay.iter().flatten().find_map(|underlay| underlay.address);
        let own = own.map(|address| (address, "[underlay]".to_owned()));
        own.or_else(|| {
            let mut peers = self.peers.iter();
            peers.find_map(|(name, peer)| Some((peer.as_ref()?.address, format!("peer `{name}`"))))
        })
    }

    /// Notes what a network that fits takes.
    pub(crate) fn count_network(&mut self, network: &Network) {
        if let Some(vni) = network.overlay.and_then(|overlay| overlay.vni) {
            self.vnis.insert(vni, network.name.clone());
        }
    }

    /// Notes a peer that fits.
    pub(crate) fn count_peer(&mut self, peer: &Peer) {
        self.peers.insert(peer.name.clone(), Some(peer.clone()));
        self.addresses.extend(peer.addresses().map(|address| (address, peer.name.clone())));
        if let Some(fingerprint) = peer.fingerprint {
            self.fingerprints.insert(fingerprint, peer.name.clone());
        }
    }

    /// Forgets a peer that fitted.
    pub(crate) fn forget_peer(&mut self, peer: &Peer) {
        self.peers.remove(&peer.name);
        peer.addresses().for_each(|address| _ = self.addresses.remove(&address));
        if let Some(fingerprint) = peer.fingerprint {
            self.fingerprints.remove(&fingerprint);
        }
    }
}

const OTHER_NAME: &str = "a name that no other peer has";
