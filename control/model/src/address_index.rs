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
    /// By the name's hash. Names on other hosts may repeat.
    names: Map<(SegmentId, u64, MacAddr), ()>,
}

/// An endpoint of a network, on this host or another.
#[derive(Debug, Clone, Copy)]
pub struct EndpointRef<'m> {
    /// Its station's address.
    pub mac: MacAddr,
    /// What it has: each address with its subnet's prefix length.
    pub addresses: &'m [IpNet],
    /// The endpoint, if it is one of this host.
    pub endpoint: Option<&'m Endpoint>,
}

impl AddressIndex {
    /// Those of endpoints on other hosts.
    pub(crate) fn of(remotes: &Map<MacKey, Arc<Remote>>) -> Self {
        let addresses = remotes.values().flat_map(|remote| {
            remote.addresses.iter().map(|net| ((remote.segment, net.addr()), remote.mac))
        });
        let names = remotes.values().filter_map(|remote| Some((name_of(remote)?, ())));
        Self { addresses: addresses.collect(), names: names.collect() }
    }

    pub(crate) fn add_remote(&mut self, remote: &Remote) {
        self.add(remote.segment, remote.mac, &remote.addresses);
        name_of(remote).map(|name| self.names.insert(name, ()));
    }

    pub(crate) fn remove_remote(&mut self, remote: &Remote) {
        self.remove(remote.segment, remote.mac, &remote.addresses);
        name_of(remote).map(|name| self.names.remove(&name));
    }

    pub(crate) fn add(&mut self, segment: SegmentId, mac: MacAddr, addresses: &[IpNet]) {
        for net in addresses {
            self.addresses.insert((segment, net.addr()), mac);
        }
    }

    /// What belongs to another station by now stays.
    pub(crate) fn remove(&mut self, segment: SegmentId, mac: MacAddr, addresses: &[IpNet]) {
        for place in addresses.iter().map(|net| (segment, net.addr())) {
            if self.addresses.get(&place) == Some(&mac) {
                self.addresses.remove(&place);
            }
        }
    }
}

impl Model {
    /// Who is at a place in a segment. Of several with one name, an endpoint of this host comes first.
    pub fn resident(&self, segment: SegmentId, place: &BackendTarget) -> Option<EndpointRef<'_>> {
        match place {
            BackendTarget::Endpoint(name) => {
                let here = self.endpoints.get(name).filter(|endpoint| endpoint.segment == segment);
                here.map(|endpoint| EndpointRef::from(&**endpoint))
                    .or_else(|| self.remote(segment, name))
            }
            BackendTarget::Address(address, _) => {
                let station = (segment, *self.whereabouts.addresses.get(&(segment, *address))?);
                let here =
                    self.residents.get(&station).map(|endpoint| EndpointRef::from(&**endpoint));
                here.or_else(|| {
                    self.remotes.get(&station).map(|remote| EndpointRef::from(&**remote))
                })
            }
        }
    }

    /// Where a backend answers what is sent to `port` of its service, and who that is. It is there for one IP
    /// version, or for both.
    pub fn backend(
        &self,
        segment: SegmentId,
        place: &BackendTarget,
        (is_ipv4, port): (bool, u16),
    ) -> Option<(SocketAddr, EndpointRef<'_>)> {
        let resident = self.resident(segment, place)?;
        let (address, port) = match *place {
            BackendTarget::Endpoint(_) => {
                let mut own = resident.addresses.iter().map(IpNet::addr);
                (own.find(|own| own.is_ipv4() == is_ipv4)?, port)
            }
            BackendTarget::Address(address, own) => (address, own.unwrap_or(port)),
        };
        (address.is_ipv4() == is_ipv4).then_some((SocketAddr::new(address, port), resident))
    }

    /// The peer that has what is at a place in a segment, if that is not here.
    pub fn host(&self, segment: SegmentId, place: &BackendTarget) -> Option<&str> {
        let resident = self.resident(segment, place).filter(|one| one.endpoint.is_none())?;
        Some(&self.remotes.get(&(segment, resident.mac))?.spec.peer)
    }

    fn remote(&self, segment: SegmentId, name: &str) -> Option<EndpointRef<'_>> {
        let (_, hash, _) = key(segment, name, MacAddr::default());
        let alike = self.whereabouts.names.from(&(segment, hash, MacAddr::default()));
        let alike = alike.map(|(key, ())| *key).take_while(|key| (key.0, key.1) == (segment, hash));
        let mut remotes = alike.filter_map(|(_, _, mac)| self.remotes.get(&(segment, mac)));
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

fn name_of(remote: &Remote) -> Option<(SegmentId, u64, MacAddr)> {
    Some(key(remote.segment, remote.spec.name.as_deref()?, remote.mac))
}

fn key(segment: SegmentId, name: &str, mac: MacAddr) -> (SegmentId, u64, MacAddr) {
    (segment, fnv1a(name.bytes()), mac)
}
