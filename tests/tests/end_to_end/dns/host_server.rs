//! A name server that the host runs at a gateway's address.

use super::resolv_conf::Host;
use super::*;

const HOST_ANSWER: Ipv4Addr = Ipv4Addr::new(203, 0, 113, 7);
const SYSTEM_ANSWER: Ipv4Addr = Ipv4Addr::new(203, 0, 113, 8);
const NETWORK_ANSWER: Ipv4Addr = Ipv4Addr::new(203, 0, 113, 9);

/// Runs a name server that gives one result for every name, until it is dropped.
fn start_server(socket: UdpSocket, result: Result<Ipv4Addr, ResponseCode>) -> Repeater<()> {
    socket.set_read_timeout(Some(Duration::from_millis(50))).unwrap();
    Repeater::start(move || {
        let mut bytes = [0; 512];
        if let Ok((length, client)) = socket.recv_from(&mut bytes) {
            socket.send_to(&dns_response(&bytes[..length], result), client).unwrap();
        }
    })
}

/// Starts a host whose `resolv.conf` names a DNS server in the container `resolver`, so that port
/// 53 stays free on the host. The container `a` is in the first network.
fn start(plan: Plan) -> (Host, Repeater<()>) {
    let plan = plan.network("resolvers", "").port("resolver", "");
    let address = plan.address("resolver", V4);
    let host = Host::start_with(plan, &format!("nameserver {address}\n"));
    let system_server =
        start_server(host.testbed.netns("resolver").bind_udp((address, 53)), Ok(SYSTEM_ANSWER));
    wait_for_answer(&host.testbed, Some(SYSTEM_ANSWER));
    (host, system_server)
}

fn gateway(network: u8) -> SocketAddr {
    SocketAddr::new(Plan::address_of(network, 1, V4), 53)
}

/// The answer to a client, which must be the same over UDP and TCP.
#[track_caller]
fn lookup(testbed: &Testbed, client: &str, server: SocketAddr, name: &str) -> Option<Ipv4Addr> {
    let netns = testbed.netns(client);
    let answer = resolve_udp(netns, server, name).unwrap();
    assert_eq!(resolve_tcp(&mut connect(netns, server), name).unwrap(), answer);
    answer.map(|address| address.parse().unwrap())
}

#[track_caller]
fn wait_for_answer(testbed: &Testbed, expected: Option<Ipv4Addr>) {
    let expected_ip = expected.map(|address| address.to_string());
    let is_expected = || {
        resolve_udp(testbed.netns("a"), gateway(1), QUERY_NAME).is_ok_and(|ip| ip == expected_ip)
    };
    wait_until(&format!("the gateway answers {expected:?}"), is_expected);
    assert_eq!(lookup(testbed, "a", gateway(1), QUERY_NAME), expected);
}

#[test]
fn a_host_server_at_the_gateway_address_is_used_as_upstream() {
    let (host, _system_server) = start(Plan::pair("").network("other", "").port("c", ""));
    let testbed = &host.testbed;
    for family in Family::BOTH {
        let address = SocketAddr::new(testbed.plan().gateway(1, family), 53).to_string();
        let server = start_server(host.bind(&address), Ok(HOST_ANSWER));
        wait_for_answer(testbed, Some(HOST_ANSWER));
        assert_eq!(lookup(testbed, "a", gateway(1), "b."), Some(Ipv4Addr::new(10, 200, 1, 3)));
        assert_eq!(lookup(testbed, "a", EMBEDDED_DNS, QUERY_NAME), Some(SYSTEM_ANSWER));
        assert_eq!(lookup(testbed, "c", gateway(2), QUERY_NAME), Some(SYSTEM_ANSWER));
        drop(server);
        wait_for_answer(testbed, Some(SYSTEM_ANSWER));
    }
    let _refusing_server =
        start_server(host.bind(&gateway(1).to_string()), Err(ResponseCode::Refused));
    wait_for_answer(testbed, None);
}

#[test]
fn a_host_dns_server_on_the_wildcard_address_is_used_unless_the_network_has_upstreams() {
    let plan = Plan::pair("").network("own", "dns = { upstreams = [\"127.0.0.1:5353\"] }");
    let (host, _system_server) =
        start(plan.port("c", "").network("closed", "internal = true").port("d", ""));
    let testbed = &host.testbed;
    let _upstream = start_server(host.bind("127.0.0.1:5353"), Ok(NETWORK_ANSWER));
    for address in ["0.0.0.0:53", "[::]:53"] {
        let server = start_server(host.bind(address), Ok(HOST_ANSWER));
        wait_for_answer(testbed, Some(HOST_ANSWER));
        assert_eq!(lookup(testbed, "c", gateway(2), QUERY_NAME), Some(NETWORK_ANSWER));
        assert_eq!(lookup(testbed, "d", gateway(3), QUERY_NAME), None);
        drop(server);
        let _refusing_server = start_server(host.bind(address), Err(ResponseCode::Refused));
        assert_eq!(lookup(testbed, "a", gateway(1), QUERY_NAME), Some(SYSTEM_ANSWER));
    }
}

#[test]
fn a_published_port_53_is_not_used_as_upstream() {
    let (host, _system_server) = start(Plan::pair("").network("other", "").port("c", ""));
    let testbed = &host.testbed;
    let backend = testbed.address("b", V4);
    let _backend = start_server(testbed.netns("b").bind_udp((backend, 53)), Ok(NETWORK_ANSWER));
    let ports = json!([{ "target": 53, "protocol": "udp", "published": "10.200.2.1:53" }]);
    let backends = json!([{ "address": backend }]);
    let service = json!({ "name": "dns", "network": "web", "ports": ports, "backends": backends });
    testbed.create("services", &service).unwrap();
    // Acts as a barrier: once heddle has discovered this server, it has also seen the published
    // port's socket.
    let _server = start_server(host.bind(&gateway(1).to_string()), Ok(HOST_ANSWER));
    wait_for_answer(testbed, Some(HOST_ANSWER));
    let host_answer = resolve_udp(testbed.host().netns(), gateway(2), QUERY_NAME).unwrap();
    assert_eq!(host_answer, Some(NETWORK_ANSWER.to_string()));
    assert_eq!(lookup(testbed, "c", gateway(2), QUERY_NAME), Some(SYSTEM_ANSWER));
}
