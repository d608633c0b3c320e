//! Compares two versions of a network's services, to find the VIPs and backends whose existing
//! connections are affected.

use std::sync::Arc;

use super::{Backend, Service, Services};
use crate::packet::address::Address;

impl Services {
    /// Calls `visit` for each VIP and backend address whose established connections are affected by
    /// a change to `other`. Changes of weights are ignored, since they affect only new connections.
    pub(crate) fn visit_changed(&self, other: &Self, mut visit: impl FnMut(Address)) {
        for (listener, service) in changed_range(&self.listeners, &other.listeners, is_same_entry) {
            let vip = Some(listener.socket.address);
            service.visit_changed(other.find(*listener), vip, &mut visit);
        }
        for (frontend, service) in changed_range(&self.published, &other.published, is_same_entry) {
            let vip = self.vip_of(*frontend).map(|vip| vip.address);
            service.visit_changed(other.published(*frontend), vip, &mut visit);
        }
        changed_range(&self.frontends, &other.frontends, PartialEq::eq)
            .iter()
            .filter(|pair| other.frontends.binary_search(pair).is_err())
            .for_each(|(listener, _)| visit(listener.socket.address));
        if let Some((lan, other)) = self.lan().zip(other.lan()) {
            lan.changed_addresses(other).for_each(visit);
        }
    }
}

impl Service {
    fn visit_changed(
        &self,
        other: Option<&Arc<Self>>,
        vip: Option<Address>,
        visit: &mut impl FnMut(Address),
    ) {
        let frontend_config = |service: &Self| {
            let ports = (service.first, service.extra_ports);
            (service.settings, ports, service.routes_directly(), service.backends.is_empty())
        };
        let other = other.filter(|other| frontend_config(other) == frontend_config(self));
        let socket_and_mac = |backend: &Backend| (backend.socket, backend.mac);
        let mut kept_backends: Vec<_> =
            other.iter().flat_map(|other| &other.backends).map(socket_and_mac).collect();
        kept_backends.sort_unstable();
        let removed_backends = self
            .backends
            .iter()
            .filter(|old| kept_backends.binary_search(&socket_and_mac(old)).is_err());
        let vip = vip.filter(|_| other.is_none());
        removed_backends.map(|backend| backend.socket.address).chain(vip).for_each(visit);
    }
}

fn is_same_entry<K: Eq>(first: &(K, Arc<Service>), second: &(K, Arc<Service>)) -> bool {
    first.0 == second.0 && Arc::ptr_eq(&first.1, &second.1)
}

/// `list` without the prefix and the suffix that it shares with `other`.
fn changed_range<'l, T>(list: &'l [T], other: &[T], is_same: impl Fn(&T, &T) -> bool) -> &'l [T] {
    let prefix_len = list.iter().zip(other).take_while(|(a, b)| is_same(a, b)).count();
    let list = &list[prefix_len..];
    let other = &other[prefix_len..];
    let from_end = list.iter().rev().zip(other.iter().rev());
    &list[..list.len() - from_end.take_while(|(a, b)| is_same(a, b)).count()]
}
