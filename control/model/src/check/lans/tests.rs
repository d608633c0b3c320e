use std::path::Path;

use super::*;
use crate::check::check_file;

const CARD: &str =
    "[[port]]\nname = \"left\"\nnetwork = \"n\"\nkind = \"device\"\ndevice = \"eth1\"\n";
const PEER: &str =
    "[underlay]\ndevice = \"eth0\"\n[[peer]]\nname = \"b\"\naddress = \"192.0.2.12\"\n";
const BRIDGE: &str = "driver = \"bridge\"\n";
const LAN: &str = "lan = true\n";

fn parse(tables: &str, network_keys: &str, card_keys: &str) -> Result<Configuration, String> {
    let text = format!("{tables}\n[[network]]\nname = \"n\"\n{network_keys}\n{CARD}{card_keys}");
    Configuration::parse(&text, "test").map_err(|report| report.to_string())
}

/// Asserts that a file with one network and one card has exactly one warning for each of `fixes`.
#[track_caller]
fn assert_fixes(tables: &str, network_keys: &str, card_keys: &str, fixes: &[&str]) {
    let file = parse(tables, network_keys, card_keys).unwrap();
    let warnings = file_warnings(&file, &check_file(&file, Path::new("test")).unwrap().model);
    assert_eq!(warnings.len(), fixes.len(), "{warnings:#?}");
    for (warning, fix) in warnings.iter().zip(fixes) {
        assert!(warning.fix.contains(fix), "{fix} is not in {warning}");
    }
}

#[test]
fn card_without_the_lan_key_is_reported_unless_its_frames_pass() {
    assert_fixes("", BRIDGE, "", &["`lan = true`"]);
    assert_fixes("", BRIDGE, LAN, &[]);
    assert_fixes("", BRIDGE, "mac = \"02:67:00:00:00:01\"", &[]);
    assert_fixes("", &format!("{BRIDGE}anti_spoof = false"), "", &[]);
    let mirrored =
        "[[port]]\nname = \"a\"\nnetwork = \"n\"\nkind = \"memory\"\nmirror_to = \"left\"";
    assert_fixes(mirrored, BRIDGE, "", &[]);
    assert_fixes(PEER, "driver = \"overlay\"\nanti_spoof = false", "", &["`lan = true`"]);
}

#[test]
fn guests_of_one_name_have_different_macs_on_two_hosts() {
    let mac_on = |host: &str| {
        let tables = format!(
            "[host]\nname = '{host}'\n[[port]]\nname = 'vm'\nnetwork = 'n'\nkind = 'guest'"
        );
        let file = parse(&tables, BRIDGE, LAN).unwrap();
        check_file(&file, Path::new("test")).unwrap().model.endpoints["vm"].mac
    };
    assert_eq!(mac_on("a"), mac_on("a"));
    assert_ne!(mac_on("a"), mac_on("b"));
}

#[test]
fn network_with_a_lan_takes_only_the_gateways_that_it_names() {
    let network =
        format!("{BRIDGE}subnets = ['10.0.9.0/24', 'fd00:9::/64']\ngateway6 = 'fd00:9::1'\n");
    let gateway_count = |card_keys| {
        let file = parse("", &network, card_keys).unwrap();
        file.networks[0].subnets.iter().filter(|subnet| subnet.gateway.is_some()).count()
    };
    assert_eq!([LAN, ""].map(gateway_count), [1, 2]);
    let service = "[[service]]\nname = 's'\nnetwork = 'n'\nports = [80]\nvip = '10.0.9.7'";
    let error = parse(service, &network, LAN).unwrap_err();
    assert!(error.contains("add `gateway = \"10.0.9.1\"`"), "{error}");
}

#[test]
fn membership_and_rules_of_the_host_that_have_no_effect_are_refused() {
    let parent = format!("{BRIDGE}parent = 'eth2'\n");
    let port = "[[port]]\nname = 'me'\nnetwork = 'n'\nkind = 'host'\nacl = 'deny any'";
    let error = parse(port, &parent, "").unwrap_err();
    assert!(error.contains("the LAN passes through eth2"), "{error}");
    parse(port, "driver = 'vlan'\nparent = 'eth2'\nvlan = 7", "").unwrap();
    let error = parse("", &format!("{parent}host_member = true\nio = 'af_xdp'"), "").unwrap_err();
    assert!(error.contains("`host_member`, which has no effect"), "{error}");
}

#[test]
fn network_keys_that_cut_off_a_lan_are_refused() {
    for (keys, fix) in [
        ("isolated = true", "`isolated`"),
        ("multicast_snooping = true", "`multicast_snooping`"),
        ("parent = \"eth2\"\nipvlan = true", "`ipvlan`"),
        ("parent = \"eth2\"\nio = \"af_xdp\"", "`io`"),
    ] {
        let error = parse("", &format!("{BRIDGE}{keys}"), LAN).unwrap_err();
        assert!(error.contains(&format!("remove {fix}")), "{error}");
    }
    assert_fixes("", &format!("{BRIDGE}parent = \"eth2\""), LAN, &[]);
}

#[test]
fn each_missing_line_of_a_link_is_named() {
    let peer = format!("{PEER}fingerprint = \"sha256:{}\"", "67".repeat(32));
    let link = "driver = \"overlay\"\nencrypted = true\nvni = 5000\nmtu = 1408\npeers = [\"b\"]\n";
    assert_fixes(&peer, link, LAN, &[]);
    assert_fixes(PEER, link, LAN, &["`heddle fingerprint`"]);
    assert_fixes(&peer.replace("67", "00"), link, LAN, &["`heddle fingerprint`"]);
    let sa = "\n[[sa]]\npeer = \"b\"\ndirection = \"in\"\nspi = 257\nkey_file = \"/key\"";
    assert_fixes(&format!("{peer}{sa}"), link, LAN, &["[[sa]]"]);
    for (line, fix) in [("peers = [\"b\"]", "`peers = [\"b\"]`"), ("mtu = 1408", "`mtu = 1408`")] {
        assert_fixes(&peer, &link.replace(line, ""), LAN, &[fix]);
    }
    let jumbo_underlay = peer.replace("[underlay]", "[underlay]\nmtu = 9000");
    assert_fixes(&jumbo_underlay, &link.replace("mtu = 1408", ""), LAN, &[]);
    let error = parse(&peer, &format!("{link}unknown_neighbor = \"drop\""), LAN).unwrap_err();
    assert!(error.contains("remove `unknown_neighbor`"), "{error}");
}

#[test]
fn addresses_that_the_lan_may_use_are_reported() {
    let network = format!("{BRIDGE}subnets = [\"10.0.9.0/24\"]\n");
    let network = format!("{network}gateway = \"10.0.9.1\"\n");
    assert_fixes("", &network, LAN, &[]);
    assert_fixes("", &network, &format!("{LAN}address = \"10.0.9.5\""), &["`mac`"]);
    let server = "[[port]]\nname = \"a\"\nnetwork = \"n\"\nkind = \"memory\"";
    assert_fixes(server, &network, LAN, &["`ip_range = "]);
    assert_fixes(server, &format!("{network}ip_range = \"10.0.9.64/26\""), LAN, &[]);
    let service = "[[service]]\nname = \"s\"\nnetwork = \"n\"\nports = [80]\n\
                   backends = [{ endpoint = \"left\" }]";
    assert_fixes(service, &network, LAN, &["`ip_range = ", "addresses of the servers"]);
}
