//! Connections that an earlier release NATed over AF_XDP must survive `heddle upgrade` to this
//! version, which sends them through the kernel.

use perf::lab::overlay::Plan;
use perf::lab::underlay::DEVICE;
use pipelines::tables::conntrack::snat::SNAT_PORTS;
use tests::prelude::*;

use super::release::Release;

const PORT: u16 = 6767;

test_each_release! {
    before_0_3:
    #[ignore = "it needs the released binary: tests/run released"]
    connections_by_af_xdp_survive_the_upgrade,
}

fn connections_by_af_xdp_survive_the_upgrade(release: &Release) {
    for family in Family::BOTH {
        check_upgrade(&release.binary(), family, true);
        check_upgrade(&release.binary(), family, false);
    }
}

fn check_upgrade(released_binary: &Path, family: Family, is_routed: bool) {
    let mut testbed = Testbed::start_binary(released_binary, plan(family));
    let [inside, outside] = [testbed.container(0), testbed.host(1)].map(Namespace::reopen);
    let [host, server] = [0, 1].map(|host| testbed.host_address(host));
    if !is_routed {
        // A more specific host route overrides the route to the subnet, so heddle has to use its
        // own SNAT.
        let subnet = if family == V4 { "10.200.1.252/30" } else { "fd00:200:1::ff00/120" };
        testbed.host(0).exec(&format!("ip route add {subnet} dev {DEVICE}"));
    }
    let listen = |netns: &Netns| netns.listen(("::", PORT));
    let (backend, remote) = (listen(&inside), listen(&outside));
    let open_published = || open_stream(&outside, (host, PUBLISHED_PORT), &backend);
    let open_egress = || open_stream(&inside, (server, PORT), &remote);
    let open_direct = || {
        eventually("direct egress", || {
            open_egress().filter(|[_, end]| SNAT_PORTS.contains(&end.peer_addr().unwrap().port()))
        })
    };
    // Opens two connections of each kind, so that after the upgrade the client sends first on one
    // and the server on the other.
    let mut streams = vec![open_direct(), open_direct()];
    streams.extend([(); 2].map(|()| eventually("the published port", open_published)));
    streams.iter_mut().step_by(2).for_each(|ends| ends.reverse());
    let udp_flow = open_udp_flow(&inside, &outside, server);

    testbed.upgrade_from(0, released_binary);

    streams.extend([open_egress().unwrap(), open_published().unwrap()]);
    for [first, second] in &streams {
        // Each transfer is larger than either end's TCP window.
        for (from, to) in [(first, second), (second, first)] {
            to.set_read_timeout(Some(TIMEOUT)).unwrap();
            send_verified(from, to, (1 << 20) + 257);
        }
    }
    for (from, to) in [(1, 0), (0, 1)] {
        // Retries, because the XDP program redirects the old release's SNAT ports until the old
        // process has exited.
        eventually("a datagram", || {
            udp_flow[from].send(b"!").unwrap();
            udp_flow[to].recv(&mut [0]).ok()
        });
    }
}

/// A host with one endpoint, which has a published port, and a host outside.
fn plan(family: Family) -> Plan {
    let plan = overlay_hosts(&[1]).with_kernel_host(0).with_family(family);
    let backend = plan.addresses(0)[family as usize];
    let service = published_service(backend, PORT, PUBLISHED_PORT);
    plan.with_underlay("io = \"af_xdp\"\nmasquerade = true\n").with_toml(&service)
}

/// The client's and the server's end of a new TCP connection.
fn open_stream(client: &Netns, to: (IpAddr, u16), server: &TcpListener) -> Option<[TcpStream; 2]> {
    Some([connect(client, to).ok()?, server.accept().unwrap().0])
}

/// Both ends of a new UDP flow. Each socket is connected, so it accepts no other port.
fn open_udp_flow(inside: &Netns, outside: &Netns, server: IpAddr) -> [UdpSocket; 2] {
    let wildcard = if server.is_ipv4() { "0.0.0.0" } else { "::" };
    let sockets = [inside, outside].map(|netns| netns.udp_receiver((wildcard, PORT), TIMEOUT / 10));
    sockets[0].connect(SocketAddr::new(server, PORT)).unwrap();
    sockets[0].send(b"?").unwrap();
    let (_, client) = sockets[1].recv_from(&mut [0]).unwrap();
    assert!(SNAT_PORTS.contains(&client.port()), "{client}");
    sockets[1].connect(client).unwrap();
    sockets
}
