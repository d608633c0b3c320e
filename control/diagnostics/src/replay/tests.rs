//! Replay tests on a configuration of three networks. The frames are built with `etherparse`, and
//! the captures with `pcap-file`.

mod overlays;
mod services;
mod vlans;

use std::fmt::Debug;
use std::fs::File;
use std::net::Ipv6Addr;
use std::time::Duration;

use dataplane::ids::MacAddr;
use dataplane::wire::testing::build;
use etherparse::icmpv6::TYPE_NEIGHBOR_SOLICITATION;
use etherparse::{ArpHardwareId, ArpOperation, ArpPacket, EtherType, PacketBuilder};
use pcap_file::pcap::PcapTsResolution;
use pcap_file::pcap::{PcapHeader, PcapPacket, PcapReader, PcapWriter};
use serde_json::{Value, json};
use tempfile::TempDir;

use super::*;

const CONFIG: &str = r#"
[host]
memory = "64MiB"

[[network]]
name    = "web"
driver  = "bridge"
subnets = ["10.0.9.0/24", "fd00:9::/64"]

[[network]]
name       = "lan"
driver     = "bridge"
anti_spoof = false

[[network]]
name     = "alone"
driver   = "bridge"
subnets  = ["10.0.8.0/24"]
isolated = true
"#;

/// The endpoints of each network, in the order of their numbers.
const PORTS: [(&str, &[&str]); 3] =
    [("alone", &["alone-1", "alone-2"]), ("lan", &["a", "b", "c"]), ("web", &["w1", "w2", "w3"])];

const W1_MAC: [u8; 6] = [2, 0, 0, 0, 9, 1];
const W2_MAC: [u8; 6] = [2, 0, 0, 0, 9, 2];
const GATEWAY_MAC: [u8; 6] = [2, 0x42, 10, 0, 9, 1];
const UNKNOWN_MAC: [u8; 6] = [2, 0, 0, 0, 7, 7];
const W1_IPV6: [u8; 16] = Ipv6Addr::new(0xfd00, 9, 0, 0, 0, 0, 0, 0x11).octets();
const GATEWAY_IPV6: [u8; 16] = Ipv6Addr::new(0xfd00, 9, 0, 0, 0, 0, 0, 1).octets();

const START_SECONDS: u64 = 1_700_000_000;

/// One frame of the corpus: port, nanoseconds since the start, bytes.
type InputFrame = (&'static str, u64, Vec<u8>);

struct Replay {
    dir: TempDir,
    options: Options,
}

impl Replay {
    fn new(frames_in: &[InputFrame]) -> Self {
        Self::with_config(&config_text(), frames_in)
    }

    /// Writes the configuration, and one capture for each ingress port.
    fn with_config(configuration: &str, frames_in: &[InputFrame]) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let config_path = dir.path().join("heddle.toml");
        std::fs::write(&config_path, configuration).unwrap();
        let mut inputs: Vec<Input> = Vec::new();
        for &(port, ..) in frames_in {
            if inputs.iter().all(|input| input.port != port) {
                let file = dir.path().join(format!("{port}.in"));
                let frames = frames_in.iter().filter(|frame_in| frame_in.0 == port);
                std::fs::write(&file, to_pcap(frames)).unwrap();
                inputs.push(Input { port: port.to_owned(), file });
            }
        }
        let out_dir = dir.path().join("out");
        let options = Options { config: config_path, inputs, out: out_dir, json: true };
        Self { dir, options }
    }

    fn run(&self) -> (Summary, String) {
        let mut json_lines = Vec::new();
        let summary = run(&self.options, &mut json_lines).unwrap();
        (summary, String::from_utf8(json_lines).unwrap())
    }

    /// The frames transmitted on `port`, each with its time in nanoseconds since the start of the
    /// captures.
    fn output_of(&self, port: &str) -> Vec<(u64, Vec<u8>)> {
        let file = File::open(self.options.out.join(format!("{port}.pcap"))).unwrap();
        let mut reader = PcapReader::new(file).unwrap();
        let mut frames = Vec::new();
        while let Some(record) = reader.next_packet() {
            let record = record.unwrap();
            let time = record.timestamp() - Duration::from_secs(START_SECONDS);
            frames.push((u64::try_from(time.as_nanos()).unwrap(), record.data().to_vec()));
        }
        frames
    }
}

fn config_text() -> String {
    let mut toml = CONFIG.to_owned();
    for (network, ports) in PORTS {
        for (number, port) in (1..).zip(ports) {
            let (subnet, addresses) = match network {
                "lan" => (7, vec![]),
                "web" => (9, vec![format!("10.0.9.1{number}"), format!("fd00:9::1{number}")]),
                _ => (8, vec![format!("10.0.8.1{number}")]),
            };
            toml += &memory_port(network, port, [2, 0, 0, 0, subnet, number], &addresses);
        }
    }
    toml
}

fn memory_port(network: &str, name: &str, mac: [u8; 6], addresses: &[impl Debug]) -> String {
    let address_line =
        if addresses.is_empty() { String::new() } else { format!("address = {addresses:?}") };
    format!(
        "[[port]]\nnetwork = \"{network}\"\nname = \"{name}\"\nkind = \"memory\"\nmac = \"{}\"\n{address_line}\n",
        MacAddr(mac)
    )
}

fn to_pcap<'a>(frames_in: impl Iterator<Item = &'a InputFrame>) -> Vec<u8> {
    let header =
        PcapHeader { ts_resolution: PcapTsResolution::NanoSecond, ..PcapHeader::default() };
    let mut writer = PcapWriter::with_header(Vec::new(), header).unwrap();
    for (_, time_ns, bytes) in frames_in {
        let time = Duration::from_secs(START_SECONDS) + Duration::from_nanos(*time_ns);
        let length = u32::try_from(bytes.len()).unwrap();
        writer.write_packet(&PcapPacket::new(time, length, bytes).unwrap()).unwrap();
    }
    writer.into_inner()
}

fn udp(source: [u8; 6], destination: [u8; 6], from: [u8; 4], to: [u8; 4]) -> Vec<u8> {
    let mut frame = Vec::new();
    let builder = PacketBuilder::ethernet2(source, destination).ipv4(from, to, 64).udp(67, 257);
    builder.write(&mut frame, &[7; 67]).unwrap();
    frame
}

fn arp_request(source: [u8; 6], from: [u8; 4], to: [u8; 4]) -> Vec<u8> {
    let (hardware, operation) = (ArpHardwareId::ETHERNET, ArpOperation::REQUEST);
    let arp = ArpPacket::new(hardware, EtherType::IPV4, operation, &source, &from, &[0; 6], &to);
    let mut frame = Vec::new();
    PacketBuilder::ethernet2(source, [0xff; 6]).arp(arp.unwrap()).write(&mut frame).unwrap();
    frame
}

fn echo_request(source: [u8; 6], from: [u8; 4], to: [u8; 4]) -> Vec<u8> {
    let builder = PacketBuilder::ethernet2(source, GATEWAY_MAC).ipv4(from, to, 64);
    build(|frame| builder.icmpv4_echo_request(1, 2).write(frame, b"odd"))
}

fn solicitation(source: [u8; 6], from: [u8; 16], target: [u8; 16]) -> Vec<u8> {
    let body = [&target[..], &[1, 1], &source].concat();
    let group = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 1, 0xff00, 1).octets();
    let mut frame = Vec::new();
    PacketBuilder::ethernet2(source, [0x33, 0x33, 0xff, 0, 0, 1])
        .ipv6(from, group, 255)
        .icmpv6_raw(TYPE_NEIGHBOR_SOLICITATION, 0, [0; 4])
        .write(&mut frame, &body)
        .unwrap();
    frame
}

fn echo_v6(source: [u8; 6], from: [u8; 16]) -> Vec<u8> {
    let builder = PacketBuilder::ethernet2(source, GATEWAY_MAC).ipv6(from, GATEWAY_IPV6, 64);
    build(|frame| builder.icmpv6_echo_request(1, 2).write(frame, b"odd"))
}

const NS_PER_SECOND: u64 = 1_000_000_000;

/// Input frames that produce every kind of verdict in the three networks, and that exercise MAC
/// table ageing.
fn corpus() -> Vec<InputFrame> {
    let (w1, gateway) = ([10, 0, 9, 11], [10, 0, 9, 1]);
    let known_mac = [2, 0, 0, 0, 7, 2];
    let isolated_mac = [2, 0, 0, 0, 8, 1];
    vec![
        ("w1", 0, udp(W1_MAC, W2_MAC, w1, [10, 0, 9, 12])),
        ("w1", 1, arp_request(W1_MAC, w1, [10, 0, 9, 13])),
        ("w1", 2, arp_request(W1_MAC, w1, gateway)),
        ("w1", 3, solicitation(W1_MAC, W1_IPV6, GATEWAY_IPV6)),
        ("w1", 4, echo_request(W1_MAC, w1, gateway)),
        ("w1", 5, echo_v6(W1_MAC, W1_IPV6)),
        ("w1", 6, udp(W2_MAC, W1_MAC, w1, [10, 0, 9, 12])),
        ("w1", 7, udp(W1_MAC, W2_MAC, [10, 0, 9, 12], [10, 0, 9, 12])),
        ("w1", 8, udp(W1_MAC, GATEWAY_MAC, w1, gateway)),
        ("w1", 9, udp(W1_MAC, GATEWAY_MAC, w1, [192, 0, 2, 1])),
        ("w1", 10, vec![0xff; 13]),
        ("w1", 11, udp(W1_MAC, W1_MAC, w1, w1)),
        ("alone-1", 20, udp(isolated_mac, [2, 0, 0, 0, 8, 2], [10, 0, 8, 11], [10, 0, 8, 12])),
        ("alone-1", 21, arp_request(isolated_mac, [10, 0, 8, 11], [10, 0, 8, 12])),
        ("a", 30, udp(UNKNOWN_MAC, known_mac, [192, 0, 2, 7], [192, 0, 2, 2])),
        ("b", NS_PER_SECOND, udp(known_mac, UNKNOWN_MAC, [192, 0, 2, 2], [192, 0, 2, 7])),
        ("b", 300 * NS_PER_SECOND, udp(known_mac, UNKNOWN_MAC, [192, 0, 2, 2], [192, 0, 2, 7])),
        ("b", 301 * NS_PER_SECOND, udp(known_mac, UNKNOWN_MAC, [192, 0, 2, 2], [192, 0, 2, 7])),
        ("c", 301 * NS_PER_SECOND, udp(UNKNOWN_MAC, known_mac, [192, 0, 2, 7], [192, 0, 2, 2])),
        ("b", 302 * NS_PER_SECOND, udp(known_mac, UNKNOWN_MAC, [192, 0, 2, 2], [192, 0, 2, 7])),
    ]
}

/// A frame's expected port, index, verdict, drop reason and egress ports.
type Expected = (&'static str, u64, &'static str, Option<&'static str>, &'static [&'static str]);

const CORPUS_VERDICTS: [Expected; 20] = [
    ("w1", 0, "forward", None, &["w2"]),
    ("w1", 1, "flood", None, &["w2", "w3"]),
    ("w1", 2, "reply", None, &["w1"]),
    ("w1", 3, "reply", None, &["w1"]),
    ("w1", 4, "reply", None, &["w1"]),
    ("w1", 5, "reply", None, &["w1"]),
    ("w1", 6, "drop", Some("spoofed_mac"), &[]),
    ("w1", 7, "drop", Some("spoofed_ip"), &[]),
    ("w1", 8, "punt", None, &[]),
    ("w1", 9, "forward", None, &["_outside"]),
    ("w1", 10, "drop", Some("runt"), &[]),
    ("w1", 11, "drop", Some("hairpin"), &[]),
    ("alone-1", 0, "drop", Some("isolated"), &[]),
    ("alone-1", 1, "drop", Some("no_receiver"), &[]),
    ("a", 0, "forward", None, &["b"]),
    ("b", 0, "forward", None, &["a"]),
    ("b", 1, "forward", None, &["a"]),
    // The destination MAC address was last seen 301 s ago, so its FDB entry has aged out and the
    // frame is flooded.
    ("b", 2, "flood", None, &["a", "c"]),
    ("c", 0, "forward", None, &["b"]),
    ("b", 3, "forward", None, &["c"]),
];

/// Compares the JSON lines with the expected outcomes, in time order.
#[track_caller]
fn assert_outcomes(frames_in: &[InputFrame], outcomes: &[Expected], lines: &str) {
    let mut times: Vec<_> = frames_in.iter().map(|frame_in| frame_in.1).collect();
    times.sort_unstable();
    let expected = times.iter().zip(outcomes).map(|(time_ns, (port, index, verdict, reason, to))| {
        let time = START_SECONDS * NS_PER_SECOND + time_ns;
        json!({ "time": time, "port": port, "index": index, "verdict": verdict, "reason": reason,
            "to": to })
    });
    let actual: Vec<Value> =
        lines.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    assert_eq!(actual, expected.collect::<Vec<_>>());
    assert_eq!(frames_in.len(), outcomes.len());
}

#[test]
fn every_frame_gets_a_json_line() {
    let corpus = corpus();
    let replay = Replay::new(&corpus);
    let (summary, lines) = replay.run();
    assert_outcomes(&corpus, &CORPUS_VERDICTS, &lines);
    assert_eq!(summary.punted, 1);
    assert_eq!(summary.dropped.values().sum::<u64>(), 6);
    let text = summary.to_string();
    assert!(text.starts_with("302.000000000 s of frames\nPORT "), "{text}");
    assert!(text.contains("1 dropped, spoofed_mac: The source MAC"), "{text}");
}

#[test]
fn transmitted_frames_are_written_to_captures() {
    let replay = Replay::new(&corpus());
    replay.run();
    let corpus = corpus();
    let corpus_frames = |frames_in: &[usize]| -> Vec<_> {
        frames_in.iter().map(|&frame_in| (corpus[frame_in].1, corpus[frame_in].2.clone())).collect()
    };
    assert_eq!(replay.output_of("w2"), corpus_frames(&[0, 1]));
    assert_eq!(replay.output_of("w3"), corpus_frames(&[1]));
    assert_eq!(replay.output_of("alone-2"), []);
    assert_eq!(replay.output_of("a"), corpus_frames(&[15, 16, 17]));
    assert_eq!(replay.output_of("c"), corpus_frames(&[17, 19]));
    // `w1` gets the replies that the pipeline generates in place, and one reply from heddle's
    // internal IP stack.
    let replies = replay.output_of("w1");
    assert_eq!(replies.iter().map(|(at, _)| *at).collect::<Vec<_>>(), [2, 3, 4, 5, 8]);
    for (_, reply) in replies {
        assert_eq!((&reply[..6], &reply[6..12]), (&W1_MAC[..], &GATEWAY_MAC[..]));
    }
}

#[test]
fn replay_output_is_deterministic() {
    let [first, second] = [(); 2].map(|()| {
        let replay = Replay::new(&corpus());
        let (summary, lines) = replay.run();
        let read =
            |port: &&str| std::fs::read(replay.options.out.join(format!("{port}.pcap"))).unwrap();
        let captures: Vec<_> = PORTS.iter().flat_map(|(_, ports)| ports.iter().map(read)).collect();
        (summary, lines, captures)
    });
    assert!(first == second);
    assert_eq!(first.2.len(), 8);
}

#[test]
fn equal_timestamps_keep_the_order_of_the_inputs() {
    let frame = |source: u8| udp([2, 0, 0, 0, 7, source], [0xff; 6], [0; 4], [255; 4]);
    let frames_in =
        vec![("b", 5, frame(2)), ("a", 5, frame(1)), ("a", 4, frame(1)), ("c", 5, frame(3))];
    let mut replay = Replay::new(&frames_in);
    let port_order = |replay: &Replay| -> Vec<String> {
        let (_, lines) = replay.run();
        let port_of = |line| serde_json::from_str::<Value>(line).unwrap()["port"].to_string();
        lines.lines().map(port_of).collect()
    };
    // A frame whose timestamp is earlier than its predecessor's in the same capture gets the
    // predecessor's timestamp.
    assert_eq!(port_order(&replay), ["\"b\"", "\"a\"", "\"a\"", "\"c\""]);
    replay.options.inputs.reverse();
    assert_eq!(port_order(&replay), ["\"c\"", "\"a\"", "\"a\"", "\"b\""]);
}

#[test]
fn invalid_inputs_give_specific_errors() {
    let mut replay = Replay::new(&corpus());
    let run_error = |options: &Options| run(options, &mut Vec::new()).unwrap_err().to_string();
    replay.options.inputs[0].port = "w9".to_owned();
    let error = run_error(&replay.options);
    let expected_start =
        "the configuration has no port `w9`; it has _host.alone, _host.web, _outside, a,";
    assert!(error.starts_with(expected_start), "{error}");

    replay.options.inputs[0].port = "w1".to_owned();
    let truncated = replay.dir.path().join("snapped.pcap");
    let mut pcap = to_pcap(corpus()[..2].iter());
    let second_original_length = pcap.len() - corpus()[1].2.len() - 4;
    pcap[second_original_length..][..4].copy_from_slice(&(1_u32 << 24).to_ne_bytes());
    std::fs::write(&truncated, pcap).unwrap();
    replay.options.inputs[0].file = truncated.clone();
    let error = run_error(&replay.options);
    let expected_start = format!("{}: record 2: it holds 42 of", truncated.display());
    assert!(error.starts_with(&expected_start), "{error}");

    replay.options.inputs[0].file = replay.dir.path().join("none.pcap");
    assert!(run_error(&replay.options).contains("none.pcap: No such file"));
    assert!("web-1".parse::<Input>().is_err() && "=x".parse::<Input>().is_err());
    let input = Input { port: "web-1".to_owned(), file: "a=b.pcap".into() };
    assert_eq!("web-1=a=b.pcap".parse(), Ok(input));
}

#[test]
fn input_capture_is_never_overwritten() {
    let mut replay = Replay::new(&corpus());
    std::fs::create_dir(&replay.options.out).unwrap();
    let file = replay.options.out.join("w2.pcap");
    std::fs::rename(&replay.options.inputs[0].file, &file).unwrap();
    let contents = std::fs::read(&file).unwrap();
    replay.options.inputs[0].file = replay.dir.path().join("out/../out/w2.pcap");
    std::assert_matches!(run(&replay.options, &mut Vec::new()), Err(Error::Overwritten(_)));
    assert_eq!(std::fs::read(&file).unwrap(), contents);
}

#[test]
fn only_the_owner_can_read_the_outputs() {
    let replay = Replay::new(&corpus());
    let [old, new] = ["w1.pcap", "w2.pcap"].map(|name| replay.options.out.join(name));
    std::fs::create_dir(&replay.options.out).unwrap();
    std::fs::write(&old, "").unwrap();
    replay.run();
    for path in [old, new] {
        assert_eq!(std::os::unix::fs::MetadataExt::mode(&path.metadata().unwrap()) & 0o777, 0o600);
    }
}
