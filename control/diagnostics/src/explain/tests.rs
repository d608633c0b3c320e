//! Tests of `heddle explain` against configurations.

use serde_json::json;

use super::*;

const CONFIG: &str = r#"
[underlay]
device = "eth9"
address = "192.0.2.11"
[[peer]]
name = "host-b"
address = "192.0.2.12"

[[network]]
name = "web"
driver = "overlay"
vni = 4096
subnets = ["10.0.9.0/24", "fd00:9::/64"]
[[port]]
network = "web"
name = "web-1"
kind = "memory"
address = ["10.0.9.65", "fd00:9::65"]
[[port]]
network = "web"
name = "web-2"
kind = "memory"
address = ["10.0.9.66", "fd00:9::66"]
[[remote]]
network = "web"
peer = "host-b"
name = "web-3"
address = "10.0.9.70"
[[service]]
name = "front"
network = "web"
vip = "10.0.9.2"
ports = [{ target = 80, published = 8080 }]
backends = [{ endpoint = "web-2" }]

[[network]]
name = "alone"
driver = "bridge"
subnets = ["10.0.8.0/24"]
isolated = true
internal = true
[[port]]
network = "alone"
name = "alone-1"
kind = "memory"
[[port]]
network = "alone"
name = "alone-2"
kind = "memory"

[[network]]
name = "lan"
driver = "vlan"
parent = "eth8"
vlan = 10
subnets = ["192.168.10.0/24"]
[[port]]
network = "lan"
name = "lan-1"
kind = "memory"
address = "192.168.10.5"
"#;

fn simulator_for(text: &str) -> Simulator {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("heddle.toml");
    std::fs::write(&file, text).unwrap();
    Simulator::planned(&file).unwrap()
}

/// Parses a request such as `tcp web-1 web-2:80`, optionally followed by `from PORT`.
fn parse_request(words: &str) -> Question {
    let words: Vec<&str> = words.split(' ').collect();
    let protocol = serde_json::from_value(json!(words[0])).unwrap();
    let [source, destination] = [words[1], words[2]].map(|end| end.parse().unwrap());
    let flow = Flow { protocol, source, destination, payload: 0, vlan: None };
    Question { from: words.get(4).map(|&port| port.to_owned()), packet: Packet::Flow(flow) }
}

fn run_explain(simulator: &Simulator, words: &str) -> Explanation {
    simulator.explain(&parse_request(words)).unwrap_or_else(|error| panic!("{words}: {error}"))
}

#[test]
fn delivered_packets_show_their_steps_and_egress_port() {
    let simulator = simulator_for(CONFIG);
    let balance_line = "  service  192.0.2.11:8080 to backend 10.0.9.66:80";
    let dnat_line = "kernel DNATs 203.0.113.1:8080 to 10.0.9.2:80";
    for (words, to, line) in [
        ("tcp web-1 web-2:80", "web-2", "  locate   configured on web-2"),
        ("udp 10.0.9.65:67 10.0.9.66:257", "web-2", "udp 67 > 257"),
        ("icmp fd00:9::65 fd00:9::66", "web-2", "icmp6 type 128"),
        ("tcp web-1 web-3:80", "host-b", "  encap    vxlan 4096"),
        ("tcp web-3 web-1:80", "web-1", "  decap    vxlan 4096 from host-b: web"),
        ("tcp web-1 front:80", "web-2", "  service  10.0.9.2:80 to backend 10.0.9.66:80"),
        ("tcp 198.51.100.7:4000 192.0.2.11:8080", "web-2", balance_line),
        ("tcp 198.51.100.7 203.0.113.1:8080", "web-2", dnat_line),
        ("tcp 10.0.9.1 10.0.9.66:80", "web-2", "_host.web in web"),
        ("icmp web-1 10.0.9.1", "web-1", "  answer   gateway replies (ip)"),
        ("udp web-1 10.0.9.255:67", "web-2", "  verdict  flood web"),
        ("tcp lan-1 192.168.10.9:22", "eth8", "lan-1 in lan"),
        ("tcp 192.168.10.9 lan-1:22 from eth8", "lan-1", "  vlan     10: lan"),
        ("tcp 198.51.100.7 lan-1:22", "lan-1", "  vlan     10: lan"),
    ] {
        let result = run_explain(&simulator, words);
        assert!(result.passes && result.drops.is_empty(), "{words}: {}", result.text);
        assert!(result.to.iter().any(|port| port == to), "{words}: {}", result.text);
        assert!(result.text.contains(line), "{words}: {line} is not in\n{}", result.text);
    }
}

#[test]
fn encrypted_network_shows_encryption_and_accepts_replies() {
    let with_fingerprint = format!("\"192.0.2.12\"\nfingerprint = \"sha256:{}\"", "ab".repeat(32));
    let toml = CONFIG.replace("\"192.0.2.12\"", &with_fingerprint);
    let simulator = simulator_for(&toml.replace("\"overlay\"", "\"overlay\"\nencrypted = true"));
    let egress = run_explain(&simulator, "tcp web-1 web-3:80");
    let text = &egress.text;
    assert!(egress.passes && text.contains("  encrypt  esp 0x00000100, sequence 1"), "{text}");
    let reply = run_explain(&simulator, "tcp web-3 web-1:80");
    assert_eq!((reply.passes, &*reply.to), (true, &["web-1".to_owned()][..]), "{}", reply.text);
}

#[test]
fn result_line_names_what_handles_traffic_to_the_gateway_or_a_vip() {
    let simulator = simulator_for(CONFIG);
    let last_line = |words| run_explain(&simulator, words).text.lines().last().unwrap().to_owned();
    assert_eq!(last_line("udp web-1 10.0.9.1:53"), "result: delivered to the host stack");
    assert_eq!(last_line("tcp web-1 10.0.9.1:22"), "result: forwarded to _host.web");
    assert_eq!(last_line("tcp web-1 10.0.9.2:22"), "result: answered by the host stack via web-1");
    assert_eq!(last_line("icmp web-1 10.0.9.1"), "result: answered by heddle");
}

#[test]
fn dropped_packet_shows_its_reason_and_remedy() {
    let simulator = simulator_for(CONFIG);
    for (words, reason, remedy) in [
        ("tcp alone-1 alone-2:80", "isolated", "Turn off `isolated`"),
        ("tcp web-1 web-2:80 from web-2", "spoofed_ip", "`anti_spoof = false`"),
        ("tcp alone-1 198.51.100.7:80", "no_route", "must not be `internal`"),
        ("tcp web-3 web-3:80 from web-1", "spoofed_ip", "heddle show ports"),
        ("tcp 198.51.100.7 192.0.2.11:22", "not_tunneled", "`published`"),
        ("tcp 203.0.113.9 web-1:80", "host_firewall", "`nat-unprotected`"),
        ("udp 10.0.9.71 web-1:67 from host-b", "spoofed_remote", "[[remote]]"),
    ] {
        let explanation = run_explain(&simulator, words);
        assert!(!explanation.passes, "{words}: {}", explanation.text);
        assert_eq!(explanation.drops[0].reason, reason, "{words}: {}", explanation.text);
        assert!(explanation.drops[0].remedy.contains(remedy), "{words}: {}", explanation.text);
        assert!(explanation.text.contains(&format!("to pass: {}", explanation.drops[0].remedy)));
    }
}

#[test]
fn unknown_destination_shows_the_arp_or_nd_request() {
    let simulator = simulator_for(CONFIG);
    for (words, line) in [
        ("tcp web-1 10.0.9.200:80", "arp 10.0.9.65 asks for 10.0.9.200"),
        ("tcp web-1 [fd00:9::200]:80", "icmp6 type 135"),
    ] {
        let result = run_explain(&simulator, words);
        assert!(result.note.as_deref().is_some_and(|note| note.contains("200")), "{result:?}");
        assert!(result.text.contains(line), "{}", result.text);
    }
}

#[test]
fn the_senders_rules_judge_a_packet_for_an_unknown_machine_of_a_lan() {
    let simulator = simulator_for(&format!("{CONFIG}acl = \"allow tcp to any port 22\"\n"));
    assert!(run_explain(&simulator, "tcp lan-1 192.168.10.9:22").passes);
    let denied = run_explain(&simulator, "tcp lan-1 192.168.10.9:80");
    assert_eq!((denied.passes, &*denied.drops[0].reason), (false, "denied"), "{}", denied.text);
}

#[test]
fn invalid_requests_name_the_problem() {
    let simulator = simulator_for(CONFIG);
    for (words, text) in [
        ("tcp web-1 web-2", "`web-2` has no port"),
        ("tcp web-9 web-2:80", "unknown source `web-9`"),
        ("tcp web-1 web-2:80 from web-9", "there is no port `web-9`"),
        ("tcp web-1 alone-1:80", "no endpoint or service `alone-1`"),
        ("tcp 10.0.9.65 [fd00:9::66]:80", "different IP versions"),
        ("tcp 203.0.113.9 10.0.7.65:80", "specify the ingress port with --from"),
    ] {
        let error = simulator.explain(&parse_request(words)).unwrap_err().to_string();
        assert!(error.contains(text), "{words}: {error}");
    }
}

#[test]
fn raw_frame_enters_at_the_port_of_its_source_mac() {
    let simulator = simulator_for(CONFIG);
    let input =
        build_ingress_frame(&simulator.model, &parse_request("tcp web-1 web-2:80"), true).unwrap();
    let to_hex = |frame: &[u8]| frame.iter().map(|byte| format!("{byte:02x}")).collect::<String>();
    let run_explain = |frame: String, from: Option<&str>| {
        simulator.explain(&Question { from: from.map(str::to_owned), packet: Packet::Frame(frame) })
    };
    assert_eq!(run_explain(to_hex(&input.frame), None).unwrap().to, ["web-2"]);
    let spoofed = run_explain(to_hex(&input.frame), Some("web-2")).unwrap();
    assert_eq!(spoofed.drops[0].reason, "spoofed_mac");
    let runt = run_explain(to_hex(&input.frame[..7]), Some("web-1")).unwrap();
    assert_eq!(runt.drops[0].reason, "runt");
    let error_for = |frame: &str| run_explain(frame.to_owned(), None).unwrap_err();
    for invalid_hex in ["0", "0g", "é"] {
        std::assert_matches!(error_for(invalid_hex), Error::Refused(RequestError::NotHex));
    }
    std::assert_matches!(error_for(""), Error::Refused(RequestError::NoSender(_)));
}
