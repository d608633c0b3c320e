//! An index of endpoints by IP address and name, so that services find their backends without
//! scanning all endpoints.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use base::cow_map::Map;
use base::hash::fnv1a;
use config::service::BackendTarget;
use dataplane::ids::{MacAddr, SegmentId};
use ipnet::IpNet;

use super::{MacKey, Remote};
use crate::objects::{Endpoint, Model};

/// Finds the MAC address of a local or remote endpoint by IP address or alias, or of a remote
/// endpoint by name.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct AddressIndex {
    macs_by_ip: Map<(SegmentId, IpAddr), MacAddr>,
    /// The set of (segment, hash of a name or alias, MAC address). The MAC address is in the key
    /// because names are not unique.
    name_index: Map<(SegmentId, u64, MacAddr), ()>,
}

/// An endpoint of a network, on this host or another.
#[derive(Debug, Clone, Copy)]
pub struct EndpointRef<'m> {
    /// The MAC address.
    pub mac: MacAddr,
    /// The IP addresses, with their subnets' prefix lengths.
    pub addresses: &'m [IpNet],
    /// The endpoint, if it is local.
    pub endpoint: Option<&'m Endpoint>,
}

impl AddressIndex {
    pub(crate) fn from_remotes(remotes: &Map<MacKey, Arc<Remote>>) -> Self {
        let addresses = remotes.values().flat_map(|remote| {
            remote.addresses.iter().map(|net| ((remote.segment, net.addr()), remote.mac))
        });
        let names = remotes.values().flat_map(|remote| name_keys(remote)).map(|key| (key, ()));
        Self { macs_by_ip: addresses.collect(), name_index: names.collect() }
    }

    pub(crate) fn add_remote(&mut self, remote: &Remote) {
        self.insert_ips(remote.segment, remote.mac, &remote.addresses);
        for key in name_keys(remote) {
            self.name_index.insert(key, ());
        }
    }

    pub(crate) fn remove_remote(&mut self, remote: &Remote) {
        self.remove_ips(remote.segment, remote.mac, &remote.addresses);
        for key in name_keys(remote) {
            self.name_index.remove(&key);
        }
    }

    pub(crate) fn add_endpoint(&mut self, (segment, mac): MacKey, endpoint: &Endpoint) {
        self.insert_ips(segment, mac, &endpoint.addresses);
        for alias in &endpoint.spec.aliases {
            self.name_index.insert(hashed_key(segment, alias, mac), ());
        }
    }

    pub(crate) fn remove_endpoint(&mut self, (segment, mac): MacKey, endpoint: &Endpoint) {
        self.remove_ips(segment, mac, &endpoint.addresses);
        for alias in &endpoint.spec.aliases {
            self.name_index.remove(&hashed_key(segment, alias, mac));
        }
    }

    /// The endpoints and remotes that have a name or alias with the same hash as `name`. The caller
    /// must compare the names.
    fn hash_matches(&self, segment: SegmentId, name: &str) -> impl Iterator<Item = MacKey> {
        let start = hashed_key(segment, name, MacAddr::default());
        let keys = self.name_index.from(&start).map(|(key, ())| *key);
        keys.take_while(move |key| (key.0, key.1) == (segment, start.1)).map(|key| (key.0, key.2))
    }

    fn insert_ips(&mut self, segment: SegmentId, mac: MacAddr, addresses: &[IpNet]) {
        for net in addresses {
            self.macs_by_ip.insert((segment, net.addr()), mac);
        }
    }

    /// Removes the addresses, except those that have since been assigned to another MAC address.
    fn remove_ips(&mut self, segment: SegmentId, mac: MacAddr, addresses: &[IpNet]) {
        for entry in addresses.iter().map(|net| (segment, net.addr())) {
            if self.macs_by_ip.get(&entry) == Some(&mac) {
                self.macs_by_ip.remove(&entry);
            }
        }
    }
}

impl Model {
    /// The endpoint that `target` refers to in a segment. A local endpoint wins over remotes of the
    /// same name.
    pub fn address_owner(
        &self,
        segment: SegmentId,
        target: &BackendTarget,
    ) -> Option<EndpointRef<'_>> {
        match target {
            BackendTarget::Endpoint(name) => {
                let local = self.endpoints.get(name).filter(|endpoint| endpoint.segment == segment);
                let local = local.filter(|_| !self.is_standby(name));
                let local = local.map(|endpoint| EndpointRef::from(&**endpoint));
                local.or_else(|| self.remote_by_name(segment, name))
            }
            BackendTarget::Address(address, _) => {
                let key = (segment, *self.address_index.macs_by_ip.get(&(segment, *address))?);
                let local =
                    self.endpoints_by_mac.get(&key).map(|endpoint| EndpointRef::from(&**endpoint));
                local.or_else(|| self.remotes.get(&key).map(|remote| EndpointRef::from(&**remote)))
            }
        }
    }

    /// Resolves a backend to its socket address and endpoint, for the service's `port` and one IP
    /// version. `None` if the backend does not exist or has no address of that version.
    pub fn backend(
        &self,
        segment: SegmentId,
        target: &BackendTarget,
        (is_ipv4, port): (bool, u16),
    ) -> Option<(SocketAddr, EndpointRef<'_>)> {
        let endpoint = self.address_owner(segment, target)?;
        let (address, port) = match *target {
            BackendTarget::Endpoint(_) => {
                let mut addresses = endpoint.addresses.iter().map(IpNet::addr);
                (addresses.find(|address| address.is_ipv4() == is_ipv4)?, port)
            }
            BackendTarget::Address(address, own_port) => (address, own_port.unwrap_or(port)),
        };
        (address.is_ipv4() == is_ipv4).then_some((SocketAddr::new(address, port), endpoint))
    }

    /// The name of the peer that hosts the backend `target`; `None` if it is local or unknown.
    pub fn host(&self, segment: SegmentId, target: &BackendTarget) -> Option<&str> {
        let remote =
            self.address_owner(segment, target).filter(|remote| remote.endpoint.is_none())?;
        Some(&self.remotes.get(&(segment, remote.mac))?.spec.peer)
    }

    /// The names of the local and remote endpoints that have the alias or selector `target`, each
    /// with its index in the endpoint's aliases, which are followed by its selectors.
    pub fn with_alias(&self, segment: SegmentId, target: &BackendTarget) -> Vec<(&String, usize)> {
        let BackendTarget::Endpoint(alias) = target else { return Vec::new() };
        let with_alias_index = |key: MacKey| {
            let (name, aliases) = match (self.endpoints_by_mac.get(&key), self.remotes.get(&key)) {
                (Some(endpoint), _) => (&endpoint.spec.name, &endpoint.spec.aliases),
                (None, remote) => (remote?.spec.name.as_ref()?, &remote?.spec.aliases),
            };
            Some((name, aliases.iter().position(|other| other == alias)?))
        };
        let with_selector_index = |(name, position): (&String, usize)| {
            let endpoint = self
                .endpoints
                .get(name)
                .filter(|found| found.segment == segment && !self.is_standby(name))?;
            Some((&endpoint.spec.name, endpoint.spec.aliases.len() + position))
        };
        let by_alias = self.address_index.hash_matches(segment, alias).filter_map(with_alias_index);
        let by_selector = self.selector_index.endpoints_with(alias).filter_map(with_selector_index);
        by_alias.chain(by_selector).collect()
    }

    fn remote_by_name(&self, segment: SegmentId, name: &str) -> Option<EndpointRef<'_>> {
        let candidates = self.address_index.hash_matches(segment, name);
        let mut remotes = candidates.filter_map(|key| self.remotes.get(&key));
        let remote = remotes.find(|remote| remote.spec.name.as_deref() == Some(name))?;
        Some(EndpointRef::from(&**remote))
    }
}

impl<'m> From<&'m Endpoint> for EndpointRef<'m> {
    fn from(endpoint: &'m Endpoint) -> Self {
        Self { mac: endpoint.mac, addresses: &endpoint.addresses, endpoint: Some(endpoint) }
    }
}

impl<'m> From<&'m Remote> for EndpointRef<'m> {
    fn from(remote: &'m Remote) -> Self {
        Self { mac: remote.mac, addresses: &remote.addresses, endpoint: None }
    }
}

fn name_keys(remote: &Remote) -> impl Iterator<Item = (SegmentId, u64, MacAddr)> {
    let names = remote.spec.name.iter().chain(&remote.spec.aliases);
    names.map(|name| hashed_key(remote.segment, name, remote.mac))
}

fn hashed_key(segment: SegmentId, name: &str, mac: MacAddr) -> (SegmentId, u64, MacAddr) {
    (segment, fnv1a(name.bytes()), mac)
}
