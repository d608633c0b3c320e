//! Encrypted overlay networks: what is on the wire, who can read it, and what ends at a host.

use std::collections::BTreeSet;
use std::net::UdpSocket;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use perf::lab::overlay::{Encryption, Family, HostKind, Plan};
use perf::lab::traffic::listen::Listener;
use perf::lab::tunnelled::Tunnelled;
use perf::lab::underlay::Underlay;
use serde_json::json;
use tests::{End, PATIENCE, Paced, Sites, eventually, pcap};

const ENCRYPTED: &str = "encrypted = true\n";

/// Two hosts whose network is encrypted, by keys that are renewed so often.
fn start_rotating(family: Family, io: &str, time: &str) -> Sites {
    let underlay = Underlay { family, ..Underlay::default() };
    let encryption = Some(Encryption::Agreed);
    let mut plan = Plan { encryption, ..Plan::pair("", underlay, [HostKind::Heddle; 2]) };
    plan.settings.underlay = format!("io = \"{io}\"\n");
    plan.settings.more = format!("\n[encryption]\nrotate = {{ time = \"{time}\" }}\n");
    let sites = Sites::start(plan);
    wait_for_keys(&sites);
    sites
}

fn wait_for_keys(sites: &Sites) {
    for host in [0, 1] {
        eventually("there are keys", PATIENCE, || keys(sites, host).0);
    }
    for ends in [[0, 1], [1, 0]] {
        assert_eq!(sites.lost(ends, Family::V4, 56), 0, "{ends:?}");
    }
}

/// Who has keys since when, and how many associations there are at a host.
fn keys(sites: &Sites, host: usize) -> (Option<u64>, usize) {
    let keys = sites.show(host, "keys");
    let sas = sites.show(host, "sas");
    (keys["peers"][0]["age"].as_u64(), sas["sas"].as_array().unwrap().len())
}

#[test]
fn hosts_that_know_each_other_agree_on_keys() {
    for (family, io) in [(Family::V4, "udp"), (Family::V6, "udp")] {
        let sites = start_rotating(family, io, "12h");
        let listener = Listener::open(sites.topology().host(1).netns()).unwrap();
        exchange(&sites, 0);
        let frames = listener.frames().unwrap();
        let clear = frames.iter().filter(|frame| Tunnelled::parse(frame).is_some()).count();
        assert!(frames.len() > 5 && clear == 0, "{clear} of {} in clear", frames.len());
    }
}

/// Each second, with up to 10,000 packets a second both ways.
#[test]
fn nothing_is_lost_when_keys_are_renewed() {
    let seconds = std::env::var("HEDDLE_REKEY_SECONDS")
        .map_or(60, |seconds| seconds.parse().expect("HEDDLE_REKEY_SECONDS is a number"));
    for (io, seconds, interval) in [("udp", seconds, 100), ("af_xdp", 10, 500)] {
        let sites = start_rotating(Family::V4, io, "1s");
        let flows = [[0, 1], [1, 0]].map(|[from, to]| {
            let pair = sites.topology().pair(from, to, Family::V4);
            Paced::start(&pair, Duration::from_micros(interval))
        });
        let mut epochs = BTreeSet::new();
        let deadline = Instant::now() + PATIENCE + Duration::from_secs(4 * seconds as u64);
        while epochs.len() <= seconds {
            assert!(Instant::now() < deadline, "{io}: only {epochs:?}");
            let sas = sites.show(0, "sas");
            let sas = sas["sas"].as_array().unwrap();
            let sending = sas.iter().filter(|sa| sa["direction"] == "out");
            epochs.extend(sending.filter_map(|sa| sa["spi"].as_str().map(ToOwned::to_owned)));
            std::thread::sleep(Duration::from_millis(200));
        }
        for flow in flows {
            let arrivals = flow.stop();
            let lost = arrivals.lost();
            assert!(lost.is_empty(), "{io}: {} of {}", lost.len(), arrivals.sent);
            assert!(arrivals.received.is_sorted_by_key(|(number, _)| *number), "{io}: the order");
        }
    }
}

/// Routers that let only TCP and UDP through, as some clouds have them.
#[test]
fn esp_that_is_filtered_goes_over_to_udp() {
    let underlay = Underlay { routed: true, ..Underlay::default() };
    let encryption = Some(Encryption::Agreed);
    let mut plan = Plan { encryption, ..Plan::pair("", underlay, [HostKind::Heddle; 2]) };
    plan.settings.underlay = "io = \"af_xdp\"\n".to_owned();
    let mut sites = Sites::start(plan);
    wait_for_keys(&sites);
    let in_udp = |sites: &Sites| {
        let sas = sites.show(0, "sas");
        let out =
            sas["sas"].as_array().unwrap().iter().find(|sa| sa["direction"] == "out").cloned();
        out.and_then(|sa| sa["udp_encap"].as_bool())
    };
    assert_eq!(in_udp(&sites), Some(false));
    let rules = "add table inet filter; add chain inet filter f { type filter hook forward priority 0; }; \
                 add rule inet filter f meta l4proto esp drop";
    let router = sites.topology().wire().router(0).unwrap().netns();
    let output = router.run(|| Command::new("nft").arg(rules).output()).unwrap().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    // Of a host that has been heard there is no doubt.
    for host in [0, 1] {
        sites.end(host, End::Stopped);
        sites.launch(host);
    }
    let flow = Paced::start(&sites.topology().pair(0, 1, Family::V4), Duration::from_millis(5));
    eventually("packets get through", PATIENCE, || (in_udp(&sites) == Some(true)).then_some(()));
    eventually("all do", PATIENCE, || (sites.lost([0, 1], Family::V4, 56) == 0).then_some(()));
    flow.stop();
}

/// It needs sockets on another UDP port, beside those that are in use.
#[test]
fn nothing_is_lost_when_the_first_encrypted_network_comes() {
    const PORT_IN_HEX: &str = ":1194 ";
    let mut sites = Sites::start(Plan::pair("", Underlay::default(), [HostKind::Heddle; 2]));
    assert_eq!(sites.lost([0, 1], Family::V4, 56), 0);
    let fingerprints = [0, 1].map(|host| sites.show(host, "keys")["fingerprint"].clone());
    let flows = [[0, 1], [1, 0]].map(|[from, to]| {
        let pair = sites.topology().pair(from, to, Family::V4);
        Paced::start(&pair, Duration::from_micros(100))
    });
    for host in [0, 1] {
        let tables = format!(
            "\n[[network]]\nname = \"secret\"\ndriver = \"overlay\"\nvni = 70000\n\
             subnets = [\"10.67.0.0/24\"]\n{ENCRYPTED}\n[[peer]]\nfingerprint = {}\n",
            fingerprints[1 - host]
        );
        let is_open = |sites: &Sites| {
            let sockets = || std::fs::read_to_string("/proc/thread-self/net/udp").unwrap();
            sites.topology().host(host).netns().run(sockets).unwrap().contains(PORT_IN_HEX)
        };
        assert!(!is_open(&sites));
        sites.reconfigure(host, |text| text.replace("\n[[peer]]\n", &tables));
        eventually("there are sockets", PATIENCE, || is_open(&sites).then_some(()));
    }
    // What comes there is looked at.
    let stranger = sites.topology().host(1).netns().run(|| UdpSocket::bind("0.0.0.0:0"));
    let (socket, address) = (stranger.unwrap().unwrap(), sites.topology().plan().host_address(0));
    eventually("what a stranger sends is refused", PATIENCE, || {
        socket.send_to(&[1; 67], (address, 4500)).unwrap();
        (sites.drops(0, "unknown_spi") > 0).then_some(())
    });
    for flow in flows {
        let arrivals = flow.stop();
        assert!(arrivals.lost().is_empty(), "{} of {}", arrivals.lost().len(), arrivals.sent);
    }
}

/// As between sites whose routers give hosts other addresses.
#[test]
fn hosts_are_known_by_their_keys_behind_a_translator() {
    const OTHER: [u8; 4] = [198, 51, 100, 7];
    let underlay = Underlay { routed: true, ..Underlay::default() };
    let encryption = Some(Encryption::Agreed);
    let mut plan = Plan { encryption, ..Plan::pair("", underlay, [HostKind::Heddle; 2]) };
    plan.settings.underlay = "io = \"udp\"\n".to_owned();
    let first = plan.host_address(0);
    let mut sites = Sites::start(plan);
    let other = std::net::Ipv4Addr::from(OTHER);
    let rules = format!(
        "add table ip nat; add chain ip nat p {{ type nat hook postrouting priority 100; }}; \
         add rule ip nat p ip saddr {first} udp dport 4500 snat to {other}"
    );
    let router = sites.topology().wire().router(0).unwrap().netns();
    let output = router.run(|| Command::new("nft").arg(rules).output()).unwrap().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    // Flows that there are keep their addresses.
    sites.end(0, End::Stopped);
    sites.launch(0);
    wait_for_keys(&sites);
    let listener = Listener::open(sites.topology().host(1).netns()).unwrap();
    sites.transfer(Family::V4);
    let translated =
        |frame: &Vec<u8>| frame.get(26..30) == Some(&OTHER) && frame[36..38] == [0x11, 0x94];
    let count = listener.frames().unwrap().iter().filter(|frame| translated(frame)).count();
    assert!(count > 5, "{count}");
}

#[test]
fn a_host_that_starts_anew_is_encrypted_with_at_once() {
    let mut sites = start_rotating(Family::V4, "udp", "12h");
    for (host, end) in [(0, End::Killed), (1, End::Stopped)] {
        let flow = Paced::start(&sites.topology().pair(0, 1, Family::V4), Duration::from_millis(1));
        sites.end(host, end);
        let begun = Instant::now();
        sites.launch(host);
        let ready = begun.elapsed();
        wait_for_keys(&sites);
        eventually("packets get through", PATIENCE, || {
            (sites.lost([0, 1], Family::V4, 56) == 0).then_some(())
        });
        let took = flow.stop().first_after(begun + Duration::from_millis(5)).unwrap();
        println!(
            "figure: host {host} {end:?}: ready after {ready:?}, encrypted traffic after {took:?}"
        );
        assert!(took < Duration::from_secs(5), "{took:?}");
        for host in [0, 1] {
            assert!(keys(&sites, host).0.is_some_and(|age| age < 10));
        }
    }
}

/// Nobody has keys for whom there is nothing to encrypt.
#[test]
fn keys_go_with_the_last_endpoint() {
    let mut sites = start_rotating(Family::V4, "udp", "12h");
    assert!(keys(&sites, 0).1 > 0);
    let plan = sites.topology().plan().clone();
    sites.replan(Plan { places: vec![0, 0], ..plan });
    let left = |sites: &Sites| {
        let keys = sites.show(0, "keys");
        (keys["peers"].as_array().unwrap().len(), sites.show(0, "sas")["sas"] == json!([]))
    };
    eventually("they are gone", PATIENCE, || (left(&sites) == (0, true)).then_some(()));
}

/// Two hosts whose network is encrypted by keys in files.
fn start(family: Family, io: &str) -> Sites {
    let underlay = Underlay { family, ..Underlay::default() };
    let encryption = Some(Encryption::Given);
    let mut plan = Plan { encryption, ..Plan::pair("", underlay, [HostKind::Heddle; 2]) };
    plan.settings.underlay = format!("io = \"{io}\"\n");
    Sites::start(plan)
}

#[test]
fn only_who_has_the_keys_reads_the_wire_over_v4() {
    read_the_wire(&start_rotating(Family::V4, "udp", "12h"));
}

#[test]
fn only_who_has_the_keys_reads_the_wire_over_v6() {
    read_the_wire(&start(Family::V6, "udp"));
}

/// Without UDP around ESP, which comes to the queue of either worker.
#[test]
fn nothing_is_refused_by_af_xdp() {
    for family in Family::BOTH {
        exchange(&start(family, "af_xdp"), 4);
    }
}

fn read_the_wire(sites: &Sites) {
    let listener = Listener::open(sites.topology().host(1).netns()).unwrap();
    for family in Family::BOTH {
        assert_eq!(sites.lost([0, 1], family, 56), 0, "{family:?}");
    }
    let frames = listener.frames().unwrap();
    assert!(!frames.iter().any(|frame| Tunnelled::parse(frame).is_some()), "VXLAN in clear");
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("wire.pcap");
    pcap::write(&file, &frames);
    assert_eq!(echoes(sites, &file, directory.path()), 0);
    let keys = directory.path().join("esp_sa");
    let capture = ["capture", "all", "--count", "1", "--keys", keys.to_str().unwrap()];
    let mut capture = sites.command(0, &capture).stderr(Stdio::null()).spawn().unwrap();
    eventually("there is a frame to be captured", PATIENCE, || {
        sites.lost([0, 1], Family::V4, 56);
        capture.try_wait().unwrap()
    });
    assert_eq!(std::fs::metadata(&keys).unwrap().permissions().mode() & 0o777, 0o600);
    // Three questions of each family, and their answers.
    assert_eq!(echoes(sites, &file, directory.path()), 12);
    exchange(sites, 0);
}

/// Much goes both ways, all of it sealed by so many associations or more, and none of it ends on its way.
fn exchange(sites: &Sites, associations: usize) {
    let reasons = ["bad_icv", "replayed", "too_old", "unknown_spi", "no_sa", "cleartext"];
    let drops = || [0, 1].map(|host| reasons.map(|reason| sites.drops(host, reason)));
    let before = drops();
    for family in Family::BOTH {
        sites.transfer(family);
    }
    assert_eq!(drops(), before, "{reasons:?} at each host");
    for host in [0, 1] {
        let sas = sites.show(host, "sas");
        let sas = sas["sas"].as_array().unwrap();
        let packets = |direction: &str| -> u64 {
            let own = sas.iter().filter(|sa| sa["direction"] == direction);
            own.filter_map(|sa| sa["packets"].as_u64()).sum()
        };
        assert!(sas.len() >= associations && packets("in") > 67 && packets("out") > 67, "{sas:#?}");
    }
}

/// The number of the first container's echo messages that tshark finds with the keys in its
/// configuration directory. The hosts' own path MTU probes are echo messages too.
fn echoes(sites: &Sites, file: &Path, configuration: &Path) -> usize {
    let [four, six] = sites.topology().plan().addresses(0);
    let filter = format!(
        "(icmp.type in {{0, 8}} && ip.addr == {four}) \
         || (icmpv6.type in {{128, 129}} && ipv6.addr == {six})"
    );
    let mut command = Command::new("tshark");
    command.env("WIRESHARK_CONFIG_DIR", configuration);
    command.arg("-r").arg(file).args(["-T", "fields", "-e", "icmp.type", "-e", "icmpv6.type"]);
    command.args(["-Y", &filter]);
    command.args(["-o", "esp.enable_encryption_decode:TRUE"]);
    let output = command.output().expect("tshark");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8_lossy(&output.stdout).lines().count()
}

#[test]
fn what_is_in_clear_ends_at_the_host() {
    let mut sites = start(Family::V4, "udp");
    assert_eq!(sites.lost([0, 1], Family::V4, 56), 0);
    sites.reconfigure(1, |text| text.replace(ENCRYPTED, ""));
    let lost = || sites.lost([1, 0], Family::V4, 56);
    eventually("nothing arrives", PATIENCE, || (lost() == 3).then_some(()));
    assert!(sites.drops(0, "cleartext") >= 3);
    sites.reconfigure(1, |text| text);
    let lost = || sites.lost([1, 0], Family::V4, 56);
    eventually("everything arrives", PATIENCE, || (lost() == 0).then_some(()));
}

#[test]
fn a_setting_selects_aws_lc() {
    let site = super::tutorial::Site::boot();
    let host = &site.hosts[0];
    host.run(
        r#"mkdir /etc/heddle && printf '[host]\ncrypto = "aws-lc"\n' > /etc/heddle/heddle.toml"#,
    );
    host.start_heddle();
    host.run("grep implementation=aws-lc /var/log/heddle");
}

#[test]
fn static_keys_use_port_4500_at_both_ends_and_tunnel_mode_lowers_the_mtu() {
    let mut sites = start(Family::V4, "udp");
    for host in [0, 1] {
        let tunnel = |text: String| text.replace("[[sa]]\n", "[[sa]]\nmode = \"tunnel\"\n");
        sites.configure(host, tunnel);
        sites.hand_over(host);
        let shown = sites.show(host, "networks");
        let web = shown["networks"].as_array().unwrap().iter().find(|one| one["name"] == "web");
        assert_eq!(web.unwrap()["mtu"], 1_388, "{shown}");
    }
    let listener = Listener::open(sites.topology().host(1).netns()).unwrap();
    assert_eq!(sites.lost([0, 1], Family::V4, 1_360), 0);
    let frames = listener.frames().unwrap();
    let is_esp = |frame: &&Vec<u8>| frame.get(36..38) == Some(&[0x11, 0x94]) && frame[23] == 17;
    let sources: Vec<_> = frames.iter().filter(is_esp).map(|frame| &frame[34..36]).collect();
    assert!(sources.len() >= 6 && sources.iter().all(|port| port == &[0x11, 0x94]), "{sources:?}");
}
