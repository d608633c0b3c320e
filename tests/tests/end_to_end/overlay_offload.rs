//! Flow offload between hosts: through a kernel VXLAN device, and never for an encrypted network.

use std::net::{TcpStream, UdpSocket};
use std::process::Command;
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

/// Two connected UDP sockets, in the containers of the first host and of the second.
struct Datagrams([UdpSocket; 2]);

impl Datagrams {
    fn open(sites: &Sites) -> Self {
        let address = |member| (sites.topology().plan().addresses(member)[0], ECHO);
        Self([0, 1].map(|member| {
            let bind = || UdpSocket::bind(address(member));
            let socket = sites.container(member).netns().run(bind).unwrap().unwrap();
            socket.connect(address(1 - member)).unwrap();
            socket
        }))
    }

    fn arrives(&self, from: usize, within: Duration) -> bool {
        self.0[from].send(&[7; 100]).unwrap();
        self.0[1 - from].set_read_timeout(Some(within)).unwrap();
        self.0[1 - from].recv(&mut [0; 200]).is_ok_and(|length| length == 100)
    }

    /// Exchanges some, and returns how many the first host's firewall has seen leave and arrive.
    fn filtered(&self, sites: &Sites) -> [u64; 2] {
        sites.run(0, "nft reset counters");
        assert!((0..EXCHANGES).all(|_| self.arrives(0, PATIENCE) && self.arrives(1, PATIENCE)));
        ["output", "input"].map(|hook| {
            let listed = on_host(sites, &format!("nft list counter ip own {hook}_vxlan"));
            let mut words = listed.split_whitespace().skip_while(|word| *word != "packets");
            words.nth(1).unwrap().parse().unwrap()
        })
    }
}

fn on_host(sites: &Sites, script: &str) -> String {
    let run = || Command::new("sh").args(["-ec", script]).output().unwrap();
    let output = sites.topology().host(0).netns().run(run).unwrap();
    assert!(output.status.success(), "{script}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).unwrap()
}

fn start_with_firewall(plan: Plan) -> (Sites, Datagrams) {
    let sites = Sites::start(plan);
    for hook in ["output", "input"] {
        let table = format!(
            "table ip own {{ counter {hook}_vxlan {{}}; chain {hook} {{ \
             type filter hook {hook} priority 0; udp dport 4789 counter name {hook}_vxlan; }}; }}"
        );
        on_host(&sites, &format!("nft '{table}'"));
    }
    let datagrams = Datagrams::open(&sites);
    (sites, datagrams)
}

#[test]
fn the_hosts_firewall_and_routes_apply_to_every_offloaded_packet() {
    let (sites, datagrams) = start_with_firewall(plan(Family::V4, HostKind::Heddle));
    let peer = sites.topology().plan().host_address(1);
    let block = |hook| {
        format!(
            "nft 'add table ip no {{ chain c {{ type filter hook {hook} priority 1; udp dport 4789 drop; }}; }}'"
        )
    };
    let unblock = || "nft delete table ip no".to_owned();
    let route = |verb| format!("ip route {verb} blackhole {peer}");
    for (from, change, undo) in [
        (0, block("output"), unblock()),
        (1, block("input"), unblock()),
        (0, route("add"), route("delete")),
    ] {
        eventually("the datagrams are offloaded", PATIENCE, || {
            let before = total(&sites, "workers", "packets");
            let seen = datagrams.filtered(&sites);
            assert!(seen.iter().all(|seen| *seen >= EXCHANGES), "{seen:?}");
            (total(&sites, "workers", "packets") - before < EXCHANGES / 4).then_some(())
        });
        on_host(&sites, &change);
        assert!(!datagrams.arrives(from, Duration::from_millis(150)), "{change}");
        on_host(&sites, &undo);
    }
}

#[test]
fn misses_that_find_the_workers_queue_full_are_counted() {
    const SENT: u64 = 20_000;
    let mut sites = start(plan(Family::V4, HostKind::Kernel));
    // This resolves the addresses, and leaves no flow for UDP.
    drop(connect(&sites, Family::V4));
    let pid = sites.pid(0);
    let to = (sites.topology().plan().addresses(0)[0], ECHO);
    let socket = sites.container(1).netns().run(|| UdpSocket::bind("0.0.0.0:0")).unwrap().unwrap();
    let before = total(&sites, "peers", "rx_packets");
    on_host(
        &sites,
        &format!("kill -STOP {pid}; while grep -qv ') T ' /proc/{pid}/task/*/stat; do :; done"),
    );
    let sent = (0..SENT).filter(|_| socket.send_to(b"x", to).is_ok()).count();
    on_host(&sites, &format!("kill -CONT {pid}"));
    eventually("every datagram is forwarded or counted", PATIENCE, || {
        let (forwarded, lost) =
            (total(&sites, "peers", "rx_packets") - before, sites.drops(0, "queue_full"));
        (lost > 0 && forwarded + lost >= sent as u64).then_some(())
    });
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
