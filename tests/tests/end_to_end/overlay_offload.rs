//! Flow offload between hosts: through a kernel VXLAN device, and never for an encrypted network.

use std::net::TcpStream;
use std::time::Duration;

use perf::lab::overlay::{Encryption, Family, HostKind, Kind, Plan};
use perf::lab::traffic::listen::Listener;
use perf::lab::tunnelled::Tunnelled;
use perf::lab::underlay::Underlay;
use serde_json::{Value, json};
use tests::{End, PATIENCE, Paced, Sites, eventually, greeter};

const ECHO: u16 = 7001;
const EXCHANGES: u64 = 200;

fn plan(family: Family, other: HostKind) -> Plan {
    let underlay = Underlay { family, ..Underlay::default() };
    Plan { kind: Kind::VethByPacketSockets, ..Plan::pair("", underlay, [HostKind::Heddle, other]) }
}

fn start(plan: Plan) -> Sites {
    let sites = Sites::start(plan);
    greeter::serve(sites.container(1).netns(), ECHO, 0);
    sites
}

fn connect(sites: &Sites, family: Family) -> TcpStream {
    let pair = sites.topology().pair(0, 1, family);
    let mut stream = greeter::connect(pair.client, (&pair.address.to_string(), ECHO)).unwrap();
    stream.set_read_timeout(Some(PATIENCE)).unwrap();
    greeter::greeted(&mut stream);
    stream
}

fn total(sites: &Sites, list: &str, key: &str) -> u64 {
    let shown = sites.show(0, list);
    shown[list].as_array().unwrap().iter().filter_map(|row| row[key].as_u64()).sum()
}

/// The packets that the first host's workers see of some exchanges.
fn misses(sites: &Sites, stream: &mut TcpStream) -> u64 {
    let before = total(sites, "workers", "packets");
    (0..EXCHANGES).for_each(|_| greeter::speak(stream));
    total(sites, "workers", "packets") - before
}

/// A connection with both directions in the first host's kernel.
fn offloaded(sites: &Sites, family: Family) -> TcpStream {
    let mut stream = connect(sites, family);
    eventually("the connection is offloaded", PATIENCE, || {
        (misses(sites, &mut stream) < EXCHANGES / 4).then_some(())
    });
    stream
}

fn output(sites: &Sites, arguments: &[&str]) -> String {
    let run = || sites.command(0, arguments).output().unwrap().stdout;
    String::from_utf8(sites.topology().host(0).netns().run(run).unwrap()).unwrap()
}

#[test]
fn the_kernel_forwards_to_and_from_peers_and_they_count_it() {
    for (outer, other) in [
        (Family::V4, HostKind::Heddle),
        (Family::V6, HostKind::Heddle),
        (Family::V4, HostKind::Kernel),
        (Family::V6, HostKind::Kernel),
    ] {
        let sites = start(plan(outer, other));
        for family in Family::BOTH {
            let mut stream = offloaded(&sites, family);
            let counted = || ["rx_packets", "tx_packets"].map(|key| total(&sites, "peers", key));
            let before = counted();
            misses(&sites, &mut stream);
            assert!(counted().iter().zip(before).all(|(now, before)| now - before >= EXCHANGES));
            sites.transfer(family);
        }
        assert!(output(&sites, &["show", "flows"]).contains("host-2"));
    }
}

/// The VXLAN device merges what it receives, so workers get GSO packets.
#[test]
fn a_port_that_stays_with_the_workers_receives_through_the_vxlan_device() {
    for outer in Family::BOTH {
        let mut sites = start(plan(outer, HostKind::Kernel));
        let limit = "device = \"eth0\"\nlimits = { egress = { rate = \"100Gbps\" } }\naddress = [";
        sites.reconfigure(0, |text| text.replace("device = \"eth0\"\naddress = [", limit));
        eventually("the port is limited", PATIENCE, || {
            (misses(&sites, &mut connect(&sites, outer)) >= 2 * EXCHANGES).then_some(())
        });
        Family::BOTH.into_iter().for_each(|family| sites.transfer(family));
        assert_eq!(["bad_offload", "too_big", "malformed"].map(|why| sites.drops(0, why)), [0; 3]);
    }
}

#[test]
fn a_flow_between_hosts_loses_nothing_in_restarts() {
    let mut sites = start(plan(Family::V4, HostKind::Heddle));
    let mut stream = offloaded(&sites, Family::V4);
    let pairs = [[0, 1], [1, 0]].map(|[from, to]| sites.topology().pair(from, to, Family::V4));
    let flows = pairs.map(|pair| Paced::start(&pair, Duration::from_millis(1)));
    eventually("the datagrams are offloaded", PATIENCE, || {
        let shown = sites.show(0, "flows");
        let is_used = |flow: &&Value| flow["protocol"] == "udp" && flow["packets"] != 0;
        (shown["flows"].as_array().unwrap().iter().filter(is_used).count() == 2).then_some(())
    });
    for end in [End::Killed, End::Stopped] {
        sites.end(0, end);
        greeter::speak(&mut stream);
        sites.launch(0);
    }
    assert_eq!(sites.hand_over(0)["anew"], json!([]));
    flows.into_iter().for_each(|flow| assert_eq!(flow.stop().lost(), [0; 0]));
    offloaded(&sites, Family::V6);
}

#[test]
fn the_first_veth_takes_the_port_from_the_sockets_and_offload_off_returns_it() {
    let with_veths = plan(Family::V4, HostKind::Kernel);
    let mut sites = start(Plan { kind: Kind::VethByAfXdp, ..with_veths.clone() });
    assert!(misses(&sites, &mut connect(&sites, Family::V4)) >= 2 * EXCHANGES);
    sites.replan(with_veths.clone());
    eventually("the port is offloaded", PATIENCE, || {
        (sites.show(0, "flows")["ports"].as_array().unwrap().len() >= 2).then_some(())
    });
    let mut stream = offloaded(&sites, Family::V4);
    let doctor = output(&sites, &["doctor"]);
    assert!(doctor.contains("no conflict for VXLAN"), "{doctor}");
    sites.run(
        0,
        &format!("ip -netns {} link delete vxlan-4789", sites.topology().host(0).own_netns()),
    );
    greeter::speak(&mut stream);
    offloaded(&sites, Family::V6);
    let mut without = with_veths;
    without.settings.host += "offload = \"off\"\n";
    sites.end(0, End::Killed);
    sites.replan(without);
    sites.launch(0);
    assert!(misses(&sites, &mut stream) >= 2 * EXCHANGES);
}

#[test]
fn an_encrypted_network_stays_with_the_workers_beside_an_offloaded_one() {
    let encryption = Some(Encryption::Given);
    let sites = start(Plan { encryption, has_open: true, ..plan(Family::V4, HostKind::Heddle) });
    let listener = Listener::open(sites.topology().host(1).netns()).unwrap();
    assert!(misses(&sites, &mut connect(&sites, Family::V4)) >= 2 * EXCHANGES);
    let secret = sites.topology().plan().mac(0).0;
    let is_leak = |frame: &&Vec<u8>| {
        Tunnelled::parse(frame).is_some() && frame.windows(6).any(|bytes| bytes == secret)
    };
    let frames = listener.frames().unwrap();
    assert!(frames.len() > 10 && frames.iter().find(is_leak).is_none());
    let flow =
        Paced::start(&sites.topology().open_pair(0, 1, Family::V4), Duration::from_millis(1));
    eventually("the clear network is offloaded", PATIENCE, || {
        (total(&sites, "flows", "packets") > 0).then_some(())
    });
    flow.stop();
    let [own, other] = [0, 1].map(|member| sites.topology().plan().addresses(member)[0]);
    let explained = output(&sites, &["explain", "tcp", &own.to_string(), &format!("{other}:80")]);
    assert!(explained.contains("offload  no: its network is encrypted"), "{explained}");
}
