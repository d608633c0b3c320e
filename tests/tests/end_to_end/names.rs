//! DNS with real clients: `dig` over UDP and TCP at the gateways and at 127.0.0.11, and glibc's
//! resolver. heddle forwards unknown names to an upstream on the host.

use std::net::Shutdown;

use hickory_proto::op::{Message, ResponseCode};
use hickory_proto::rr::rdata::{A, SOA, TXT};
use hickory_proto::rr::{Name, RData, Record};
use protocols::dns::framed;
use tests::prelude::*;

use super::dns::{query, read_framed, wait_until_served};

const UPSTREAM: &str = "127.0.0.1:5353";
const CLOSED_UPSTREAM: &str = "127.0.0.1:5354";

fn start() -> Testbed {
    let dns = format!("dns = {{ upstreams = [\"{CLOSED_UPSTREAM}\", \"{UPSTREAM}\"] }}");
    let plan = Plan::new().network("web", &dns).port("a", "").port("b", "aliases = [\"db\"]");
    let testbed = Testbed::start(plan.network("shut", "internal = true").port("c", ""));
    wait_until_served(&testbed, 3);
    testbed
}

/// Runs `dig` in a port's container, and returns its output lines, sorted.
fn dig(testbed: &Testbed, port: &str, arguments: &str) -> Vec<String> {
    let output = testbed.netns(port).exec(&format!("dig +tries=1 +time=5 {arguments}"));
    let mut lines: Vec<String> = output.lines().map(str::to_owned).collect();
    lines.sort();
    lines
}

/// The `dig` options for each server address and transport in the first network.
fn resolver_options() -> Vec<String> {
    let [ipv4, ipv6] = Plan::addresses_of(1, 1);
    let options_for = |server| ["+notcp", "+tcp"].map(|transport| format!("@{server} {transport}"));
    [ipv4, ipv6, ip("127.0.0.11")].map(options_for).concat()
}

/// Starts a name server on the host, and returns its count of UDP queries.
/// The first label selects the response: `none` is NXDOMAIN,
/// `long` is truncated over UDP, `old` rejects EDNS, `slow` is delayed, and any other gets an
/// address.
fn start_upstream(testbed: &Testbed) -> Arc<AtomicUsize> {
    let queries = Arc::new(AtomicUsize::new(0));
    let query_count = Arc::clone(&queries);
    serve_udp(testbed.host().bind_udp(UPSTREAM), move |query, _| {
        query_count.fetch_add(1, Ordering::Relaxed);
        Some(upstream_reply(query, false))
    });
    serve_tcp(testbed.host().listen(UPSTREAM), |mut stream, _| {
        let query = read_framed(&mut stream)?;
        stream.write_all(&framed(&upstream_reply(&query, true)))
    });
    queries
}

fn upstream_reply(query_bytes: &[u8], is_stream: bool) -> Vec<u8> {
    let request = Message::from_vec(query_bytes).unwrap();
    let mut response = request.clone().into_response();
    response.edns = request.edns;
    let name = response.queries[0].name.clone();
    let lowercase_name = name.to_ascii().to_lowercase();
    if lowercase_name.starts_with("slow") {
        thread::sleep(Duration::from_millis(100));
    }
    match lowercase_name.split('.').next() {
        Some("none") => {
            response.metadata.response_code = ResponseCode::NXDomain;
            let zone = Name::from_ascii("example.").unwrap();
            let soa = SOA::new(zone.clone(), zone.clone(), 1, 1, 1, 1, 60);
            response.add_authority(Record::from_rdata(zone, 60, RData::SOA(soa)));
        }
        Some("old") if response.edns.is_some() => {
            (response.metadata.response_code, response.edns) = (ResponseCode::FormErr, None);
        }
        Some("long") if !is_stream => response.metadata.truncation = true,
        Some("long") => {
            for number in 0..67 {
                let text = TXT::try_from(format!("{number:0>200}")).unwrap();
                response.add_answer(Record::from_rdata(name.clone(), 60, RData::TXT(text)));
            }
        }
        _ => {
            response.add_answer(Record::from_rdata(name, 60, RData::A(A([192, 0, 2, 80].into()))));
        }
    }
    response.to_vec().unwrap()
}

#[test]
fn endpoint_names_resolve_only_within_their_network() {
    let testbed = start();
    let [ipv4, ipv6] = Family::BOTH.map(|family| testbed.address("b", family).to_string());
    for options in resolver_options() {
        let lookup = |question: &str| dig(&testbed, "a", &format!("+short {options} {question}"));
        assert_eq!(lookup("DB"), [&*ipv4], "{options}");
        assert_eq!(lookup("b.web AAAA"), [&*ipv6], "{options}");
        assert_eq!(lookup(&format!("-x {ipv6}")), ["b.web."], "{options}");
        let response = dig(&testbed, "a", &format!("{options} b MX")).concat();
        assert_contains_all(&response, &["status: NOERROR", "SOA"]);
    }
    // Container `c` is in a separate, internal network, so it cannot resolve `db_record`, and its
    // query is not forwarded upstream.
    assert_contains(&dig(&testbed, "c", "@127.0.0.11 db").concat(), "status: NXDOMAIN");
    assert_eq!(dig(&testbed, "c", "+short @127.0.0.11 c").len(), 1);

    let dns = testbed.show("dns");
    assert!(dns["questions"]["own"].as_u64().unwrap() >= 26, "{dns:#}");
    let db_record = json!({ "network": "web", "name": "db", "addresses": [ipv4, ipv6] });
    assert!(dns["names"].as_array().unwrap().contains(&db_record), "{dns:#}");
}

#[test]
fn queries_for_external_names_are_forwarded_upstream_and_cached() {
    let testbed = start();
    let query_count = start_upstream(&testbed);
    for options in resolver_options() {
        let lookup = |question: &str| dig(&testbed, "a", &format!("+short {options} {question}"));
        assert_eq!(lookup("www.example"), ["192.0.2.80"], "{options}");
        assert_eq!(lookup("long.example TXT").len(), 67, "{options}");
        let response = dig(&testbed, "a", &format!("{options} none.example")).concat();
        assert_contains(&response, "status: NXDOMAIN");
    }
    let upstream_queries = query_count.load(Ordering::Relaxed);
    assert_eq!(upstream_queries, 3, "repeated queries are answered from the cache");
    assert_eq!(dig(&testbed, "a", "+short @127.0.0.11 old.example"), ["192.0.2.80"]);
}

/// A client that shuts down its sending side after a query still gets the response, and then a FIN.
/// A connection that has timed out gets no FIN.
#[test]
fn half_closed_connections_are_answered() {
    let testbed = start();
    start_upstream(&testbed);
    let request = framed(&query("slow.example."));
    for server in ["127.0.0.11".to_owned(), testbed.plan().gateway(1, V4).to_string()] {
        let mut stream = echo::connect(testbed.netns("a"), (&server, 53)).unwrap();
        stream.write_all(&request).unwrap();
        stream.shutdown(Shutdown::Write).unwrap();
        let mut bytes = Vec::new();
        stream.read_to_end(&mut bytes).unwrap();
        let response = Message::from_vec(bytes.get(2..).unwrap_or_default()).unwrap();
        assert_eq!(response.answers.len(), 1, "{server}: {response}");
    }
}

/// A directory whose files `ip netns exec` mounts over those in `/etc`. It is removed on drop.
struct EtcOverride(PathBuf);

impl Drop for EtcOverride {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.0);
    }
}

#[test]
fn glibc_resolves_endpoint_names() {
    let testbed = start();
    let netns = testbed.container("a").netns_name();
    let etc_dir = EtcOverride(PathBuf::from("/etc/netns").join(netns));
    fs::create_dir_all(&etc_dir.0).unwrap();
    fs::write(etc_dir.0.join("resolv.conf"), "nameserver 127.0.0.11\noptions ndots:0\n").unwrap();
    let getent =
        |words: &str| testbed.host().exec(&format!("ip netns exec {netns} getent {words}"));
    let [ipv4, ipv6] = Family::BOTH.map(|family| testbed.address("b", family).to_string());
    assert!(getent("ahostsv4 db").starts_with(&ipv4));
    assert!(getent("ahostsv6 db").starts_with(&ipv6));
    assert!(getent(&format!("hosts {ipv4}")).ends_with("b.web\n"));
}

#[test]
fn the_dns_listener_of_a_deleted_container_is_closed() {
    let mut testbed = start();
    testbed.remove_container("b");

    wait_until_served(&testbed, 2);
    testbed.create_containers();
    testbed.wait_until_running();
    wait_until_served(&testbed, 3);
    assert_eq!(dig(&testbed, "b", "+short @127.0.0.11 a.web").len(), 1);
}
