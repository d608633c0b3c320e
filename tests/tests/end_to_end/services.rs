//! Services at virtual IP addresses, with real connections: one client, and a backend on either host.

use std::collections::BTreeMap;
use std::io::{ErrorKind, Read, Write};
use std::net::{SocketAddr, UdpSocket};

use dataplane::device::netns::Netns;
use perf::lab::overlay::{Family, HostKind, Plan};
use perf::lab::traffic::ping::ping;
use perf::lab::underlay::Underlay;
use tests::greeter::{carry, connect, greeted, read, serve};
use tests::{PATIENCE, Sites, eventually};

const VIPS: [&str; 2] = ["10.200.1.200", "fd00:200:1::200"];
/// Where clients ask, and where backends listen.
const PORTS: [u16; 2] = [80, 8000];

/// The client and the first backend on one host, the second backend on the other.
fn plan() -> Plan {
    Plan::new("", Underlay::default()).host(HostKind::Heddle, 2).host(HostKind::Heddle, 1)
}

/// What a user would write, with a weight for each backend.
fn service(plan: &Plan, weights: [u16; 2]) -> String {
    let [vip, vip6] = VIPS;
    let backends = weights.iter().zip(1..).flat_map(|(weight, member)| {
        plan.addresses(member).map(|address| {
            let socket = SocketAddr::new(address, PORTS[1]);
            format!("{{ address = \"{socket}\", weight = {weight} }}")
        })
    });
    let backends = backends.collect::<Vec<_>>().join(", ");
    format!(
        "\n[[service]]\nname = \"frontend\"\nnetwork = \"web\"\nvip = [\"{vip}\", \"{vip6}\"]\n\
         ports = [{{ target = 80 }}, {{ target = 80, protocol = \"udp\" }}]\nbackends = [{backends}]\n"
    )
}

/// The same with the second backend only.
fn alone(plan: &Plan) -> String {
    let text = service(plan, [0, 1]);
    let first = plan.addresses(1).map(|address| {
        format!("{{ address = \"{}\", weight = 0 }}, ", SocketAddr::new(address, PORTS[1]))
    });
    first.iter().fold(text, |text, first| text.replace(first, ""))
}

#[test]
fn clients_reach_backends_on_any_host_which_see_them() {
    let plan = plan();
    let mut settled = plan.clone();
    settled.settings.more = service(&plan, [1, 1]);
    let mut sites = Sites::start(settled);
    let client = Netns::open(sites.container(0).netns().path()).unwrap();
    for member in [1, 2] {
        serve(sites.container(member).netns(), PORTS[1], member);
    }
    for (vip, own) in VIPS.into_iter().zip(plan.addresses(0)) {
        let mut served = BTreeMap::new();
        for _ in 0..40 {
            let (member, seen) = greeted(&mut connect(&client, (vip, PORTS[0])).unwrap());
            assert_eq!(seen, own, "the backend sees who asks");
            *served.entry(member).or_insert(0) += 1;
        }
        assert!(served.len() == 2 && served.values().all(|&times| times > 5), "{served:?}");
        let unspecified = if own.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" };
        let socket = client.run(|| UdpSocket::bind(unspecified)).unwrap().unwrap();
        socket.set_read_timeout(Some(PATIENCE)).unwrap();
        let service = SocketAddr::new(vip.parse().unwrap(), PORTS[0]);
        socket.send_to(b"who?", service).unwrap();
        let mut answer = [0; 67];
        let (length, from) = socket.recv_from(&mut answer).unwrap();
        assert_eq!((from, read(&answer[..length]).1), (service, own));
        // What it does not listen to is refused at once, and it answers echo.
        let refused = connect(&client, (vip, 81)).unwrap_err();
        assert_eq!(refused.kind(), ErrorKind::ConnectionRefused);
        let echo = ping(&client, vip.parse().unwrap(), 3, 56, sites.cancel()).unwrap();
        assert_eq!(echo.lost(), 0);
    }
    VIPS.into_iter().for_each(|vip| carry(&client, (vip, PORTS[0])));
    let shown = sites.show(0, "services");
    assert_eq!(shown["services"].as_array().unwrap().len(), 4, "{shown}");

    // The first backend takes no new ones, and keeps those that it has.
    let mut streams: Vec<_> =
        (0..10).map(|_| connect(&client, (VIPS[0], PORTS[0])).unwrap()).collect();
    let served: Vec<_> = streams.iter_mut().map(|stream| greeted(stream).0).collect();
    assert!(served.contains(&1), "{served:?}");
    for host in [0, 1] {
        let text = service(&plan, [0, 1]);
        let old = service(&plan, [1, 1]);
        sites.reconfigure(host, |all| all.replace(&old, &text));
    }
    eventually("new ones go to the other", PATIENCE, || {
        let ten = (0..10).map(|_| greeted(&mut connect(&client, (VIPS[0], PORTS[0])).unwrap()).0);
        (ten.filter(|member| *member == 1).count() == 0).then_some(())
    });
    for stream in &mut streams {
        stream.write_all(b"still there?").unwrap();
        let mut answer = [0; 12];
        stream.read_exact(&mut answer).unwrap();
        assert_eq!(&answer, b"still there?");
    }
    let shown = sites.show(0, "connections");
    let open = |one: &&serde_json::Value| one["state"] == "open";
    assert!(shown["connections"].as_array().unwrap().iter().filter(open).count() >= 10, "{shown}");

    // Its connections end when it is removed and has drained.
    let removed = alone(&plan) + "drain = \"1s\"\n";
    sites.reconfigure(0, |all| all.replace(&service(&plan, [1, 1]), &removed));
    for (stream, member) in streams.iter_mut().zip(served) {
        let lost = eventually("it is reset, or answered", PATIENCE, || {
            let sent = stream.write_all(b"still there?");
            let answer = sent.and_then(|()| stream.read_exact(&mut [0; 12]));
            (answer.is_err() || member == 2).then_some(answer.is_err())
        });
        assert_eq!(lost, member == 1);
    }
}

#[test]
fn a_service_is_reached_over_an_encrypted_network_too() {
    let plan = Plan { encryption: Some(perf::lab::overlay::Encryption::Agreed), ..plan() };
    let mut settled = plan.clone();
    settled.settings.more = service(&plan, [0, 1]);
    let sites = Sites::start(settled);
    eventually("there are keys", PATIENCE, || {
        (sites.lost([0, 2], Family::V4, 56) == 0).then_some(())
    });
    serve(sites.container(2).netns(), PORTS[1], 2);
    VIPS.into_iter().for_each(|vip| carry(sites.container(0).netns(), (vip, PORTS[0])));
}
