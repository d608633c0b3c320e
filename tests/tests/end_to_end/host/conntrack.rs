//! The conntrack tables across restarts, and under many short connections.

use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::thread;
use std::time::{Duration, Instant};

use tests::{End, Kind, PATIENCE, Plan, eventually, greeter};

use super::site::{HOST, Site, address};

const VIP: &str = "10.200.1.200";
const ECHO: u16 = 7001;
const PUBLISHED: u16 = 8080;

/// Sorts before the other networks and before `b`, which therefore get other numbers at a start.
const RENUMBERING: &str = r#"
[[network]]
name = "aaa"
driver = "bridge"
subnets = ["10.199.0.0/24"]
[[port]]
network = "aaa"
name = "aa"
kind = "memory""#;

/// The client `a`, and a service with these of `b` and `c` as its backends.
fn plan(of_b: &str, backends: &[&str], more: &str) -> Plan {
    let backends: Vec<_> =
        backends.iter().map(|name| format!("{{ endpoint = \"{name}\" }}")).collect();
    let service = format!(
        "[[service]]\nname = \"echo\"\nnetwork = \"web\"\nvip = \"{VIP}\"\n\
         ports = [{{ target = {ECHO}, published = {PUBLISHED} }}]\nbackends = [{}]{more}",
        backends.join(", ")
    );
    let plan = Plan::new().network("web", "").port("a", "").port("b", of_b).port("c", &service);
    plan.all_of(Kind::VethPacket)
}

/// The client and its destination, through the virtual IP and through the published port.
fn paths() -> [(&'static str, SocketAddr); 2] {
    [("a", (VIP.parse().unwrap(), ECHO)), ("outside", (HOST[0], PUBLISHED))]
        .map(|(client, to)| (client, to.into()))
}

fn wait_until_no_flow_is_left(site: &Site) {
    eventually("idle flows leave the kernel", 2 * PATIENCE, || {
        (site.world.show("flows")["total"] == 0).then_some(())
    });
}

#[test]
fn idle_connections_keep_their_backend_through_a_stop_a_crash_and_an_upgrade() {
    let mut site = Site::start(plan("", &["b"], ""));
    let listener = site.netns("b").run(|| TcpListener::bind(("::", ECHO))).unwrap().unwrap();
    let open = |(client, to): (&str, SocketAddr)| {
        let near = site.netns(client).run(|| TcpStream::connect_timeout(&to, PATIENCE));
        [near.unwrap().unwrap(), listener.accept().unwrap().0]
    };
    let mut connections: Vec<_> = paths().into_iter().cycle().take(16).map(open).collect();
    // The server speaks first: without the entry, its packet would not be translated.
    let mut check = |site: &Site, after: &str| {
        for [near, far] in &mut connections {
            for (mut from, mut to) in [(&*far, &*near), (&*near, &*far)] {
                to.set_read_timeout(Some(PATIENCE)).unwrap();
                from.write_all(b"x").unwrap();
                to.read_exact(&mut [0]).unwrap_or_else(|error| panic!("after {after}: {error}"));
            }
        }
        wait_until_no_flow_is_left(site);
    };
    check(&site, "the start");
    site.world.end(End::Stopped);
    site.world.launch_with(plan("", &["b", "c"], RENUMBERING));
    check(&site, "a stop");
    site.world.upgrade(&[]).unwrap();
    site.world.end(End::Killed);
    site.world.launch_with(plan("", &["b", "c"], "").host("offload = \"off\""));
    check(&site, "an upgrade and a crash");
}

#[test]
fn an_acl_admits_replies_after_a_restart_until_heddle_is_detached() {
    const ACL: &str = "acl = [\"allow any to 10.200.1.2\"]";
    let mut site = Site::start(plan(ACL, &["c"], ""));
    let bind =
        |name, port| site.netns(name).run(|| UdpSocket::bind(("0.0.0.0", port))).unwrap().unwrap();
    let [own, server, stranger] = [bind("b", 5000), bind("a", 5001), bind("a", 5002)];
    let arrives = |from: &UdpSocket, within| {
        from.send_to(b"x", (address(1, 3)[0], 5000)).unwrap();
        own.set_read_timeout(Some(within)).unwrap();
        own.recv(&mut [0]).is_ok()
    };
    own.send_to(b"x", (address(1, 2)[0], 5001)).unwrap();
    server.set_read_timeout(Some(PATIENCE)).unwrap();
    server.recv(&mut [0]).unwrap();
    site.world.end(End::Killed);
    site.world.launch_with(plan(ACL, &["c"], RENUMBERING));
    assert!(arrives(&server, PATIENCE));
    assert!(!arrives(&stranger, Duration::from_millis(100)));
    site.world.call(&["stop", "--detach"]).unwrap();
    site.world.restart(End::Killed);
    site.world.wait_until_running();
    assert!(!arrives(&server, Duration::from_millis(100)));
}

/// A packet socket's header cannot describe these offloads, so such packets would be lost.
#[test]
fn a_container_finishes_its_own_tunnels_and_sctp_checksums() {
    let site = Site::start(plan("", &["b"], "").host("offload = \"off\""));
    let features = site.run("a", "ethtool --show-features eth0");
    for feature in [
        "tx-checksum-sctp",
        "tx-sctp-segmentation",
        "tx-udp_tnl-segmentation",
        "tx-gre-segmentation",
    ] {
        assert!(features.contains(&format!("{feature}: off")), "{features}");
    }
    assert!(features.contains("tx-tcp-segmentation: on"), "{features}");
    for (name, own, other) in [("a", 2, 3), ("b", 3, 2)] {
        let remote = address(1, other)[0];
        site.run(
            name,
            &format!(
                "ip link add inner up type vxlan id 67 remote {remote} dstport 4790 dev eth0
                 ip address add 10.198.0.{own}/24 dev inner"
            ),
        );
    }
    greeter::serve(site.netns("b"), ECHO, 0);
    greeter::carry(site.netns("a"), ("10.198.0.3", ECHO));
}

#[test]
#[ignore = "a benchmark: tests/run --full benchmarks"]
fn a_million_short_connections_take_each_path_without_a_failure() {
    const CLIENTS: usize = 4;
    const CONNECTIONS: usize = 1_000_000;
    let site = Site::start(plan("", &["b", "c"], ""));
    for backend in ["b", "c"] {
        let listener =
            site.netns(backend).run(|| TcpListener::bind(("::", ECHO))).unwrap().unwrap();
        thread::spawn(move || {
            listener.incoming().flatten().for_each(|mut client| _ = client.write_all(b"x"))
        });
    }
    for (client, to) in paths() {
        let exchange = || -> std::io::Result<usize> {
            let mut stream = TcpStream::connect_timeout(&to, PATIENCE)?;
            stream.set_read_timeout(Some(PATIENCE))?;
            stream.read_to_end(&mut Vec::new())
        };
        let connect_all = || {
            let mut failures = BTreeMap::<String, usize>::new();
            for _ in 0..CONNECTIONS / CLIENTS {
                match exchange() {
                    Ok(1) => {}
                    other => *failures.entry(format!("{other:?}")).or_default() += 1,
                }
                assert!(failures.values().sum::<usize>() < 10, "{failures:?}");
            }
            failures
        };
        let (netns, start) = (site.netns(client), Instant::now());
        let failures = thread::scope(|scope| {
            let threads = [(); CLIENTS].map(|()| scope.spawn(|| netns.run(connect_all).unwrap()));
            threads.map(|thread| thread.join().unwrap())
        });
        println!("figure: {CONNECTIONS} connections to {to} in {:.0?}", start.elapsed());
        assert!(
            failures.iter().all(BTreeMap::is_empty),
            "{failures:?}\n{}",
            site.world.show("drops")
        );
    }
}
