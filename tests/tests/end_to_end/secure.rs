//! Encrypted overlay networks: key exchange, rekeying, NAT traversal, and the traffic on the wire.

use dataplane::aead::Implementation;
use perf::lab::overlay::Plan;
use tests::prelude::*;

const ENCRYPTED: &str = "encrypted = true\n";

/// Two hosts with an encrypted network, whose negotiated keys rotate every `time`.
fn start_rotating(family: Family, io: &str, time: &str) -> Testbed<Overlay> {
    let rotation = format!("\n[encryption]\nrotate = {{ time = \"{time}\" }}\n");
    let testbed = Testbed::start(overlay_pair(family, io).encrypted().with_toml(&rotation));
    testbed.wait_for_encryption();
    testbed
}

#[test]
fn peers_with_fingerprints_negotiate_keys() {
    for family in Family::BOTH {
        let testbed = start_rotating(family, "udp", "12h");
        let listener = Listener::open(testbed.host(1).netns()).unwrap();
        check_esp_traffic(&testbed, 0);
        let frames = listener.frames().unwrap();
        let clear_count = frames.iter().filter(|frame| Tunnelled::parse(frame).is_some()).count();
        assert!(frames.len() > 5 && clear_count == 0, "{clear_count} of {} in clear", frames.len());
    }
}

/// Keys rotate every second, under up to 10,000 packets per second in each direction.
#[test]
fn rekeying_loses_and_reorders_no_packet() {
    for (io, seconds, interval) in [("udp", 60, 100), ("af_xdp", 10, 500)] {
        let seconds = short_or_full(4, seconds);
        let testbed = start_rotating(V4, io, "1s");
        let flows = testbed.paced_both_ways(Duration::from_micros(interval));
        let mut epochs = BTreeSet::new();
        let deadline = Instant::now() + TIMEOUT + Duration::from_secs(4 * seconds as u64);
        while epochs.len() <= seconds {
            assert!(Instant::now() < deadline, "{io}: only {epochs:?}");
            epochs.extend(outbound_spis(&testbed, 0));
            thread::sleep(Duration::from_millis(200));
        }
        flows.map(Paced::stop).iter().for_each(Arrivals::assert_in_order);
    }
}

/// The routers drop ESP, as some cloud networks do.
#[test]
fn filtered_esp_falls_back_to_udp_encapsulation() {
    let mut testbed = Testbed::start(overlay_pair(V4, "af_xdp").routed().encrypted());
    testbed.wait_for_encryption();
    let has_udp_encap = |testbed: &Testbed<Overlay>| {
        testbed.on(0).row("sas", "direction", "out")?["udp_encap"].as_bool()
    };
    assert_eq!(has_udp_encap(&testbed), Some(false));
    testbed.wire().router(0).unwrap().drop_packets("forward", "meta l4proto esp");
    // Restarts both hosts, because a host does not probe a peer again once it has received ESP from
    // it.
    testbed.restart(0, Exit::Stopped);
    testbed.restart(1, Exit::Stopped);
    let flow = Paced::start(&testbed.pair(0, 1, V4), Duration::from_millis(5));
    wait_until("traffic passes", || has_udp_encap(&testbed) == Some(true));
    testbed.wait_for_ping([0, 1]);
    flow.stop();
}

/// The first encrypted network opens sockets on UDP port 4500, in addition to those for VXLAN.
#[test]
fn adding_the_first_encrypted_network_loses_no_packet() {
    const PORT_IN_HEX: &str = ":1194 ";
    let mut testbed = Testbed::start(overlay_hosts(&[1, 1]));
    assert_eq!(testbed.pings_lost([0, 1], V4, 56), 0);
    let fingerprints = [0, 1].map(|host| testbed.on(host).show("keys")["fingerprint"].clone());
    let flows = testbed.paced_both_ways(Duration::from_micros(100));
    for host in [0, 1] {
        let toml = format!(
            "\n[[network]]\nname = \"secret\"\ndriver = \"overlay\"\nvni = 70000\n\
             subnets = [\"10.67.0.0/24\"]\n{ENCRYPTED}\n[[peer]]\nfingerprint = {}\n",
            fingerprints[1 - host]
        );
        let is_listening =
            |testbed: &Testbed<Overlay>| testbed.host(host).proc_net("udp").contains(PORT_IN_HEX);
        assert!(!is_listening(&testbed));
        testbed.reconfigure(host, |text| text.replace("\n[[peer]]\n", &toml));
        wait_until("UDP port 4500 is bound", || is_listening(&testbed));
    }
    // Checks that heddle reads the new sockets, by sending a packet with an unknown SPI and waiting
    // for the drop counter.
    let (socket, address) = (testbed.host(1).bind_udp("0.0.0.0:0"), testbed.host_address(0));
    wait_until("a packet with an unknown SPI is dropped", || {
        socket.send_to(&[1; 67], (address, 4500)).unwrap();
        testbed.on(0).drops("unknown_spi") > 0
    });
    flows.map(Paced::stop).iter().for_each(Arrivals::assert_no_loss);
}

/// A router translates the first host's source address.
#[test]
fn peers_behind_nat_are_identified_by_their_keys() {
    const NAT_ADDRESS: [u8; 4] = [198, 51, 100, 7];
    let mut testbed = Testbed::start(overlay_pair(V4, "udp").routed().encrypted());
    let (private_ip, public_ip) = (testbed.host_address(0), IpAddr::from(NAT_ADDRESS));
    let rules = format!(
        "add table ip nat; add chain ip nat p {{ type nat hook postrouting priority 100; }}; \
         add rule ip nat p ip saddr {private_ip} udp dport 4500 snat to {public_ip}"
    );
    testbed.wire().router(0).unwrap().nft(&rules);
    // Restarts the host to get new flows, because a NAT rule applies only to new conntrack entries.
    testbed.restart(0, Exit::Stopped);
    testbed.wait_for_encryption();
    let listener = Listener::open(testbed.host(1).netns()).unwrap();
    testbed.check_tcp(V4);
    let is_translated =
        |frame: &Vec<u8>| frame.get(26..30) == Some(&NAT_ADDRESS) && frame[36..38] == [0x11, 0x94];
    let nat_frames = listener.frames().unwrap().into_iter().filter(is_translated).count();
    assert!(nat_frames > 5, "{nat_frames}");
}

/// No rotation is due for hours, so the restart itself has to cause the key exchange.
/// `heddle perf deadlines` bounds the time.
#[test]
fn encrypted_traffic_resumes_with_new_keys_after_a_peer_restarts() {
    let mut testbed = start_rotating(V4, "udp", "12h");
    for (host, exit) in [(0, Exit::Killed), (1, Exit::Stopped)] {
        let flow = Paced::start(&testbed.pair(0, 1, V4), Duration::from_millis(1));
        let old_spis = [0, 1].map(|host| outbound_spis(&testbed, host));
        testbed.restart(host, exit);
        // The other host keeps its old keys until the exchange is complete.
        wait_until("both hosts have new keys", || {
            (0..2).all(|host| !outbound_spis(&testbed, host).is_subset(&old_spis[host]))
        });
        testbed.wait_for_ping([0, 1]);
        testbed.assert_pings_both_ways();
        flow.wait_for_arrival();
    }
}

pub(crate) fn outbound_spis(testbed: &Testbed<Overlay>, host: usize) -> BTreeSet<String> {
    let outbound_sas =
        testbed.on(host).rows("sas").into_iter().filter(|sa| sa["direction"] == "out");
    outbound_sas.map(|sa| sa["spi"].as_str().unwrap().to_owned()).collect()
}

#[test]
fn sas_are_removed_with_the_peers_last_endpoint() {
    let mut testbed = start_rotating(V4, "udp", "12h");
    assert!(!testbed.on(0).rows("sas").is_empty());
    testbed.reload(Plan { places: vec![0, 0], ..testbed.plan().clone() });
    let has_no_keys =
        || testbed.on(0).show("keys")["peers"] == json!([]) && testbed.on(0).rows("sas").is_empty();
    wait_until("the keys and SAs are removed", has_no_keys);
}

/// Two hosts with an encrypted network and static keys.
pub(crate) fn start(family: Family, io: &str) -> Testbed<Overlay> {
    Testbed::start(Plan { encryption: Some(Encryption::Given), ..overlay_pair(family, io) })
}

test_cases! {
    captured_esp_is_readable_only_with_the_keys_over_ipv4:
        check_decryption_needs_keys(&start_rotating(V4, "udp", "12h")),
    captured_esp_is_readable_only_with_the_keys_over_ipv6:
        check_decryption_needs_keys(&start(V6, "udp")),
}

/// Plain ESP has no UDP header, and may arrive on either worker's queue.
#[test]
fn esp_without_udp_encapsulation_has_no_drops_over_af_xdp() {
    for family in Family::BOTH {
        check_esp_traffic(&start(family, "af_xdp"), 4);
    }
}

fn check_decryption_needs_keys(testbed: &Testbed<Overlay>) {
    let listener = Listener::open(testbed.host(1).netns()).unwrap();
    for family in Family::BOTH {
        assert_eq!(testbed.pings_lost([0, 1], family, 56), 0, "{family:?}");
    }
    let frames = listener.frames().unwrap();
    assert!(!frames.iter().any(|frame| Tunnelled::parse(frame).is_some()), "VXLAN in clear");
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("wire.pcap");
    pcap::write(&file, &frames);
    assert_eq!(decrypted_echoes(testbed, &file, directory.path()), 0);
    let sa_file = directory.path().join("esp_sa");
    let capture_args = ["capture", "all", "--count", "1", "--keys", sa_file.to_str().unwrap()];
    let mut capture = testbed.on(0).command(&capture_args).stderr(Stdio::null()).spawn().unwrap();
    eventually("a frame is captured", || {
        testbed.pings_lost([0, 1], V4, 56);
        capture.try_wait().unwrap()
    });
    assert_eq!(fs::metadata(&sa_file).unwrap().permissions().mode() & 0o777, 0o600);
    // Three echo requests and three replies for each IP version.
    assert_eq!(decrypted_echoes(testbed, &file, directory.path()), 12);
    check_esp_traffic(testbed, 0);
}

/// Transfers TCP both ways. Asserts that each host has at least `associations` SAs, that they
/// counted the traffic, and that no ESP packet was dropped.
fn check_esp_traffic(testbed: &Testbed<Overlay>, associations: usize) {
    let reasons = ["bad_icv", "replayed", "too_old", "unknown_spi", "no_sa", "cleartext"];
    let drops = || [0, 1].map(|host| reasons.map(|reason| testbed.on(host).drops(reason)));
    let old_drops = drops();
    Family::BOTH.into_iter().for_each(|family| testbed.check_tcp(family));
    assert_eq!(drops(), old_drops, "{reasons:?} at each host");
    for host in [0, 1] {
        let sas = testbed.on(host).rows("sas");
        let packets = |direction: &str| -> u64 {
            let matching = sas.iter().filter(|sa| sa["direction"] == direction);
            matching.filter_map(|sa| sa["packets"].as_u64()).sum()
        };
        assert!(sas.len() >= associations && packets("in") > 67 && packets("out") > 67, "{sas:#?}");
    }
}

/// Counts the first container's ICMP echo messages that tshark can decrypt with the keys in
/// `configuration`. The filter excludes the hosts' path MTU probes, which are echo messages too.
fn decrypted_echoes(testbed: &Testbed<Overlay>, file: &Path, configuration: &Path) -> usize {
    let [ipv4, ipv6] = testbed.plan().addresses(0);
    let filter = format!(
        "(icmp.type in {{0, 8}} && ip.addr == {ipv4}) \
         || (icmpv6.type in {{128, 129}} && ipv6.addr == {ipv6})"
    );
    let mut command = Command::new("tshark");
    command.env("WIRESHARK_CONFIG_DIR", configuration);
    command.arg("-r").arg(file).args(["-T", "fields", "-e", "icmp.type", "-e", "icmpv6.type"]);
    command.args(["-Y", &filter, "-o", "esp.enable_encryption_decode:TRUE"]);
    stdout_of(&mut command).lines().count()
}

#[test]
fn cleartext_for_an_encrypted_network_is_dropped() {
    let mut testbed = start(V4, "udp");
    assert_eq!(testbed.pings_lost([0, 1], V4, 56), 0);
    testbed.reconfigure(1, |text| text.replace(ENCRYPTED, ""));
    wait_until("nothing arrives", || testbed.pings_lost([1, 0], V4, 56) == 3);
    testbed.on(0).wait_for_drops("cleartext", 3);
    testbed.reconfigure(1, |text| text);
    testbed.wait_for_ping([1, 0]);
}

#[test]
#[cfg(target_arch = "x86_64")]
fn intels_library_works_with_a_peer_that_has_aws_lc() {
    let mut testbed = start_rotating(V4, "udp", "12h");
    let libraries = [(0, Implementation::IpsecMb), (1, Implementation::AwsLc)];
    for (host, library) in libraries {
        let key = format!("[host]\ncrypto = \"{library}\"\n");
        testbed.edit_config(host, |text| text.replacen("[host]\n", &key, 1));
        testbed.upgrade(host);
    }
    check_esp_traffic(&testbed, 0);
    for (host, expected) in libraries {
        let log = testbed.log_of(testbed.host(host));
        let line = log.lines().rfind(|line| line.contains("ESP ciphers selected")).unwrap();
        assert!(line.ends_with(&format!("implementation={expected}")), "{line}");
    }
}

#[test]
fn a_file_that_selects_heddles_retired_cipher_starts_with_the_fastest_library() {
    let testbed = Testbed::<Lan<2>>::lan();
    let host = &testbed.hosts[0];
    host.run("mkdir /etc/heddle");
    host.run(r#"printf '[host]\ncrypto = "heddle"\n' > /etc/heddle/heddle.toml"#);
    host.start_heddle();
    host.run(&format!("grep implementation={} /var/log/heddle", Implementation::fastest()));
}

#[test]
fn static_sas_use_udp_port_4500_at_both_ends_and_tunnel_mode_lowers_the_mtu() {
    let mut testbed = start(V4, "udp");
    for host in [0, 1] {
        let to_tunnel_mode = |text: String| text.replace("[[sa]]\n", "[[sa]]\nmode = \"tunnel\"\n");
        testbed.edit_config(host, to_tunnel_mode);
        testbed.upgrade(host);
        assert_eq!(testbed.on(host).row("networks", "name", "web").unwrap()["mtu"], 1_388);
    }
    let listener = Listener::open(testbed.host(1).netns()).unwrap();
    assert_eq!(testbed.pings_lost([0, 1], V4, 1_360), 0);
    let frames = listener.frames().unwrap();
    let is_esp = |frame: &&Vec<u8>| frame.get(36..38) == Some(&[0x11, 0x94]) && frame[23] == 17;
    let sources: Vec<_> = frames.iter().filter(is_esp).map(|frame| &frame[34..36]).collect();
    assert!(sources.len() >= 6 && sources.iter().all(|port| port == &[0x11, 0x94]), "{sources:?}");
}
