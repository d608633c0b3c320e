//! Gives names to the ends of a worker's events.

use std::cell::OnceCell;
use std::collections::HashMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use config::policy::{Zone, protocol_word};
use dataplane::ids::SegmentId;
use dataplane::wire::protocol;
use model::access::{EffectivePolicy, Member};
use model::objects::{Endpoint, Model, Service};
use pipelines::packet::address::Socket;
use pipelines::tables::connection_log::{Event, Judgement};
use pipelines::tables::policy::{Direction, PublishedPorts, Ranges};
use protocols::dns::access::DnsAccess;

use super::record::{Attachment, LOOKUP_PROTOCOL, Party, PartyKind, Relation, Verdict};
use super::remedy::Remedy;
use crate::adjacency::PeerPaths;
use crate::compile::policy::{sets, zones};

/// A flow that the rules of an endpoint deny.
#[derive(Debug, Clone, Copy)]
pub struct DeniedFlow {
    /// Whether the endpoint is the initiator.
    pub is_outgoing: bool,
    /// The IP protocol.
    pub protocol: u8,
    /// The address of the end that is not the endpoint, and the responder's port.
    pub other: SocketAddr,
    /// The verdict of the rules.
    pub judgement: Judgement,
}

/// What would allow a flow, as the connection log would say it.
pub fn find_remedy(
    model: &Model,
    paths: &PeerPaths,
    dns: &DnsAccess,
    endpoint: &Endpoint,
    flow: DeniedFlow,
) -> Option<Remedy> {
    let DeniedFlow { is_outgoing, protocol, other, judgement } = flow;
    let direction = if is_outgoing { Direction::Sent } else { Direction::Received };
    let flow = Flow { direction, protocol, other: other.into(), judgement };
    Namer::new(model, paths, dns).describe(&Viewpoint::of(model, endpoint), flow).remedy
}

/// The endpoint at which flows are named, with one version of its policy.
pub(super) struct Viewpoint {
    pub(super) attachment: Arc<Attachment>,
    pub(super) segment: SegmentId,
    pub(super) policy: EffectivePolicy,
}

/// All of an event that its names depend on.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct Flow {
    direction: Direction,
    protocol: u8,
    /// As [`other_end`].
    other: Socket,
    judgement: Judgement,
}

/// Names events by one model. Events that differ only in the initiator's port share the result.
pub(super) struct Namer<'m> {
    model: &'m Model,
    paths: &'m PeerPaths,
    dns: &'m DnsAccess,
    zones: OnceCell<[(Zone, Ranges); 3]>,
    published: OnceCell<Vec<(&'m Service, Vec<PublishedPorts>)>>,
    relations: HashMap<(u64, Flow), Arc<Relation>>,
}

impl<'m> Namer<'m> {
    pub(super) fn new(model: &'m Model, paths: &'m PeerPaths, dns: &'m DnsAccess) -> Self {
        Self {
            model,
            paths,
            dns,
            zones: OnceCell::new(),
            published: OnceCell::new(),
            relations: HashMap::new(),
        }
    }

    pub(super) fn relation(&mut self, source: &Viewpoint, event: &Event) -> Arc<Relation> {
        let Event { direction, protocol, judgement, .. } = *event;
        let flow = Flow { direction, protocol, other: other_end(event), judgement };
        let key = (event.writer, flow);
        if let Some(relation) = self.relations.get(&key) {
            return Arc::clone(relation);
        }
        let relation = Arc::new(self.describe(source, flow));
        self.relations.insert(key, Arc::clone(&relation));
        relation
    }

    fn describe(&self, source: &Viewpoint, flow: Flow) -> Relation {
        let is_outgoing = flow.direction == Direction::Sent;
        let Socket { address, mut port } = flow.other;
        let address = IpAddr::from(address);
        let mut domains = Vec::new();
        let other = if let Some(member) = self.member_at(source, address) {
            Party::of(&member)
        } else if !is_outgoing {
            self.external(PartyKind::Zone, self.zone_of(address).to_string(), address)
        } else if let Some((service, target)) = self.service_at(source, flow) {
            port = target;
            self.service_party(service)
        } else {
            domains = self.dns.lock().names_of(&source.attachment.endpoint, address);
            self.destination(source, domains.first(), address, port)
        };
        let own = source.attachment.container.clone();
        let (from, to) = if is_outgoing { (own, other) } else { (other, own) };
        let judgement = flow.judgement;
        let policy =
            if judgement.is_of_network { &source.policy.network } else { &source.policy.endpoint };
        let rule =
            judgement.rule.and_then(|index| policy.as_ref()?.rules.as_ref()?.get(index as usize));
        let number = if flow.protocol == protocol::ICMPV6 { protocol::ICMP } else { flow.protocol };
        let mut relation = Relation {
            is_outgoing,
            from,
            to,
            protocol: protocol_word(number),
            port: matches!(number, protocol::TCP | protocol::UDP | protocol::SCTP).then_some(port),
            domains,
            verdict: match judgement {
                Judgement { allows: true, .. } => Verdict::Allowed,
                Judgement { lacks_identity: true, .. } => Verdict::Pending,
                _ => source.denial(),
            },
            rule: rule.map(ToString::to_string),
            remedy: None,
        };
        if matches!(relation.verdict, Verdict::Denied | Verdict::WouldDeny) {
            let is_of_site = self.zone_of(address) == Zone::Private
                && self.model.routed_links().iter().any(|link| link.peer_with(address).is_some());
            relation.remedy =
                Remedy::for_connection(&relation, (address, is_of_site), &source.policy, rule);
        }
        relation
    }

    fn member_at(&self, source: &Viewpoint, address: IpAddr) -> Option<Member<'m>> {
        if matches!(address, IpAddr::V6(address) if address.is_unicast_link_local()) {
            return self
                .model
                .members_of(source.segment)
                .find(|member| member.addresses().any(|own| own == address));
        }
        self.model.member_at(source.segment, address)
    }

    /// The service whose VIP or published port is the destination, and its own port.
    fn service_at(&self, source: &Viewpoint, flow: Flow) -> Option<(&'m Service, u16)> {
        let socket = flow.other;
        if let Some(service) = self
            .model
            .services_of(source.segment)
            .find(|service| service.vips.contains(&socket.address.into()))
        {
            return Some((service, socket.port));
        }
        let published = self.published.get_or_init(|| {
            let services = self.model.services.values();
            services
                .map(|service| (&**service, sets::published_ports(self.model, self.paths, service)))
                .collect()
        });
        published.iter().find_map(|(service, ranges)| {
            Some((*service, ranges.iter().find_map(|range| range.target(flow.protocol, socket))?))
        })
    }

    /// A service has the names that its backends share.
    fn service_party(&self, service: &Service) -> Party {
        let mut backends =
            Vec::from_iter(self.model.backends_of(service).map(|backend| Party::of(&backend)));
        if service.spec.is_container_port() && backends.len() == 1 {
            return backends.remove(0);
        }
        backends.retain(|backend| backend.kind == PartyKind::Container);
        backends.dedup_by(|a, b| (&a.project, &a.service) == (&b.project, &b.service));
        let (project, name) = match &backends[..] {
            [Party { project, service: Some(name), .. }] => (project.clone(), name),
            _ => (None, &service.spec.name),
        };
        let full_name =
            project.as_ref().map_or_else(|| name.clone(), |project| format!("{project}/{name}"));
        Party { project, service: Some(name.clone()), ..Party::new(PartyKind::Service, full_name) }
    }

    fn destination(
        &self,
        source: &Viewpoint,
        domain: Option<&String>,
        address: IpAddr,
        port: u16,
    ) -> Party {
        let container = self.model.container(&source.attachment.endpoint);
        let (kind, name) = match domain {
            Some(domain) => (PartyKind::Domain, domain.clone()),
            None if port == 53
                && container.is_some_and(|container| container.dns.contains(&address)) =>
            {
                (PartyKind::NameServer, address.to_string())
            }
            None if self.zone_of(address) == Zone::Host => {
                (PartyKind::Zone, Zone::Host.to_string())
            }
            None => (PartyKind::Address, address.to_string()),
        };
        let mut party = self.external(kind, name, address);
        // No zone allows connections to a public on-link prefix, so a rule has to name it.
        let mut on_link = self.paths.host_addresses.on_link.iter();
        if let Some(prefix) = on_link.find(|prefix| prefix.contains(&address))
            && self.zone_of(address) == Zone::Internet
        {
            party.zone = Some(format!("@{prefix}"));
        }
        party
    }

    fn external(&self, kind: PartyKind, name: String, address: IpAddr) -> Party {
        Party { zone: Some(self.zone_of(address).to_string()), ..Party::new(kind, name) }
    }

    fn zone_of(&self, address: IpAddr) -> Zone {
        let zones = self.zones.get_or_init(|| {
            let zones = zones::Zones::new(self.model, &self.paths.host_addresses);
            Zone::ALL.map(|zone| (zone, zones.addresses(zone)))
        });
        zones
            .iter()
            .find(|(_, ranges)| ranges.contains(address.into()))
            .map_or(Zone::Private, |(zone, _)| *zone)
    }
}

impl Viewpoint {
    pub(super) fn of(model: &Model, endpoint: &Endpoint) -> Self {
        Self {
            attachment: Arc::new(Attachment::of(model, endpoint)),
            segment: endpoint.segment,
            policy: model.effective_policy(endpoint),
        }
    }

    pub(super) fn lookup(&self, name: String, verdict: Verdict) -> Relation {
        Relation {
            is_outgoing: true,
            from: self.attachment.container.clone(),
            to: Party::new(PartyKind::Domain, name.clone()),
            protocol: LOOKUP_PROTOCOL.to_owned(),
            port: None,
            verdict,
            rule: self.policy.rule_for_name(&name).map(ToString::to_string),
            remedy: (verdict != Verdict::Allowed).then(|| self.lookup_remedy(&name)).flatten(),
            domains: vec![name],
        }
    }

    pub(super) fn denial(&self) -> Verdict {
        if self.policy.is_audit() { Verdict::WouldDeny } else { Verdict::Denied }
    }

    fn lookup_remedy(&self, name: &str) -> Option<Remedy> {
        Remedy::for_lookup(name).map(|remedy| remedy.within(&self.policy))
    }
}

/// The address of the end that is not the endpoint, and the responder's port.
pub(super) fn other_end(event: &Event) -> Socket {
    match event.direction {
        Direction::Sent => event.ends.destination,
        Direction::Received => {
            Socket { address: event.ends.source.address, ..event.ends.destination }
        }
    }
}
