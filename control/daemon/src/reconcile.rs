//! This host's desired state, and its reconciliation with the store and the switch.
//!
//! Cluster synchronisation changes that state through the methods of [`LocalState`]. Planning calls
//! back into it only through [`ClusterHooks`].

mod apply;
mod backend_states;
mod closing;
mod file;
mod guest_states;
mod objects;
mod peers;
pub(crate) mod records;
mod restore;
mod underlay;

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::rc::Rc;
use std::time::Instant;

use base::cow_map::Map;
use config::{Configuration, Fingerprint, HostConfig, ObjectValidator};
use dataplane::ids::Vni;
use ipnet::IpNet;
use model::device_location::DeviceLocation;
use model::objects::{Change, Model};
use model::store::Store;
use model::{Desired, GuestStates, Inventory, Skipped, Stored};
use switch::{Switch, SwitchError};

use crate::data_path::SwarmAddresses;
use crate::keys::KeyExchange;
use crate::peer_names::PeerNames;
use crate::shutdown::{ShutdownMode, ShutdownSignal};
use crate::{Error, Kind};
pub(crate) use file::FilePlan;
use records::PluginData;

/// Run-time objects by kind and storage key.
pub(crate) type ObjectMap = Map<(Kind, String), Stored>;

/// The callbacks through which the cluster takes part in planning and applying a change.
pub(crate) trait ClusterHooks {
    /// The VNI and subnets of each cluster network, by name.
    fn assigned_vnis(&self) -> BTreeMap<&str, (Vni, &[IpNet])>;

    /// Restricts address allocation to this host's blocks.
    fn assign_address_blocks(&mut self, inventory: &mut Inventory);

    /// Called before the switch applies `changes`, whose processing began at `started`.
    fn on_changes(&mut self, changes: &[Change], started: Instant);

    /// Publishes this host's records if they have changed. It costs nothing outside a cluster.
    fn publish_records(&mut self, local: &LocalState) {
        self.publish_records_of(local, local.model());
    }

    /// Like [`Self::publish_records`], for a model that is stored but may not be applied yet.
    fn publish_records_of(&mut self, local: &LocalState, model: &Model);
}

/// The configuration, the run-time objects, their store, and the switch that they are applied to.
pub(crate) struct LocalState {
    file: Configuration,
    guest_states: GuestStates,
    guest_macs: model::GuestMacs,
    backend_states: backend_states::BackendStates,
    has_unstored_guest_states: bool,
    /// The `[host]` settings as loaded at startup; a reload does not change them.
    host: HostConfig,
    pub(crate) swarm_addresses: SwarmAddresses,
    store: Store,
    objects: ObjectMap,
    /// An index of all applied objects, which checks a change for duplicates.
    validator: ObjectValidator,
    /// The run-time objects that are stored but not applied, because of a conflict or a lack of
    /// resources.
    skipped_objects: Vec<Skipped>,
    pub(crate) switch: Switch,
    stored_devices: HashSet<DeviceLocation>,
    /// Devices that are being removed. Their records stay in the store until the devices are gone.
    departing_devices: Vec<DeviceLocation>,
    /// The services whose connections are being reset.
    closed: Vec<closing::ClosedServices>,
    pub(crate) keys: KeyExchange,
    pub(crate) peer_names: PeerNames,
    plugin_data: PluginData,
    pub(crate) shutdown: Rc<ShutdownSignal>,
    /// The networks that wait for the user to check the host's firewall.
    closed_networks: BTreeSet<String>,
}

impl LocalState {
    pub(crate) fn model(&self) -> &Model {
        self.switch.inventory.objects()
    }

    pub(crate) fn config(&self) -> &Configuration {
        &self.file
    }

    /// The desired state with another file or other run-time objects.
    pub(crate) fn desired_with(&self, file: &Configuration, objects: &[Stored]) -> Desired {
        Desired::build(file, objects, &self.guest_states, None).0
    }

    pub(crate) fn host(&self) -> &HostConfig {
        &self.host
    }

    pub(crate) fn objects(&self) -> &ObjectMap {
        &self.objects
    }

    pub(crate) fn object(&self, kind: Kind, key: &str) -> Option<&Stored> {
        self.objects.get(&(kind, key.to_owned()))
    }

    pub(crate) fn fingerprint(&self) -> Fingerprint {
        self.keys.fingerprint
    }

    /// The configured name of this host, or else the kernel's.
    pub(crate) fn host_name(&self) -> Option<String> {
        self.file.host.name.clone().or_else(|| {
            let name = std::fs::read_to_string("/proc/sys/kernel/hostname").ok()?;
            Some(name.trim().to_owned())
        })
    }

    pub(crate) fn update_key_peers(&mut self) {
        self.keys.update(&self.file, self.switch.inventory.objects(), &self.switch);
    }

    /// Reconciles devices, and replans if the underlay's device, address or MTU has changed. If the
    /// address disappears, the old one stays in use until a new one appears.
    pub(crate) fn reconcile_devices(
        &mut self,
        cluster: &mut impl ClusterHooks,
    ) -> Result<(), SwitchError> {
        let result = if self.switch.reconcile_devices()? {
            self.replan(cluster)
        } else if self.may_underlay_move() {
            self.follow_underlay(cluster)
        } else {
            Ok(())
        };
        match result {
            Err(Error::Switch(error)) => return Err(error),
            Err(error) => tracing::error!(%error, "cannot apply a change of the underlay device"),
            Ok(()) => {}
        }
        Ok(())
    }

    /// Requests a shutdown if a worker has exited or is unresponsive. The change is already stored,
    /// so the next start applies it.
    pub(crate) fn exit_on_error<T>(&self, result: Result<T, SwitchError>) -> Result<T, Error> {
        result.map_err(|error| {
            self.shutdown.request(ShutdownMode::Failed);
            Error::Switch(error)
        })
    }

    /// Logs a warning for each setting that is valid but has no effect.
    pub(crate) fn log_config_warnings(&self) {
        for warning in model::check::unresolved_references(self.model()) {
            tracing::warn!("{warning}");
        }
    }

    pub(crate) fn skipped_objects(&self) -> &[Skipped] {
        &self.skipped_objects
    }

    pub(crate) fn log_skipped_objects(&self) {
        for skipped in &self.skipped_objects {
            tracing::warn!("{skipped}");
        }
    }
}
