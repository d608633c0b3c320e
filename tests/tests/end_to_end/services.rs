//! Services at virtual IP addresses, with real connections: one client, and a backend on either
//! host.

use perf::lab::overlay::Plan;
use tests::prelude::*;

/// The service's port and the backends' port.
const PORTS: [u16; 2] = [80, 8000];

/// The client and the first backend on one host, the second backend on the other.
fn plan() -> Plan {
    overlay_hosts(&[2, 1])
}

/// The TOML of the service. Each backend is given as (container index, weight).
fn service(backends: &[(usize, u16)]) -> String {
    let backends = Vec::from_iter(backends.iter().flat_map(|&(member, weight)| {
        let addrs = plan().addresses(member).map(|address| SocketAddr::new(address, PORTS[1]));
        addrs.map(|socket| json!({ "address": socket, "weight": weight }))
    }));
    let ports = json!([{ "target": 80 }, { "target": 80, "protocol": "udp" }]);
    service_toml("frontend", json!({ "vip": VIPS, "ports": ports, "backends": backends }))
}

#[test]
fn a_vip_balances_across_hosts_and_preserves_the_client_address() {
    let old_toml = service(&[(1, 1), (2, 1)]);
    let mut testbed = Testbed::start(plan().with_toml(&old_toml));
    let client = testbed.container(0).reopen();
    serve(testbed.container(1), PORTS[1], 1);
    serve(testbed.container(2), PORTS[1], 2);
    for (vip, client_ip) in VIPS.into_iter().zip(plan().addresses(0)) {
        let mut served = BTreeMap::new();
        for _ in 0..40 {
            let (member, source) = tcp_banner(&client, (vip, PORTS[0]));
            assert_eq!(source, client_ip, "the backend sees the client's address");
            *served.entry(member).or_insert(0) += 1;
        }
        assert!(served.len() == 2 && served.values().all(|&times| times > 5), "{served:?}");
        assert_eq!(udp_banner(&client, (ip(vip), PORTS[0])).1, client_ip);
        // A port that the service lacks is refused at once, and the VIP replies to ping.
        assert_eq!(connect(&client, (vip, 81)).unwrap_err().kind(), ErrorKind::ConnectionRefused);
        client.assert_pings(vip.parse().unwrap(), 56);
    }
    VIPS.into_iter().for_each(|vip| bulk_echo(&client, (vip, PORTS[0])));
    assert_eq!(testbed.on(0).rows("services").len(), 4);

    // With weight 0, the first backend gets no new connections and keeps its open ones.
    let (mut streams, mut backend_ids) = (Vec::new(), Vec::new());
    wait_until("ten connections are open, and one is to the first backend", || {
        let mut stream = connect(&client, (VIP, PORTS[0])).unwrap();
        backend_ids.push(read_banner(&mut stream).0);
        streams.push(stream);
        streams.len() >= 10 && backend_ids.contains(&1)
    });
    testbed.reconfigure_all(|config| config.replace(&old_toml, &service(&[(1, 0), (2, 1)])));
    wait_until("new connections go to the second backend", || {
        (0..10).all(|_| tcp_banner(&client, (VIPS[0], PORTS[0])).0 != 1)
    });
    streams.iter_mut().for_each(echo::round_trip);
    let rows = testbed.on(0).rows("connections");
    assert!(rows.iter().filter(|row| row["state"] == "open").count() >= 10, "{rows:?}");

    // The connections of a removed backend are reset once it has drained.
    let new_toml = service(&[(2, 1)]) + "drain = \"1s\"\n";
    testbed.reconfigure(0, |config| config.replace(&old_toml, &new_toml));
    for (stream, member) in streams.iter_mut().zip(backend_ids) {
        let is_reset = eventually("the connection is reset or still served", || {
            let sent = stream.write_all(b"still there?");
            let response = sent.and_then(|()| stream.read_exact(&mut [0; 12]));
            (response.is_err() || member == 2).then_some(response.is_err())
        });
        assert_eq!(is_reset, member == 1);
    }
}

#[test]
fn a_vip_works_on_an_encrypted_network() {
    let testbed = Testbed::start(plan().encrypted().with_toml(&service(&[(1, 0), (2, 1)])));
    testbed.wait_for_ping([0, 2]);
    serve(testbed.container(2), PORTS[1], 2);
    VIPS.into_iter().for_each(|vip| bulk_echo(testbed.container(0), (vip, PORTS[0])));
}
