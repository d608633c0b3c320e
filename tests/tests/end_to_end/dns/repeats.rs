//! Queries that a client repeats at the gateway, which workers answer.

use super::*;

const UPSTREAM: &str = "127.0.0.1:5353";
const EXTERNAL_ADDRESS: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 67);

/// Starts heddle, and an upstream whose records have this TTL.
fn start(ttl: u32) -> Testbed {
    let testbed = Testbed::start(Plan::pair(&format!("dns = {{ upstreams = [\"{UPSTREAM}\"] }}")));
    serve_udp(testbed.host().bind_udp(UPSTREAM), move |query, _| {
        let mut response = Message::from_vec(&dns_response(query, Ok(EXTERNAL_ADDRESS))).unwrap();
        response.answers[0].ttl = ttl;
        response.to_vec().ok()
    });
    testbed
}

fn gateway(testbed: &Testbed, family: Family) -> SocketAddr {
    SocketAddr::new(testbed.plan().gateway(1, family), 53)
}

/// The results of 67 lookups of a name, without duplicates.
fn resolve_often(netns: &Netns, server: SocketAddr, name: &str) -> Vec<Option<String>> {
    let mut results = Vec::from_iter((0..67).map(|_| resolve_udp(netns, server, name).unwrap()));
    results.sort();
    results.dedup();
    results
}

#[test]
fn repeated_queries_bypass_the_host_stack_and_are_counted() {
    let testbed = start(3600);
    let punted = || testbed.show("counters")["ports"]["a"]["punted"].as_u64().unwrap();
    let names = [("b.", testbed.address("b", V4)), (QUERY_NAME, EXTERNAL_ADDRESS.into())];
    let mut rounds = [0; 2];
    for (index, (name, address)) in names.into_iter().enumerate() {
        for family in Family::BOTH {
            wait_for_eq("a round without punts", &0, || {
                let old_count = punted();
                let results = resolve_often(testbed.netns("a"), gateway(&testbed, family), name);
                assert_eq!(results, [Some(address.to_string())]);
                rounds[index] += 1;
                punted() - old_count
            });
        }
    }
    let [own, external] = rounds.map(|count| 67 * count);
    wait_for_eq("the counters", &json!([own + external, own, external - 1]), || {
        let counters = &testbed.show("dns")["questions"];
        json!([counters["received"], counters["own"], counters["cached"]])
    });
}

#[test]
fn a_change_applies_to_the_next_query() {
    let testbed = start(3600);
    let network = testbed.port("a").network;
    let client = testbed.add_endpoint(&network, "client", json!({ "kind": "veth" }));
    let resolve = |name| resolve_often(client.netns(), gateway(&testbed, V4), name);
    let external = [Some(EXTERNAL_ADDRESS.to_string())];

    let _server = testbed.add_endpoint(&network, "server", json!({ "kind": "veth" }));
    assert_ne!(resolve("server."), external);
    testbed.remove("endpoints", "server").unwrap();
    assert_eq!(resolve("server."), external);

    let rules = json!({ "acl": ["allow tcp to domain:example.org"] });
    testbed.update("endpoints", "client", &rules).unwrap();
    assert_eq!(resolve("server."), [None]);
}

#[test]
fn the_ttl_of_a_repeated_response_counts_down() {
    let testbed = start(3600);
    let socket = testbed.netns("a").connect_udp(gateway(&testbed, V4), QUERY_TIMEOUT);
    wait_for_eq("a lower TTL", &true, || {
        socket.send(&query(QUERY_NAME)).unwrap();
        let mut bytes = [0; 512];
        let length = socket.recv(&mut bytes).unwrap();
        Message::from_vec(&bytes[..length]).unwrap().answers[0].ttl < 3600
    });
}

#[test]
fn the_addresses_of_an_alias_are_shuffled_for_every_query() {
    let alias = "aliases = [\"both\"]";
    let testbed = Testbed::start(Plan::new().network("web", "").port("a", alias).port("b", alias));
    // The first round includes the changes of the start.
    for _ in 0..3 {
        assert_eq!(resolve_often(testbed.netns("a"), gateway(&testbed, V4), "both.").len(), 2);
    }
}
