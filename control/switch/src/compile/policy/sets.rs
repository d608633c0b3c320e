//! Builds the address set of each subject once, for all rules that have it.

use std::collections::{BTreeSet, HashMap};
use std::net::IpAddr;

use config::policy::{Selection, Zone};
use config::service::BackendTarget;
use dataplane::ids::SegmentId;
use model::access::Member;
use model::objects::{Model, Network, Service};
use pipelines::packet::proxy_option::UNVERIFIED_LINK_LOCAL;
use pipelines::tables::policy::{AddressSet, PublishedPorts, Ranges, SharedSet};

use super::zones::{Zones, own_addresses, ranges_of};
use crate::adjacency::PeerPaths;

/// Where a rule has a subject.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum Side {
    Source,
    Destination { allows: bool },
}

pub(super) struct AddressSets<'m> {
    model: &'m Model,
    paths: &'m PeerPaths,
    zones: HashMap<(Zone, Side), SharedSet>,
    /// By network, subject, the project of the rule's endpoint, and whether the rule allows.
    containers: HashMap<(SegmentId, Selection, Option<&'m str>, bool), SharedSet>,
    members: HashMap<SegmentId, Vec<Member<'m>>>,
    backends: Option<Vec<(&'m Service, Vec<Member<'m>>)>>,
}

impl<'m> AddressSets<'m> {
    pub(super) fn new(model: &'m Model, paths: &'m PeerPaths) -> Self {
        Self {
            model,
            paths,
            zones: HashMap::new(),
            containers: HashMap::new(),
            members: HashMap::new(),
            backends: None,
        }
    }

    pub(super) fn zone(&mut self, zone: Zone, side: Side) -> SharedSet {
        let build = || {
            let mut set = AddressSet::default();
            let zones = Zones::new(self.model, &self.paths.host_addresses);
            set.members = match side {
                Side::Source => zones.addresses(zone),
                Side::Destination { allows } => zones.destinations(zone, allows),
            };
            set.share(true)
        };
        self.zones.entry((zone, side)).or_insert_with(build).clone()
    }

    pub(super) fn containers(
        &mut self,
        network: &Network,
        selection: Selection,
        project: Option<&'m str>,
        allows: bool,
    ) -> SharedSet {
        let key = (network.id, selection, project, allows);
        if let Some(set) = self.containers.get(&key) {
            return set.clone();
        }
        let set =
            self.build(network, |member| member.matches(&key.1, project), allows).share(allows);
        self.containers.insert(key, set.clone());
        set
    }

    fn build(
        &mut self,
        network: &Network,
        matches: impl Fn(&Member<'_>) -> Option<bool>,
        allows: bool,
    ) -> AddressSet {
        let model = self.model;
        let paths = self.paths;
        let mut set = AddressSet::default();
        let mut by_answer = HashMap::<Option<bool>, Vec<IpAddr>>::new();
        let members = self
            .members
            .entry(network.id)
            .or_insert_with(|| model.members_of(network.id).collect());
        for member in &*members {
            by_answer.entry(matches(member)).or_default().extend(member.addresses());
        }
        if !allows {
            let selected = members.iter().filter(|member| matches(member) == Some(true));
            set.masqueraded = masqueraded_addresses(model, paths, network, selected);
        }
        let with_backends = |service: &'m std::sync::Arc<Service>| {
            (&**service, model.backends_of(service).collect())
        };
        for (service, backends) in &*self
            .backends
            .get_or_insert_with(|| model.services.values().map(with_backends).collect())
        {
            let answer = service_answer(backends.iter().map(&matches).collect(), allows);
            if service.segment == network.id {
                by_answer.entry(answer).or_default().extend(&service.vips);
            }
            if answer.unwrap_or(!allows) {
                set.published.extend(published_ports(model, paths, service));
            }
        }
        let [members, others, unknown] = [Some(true), Some(false), None]
            .map(|answer| Ranges::of_addresses(by_answer.remove(&answer).unwrap_or_default()));
        set.members = members;
        set.unknown = unknown;
        if !allows && network.spec.overlay.is_some() && network.spec.anti_spoof {
            // Any free address may be that of a container whose record is on its way.
            let subnets = network.spec.subnets.iter();
            let gateways =
                Ranges::of_addresses(subnets.clone().filter_map(|subnet| subnet.gateway));
            let candidates =
                ranges_of(subnets.map(|subnet| subnet.prefix).chain("fe80::/64".parse().ok()));
            set.unknown = candidates.without(&gateways).without(&others);
        }
        set
    }
}

/// Whether a rule applies to a service, given the answers for its backends. To allow it, all must
/// be selected; to deny it, one. A new backend is taken to be like the others until it is
/// identified, so that scaling interrupts no connection.
fn service_answer(answers: BTreeSet<Option<bool>>, allows: bool) -> Option<bool> {
    match (answers.contains(&Some(true)), answers.contains(&Some(false))) {
        (true, true) => Some(!allows),
        (false, false) if answers.contains(&None) => None,
        (has_selected, _) => Some(has_selected),
    }
}

/// The other addresses that `members` can have when they arrive through a published port. One keeps
/// its own only if it leaves by this network to its own host. Otherwise it has a host's or, through
/// the proxy, its address in another network.
fn masqueraded_addresses<'m>(
    model: &Model,
    paths: &PeerPaths,
    network: &Network,
    members: impl Iterator<Item = &'m Member<'m>>,
) -> Ranges {
    let has_proxy = network.spec.bridge().is_some()
        || network.spec.subnets.iter().any(|subnet| !subnet.is_v4())
        || model.host_port(&network.spec.name).is_none();
    let mut addresses = Vec::new();
    let mut includes_host = false;
    let mut multihomed = BTreeSet::new();
    for member in members.filter(|_| network.publishes) {
        addresses.extend(member.peer().and_then(|peer| model.peers.get(peer)?.known_address()));
        // Another host relays it back.
        addresses.extend(
            model
                .underlay
                .iter()
                .filter(|_| network.vni.is_some())
                .map(|underlay| underlay.address),
        );
        addresses.push(UNVERIFIED_LINK_LOCAL.into());
        includes_host |= has_proxy;
        if member.has_other_networks() {
            multihomed.insert((member.peer(), member.container_name()));
        }
    }
    if !multihomed.is_empty() {
        includes_host = true;
        let others = model.networks.values().filter(|other| other.id != network.id);
        let attachments = others
            .flat_map(|other| model.members_of(other.id))
            .filter(|other| multihomed.contains(&(other.peer(), other.container_name())));
        addresses.extend(attachments.flat_map(Member::addresses));
    }
    if includes_host {
        addresses.extend(own_addresses(model, &paths.host_addresses));
    }
    Ranges::of_addresses(addresses)
}

/// The ports of this host and of its peers that lead to a service.
pub(crate) fn published_ports(
    model: &Model,
    paths: &PeerPaths,
    service: &Service,
) -> Vec<PublishedPorts> {
    let mut ranges = Vec::new();
    let floating = &service.spec.floating;
    for listener in &service.ports {
        let ports = floating.as_written(*listener).published_ports();
        let Some((published, ports)) = listener.published.zip(ports) else {
            continue;
        };
        let backend_hosts =
            BTreeSet::from_iter(model.backends_of(service).map(|backend| backend.peer()));
        let is_serving = |peer| !published.is_local || backend_hosts.contains(&peer);
        let peers = model.peers.values().filter(|peer| {
            peer.segments.contains(&service.segment) || is_cluster_wide(model, paths, service, peer)
        });
        let mut hosts = Vec::from_iter(
            peers
                .filter(|peer| is_serving(Some(&peer.spec.name)))
                .filter_map(|peer| peer.known_address()),
        );
        if is_serving(None) {
            hosts.extend(own_addresses(model, &paths.host_addresses));
        }
        match published.address {
            Some(address) if address.is_unspecified() => {
                hosts.retain(|host| host.is_ipv4() == address.is_ipv4())
            }
            Some(address) => hosts = vec![address],
            None => {}
        }
        hosts.extend(floating.ports_of(*listener).map(|it| it.address));
        let target = match service.targets().next() {
            Some(BackendTarget::Address(_, Some(port))) if service.vips.is_empty() => *port,
            _ => listener.port,
        };
        ranges.push(PublishedPorts::new(
            Ranges::of_addresses(hosts),
            listener.protocol,
            ports,
            target,
        ));
    }
    ranges
}

/// Whether a peer publishes a service's ports without having an endpoint in its network.
fn is_cluster_wide(
    model: &Model,
    paths: &PeerPaths,
    service: &Service,
    peer: &model::objects::Peer,
) -> bool {
    paths.cluster_peers.contains(&peer.spec.name)
        && model.networks.get(&service.spec.network).is_some_and(|network| network.vni.is_some())
}
