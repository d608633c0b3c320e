//! `heddle reload --dry-run`, and the reloads that are refused.

use super::*;

const NETWORK: &str = "[[network]]\nname = 'web'\ndriver = 'bridge'\nsubnets = ['10.0.9.0/24']\n";

/// A routed link to the peer `office`, which has `subnets`.
fn link(subnets: &str) -> String {
    format!(
        "[underlay]\ndevice = 'eth0'\n\
         [[peer]]\nname = 'office'\naddress = '198.51.100.2'\nlink_address = '10.99.0.2'\n\
         subnets = [{subnets}]\n\
         [[network]]\nname = 'link'\ndriver = 'overlay'\nvni = 5000\npeers = ['office']\n\
         [[port]]\nname = 'sites'\nnetwork = 'link'\nkind = 'host'\naddress = '10.99.0.1/24'\n"
    )
}

/// Gives the table of an object by its number and its variant.
type TableOf<'a> = &'a dyn Fn(usize, usize) -> String;

#[test]
fn a_preview_prints_what_the_reload_prints_and_exits_by_its_result() {
    let mut site = Site::new();
    let guest = |keys: &str| {
        format!("{NETWORK}[[port]]\nname = 'vm'\nnetwork = 'web'\nkind = 'guest'\n{keys}")
    };
    site.start(&guest(""));
    assert_eq!(
        site.outcome("reload --dry-run"),
        (0, "would reload: 0 added, 0 changed, 0 removed\n".into())
    );

    site.write(&guest("device = 'tap67'"));
    let (code, preview) = site.outcome("reload --dry-run");
    assert_eq!(code, 3);
    let lines =
        ["-/+ port vm\n", "device: \"hdv-vm\" -> \"tap67\"", "! the device hdv-vm is deleted"];
    assert_contains_all(&preview, &lines);
    assert!(site.host.link("hdv-vm").is_some() && site.host.link("tap67").is_none());
    assert_contains(&site.client.run("status --json"), "differs from what runs");
    assert_eq!(site.outcome("reload"), (0, preview.replace("would reload", "reloaded")));
    assert!(site.host.link("hdv-vm").is_none() && site.host.link("tap67").is_some());
    assert_eq!(site.file_status()["state"], "applied");

    site.write(&guest("password = 'secret'"));
    assert_eq!(site.outcome("reload --dry-run").0, 2);
    let status = site.client.show("status");
    assert!(status["file"]["state"] == "refused" && !status.to_string().contains("password"));

    // A parameter that another program guesses must not apply the file.
    site.write(NETWORK);
    site.client.request("POST", "/v1/reload", r#"{"dry_run": true}"#).unwrap_err();
    site.client.request("POST", "/v1/reload?dry_run=1", "").unwrap_err();
    site.client.request("POST", "/v1/reload/trial", r#"{"confirm_seconds": 0}"#).unwrap_err();
    assert!(site.host.link("tap67").is_some());
}

#[test]
fn a_preview_names_the_cards_that_are_attached_taken_or_reopened() {
    let mut site = Site::new();
    site.host.sh("ip link add eth1 up type veth peer name far; ip link set far up");
    let file = |port: u16, keys: &str| {
        format!(
            "[underlay]\ndevice = 'eth0'\nvxlan_port = {port}\n{NETWORK}parent = 'eth1'\n{keys}"
        )
    };
    site.start("");
    let card = "[[port]]\nname = 'card'\nnetwork = 'web'\nkind = 'device'\ndevice = 'far'\n";
    site.write(&file(4789, card));
    let costs = Vec::from_iter(site.preview().iter().map(|it| it["costs"][0]["kind"].clone()));
    assert_eq!(costs, ["device_attached", "device_attached", "device_taken"]);
    site.write(&file(4789, "[[port]]\nname = 'vm'\nnetwork = 'web'\nkind = 'guest'\n"));
    assert!(!json!(site.preview()).to_string().contains("device_taken"));

    site.write(&file(4789, ""));
    site.client.run("reload");
    site.write(&file(4790, "anti_spoof = false"));
    let reopened =
        site.preview().into_iter().filter(|it| it["costs"][0]["kind"] == "device_reopened");
    assert_eq!(Vec::from_iter(reopened.map(|it| it["kind"].clone())), ["underlay", "parent"]);
}

#[test]
fn neither_a_reload_nor_an_upgrade_takes_the_network_of_a_guest_or_a_container() {
    let mut site = Site::new();
    site.start(NETWORK);
    site.client.run("guest create vm --network web");
    let index = site.host.link("hdv-vm").unwrap().index;
    site.write(&NETWORK.replace("'web'", "'www'"));
    for command in ["reload --dry-run", "reload", "reload --confirm 60s", "upgrade"] {
        let (code, error) = site.outcome(command);
        assert_eq!(code, 1, "{command}: {error}");
        assert_contains(&error, "the network `web` is in use (endpoint `vm`)");
    }
    assert_eq!(site.host.link("hdv-vm").unwrap().index, index);

    let container = json!({ "name": "c", "network": "web", "kind": "handover", "device": "hd-c" });
    site.client.create("endpoints", &container).unwrap();
    site.write(&format!("{NETWORK}parent = 'wire'"));
    assert_contains(&site.client.error_of("reload"), "the network `web` is in use (endpoint `c`)");
}

#[test]
fn a_peers_subnet_inside_a_connected_lan_is_refused() {
    let mut site = Site::new();
    site.start(&(link("'192.168.61.0/24'") + NETWORK));
    let route_to_lan = |site: &Site| site.host.exec("ip route get 192.0.2.30");
    for subnet in ["192.0.2.0/25", "192.0.2.0/24", "192.0.2.30/32", "10.0.9.128/25"] {
        site.write(&(link(&format!("'{subnet}'")) + NETWORK));
        assert_contains_all(
            &site.client.error_of("reload"),
            &[subnet, "`office`", "this host's LAN"],
        );
        assert_contains(&route_to_lan(&site), "dev eth0");
    }
    let check =
        site.host.stdout(Command::new(heddle()).args(["check", "--config"]).arg(site.path()));
    assert_contains(&check, "a reload refuses 10.0.9.128/25");
    let peer = json!({ "name": "p", "address": "198.51.100.3", "link_address": "10.99.0.3",
                       "subnets": "192.0.2.0/25" });
    assert_contains(&site.client.create("peers", &peer).unwrap_err(), "192.0.2.0/24 on eth0");

    // A summary, the link's own subnet, and a subnet that this reload moves to the other site.
    site.write(&link("'192.0.0.0/16', '10.99.0.0/24', '10.0.9.0/24'"));
    assert_contains(&site.client.run("reload"), "! the host routes 192.0.0.0/16, ");
    assert_contains(&route_to_lan(&site), "dev eth0");
    assert_contains(&site.host.exec("ip route get 192.0.3.1"), "dev sites");
}

#[test]
fn previews_of_many_services_and_peers_equal_their_reloads() {
    let mut site = Site::new();
    let base = link("") + &NETWORK.replace("10.0.9.0/24", "10.0.0.0/16");
    site.start(&base);
    let service = |n: usize, variant: usize| {
        service_toml(
            &format!("s{n}"),
            json!({ "ports": [80], "backends": [{ "address": format!("10.0.9.{variant}") }] }),
        )
    };
    let peer = |n: usize, variant: usize| {
        format!("[[peer]]\nname = 'p{n}'\naddress = '172.{variant}.{}.{}'\n", n / 200, 1 + n % 200)
    };
    let kinds: [(&str, usize, TableOf<'_>); 2] =
        [("services", short_or_full(67, 1000), &service), ("peers", short_or_full(67, 500), &peer)];
    for (kind, count, table) in kinds {
        for (edit, edited) in
            [("added", 0), ("none changed", 0), ("one changed", 1), ("all changed", count)]
        {
            let variant = |n| if n < edited { 17 + usize::from(edited > 1) } else { 16 };
            site.write(
                &(base.clone() + &String::from_iter((0..count).map(|n| table(n, variant(n))))),
            );
            // heddle waits for a file that has just been written.
            site.client.request("GET", "/v1/reload/preview", "").unwrap();
            let [preview, reload] =
                [("GET", "/v1/reload/preview"), ("POST", "/v1/reload")].map(|(method, path)| {
                    let started = Instant::now();
                    (
                        site.client.request(method, path, "").unwrap()["changes"].take(),
                        started.elapsed(),
                    )
                });
            println!(
                "figure: {count} {kind}, {edit}: preview {:.1?}, reload {:.1?}",
                preview.1, reload.1
            );
            assert_eq!(preview.0, reload.0);
            assert_eq!(preview.0 == json!([]), edit == "none changed");
        }
    }
}
