//! Three cards as the ports of a Linux bridge, and then of heddle. Both get the same frames and
//! events, which `HEDDLE_SEED` selects, and must deliver each frame unchanged at the same ports.
//!
//! `eth0` and `eth1` are of the type under test. `eth2` is virtio-net, and always has an MTU of
//! 1500.

mod traffic;

use crate::rig::{Guest, Heddle, Nic, PORTS};
use traffic::Traffic;

const AUTO: Setup =
    Setup { io: "auto", has_one_queue: false, mtu: 1500, port_keys: LAN, network_keys: "" };
const AF_XDP: Setup = Setup { io: "af_xdp", ..AUTO };
const AF_PACKET: Setup = Setup { io: "af_packet", ..AUTO };

/// The keys that switch between cards without `lan`.
const WITHOUT_LAN_KEY: Setup = Setup {
    port_keys: "allocate = false",
    network_keys: "anti_spoof = false\nmulticast_snooping = false",
    ..AF_XDP
};
const LAN: &str = "lan = true";

cases! { |guest|
    bridge_auto: compare(guest, AUTO),
    bridge_af_xdp: compare(guest, AF_XDP),
    bridge_af_packet: compare(guest, AF_PACKET),
    bridge_one_queue_auto: compare(guest, Setup { has_one_queue: true, ..AUTO }),
    bridge_one_queue_af_xdp: compare(guest, Setup { has_one_queue: true, ..AF_XDP }),
    bridge_one_queue_af_packet: compare(guest, Setup { has_one_queue: true, ..AF_PACKET }),
    bridge_jumbo_auto: compare(guest, Setup { mtu: 9000, ..AUTO }),
    bridge_jumbo_af_xdp: compare(guest, Setup { mtu: 9000, ..AF_XDP }),
    bridge_jumbo_af_packet: compare(guest, Setup { mtu: 9000, ..AF_PACKET }),
    bridge_without_lan_key: compare(guest, WITHOUT_LAN_KEY),
}

/// Cards are set up, and get all their settings back when their ports are removed, after an upgrade
/// or a crash, and without a daemon.
pub(crate) fn cards_restored(guest: &Guest) {
    let before = card_settings(guest);
    let start = |setup: Setup| {
        let heddle = Heddle::start(guest, &setup.toml());
        check_cards_are_members(guest);
        heddle
    };
    for setup in [AF_XDP, AF_PACKET] {
        start(setup).kill("KILL");
        let heddle = Heddle::start(guest, HOST);
        wait_for_settings(guest, &before);
        heddle.stop();
    }
    let heddle = start(AF_XDP);
    heddle.upgrade();
    heddle.kill("KILL");
    guest.host().run("echo nmae >/tmp/heddle/heddle.toml");
    guest.host().run("heddle stop --detach --config /tmp/heddle/heddle.toml");
    wait_for_settings(guest, &before);
}

const HOST: &str = "[host]\nmemory = \"128MiB\"\nworkers = [0, 1]\n";

#[derive(Clone, Copy)]
struct Setup {
    io: &'static str,
    has_one_queue: bool,
    mtu: usize,
    port_keys: &'static str,
    network_keys: &'static str,
}

impl Setup {
    fn toml(self) -> String {
        let Self { io, port_keys, network_keys, .. } = self;
        let port = |number| {
            format!(
                "[[port]]\nname = \"eth{number}\"\nnetwork = \"lan\"\nkind = \"device\"\n\
                 device = \"eth{number}\"\nio = \"{io}\"\n{port_keys}\n"
            )
        };
        let network = format!("[[network]]\nname = \"lan\"\ndriver = \"bridge\"\n{network_keys}\n");
        format!("{HOST}{network}{}", PORTS.map(port).concat())
    }
}

/// An event between two rounds of traffic.
#[derive(Debug, Clone, Copy)]
enum Event {
    CableUnplugged,
    CardSetDown,
    Reload,
    Upgrade,
    Crash,
}

const EVENTS: [Event; 5] =
    [Event::CableUnplugged, Event::Reload, Event::Upgrade, Event::CardSetDown, Event::Crash];

const CREATE_BRIDGE: &str = "ip link add upper up type bridge
    for card in eth0 eth1 eth2; do ip link set $card master upper; done";

fn compare(guest: &Guest, setup: Setup) {
    prepare_cards(guest, setup);
    guest.host().run(CREATE_BRIDGE);
    run_rounds(guest, setup, "the bridge", |event| {
        if let Event::Crash = event {
            guest.host().run(&format!("ip link delete upper; {CREATE_BRIDGE}"));
        }
    });
    guest.host().run("ip link delete upper");

    // Both switches start with unused cards. A bridge leaves LRO off, and its jumbo frames leave
    // virtio-net with receive buffers that lack room for XDP.
    guest.reload_drivers();
    prepare_cards(guest, setup);
    let before = card_settings(guest);
    let mut heddle = Some(Heddle::start(guest, &setup.toml()));
    run_rounds(guest, setup, "heddle", |event| {
        let running = heddle.take().unwrap();
        check_mode(guest, &running, setup);
        match event {
            Event::Reload => running.reload_with(CONTAINER_PORT),
            Event::Upgrade => running.upgrade(),
            Event::Crash => {
                running.kill("KILL");
                heddle = Some(Heddle::start(guest, &setup.toml()));
                return;
            }
            Event::CableUnplugged | Event::CardSetDown => {}
        }
        heddle = Some(running);
    });
    let heddle = heddle.unwrap();
    check_mode(guest, &heddle, setup);
    check_cards_are_members(guest);
    heddle.stop();
    wait_for_settings(guest, &before);
}

const CONTAINER_PORT: &str =
    "[[port]]\nname = \"container\"\nnetwork = \"lan\"\nkind = \"tap\"\nnetns = \"container\"\n";

/// Calls `cause` for each event. Those of links are caused here.
fn run_rounds(guest: &Guest, setup: Setup, switch: &str, mut cause: impl FnMut(Event)) {
    let mut traffic = Traffic::new(guest, [setup.mtu, setup.mtu, 1500], setup.port_keys == LAN);
    traffic.stage = format!("{switch}, at its start");
    traffic.wait_for_links();
    traffic.check_round();
    // QEMU's vmxnet3 loses jumbo frames after it has been set down, also in a bridge.
    let can_be_set_down = guest.machine.nic != Nic::Vmxnet3 || setup.mtu == 1500;
    for event in EVENTS {
        if matches!(event, Event::CardSetDown) && !can_be_set_down {
            continue;
        }
        traffic.stage = format!("{switch}, after {event:?}");
        cause(event);
        match event {
            Event::CableUnplugged => {
                flap(&mut traffic, |card, is_up| guest.set_carrier(card, is_up));
            }
            Event::CardSetDown => flap(&mut traffic, |card, is_up| {
                let state = if is_up { "up" } else { "down" };
                guest.host().run(&format!("ip link set {card} {state}"));
            }),
            Event::Crash => traffic.forget_hosts(),
            Event::Reload | Event::Upgrade => {}
        }
        traffic.wait_for_links();
        traffic.check_round();
    }
}

/// Sends a round while a link is down. None of its frames may arrive there later.
fn flap(traffic: &mut Traffic, set_link: impl Fn(&str, bool)) {
    let port = traffic.choose_card_under_test();
    let card = format!("eth{port}");
    set_link(&card, false);
    traffic.wait_for_link_loss(port);
    traffic.check_round();
    set_link(&card, true);
}

fn prepare_cards(guest: &Guest, setup: Setup) {
    let host = guest.host();
    if setup.has_one_queue && guest.machine.nic == Nic::Vmxnet3 {
        // The driver creates a queue for each online CPU, and cannot change that later.
        host.run(
            "modprobe --remove vmxnet3; echo 0 >/sys/devices/system/cpu/cpu1/online
             modprobe vmxnet3; echo 1 >/sys/devices/system/cpu/cpu1/online",
        );
    } else if setup.has_one_queue {
        host.run("for card in eth0 eth1; do ethtool -L $card combined 1; done");
    }
    let mtu = setup.mtu;
    host.run(&format!("ip link set eth0 mtu {mtu} up; ip link set eth1 mtu {mtu} up"));
    host.run("ip link set eth2 up");
    let queues = host.run("ls -d /sys/class/net/eth0/queues/rx-*").lines().count();
    assert_eq!(queues == 1, setup.has_one_queue, "the card has {queues} receive queues");
}

fn check_mode(guest: &Guest, heddle: &Heddle, setup: Setup) {
    let has_zero_copy = guest.machine.has_zero_copy() && setup.mtu == 1500;
    for card in ["eth0", "eth1"] {
        match setup.io {
            "auto" | "af_xdp" if has_zero_copy => heddle.expect_zero_copy(card),
            "auto" => heddle.expect_io(card, |io| io.starts_with("af_packet")),
            configured => heddle.expect_io(card, |io| io.starts_with(configured)),
        }
    }
}

fn check_cards_are_members(guest: &Guest) {
    for port in PORTS {
        let state = guest.host().run(&format!("ip -d link show eth{port}; ethtool -k eth{port}"));
        for absent in ["promiscuity 0", "allmulti 0", "large-receive-offload: on"] {
            assert!(!state.contains(absent), "{absent}: {state}");
        }
        assert!(state.contains(",UP"), "{state}");
    }
}

/// The cards' flags, counts of promiscuous users, XDP programs, filters and offloads.
fn card_settings(guest: &Guest) -> String {
    guest.host().run(
        "for card in eth0 eth1 eth2; do
             cat /sys/class/net/$card/flags /sys/class/net/$card/mtu
             ip -d link show $card | grep -oE 'promiscuity [0-9]+|allmulti [0-9]+|xdp'
             ethtool -k $card
         done
         nft list tables",
    )
}

#[track_caller]
fn wait_for_settings(guest: &Guest, expected: &str) {
    crate::rig::eventually(|| {
        let settings = card_settings(guest);
        let changes = expected.lines().zip(settings.lines()).filter(|(old, new)| old != new);
        if settings == expected {
            return Ok(());
        }
        Err(format!("the cards are not restored: {:?}", Vec::from_iter(changes.take(9))))
    });
}
