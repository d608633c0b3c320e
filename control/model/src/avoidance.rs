//! Peers whose backends get no new connections from this host, and external backends whose next
//! hop has stopped answering.
//!
//! Avoidance is local and temporary, so it is not part of a service's specification. The backends
//! keep their existing connections.

use std::collections::BTreeMap;
use std::sync::Arc;

use config::service::{Backend, BackendTarget};

use crate::objects::{Change, Model, Peer, Plan, Service};
use crate::{BackendEligibility, Inventory};

/// The condition under which a peer's backends get no new connections from this host.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Avoidance {
    /// The backends are avoided as long as their service has another usable backend.
    IfPossible,
    /// The backends are avoided even if their service has no other backend.
    Always,
    /// Like [`Self::IfPossible`], but only in the networks whose tunnel to the peer is blocked.
    Tunnels {
        /// Whether the cleartext tunnel is blocked.
        vxlan: bool,
        /// Whether the encrypted tunnel is blocked.
        esp: bool,
    },
}

impl Avoidance {
    /// The name by which a drained host avoids its own endpoints.
    pub const OWN_HOST: &str = "";
}

impl Model {
    /// Whether this host is drained.
    pub fn is_drained(&self) -> bool {
        self.avoided_peers.contains_key(Avoidance::OWN_HOST)
    }

    /// [`Service::backends`], each with its weight on this host.
    pub fn weighted_backends<'m>(
        &'m self,
        service: &'m Service,
    ) -> impl Iterator<Item = (&'m Backend, BackendEligibility, u16)> {
        self.weighted_backends_at(service, None)
    }

    /// Like [`Self::weighted_backends`], for one IP version and the first port of one listener.
    pub fn weighted_backends_at<'m>(
        &'m self,
        service: &'m Service,
        listener: Option<(bool, u16)>,
    ) -> impl Iterator<Item = (&'m Backend, BackendEligibility, u16)> {
        let backends = move || {
            let fails = move |backend: &Backend, status| {
                listener.is_some_and(|(_, port)| service.fails_at(&backend.target, status, port))
            };
            service.backends().zip(&service.backend_statuses).map(
                move |((backend, eligibility), status)| {
                    (
                        backend,
                        if fails(backend, status) {
                            BackendEligibility::Nothing
                        } else {
                            eligibility
                        },
                    )
                },
            )
        };
        let is_preferred = |&(backend, eligibility): &(&'m Backend, BackendEligibility)| {
            eligibility == BackendEligibility::All
                && backend.weight > 0
                && self.backend_exists(service, &backend.target, listener)
                && self.backend_avoidance(service, &backend.target).is_none()
        };
        let may_avoid = !self.avoided_peers.is_empty() || !self.lan_state.next_hops.is_empty();
        let has_other_backend = may_avoid && backends().any(|it| is_preferred(&it));
        let has_primary = service.spec.has_backups()
            && backends().filter(is_preferred).any(|(backend, _)| !backend.is_backup);
        backends().map(move |(backend, eligibility)| {
            let weight = match self.backend_avoidance(service, &backend.target) {
                _ if has_primary && backend.is_backup => 0,
                Some(Avoidance::Always) => 0,
                Some(Avoidance::IfPossible) if has_other_backend => 0,
                _ => backend.weight,
            };
            (backend, eligibility, weight)
        })
    }

    /// Whether any backend gets the new connections of one IP version, at any port.
    pub fn serves_ip_version(&self, service: &Service, is_ipv4: bool) -> bool {
        self.weighted_backends(service).any(|(backend, eligibility, _)| {
            eligibility == BackendEligibility::All
                && backend.weight > 0
                && self.backend_exists(service, &backend.target, Some((is_ipv4, 0)))
                && !self.is_silent(service, &backend.target)
        })
    }

    /// Whether a backend is an endpoint or a resolved machine, of the listener's IP version.
    pub fn backend_exists(
        &self,
        service: &Service,
        backend: &BackendTarget,
        listener: Option<(bool, u16)>,
    ) -> bool {
        match (self.external_path(service, backend), listener) {
            (Some(path), None) => path.is_ok_and(|path| path.resolved.is_some()),
            (Some(_), Some(listener)) => {
                self.external_backend(service, backend, listener).is_some()
            }
            (None, None) => self.address_owner(service.segment, backend).is_some(),
            (None, Some(listener)) => self.backend(service.segment, backend, listener).is_some(),
        }
    }

    /// Whether a backend is a machine whose next hop has stopped answering.
    pub fn is_silent(&self, service: &Service, backend: &BackendTarget) -> bool {
        let hop = self.external_path(service, backend).and_then(|path| path.ok()?.resolved);
        hop.is_some_and(|hop| hop.is_silent)
    }

    /// Whether a backend that gets no new connections loses its UDP flows too, which nothing else
    /// would end: a silent machine, or an avoided backend of a service with a floating address.
    pub fn loses_datagram_flows(&self, service: &Service, backend: &BackendTarget) -> bool {
        self.is_silent(service, backend)
            || !service.spec.floating.addresses.is_empty()
                && self.backend_avoidance(service, backend).is_some()
    }

    /// The condition under which a peer's backends get no new connections; `None` if they are used
    /// normally.
    pub fn peer_avoidance(&self, peer: &str) -> Option<Avoidance> {
        self.avoided_peers.get(peer).copied()
    }

    /// The peers whose backends get no new connections, each with its condition.
    pub fn avoided_peers(&self) -> impl Iterator<Item = (&Peer, Avoidance)> {
        let avoided = self.avoided_peers.iter();
        avoided.filter_map(|(name, avoidance)| Some((&**self.peers.get(name)?, *avoidance)))
    }

    /// The hosts of the backends that get new connections and are not avoided, where `None` is this
    /// host.
    pub fn reachable_backend_hosts<'m>(
        &'m self,
        service: &'m Service,
    ) -> impl Iterator<Item = Option<&'m str>> {
        let backends = self.weighted_backends(service).filter(|(backend, eligibility, weight)| {
            *eligibility == BackendEligibility::All
                && *weight > 0
                && self.backend_exists(service, &backend.target, None)
                && self.backend_avoidance(service, &backend.target).is_none()
        });
        backends.map(|(backend, ..)| self.host(service.segment, &backend.target))
    }

    fn backend_avoidance(&self, service: &Service, backend: &BackendTarget) -> Option<Avoidance> {
        if let Some(path) = self.external_path(service, backend) {
            return path.ok()?.resolved?.is_silent.then_some(Avoidance::IfPossible);
        }
        if self.avoided_peers.is_empty() {
            return None;
        }
        let host = self.host(service.segment, backend).unwrap_or(Avoidance::OWN_HOST);
        match self.peer_avoidance(host)? {
            Avoidance::Tunnels { vxlan, esp } => {
                let is_encrypted = self.networks.get(&service.spec.network)?.spec.is_encrypted();
                (if is_encrypted { esp } else { vxlan }).then_some(Avoidance::IfPossible)
            }
            avoidance => Some(avoidance),
        }
    }
}

impl Inventory {
    /// Plans a change of the peers whose backends get no new connections; `None` if they are
    /// unchanged.
    pub fn plan_avoidance(&self, peers: BTreeMap<String, Avoidance>) -> Option<Plan> {
        if *self.model.avoided_peers == peers {
            return None;
        }
        let mut next = self.clone();
        next.model.avoided_peers = Arc::new(peers);
        let is_affected = |service: &&Arc<Service>| {
            let is_avoidance_changed = |target| {
                self.model.backend_avoidance(service, target)
                    != next.model.backend_avoidance(service, target)
            };
            service.targets().any(is_avoidance_changed)
        };
        let services = self.model.services.values().filter(is_affected);
        let changes = services.map(Change::service_recompiled).collect();
        Some(Plan { next, changes, ..Plan::default() })
    }
}
