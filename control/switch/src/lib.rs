//! The running switch: holds the inventory and the data plane, and applies planned changes to
//! devices and tables in a safe order. The daemon owns the [`Switch`] on the control thread.
//! [`plane`] starts the other threads: the workers, the host stack, DNS and the proxy for published
//! ports.
//!
//! Six parts own the switch's state. Each takes a plan in the phases of `part`, and follows the
//! kernel in its steps, in the order that `apply` states.
//!
//! | part | state |
//! |---|---|
//! | [`access`] | access control, DNS and the connection log |
//! | `devices` | the ports' devices, Linux bridges, the filters of parents, and [`isolation`] |
//! | `lans` | link states, [`loops`], [`duplicates`], [`dropping`] ports, multicast groups, and services on a LAN |
//! | [`host_network`] | routes, NAT and published ports in the host's kernel |
//! | `tunnels` | next hops, path MTUs, the probes of peers, and the routes and the filter of routed sites |
//! | `services` | health and connection counts of backends |
//!
//! | other module | contents |
//! |---|---|
//! | [`underlay_link`] | the underlay's MTU and addresses, as an input of the plan |
//! | `commands`, `queries` | the other methods of [`Switch`]. No part has any |
//! | `lifecycle` | the readiness gate, a hot restart, and `heddle stop --detach` |
//! | [`compile`] | compiles the model into forwarding tables |
//! | [`adjacency`], [`sa`], [`nat_traversal`], `host_routes` | the compiler's input beside the model: next hops, ESP SAs, NAT mappings, the host's routes |
//! | [`liveness`] | whether each peer is up, and when it is probed. `tunnels` runs it, and the other parts read it |
//! | [`plane`], `cores` | packet memory, workers and their CPUs, ports, XDP attach |
//! | [`underlay_choice`] | the underlay's device, if the configuration names none |
//! | `drift` | what other programs have changed on heddle's devices, and how it is undone |
//! | `lasting_table` | nftables tables that hold while heddle is down, and from the boot on |
//! | [`spoofing`] | endpoints whose packets anti-spoofing drops |
//!
//! This crate is internal to heddle, and its items can change in any version.
#![forbid(unsafe_code)]

pub mod access;
pub mod adjacency;
mod apply;
mod commands;
pub mod compile;
pub mod connected_lans;
pub mod cores;
mod devices;
mod drift;
mod error;
mod host_addresses;
pub mod host_network;
mod host_routes;
mod lans;
mod lasting_table;
mod lifecycle;
pub mod liveness;
mod lower_devices;
pub mod nat_traversal;
mod part;
pub mod plane;
mod queries;
pub mod sa;
mod services;
mod shared_ports;
pub mod spoofing;
mod stable_text;
mod tunnels;
pub mod underlay_choice;
pub mod underlay_link;

pub use cores::count_workers;
pub use devices::isolation;
pub use error::SwitchError;
pub use host_addresses::HostAddress;
pub use lans::{Lans, dropping, duplicates, init_state as init_lan_state, loops};
pub use services::{
    AbortedConnections, BackendPort, Health, Readiness, RemoteFailures, Services, recount_backends,
};
pub use tunnels::Tunnels;

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use base::clock::since_epoch;
use base::descriptors::FdList;
use config::{Configuration, Update};
use model::objects::{Model, Plan};
use model::{Desired, Inventory, PlanError};
use tokio::sync::Notify;

use access::AccessControl;
use adjacency::PeerPaths;
use devices::Devices;
use host_network::HostNetwork;
use isolation::Exposure;
use part::{Context, Part, View};
use plane::{Plane, PlaneHandoff, Ports, Settings};
use sa::static_keys::StaticSa;
use spoofing::Spoofing;
use underlay_link::look_at;

/// The control thread's state of the running switch.
pub struct Switch {
    /// The current model, with its address and ID allocators.
    pub inventory: Inventory,
    /// The data plane.
    pub plane: Plane,
    /// The ports with a device.
    pub ports: Ports,
    /// The static SAs of the configuration file. A new value takes effect when the next plan is
    /// applied.
    pub static_sas: Vec<StaticSa>,
    /// The host's own network stack.
    pub host_network: HostNetwork,
    /// Endpoints whose packets anti-spoofing drops.
    pub spoofing: Spoofing,
    /// Access control and the connection log.
    pub access: AccessControl,
    /// What is behind the ports.
    pub lans: Lans,
    /// The paths to the peers.
    pub tunnels: Tunnels,
    /// The health of backends.
    pub services: Services,
    devices: Devices,
    paths: PeerPaths,
    process: Process,
}

/// What belongs to the process, and to none of the parts.
struct Process {
    /// The prefix of the aliases of all devices that this instance creates.
    alias_prefix: String,
    cores: Vec<Option<usize>>,
    change_signal: Arc<Notify>,
    has_applied_plan: bool,
}

struct Parts<'a> {
    access: &'a mut AccessControl,
    devices: &'a mut Devices,
    lans: &'a mut Lans,
    host: &'a mut HostNetwork,
    tunnels: &'a mut Tunnels,
    services: &'a mut Services,
}

/// The prefix of the aliases of all devices that the instance with this state directory creates.
pub fn alias_prefix(state: &Path) -> String {
    format!("heddle:{}:", state.display())
}

impl Switch {
    /// Starts the data plane for the host's settings, without any networks. In a hot restart,
    /// `handoff` is the old process's state.
    pub fn launch(
        config: &Configuration,
        mut handoff: Option<(PlaneHandoff, &mut FdList)>,
    ) -> Result<Self, SwitchError> {
        let ports =
            handoff.as_mut().map(|(handoff, files)| handoff.take_ports(files)).unwrap_or_default();
        let inherited_cores = handoff.as_ref().map(|(handoff, _)| handoff.cores.clone());
        let cores = inherited_cores.unwrap_or_else(|| cores::choose_cpus(config));
        let alias_prefix = alias_prefix(&config.host.state);
        let settings = Settings {
            cores: cores.clone(),
            memory: usize::try_from(config.host.memory.0).unwrap_or(usize::MAX),
            linger: Duration::from_micros(20),
            netns: config.host.netns.clone(),
            offload: config.host.offload,
            big_tcp: config.host.big_tcp,
        };
        let tables = compile::compile_all(&Model::default(), &PeerPaths::default(), random_u64()?);
        let seed = [random_u64()?, random_u64()?];
        let mut plane = Plane::start_instance(&alias_prefix, &settings, tables, seed, handoff)?;
        plane.hold_packets()?;
        cores::warn_of_unpinned(&plane, &cores)?;
        plane.port_resources_mut().keep_settings_in(&config.host.state)?;
        plane.fences.restore(&config.host.state)?;
        plane.dns_server().access().lock().store_in(&config.host.state.join("resolved"));
        Ok(Self {
            inventory: Inventory::default(),
            plane,
            ports,
            static_sas: Vec::new(),
            host_network: HostNetwork::open(&config.host.state, config.outside.clone())?,
            spoofing: Spoofing::default(),
            access: AccessControl::default(),
            devices: Devices::new(&alias_prefix, &config.host.state),
            lans: Lans::new(random_u64()?),
            tunnels: Tunnels::new(&alias_prefix, config)?,
            services: Services::default(),
            paths: PeerPaths::default(),
            process: Process {
                alias_prefix,
                cores,
                change_signal: Arc::default(),
                has_applied_plan: false,
            },
        })
    }

    /// Applies `host.busy_poll`.
    pub fn set_busy_poll(&self, is_enabled: bool) -> Result<(), SwitchError> {
        for worker in self.plane.workers() {
            worker
                .ask(move |worker| worker.set_busy_poll(is_enabled))
                .map_err(plane::PlaneError::from)?;
        }
        Ok(())
    }

    /// Applies `host.dedicated_cores`.
    pub fn set_dedicated_cores(&mut self, are_dedicated: bool) -> Result<(), SwitchError> {
        for worker in self.plane.workers() {
            worker
                .ask(move |worker| worker.set_dedicated(are_dedicated))
                .map_err(plane::PlaneError::from)?;
        }
        Ok(())
    }

    /// The core that each worker is really pinned to, if any. This wakes the workers.
    pub fn pinned_cores(&self) -> Result<Vec<Option<usize>>, dataplane::worker::WorkerError> {
        cores::pinned_cpus(&self.plane, &self.process.cores)
    }

    /// The core that was chosen for each worker; `None` leaves the choice to the scheduler.
    pub fn cores(&self) -> &[Option<usize>] {
        &self.process.cores
    }

    /// The prefix of the aliases of all devices that this instance creates.
    pub fn instance(&self) -> &str {
        &self.process.alias_prefix
    }

    /// The next hops, path MTUs and SAs of all peers.
    pub fn peer_paths(&self) -> &PeerPaths {
        &self.paths
    }

    /// Plans the changes that lead to `desired`, for [`Switch::execute_plan`].
    /// An error lists every problem found.
    pub fn plan_all(&self, desired: &Desired) -> Result<Plan, SwitchError> {
        let errors = devices::bridge_name_conflicts(
            &self.process.alias_prefix,
            desired,
            self.inventory.objects(),
        );
        if !errors.is_empty() {
            return Err(SwitchError::Plan(errors));
        }
        let link = desired.underlay().map(|underlay| look_at(&underlay.device)).unwrap_or_default();
        self.inventory.plan_all_with_link(desired, &link, since_epoch()).map_err(SwitchError::Plan)
    }

    /// Plans a change of one object incrementally, without querying the underlay's device. `None`
    /// if it needs a full plan. An error lists every problem found.
    pub fn plan_update(&self, update: &Update) -> Result<Option<Plan>, Vec<PlanError>> {
        self.inventory.plan_update(update, since_epoch())
    }

    /// A signal that is notified whenever the model changes.
    pub fn changes(&self) -> Arc<Notify> {
        Arc::clone(&self.process.change_signal)
    }

    /// The names of the ports of kind `device` whose frames can reach the host's stack, and why.
    pub fn exposed_ports(&self) -> impl Iterator<Item = (&str, &Exposure)> {
        self.devices.isolation.exposures()
    }

    /// Handles the requests on the ports' sessions. Returns false if there were none, after which
    /// the caller waits for [more](crate::plane::Plane::session_readiness).
    pub fn serve_sessions(&mut self) -> Result<bool, SwitchError> {
        let had_requests = self.ports.serve_sessions(&self.plane)?;
        if self.plane.mac_table.has_pending_flush() {
            self.plane.sweep()?;
        }
        Ok(had_requests)
    }

    /// Adds readers to a saturated veth. Call it after each
    /// [signal](crate::plane::Plane::saturation_signal).
    pub fn rebalance_readers(&mut self) -> Result<(), SwitchError> {
        Ok(self.ports.rebalance_readers(&self.plane, self.inventory.objects())?)
    }

    fn parts(&self) -> [&dyn Part; 6] {
        [&self.access, &self.devices, &self.lans, &self.host_network, &self.tunnels, &self.services]
    }

    fn view(&self) -> View<'_> {
        let Self { plane, ports, paths, .. } = self;
        View { model: self.inventory.objects(), plane, ports, paths, instance: self.instance() }
    }

    /// Borrows the parts, and the state that they share.
    fn split(&mut self) -> (Parts<'_>, Context<'_>) {
        let Self { access, devices, lans, host_network, tunnels, services, .. } = self;
        let context = Context {
            inventory: &self.inventory,
            plane: &mut self.plane,
            ports: &mut self.ports,
            paths: &mut self.paths,
            static_sas: &self.static_sas,
            instance: &self.process.alias_prefix,
            firewall: host_network.settings.firewall,
        };
        (Parts { access, devices, lans, host: host_network, tunnels, services }, context)
    }
}

fn random_u64() -> Result<u64, SwitchError> {
    let mut bytes = [0; 8];
    rustix::rand::getrandom(&mut bytes, rustix::rand::GetRandomFlags::empty())
        .map_err(SwitchError::Random)?;
    Ok(u64::from_ne_bytes(bytes))
}
