//! What `status` reports about sites: the static peers with negotiated keys.

use std::collections::HashMap;
use std::net::IpAddr;

use config::Fingerprint;
use daemon::Daemon;
use doctor::Check;
use keys::{Difference, End, PeerId, Rejection};
use model::objects::{Model, Peer};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use switch::liveness::Fault;

/// One site.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct SiteStatus {
    /// The peer's name.
    pub name: String,
    /// The state of its tunnel.
    pub state: SiteState,
    /// Its current address on the underlay.
    pub address: Option<IpAddr>,
    /// The subnets that are routed to it.
    pub subnets: Vec<String>,
}

/// The state of the tunnel to a site.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum SiteState {
    /// It has keys, and no keepalive has shown a fault.
    Up,
    /// The site's address is unknown.
    Waiting,
    /// No key exchange has succeeded.
    NoKeys,
    /// The site's packets arrive, but this host's do not reach it.
    OneWay,
    /// Nothing arrives from the site.
    Down,
}

struct Site<'d> {
    peer: &'d Peer,
    keys: keys::Status,
    address: Option<IpAddr>,
    state: SiteState,
}

impl SiteState {
    /// The state in words.
    pub const fn text(self) -> &'static str {
        match self {
            Self::Up => "up",
            Self::Waiting => "waiting",
            Self::NoKeys => "no keys",
            Self::OneWay => "one way",
            Self::Down => "down",
        }
    }
}

/// The sites, those that are up last, and their problems.
pub(crate) fn report(daemon: &Daemon) -> (Vec<SiteStatus>, Vec<Check>) {
    let model = daemon.switch().inventory.objects();
    let mut sites = sites(daemon);
    sites.sort_by_key(|site| site.state == SiteState::Up);
    let mut problems = Vec::new();
    if let Some(error) = daemon.key_replacement_error() {
        let check = Check::new("keys", "this host");
        problems.push(check.fail(error, "correct the file, or remove it to keep the current key"));
    }
    for site in &sites {
        let differences = site.keys.differences.iter();
        problems.extend(differences.map(|it| difference(model, &site.peer.spec.name, *it)));
        problems.extend(previous_key(site, daemon.link_identity().next_fingerprint()));
    }
    if !sites.is_empty() {
        let rejections = daemon.rejected_key_exchanges().into_iter();
        problems.extend(rejections.filter_map(|it| rejection(daemon, &sites, it)));
    }
    let to_status = |Site { peer, address, state, .. }| SiteStatus {
        name: peer.spec.name.clone(),
        state,
        address,
        subnets: peer.spec.subnets.iter().map(ToString::to_string).collect(),
    };
    (sites.into_iter().map(to_status).collect(), problems)
}

fn sites(daemon: &Daemon) -> Vec<Site<'_>> {
    let switch = daemon.switch();
    let mut keys: HashMap<_, _> = daemon.keys().into_iter().map(|it| (it.peer, it)).collect();
    let peers = switch.inventory.objects().peers.values();
    let peers = peers.filter(|peer| !switch.peer_paths().is_cluster_member(&peer.spec.name));
    let sites = peers.filter_map(|peer| {
        let keys = keys.remove(&PeerId::from(&**peer))?;
        let address = switch.peer_paths().address(peer);
        let state = match switch.peer_paths().liveness(peer.id).site_fault() {
            _ if address.is_none() => SiteState::Waiting,
            _ if keys.sending.is_none() => SiteState::NoKeys,
            None => SiteState::Up,
            Some(Fault::ReceivesOnly) => SiteState::OneWay,
            Some(_) => SiteState::Down,
        };
        Some(Site { peer, keys, address, state })
    });
    sites.collect()
}

fn difference(model: &Model, peer: &str, difference: Difference) -> Check {
    let names = |end| match end {
        End::Local => ("this host", peer),
        End::Remote => (peer, "this host"),
    };
    let (problem, fix) = match difference {
        Difference::Fingerprint(new) => (
            format!("replaces its key, and announces the fingerprint {new}"),
            "if `heddle fingerprint` prints the same there, set it as the peer's `fingerprint`"
                .to_owned(),
        ),
        Difference::VxlanPort(port) => (
            format!("has the VXLAN port {port}, so cleartext networks do not reach it"),
            "give both hosts the same `underlay.vxlan_port`".to_owned(),
        ),
        Difference::Network(end, vni) => (
            format!("only {} shares {} on this link", names(end).0, network_name(model, vni)),
            "give the network the same `vni` on both hosts, and list each in the other's `peers`"
                .to_owned(),
        ),
        Difference::Encryption(end, vni) => (
            format!("only {} encrypts {}", names(end).0, network_name(model, vni)),
            "give the network the same `encrypted` on both hosts".to_owned(),
        ),
        Difference::LinkAddress(end, address) => {
            let (one, other) = names(end);
            (
                format!("{one} expects {other} at {address}, which is not the address of its port"),
                format!("correct the peer's `link_address` on {one}"),
            )
        }
        Difference::Unrouted(end, subnet) => {
            let (one, other) = names(end);
            (
                format!("{one} offers {subnet}, but {other} does not route it there"),
                format!(
                    "add it to the peer's `subnets` on {other}, or remove it from the port's on {one}"
                ),
            )
        }
        Difference::Unserved(end, subnet) => {
            let (one, other) = names(end);
            (
                format!("{one} routes {subnet} to {other}, which does not offer it"),
                format!(
                    "add it to the port's `subnets` on {other}, or remove it from the peer's on {one}"
                ),
            )
        }
    };
    Check::new("peer", peer).warn(problem, fix)
}

fn network_name(model: &Model, vni: u32) -> String {
    let mut networks = model.networks.values();
    match networks.find(|network| network.vni.is_some_and(|it| it.to_u32() == vni)) {
        Some(network) => format!("the network {} with VNI {vni}", network.spec.name),
        None => format!("a network with VNI {vni}"),
    }
}

fn previous_key(site: &Site<'_>, next: Option<Fingerprint>) -> Option<Check> {
    let next = next.filter(|next| site.keys.accepted != Some(*next))?;
    let fix = format!("set this host's `fingerprint` there to {next}, and reload");
    let check = Check::new("keys", &site.peer.spec.name);
    Some(check.warn("has not accepted this host's new key, so the previous one stays valid", fix))
}

/// Anyone can cause a rejection, so it counts only at a site's address, or while a site that may be
/// at any address is not up.
fn rejection(
    daemon: &Daemon,
    sites: &[Site<'_>],
    (source, rejection): (IpAddr, Rejection),
) -> Option<Check> {
    let mut at_source = sites.iter().filter(|site| site.address == Some(source));
    let may_have_moved = |site: &Site<'_>| site.peer.is_dynamic() && site.state != SiteState::Up;
    let subject = match (at_source.next(), at_source.next()) {
        (None, _) if !sites.iter().any(may_have_moved) => return None,
        (Some(site), None) => site.peer.spec.name.clone(),
        _ => source.to_string(),
    };
    let check = Check::new("keys", subject);
    match rejection {
        Rejection::Offered(fingerprint) => {
            let mut peers = daemon.switch().inventory.objects().peers.values();
            peers.all(|peer| peer.spec.fingerprint != Some(fingerprint)).then(|| {
                check.warn(
                    format!("a host at {source} has offered the unknown fingerprint {fingerprint}"),
                    "if `heddle fingerprint` prints the same on a peer, set it as that peer's `fingerprint`",
                )
            })
        }
        Rejection::Refused => Some(check.warn(
            format!("a host at {source} expects another fingerprint of this host"),
            format!(
                "set this host's `fingerprint` there to {}",
                daemon.link_identity().fingerprint()
            ),
        )),
    }
}
