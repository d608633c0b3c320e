//! `heddle export`: a file takes over the objects that commands have created.

use tests::prelude::*;

use crate::cluster::{add_endpoint, start_cluster, without_objects};

const INTERVAL: Duration = Duration::from_millis(1);

/// Exports a host's configuration into a file that `check` accepts. Returns its text.
fn export(client: &Client, directory: &Path) -> String {
    let output = client.command("export").output().unwrap();
    assert!(output.status.success(), "{output:?}");
    assert!(!String::from_utf8_lossy(&output.stderr).contains("warning"), "{output:?}");
    let path = directory.join("exported.toml");
    fs::write(&path, &output.stdout).unwrap();
    client.run(&["check", "--config", path.to_str().unwrap()]);
    String::from_utf8(output.stdout).unwrap()
}

/// Reloads, and asserts that only the objects' owner changes.
#[track_caller]
fn assert_adopts(client: &Client) {
    let report = client.run_json("reload --json");
    assert_eq!([&report["added"], &report["removed"]], [0, 0], "{report}");
    assert_eq!(report["left_out"], json!([]), "{report}");
    assert_eq!(client.run_json("reload --json")["changes"], json!([]));
}

#[test]
fn a_file_adopts_containers_guests_and_services_without_an_interruption() {
    let mut testbed = Testbed::start(Plan::pair(""));
    testbed.run("network create app --subnet 10.9.0.0/24 --subnet fd00:9::/64");
    let [client, server] = [("client", "veth"), ("server", "tap")]
        .map(|(name, kind)| testbed.add_endpoint("app", name, json!({ "kind": kind })));
    testbed.run("guest create vm --network web");
    let (ports, health) = (tcp_and_udp(ECHO_PORT, "auto"), json!({ "check": "tcp" }));
    let service = json!({ "name": "front", "network": "app", "ports": ports, "backends": [{ "endpoint": "server" }], "health": health });
    serve(&server, ECHO_PORT, 0);
    let service = testbed.create("services", &service).unwrap();
    let vip = service["vip"][0].as_str().unwrap();
    let published = u16::try_from(service["ports"][0]["published"].as_u64().unwrap()).unwrap();
    wait_for_server(&client, (vip, ECHO_PORT));
    let mut streams =
        [open(&client, (vip, ECHO_PORT)), open(testbed.host(), ("127.0.0.1", published))];
    let address = server.global_addresses(DEVICE)[0].0;
    let flow =
        Paced::start(&Pair { client: client.netns(), server: server.netns(), address }, INTERVAL);
    let devices = |testbed: &Testbed| {
        [(&client, DEVICE), (&server, DEVICE), (testbed.host(), "hdv-vm")]
            .map(|(netns, name)| netns.link(name).map(|link| (link.index, link.mac)).unwrap())
    };
    let objects = |testbed: &Testbed| {
        ["endpoint inspect vm", "endpoint inspect server", "service inspect front"]
            .map(|command| testbed.run(command).replace("\"file\"", "\"api\""))
    };
    let before = (devices(&testbed), objects(&testbed));

    let text = export(&testbed, testbed.directory());
    testbed.switch().configure(&text).unwrap();
    assert_adopts(&testbed);
    flow.stop_after(257).assert_no_loss();
    streams.iter_mut().for_each(round_trip);
    assert_eq!((devices(&testbed), objects(&testbed)), before);
    assert_contains(&testbed.error_of("endpoint rm vm"), "configuration file");
    assert_eq!(export(&testbed, testbed.directory()), text);

    testbed.reload(Plan::pair(""));
    wait_until("the objects end with their tables", || server.link(DEVICE).is_none());
}

#[test]
fn a_file_adopts_an_encrypted_peer_and_its_remote_without_an_interruption() {
    let mut testbed = Testbed::start(overlay_pair(V4, "udp").encrypted());
    let file: toml::Table = testbed.configuration(0).parse().unwrap();
    testbed.reconfigure(0, |text| crate::cluster::without_peers(&text));
    for (table, collection) in [("peer", "peers"), ("remote", "remotes")] {
        let mut body = json!(file[table][0]);
        body["name"] = body["name"].as_str().unwrap_or("far").into();
        testbed.on(0).create(collection, &body).unwrap();
    }
    testbed.wait_for_keys();
    testbed.wait_for_ping([0, 1]);
    let flows = testbed.paced_both_ways(INTERVAL);
    let text = export(&testbed.on(0), testbed.directory());
    assert_contains(&text, "# This host's identity is in its state directory");
    testbed.edit_config(0, |_| text);
    assert_adopts(&testbed.on(0));
    flows.map(|flow| flow.stop_after(257)).iter().for_each(Arrivals::assert_no_loss);
}

#[test]
fn an_export_names_what_only_the_clusters_backup_restores_and_prints_no_secret_unasked() {
    let testbed = start_cluster(overlay_hosts(&[1]), without_objects);
    let client = testbed.on(0);
    client.run("network create app --driver overlay");
    add_endpoint(&testbed, 0, "app");
    client.run("service create front --network app --backend app-0 --port 8080:80");
    let text = export(&client, testbed.directory());
    let notes = text.split_once("`heddle cluster backup`").expect(&text).1;
    assert_contains_all(
        notes,
        &["#   network app\n", "#   service front\n", "#   name = \"app-0\"\n"],
    );

    client.run("network create local --subnet 10.8.0.0/24");
    let health = json!({ "check": "tcp", "send": "AUTH sesame\r\n", "expect": "+OK" });
    let service = json!({ "name": "db", "network": "local", "ports": [6379], "health": health });
    client.create("services", &service).unwrap();
    let output = client.command("export").output().unwrap();
    assert_eq!((output.status.code(), output.stdout.len()), (Some(1), 0));
    assert_contains(&String::from_utf8(output.stderr).unwrap(), "--secrets");
    let file: toml::Table = client.run("export --secrets").parse().unwrap();
    assert_eq!(json!(file["service"][0]["health"]), health);
}
