//! Warnings about overlays between static peers.

use config::{Fingerprint, PeerAddress, Sa};
use dataplane::ids::Mtu;

use super::Warning;
use crate::Origin;
use crate::objects::{Model, Network, Peer};

/// One warning for each reason why an overlay passes nothing to or from a peer. `sas` are the
/// static SAs.
pub fn link_warnings(model: &Model, sas: &[Sa]) -> Vec<Warning> {
    let mut warnings = super::routed_links::warnings(model);
    for network in overlays(model) {
        warnings
            .extend(peers_of(model, network).filter_map(|peer| missing_keys(network, peer, sas)));
        warnings.extend(peers_of(model, network).filter_map(|peer| missing_address(network, peer)));
        warnings.extend(missing_peers(model, network));
    }
    warnings
}

/// Warnings about the defaults of overlays that work only under conditions outside the file.
pub(super) fn default_warnings(model: &Model) -> impl Iterator<Item = Warning> {
    overlays(model).filter_map(|network| small_mtu(model, network))
}

fn overlays(model: &Model) -> impl Iterator<Item = &Network> {
    model.networks.values().map(|network| &**network).filter(|network| network.vni.is_some())
}

fn peers_of<'m>(model: &'m Model, network: &Network) -> impl Iterator<Item = &'m Peer> {
    model.peers.values().map(|peer| &**peer).filter(|peer| peer.segments.contains(&network.id))
}

fn missing_keys(network: &Network, peer: &Peer, sas: &[Sa]) -> Option<Warning> {
    let name = &peer.spec.name;
    let has_sa = |direction| sas.iter().any(|sa| sa.peer == *name && sa.direction == direction);
    let has_static_sa = sas.iter().any(|sa| sa.peer == *name);
    let is_placeholder = !has_static_sa && peer.spec.fingerprint == Some(Fingerprint([0; 32]));
    if !network.spec.is_encrypted() || peer.spec.has_keys(has_sa) && !is_placeholder {
        return None;
    }
    let problem =
        format!("it has no keys, so the encrypted network {} does not reach it", network.spec.name);
    let fix = if has_static_sa {
        "add an [[sa]] for the other direction"
    } else {
        "set `fingerprint = \"sha256:...\"`, as `heddle fingerprint` prints it on that host"
    };
    Some(Warning::new("peer", name, problem, fix))
}

fn missing_address(network: &Network, peer: &Peer) -> Option<Warning> {
    (peer.spec.address == PeerAddress::Any && !network.spec.is_encrypted()).then(|| {
        let name = &network.spec.name;
        let problem =
            format!("it has no address, so the cleartext network {name} does not reach it");
        Warning::new("peer", &peer.spec.name, problem, "set its `address`, or encrypt the network")
    })
}

/// The peers of a cluster join a network by themselves, so only those of the file are proposed.
fn missing_peers(model: &Model, network: &Network) -> Option<Warning> {
    let name = &network.spec.name;
    let learns = model.bridges_lans(network) || network.spec.learning || model.is_routed(network);
    if !learns || peers_of(model, network).next().is_some() {
        return None;
    }
    let in_file = model.peers.values().filter(|peer| peer.origin == Origin::File);
    let candidates = Vec::from_iter(in_file.map(|peer| &peer.spec.name));
    let fix = match (candidates.is_empty(), model.peers.is_empty()) {
        (false, _) => format!("set `peers = {candidates:?}` in the network"),
        (true, true) => "add a [[peer]], and list its name in the network's `peers`".to_owned(),
        (true, false) => return None,
    };
    Some(Warning::new("network", name, "it has no peer, so its frames stay on this host", fix))
}

/// An explicit `mtu` shows that the limit is known.
fn small_mtu(model: &Model, network: &Network) -> Option<Warning> {
    let config::NetworkConfig { name, mtu, overlay, .. } = &*network.spec;
    if !model.has_lan_port(name) || !(*overlay)?.derives_mtu || *mtu >= Mtu::ETHERNET {
        return None;
    }
    let problem = format!(
        "its MTU of {mtu} is below a LAN's usual 1500; TCP adapts, \
         but other packets above {mtu} bytes are dropped"
    );
    let fix = format!(
        "add `fragment = true` to the network, or give the LAN's hosts that MTU and add \
         `mtu = {mtu}`, or raise the underlay's MTU"
    );
    Some(Warning::new("network", name, problem, fix))
}
