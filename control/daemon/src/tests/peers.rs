//! Tests of peers and remotes that are created at run time.

use super::*;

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
    std::assert_matches!(
        node.daemon.update(Kind::Peer, "b", unset_patch()),
        Err(Error::Clash { .. })
    );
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
    std::assert_matches!(
        node.daemon.create(Kind::Remote, unnamed_remote),
        Err(Error::Invalid { .. })
    );
    std::assert_matches!(node.daemon.create(Kind::Remote, remote), Err(Error::Exists { .. }));
    let duplicate = json!({ "name": "s", "network": "far", "peer": "c", "address": "10.9.0.7" });
    std::assert_matches!(node.daemon.create(Kind::Remote, duplicate), Err(Error::Clash { .. }));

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
    std::assert_matches!(restarted.daemon.remove(Kind::Peer, "c"), Err(Error::NotFound { .. }));
}

#[test]
fn network_changes_keep_the_remotes_and_their_addresses() {
    let mut node = TestDaemon::new(OVERLAY_CONFIG);
    node.add(Kind::Peer, json!({ "name": "b", "address": "192.0.2.12" }));
    node.add(
        Kind::Network,
        json!({ "name": "o", "driver": "overlay", "vni": 67, "subnets": ["10.8.0.0/24"] }),
    );
    node.add(
        Kind::Remote,
        json!({ "name": "r", "network": "o", "peer": "b", "address": "10.8.0.2" }),
    );
    node.add(Kind::Network, db_network());
    node.daemon.remove(Kind::Network, "db").unwrap();

    assert_refused(node.daemon.create(Kind::Endpoint, endpoint_at("o", "e", "10.8.0.2")), "remote");
    node.add(Kind::Endpoint, endpoint_at("o", "e", json!([])));
    assert_eq!(node.endpoint_json("e")["address"], json!(["10.8.0.3/24"]));
    node.daemon.remove(Kind::Endpoint, "e").unwrap();
    let subnets = |subnet| json!({ "subnets": [subnet] });
    assert_refused(node.daemon.update(Kind::Network, "o", subnets("10.7.0.0/24")), "`r`");
    node.patch(Kind::Network, "o", subnets("10.8.0.0/16"));
    assert_eq!(node.daemon.inspect(Kind::Remote, "r").unwrap()["address"], json!(["10.8.0.2/16"]));
    assert_eq!(node.after_crash(OVERLAY_CONFIG).unwrap().objects_json(), node.objects_json());
}
