//! Planning for guests and the host: the addresses that heddle does not lease to them, and the
//! guests' objects in the model.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use config::{Address, PortConfig};
use ipnet::IpNet;

use super::error::PlanError;
use super::planner::Planner;
use crate::desired::DesiredGuest;
use crate::objects::Endpoint;
use crate::{Desired, Guest};

impl Planner<'_> {
    /// Excludes the addresses of guests that are elsewhere from local allocation.
    pub(super) fn exclude_standby_addresses(&mut self, desired: &Desired) {
        for guest in desired.guests.values().filter(|guest| guest.is_standby) {
            for address in &guest.config.addresses {
                self.next.ipam.mark_remote_address(&guest.config.network, address.ip, true);
            }
        }
    }

    /// Plans the guests, after their endpoints.
    pub(super) fn plan_guests(&mut self, desired: &Desired) {
        self.next.model.learns_guest_addresses = desired.learns_guest_addresses;
        let mut guests = BTreeMap::new();
        for (name, guest) in &desired.guests {
            guests.extend(self.plan_guest(desired, guest).map(|guest| (name.clone(), guest)));
        }
        self.next.model.guests = Arc::new(guests);
    }

    /// Gives the ports of kind `host` their addresses outside subnets.
    pub(super) fn plan_host_addresses(&mut self, desired: &Desired) {
        for (_, port) in desired.ports.iter().filter(|(_, port)| port.is_host()) {
            let model = &self.next.model;
            let planned = model.endpoints.get(&port.name).zip(model.networks.get(&port.network));
            let Some((endpoint, network)) = planned else { continue };
            let is_unleased = |address: &&Address| network.spec.needs_no_subnet(port, address.ip);
            let unleased = Vec::from_iter(port.addresses.iter().filter(is_unleased));
            self.add_lan_addresses(&Arc::clone(endpoint), None, &unleased);
        }
    }

    fn plan_guest(&mut self, desired: &Desired, guest: &DesiredGuest) -> Option<Guest> {
        let DesiredGuest { config, is_standby, .. } = guest.clone();
        let endpoint = Arc::clone(self.next.model.endpoints.get(&config.name)?);
        let network = Arc::clone(self.next.model.networks.get(&config.network)?);
        let has_server = self.next.model.has_address_server(&network);
        let network = &network.spec;
        let mac = if is_standby { config.guest_mac(network) } else { endpoint.mac };
        let (unleased, leased): (Vec<&Address>, Vec<_>) = config
            .addresses
            .iter()
            .partition(|address| network.needs_no_subnet(&config, address.ip));
        let has_ipv4 = leased.iter().any(|address| address.ip.is_ipv4())
            || endpoint.addresses.iter().any(|net| net.addr().is_ipv4());
        let uses_lan_dhcp = has_server && config.has_anti_spoof(network) && !has_ipv4;
        let state = desired.guest_states.get(&network.name, mac);
        let lease = state.lease.filter(|_| uses_lan_dhcp);
        if is_standby {
            self.reject_leased_addresses(&config);
        } else {
            self.add_lan_addresses(&endpoint, lease.map(|(net, _)| net.into()), &unleased);
        }
        let mut learned_addresses = state.learned_addresses;
        learned_addresses
            .retain(|ip| !is_standby && self.keep_learned(&network.name, (*ip).into()));
        Some(Guest { config, mac, is_standby, uses_lan_dhcp, learned_addresses })
    }

    /// Gives an endpoint the addresses that its LAN has assigned: a lease, and static
    /// addresses in a network without a subnet.
    fn add_lan_addresses(
        &mut self,
        endpoint: &Endpoint,
        lease: Option<IpNet>,
        statics: &[&Address],
    ) {
        let network = &endpoint.spec.network;
        let is_new = |net: &IpNet| {
            self.local_owner(network, net.addr()).is_none()
                && statics.iter().all(|address| address.ip != net.addr())
        };
        let lease = lease.filter(is_new);
        if lease.is_none() && statics.is_empty() {
            return;
        }
        let statics = statics.iter().map(|Address { ip, prefix_len }| {
            prefix_len.and_then(|len| IpNet::new(*ip, len).ok()).unwrap_or(IpNet::from(*ip))
        });
        let addresses =
            lease.into_iter().chain(endpoint.addresses.clone()).chain(statics).collect();
        self.next.model.insert_endpoint(Arc::new(Endpoint { addresses, ..endpoint.clone() }));
        if let Some(net) = lease {
            self.next.ipam.mark_remote_address(network, net.addr(), true);
        }
    }

    /// Whether a guest keeps a learned address, which is then excluded from allocation.
    fn keep_learned(&mut self, network: &str, address: IpAddr) -> bool {
        let model = &self.next.model;
        let is_kept =
            model.networks.get(network).is_some_and(|it| model.learns_guest_addresses(it))
                && self.local_owner(network, address).is_none();
        if is_kept {
            self.next.ipam.mark_remote_address(network, address, true);
        }
        is_kept
    }

    /// Rejects a guest that could not arrive, because a local object has one of its addresses.
    fn reject_leased_addresses(&mut self, port: &PortConfig) {
        for address in port.addresses.iter().map(|address| address.ip) {
            if let Some(owner) = self.local_owner(&port.network, address) {
                let remote = format!("`{}`", port.name);
                let network = port.network.clone();
                self.errors.push(PlanError::RemoteAddress { remote, network, address, owner });
            }
        }
    }

    fn local_owner(&self, network: &str, address: IpAddr) -> Option<String> {
        let lease = self.next.ipam.lease(network, address)?;
        lease.rests_until.is_none().then(|| lease.owner.clone())
    }
}
