//! `heddle perf`: the traffic generator on real devices, and the comparison reports.

use perf::document::{Document, HEDDLE};
use tests::prelude::*;

/// The number of frames per run. They fit into every queue, so none is lost while a worker waits
/// for a CPU.
const FRAMES: u32 = 245;

fn perf(arguments: &(impl Args + ?Sized)) -> String {
    stdout_of(Command::new(heddle()).arg("perf").args(arguments.to_args()))
}

fn perf_report(arguments: &(impl Args + ?Sized)) -> Document {
    serde_json::from_str(&perf(arguments)).unwrap()
}

fn measurement(document: &Document, quantity: &str) -> f64 {
    let entry = document.figures.iter().find(|figure| figure.key.quantity == quantity);
    entry.unwrap_or_else(|| panic!("{quantity}: {document}")).values[0]
}

/// A testbed, and the arguments of `heddle gen` for sending from `a` to `b`.
struct Generator {
    testbed: Testbed,
    arguments: String,
}

impl Generator {
    fn new(kind: Kind) -> Self {
        let testbed = Testbed::start(Plan::pair("").of(kind));
        let [from, to] = ["a", "b"].map(|port| testbed.container(port).path());
        let [source, destination] = ["a", "b"].map(|port| testbed.address(port, V4));
        let arguments = format!(
            "--to {DEVICE} --to-netns {from} --from {DEVICE} --from-netns {to} \
             --source {source} --destination {destination} --count {FRAMES} --size 67"
        );
        Self { testbed, arguments }
    }

    fn send(&self, options: &[&str]) -> Document {
        let mut command = Command::new(heddle());
        command.args(["gen", "--json"]).args(self.arguments.to_args()).args(options);
        serde_json::from_str(&stdout_of(&mut command)).unwrap()
    }
}

#[test]
fn the_generator_reports_received_and_lost_frames() {
    let generator = Generator::new(Kind::VethXdp);
    for options in [
        &["--rate", "20kpps", "--flows", "67"][..],
        &["--rate", "20kpps", "--engine", "af-packet", "--burst", "7"],
    ] {
        let report = generator.send(options);
        assert!(measurement(&report, "received") > 0.0, "{report}");
        for quantity in ["lost", "reordered", "duplicates", "corrupt"] {
            assert!(measurement(&report, quantity).abs() < 0.5, "{quantity}: {report}");
        }
    }
    // Anti-spoofing drops frames with a forged source MAC, so the generator reports them as lost.
    let forged_report = generator.send(&["--rate", "1kpps", "--source-mac", "02:00:00:00:00:67"]);
    assert!(measurement(&forged_report, "received").abs() < 1e-9, "{forged_report}");
    assert!(measurement(&forged_report, "lost") >= f64::from(FRAMES), "{forged_report}");
    assert!(generator.testbed.can_ping("b", "a", V4), "the containers have their devices back");
}

#[test]
fn a_capture_is_replayed_with_its_original_timing() {
    let generator = Generator::new(Kind::Tap);
    let path = generator.testbed.directory().join("frames.pcap");
    let [from, to] = ["a", "b"].map(|port| generator.testbed.mac_and_ip(port, V4));
    // Each frame is a separate flow. Otherwise GRO could merge them after a scheduling delay, and
    // the generator would count one frame.
    let frames = [4097, 4098, 4099, 4100].map(|port| udp_frame(from, to, [port, 9], &[0x5a; 67]));
    pcap::write(&path, &frames);
    for speed in [0.5, 1.0, 4.0] {
        let report =
            generator.send(&["--replay", path.to_str().unwrap(), "--speed", &speed.to_string()]);
        assert!(measurement(&report, "lost").abs() < 0.5, "{report}");
        assert!(report.seconds >= 0.3 / speed, "{report}");
    }
}

#[test]
fn the_throughput_search_runs_on_in_memory_ports() {
    let _lock = TestLock::acquire();
    let report = perf_report(
        "search --engine memory --trial 20ms --sum 20ms --confirm 20ms --width 0.3 --json",
    );
    assert!(measurement(&report, "lower bound") > 0.0, "{report}");
}

#[test]
fn compare_writes_a_report_with_all_available_baselines() {
    let _lock = TestLock::acquire();
    let directory = tempfile::tempdir().unwrap();
    let report_dir = directory.path().to_str().unwrap();
    let benchmarks =
        "packets tcp services published egress parent lan trunk overlay hosts encrypted changes";
    perf(&format!("compare --quick --report {report_dir} {benchmarks}"));
    let report = Document::read(&directory.path().join("report.json")).unwrap();
    println!("figure: perf compare --quick without the pipeline takes {:.0} s", report.seconds);
    let subjects_in = |table: &str| {
        let figures = report.figures.iter().filter(|figure| figure.key.table.contains(table));
        Vec::from_iter(BTreeSet::from_iter(figures.map(|figure| &*figure.key.subject)))
    };
    let pps_subjects =
        ["Linux bridge", "Open vSwitch, afxdp", "Open vSwitch, system", "bare forwarder", HEDDLE];
    let mut subjects = subjects_in("small packets");
    subjects.retain(|subject| *subject != "VPP");
    let row_baselines = ["heddle, bridge", "nftables DNAT"];
    assert_eq!(subjects, [&pps_subjects[..], &row_baselines].concat(), "{report}");
    let mut missing = report.unavailable.iter().filter(|row| row.table.contains("small packets"));
    assert!(missing.all(|row| row.subject.starts_with("VPP")), "{report}");
    let heddle_variants = [HEDDLE, "heddle, TAP ports", "heddle, encrypted", "heddle, offload off"];
    let hosts = [&heddle_variants[..], &["kernel VXLAN", "kernel VXLAN, Docker's rules"]].concat();
    let has_netfilter = fs::exists("/proc/sys/net/bridge").unwrap();
    assert_eq!(subjects_in("across hosts"), hosts[..5 + usize::from(has_netfilter)], "{report}");
    // wireguard-go is listed only if it is installed.
    for table in ["encrypted overlay", "encrypted, with the wire's offloads"] {
        assert!(subjects_in(table).starts_with(&[HEDDLE, "kernel VXLAN"]), "{report}");
    }
    assert!(subjects_in("to the LAN").contains(&HEDDLE), "{report}");
    for table in ["between two LAN ports", "on a trunk"] {
        assert_eq!(subjects_in(table), ["Linux bridge", HEDDLE, "heddle, offload off"], "{report}");
    }
    let overlay_subjects = [HEDDLE, "heddle, offload off", "kernel VXLAN"];
    assert_eq!(subjects_in("LAN ports of two hosts"), overlay_subjects, "{report}");
    assert!(subjects_in("virtual IP").contains(&"nftables DNAT"), "{report}");
    let dnat_subjects =
        ["Linux bridge, nftables", HEDDLE, "heddle, TAP ports", "heddle, source route"];
    assert_eq!(subjects_in("published port"), dnat_subjects, "{report}");
    assert_eq!(subjects_in("to the outside"), dnat_subjects[..3], "{report}");
    assert!(report.figures.iter().all(|figure| !figure.values.is_empty()));
    let page = fs::read_to_string(directory.path().join("report.html")).unwrap();
    assert!(page.contains("bare forwarder") && page.contains("<svg"));
}

#[test]
#[ignore = "overloads two cores for seconds; the step benchmarks runs it"]
fn the_benchmarks_of_the_generator_and_the_search_run() {
    let _lock = TestLock::acquire();
    let mut arguments = "compare generators shaper loss-free --quick --json --rows".to_args();
    arguments.push("virtual IP");
    let report = perf_report(&arguments[..]);
    assert!(measurement(&report, "send rate") > 0.0, "{report}");
    for quantity in ["loss-free rate", "error of the loss-free rate"] {
        assert!(measurement(&report, quantity).is_finite(), "{report}");
    }
}

#[test]
#[ignore = "starts four engines; the step docker-slow runs it"]
fn every_workload_is_compared_with_dockers_own_drivers() {
    let _lock = TestLock::acquire();
    let report = perf_report(&["compare", "docker", "--quick", "--json"]);
    // Three routes with ten workloads, the virtual IP with three, and two drivers.
    assert_eq!(report.figures.len(), (3 * 10 + 3) * 2, "{report}");
    for figure in &report.figures {
        assert!(figure.disturbed.is_none() && figure.values[0] > 0.0, "{report}");
    }
    let targets_of = |prefix: &str| {
        let rows = report.figures.iter().filter(|figure| figure.key.workload.starts_with(prefix));
        Vec::from_iter(rows.filter_map(|figure| figure.target))
    };
    assert_eq!(targets_of("published port: "), [0.97; 10], "{report}");
    assert_eq!(targets_of("swarm: TCP"), [0.95; 3], "{report}");
}

#[test]
#[ignore = "starts four engines; the step docker-slow runs it"]
fn every_workload_is_compared_with_dockers_routing_mesh() {
    let _lock = TestLock::acquire();
    let report = perf_report(&["compare", "mesh", "--quick", "--json"]);
    // Two places of the task, three workloads, two drivers.
    assert_eq!(report.figures.len(), 2 * 3 * 2, "{report}");
    assert!(report.figures.iter().all(|figure| figure.values[0] > 0.0), "{report}");
    let has_ipvs = fs::exists("/proc/net/ip_vs").unwrap();
    for figure in report.figures.iter().filter(|figure| figure.key.subject != HEDDLE) {
        assert_eq!(figure.key.subject.contains("nftables for IPVS"), !has_ipvs, "{report}");
    }
}

#[test]
#[ignore = "starts three engines; the step docker-slow runs it"]
fn every_workload_is_compared_with_and_without_rules() {
    let _lock = TestLock::acquire();
    let report = perf_report(&["compare", "firewall", "--quick", "--json"]);
    // Eight workloads with three subjects, and two of HTTP with two.
    assert_eq!(report.figures.len(), 8 * 3 + 2 * 2, "{report}");
    assert!(report.figures.iter().all(|figure| figure.values[0] > 0.0), "{report}");
}

#[test]
fn the_pairs_option_compares_heddle_only_with_the_main_baseline() {
    let _lock = TestLock::acquire();
    let report = perf_report(&["compare", "egress", "--pairs", "6", "--seed", "67", "--json"]);
    let subjects: Vec<_> = report.figures.iter().map(|figure| &*figure.key.subject).collect();
    assert_eq!(subjects, [HEDDLE, "Linux bridge, nftables"].repeat(3), "{report}");
    assert!(report.figures.iter().all(|figure| figure.values.len() == 6), "{report}");
    assert!(report.to_string().contains("95 % CI"), "{report}");
    assert!(report.to_string().contains("random order: --seed 67\n"), "{report}");
}

#[test]
fn selected_application_benchmarks_are_compared_with_the_kernel_and_charted() {
    let _lock = TestLock::acquire();
    let directory = tempfile::tempdir().unwrap();
    let workloads =
        ["one host: HTTP, new", "overlay: busy, one Redis", "encrypted: 1 MB files, offloads on"];
    let mut arguments = vec!["compare", "apps", "--pairs", "6", "--json"];
    arguments.extend(["--report", directory.path().to_str().unwrap()]);
    arguments.extend(workloads.iter().flat_map(|row| ["--rows", row]));
    let report = perf_report(&arguments[..]);
    // Three measurements per row: heddle's, the kernel's, and the idle CPU use of that row's
    // topology.
    assert_eq!(report.figures.len(), 3 * workloads.len(), "{report}");
    for (figures, row) in report.figures.chunks(3).zip(workloads) {
        for figure in &figures[..2] {
            assert!(figure.key.workload.starts_with(row) && figure.disturbed.is_none(), "{report}");
            assert!(figure.values.len() == 6 && figure.spread().unwrap().low > 0.0, "{report}");
        }
        assert_eq!(figures[2].key.quantity, "idle CPU", "{report}");
    }
    let chart = perf(&format!("chart {}/report.json", directory.path().display()));
    assert_eq!(chart.matches("<circle").count(), workloads.len(), "{chart}");
}

#[test]
fn perf_limits_reports_measurements_with_their_targets() {
    let _lock = TestLock::acquire();
    let report = perf_report(&["limits", "--quick", "--json"]);
    let target_of = |workload: &str| {
        let figure = report.figures.iter().find(|figure| figure.key.workload == workload);
        figure.unwrap_or_else(|| panic!("no {workload}: {report}")).target
    };
    assert_eq!(target_of("af_xdp, ingress 50 Mbit/s"), Some(37.5));
    assert_eq!(target_of("DNS queries, limited to 20 kpps"), Some(25.0));
    assert_eq!(target_of("DNS queries, unlimited"), None);
    assert!(report.figures.iter().flat_map(|figure| &figure.values).all(|value| value.is_finite()));
}

#[test]
fn perf_deadlines_reports_measurements_with_their_targets() {
    let _lock = TestLock::acquire();
    let report = perf_report(&["deadlines", "control", "--quick", "--json"]);
    let targets: Vec<_> = report.figures.iter().map(|figure| figure.target).collect();
    assert_eq!(targets, [10.0, 500.0, 100.0].map(Some), "{report}");
    assert!(report.figures.iter().all(|figure| figure.values[0] > 0.0), "{report}");
}
