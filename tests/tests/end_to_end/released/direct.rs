//! `heddle upgrade` keeps the connections that a release carried by AF_XDP, and that now go through the kernel.

use std::io::{Read, Write};
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::path::Path;
use std::process::Command;

use dataplane::device::netns::Netns;
use perf::lab::Cancel;
use perf::lab::host::Lab;
use perf::lab::overlay::{HostKind, Plan, Topology};
use perf::lab::underlay::{DEVICE, Family, Underlay};
use pipelines::tables::conntrack::snat::SNAT_PORTS;
use serde_json::Value;
use tests::greeter::connect;
use tests::{PATIENCE, Turn, eventually, heddle};

use super::interface::output;
use super::release::Release;

const PORT: u16 = 6767;
const PUBLISHED: u16 = 8080;

test_each_release! {
    #[ignore = "it needs the released binary: tests/run released"]
    connections_by_af_xdp_survive_the_upgrade,
}

fn connections_by_af_xdp_survive_the_upgrade(release: &Release) {
    for family in Family::BOTH {
        for is_routed in [true, false] {
            upgrade(&release.binary(), family, is_routed);
        }
    }
}

fn upgrade(released: &Path, family: Family, is_routed: bool) {
    let _turn = Turn::take();
    let lab = Lab::new(Cancel::new()).unwrap();
    let plan = plan(family);
    let mut topology = Topology::start(&lab, released, plan.clone()).unwrap();
    let open = |netns: &Netns| Netns::open(netns.path()).unwrap();
    let [inside, outside] = [topology.container(0), topology.host(1)].map(|one| open(one.netns()));
    let [host, server] = [0, 1].map(|host| plan.host_address(host));
    if !is_routed {
        // A more specific route of the host takes the subnet's away, so heddle's own SNAT is needed.
        let subnet = if family == Family::V4 { "10.200.1.252/30" } else { "fd00:200:1::ff00/120" };
        let route = ["-n", topology.host(0).netns_name(), "route", "add", subnet, "dev", DEVICE];
        output(Command::new("ip").args(route));
    }
    let listen = |netns: &Netns| netns.run(|| TcpListener::bind(("::", PORT))).unwrap().unwrap();
    let (backend, remote) = (listen(&inside), listen(&outside));
    let published = || stream(&outside, (host, PUBLISHED), &backend);
    let egress = || stream(&inside, (server, PORT), &remote);
    let direct = || {
        eventually("direct egress", PATIENCE, || {
            egress().filter(|[_, end]| SNAT_PORTS.contains(&end.peer_addr().unwrap().port()))
        })
    };
    // One of each pair speaks first from each end.
    let mut streams = vec![direct(), direct()];
    streams.extend([(); 2].map(|()| eventually("the published port", PATIENCE, published)));
    streams.iter_mut().step_by(2).for_each(|ends| ends.reverse());
    let datagrams = flow(&inside, &outside, server);

    let arguments = ["upgrade", "--json", "--binary"];
    let mut command = Command::new(released);
    command.arg("--api").arg(topology.api(0)).args(arguments).arg(heddle());
    let report: Value = serde_json::from_str(&output(&mut command)).unwrap();
    let pid = report["pid"].as_u64().unwrap().try_into().unwrap();
    topology.switch(0).unwrap().follow(&lab, pid).unwrap();

    streams.extend([egress().unwrap(), published().unwrap()]);
    for [first, second] in &mut streams {
        send(first, second);
        send(second, first);
    }
    for (from, to) in [(1, 0), (0, 1)] {
        // The XDP program takes the ports of direct egress until the old process has exited.
        eventually("a datagram", PATIENCE, || {
            datagrams[from].send(b"!").unwrap();
            datagrams[to].recv(&mut [0]).ok()
        });
    }
}

/// A host with one endpoint, which has a published port, and a host outside.
fn plan(family: Family) -> Plan {
    let plan = Plan::new("", Underlay { family, ..Underlay::default() });
    let mut plan = plan.host(HostKind::Heddle, 1).host(HostKind::Kernel, 0);
    let backend = plan.addresses(0)[usize::from(family == Family::V6)];
    plan.settings.underlay = "io = \"af_xdp\"\nmasquerade = true\n".to_owned();
    plan.settings.more = format!(
        "[[service]]\nname = \"front\"\nnetwork = \"web\"\nvip = \"10.200.1.200\"\n\
         ports = [{{ target = {PORT}, published = {PUBLISHED} }}]\n\
         backends = [{{ address = \"{backend}\" }}]\n"
    );
    plan
}

/// The client's and the server's end of a new TCP connection.
fn stream(client: &Netns, to: (IpAddr, u16), server: &TcpListener) -> Option<[TcpStream; 2]> {
    let client = connect(client, (&to.0.to_string(), to.1)).ok()?;
    Some([client, server.accept().unwrap().0])
}

/// The same of a UDP flow. Each socket is connected, so it accepts no other port.
fn flow(inside: &Netns, outside: &Netns, server: IpAddr) -> [UdpSocket; 2] {
    let any = if server.is_ipv4() { "0.0.0.0" } else { "::" };
    let bind = |netns: &Netns| netns.run(|| UdpSocket::bind((any, PORT))).unwrap().unwrap();
    let ends = [inside, outside].map(bind);
    ends.iter().for_each(|end| end.set_read_timeout(Some(PATIENCE / 10)).unwrap());
    ends[0].connect(SocketAddr::new(server, PORT)).unwrap();
    ends[0].send(b"?").unwrap();
    let (_, client) = ends[1].recv_from(&mut [0]).unwrap();
    assert!(SNAT_PORTS.contains(&client.port()), "{client}");
    ends[1].connect(client).unwrap();
    ends
}

/// More than a window of either end.
fn send(from: &mut TcpStream, to: &mut TcpStream) {
    let sent = vec![67; (1 << 20) + 257];
    let mut received = vec![0; sent.len()];
    from.set_write_timeout(Some(PATIENCE)).unwrap();
    to.set_read_timeout(Some(PATIENCE)).unwrap();
    std::thread::scope(|scope| {
        scope.spawn(|| from.write_all(&sent).unwrap());
        to.read_exact(&mut received).unwrap_or_else(|error| panic!("{to:?}: {error}"));
    });
    assert!(received == sent);
}
