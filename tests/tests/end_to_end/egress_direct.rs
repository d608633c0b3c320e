//! The way out by the underlay's own device: hosts outside are reached as the host itself, without its kernel.

use std::net::{IpAddr, TcpListener, UdpSocket};
use std::time::Duration;

use dataplane::device::netns::Netns;
use perf::lab::overlay::{HostKind, Plan};
use perf::lab::traffic::Pair;
use perf::lab::traffic::ping::ping;
use perf::lab::traffic::tcp::{Bulk, bulk};
use perf::lab::underlay::{Family, Underlay};
use tests::greeter::{carry, connect, greeted, read, serve};
use tests::{End, PATIENCE, Sites, eventually};

use crate::egress_nat::ask_often;

const PORT: u16 = 6767;
/// Among those by which endpoints are known outside.
const TAKEN: u16 = 65_000;
/// heddle's host, and who is outside.
const HOST: usize = 0;
const THERE: usize = 1;

fn start(underlay: Underlay) -> Sites {
    let mut plan = Plan::new("", underlay).host(HostKind::Heddle, 1).host(HostKind::Kernel, 0);
    plan.settings.underlay = "io = \"af_xdp\"\nmasquerade = true\n".to_owned();
    let sites = Sites::start(plan);
    serve(sites.topology().host(THERE).netns(), PORT, 67);
    sites
}

fn address(sites: &Sites, host: usize) -> IpAddr {
    sites.topology().plan().host_address(host)
}

/// As whom the container's latest connection is known outside.
fn known_as(sites: &Sites) -> Option<IpAddr> {
    let server = (&*address(sites, THERE).to_string(), PORT);
    let client = sites.container(0).netns();
    let mut stream = connect(client, server).ok()?;
    // A connection ends with the way that it has begun by, and hears nothing of that.
    stream.set_read_timeout(Some(Duration::from_secs(1))).unwrap();
    stream.peek(&mut [0]).ok()?;
    assert_eq!(greeted(&mut stream), (67, address(sites, HOST)), "whichever way it takes");
    let own = stream.local_addr().unwrap();
    let shown = sites.show(HOST, "connections");
    let mut connections = shown["connections"].as_array().unwrap().iter();
    // The kernel masquerades a routed connection, of which heddle has no entry.
    let Some(it) = connections.find(|one| one["client"] == own.to_string()) else {
        return Some(own.ip());
    };
    let outside: std::net::SocketAddr = it["service"].as_str().unwrap().parse().unwrap();
    Some(outside.ip())
}

/// Waits until new connections leave by the underlay's device, or by the host's kernel.
fn wait(sites: &Sites, is_direct: bool) {
    eventually("they take the other way", PATIENCE, || {
        ((known_as(sites)? == address(sites, HOST)) == is_direct).then_some(())
    });
}

fn measure(sites: &Sites) -> f64 {
    let (client, there) = (sites.container(0).netns(), sites.topology().host(THERE).netns());
    let pair = Pair { client, server: there, address: address(sites, THERE) };
    let plan = Bulk::throughput(2, Duration::from_secs(1));
    let transfer = bulk(&pair, &plan, sites.cancel()).unwrap();
    assert_eq!(transfer.checksum_errors(), 0);
    transfer.bits_per_second() / 1e9
}

#[test]
fn endpoints_reach_hosts_outside_without_the_kernel() {
    for family in Family::BOTH {
        for routed in [false, true] {
            let mut sites = start(Underlay { family, routed, ..Underlay::default() });
            wait(&sites, true);
            let client = Netns::open(sites.container(0).netns().path()).unwrap();
            let there = address(&sites, THERE);
            let server = &*there.to_string();
            carry(&client, (server, PORT));
            let any = if there.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" };
            let socket = client.run(|| UdpSocket::bind(any)).unwrap().unwrap();
            socket.set_read_timeout(Some(PATIENCE)).unwrap();
            socket.send_to(b"who?", (there, PORT)).unwrap();
            let mut answer = [0; 67];
            let length = socket.recv(&mut answer).unwrap();
            assert_eq!(read(&answer[..length]), (67, address(&sites, HOST)));
            // By the kernel, whose own address is tentative at first.
            eventually("echoes come back", PATIENCE, || {
                (ping(&client, there, 3, 56, sites.cancel()).unwrap().lost() == 0).then_some(())
            });
            let refused = connect(&client, (server, PORT + 1)).unwrap_err();
            assert_eq!(refused.kind(), std::io::ErrorKind::ConnectionRefused);
            let direct = measure(&sites);
            sites.reconfigure(HOST, |text| {
                text.replace("masquerade = true\n", "masquerade = false\n")
            });
            wait(&sites, false);
            println!("{there}: {direct:.2} Gbit/s, by the kernel {:.2}", measure(&sites));
            sites.reconfigure(HOST, |text| {
                text.replace("masquerade = false\n", "masquerade = true\n")
            });
            wait(&sites, true);
        }
    }
}

/// Those that find no port which nobody has had lately leave by the host's kernel, which has more.
#[test]
fn who_opens_thousands_of_connections_to_one_server_loses_none() {
    let sites = start(Underlay::default());
    wait(&sites, true);
    let there = sites.topology().host(THERE).netns();
    let addresses = [HOST, THERE].map(|host| address(&sites, host));
    ask_often(sites.container(0).netns(), there, addresses);
}

/// A program of the host that has one of the ports hears from outside as before.
#[test]
fn ports_of_programs_stay_theirs() {
    let mut sites = start(Underlay::default());
    wait(&sites, true);
    sites.end(HOST, End::Stopped);
    let host = Netns::open(sites.topology().host(HOST).netns().path()).unwrap();
    let program = host.run(|| TcpListener::bind(("0.0.0.0", TAKEN))).unwrap().unwrap();
    sites.launch(HOST);
    wait(&sites, false);
    let there = sites.topology().host(THERE).netns();
    connect(there, (&address(&sites, HOST).to_string(), TAKEN)).unwrap();
    drop(program);
}
