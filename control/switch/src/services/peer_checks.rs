//! Asks static peers for the results of their health checks.
//!
//! A host cannot check a backend on another host itself, since all hosts of an overlay have the
//! gateway's address, and the reply would stay there. Members of a cluster replicate their results.

use std::collections::{BTreeMap, BTreeSet};

use base::hash::fnv1a;
use dataplane::ids::{PortId, SegmentId};
use model::objects::{Model, Service};
use protocols::guest::notice::{MAX_HEALTH_ITEMS, Notice};

use super::{BackendPort, RemoteFailures};
use crate::adjacency::PeerPaths;
use crate::part::Context;

/// The rounds without a reply or any other packet, after which a peer's backends are down.
const MAX_SILENT_ROUNDS: u32 = 5;
/// The rounds after which a backend without a result counts as unchecked.
const MAX_ROUNDS_WITHOUT_RESULT: u32 = 3;

#[derive(Debug, Default)]
pub(crate) struct PeerChecks {
    peers: BTreeMap<(SegmentId, PortId), Peer>,
}

/// What one peer has reported in one network.
#[derive(Debug, Default)]
struct Peer {
    name: String,
    /// By [`BackendPort::digest`].
    items: BTreeMap<u64, Item>,
    /// A peer that is no heddle never replies.
    has_replied: bool,
}

#[derive(Debug)]
struct Item {
    subject: BackendPort,
    /// `None` if the peer does not check it.
    is_up: Option<bool>,
    /// Whether it is new, and serves nobody until the peer has replied or has failed to.
    awaits_reply: bool,
    /// The rounds in which the peer was asked.
    rounds: u32,
}

impl PeerChecks {
    /// Follows the model's checked backends on static peers, and asks for the results of new ones.
    pub(super) fn follow(&mut self, context: &mut Context<'_>) {
        let model = context.model();
        let mut old = std::mem::take(&mut self.peers);
        let mut is_new = false;
        let has_static_peer = model.peers.len() > context.paths.cluster_peers.len();
        for service in model.services.values().take_while(|_| has_static_peer) {
            for subject in checked_ports(service) {
                let Some(host) = model.host(service.segment, &subject.backend) else { continue };
                let Some(found) =
                    model.peers.get(host).filter(|_| !context.paths.is_cluster_member(host))
                else {
                    continue;
                };
                let key = (service.segment, found.id);
                let old_peer = old.entry(key).or_default();
                let peer = self.peers.entry(key).or_insert_with(|| Peer {
                    name: host.to_owned(),
                    items: BTreeMap::new(),
                    ..*old_peer
                });
                let digest = subject.digest(model, service);
                let item = old_peer.items.remove(&digest);
                is_new |= item.is_none();
                let item = item.unwrap_or_else(|| {
                    let mut statuses = service.spec.backends.iter().zip(&service.backend_statuses);
                    let awaits_reply = statuses.any(|(backend, status)| {
                        status.is_failing && backend.target == subject.backend
                    });
                    Item { subject, is_up: None, awaits_reply, rounds: 0 }
                });
                peer.items.insert(digest, item);
            }
        }
        if is_new {
            self.ask(context);
        }
    }

    /// Runs one round. Call it once a second.
    pub(super) fn maintain(&mut self, context: &mut Context<'_>) {
        for (&key, peer) in &mut self.peers {
            for item in peer.items.values_mut().filter(|_| context.can_send_to(key)) {
                item.rounds = item.rounds.saturating_add(1);
                item.awaits_reply &= item.rounds < MAX_ROUNDS_WITHOUT_RESULT;
            }
        }
        self.ask(context);
    }

    fn ask(&self, context: &mut Context<'_>) {
        for (&key, peer) in &self.peers {
            for items in Vec::from_iter(peer.items.keys().copied()).chunks(MAX_HEALTH_ITEMS) {
                context.send_to_peer(key, &Notice::HealthQuery(items.to_vec()));
            }
        }
    }

    /// Answers a peer's query, or records its reply.
    pub(crate) fn receive(
        &mut self,
        key: (SegmentId, PortId),
        notice: &Notice,
        context: &mut Context<'_>,
    ) {
        match notice {
            Notice::HealthQuery(digests) => {
                context.send_to_peer(
                    key,
                    &Notice::HealthReply(results(context.model(), key.0, digests)),
                );
            }
            Notice::HealthReply(results) => {
                let Some(peer) = self.peers.get_mut(&key) else { return };
                peer.has_replied = true;
                for (digest, is_up) in results {
                    if let Some(item) = peer.items.get_mut(digest) {
                        (item.is_up, item.awaits_reply) = (*is_up, false);
                    }
                }
            }
            _ => {}
        }
    }

    /// What fails its check, awaits its first result, or is on a peer that has fallen silent.
    pub(super) fn failures(&self, paths: &PeerPaths) -> RemoteFailures {
        let mut failures = RemoteFailures::new();
        for (&(_, port), peer) in &self.peers {
            let is_silent =
                peer.has_replied && paths.liveness(port).silent_rounds() >= MAX_SILENT_ROUNDS;
            for item in peer
                .items
                .values()
                .filter(|item| is_silent || item.awaits_reply || item.is_up == Some(false))
            {
                failures.entry(peer.name.clone()).or_default().insert(item.subject.clone());
            }
        }
        failures
    }

    /// Each service with a peer that reports no result for one of its backends.
    pub(super) fn unchecked(&self) -> BTreeSet<(&str, &str)> {
        let lacks_result = |item: &&Item| {
            item.subject.port.is_none()
                && item.is_up.is_none()
                && item.rounds >= MAX_ROUNDS_WITHOUT_RESULT
        };
        let of_peer = self.peers.values().flat_map(|peer| {
            peer.items
                .values()
                .filter(lacks_result)
                .map(|item| (&*item.subject.service, &*peer.name))
        });
        of_peer.collect()
    }
}

impl BackendPort {
    /// Hosts may name a backend differently, so its MAC address identifies it.
    fn digest(&self, model: &Model, service: &Service) -> u64 {
        let mac = model.address_owner(service.segment, &self.backend).map(|owner| owner.mac);
        let ports = [self.backend.port(), self.port].map(|port| port.unwrap_or(0).to_be_bytes());
        fnv1a(
            self.service
                .bytes()
                .chain(mac.unwrap_or_default().0)
                .chain(ports.into_iter().flatten()),
        )
    }
}

/// Each checked backend of a service, as a whole and at each port that has its own result.
fn checked_ports(service: &Service) -> Vec<BackendPort> {
    let spec = &service.spec;
    let ports =
        Vec::from_iter([None].into_iter().chain(spec.ports_checked_alone().into_iter().map(Some)));
    let backends =
        spec.backends.iter().filter(|backend| spec.health.is_some() && backend.is_checked);
    let subjects = backends.flat_map(|backend| {
        ports.iter().map(|&port| BackendPort {
            service: spec.name.clone(),
            backend: backend.target.clone(),
            port,
        })
    });
    subjects.collect()
}

/// Whether each of a query's items is up; `None` for one that this host does not check.
fn results(model: &Model, segment: SegmentId, digests: &[u64]) -> Vec<(u64, Option<bool>)> {
    let digests = digests.iter().take(MAX_HEALTH_ITEMS);
    let mut results = BTreeMap::from_iter(digests.map(|digest| (*digest, None)));
    for service in model.services_of(segment) {
        let failing = BTreeSet::from_iter(service.failing_here(model));
        for subject in checked_ports(service) {
            if let Some(result) = results.get_mut(&subject.digest(model, service))
                && service.is_local(model, &subject.backend)
            {
                let fails = |port| failing.contains(&(&subject.backend, port));
                *result = Some(!fails(None) && !fails(subject.port));
            }
        }
    }
    results.into_iter().collect()
}
