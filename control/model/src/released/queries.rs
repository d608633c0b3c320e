//! The methods of the released [`Model`]. Those of [`objects::Model`] do the work.

use std::collections::{BTreeSet, HashMap};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use base::cow_map::Map;
use config::policy::Policy;
use config::service::{Backend, BackendTarget};
use config::{Access, Container, Routing, Selectors};
use dataplane::ids::{MacAddr, PortId, SegmentId};

use super::change::Change;
use super::model::Model;
use super::objects::{Endpoint, EndpointRef, Network, Peer, Service};
use crate::access::{EffectivePolicy, Member, RemoteIdentity};
use crate::{Avoidance, BackendEligibility, Guest, objects};

/// Defines methods that only forward, because a path such as `Model::port` does not dereference.
macro_rules! forward {
    ($(fn $name:ident($($argument:ident: $type:ty),*) -> $result:ty;)*) => {$(
        pub fn $name(&self, $($argument: $type),*) -> $result {
            (**self).$name($($argument),*)
        }
    )*};
}

impl Model {
    forward! {
        fn container(endpoint: &str) -> Option<&Arc<Container>>;
        fn endpoint_policy(endpoint: &str) -> Option<&Arc<Policy>>;
        fn network_policy(network: &str) -> Option<&Arc<Policy>>;
        fn guest(name: &str) -> Option<&Guest>;
        fn guest_with_mac(network: &str, mac: MacAddr) -> Option<&Guest>;
        fn guests() -> impl Iterator<Item = &Guest>;
        fn is_standby(name: &str) -> bool;
        fn has_egress() -> bool;
        fn includes_host() -> bool;
        fn host(segment: SegmentId, target: &BackendTarget) -> Option<&str>;
        fn with_alias(segment: SegmentId, target: &BackendTarget) -> Vec<(&String, usize)>;
        fn identifies_clients(segment: SegmentId) -> bool;
        fn member_at(segment: SegmentId, address: IpAddr) -> Option<Member<'_>>;
        fn members_of(segment: SegmentId) -> impl Iterator<Item = Member<'_>>;
        fn peer_avoidance(peer: &str) -> Option<Avoidance>;
        fn port(name: &str) -> Option<PortId>;
        fn ports() -> impl Iterator<Item = (PortId, &str)>;
        fn segments() -> HashMap<SegmentId, String>;
        fn selectors() -> &Map<String, Selectors>;
        fn selectors_in_rules() -> BTreeSet<(&str, String)>;
        fn selectors_of(endpoint: &str) -> &[String];
    }

    pub fn diff(old: &Self, new: &Self) -> Vec<Change> {
        objects::Model::diff(old, new).iter().map(Change::from).collect()
    }

    pub fn masquerades(&self) -> bool {
        false
    }

    pub fn routing(&self, network: &str) -> &Routing {
        static DEFAULT: Routing = Routing::DEFAULT;
        let routings = self.revision().routings.get_or_init(|| {
            let networks = (**self).networks.iter();
            networks
                .map(|(name, network)| (name.clone(), Arc::clone(&network.spec).into()))
                .collect()
        });
        routings.get(network).unwrap_or(&DEFAULT)
    }

    pub fn access(&self) -> &Map<String, Access> {
        self.revision().access.get_or_init(|| {
            let endpoints = (**self).endpoints.iter();
            let access = endpoints.map(|(name, it)| (name.clone(), Access::from(&*it.spec)));
            access.filter(|(_, access)| *access != Access::default()).collect()
        })
    }

    pub fn members(&self) -> impl Iterator<Item = &Arc<Endpoint>> {
        (**self).members().filter_map(|it| self.released_endpoint(it))
    }

    pub fn endpoints_of(&self, network: &str) -> impl Iterator<Item = &Arc<Endpoint>> {
        (**self).endpoints_of(network).filter_map(|it| self.released_endpoint(it))
    }

    pub fn endpoints_with_rules_for(&self, name: &str) -> impl Iterator<Item = &Arc<Endpoint>> {
        (**self).endpoints_with_rules_for(name).filter_map(|it| self.released_endpoint(it))
    }

    pub fn extended_endpoints(&self) -> impl Iterator<Item = &Arc<Endpoint>> {
        (**self).extended_endpoints().filter_map(|it| self.released_endpoint(it))
    }

    pub fn in_other_networks(&self, endpoint: &Endpoint) -> impl Iterator<Item = &Arc<Endpoint>> {
        let endpoint = endpoint.complete(self);
        let others =
            (**self).in_other_networks(&endpoint).filter_map(|it| self.released_endpoint(it));
        Vec::from_iter(others).into_iter()
    }

    pub fn in_same_netns(&self, endpoint: &Endpoint) -> impl Iterator<Item = &Arc<Endpoint>> {
        let endpoint = endpoint.complete(self);
        let others = (**self).in_same_netns(&endpoint).filter_map(|it| self.released_endpoint(it));
        Vec::from_iter(others).into_iter()
    }

    pub fn host_port(&self, network: &str) -> Option<&Arc<Endpoint>> {
        self.released_endpoint((**self).host_port(network)?)
    }

    pub fn bridge_port(&self, bridge: &str) -> Option<&Arc<Endpoint>> {
        self.released_endpoint((**self).bridge_port(bridge)?)
    }

    pub fn port_name<'a>(&'a self, endpoint: &'a Endpoint) -> &'a str {
        let network = endpoint.is_host_port().then(|| self.networks.get(&endpoint.spec.network));
        network.flatten().and_then(|network| network.spec.bridge()).unwrap_or(&endpoint.spec.name)
    }

    pub fn kind_of(&self, endpoint: &Endpoint) -> &'static str {
        endpoint.complete(self).spec.kind()
    }

    pub fn effective_policy(&self, endpoint: &Endpoint) -> EffectivePolicy {
        self.policy_of(&endpoint.spec.name, &endpoint.spec.network)
    }

    pub fn identity_for_peers<'s>(
        &self,
        endpoint: &Endpoint,
        selectors: impl Iterator<Item = &'s String>,
    ) -> Option<RemoteIdentity> {
        (**self).identity_for_peers(&endpoint.complete(self), selectors)
    }

    pub fn extended_networks(&self) -> impl Iterator<Item = &Arc<Network>> {
        (**self).extended_networks().filter_map(|it| self.networks.get(&it.spec.name))
    }

    pub fn avoided_peers(&self) -> impl Iterator<Item = (&Peer, Avoidance)> {
        let avoided = (**self).avoided_peers();
        avoided
            .filter_map(|(peer, avoidance)| Some((&**self.peers.get(&peer.spec.name)?, avoidance)))
    }

    pub fn address_owner(
        &self,
        segment: SegmentId,
        target: &BackendTarget,
    ) -> Option<EndpointRef<'_>> {
        (**self).address_owner(segment, target).map(|owner| self.released_ref(owner))
    }

    pub fn backend(
        &self,
        segment: SegmentId,
        target: &BackendTarget,
        port: (bool, u16),
    ) -> Option<(SocketAddr, EndpointRef<'_>)> {
        let (socket, owner) = (**self).backend(segment, target, port)?;
        Some((socket, self.released_ref(owner)))
    }

    pub fn services_of(&self, segment: SegmentId) -> impl Iterator<Item = &Arc<Service>> {
        let entries = self.listening.from(&(segment, String::new()));
        entries.take_while(move |((id, _), _)| *id == segment).map(|(_, service)| service)
    }

    pub fn backed_by(&self, change: &Change) -> Vec<&Arc<Service>> {
        let services = (**self).backed_by(&change.complete(self, self));
        services.into_iter().filter_map(|it| self.services.get(&it.spec.name)).collect()
    }

    pub fn backed_here(&self, endpoint: &Endpoint) -> impl Iterator<Item = &Arc<Service>> {
        let endpoint = endpoint.complete(self);
        let services = (**self).backed_here(&endpoint);
        Vec::from_iter(services.filter_map(|it| self.services.get(&it.spec.name))).into_iter()
    }

    pub fn backends_of<'m>(&'m self, service: &'m Service) -> impl Iterator<Item = Member<'m>> {
        Vec::from_iter((**self).backends_of(&service.complete(self))).into_iter()
    }

    pub fn weighted_backends<'m>(
        &'m self,
        service: &'m Service,
    ) -> impl Iterator<Item = (&'m Backend, BackendEligibility, u16)> {
        let complete = service.complete(self);
        let weights =
            Vec::from_iter((**self).weighted_backends(&complete).map(|(.., weight)| weight));
        let backends = service.backends().zip(weights);
        backends.map(|((backend, eligibility), weight)| (backend, eligibility, weight))
    }

    fn released_endpoint(&self, endpoint: &objects::Endpoint) -> Option<&Arc<Endpoint>> {
        self.endpoints.get(&endpoint.spec.name).or_else(|| self.residents.get(&endpoint.mac_key()?))
    }

    fn released_ref<'m>(&'m self, owner: objects::EndpointRef<'m>) -> EndpointRef<'m> {
        let endpoint = owner.endpoint.and_then(|it| self.released_endpoint(it)).map(Arc::as_ref);
        EndpointRef { mac: owner.mac, addresses: owner.addresses, endpoint }
    }
}
