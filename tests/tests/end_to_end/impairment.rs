//! The packet generator, the search and the RFC 2544 report, on devices with known behaviour
//! between two veths.

use perf::document::{Document, Figure};
use tests::impairment::Bench;
use tests::prelude::*;

const CARDS: &str = "--to t0 --from t1";

/// The options of a search that takes few, short trials.
const BRIEFLY: &str = "--trial 100ms --sum 100ms --width 0.2";

fn check(check: impl FnOnce(&Bench<'_, Container>)) {
    let cables = Cables::new(1);
    check(&Bench {
        shell: &|script| cables.tester.sh(script),
        command: format!("{} gen {CARDS}", heddle().display()),
        directory: cables.lab.directory().display().to_string(),
        rate: 10_000,
        device: &cables.device,
        ports: ["d0", "d1"],
    });
}

fn command(arguments: &str) -> Command {
    let mut command = Command::new(heddle());
    command.arg("perf").args(arguments.split(' ')).args(CARDS.split(' '));
    command
}

fn report(cables: &Cables, arguments: &str) -> Document {
    serde_json::from_str(&cables.tester.stdout(command(arguments).arg("--json"))).unwrap()
}

/// Sends SIGINT during the first trials through a bridge, and expects a failure. Returns standard
/// output and standard error.
fn interrupt(arguments: &str) -> [String; 2] {
    let cables = Cables::bridged(1);
    let child =
        cables.tester.spawn(command(arguments).stdout(Stdio::piped()).stderr(Stdio::piped()));
    wait_until("the trials", || DeviceCounters::of(&cables.device, "d0").rx_packets > 67);
    send_signal(child.id(), Signal::INT);
    let Output { status, stdout, stderr } = child.wait_with_output().unwrap();
    assert_eq!(status.code(), Some(1));
    [stdout, stderr].map(|bytes| String::from_utf8(bytes).unwrap())
}

fn figures<'a>(report: &'a Document, quantity: &'a str) -> impl Iterator<Item = &'a Figure> {
    report.figures.iter().filter(move |figure| figure.key.quantity == quantity)
}

fn values(report: &Document, quantity: &str) -> Vec<f64> {
    figures(report, quantity).map(|figure| figure.values[0]).collect()
}

#[test]
fn loss_duplicates_damage_and_foreign_traffic_are_counted_exactly() {
    check(|bench| bench.check_mixed_faults());
}

#[test]
fn reordering_by_10000_frames_is_counted_exactly() {
    check(|bench| bench.check_reordering());
}

#[test]
fn a_shapers_drops_are_counted_exactly() {
    check(|bench| bench.check_shaper());
}

#[test]
fn delayed_frames_are_received_or_late() {
    check(|bench| bench.check_delay());
    check(|bench| bench.check_late_frames());
}

#[test]
fn an_interrupted_run_loses_nothing() {
    check(|bench| bench.check_interruption());
}

#[test]
fn frames_through_a_router_with_nat_are_counted_exactly() {
    check(|bench| bench.check_nat_router());
}

#[test]
fn answers_and_connections_pass_a_stateful_firewall_with_nat() {
    check(|bench| bench.check_answers_through_nat());
    check(|bench| bench.check_connections());
}

#[test]
fn routes_through_next_hops_and_a_replayed_conversation_lose_nothing() {
    check(|bench| bench.check_next_hops());
    check(|bench| bench.check_conversation());
}

/// The queue holds every frame of the search, so no trial loses any. A busy machine can only lower
/// the result.
#[test]
fn a_shapers_queue_does_not_raise_the_result_of_the_search() {
    let cables = Cables::bridged(1);
    cables.device.exec("tc qdisc add dev d1 root tbf rate 10mbit burst 2000 limit 5000000");
    let report = report(
        &cables,
        &format!(
            "search {BRIEFLY} --confirm 500ms --loss 0 --size 1000 --from-rate 800pps --to-rate 1700pps"
        ),
    );
    assert_eq!(report.figures[0].key.quantity, "rate of a short trial", "{report}");
    assert!(report.figures[0].values[0] * 1e6 < 1_250.0 * 1.02, "{report}");
    assert_eq!(values(&report, "exceed ratio"), [50.0]);
}

/// Most short trials fall between two drops, but each confirming one has more than 499 frames.
#[test]
fn a_device_with_rare_loss_has_no_loss_free_rate() {
    let cables = Cables::bridged(1);
    cables.device.nft(
        "table netdev rare { chain drops {
            type filter hook ingress device d0 priority 0; ip protocol udp numgen inc mod 499 == 498 drop
        }; }",
    );
    let report = report(
        &cables,
        "search --trial 20ms --sum 100ms --width 0.2 --confirm 600ms --loss 0 --to-rate 1100pps",
    );
    assert_eq!(values(&report, "rate of a short trial"), [0.0], "{report}");
}

#[test]
fn a_rate_that_the_tester_cannot_reach_is_not_charged_to_the_device() {
    let report = report(
        &Cables::bridged(1),
        &format!(
            "search {BRIEFLY} --confirm 100ms --loss 0.005 --loss 0 --from-rate 90Mpps --to-rate 100Mpps"
        ),
    );
    assert_eq!(values(&report, "tester's limit"), [90.0; 3], "{report}");
    assert!(values(&report, "upper bound").is_empty(), "{report}");
}

#[test]
fn an_interrupted_search_or_report_says_so() {
    let [stdout, stderr] = interrupt("search --to-rate 2kpps");
    assert!(stdout.is_empty() && stderr.contains("interrupted"), "{stdout}{stderr}");
    let [stdout, stderr] = interrupt("rfc2544 --to-rate 2kpps");
    assert!(
        stdout.contains("was interrupted") && stderr.contains("incomplete"),
        "{stdout}{stderr}"
    );
}

/// The bridge drops every frame of 1,518 bytes with FCS, and no other.
#[test]
fn the_report_of_rfc_2544_has_sizes_with_fcs_and_three_forms() {
    let cables = Cables::bridged(1);
    cables.device.nft(
        "table netdev large { chain drops {
            type filter hook ingress device d0 priority 0; ip length 1500 drop
        }; }",
    );
    let directory = cables.lab.directory().join("report");
    let text = cables.tester.stdout(&mut command(&format!(
        "rfc2544 --frame-sizes 64,1518 --trial 20ms --link-speed 10Mbps --to-rate 1kpps \
         --from-rate 700pps --width 0.2 --report {}",
        directory.display()
    )));
    assert_contains_all(&text, &["include the FCS", "Trials last 20ms", "missing: 128, 256"]);
    let report = Document::read(&directory.join("report.json")).unwrap();
    let line_rates = values(&report, "line rate").into_iter().map(f64::floor);
    assert!(line_rates.eq([14_880.0, 812.0]), "{text}");
    let losses = |size: &'static str| {
        let of_size =
            figures(&report, "lost").filter(|figure| figure.key.workload.starts_with(size));
        Vec::from_iter(of_size.map(|figure| figure.values[0]))
    };
    assert_eq!((losses("64 "), losses("1518 ")), (vec![0.0; 2], vec![100.0; 10]), "{text}");
    assert_eq!(values(&report, "rate of a short trial")[1..], [0.0], "{text}");
    assert_contains(&fs::read_to_string(directory.join("report.html")).unwrap(), "<polyline");
}

/// A busy machine can make the verdict inconclusive, which has the same status.
#[test]
fn a_missed_threshold_gives_status_1_and_a_whole_report() {
    let cables = Cables::bridged(1);
    let status = |threshold: &str| {
        let output = cables.tester.output(&mut command(&format!(
            "rfc2544 --frame-sizes 512 --trial 20ms --from-rate 700pps --to-rate 1kpps --width 0.2 \
             --title Acceptance --device bridge {threshold}"
        )));
        (output.status.code(), String::from_utf8(output.stdout).unwrap())
    };
    let (code, text) = status("--max-latency 1us");
    assert_eq!(code, Some(1));
    assert_contains_all(
        &text,
        &["Acceptance\nDevice: bridge\n", "at most 1µs", ": latency", "Departures"],
    );
    assert_eq!(status("--min-throughput 64:50%"), (Some(2), String::new()));
}
