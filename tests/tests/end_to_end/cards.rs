//! What heddle does to the device of a LAN port, and how it undoes that. The cards are veths;
//! `tests/vm` compares emulated cards with a Linux bridge.

use netdev::netlink::Link;
use tests::prelude::*;
use tests::raw::{C_TAG, S_TAG, tagged};

const CARDS: [&str; 2] = ["left", "right"];
const MEMORY: &str = "128MiB";
const SOURCE: [u8; 6] = [0x02, 0x67, 0, 0, 0, 1];

fn tables(io: &str) -> String {
    let port = |name| {
        let device = host_veth_name(name);
        format!(
            "[[port]]\nname = \"{name}\"\nnetwork = \"lan\"\nkind = \"device\"\n\
             device = \"{device}\"\nlan = true\nio = \"{io}\"\n"
        )
    };
    format!("[[network]]\nname = \"lan\"\ndriver = \"bridge\"\n{}", CARDS.map(port).concat())
}

/// Creates the cards, and returns their LANs.
fn add_lans<T>(testbed: &Testbed<T>, host: &Container) -> [Container; 2] {
    CARDS.map(|card| {
        let lan = testbed.add_namespace(card);
        add_port_veth(host, card, &lan, &[]);
        lan
    })
}

fn card(host: &Container, name: &str) -> Link {
    host.link(&host_veth_name(name)).unwrap()
}

#[test]
fn frames_of_the_cards_mtu_pass_with_any_tags() {
    const MTU: u32 = 4000;
    let testbed = Testbed::empty();
    let host = testbed.add_namespace("host");
    let [left, right] = add_lans(&testbed, &host);
    // A veth checks a frame's length against the MTU of the end that receives it.
    let ends = [(&host, host_veth_name("left"), MTU + 8), (&host, host_veth_name("right"), MTU)];
    let far_ends = [&left, &right].map(|lan| (lan, DEVICE.to_owned(), MTU + 8));
    for (namespace, device, mtu) in ends.into_iter().chain(far_ends) {
        namespace.change_link(&device, |netlink, index| netlink.set_mtu(index, mtu));
    }
    let _switch = testbed.start_heddle(&host, MEMORY, &tables("af_packet"));
    let (sender, mut receiver) = (Raw::open(&left, DEVICE), Raw::open(&right, DEVICE));
    let frame = |tags, len: u32| {
        let packet = [&[0x88, 0xb5][..], &vec![0x67; len as usize]].concat();
        tagged(&[[0xff; 6], SOURCE].concat(), tags, &packet)
    };
    sender.send(&frame(&[], MTU + 8), Offload::PLAIN);
    testbed.client().wait_for_drops("too_big", 1);
    // More frames than the transmit ring has slots.
    for _ in 0..67 {
        for tags in [&[][..], &[(C_TAG, 10)], &[(S_TAG, 20)], &[(S_TAG, 20), (C_TAG, 10)]] {
            let sent = frame(tags, MTU);
            sender.send(&sent, Offload::PLAIN);
            let received = receiver.receive_until(&SOURCE, |frames| !frames.is_empty());
            std::assert_matches!(&received[..], [(bytes, _)] if *bytes == sent);
        }
    }
}

#[test]
fn stop_with_detach_restores_the_cards_after_a_crash() {
    let testbed = Testbed::empty();
    let host = testbed.add_namespace("host");
    let _lans = add_lans(&testbed, &host);
    let left = host_veth_name("left");
    host.change_link(&left, |netlink, index| netlink.set_down(index));
    host.exec(&format!("ethtool -K {} rxvlan off", host_veth_name("right")));
    let settings = || {
        CARDS.map(|name| {
            let Link { name, up, .. } = card(&host, name);
            let filters = host.exec(&format!("tc filter show dev {name} ingress"));
            let has_xdp = host.exec(&format!("ip link show {name}")).contains("xdp");
            (up, has_xdp, host.has_feature(&name, "rx-vlan-hw-parse"), filters)
        })
    };
    let before = settings();
    for _ in 0..2 {
        let switch = testbed.start_heddle(&host, MEMORY, &tables("af_xdp"));
        assert!(card(&host, "left").up);
        assert!(!host.has_feature(&left, "rx-vlan-hw-parse"));
        switch.kill().unwrap();
    }
    assert_ne!(settings(), before);

    let config = testbed.directory().join(format!("{}.toml", host.name()));
    let broken_file = fs::read_to_string(&config).unwrap() + "nmae = 1\n";
    fs::write(&config, broken_file).unwrap();
    host.stdout(testbed.client().command("stop --detach --config").arg(config));
    wait_for_eq("the cards are restored", &before, settings);
    assert_eq!(host.exec("nft list tables"), "");
}

#[test]
fn stop_with_detach_leaves_a_daemon_alone_that_has_another_socket() {
    let testbed = Testbed::empty();
    let host = testbed.add_namespace("host");
    let _lans = add_lans(&testbed, &host);
    let _switch = testbed.start_heddle(&host, MEMORY, &tables("af_xdp"));
    let config = testbed.directory().join(format!("{}.toml", host.name()));
    let mut stop = Client::new(testbed.directory().join("other.sock")).command("stop --detach");
    let output = host.output(stop.arg("--config").arg(config));
    assert_eq!(output.status.code(), Some(1));
    assert_contains(&String::from_utf8_lossy(&output.stderr), "in use by another heddle");
    assert_contains(&host.exec(&format!("ip link show {}", host_veth_name("left"))), "xdp");
}
