//! Tests of how requests are validated, and of changes to networks.

use dataplane::ids::SegmentId;

use super::*;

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
    assert!(node.daemon.switch().inventory.objects().uplinks.is_empty());
}

#[test]
fn refused_request_changes_neither_model_nor_store() {
    let mut node = TestDaemon::new(WEB_TOML);
    node.add(Kind::Network, db_network());
    node.add(Kind::Endpoint, endpoint_at("db", "x", "10.1.0.9"));
    let objects = node.objects_json();

    let daemon = &mut node.daemon;
    let error = daemon.remove(Kind::Network, "db").unwrap_err();
    assert!(matches!(&error, Error::InUse { users, .. } if *users == ["endpoint `x`"]), "{error}");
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
fn unknown_keys_of_peers_remotes_and_services_are_refused() {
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
        assert_refused(node.daemon.create(kind, body.clone()), "did you mean `name`?");
        body.as_object_mut().unwrap().remove("nane");
        node.add(kind, body);
    }
}
