//! The connection log.

use switch::access::log::{Connection, Verdict};
use tests::prelude::*;

pub(super) fn parse_entries(text: &str) -> Vec<Connection> {
    text.lines().map(|line| serde_json::from_str(line).expect(line)).collect()
}

pub(super) fn recent(testbed: &Testbed, filter: &str) -> Vec<Connection> {
    parse_entries(&testbed.run(&format!("observe --recent --json {filter}")))
}

/// The sum of the series of a metric that have `label`.
pub(super) fn metric(testbed: &Testbed, name: &str, label: &str) -> u64 {
    let text = crate::metrics::scrape(testbed.host().netns()).unwrap();
    let series = text.lines().filter(|line| line.starts_with(name) && line.contains(label));
    series.map(|line| line.rsplit(' ').next().unwrap().parse::<u64>().unwrap()).sum()
}

#[test]
fn an_observation_counts_the_bytes_of_offloaded_connections() {
    const LENGTH: u64 = 8 << 20;
    let testbed = Testbed::start(
        Plan::pair("").host("offload = \"auto\"").with_all_ports_as(Kind::VethPacket),
    );
    let server = (Plan::address_of(1, 3, V4), ECHO_PORT);
    serve(testbed.container("b"), ECHO_PORT, 0);
    let mut older = testbed.wait_until_offloaded(open(testbed.container("a"), server));
    assert_eq!(recent(&testbed, ""), []);

    let path = testbed.directory().join("observed");
    let observer =
        KillOnDrop(testbed.host().spawn_logged(&mut testbed.command("observe b"), &path));
    wait_until("the observation begins", || fs::read_to_string(&path).unwrap().contains("VERDICT"));
    round_trip(&mut older);
    // The log is ordered by start times in milliseconds, which must differ.
    thread::sleep(Duration::from_millis(20));
    let stream = testbed.wait_until_offloaded(open(testbed.container("a"), server));
    let sources = [&older, &stream].map(|stream| stream.local_addr().ok());
    send_verified(&stream, &stream, LENGTH.try_into().unwrap());
    drop(stream);

    let expected = vec![(sources[0], true), (sources[1], false)];
    wait_for_eq("only the second connection has ended", &expected, || {
        let entries = recent(&testbed, "--port 7001");
        Vec::from_iter(entries.iter().map(|entry| (entry.source, entry.is_open)))
    });
    wait_until("its bytes are printed", || fs::read_to_string(&path).unwrap().contains(" MB"));
    let entries = recent(&testbed, "--port 7001");
    let entry = &entries[1];
    assert_eq!([&entry.relation.from.name, &entry.relation.to.name], ["a", "b"]);
    for bytes in [entry.request_bytes, entry.reply_bytes] {
        assert!((LENGTH..LENGTH * 5 / 4).contains(&bytes), "{entry:?}");
    }
    assert_eq!(metric(&testbed, "heddle_observed_connections_total", "allowed"), 2);
    assert_ne!(metric(&testbed, "heddle_acl_flows{", "state=\"open\""), 0);

    drop(observer);
    wait_until("new connections bypass the workers again", || {
        let old_packets = testbed.handled_packets();
        open(testbed.container("a"), server);
        testbed.handled_packets() == old_packets
    });
}

#[test]
fn an_audit_reports_what_enforcement_denies() {
    let rules = "acl = \"deny tcp from a port 7001; allow any\"\nacl_audit = true";
    let plan = |rules: &str| Plan::new().network("web", "").port("a", "").port("b", rules);
    let mut testbed = Testbed::start(plan(rules));
    let server = (Plan::address_of(1, 3, V4), ECHO_PORT);
    serve(testbed.container("b"), ECHO_PORT, 0);
    let mut stream = open(testbed.container("a"), server);
    round_trip(&mut stream);
    assert_contains(&testbed.run("show rules"), "only audited");

    testbed.reload(plan(&rules.replace("true", "false")));
    stream.write_all(b"?").unwrap();
    stream.set_read_timeout(Some(Duration::from_millis(300))).unwrap();
    stream.read(&mut [0]).unwrap_err();
    let expected = [Verdict::WouldDeny, Verdict::Denied]
        .map(|verdict| (verdict, "deny tcp from a port 7001".to_owned()));
    wait_for_eq("the verdicts", &expected.to_vec(), || {
        let entries = recent(&testbed, "--denied").into_iter();
        entries
            .map(|entry| (entry.relation.verdict, entry.relation.rule.clone().unwrap()))
            .collect()
    });
}

#[test]
fn each_denied_flow_of_a_scan_is_logged_or_counted_as_missed() {
    let testbed = Testbed::start(
        Plan::new().network("web", "").port("a", "acl = \"deny any to any\"").port("b", ""),
    );
    let missed = || metric(&testbed, "heddle_observed_missed_total", "");
    // Without pauses, a worker's bursts overflow the log's queue on any machine.
    wait_until("the log misses a flow", || {
        let socket = testbed.container("a").bind_udp("0.0.0.0:0");
        for port in 1..=60_000 {
            socket.send_to(b"?", (Plan::address_of(1, 3, V4), port)).unwrap();
        }
        missed() > 0
    });
    wait_until("the counters add up", || {
        metric(&testbed, "heddle_observed_connections_total", "denied") + missed()
            == testbed.drops("denied")
    });
}
