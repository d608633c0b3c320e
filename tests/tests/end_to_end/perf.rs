//! `heddle perf`, as a user runs it: frames through real devices, and a report of all there is to compare.

use std::fs::File;
use std::net::IpAddr;
use std::path::Path;
use std::process::{Command, Output};
use std::sync::Arc;

use dataplane::ids::PortId;
use dataplane::memory::{Arena, Geometry, Packet};
use dataplane::port::Port;
use dataplane::port::pcap::{Capture, ReplayClock};
use dataplane::time::Nanos;
use etherparse::PacketBuilder;
use perf::document::{Document, HEDDLE};
use tests::{DEVICE, Family, Kind, Plan, Turn, World, heddle};

/// Frames per run. They fit into every queue, so none is lost while a worker waits for a CPU.
const FRAMES: u32 = 245;

/// What a command says as a document.
fn document(arguments: &[&str]) -> Document {
    let output = run(arguments);
    serde_json::from_slice(&output.stdout).unwrap()
}

fn run(arguments: &[&str]) -> Output {
    let output = Command::new(heddle()).arg("perf").args(arguments).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    output
}

fn value(document: &Document, quantity: &str) -> f64 {
    let figure = document.figures.iter().find(|figure| figure.key.quantity == quantity);
    figure.unwrap_or_else(|| panic!("{quantity}: {document}")).values[0]
}

/// Containers of a running heddle, and what the generator is to know of them.
struct Ends {
    world: World,
    words: Vec<String>,
}

impl Ends {
    fn new(kind: Kind) -> Self {
        let plan = Plan::new().network("web", "").port("a", "").port("b", "").of(kind);
        let world = World::start(plan);
        let netns = |port| world.netns(port).path().display().to_string();
        let address = |port| world.plan().address(port, Family::V4).to_string();
        let words = [
            [
                "--to",
                DEVICE,
                "--to-netns",
                &netns("a"),
                "--from",
                DEVICE,
                "--from-netns",
                &netns("b"),
            ],
            [
                "--source",
                &address("a"),
                "--destination",
                &address("b"),
                "--count",
                &FRAMES.to_string(),
                "--size",
                "67",
            ],
        ];
        let words = words.concat().into_iter().map(str::to_owned).collect();
        Self { world, words }
    }

    fn send(&self, more: &[&str]) -> Document {
        let words = self.words.iter().map(String::as_str);
        document(
            &["gen", "--json"]
                .into_iter()
                .chain(words)
                .chain(more.iter().copied())
                .collect::<Vec<_>>(),
        )
    }
}

#[test]
fn generated_frames_cross_heddle_and_are_judged() {
    let ends = Ends::new(Kind::VethXdp);
    for more in [
        &["--rate", "20kpps", "--flows", "67"][..],
        &["--rate", "20kpps", "--engine", "af-packet", "--burst", "7"],
    ] {
        let report = ends.send(more);
        assert!(value(&report, "received") > 0.0, "{report}");
        for quantity in ["lost", "reordered", "duplicates", "corrupt"] {
            assert!(value(&report, quantity).abs() < 0.5, "{quantity}: {report}");
        }
    }
    // Somebody else's address is refused by heddle, and so lost.
    let forged = ends.send(&["--rate", "1kpps", "--source-mac", "02:00:00:00:00:67"]);
    assert!(
        value(&forged, "received").abs() < 1e-9 && value(&forged, "lost") >= f64::from(FRAMES),
        "{forged}"
    );
    assert!(ends.world.answers("a", "b", Family::V4), "the containers have their devices back");
}

#[test]
fn a_capture_is_replayed_at_its_own_times() {
    let ends = Ends::new(Kind::Tap);
    let path = ends.world.lab().directory().join("frames.pcap");
    write(&path, &frame(&ends.world));
    for speed in [0.5, 1.0, 4.0] {
        let report =
            ends.send(&["--replay", path.to_str().unwrap(), "--speed", &speed.to_string()]);
        assert!(value(&report, "lost").abs() < 0.5, "{report}");
        assert!(report.seconds >= 0.3 / speed, "{report}");
    }
}

/// A datagram from one container to the other.
fn frame(world: &World) -> Vec<u8> {
    let mac = |port| world.link(port).unwrap().mac.0;
    let address = |port| match world.plan().address(port, Family::V4) {
        IpAddr::V4(address) => address.octets(),
        IpAddr::V6(_) => unreachable!("v4 was asked for"),
    };
    let builder = PacketBuilder::ethernet2(mac("a"), mac("b")).ipv4(address("a"), address("b"), 64);
    let mut frame = Vec::new();
    builder.udp(4097, 9).write(&mut frame, &[0x5a; 67]).unwrap();
    frame
}

/// A capture of the same frame four times, a tenth of a second apart.
fn write(path: &Path, frame: &[u8]) {
    let tape = Arc::new(ReplayClock::default());
    let file = File::create(path).unwrap();
    let mut port = Box::new(Capture::new(PortId(0), file, Arc::clone(&tape)).unwrap());
    let mut pool = Arena::create(Geometry { owners: 1, small: 4, runs: 1 }).unwrap().remove(0);
    for tenth in 0..4 {
        tape.set(Nanos(tenth * 100_000_000));
        let packet = Packet::holding(&mut pool, PortId(0), frame).unwrap();
        port.transmit(&mut pool, &mut vec![packet]);
    }
    port.close(&mut Vec::new());
}

#[test]
fn the_search_needs_no_devices() {
    let _turn = Turn::take();
    let search = [
        "search", "--engine", "memory", "--trial", "20ms", "--sum", "20ms", "--width", "0.3",
        "--json",
    ];
    let found = document(&search);
    assert!(value(&found, "lower bound") > 0.0, "{found}");
}

#[test]
fn everything_that_is_there_is_compared_and_written_down() {
    let _turn = Turn::take();
    let directory = tempfile::tempdir().unwrap();
    let place = directory.path().to_str().unwrap();
    run(&[
        "compare",
        "--quick",
        "--report",
        place,
        "packets",
        "tcp",
        "services",
        "published",
        "egress",
        "parent",
        "hosts",
        "encrypted",
        "changes",
    ]);
    let report = Document::read(&directory.path().join("report.json")).unwrap();
    println!("figure: perf compare --quick without the pipeline takes {:.0} s", report.seconds);
    let subjects = |table: &str| {
        let of_table = report.figures.iter().filter(|figure| figure.key.table.contains(table));
        let mut subjects: Vec<&str> = of_table.map(|figure| &*figure.key.subject).collect();
        subjects.sort_unstable();
        subjects.dedup();
        subjects
    };
    let packets =
        ["Linux bridge", "Open vSwitch, afxdp", "Open vSwitch, system", "bare forwarder", HEDDLE];
    assert_eq!(subjects("small packets"), packets, "{report}");
    let hosts =
        [HEDDLE, "heddle, TAP ports", "heddle, encrypted", "heddle, offload off", "kernel VXLAN"];
    assert_eq!(subjects("across hosts"), hosts, "{report}");
    // wireguard-go is there only if it is installed.
    assert!(subjects("encrypted overlay").starts_with(&[HEDDLE, "kernel VXLAN"]), "{report}");
    assert!(subjects("to the LAN").contains(&HEDDLE), "{report}");
    assert!(subjects("virtual IP").contains(&"nftables DNAT"), "{report}");
    for table in ["published port", "to the outside"] {
        assert_eq!(
            subjects(table),
            ["Linux bridge, nftables", HEDDLE, "heddle, TAP ports"],
            "{report}"
        );
    }
    assert!(report.figures.iter().all(|figure| !figure.values.is_empty()));
    let page = std::fs::read_to_string(directory.path().join("report.html")).unwrap();
    assert!(page.contains("bare forwarder") && page.contains("<svg"));
}

#[test]
fn pairs_compare_only_with_the_main_baseline() {
    let _turn = Turn::take();
    let report = document(&["compare", "egress", "--pairs", "6", "--json"]);
    let subjects: Vec<_> = report.figures.iter().map(|figure| &*figure.key.subject).collect();
    assert_eq!(subjects, [HEDDLE, "Linux bridge, nftables"].repeat(3), "{report}");
    assert!(report.figures.iter().all(|figure| figure.values.len() == 6), "{report}");
    assert!(report.to_string().contains("95 % CI"), "{report}");
}

#[test]
fn limits_are_measured_and_shown_with_their_targets() {
    let _turn = Turn::take();
    let report = document(&["limits", "--quick", "--json"]);
    let target = |workload: &str| {
        let figure = report.figures.iter().find(|figure| figure.key.workload == workload);
        figure.unwrap_or_else(|| panic!("no {workload}: {report}")).target
    };
    assert_eq!(target("af_xdp, ingress 50 Mbit/s"), Some(37.5));
    assert_eq!(target("DNS queries, limited to 20 kpps"), Some(25.0));
    assert_eq!(target("DNS queries, unlimited"), None);
    assert!(report.figures.iter().flat_map(|figure| &figure.values).all(|value| value.is_finite()));
}

#[test]
fn deadlines_are_measured_and_shown_with_their_targets() {
    let _turn = Turn::take();
    let report = document(&["deadlines", "control", "--quick", "--json"]);
    let targets: Vec<_> = report.figures.iter().map(|figure| figure.target).collect();
    assert_eq!(targets, [10.0, 500.0, 100.0].map(Some), "{report}");
    assert!(report.figures.iter().all(|figure| figure.values[0] > 0.0), "{report}");
}
