//! Ports with `lan = true`: two cards, a VIP for a LAN, and an encrypted link between two LANs.
//! Each card is a veth, and its LAN is the namespace at the other end.

use etherparse::ArpOperation;
use tests::prelude::*;
use tests::raw::{C_TAG, S_TAG, arp_frame, test_frame};

const BRIDGE: &str = "[[network]]\nname = \"web\"\ndriver = \"bridge\"\n";
const LAN: &str = "lan = true";
const MEMORY: &str = "128MiB";
/// The start of the source MAC addresses of test frames.
const SOURCE_PREFIX: [u8; 3] = [0x02, 0x73, 0];

fn card_toml(name: &str, keys: &str) -> String {
    let device = host_veth_name(name);
    format!(
        "[[port]]\nname = \"{name}\"\nnetwork = \"web\"\nkind = \"device\"\n\
         device = \"{device}\"\n{keys}\n"
    )
}

/// Creates a card of `host`, and a LAN whose only host has this number in the first subnets.
fn add_lan<T>(testbed: &Testbed<T>, host: &Container, card: &str, number: u8) -> Container {
    let lan = testbed.add_namespace(card);
    add_port_veth(host, card, &lan, &Plan::addresses_of(1, number));
    lan
}

fn lan_mac(number: u8) -> [u8; 6] {
    let [a, b, c] = SOURCE_PREFIX;
    [a, b, c, 0, 0, number]
}

/// Runs `heddle check`, which must succeed, on the file of a host's heddle.
fn check<T>(testbed: &Testbed<T>, host: &Container) -> String {
    let path = testbed.directory().join(format!("{}.toml", host.name()));
    stdout_of(Command::new(heddle()).args(["check", "--config"]).arg(path))
}

/// Asserts that unknown unicast, broadcast and multicast arrive unchanged, with any tags.
fn assert_floods(from: &Container, to: &Container) {
    let (sender, mut receiver) = (Raw::open(from, DEVICE), Raw::open(to, DEVICE));
    let mut frames = Vec::new();
    for destination in [lan_mac(0xee), [0xff; 6], [0x01, 0, 0x5e, 1, 2, 3]] {
        for tags in [&[][..], &[(C_TAG, 10)], &[(C_TAG, 0xa000)], &[(S_TAG, 20), (C_TAG, 10)]] {
            frames.push(test_frame([destination, lan_mac(1)], frames.len(), tags));
        }
    }
    for frame in &frames {
        sender.send(frame, Offload::PLAIN);
    }
    frames.sort();
    assert_eq!(receiver.receive(&SOURCE_PREFIX, frames.len()), frames);
}

fn join_group(namespace: &Container) -> UdpSocket {
    let socket = namespace.bind_udp("0.0.0.0:0");
    let addresses = namespace.global_addresses(DEVICE);
    let Some((IpAddr::V4(local), _)) = addresses.iter().find(|(ip, _)| ip.is_ipv4()) else {
        panic!("no IPv4 address in {addresses:?}");
    };
    socket.join_multicast_v4(&Ipv4Addr::new(239, 1, 2, 3), local).unwrap();
    socket
}

fn assert_tcp_passes(client: &Container, server: &Container, number: u8) {
    for address in Plan::addresses_of(1, number) {
        client.wait_for_ping(address);
        let pair = Pair { client: client.netns(), server: server.netns(), address };
        transfer_both_ways(&pair, 2, (256 << 10) + 257);
    }
}

#[test]
fn lan_ports_forward_and_learn_as_members_of_a_bridge() {
    let testbed = Testbed::empty();
    let host = testbed.add_namespace("host");
    let cards = [("left", 11), ("right", 12), ("third", 13)];
    let [left, right, third] = cards.map(|(card, number)| add_lan(&testbed, &host, card, number));
    let ports = cards.map(|(card, _)| card_toml(card, LAN)).concat();
    let _switch = testbed.start_heddle(&host, MEMORY, &format!("{BRIDGE}{ports}"));
    assert_tcp_passes(&left, &right, 12);
    assert_floods(&left, &right);

    let (sender, mut bystander) = (Raw::open(&right, DEVICE), Raw::open(&third, DEVICE));
    let mut receiver = Raw::open(&left, DEVICE);
    let [learned, flooded] = [1, 0xee].map(|to| test_frame([lan_mac(to), lan_mac(2)], 0, &[]));
    sender.send(&learned, Offload::PLAIN);
    assert_eq!(receiver.receive(&lan_mac(2), 1), [learned]);
    sender.send(&flooded, Offload::PLAIN);
    assert_eq!(bystander.receive(&lan_mac(2), 1), [flooded]);

    let _member = join_group(&left);
    let mac_of_left = container_mac("left").0;
    wait_until("an IGMP report passes", || {
        let is_igmp = |frame: &[u8]| frame[12..14] == [8, 0] && frame[23] == 2;
        bystander.take_queued(&mac_of_left).iter().any(|(frame, _)| is_igmp(frame))
    });

    let client = testbed.client();
    let status = client.show("status");
    assert_eq!(status["containers"], json!([]));
    assert_eq!(status["cards"].as_array().unwrap().len(), 3);
    let summary = check(&testbed, &host);
    assert!(!summary.contains("warning"), "{summary}");
}

#[test]
fn flows_between_cards_and_the_host_are_offloaded_until_the_daemon_dies() {
    let testbed = Testbed::empty();
    let host = testbed.add_namespace("host");
    let [left, right] =
        [("left", 11), ("right", 12)].map(|(card, number)| add_lan(&testbed, &host, card, number));
    let [own, _] = Plan::addresses_of(1, 13);
    let own_port = format!(
        "[[port]]\nname = \"own\"\nnetwork = \"web\"\nkind = \"host\"\naddress = \"{own}/24\"\n"
    );
    let toml = BRIDGE.to_owned() + &card_toml("left", LAN) + &card_toml("right", LAN) + &own_port;
    let switch = testbed.start_heddle(&host, MEMORY, &toml);
    for server in [&right, &host] {
        echo::serve(server, ECHO_PORT, 0);
    }
    let client = testbed.client();
    let servers = Plan::addresses_of(1, 12).into_iter().chain([own]);
    let streams = servers.map(|address| {
        left.wait_for_ping(address);
        let stream = client.wait_until_offloaded(echo::open(&left, (address, ECHO_PORT)));
        echo::bulk_echo(&left, (address, ECHO_PORT));
        stream
    });
    let _streams = Vec::from_iter(streams);

    // Without a daemon, nothing would follow a moved address or pass the BPDUs that prevent a loop.
    let socket = left
        .connect_udp((Plan::addresses_of(1, 12)[0], ECHO_PORT).into(), Duration::from_millis(200));
    wait_until("the datagrams pass", || (0..3).all(|_| echo::request_banner(&socket).is_ok()));
    switch.kill().unwrap();
    wait_until("the flows have ended", || (0..3).all(|_| echo::request_banner(&socket).is_err()));

    let _switch = testbed.start_heddle(&host, MEMORY, BRIDGE);
    wait_until("the cards are restored", || {
        ["left", "right"].iter().all(|card| {
            !host.exec(&format!("tc qdisc show dev {}", host_veth_name(card))).contains("clsact")
        })
    });
}

#[test]
fn check_and_doctor_name_the_lan_key_and_a_reload_applies_it() {
    let testbed = Testbed::empty();
    let host = testbed.add_namespace("host");
    let [left, right] =
        [("left", 11), ("right", 12)].map(|(card, number)| add_lan(&testbed, &host, card, number));
    let tables = format!("{BRIDGE}{}{}", card_toml("left", "#KEY"), card_toml("right", "#KEY"));
    let mut switch = testbed.start_heddle(&host, MEMORY, &tables);
    let client = testbed.client();
    assert_eq!(check(&testbed, &host).matches("add `lan = true`").count(), 2);
    let has_advice = || host.stdout(&mut client.command("status --json")).contains("`lan = true`");
    let sender = Raw::open(&left, DEVICE);
    wait_until("status advises the key", || {
        sender.send(&test_frame([[0xff; 6], lan_mac(1)], 0, &[]), Offload::PLAIN);
        has_advice()
    });
    assert!(client.drops("spoofed_mac") > 0);
    assert_eq!(client.show("status")["containers"], json!([]));

    let text = fs::read_to_string(testbed.directory().join("host.toml")).unwrap();
    switch.configure(&text.replace("#KEY", LAN)).unwrap();
    switch.reload_and_wait().unwrap();
    assert_tcp_passes(&left, &right, 12);
    wait_until("the advice ends", || client.show("doctor")["spoofing"] == json!([]));
}

#[test]
fn a_loop_between_lan_ports_is_blocked() {
    let testbed = Testbed::empty();
    let host = testbed.add_namespace("host");
    host.set_sysctl("ipv6/conf/default/disable_ipv6", "1");
    let [left, right] = ["left", "right"].map(host_veth_name);
    host.sh(&format!("ip link add {left} up type veth peer name {right}; ip link set {right} up"));
    let tables = format!("{BRIDGE}{}{}", card_toml("left", LAN), card_toml("right", LAN));
    let _switch = testbed.start_heddle(&host, MEMORY, &tables);
    testbed.client().wait_for_text("doctor", "forms a loop");
}

#[test]
fn a_lan_reaches_a_vip_and_cannot_take_the_addresses_of_its_network() {
    let backends = ["a", "b"].map(|name| json!({ "endpoint": name }));
    let service = json!({ "vip": VIPS, "ports": [ECHO_PORT], "backends": backends });
    let mut testbed =
        Testbed::start(Plan::pair(Plan::GATEWAYS).extra_toml(&service_toml("front", service)));
    for (number, port) in ["a", "b"].into_iter().enumerate() {
        serve(testbed.netns(port), ECHO_PORT, number);
    }
    let lan = add_lan(&testbed, testbed.host(), "card", 67);
    let device = host_veth_name("card");
    testbed
        .run(&format!("endpoint create card --network web --kind device --device {device} --lan"));
    testbed.restart(Exit::Killed);
    let card = testbed.run_json("endpoint inspect card");
    assert_eq!((&card["lan"], &card["address"]), (&json!(true), &json!([])));

    for (vip, client) in VIPS.into_iter().zip(Plan::addresses_of(1, 67)) {
        wait_for_server(&lan, (vip, ECHO_PORT));
        let greetings = BTreeSet::from_iter((0..67).map(|_| tcp_banner(&lan, (vip, ECHO_PORT))));
        assert_eq!(greetings, [(0, client), (1, client)].into());
        bulk_echo(&lan, (vip, ECHO_PORT));
    }

    let sender = Raw::open(&lan, DEVICE);
    for claimed in [1, 2, 200] {
        let address = [10, 200, 1, claimed];
        sender
            .send(&arp_frame(ArpOperation::REPLY, (lan_mac(1), address), address), Offload::PLAIN);
    }
    testbed.wait_for_drops("spoofed_arp", 3);
    testbed.wait_for_log("a host behind port card claims");
    let mac_of_a = testbed.link("a").unwrap().mac.0;
    sender.send(&test_frame([[0xff; 6], mac_of_a], 0, &[]), Offload::PLAIN);
    testbed.wait_for_drops("misplaced", 1);
    lan.sh(&format!("ip address add {}/64 dev {DEVICE} nodad", testbed.address("a", V6)));
    wait_until("a solicitation from the address of `a` is dropped", || {
        let socket = lan.bind_udp((testbed.address("a", V6), 0));
        socket.send_to(b"67", (Plan::address_of(1, 99, V6), 9)).unwrap();
        testbed.drops("spoofed_nd") > 0
    });
    let forged_frame = test_frame([[0xff; 6], lan_mac(2)], 0, &[]);
    Raw::open(testbed.netns("a"), DEVICE).send(&forged_frame, Offload::PLAIN);
    testbed.wait_for_drops("spoofed_mac", 1);
    testbed.assert_pings("b", "a");

    let _member = join_group(testbed.container("a"));
    assert_eq!(testbed.show("groups")["groups"], json!([]));
    testbed.run("endpoint update card --lan=false");
    sender.send(&forged_frame, Offload::PLAIN);
    testbed.wait_for_drops("spoofed_mac", 2);
    testbed.wait_for_text("groups", "239.1.2.3");
}

/// Runs `heddle fingerprint` with a file whose peer is still a placeholder.
fn fingerprint(directory: &Path, file_name: &str) -> String {
    let (path, state) = (directory.join(file_name), directory.join("state"));
    fs::write(&path, format!("[host]\nstate = {state:?}\n[[peer]]\nfingerprint = \"?\"\n"))
        .unwrap();
    let line = stdout_of(Command::new(heddle()).args(["fingerprint", "--config"]).arg(path));
    line.trim_end().to_owned()
}

#[test]
fn concurrent_fingerprint_commands_create_one_identity() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path();
    let fingerprints = thread::scope(|scope| {
        let start = |number| scope.spawn(move || fingerprint(path, &format!("{number}.toml")));
        [0, 1, 2, 3, 4, 5, 6].map(start).map(|command| command.join().unwrap())
    });
    assert_eq!(BTreeSet::from(fingerprints), [fingerprint(path, "later.toml")].into());
}

#[test]
fn two_lans_are_linked_with_encryption_from_files_alone() {
    let first = Testbed::empty();
    let second = first.another();
    let testbeds = [&first, &second];
    let hosts = testbeds.map(|testbed| testbed.add_namespace("host"));
    let underlay = [ip("192.0.2.11"), ip("192.0.2.12")];
    hosts[0].with_netlink(|netlink| netlink.add_veth(NIC, NIC, 1, Some(hosts[1].netns())));
    for (host, address) in hosts.iter().zip(underlay) {
        host.set_up_with_mtu(NIC, 1500);
        add_addresses(host, NIC, &[address]);
    }
    let cards = ["left", "right"];
    let left = add_lan(&first, &hosts[0], cards[0], 11);
    let right = add_lan(&second, &hosts[1], cards[1], 12);
    let fingerprints = testbeds.map(|testbed| fingerprint(testbed.directory(), "draft.toml"));
    let _switches = [0, 1].map(|own| {
        let (address, fingerprint) = (underlay[1 - own], &fingerprints[1 - own]);
        let tables = format!(
            "[underlay]\ndevice = \"{NIC}\"\n\
             [[peer]]\nname = \"far\"\naddress = \"{address}\"\nfingerprint = \"{fingerprint}\"\n\
             [[network]]\nname = \"web\"\ndriver = \"overlay\"\nvni = 5000\nencrypted = true\n\
             peers = [\"far\"]\n{}",
            card_toml(cards[own], LAN)
        );
        testbeds[own].start_heddle(&hosts[own], MEMORY, &tables)
    });
    let client = first.client();
    assert_eq!(client.show("keys")["fingerprint"], fingerprints[0]);
    assert_eq!(fingerprint(first.directory(), "draft.toml"), fingerprints[0]);

    assert_tcp_passes(&left, &right, 12);
    assert_floods(&left, &right);
    assert!(client.column_sum("sas", "packets") > 0);
    assert!(client.row("fdb", "port", "far").is_some());
    assert_contains(&check(&first, &hosts[0]), "`mtu = 1408`");
    // The LANs have an MTU of 1500, and learn that of the link from an ICMP error.
    for address in Plan::addresses_of(1, 12) {
        wait_until("a full-size ping passes", || left.ping(address, 1, 1452).lost() == 0);
    }
    client.wait_for_drops("mtu_exceeded", 1);
}
