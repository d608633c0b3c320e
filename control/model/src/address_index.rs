//! An index of endpoints by IP address and name, so that services find their backends without
//! scanning all endpoints.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use base::cow_map::Map;
use base::hash::fnv1a;
use config::service::BackendTarget;
use dataplane::ids::{MacAddr, SegmentId};
use ipnet::IpNet;

use super::{Endpoint, MacKey, Model, Remote};

/// Maps IP addresses, and the names of remotes, to MAC addresses.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct AddressIndex {
    addresses: Map<(SegmentId, IpAddr), MacAddr>,
    /// The remotes, by a hash of the name and by MAC address, because names may repeat across hosts.
    names: Map<(SegmentId, u64, MacAddr), ()>,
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
        let names = remotes.values().filter_map(|remote| Some((name_key(remote)?, ())));
        Self { addresses: addresses.collect(), names: names.collect() }
    }

    pub(crate) fn add_remote(&mut self, remote: &Remote) {
        self.add(remote.segment, remote.mac, &remote.addresses);
        name_key(remote).map(|name| self.names.insert(name, ()));
    }

    pub(crate) fn remove_remote(&mut self, remote: &Remote) {
        self.remove(remote.segment, remote.mac, &remote.addresses);
        name_key(remote).map(|name| self.names.remove(&name));
    }

    pub(crate) fn add(&mut self, segment: SegmentId, mac: MacAddr, addresses: &[IpNet]) {
        for net in addresses {
            self.addresses.insert((segment, net.addr()), mac);
        }
    }

    /// Removes the addresses, except those that have since been assigned to another MAC address.
    pub(crate) fn remove(&mut self, segment: SegmentId, mac: MacAddr, addresses: &[IpNet]) {
        for entry in addresses.iter().map(|net| (segment, net.addr())) {
            if self.addresses.get(&entry) == Some(&mac) {
                self.addresses.remove(&entry);
            }
        }
    }
}

impl Model {
    /// The endpoint that `target` refers to in a segment. A local endpoint wins over remotes of the
    /// same name.
    pub fn resident(&self, segment: SegmentId, target: &BackendTarget) -> Option<EndpointRef<'_>> {
        match target {
            BackendTarget::Endpoint(name) => {
                let local = self.endpoints.get(name).filter(|endpoint| endpoint.segment == segment);
                local
                    .map(|endpoint| EndpointRef::from(&**endpoint))
                    .or_else(|| self.remote_by_name(segment, name))
            }
            BackendTarget::Address(address, _) => {
                let mac_key = (segment, *self.whereabouts.addresses.get(&(segment, *address))?);
                let local =
                    self.residents.get(&mac_key).map(|endpoint| EndpointRef::from(&**endpoint));
                local.or_else(|| {
                    self.remotes.get(&mac_key).map(|remote| EndpointRef::from(&**remote))
                })
            }
        }
    }

    /// The backend's socket address for the service's `port` and one IP version, and its endpoint.
    /// `None` if it has no address of that version.
    pub fn backend(
        &self,
        segment: SegmentId,
        target: &BackendTarget,
        (is_ipv4, port): (bool, u16),
    ) -> Option<(SocketAddr, EndpointRef<'_>)> {
        let endpoint = self.resident(segment, target)?;
        let (address, port) = match *target {
            BackendTarget::Endpoint(_) => {
                let mut addresses = endpoint.addresses.iter().map(IpNet::addr);
                (addresses.find(|address| address.is_ipv4() == is_ipv4)?, port)
            }
            BackendTarget::Address(address, backend_port) => {
                (address, backend_port.unwrap_or(port))
            }
        };
        (address.is_ipv4() == is_ipv4).then_some((SocketAddr::new(address, port), endpoint))
    }

    /// The name of the peer that hosts `target`, unless it is local.
    pub fn host(&self, segment: SegmentId, target: &BackendTarget) -> Option<&str> {
        let remote = self.resident(segment, target).filter(|remote| remote.endpoint.is_none())?;
        Some(&self.remotes.get(&(segment, remote.mac))?.spec.peer)
    }

    fn remote_by_name(&self, segment: SegmentId, name: &str) -> Option<EndpointRef<'_>> {
        let (_, hash, _) = hashed_key(segment, name, MacAddr::default());
        let same_hash = self.whereabouts.names.from(&(segment, hash, MacAddr::default()));
        let same_hash =
            same_hash.map(|(key, ())| *key).take_while(|key| (key.0, key.1) == (segment, hash));
        let mut remotes = same_hash.filter_map(|(_, _, mac)| self.remotes.get(&(segment, mac)));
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

fn name_key(remote: &Remote) -> Option<(SegmentId, u64, MacAddr)> {
    Some(hashed_key(remote.segment, remote.spec.name.as_deref()?, remote.mac))
}

fn hashed_key(segment: SegmentId, name: &str, mac: MacAddr) -> (SegmentId, u64, MacAddr) {
    (segment, fnv1a(name.bytes()), mac)
}
