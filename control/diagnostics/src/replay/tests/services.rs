//! Replays of connections to a service, and of captures without MAC addresses.

use super::*;

const VIP: [u8; 4] = [10, 0, 9, 2];

fn service_config(balance: &str) -> String {
    let service_toml = "[[service]]\nname = \"front\"\nnetwork = \"web\"\nvip = \"10.0.9.2\"\nports = [80]\n\
                   backends = [{ endpoint = \"w2\" }, { endpoint = \"w3\" }]\n";
    format!("{}{service_toml}balance = \"{balance}\"\n", config_text())
}

/// A SYN or a RST from `w1`.
fn segment(macs: [[u8; 6]; 2], to: [u8; 4], port: u16, is_reset: bool) -> Vec<u8> {
    let ip = PacketBuilder::ethernet2(macs[0], macs[1]).ipv4([10, 0, 9, 11], to, 64);
    let tcp = ip.tcp(port, 80, 1, 67);
    build(|frame| if is_reset { tcp.rst() } else { tcp.syn() }.write(frame, &[]))
}

fn vip_segment(time: u64, port: u16, is_reset: bool) -> InputFrame {
    ("w1", time, segment([W1_MAC, GATEWAY_MAC], VIP, port, is_reset))
}

#[test]
fn conntrack_table_is_as_large_as_in_the_daemon() {
    let frames_in: Vec<_> = (1000..2000).map(|port| vip_segment(0, port, false)).collect();
    let replay = Replay::with_config(&service_config("maglev"), &frames_in);
    assert_eq!(replay.run().0.dropped, BTreeMap::new());
    assert_eq!(replay.output_of("w2").len() + replay.output_of("w3").len(), 1000);
}

#[test]
fn closed_connections_no_longer_count_for_a_backend() {
    let configuration = service_config("least_connections");
    let mut frames_in: Vec<_> = (1000..1020).map(|port| vip_segment(0, port, false)).collect();
    let warm_up = Replay::with_config(&configuration, &frames_in);
    warm_up.run();
    let source_port = |frame: &[u8]| u16::from_be_bytes([frame[34], frame[35]]);
    let syns = warm_up.output_of("w2");
    frames_in.extend(syns.iter().map(|(_, frame)| vip_segment(1, source_port(frame), true)));
    frames_in.extend((2000..2006).map(|port| vip_segment(2_000_000_000, port, false)));
    let replay = Replay::with_config(&configuration, &frames_in);
    replay.run();
    assert_eq!(replay.output_of("w2").iter().filter(|(time, _)| *time > 1).count(), 6);
}

#[test]
fn missing_mac_addresses_are_derived() {
    let frames_in =
        [[10, 0, 9, 12], VIP].map(|to| ("w1", 0, segment([[0; 6]; 2], to, 1000, false)));
    let replay = Replay::with_config(&service_config("maglev"), &frames_in);
    assert_eq!(replay.run().0.dropped, BTreeMap::new());
    assert_eq!(replay.output_of("w2")[0].1, segment([W1_MAC, W2_MAC], [10, 0, 9, 12], 1000, false));
    assert_eq!(replay.output_of("w2").len() + replay.output_of("w3").len(), 2);
}

#[test]
fn out_of_order_fragments_are_held_until_the_first_fragment_arrives() {
    let fragment = |offset: u16| {
        let mut frame = segment([W1_MAC, GATEWAY_MAC], VIP, 1000, false);
        frame.extend([0; 4]);
        (frame[17], frame[20], frame[21]) =
            (44, if offset == 0 { 0x20 } else { 0 }, offset.to_be_bytes()[1]);
        dataplane::wire::ipv4::fill_checksum(&mut frame[14..34]);
        frame
    };
    let (head, tail) = (("w1", 500_000_000, fragment(0)), ("w1", 0, fragment(3)));
    let replay = Replay::with_config(&service_config("maglev"), &[tail.clone(), head]);
    assert_eq!(replay.run().0.ports.values().map(|port| port.frames_out).sum::<u64>(), 2);
    assert_eq!(replay.output_of("w2").len() + replay.output_of("w3").len(), 2);
    let dropped = Replay::with_config(&service_config("maglev"), &[tail]).run().0.dropped;
    assert_eq!(dropped, BTreeMap::from([(pipelines::drops::EARLY_FRAGMENT, 1)]));
}
