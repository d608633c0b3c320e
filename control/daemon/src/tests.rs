//! Tests of the daemon with in-memory ports, and the helpers that they share with the tests of
//! `cluster`.

mod backends;
mod config_file;
mod export;
mod peers;
mod persistence;
mod reboots;
mod reloads;
mod requests;
mod services;

use std::fs;
use std::os::unix::fs::FileTypeExt;

use base::descriptors::FdList;
use config::service::BackendTarget;
use model::store;
use pipelines::tables::services::Backend;
use protocols::health::{CheckFailure, CheckResult};
use serde_json::{Value, json};
use tempfile::TempDir;

use super::hot_restart::HandoffState;
use super::*;
use crate::testing::{TestDaemon, write_config};

const WEB_TOML: &str =
    "[[network]]\nname = \"web\"\ndriver = \"bridge\"\nsubnets = [\"10.0.9.0/24\"]\n";

/// A test configuration with an underlay whose device does not exist, and an overlay network.
const OVERLAY_CONFIG: &str = "[underlay]\ndevice = \"nowhere\"\naddress = \"192.0.2.11\"\n\
                   [[network]]\nname = \"far\"\ndriver = \"overlay\"\nvni = 4096\nsubnets = [\"10.9.0.0/24\"]\n";

impl TestDaemon {
    pub(crate) fn configure(&self, objects: &str) {
        write_config(&self.directory, objects);
    }

    /// Simulates a crash: starts a second daemon from a copy of this daemon's state directory.
    pub(crate) fn after_crash(&self, objects: &str) -> Result<Self, Error> {
        Self::start(self.copy_state(), objects)
    }

    /// Like [`Self::after_crash`], in another boot.
    fn after_power_loss(&self, objects: &str) -> Self {
        let directory = self.copy_state();
        fs::write(directory.path().join("state").join(boot::BOOT_FILE), "the last boot").unwrap();
        Self::start(directory, objects).unwrap()
    }

    /// Starts a daemon that inherits this one's cluster records, as in a hot restart.
    pub(crate) fn after_hot_restart(&self, objects: &str) -> Self {
        let directory = self.copy_state();
        write_config(&directory, objects);
        let (remote_records, services) = self.daemon.cluster.export_records(&self.daemon.local);
        let state = HandoffState { remote_records, services, ..HandoffState::default() };
        let path = directory.path().join("heddle.toml");
        let mut daemon = Daemon::start_from(&path, state, &mut FdList::default()).unwrap();
        // The state directory has no node credentials, so the daemon would ignore an inherited
        // view.
        daemon.cluster.set_view_for_test(self.daemon.cluster_view().clone());
        Self { daemon, directory }
    }

    /// The stored state that a crash at this moment would leave.
    pub(crate) fn stored_state(&self) -> store::State {
        store::Store::open(&self.copy_state().path().join("state")).unwrap().load().unwrap()
    }

    fn copy_state(&self) -> TempDir {
        let directory = tempfile::tempdir().unwrap();
        let state = directory.path().join("state");
        fs::create_dir(&state).unwrap();
        for entry in fs::read_dir(self.directory.path().join("state")).unwrap() {
            let entry = entry.unwrap();
            // Opening keepalived's FIFO would block.
            if !entry.file_type().unwrap().is_fifo() {
                fs::copy(entry.path(), state.join(entry.file_name())).unwrap();
            }
        }
        directory
    }

    fn objects_json(&self) -> Vec<Value> {
        let model = self.daemon.switch().inventory.objects();
        let inspect = |kind, name: &String| self.daemon.inspect(kind, name).unwrap();
        let networks = model.networks.keys().map(|name| inspect(Kind::Network, name));
        let endpoints = model.endpoints.keys().map(|name| inspect(Kind::Endpoint, name));
        let peers = model.peers.keys().map(|name| inspect(Kind::Peer, name));
        let remotes = model.remotes.values().map(|remote| kind::remote_json(remote));
        let services = model.services.keys().map(|name| inspect(Kind::Service, name));
        networks.chain(endpoints).chain(peers).chain(remotes).chain(services).collect()
    }

    fn endpoint_json(&self, name: &str) -> Value {
        self.daemon.inspect(Kind::Endpoint, name).unwrap()
    }

    #[track_caller]
    pub(crate) fn add(&mut self, kind: Kind, body: Value) {
        self.daemon.create(kind, body).unwrap();
    }

    #[track_caller]
    pub(crate) fn patch(&mut self, kind: Kind, name: &str, patch: Value) {
        self.daemon.update(kind, name, patch).unwrap();
    }

    /// The backends of the first service in the tables.
    pub(crate) fn table_backends(&self) -> Vec<Backend> {
        let tables = self.daemon.switch().plane.tables();
        let services = tables.segments.iter().find_map(|row| row.services.clone()).unwrap();
        services.all().next().unwrap().1.backends().to_vec()
    }

    /// Applies the result of a health check of a local endpoint.
    pub(crate) fn report_health(&mut self, service: &str, endpoint: &str, is_up: bool) {
        let result = CheckResult { is_up, ailment: (!is_up).then_some(CheckFailure::Refused) };
        self.daemon.switch().services.inject_result(
            service,
            &BackendTarget::Endpoint(endpoint.to_owned()),
            result,
        );
        self.daemon.apply_health_checks().unwrap();
    }

    pub(crate) fn resync(&mut self) {
        self.daemon.cluster.resync(&mut self.daemon.local);
    }
}

/// Asserts that a request is refused with a message that contains `text`.
#[track_caller]
pub(crate) fn assert_refused<T: std::fmt::Debug>(result: Result<T, Error>, text: &str) {
    let error = result.unwrap_err().to_string();
    assert!(error.contains(text), "{error}");
}

fn port_toml(name: &str) -> String {
    format!("[[port]]\nnetwork = \"web\"\nname = \"{name}\"\nkind = \"memory\"\n")
}

/// Like [`memory_endpoint`], with a static address.
pub(crate) fn endpoint_at(network: &str, name: &str, address: impl serde::Serialize) -> Value {
    json!({ "network": network, "name": name, "kind": "memory", "address": address })
}

fn db_network() -> Value {
    json!({ "name": "db", "driver": "bridge", "subnets": ["10.1.0.0/24"] })
}

pub(crate) fn memory_endpoint(network: &str, name: &str) -> Value {
    json!({ "network": network, "name": name, "kind": "memory" })
}

/// Generates an object's name, its JSON body and a patch for it. `variant` selects the subnet,
/// address or related object.
fn request_parts(kind: Kind, number: u8, variant: u8) -> (String, Value, Value) {
    let network_patch = json!({ "network": format!("n{variant}") });
    let (keys, patch) = match kind {
        Kind::Network => {
            let subnets = [format!("10.{variant}.0.0/29"), format!("fd00:{variant}::/64")];
            (json!({ "driver": "bridge" }), json!({ "subnets": subnets }))
        }
        Kind::Endpoint => (json!({ "kind": "memory" }), network_patch),
        Kind::Peer => (json!({}), json!({ "address": format!("192.0.2.{}", 12 + variant) })),
        Kind::Remote => {
            let address = format!("10.9.0.{}", 2 + number);
            let peer = format!("p{variant}");
            (json!({ "network": "far", "address": address }), json!({ "peer": peer }))
        }
        Kind::Service => {
            let backends = json!([{ "endpoint": format!("e{number}") }]);
            (json!({ "ports": [{ "target": 80 }], "backends": backends }), network_patch)
        }
    };
    (format!("{}{number}", &kind.to_string()[..1]), keys, patch)
}
