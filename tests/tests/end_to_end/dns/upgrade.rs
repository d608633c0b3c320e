//! DNS across upgrades and restarts.

use super::*;

const UPSTREAM: &str = "127.0.0.1:5353";

#[test]
fn no_query_is_lost_in_an_upgrade() {
    let mut testbed = Testbed::start(Plan::pair(""));
    let old_sockets = testbed.netns("a").proc_net("tcp");
    let expected = Some(testbed.address("b", V4).to_string());
    let gateway = SocketAddr::new(testbed.plan().gateway(1, V4), 53);
    let clients = [EMBEDDED_DNS, gateway].map(|server| {
        let netns = testbed.netns("a").reopen();
        Repeater::start(move || resolve_udp(&netns, server, "b.").map_err(|error| error.kind()))
    });
    for _ in 0..3 {
        testbed.upgrade(&[]).unwrap();
    }
    for results in clients.map(Repeater::stop) {
        assert!(!results.is_empty());
        assert_eq!(results.iter().find(|result| **result != Ok(expected.clone())), None);
    }
    let local_addresses = |table: &str| {
        Vec::from_iter(table.lines().map(|line| line.split_whitespace().nth(1).unwrap().to_owned()))
    };
    let new_sockets = testbed.netns("a").proc_net("tcp");
    assert_eq!(local_addresses(&new_sockets), local_addresses(&old_sockets));
}

#[test]
fn the_new_process_forwards_a_query_that_the_old_one_has_not_answered() {
    let mut testbed =
        Testbed::start(Plan::pair(&format!("dns = {{ upstreams = [\"{UPSTREAM}\"] }}")));
    let upstream = testbed.host().udp_receiver(UPSTREAM, TIMEOUT);
    let client = testbed.netns("a").connect_udp(EMBEDDED_DNS, QUERY_TIMEOUT);
    client.send(&query(QUERY_NAME)).unwrap();
    upstream.recv(&mut [0; 512]).unwrap();
    testbed.upgrade(&[]).unwrap();
    let address = Ipv4Addr::new(192, 0, 2, 67);
    serve_udp(upstream, move |query, _| Some(dns_response(query, Ok(address))));
    let mut response = [0; 512];
    let length = client.recv(&mut response).unwrap();
    assert_eq!(first_address(&response[..length]), Some(address.to_string()));
}

/// The DNS thread opens its listeners in rounds of 32.
#[test]
fn every_container_has_dns_when_heddle_is_ready() {
    let names = Vec::from_iter((0..37).map(|number| format!("c{number}")));
    let mut testbed = Testbed::prepare(Plan::new().network("web", "").with_ports(&names));
    testbed.launch();
    let expected = Some(testbed.address("c0", V4).to_string());
    for name in &names {
        assert_eq!(resolve_udp(testbed.netns(name), EMBEDDED_DNS, "c0.").unwrap(), expected);
    }
}
