//! Keeps the host's own network stack in step with the model: its routes into networks, NAT, and
//! published ports. The `hostnet` crate applies it to the kernel.

mod floating;
mod machines;
mod neighbors;
mod networks;
mod setup;
mod swarm_subnets;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use base::state_files::Unreadable;
use config::{OUTSIDE, Outside};
pub use hostnet::FloatingAddress;
use hostnet::routes::{self, Candidate, Conflict};
use hostnet::{Host, HostSetup};
use ipnet::IpNet;
use model::check::Warning;
use model::device_location::DeviceLocation;
use model::objects::{Change, Endpoint, Model, Service};
use netdev::netlink::Netlink;

use crate::adjacency::PeerPaths;
use crate::host_routes::HostRoutes;
use crate::part::{Context, Part, Pass, Phase, Step, Transition, View};
use crate::plane::{Device, Plane, Port, Ports, PublishedPort};
use crate::{SwitchError, compile};
pub use networks::may_have_backends;

/// How often to check whether published ports that still have kernel connections can be redirected
/// to AF_XDP.
const XDP_PORT_CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// The state of the host's kernel that egress NAT and published ports need.
#[derive(Debug, Default)]
pub struct HostNetwork {
    /// The `[outside]` section of the configuration. A new value takes effect when the next plan is
    /// applied.
    pub settings: Outside,
    /// `host.route_swarm_subnets`. Once a plan is applied, change it with
    /// [`crate::Switch::route_swarm_subnets`].
    pub routes_swarm_subnets: bool,
    /// `host.last_drop_is_policy`. A new value takes effect when the host's rules are applied next.
    pub last_drop_is_policy: bool,
    /// Whether the previous process's rules stay in place, if it left any: see
    /// [`crate::Switch::keep_host_rules`].
    pub(crate) keeps_previous_rules: bool,
    pub(crate) host: Host,
    pub(crate) floating: Vec<FloatingAddress>,
    /// Which of heddle's devices were open at the last update, to detect changes.
    devices: HostDevices,
    next_xdp_port_check: Option<Instant>,
    /// Whether the plan that is being applied changes the kernel's setup.
    is_outdated: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
struct HostDevices {
    /// Whether the shared link between heddle and the host's kernel is open.
    has_shared_link: bool,
    open_taps: usize,
    uses_xdp: bool,
}

impl HostNetwork {
    pub(crate) fn open(state: &Path, settings: Outside) -> Result<Self, Unreadable> {
        Ok(Self { settings, host: Host::open(state)?, ..Self::default() })
    }

    /// Why the host has no route to a subnet of a network, if it should have one.
    pub fn conflict(&self, network: &str, prefix: IpNet) -> Option<&Conflict> {
        self.host.route_choice().conflicts.get(&Candidate { network: network.to_owned(), prefix })
    }

    /// Whether the host has a route to a subnet of a network.
    pub fn has_route(&self, network: &str, prefix: IpNet) -> bool {
        self.host.route_choice().routed.get(&prefix).is_some_and(|owner| owner == network)
    }

    /// The setup that is applied to the kernel.
    pub fn setup(&self) -> Option<&HostSetup> {
        self.host.applied()
    }

    /// Applies the current setup again.
    pub fn reapply(&mut self) {
        self.host.reapply();
    }

    /// Deletes the kernel's outdated conntrack entries now. Call it before the process ends.
    pub fn flush_conntrack(&mut self) {
        self.host.flush_conntrack();
    }

    /// Whether the kernel's conntrack entries of an address's previous owner are still being
    /// deleted.
    pub fn is_releasing(&mut self, address: IpAddr) -> bool {
        self.host.is_releasing(address)
    }

    /// Undoes heddle's changes to the host.
    pub fn close(&mut self) {
        self.host.close();
    }

    /// Removes the rules that a previous run left for its device, unless another instance owns that
    /// device.
    pub fn clear(&self, device: &DeviceLocation) {
        let result = Netlink::open().and_then(|mut netlink| netlink.link(&device.name));
        if result
            .is_ok_and(|link| link.is_none_or(|link| link.alias.as_ref() == Some(&device.alias)))
        {
            self.host.clear(&device.name);
        }
    }

    pub(crate) fn updater<'a>(&'a mut self, context: &'a mut Context<'_>) -> HostUpdater<'a> {
        let model = context.model();
        let Context { plane, ports, paths, .. } = context;
        HostUpdater { host_network: self, plane, ports, paths, model }
    }

    /// Tells the conntrack cleanup which addresses endpoints have released, and then which
    /// addresses they are about to use.
    fn record_addresses(&mut self, changes: &[Change]) {
        for change in changes {
            let (old, kept) = match change {
                Change::EndpointRemoved(old) => (old, &[][..]),
                Change::EndpointChanged { old, new } => (old, &new.addresses[..]),
                _ => continue,
            };
            for address in old.addresses.iter().map(IpNet::addr) {
                if kept.iter().all(|other| other.addr() != address) {
                    self.host.release_address(&old.spec.network, address);
                }
            }
        }
        for change in changes {
            if let Change::EndpointAdded(new) | Change::EndpointChanged { new, .. } = change {
                for net in &new.addresses {
                    self.host.reuse_address(net.addr());
                }
            }
        }
    }

    fn routes(&self) -> HostRoutes<'_> {
        HostRoutes { routed: &self.host.route_choice().routed }
    }

    fn apply(&mut self, model: &Model, desired: Option<HostSetup>, has_devices: bool) {
        match desired {
            Some(mut setup) if has_devices => {
                self.set_policy_routing(model, &mut setup);
                self.set_floating(&mut setup);
                setup.last_drop_is_policy = self.last_drop_is_policy;
                self.host.configure(setup);
            }
            Some(_) => self.host.suspend(),
            None => self.host.release(),
        }
    }
}

impl Part for HostNetwork {
    fn follow(
        &mut self,
        phase: Phase,
        plan: &mut Transition,
        context: &mut Context<'_>,
    ) -> Result<(), SwitchError> {
        let Transition { changes, additions, next, .. } = plan;
        match phase {
            Phase::Prepare => {
                self.is_outdated = affects_host(changes, next)
                    || changes_client_nat(context.model(), next)
                    || context.model().routed_links() != next.routed_links();
                self.updater(context).begin_change(changes, next);
            }
            Phase::Withdraw => self.updater(context).flush_reassigned(&[]),
            Phase::Add if !additions.is_empty() => {
                self.updater(context).flush_reassigned(additions);
            }
            Phase::Settle => {
                self.host.end_handover();
                if std::mem::take(&mut self.is_outdated) {
                    self.updater(context).apply();
                }
            }
            _ => {}
        }
        Ok(())
    }

    fn reconcile(
        &mut self,
        step: Step,
        _: &mut Pass,
        context: &mut Context<'_>,
    ) -> Result<(), SwitchError> {
        if step == Step::Settle { self.updater(context).maintain() } else { Ok(()) }
    }

    fn deadline(&self, _: Instant, _: View<'_>) -> Option<Instant> {
        self.next_xdp_port_check
    }

    fn problems(&self, _: View<'_>) -> Vec<Warning> {
        let to_warning = |(step, error)| {
            Warning::new(
                "host",
                "network",
                format!("cannot {step}: {error}"),
                "run `heddle doctor`",
            )
        };
        self.host.failures().map(to_warning).collect()
    }
}

/// Updates the host's kernel together with the reserved ports and the tables that depend on it.
pub(crate) struct HostUpdater<'a> {
    host_network: &'a mut HostNetwork,
    plane: &'a mut Plane,
    ports: &'a mut Ports,
    paths: &'a mut PeerPaths,
    /// The current model. While a plan is being applied, this is still the model from before the
    /// plan.
    model: &'a Model,
}

impl HostUpdater<'_> {
    /// Updates the host before the new forwarding tables are published. Routes are chosen first, so
    /// that after a restart heddle does not apply its own SNAT to an existing routed connection.
    fn begin_change(&mut self, changes: &[Change], model: &Model) {
        // Record released addresses before routes change: an address needs conntrack clean-up only
        // if the host routed its network.
        self.host_network.record_addresses(changes);
        if changes.iter().any(affects_routes) {
            self.choose_routes(model);
        }
        self.host_network.update_neighbors(changes, [self.model, model]);
        if affects_host(changes, model) {
            self.ports.reservations.shared_with_swarm = setup::swarm_ports(model).collect();
            let forwards = networks::port_forwards(model, self.host_network.routes());
            if changes.iter().any(|change| matches!(change, Change::NetworkRemoved(_))) {
                self.host_network.host.withdraw(&forwards);
            }
            self.reserve_ports(model, forwards);
            self.choose_xdp_ports(model);
        }
    }

    /// Deletes the kernel's conntrack entries for addresses that move to another endpoint, before
    /// the tables refer to that endpoint.
    fn flush_reassigned(&mut self, added: &[Change]) {
        let host = &mut self.host_network.host;
        // At startup, a newly created device may replace an endpoint that was removed while heddle
        // was down.
        if self.model.networks.is_empty() && !self.plane.is_taking_over() {
            for change in added {
                let Change::EndpointAdded(endpoint) = change else { continue };
                let device = self.ports.port(endpoint.id).map(|port| &port.device);
                if let Some(
                    Device::Tap { adopted: false, .. } | Device::Socket { adopted: false, .. },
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

    /// Applies the current model to the host's kernel.
    pub(crate) fn apply(&mut self) {
        if self.host_network.keeps_previous_rules && self.is_shared_link_adopted() {
            return;
        }
        let model = self.model;
        let devices @ HostDevices { has_shared_link: has_devices, uses_xdp, .. } =
            self.host_devices();
        let settings = &self.host_network.settings;
        let routes = self.host_network.routes();
        let desired = desired_setup(model, settings, routes, |port| self.has_device(port));
        let setup = desired.map(|mut setup| {
            setup.exempt = self.ports.reservations.conflicting_sockets();
            setup.redirected = self.ports.reservations.redirected_ranges();
            if uses_xdp {
                let to_range = |&(protocol, port): &PublishedPort| (protocol, port..=port);
                setup.bypassed.extend(self.ports.xdp_ports.iter().map(to_range));
            }
            setup
        });
        self.host_network.devices = devices;
        self.host_network.apply(model, setup, has_devices);
    }

    /// Like [`Self::apply`], after a change of the ports that the proxy serves.
    pub(crate) fn apply_with_proxy(&mut self) {
        self.update_proxy(self.model);
        self.apply();
    }

    /// Reacts to changes of the host's routes, local programs' ports and heddle's devices.
    fn maintain(&mut self) -> Result<(), SwitchError> {
        let now = Instant::now();
        let model = self.model;
        let is_rerouted = self.host_network.host.maintain(now) && self.choose_routes(model);
        if is_rerouted {
            self.publish_host_routes(model)?;
        }
        let is_due = self.host_network.next_xdp_port_check.is_some_and(|next| now >= next);
        let has_changed = self.ports.reservations.retry_binds(now)
            || self.host_network.devices != self.host_devices();
        if has_changed || is_due {
            self.choose_xdp_ports(model);
        }
        if has_changed || is_due || is_rerouted {
            self.apply();
            if let Some(underlay) = &model.underlay {
                self.ports.update_underlay(self.plane, underlay, model)?;
            }
        }
        Ok(())
    }

    /// Updates the tables and the proxy after the host's routes have changed.
    fn publish_host_routes(&mut self, model: &Model) -> Result<(), SwitchError> {
        let tables = compile::update_host_routes(&self.plane.tables(), model, self.paths);
        self.host_network.host.begin_handover();
        self.plane.publish(tables)?;
        self.host_network.host.end_handover();
        self.update_proxy(model);
        Ok(())
    }

    fn update_proxy(&mut self, model: &Model) {
        let forwards = networks::port_forwards(model, self.host_network.routes());
        self.reserve_ports(model, forwards);
    }

    fn reserve_ports(&mut self, model: &Model, forwards: Vec<hostnet::Forward>) {
        self.ports.reservations.snat_clients = self.plane.conntrack.snat_clients.clone();
        self.ports.reservations.set_forwards(self.host_network.for_proxy(model, forwards));
    }

    /// Returns whether the set of routed subnets has changed.
    fn choose_routes(&mut self, model: &Model) -> bool {
        let HostNetwork { host, settings, .. } = &mut self.host_network;
        // Include the previous model's networks, because the devices of removed networks still
        // exist at this point.
        let all_networks = self.model.networks.values().chain(model.networks.values());
        host.set_bridges(
            all_networks.map(|network| networks::device_name(settings, &network.spec)).collect(),
        );
        let has_changed = host.choose_routes(
            &settings.device_name(),
            &setup::candidates(model),
            &peer_ips(model),
        );
        self.paths.host_routes = Arc::new(host.route_choice().routed.clone());
        has_changed
    }

    /// Chooses the published ports that XDP redirects to AF_XDP. A port is added only once no
    /// conntrack entry uses it as a source port, because the XDP program cannot tell replies on
    /// such a connection from new clients.
    fn choose_xdp_ports(&mut self, model: &Model) {
        // Redirected ports bypass the host's firewall, so redirect them only if direct server
        // return requires it.
        let needs_dsr = model.underlay.as_ref().is_some_and(|underlay| underlay.spec.direct_return);
        let candidates: BTreeSet<_> =
            self.ports.reservations.wildcard_ports().filter(|_| needs_dsr).collect();
        let new_ports = candidates.difference(&self.ports.xdp_ports);
        let new_ports: Vec<_> =
            new_ports.map(|&(protocol, port)| (protocol, port..=port)).collect();
        let host = &mut self.host_network.host;
        let busy_ports =
            if new_ports.is_empty() { BTreeSet::new() } else { host.ports_in_use(&new_ports) };
        self.host_network.next_xdp_port_check =
            (!busy_ports.is_empty()).then(|| Instant::now() + XDP_PORT_CHECK_INTERVAL);
        self.ports.xdp_ports = &candidates - &busy_ports;
    }

    fn host_devices(&self) -> HostDevices {
        let model = self.model;
        let underlay = model.underlay.as_ref().and_then(|underlay| self.ports.port(underlay.id));
        let host_ports = model.networks.keys().filter_map(|network| model.host_port(network));
        HostDevices {
            has_shared_link: model.endpoints.get(OUTSIDE).is_some_and(|port| self.has_device(port)),
            open_taps: host_ports.filter(|port| self.has_device(port)).count(),
            uses_xdp: underlay.is_some_and(Port::uses_af_xdp),
        }
    }

    /// Whether a previous process has configured the host since it booted.
    fn is_shared_link_adopted(&self) -> bool {
        let port = self.model.endpoints.get(OUTSIDE).and_then(|link| self.ports.port(link.id));
        port.is_some_and(|port| matches!(port.device, Device::Tap { adopted: true, .. }))
    }

    fn has_device(&self, endpoint: &Endpoint) -> bool {
        self.ports.port(endpoint.id).and_then(Port::open_generation).is_some()
    }
}

fn desired_setup(
    model: &Model,
    settings: &Outside,
    routes: HostRoutes<'_>,
    is_served: impl Fn(&Endpoint) -> bool,
) -> Option<HostSetup> {
    let mut setup =
        setup::from_model(model, settings, routes, networks::port_forwards(model, routes))?;
    setup.devices = networks::devices(model, settings, routes, is_served);
    machines::mark(&mut setup, model, routes);
    Some(setup)
}

/// The setup that `model` would get on a host without conflicting routes. The chosen routes are
/// added to `paths`.
pub fn predict_setup(model: &Model, paths: &mut PeerPaths) -> Option<HostSetup> {
    let routed =
        routes::choose(&setup::candidates(model), &BTreeMap::new(), &[], &peer_ips(model)).routed;
    paths.host_routes = Arc::new(routed);
    desired_setup(model, &Outside::default(), paths.host_route_view(), |_| true)
}

fn peer_ips(model: &Model) -> Vec<IpAddr> {
    model.peers.values().flat_map(|peer| peer.addresses()).collect()
}

fn affects_routes(change: &Change) -> bool {
    match change {
        Change::PeerChanged { old, new } => !old.addresses().eq(new.addresses()),
        other => other.affects_shared_networks(),
    }
}

/// Whether a network begins or ceases to [identify](Model::identifies_clients) the clients of its
/// published ports.
fn changes_client_nat(old: &Model, new: &Model) -> bool {
    let mut networks = new.networks.values().filter(|network| network.publishes);
    networks.any(|network| old.identifies_clients(network.id) != new.identifies_clients(network.id))
}

fn affects_host(changes: &[Change], model: &Model) -> bool {
    let depends_on_backends =
        |service: &Arc<Service>| publishes_locally(service) || service.spec.is_container_port();
    changes.is_empty()
        || changes.iter().any(|change| machines::is_affected(change, model))
        || changes.iter().any(|change| match change {
            Change::EndpointAdded(endpoint)
            | Change::EndpointRemoved(endpoint)
            | Change::EndpointChanged { new: endpoint, .. } => {
                let network = model.networks.get(&endpoint.spec.network);
                endpoint.spec.name == OUTSIDE
                    || endpoint.is_host_port()
                    || network.is_some_and(|network| network.spec.bridge().is_some())
                    || model.services_of(endpoint.segment).any(depends_on_backends)
            }
            Change::ServiceAdded(service) | Change::ServiceRemoved(service) => {
                service.spec.is_published()
            }
            Change::ServiceChanged { old, new } => {
                old.spec.is_published() || new.spec.is_published()
            }
            other => affects_routes(other),
        })
}

/// Whether a service has a published port that only this host's backends serve.
pub(crate) fn publishes_locally(service: &Service) -> bool {
    service.spec.ports.iter().filter_map(|port| port.published).any(|published| published.is_local)
}

/// Like [`HostNetwork::clear`], for a caller that has no state directory.
pub fn clear(device: &DeviceLocation) {
    HostNetwork::default().clear(device);
}
