//! Keeps the host's own network stack in step with the model: its routes into networks, NAT, and
//! published ports. The `hostnet` crate applies it to the kernel.

mod setup;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use config::{OUTSIDE, Outside};
use dataplane::device::netlink::Netlink;
use hostnet::routes::{self, Candidate, Conflict};
use hostnet::{Host, Setup};
use ipnet::IpNet;
use model::device_location::DeviceLocation;
use model::{Change, Model};

use crate::adjacency::PeerPaths;
use crate::plane::{Device, Port, PublishedPort};
use crate::{Switch, SwitchError, compile};

/// Interval at which ports that are kept from AF_XDP are checked again.
const BYPASS_INTERVAL: Duration = Duration::from_secs(5);

/// The host's side of egress and of published ports.
#[derive(Debug, Default)]
pub struct HostNetwork {
    /// The `[outside]` table. It counts from the next change on.
    pub settings: Outside,
    host: Host,
    /// Whether the device was heddle's at the last update, and whether AF_XDP drove the underlay.
    seen: (bool, bool),
    /// When to look again for published ports that AF_XDP can take.
    next_bypass: Option<Instant>,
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

    /// Applies what the model needs, if heddle's device `is_there`.
    pub fn follow(&mut self, model: &Model, is_there: bool) {
        self.apply(self.setup(model), is_there);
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

    fn setup(&self, model: &Model) -> Option<Setup> {
        setup::of(model, &self.settings, &self.host.choice().routed)
    }

    fn apply(&mut self, setup: Option<Setup>, is_there: bool) {
        match setup {
            Some(setup) if is_there => self.host.apply(setup),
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
        if changes.iter().any(concerns_routes) {
            self.choose_routes(model);
        }
        if concerns_host(changes, model) {
            self.ports.share_with_swarm(setup::swarm_ports(model).collect());
            self.ports.publish(setup::publications(model));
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
        let seen @ (is_there, is_raw) = self.host_devices();
        let setup = self.host_network.setup(model).map(|mut setup| {
            setup.exempt = self.ports.exempt();
            setup.redirected = self.ports.redirected();
            if is_raw {
                let port = |&(protocol, port): &PublishedPort| (protocol, port..=port);
                setup.bypassed.extend(self.ports.bypassed().iter().map(port));
            }
            setup
        });
        self.host_network.seen = seen;
        self.host_network.apply(setup, is_there);
    }

    /// Follows changes of the host: its routes, its programs' ports, and heddle's devices.
    pub(crate) fn maintain_host(&mut self) -> Result<(), SwitchError> {
        let (now, model) = (Instant::now(), self.inventory.model().clone());
        let is_rerouted = self.host_network.host.maintain(now) && self.choose_routes(&model);
        if is_rerouted {
            let tables = compile::update_host_routes(&self.plane.tables(), &model, &self.ways);
            self.host_network.host.begin_handover();
            self.plane.publish(tables)?;
            self.end_handover();
            self.follow_parents(&model, false);
        }
        let is_due = self.host_network.next_bypass.is_some_and(|next| now >= next);
        let has_changed =
            self.ports.retry_published(now) || self.host_network.seen != self.host_devices();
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

    /// Has the host do again what it does for egress and published ports.
    pub fn renew_way_out(&mut self) {
        self.update_host();
        self.host_network.renew();
    }

    /// Returns whether other subnets are routed than before.
    fn choose_routes(&mut self, model: &Model) -> bool {
        let HostNetwork { host, settings, .. } = &mut self.host_network;
        let bridges = model.networks.values().filter_map(|network| network.spec.bridge());
        host.set_bridges(bridges.map(str::to_owned).collect());
        let has_changed =
            host.choose_routes(&settings.device_name(), &setup::candidates(model), &peers(model));
        self.ways.host_routes = Arc::new(host.choice().routed.clone());
        has_changed
    }

    /// Chooses the published ports that AF_XDP takes. The XDP program cannot tell a client from a
    /// reply to a connection that has the same port, so a port waits until conntrack has none.
    fn choose_bypassed(&mut self, model: &Model) {
        let wanted = model.underlay.as_ref().map(|underlay| self.ports.bypassable(underlay));
        let wanted = wanted.unwrap_or_default();
        let new = wanted.difference(self.ports.bypassed());
        let new: Vec<_> = new.map(|&(protocol, port)| (protocol, port..=port)).collect();
        let host = &mut self.host_network.host;
        let in_use = if new.is_empty() { BTreeSet::new() } else { host.ports_in_use(&new) };
        self.host_network.next_bypass =
            (!in_use.is_empty()).then(|| Instant::now() + BYPASS_INTERVAL);
        self.ports.bypass(&wanted - &in_use);
    }

    /// Whether heddle has its device, and whether AF_XDP drives the underlay.
    fn host_devices(&self) -> (bool, bool) {
        let model = self.inventory.model();
        let own = model.endpoints.get(OUTSIDE).and_then(|own| self.ports.port(own.id));
        let underlay = model.underlay.as_ref().and_then(|underlay| self.ports.port(underlay.id));
        (
            own.is_some_and(|port| !matches!(port.device, Device::Waiting { .. })),
            underlay.is_some_and(Port::is_raw),
        )
    }
}

/// The setup that a model would get on a host without routes of its own. Its routes are added to `ways`.
pub fn planned(model: &Model, ways: &mut PeerPaths) -> Option<Setup> {
    let routed =
        routes::choose(&setup::candidates(model), &BTreeMap::new(), &[], &peers(model)).routed;
    ways.host_routes = Arc::new(routed);
    setup::of(model, &Outside::default(), &ways.host_routes)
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
    };
    let is_published = |service: &Arc<model::Service>| service.spec.is_published();
    changes.is_empty()
        || changes.iter().any(|change| match change {
            Change::EndpointAdded(one)
            | Change::EndpointRemoved(one)
            | Change::EndpointChanged { new: one, .. } => {
                let network = model.networks.get(&one.spec.network);
                one.spec.name == OUTSIDE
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
