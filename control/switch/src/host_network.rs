//! Keeps the host's own network stack in step with the model: its routes into networks, NAT, and
//! published ports. The `hostnet` crate applies it to the kernel.

mod neighbors;
mod networks;
mod setup;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use config::{OUTSIDE, Outside};
use dataplane::device::netlink::Netlink;
use hostnet::routes::{self, Candidate, Conflict};
use hostnet::{Host, Networks, Setup};
use ipnet::IpNet;
use model::device_location::DeviceLocation;
use model::{Change, Endpoint, Model};

use crate::adjacency::PeerPaths;
use crate::plane::{Device, Port, PublishedPort};
use crate::{Switch, SwitchError, compile};
pub(crate) use networks::HostRoutes;

/// Interval at which ports that are kept from AF_XDP are checked again.
const BYPASS_INTERVAL: Duration = Duration::from_secs(5);

/// The host's side of egress and of published ports.
#[derive(Debug, Default)]
pub struct HostNetwork {
    /// The `[outside]` table. It counts from the next change on.
    pub settings: Outside,
    host: Host,
    /// The devices at the last update.
    seen: HostDevices,
    /// Whether this process has decided which networks stay on the shared link.
    is_reviewed: bool,
    /// When to look again for published ports that AF_XDP can take.
    next_bypass: Option<Instant>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
struct HostDevices {
    /// Whether the shared link is heddle's.
    has_link: bool,
    /// How many host ports have their device.
    host_ports: usize,
    /// Whether AF_XDP drives the underlay.
    is_raw: bool,
}

impl HostNetwork {
    pub(crate) fn open(state: &Path, settings: Outside) -> Self {
        Self { settings, host: Host::open(state), ..Self::default() }
    }

    /// Why the host has no route to a subnet of a network, if it should have one.
    pub fn conflict(&self, network: &str, prefix: IpNet) -> Option<&Conflict> {
        self.host.choice().conflicts.get(&Candidate { network: network.to_owned(), prefix })
    }

    /// Whether the host has a route to a subnet of a network.
    pub fn has_route(&self, network: &str, prefix: IpNet) -> bool {
        self.host.choice().routed.get(&prefix).is_some_and(|own| own == network)
    }

    /// What is applied to the kernel.
    pub fn applied(&self) -> Option<&Setup> {
        self.host.setup()
    }

    /// The devices of networks and the targets of published ports that go with it.
    pub fn networks(&self) -> &Networks {
        self.host.networks()
    }

    /// The networks of an earlier release that are still on the shared link.
    pub fn shared_networks(&self) -> &BTreeSet<String> {
        self.host.shared_networks()
    }

    /// Notes that an earlier process had the shared link for the networks of the first model.
    pub fn inherit(&mut self, model: &Model) {
        let networks = setup::candidates(model).into_iter().map(|one| one.network);
        self.host.inherit_networks(networks.collect());
    }

    /// Applies what the model needs, if heddle's devices are there.
    pub fn follow(&mut self, model: &Model, is_there: bool) {
        self.apply(self.desired(model, |_| true), is_there);
    }

    /// Applies it again.
    pub fn renew(&mut self) {
        self.host.renew();
    }

    /// Undoes heddle's changes to the host.
    pub fn close(&mut self) {
        self.host.close();
    }

    /// Removes the rules that an earlier run left for its device, unless another instance owns
    /// that device.
    pub fn clear(&self, device: &DeviceLocation) {
        let found = Netlink::open().and_then(|mut netlink| netlink.link(&device.name));
        if found
            .is_ok_and(|link| link.is_none_or(|link| link.alias.as_ref() == Some(&device.alias)))
        {
            self.host.clear(&device.name);
        }
    }

    /// Tells the host which addresses lose their endpoint, and then which get one.
    fn note_addresses(&mut self, changes: &[Change]) {
        let pairs = || {
            changes.iter().filter_map(|change| match change {
                Change::EndpointAdded(new) => Some((None, Some(new))),
                Change::EndpointRemoved(old) => Some((Some(old), None)),
                Change::EndpointChanged { old, new } => Some((Some(old), Some(new))),
                _ => None,
            })
        };
        for (old, new) in pairs().filter_map(|(old, new)| Some((old?, new))) {
            let lost = old.addresses.iter().map(IpNet::addr);
            let is_kept = |address: &IpAddr| {
                new.is_some_and(|new| new.addresses.iter().any(|own| own.addr() == *address))
            };
            lost.filter(|address| !is_kept(address))
                .for_each(|address| self.host.release_address(&old.spec.network, address));
        }
        let gained = pairs().filter_map(|(_, new)| new).flat_map(|new| &new.addresses);
        gained.for_each(|net| self.host.reuse_address(net.addr()));
    }

    fn routes(&self) -> HostRoutes<'_> {
        HostRoutes { routed: &self.host.choice().routed, shared: self.host.shared_networks() }
    }

    fn desired(
        &self,
        model: &Model,
        is_served: impl Fn(&Endpoint) -> bool,
    ) -> Option<(Setup, Networks)> {
        desired(model, &self.settings, self.routes(), is_served)
    }

    fn apply(&mut self, desired: Option<(Setup, Networks)>, is_there: bool) {
        match desired {
            Some((setup, networks)) if is_there => self.host.apply_with(setup, networks),
            Some(_) => self.host.suspend(),
            None => self.host.release(),
        }
    }
}

impl Switch {
    /// The part of a change that precedes the tables. Routes are chosen first: after a restart, a
    /// routed connection must not meet heddle's own SNAT.
    pub(crate) fn prepare_host(&mut self, changes: &[Change], model: &Model) {
        // Before the routes change: an address counts only if its network had the route.
        self.host_network.note_addresses(changes);
        for change in changes {
            if let Change::NetworkRemoved(old) = change
                && !model.networks.contains_key(&old.spec.name)
            {
                self.host_network.host.forget_network(&old.spec.name);
            }
        }
        // The old process of a hot restart goes on with the shared link until it ends.
        let has_moved = !self.plane.is_heir() && self.review_shared(model, false);
        if has_moved || changes.iter().any(concerns_routes) {
            self.choose_routes(model);
        }
        self.host_network.follow_neighbors(changes, [self.inventory.model(), model]);
        if concerns_host(changes, model) {
            self.ports.reserved.shared_with_swarm = setup::swarm_ports(model).collect();
            let forwards = networks::forwards(model, self.host_network.routes());
            if changes.iter().any(|change| matches!(change, Change::NetworkRemoved(_))) {
                self.host_network.host.withdraw(&forwards);
            }
            self.ports.reserved.hold(forwards);
            self.choose_bypassed(model);
        }
    }

    /// Ends the connections of addresses that change their owner, before the tables name the new one.
    pub(crate) fn begin_handover(&mut self, added: &[Change]) {
        let host = &mut self.host_network.host;
        // At a start, a device that had to be created may replace an endpoint that went meanwhile.
        if self.inventory.model().networks.is_empty() && !self.plane.is_heir() {
            for change in added {
                let Change::EndpointAdded(endpoint) = change else { continue };
                let device = self.ports.port(endpoint.id).map(|port| &port.device);
                if let Some(
                    Device::Tap { adopted: false, .. } | Device::Driven { adopted: false, .. },
                ) = device
                {
                    for address in endpoint.addresses.iter().map(IpNet::addr) {
                        host.release_address(&endpoint.spec.network, address);
                        host.reuse_address(address);
                    }
                }
            }
        }
        host.begin_handover();
    }

    /// The same after the tables have changed.
    pub(crate) fn end_handover(&mut self) {
        self.host_network.host.end_handover();
    }

    /// Applies the current model to the host's kernel.
    pub(crate) fn update_host(&mut self) {
        let model = self.inventory.model();
        let seen @ HostDevices { has_link: is_there, is_raw, .. } = self.host_devices();
        let desired = self.host_network.desired(model, |port| self.has_device(port));
        let setup = desired.map(|(mut setup, networks)| {
            setup.exempt = self.ports.reserved.exempt();
            setup.redirected = self.ports.reserved.redirected();
            if is_raw {
                let port = |&(protocol, port): &PublishedPort| (protocol, port..=port);
                setup.bypassed.extend(self.ports.bypassed.iter().map(port));
            }
            (setup, networks)
        });
        self.host_network.seen = seen;
        self.host_network.apply(setup, is_there);
    }

    /// Follows changes of the host: its routes, its programs' ports, and heddle's devices.
    pub(crate) fn maintain_host(&mut self) -> Result<(), SwitchError> {
        let (now, model) = (Instant::now(), self.inventory.model().clone());
        let is_rerouted = self.host_network.host.maintain(now) && self.choose_routes(&model);
        if is_rerouted {
            self.publish_host_routes(&model)?;
        }
        let is_due = self.host_network.next_bypass.is_some_and(|next| now >= next);
        let has_changed =
            self.ports.reserved.retry(now) || self.host_network.seen != self.host_devices();
        if has_changed || is_due {
            self.choose_bypassed(&model);
        }
        if has_changed || is_due || is_rerouted {
            self.update_host();
            if let Some(underlay) = &model.underlay {
                self.ports.relay(&self.plane, underlay, &model)?;
            }
        }
        Ok(())
    }

    /// Updates the tables and the proxy after the host's routes have changed.
    fn publish_host_routes(&mut self, model: &Model) -> Result<(), SwitchError> {
        let tables = compile::update_host_routes(&self.plane.tables(), model, &self.ways);
        self.host_network.host.begin_handover();
        self.plane.publish(tables)?;
        self.end_handover();
        self.ports.reserved.hold(networks::forwards(model, self.host_network.routes()));
        Ok(())
    }

    /// Moves the networks of an earlier release to their own devices, if no foreign rule depends on the shared link.
    /// Without a request, a process decides that once.
    ///
    /// # Errors
    ///
    /// [`SwitchError`] when a worker is gone or stuck.
    pub fn leave_shared_link(&mut self, is_requested: bool) -> Result<(), SwitchError> {
        let model = self.inventory.model().clone();
        if self.review_shared(&model, is_requested) {
            self.choose_routes(&model);
            // The rules for the new devices come before their first packet.
            self.update_host();
            self.publish_host_routes(&model)?;
            self.update_host();
        }
        Ok(())
    }

    fn review_shared(&mut self, model: &Model, is_requested: bool) -> bool {
        let HostNetwork { host, settings, is_reviewed, .. } = &mut self.host_network;
        (!std::mem::replace(is_reviewed, true) || is_requested)
            && host.review_shared(settings, &networks::mapped_ports(model), is_requested)
    }

    /// Has the host do again what it does for egress and published ports.
    pub fn renew_way_out(&mut self) {
        self.update_host();
        self.host_network.renew();
    }

    /// Returns whether other subnets are routed than before.
    fn choose_routes(&mut self, model: &Model) -> bool {
        let HostNetwork { host, settings, .. } = &mut self.host_network;
        // The devices of networks that go are still there.
        let all = self.inventory.model().networks.values().chain(model.networks.values());
        host.set_bridges(
            all.map(|network| networks::device_name(settings, &network.spec)).collect(),
        );
        let has_changed =
            host.choose_routes(&settings.device_name(), &setup::candidates(model), &peers(model));
        self.ways.host_routes = Arc::new(host.choice().routed.clone());
        self.ways.shared_networks = Arc::new(host.shared_networks().clone());
        has_changed
    }

    /// Chooses the published ports that AF_XDP takes. The XDP program cannot tell a client from a
    /// reply to a connection that has the same port, so a port waits until conntrack has none.
    fn choose_bypassed(&mut self, model: &Model) {
        // They bypass the host's firewall, which only direct server return needs.
        let is_needed = model.underlay.as_ref().is_some_and(|underlay| underlay.spec.direct_return);
        let wanted: BTreeSet<_> =
            self.ports.reserved.held_everywhere().filter(|_| is_needed).collect();
        let new = wanted.difference(&self.ports.bypassed);
        let new: Vec<_> = new.map(|&(protocol, port)| (protocol, port..=port)).collect();
        let host = &mut self.host_network.host;
        let in_use = if new.is_empty() { BTreeSet::new() } else { host.ports_in_use(&new) };
        self.host_network.next_bypass =
            (!in_use.is_empty()).then(|| Instant::now() + BYPASS_INTERVAL);
        self.ports.bypassed = &wanted - &in_use;
    }

    fn host_devices(&self) -> HostDevices {
        let model = self.inventory.model();
        let underlay = model.underlay.as_ref().and_then(|underlay| self.ports.port(underlay.id));
        let host_ports = model.networks.keys().filter_map(|network| model.host_port(network));
        HostDevices {
            has_link: model.endpoints.get(OUTSIDE).is_some_and(|port| self.has_device(port)),
            host_ports: host_ports.filter(|port| self.has_device(port)).count(),
            is_raw: underlay.is_some_and(Port::is_raw),
        }
    }

    fn has_device(&self, endpoint: &Endpoint) -> bool {
        self.ports
            .port(endpoint.id)
            .is_some_and(|port| !matches!(port.device, Device::Waiting { .. }))
    }
}

fn desired(
    model: &Model,
    settings: &Outside,
    routes: HostRoutes<'_>,
    is_served: impl Fn(&Endpoint) -> bool,
) -> Option<(Setup, Networks)> {
    let networks = networks::of(model, settings, routes, is_served);
    let publications = networks.forwards.iter().map(|one| one.publication.clone()).collect();
    Some((setup::of(model, settings, routes, publications)?, networks))
}

/// The setup that a model would get on a host without routes of its own. Its routes are added to `ways`.
pub fn planned(model: &Model, ways: &mut PeerPaths) -> Option<Setup> {
    planned_with_networks(model, ways).map(|(setup, _)| setup)
}

/// The same with its networks.
pub fn planned_with_networks(model: &Model, ways: &mut PeerPaths) -> Option<(Setup, Networks)> {
    let routed =
        routes::choose(&setup::candidates(model), &BTreeMap::new(), &[], &peers(model)).routed;
    ways.host_routes = Arc::new(routed);
    desired(model, &Outside::default(), ways.routes_of_host(), |_| true)
}

fn peers(model: &Model) -> Vec<IpAddr> {
    model.peers.values().flat_map(|peer| peer.spec.addresses()).collect()
}

/// Whether a change can alter which subnets are routed.
fn concerns_routes(change: &Change) -> bool {
    match change {
        Change::PeerChanged { old, new } => !old.spec.addresses().eq(new.spec.addresses()),
        other => other.is_of_sharing(),
    }
}

/// Whether a change can alter the host's setup.
pub(crate) fn concerns_host(changes: &[Change], model: &Model) -> bool {
    let follows_backends = |service: &Arc<model::Service>| {
        service.spec.ports.iter().any(|port| port.published.is_some_and(|one| one.is_local))
            || service.spec.is_container_port()
    };
    let is_published = |service: &Arc<model::Service>| service.spec.is_published();
    changes.is_empty()
        || changes.iter().any(|change| match change {
            Change::EndpointAdded(one)
            | Change::EndpointRemoved(one)
            | Change::EndpointChanged { new: one, .. } => {
                let network = model.networks.get(&one.spec.network);
                one.spec.name == OUTSIDE
                    || one.is_host_port()
                    || network.is_some_and(|network| network.spec.bridge().is_some())
                    || model.services_of(one.segment).any(follows_backends)
            }
            Change::ServiceAdded(one) | Change::ServiceRemoved(one) => is_published(one),
            Change::ServiceChanged { old, new } => is_published(old) || is_published(new),
            other => concerns_routes(other),
        })
}

/// [`HostNetwork::clear`] without a state directory.
pub fn clear(device: &DeviceLocation) {
    HostNetwork::default().clear(device);
}
