//! Tests of the configuration file: reloads, and its precedence over the stored state.

use model::Origin;

use super::*;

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
    netdev::require_root!();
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
    std::assert_matches!(&left_out[..], [line] if line.contains("`x`") && line.contains("address"));
    let error =
        restarted.daemon.update(Kind::Endpoint, "x", json!({ "aliases": ["y"] })).unwrap_err();
    assert!(matches!(error, Error::Plan(_)), "{error}");

    restarted.configure(&format!("{}{}address = \"10.0.9.2\"\n", web_toml(28), port_toml("a")));
    assert!(restarted.daemon.reload().unwrap().left_out.is_empty());
    assert_eq!(restarted.endpoint_json("x")["origin"], "api");
}
