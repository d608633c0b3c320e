//! Tests of the daemon with in-memory ports: persistence across crashes, ownership, reloads and
//! rejected changes.

use std::fs;

use base::descriptors::FdList;
use config::service::BackendTarget;
use dataplane::ids::SegmentId;
use model::{Origin, store};
use pipelines::tables::services::Backend;
use proptest::prelude::*;
use protocols::health::{CheckFailure, CheckResult};
use serde_json::{Value, json};
use tempfile::TempDir;

use super::hot_restart::HandoffState;
use super::*;
use crate::testing::{TestDaemon, write_config};

const WEB_TOML: &str =
    "[[network]]\nname = \"web\"\ndriver = \"bridge\"\nsubnets = [\"10.0.9.0/24\"]\n";

impl TestDaemon {
    pub(crate) fn configure(&self, objects: &str) {
        write_config(&self.directory, objects);
    }

    /// Simulates a crash: starts a second daemon from a copy of this daemon's state directory.
    pub(crate) fn after_crash(&self, objects: &str) -> Result<Self, Error> {
        Self::start(self.copy_state(), objects)
    }

    /// Starts a daemon that inherits this one's cluster records, as in a hot restart.
    pub(crate) fn after_hot_restart(&self, objects: &str) -> Self {
        let directory = self.copy_state();
        write_config(&directory, objects);
        let (remote_records, services) = self.daemon.cluster.export_records(&self.daemon.local);
        let state = HandoffState { remote_records, services, ..HandoffState::default() };
        let path = directory.path().join("heddle.toml");
        let mut daemon = Daemon::start_from(&path, state, &[], &mut FdList::default()).unwrap();
        // The state directory has no node credentials, so the daemon would ignore an inherited view.
        daemon.cluster.set_view_for_test(self.daemon.known_of_cluster().clone());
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
            fs::copy(entry.path(), state.join(entry.file_name())).unwrap();
        }
        directory
    }

    fn objects_json(&self) -> Vec<Value> {
        let model = self.daemon.switch().inventory.model();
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
        self.daemon.switch().tell(service, &BackendTarget::Endpoint(endpoint.to_owned()), result);
        self.daemon.examine().unwrap();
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

#[test]
fn created_objects_and_address_quarantine_survive_a_crash() {
    let mut node = TestDaemon::new(WEB_TOML);
    node.add(Kind::Network, db_network());
    assert_eq!(node.daemon.create(Kind::Endpoint, memory_endpoint("db", "x")).unwrap(), "x");
    node.add(Kind::Endpoint, memory_endpoint("web", "gone"));
    let released_address = node.endpoint_json("gone")["address"][0].clone();
    node.daemon.remove(Kind::Endpoint, "gone").unwrap();

    let mut restarted = node.after_crash(WEB_TOML).unwrap();
    assert_eq!(restarted.objects_json(), node.objects_json());
    assert_eq!(restarted.endpoint_json("x")["origin"], "api");
    assert_eq!(restarted.endpoint_json("x")["address"], json!(["10.1.0.2/24"]));
    restarted.add(Kind::Endpoint, memory_endpoint("web", "new"));
    assert_ne!(restarted.endpoint_json("new")["address"][0], released_address);
}

#[test]
fn vlan_networks_are_created_changed_and_removed_at_run_time() {
    // A parent device name that exists on no test machine.
    let parent = "heddle-none0";
    let mut node = TestDaemon::new(WEB_TOML);
    let vlan = json!({ "name": "ten", "driver": "vlan", "parent": parent, "vlan": 10 });
    node.add(Kind::Network, vlan);
    let trunk = json!({ "name": "all", "driver": "vlan", "parent": parent, "trunk": [10, 20], "native": 1 });
    node.add(Kind::Network, trunk);
    node.add(Kind::Endpoint, memory_endpoint("all", "vm"));
    let duplicate = json!({ "name": "again", "driver": "vlan", "parent": parent, "vlan": 10 });
    assert_refused(node.daemon.create(Kind::Network, duplicate), "not used by network `ten`");

    node.patch(Kind::Network, "ten", json!({ "vlan": 11 }));
    let io_patch = |io: &str| json!({ "native": null, "io": io });
    let result = node.daemon.update(Kind::Network, "all", io_patch("af_xdp"));
    assert_refused(result, "any MAC address may appear on this network");
    node.patch(Kind::Network, "all", io_patch("af_packet"));
    let json = node.daemon.inspect(Kind::Network, "all").unwrap();
    assert_eq!([&json["trunk"], &json["native"]], [&json!([10, 20]), &Value::Null]);
    assert_eq!(json["io"], "af_packet");
    let trunk = &node.daemon.local.model().uplinks[parent].trunk;
    let is_in_trunk = [0, 1, 10, 11, 20].map(|vid| trunk.segment(vid) != SegmentId::NONE);
    assert_eq!(is_in_trunk, [false, false, true, true, true]);
    assert_eq!(node.after_crash(WEB_TOML).unwrap().objects_json(), node.objects_json());

    node.daemon.remove(Kind::Endpoint, "vm").unwrap();
    node.daemon.remove(Kind::Network, "all").unwrap();
    node.daemon.remove(Kind::Network, "ten").unwrap();
    assert!(node.daemon.switch().inventory.model().uplinks.is_empty());
}

#[test]
fn config_file_objects_are_read_only_and_override_api_objects() {
    let mut node = TestDaemon::new(&format!("{WEB_TOML}{}", port_toml("a")));
    let daemon = &mut node.daemon;
    let patch = json!({ "mtu": 9000 });
    let error = daemon.update(Kind::Network, "web", patch).unwrap_err();
    assert!(matches!(error, Error::OwnedByFile { kind: Kind::Network, .. }), "{error}");
    let error = daemon.remove(Kind::Endpoint, "a").unwrap_err();
    assert!(matches!(error, Error::OwnedByFile { kind: Kind::Endpoint, .. }), "{error}");
    let error = daemon.create(Kind::Endpoint, memory_endpoint("web", "a")).unwrap_err();
    assert!(matches!(error, Error::Exists { origin: Origin::File, .. }), "{error}");

    node.add(Kind::Endpoint, memory_endpoint("web", "b"));
    node.configure(&format!("{WEB_TOML}{}{}", port_toml("a"), port_toml("b")));
    let reloaded = node.daemon.reload().unwrap();
    assert_eq!(reloaded.left_out.len(), 1, "{reloaded:?}");
    assert_eq!(node.endpoint_json("b")["origin"], "file");
    node.configure(WEB_TOML);
    assert_eq!(node.daemon.reload().unwrap().removed, 1);
    assert_eq!(node.endpoint_json("b")["origin"], "api");
    assert!(node.daemon.inspect(Kind::Endpoint, "a").is_err());
}

#[test]
fn refused_request_changes_neither_model_nor_store() {
    let mut node = TestDaemon::new(WEB_TOML);
    node.add(Kind::Network, db_network());
    node.add(Kind::Endpoint, endpoint_at("db", "x", "10.1.0.9"));
    let objects = node.objects_json();

    let daemon = &mut node.daemon;
    let error = daemon.remove(Kind::Network, "db").unwrap_err();
    assert!(matches!(&error, Error::InUse { users, .. } if *users == ["x"]), "{error}");
    let patch = json!({ "subnets": ["10.2.0.0/24"] });
    let error = daemon.update(Kind::Network, "db", patch).unwrap_err();
    assert!(matches!(&error, Error::Clash { name, .. } if name == "x"), "{error}");
    let error = daemon.update(Kind::Endpoint, "x", json!({ "name": "y" })).unwrap_err();
    assert!(matches!(error, Error::Renamed { .. }), "{error}");
    let error = daemon.create(Kind::Endpoint, json!({ "colour": "red" })).unwrap_err();
    assert!(matches!(&error, Error::Invalid { problems, .. } if problems.len() > 2), "{error}");
    assert!(daemon.create(Kind::Endpoint, endpoint_at("db", "y", "10.1.0.9")).is_err());
    let error = daemon.update(Kind::Endpoint, "nobody", json!({})).unwrap_err();
    assert!(matches!(error, Error::NotFound { .. }), "{error}");

    assert_eq!(node.objects_json(), objects);
    assert_eq!(node.after_crash(WEB_TOML).unwrap().objects_json(), objects);
}

#[test]
fn reload_rejects_invalid_file_and_reports_keys_that_need_restart() {
    let mut node = TestDaemon::new(&format!("{WEB_TOML}{}", port_toml("a")));
    let objects = node.objects_json();
    node.configure("[[network]]\nnane = \"web\"\n");
    let Err(Error::Config(report)) = node.daemon.reload() else { panic!("the file is invalid") };
    assert!(report.to_string().contains("did you mean `name`?"), "{report}");
    assert_eq!(node.objects_json(), objects);

    node.configure(&format!("{WEB_TOML}{}{}", port_toml("a"), port_toml("b")));
    let reloaded = node.daemon.reload().unwrap();
    assert_eq!((reloaded.added, reloaded.changed, reloaded.removed), (1, 0, 0));
    assert_eq!(reloaded.needs_restart, [""; 0]);
    let path = node.directory.path().join("heddle.toml");
    let toml = fs::read_to_string(&path).unwrap().replace("64MiB", "65MiB");
    fs::write(&path, toml).unwrap();
    assert_eq!(node.daemon.reload().unwrap().needs_restart, ["host.memory"]);
}

#[test]
fn reload_reports_missing_devices_and_unresolved_names() {
    let mut node = TestDaemon::new(WEB_TOML);
    let port_keys = "kind = \"device\"\ndevice = \"nobodys\"\nacl = [\"deny any to web-22\"]\n";
    node.configure(&format!("{WEB_TOML}[[port]]\nnetwork = \"web\"\nname = \"late\"\n{port_keys}"));
    let waiting = node.daemon.reload().unwrap().waiting;
    assert!(node.endpoint_json("late")["waiting"].as_str().unwrap().contains("`nobodys`"));
    let [device, name] = &waiting[..] else { panic!("{waiting:?}") };
    assert!(device.contains("`nobodys`") && name.contains("`web-22`"), "{waiting:?}");
}

#[test]
fn static_address_in_file_wins_over_stored_leases() {
    let mut node = TestDaemon::new(WEB_TOML);
    node.add(Kind::Endpoint, memory_endpoint("web", "x"));
    let address = node.endpoint_json("x")["address"][0].as_str().unwrap().to_owned();
    // While heddle is down, the configuration file assigns the leased address to another port.
    let conflicting_file = format!("{WEB_TOML}{}address = \"{address}\"\n", port_toml("a"));
    let restarted = node.after_crash(&conflicting_file).unwrap();
    assert_eq!(restarted.endpoint_json("a")["address"], json!([address]));
    assert_ne!(restarted.endpoint_json("x")["address"], json!([address]));
    // An address in quarantine can also be assigned statically by the configuration file.
    node.daemon.remove(Kind::Endpoint, "x").unwrap();
    let restarted = node.after_crash(&conflicting_file).unwrap();
    assert_eq!(restarted.endpoint_json("a")["address"], json!([address]));
}

#[test]
fn endpoint_without_a_free_address_is_skipped_and_other_changes_still_apply() {
    let web_toml = |prefix: u8| WEB_TOML.replace("/24", &format!("/{prefix}"));
    let mut node = TestDaemon::new(&web_toml(30));
    node.add(Kind::Endpoint, memory_endpoint("web", "x"));
    let toml = format!("{}{}address = \"10.0.9.2\"\n", web_toml(30), port_toml("a"));
    let mut restarted = node.after_crash(&toml).unwrap();
    assert!(restarted.daemon.inspect(Kind::Endpoint, "x").is_err(), "two have one address");

    restarted.add(Kind::Network, db_network());
    let left_out = restarted.daemon.reload().unwrap().left_out;
    assert!(matches!(&left_out[..], [line] if line.contains("`x`") && line.contains("address")));
    let error =
        restarted.daemon.update(Kind::Endpoint, "x", json!({ "aliases": ["y"] })).unwrap_err();
    assert!(matches!(error, Error::Plan(_)), "{error}");

    restarted.configure(&format!("{}{}address = \"10.0.9.2\"\n", web_toml(28), port_toml("a")));
    assert!(restarted.daemon.reload().unwrap().left_out.is_empty());
    assert_eq!(restarted.endpoint_json("x")["origin"], "api");
}

#[test]
fn device_record_stays_in_the_store_until_the_device_is_removed() {
    let mut node = TestDaemon::new(WEB_TOML);
    let tap = json!({ "name": "t", "network": "web", "kind": "tap", "netns": "heddle-nowhere" });
    let device_count = |node: &TestDaemon| node.stored_state().sites.len();
    node.add(Kind::Endpoint, tap.clone());
    assert_eq!(device_count(&node), 1);
    node.daemon.remove(Kind::Endpoint, "t").unwrap();
    node.add(Kind::Endpoint, tap);
    node.daemon.expire().unwrap();
    assert_eq!(device_count(&node), 1, "the device was recreated before it expired");
    node.daemon.remove(Kind::Endpoint, "t").unwrap();
    node.daemon.expire().unwrap();
    assert_eq!(device_count(&node), 0);
}

#[test]
fn second_daemon_on_one_state_directory_is_refused() {
    let node = TestDaemon::new(WEB_TOML);
    let result = Daemon::start(&node.directory.path().join("heddle.toml"));
    assert!(matches!(result.err(), Some(Error::Store(store::Error::InUse { .. }))));
}

/// A test configuration with an underlay whose device does not exist, and an overlay network.
const OVERLAY_CONFIG: &str = "[underlay]\ndevice = \"nowhere\"\naddress = \"192.0.2.11\"\n\
                   [[network]]\nname = \"far\"\ndriver = \"overlay\"\nsubnets = [\"10.9.0.0/24\"]\n";

#[test]
fn peer_in_encrypted_network_cannot_lose_its_fingerprint() {
    let mut node = TestDaemon::new(&format!("{OVERLAY_CONFIG}encrypted = true\n"));
    for (name, number) in [("b", 12), ("c", 13)] {
        let fingerprint = format!("sha256:{}", number.to_string().repeat(32));
        let address = format!("192.0.2.{number}");
        let peer = json!({ "name": name, "address": address, "fingerprint": fingerprint });
        node.add(Kind::Peer, peer);
    }
    let remote = json!({ "name": "r", "network": "far", "peer": "b", "address": "10.9.0.7" });
    node.add(Kind::Remote, remote);
    let unset_patch = || json!({ "fingerprint": null });
    assert!(matches!(node.daemon.update(Kind::Peer, "b", unset_patch()), Err(Error::Clash { .. })));
    node.patch(Kind::Peer, "c", unset_patch());
    node.patch(Kind::Peer, "b", json!({ "address": "192.0.2.99" }));
}

#[test]
fn peers_and_remotes_are_created_updated_and_removed() {
    let mut node = TestDaemon::new(OVERLAY_CONFIG);
    for (name, address) in [("b", "192.0.2.12"), ("c", "192.0.2.13")] {
        node.add(Kind::Peer, json!({ "name": name, "address": address }));
    }
    let remote = json!({ "name": "r", "network": "far", "peer": "b", "address": "10.9.0.7" });
    node.add(Kind::Remote, remote.clone());
    let unnamed_remote = json!({ "network": "far", "peer": "b", "address": "10.9.0.8" });
    assert!(matches!(node.daemon.create(Kind::Remote, unnamed_remote), Err(Error::Invalid { .. })));
    assert!(matches!(node.daemon.create(Kind::Remote, remote), Err(Error::Exists { .. })));
    let duplicate = json!({ "name": "s", "network": "far", "peer": "c", "address": "10.9.0.7" });
    assert!(matches!(node.daemon.create(Kind::Remote, duplicate), Err(Error::Clash { .. })));

    node.patch(Kind::Remote, "r", json!({ "peer": "c" }));
    let inspected = node.daemon.inspect(Kind::Remote, "r").unwrap();
    assert_eq!((&inspected["peer"], &inspected["mac"]), (&json!("c"), &json!("02:42:0a:09:00:07")));
    assert_eq!(inspected["address"], json!(["10.9.0.7/24"]));
    let inspect_peer = |node: &TestDaemon, name| node.daemon.inspect(Kind::Peer, name).unwrap();
    assert_eq!(inspect_peer(&node, "b")["networks"], json!([]));
    assert_eq!(inspect_peer(&node, "c")["networks"], json!(["far"]));
    let error = node.daemon.remove(Kind::Peer, "c").unwrap_err();
    assert!(matches!(&error, Error::InUse { users, .. } if *users == ["`r` on `c`"]), "{error}");
    node.patch(Kind::Peer, "c", json!({ "address": "192.0.2.99" }));
    assert_eq!(inspect_peer(&node, "c")["address"], "192.0.2.99");
    let error =
        node.daemon.update(Kind::Peer, "c", json!({ "address": "192.0.2.11" })).unwrap_err();
    assert!(matches!(error, Error::Clash { .. }), "{error}");

    let mut restarted = node.after_crash(OVERLAY_CONFIG).unwrap();
    assert_eq!(restarted.objects_json(), node.objects_json());
    restarted.daemon.remove(Kind::Remote, "r").unwrap();
    restarted.daemon.remove(Kind::Peer, "c").unwrap();
    assert!(matches!(restarted.daemon.remove(Kind::Peer, "c"), Err(Error::NotFound { .. })));
}

#[test]
fn network_changes_keep_the_remotes_and_their_addresses() {
    let mut node = TestDaemon::new(OVERLAY_CONFIG);
    node.add(Kind::Peer, json!({ "name": "b", "address": "192.0.2.12" }));
    node.add(
        Kind::Network,
        json!({ "name": "o", "driver": "overlay", "subnets": ["10.8.0.0/24"] }),
    );
    node.add(
        Kind::Remote,
        json!({ "name": "r", "network": "o", "peer": "b", "address": "10.8.0.2" }),
    );
    node.add(Kind::Network, db_network());
    node.daemon.remove(Kind::Network, "db").unwrap();

    let endpoint =
        |address| json!({ "name": "e", "network": "o", "kind": "memory", "address": address });
    assert_refused(node.daemon.create(Kind::Endpoint, endpoint(json!("10.8.0.2"))), "remote");
    node.add(Kind::Endpoint, endpoint(json!([])));
    assert_eq!(node.endpoint_json("e")["address"], json!(["10.8.0.3/24"]));
    node.daemon.remove(Kind::Endpoint, "e").unwrap();
    let subnets = |subnet| json!({ "subnets": [subnet] });
    assert_refused(node.daemon.update(Kind::Network, "o", subnets("10.7.0.0/24")), "`r`");
    node.patch(Kind::Network, "o", subnets("10.8.0.0/16"));
    assert_eq!(node.daemon.inspect(Kind::Remote, "r").unwrap()["address"], json!(["10.8.0.2/16"]));
    assert_eq!(node.after_crash(OVERLAY_CONFIG).unwrap().objects_json(), node.objects_json());
}

#[test]
fn unknown_keys_of_peers_remotes_and_services_are_reported_but_accepted() {
    let mut node = TestDaemon::new(&format!("{OVERLAY_CONFIG}{WEB_TOML}"));
    for kind in [Kind::Peer, Kind::Remote, Kind::Service] {
        let (name, mut body, patch) = request_parts(kind, 0, 0);
        merge_patch::merge(&mut body, patch);
        body["name"] = json!(name);
        if kind == Kind::Service {
            body["network"] = json!("web");
        }
        assert_eq!(kind.schema().unknown_keys(&body), []);
        body["nane"] = json!(1);
        let warnings = error::join_errors(&kind.schema().unknown_keys(&body));
        assert!(warnings.starts_with("nane: "), "{warnings}");
        assert!(warnings.ends_with("did you mean `name`?"), "{warnings}");
        node.add(kind, body);
    }
}

#[test]
fn api_request_cannot_set_the_owner_host_of_a_service() {
    let mut node = TestDaemon::new(WEB_TOML);
    let ports = json!([{ "target": 80 }]);
    node.add(Kind::Service, json!({ "name": "s", "network": "web", "ports": ports, "host": "b" }));
    node.patch(Kind::Service, "s", json!({ "host": "c" }));
    assert_eq!(node.daemon.inspect(Kind::Service, "s").unwrap()["origin"], "api");
}

#[test]
fn service_keeps_its_vip_across_update_reload_and_crash() {
    let mut node = TestDaemon::new(&format!("{WEB_TOML}{}", port_toml("a")));
    let ports = json!([{ "target": 80 }]);
    let service = json!({ "name": "s", "network": "web", "ports": ports });
    node.add(Kind::Service, service.clone());
    let service_json = |node: &TestDaemon| node.daemon.inspect(Kind::Service, "s").unwrap();
    let vip = service_json(&node)["vip"].clone();
    assert_eq!(vip, json!(["10.0.9.3"]), "the one after that of `a`");
    let backends_patch =
        json!({ "backends": [{ "endpoint": "a", "weight": 2, "state": "draining" }] });
    node.patch(Kind::Service, "s", backends_patch.clone());
    node.daemon.reload().unwrap();
    let mut restarted = node.after_crash(&format!("{WEB_TOML}{}", port_toml("a"))).unwrap();
    assert_eq!(service_json(&restarted)["vip"], vip);
    assert_eq!(service_json(&restarted)["backends"], backends_patch["backends"]);

    let endpoint_at_vip = endpoint_at("web", "x", &vip[0]);
    let result = restarted.daemon.create(Kind::Endpoint, endpoint_at_vip.clone());
    assert_refused(result, "belongs to `service s`");
    let error = restarted.daemon.remove(Kind::Network, "web").unwrap_err();
    assert!(matches!(error, Error::OwnedByFile { .. }), "{error}");
    restarted.daemon.remove(Kind::Service, "s").unwrap();
    assert_refused(restarted.daemon.create(Kind::Endpoint, endpoint_at_vip), "is quarantined");

    // The service in the configuration file overrides the stored service of the same name.
    restarted.add(Kind::Service, service);
    let service_toml = "[[service]]\nname = \"s\"\nnetwork = \"web\"\nports = [{ target = 81 }]\n";
    restarted.configure(&format!("{WEB_TOML}{service_toml}"));
    let left_out = restarted.daemon.reload().unwrap().left_out;
    assert!(matches!(&left_out[..], [line] if line.contains("the service `s`")), "{left_out:?}");
    assert_eq!(service_json(&restarted)["origin"], "file");
}

#[test]
fn failing_backends_are_removed_from_the_tables() {
    let mut node = TestDaemon::new(&format!("{WEB_TOML}{}{}", port_toml("a"), port_toml("b")));
    let service = json!({
        "name": "s", "network": "web", "ports": [{ "target": 80 }], "health": { "check": "tcp" },
        "backends": [{ "endpoint": "a" }, { "endpoint": "b", "weight": 2 }],
    });
    node.add(Kind::Service, service);
    let weights_of = |node: &TestDaemon| {
        Vec::from_iter(node.table_backends().iter().map(|backend| backend.weight))
    };
    assert_eq!(weights_of(&node), [1, 2]);
    node.report_health("s", "a", false);
    assert_eq!(weights_of(&node), [2]);
    node.patch(Kind::Service, "s", json!({ "drain": "5s" }));
    node.add(Kind::Endpoint, memory_endpoint("web", "c"));
    assert_eq!(weights_of(&node), [2], "it still fails");
    node.report_health("s", "a", true);
    assert_eq!(weights_of(&node), [1, 2]);
    node.report_health("s", "a", false);
    node.patch(Kind::Service, "s", json!({ "health": null }));
    assert_eq!(weights_of(&node), [1, 2], "the health check was removed");
}

#[derive(Debug, Clone, Copy)]
enum Action {
    Create,
    Update,
    Remove,
}

/// One random API request: the action, followed by the arguments for [`request_parts`].
type Step = (Action, Kind, u8, u8);

fn any_step() -> impl Strategy<Value = Step> {
    let kinds = [Kind::Network, Kind::Endpoint, Kind::Peer, Kind::Remote, Kind::Service];
    let action = prop_oneof![3 => Just(Action::Create), 1 => Just(Action::Update), 1 => Just(Action::Remove)];
    (action, prop::sample::select(kinds.to_vec()), 0..4_u8, 0..4_u8)
}

/// Generates an object's name, its JSON body and a patch for it. `variant` selects the subnet, address or related object.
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

fn apply_step(daemon: &mut Daemon, (action, kind, number, variant): Step) {
    let (name, mut body, patch) = request_parts(kind, number, variant);
    body["name"] = json!(name);
    merge_patch::merge(&mut body, patch.clone());
    // Errors are ignored: many random steps are refused, and a refused step must change neither the model nor the store.
    let _ = match action {
        Action::Create => daemon.create(kind, body).map(drop),
        Action::Update => daemon.update(kind, &name, patch),
        Action::Remove => daemon.remove(kind, &name),
    };
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(12))]

    #[test]
    fn crash_after_any_request_sequence_loses_nothing(steps in prop::collection::vec(any_step(), 1..17)) {
        let mut node = TestDaemon::new(OVERLAY_CONFIG);
        for step in steps {
            apply_step(&mut node.daemon, step);
        }
        let restarted = node.after_crash(OVERLAY_CONFIG).unwrap();
        prop_assert_eq!(restarted.objects_json(), node.objects_json());
    }
}
