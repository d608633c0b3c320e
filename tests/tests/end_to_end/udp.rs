//! UDP: datagrams at the edge of the MTU, fragments, and segmentation by the kernel (USO).

use nix::sys::socket::{setsockopt, sockopt};
use perf::lab::traffic::pattern::Pattern;
use tests::prelude::*;

const MTU: usize = 1500;
const UDP_HEADER_LEN: usize = 8;

#[test]
fn datagrams_around_the_mtu_arrive_intact() {
    let testbed = Testbed::start(Plan::pair(""));
    for offloads in [true, false] {
        set_offloads(&testbed, offloads);
        for family in Family::BOTH {
            let ip_header_len = if family == V4 { 20 } else { 40 };
            let max_payload = MTU - ip_header_len - UDP_HEADER_LEN;
            // Payloads above `max_payload` are fragmented.
            for payload in [67, max_payload - 1, max_payload, max_payload + 1, 8000, 65_000] {
                let case = format!("{family:?}, {payload} bytes, offloads {offloads}");
                check_round_trips(&testbed, family, payload, &case);
            }
        }
    }
}

#[test]
fn udp_gso_segments_arrive_intact() {
    let testbed = Testbed::start(Plan::pair(""));
    // After the first reply the devices are up, so no further packet may be lost.
    assert_eq!(testbed.ping("a", "b", V6).lost(), 0);
    let old_counts = testbed.device_counters("a");
    for offloads in [true, false] {
        set_offloads(&testbed, offloads);
        for family in Family::BOTH {
            // Each case is (segment count, size of the last segment). 44 segments of 1,400 bytes
            // are near the 64 KiB limit of a GSO packet.
            for (count, last) in [(2, 1), (7, 1399), (44, 67)] {
                let case = format!("{family:?}, {count} segments, offloads {offloads}");
                check_segments(&testbed, family, count, last, &case);
            }
        }
    }
    let sent = testbed.device_counters("a") - old_counts;
    assert!(sent.tx_bytes / sent.tx_packets > 1500, "no GSO packet was sent: {sent:?}");
    assert_eq!(sent.tx_lost, 0);
}

/// A socket in `a` and one in `b`, connected to each other.
fn sockets(testbed: &Testbed, family: Family) -> [UdpSocket; 2] {
    let server = testbed.netns("b").udp_receiver((testbed.address("b", family), 0), TIMEOUT);
    let client = testbed.netns("a").connect_udp(server.local_addr().unwrap(), TIMEOUT);
    server.connect(client.local_addr().unwrap()).unwrap();
    [client, server]
}

fn check_round_trips(testbed: &Testbed, family: Family, payload: usize, case: &str) {
    let [client, server] = sockets(testbed, family);
    let (mut contents, mut buffer) = (vec![0; payload], vec![0; payload + 1]);
    for trip in 0..67 {
        Pattern::new(trip).fill(0, &mut contents);
        for (from, to) in [(&client, &server), (&server, &client)] {
            from.send(&contents).unwrap();
            let length = to.recv(&mut buffer).unwrap_or_else(|e| panic!("{case}: {trip}: {e}"));
            assert!(buffer[..length] == contents, "{case}: datagram {trip} is damaged");
        }
    }
}

fn check_segments(testbed: &Testbed, family: Family, count: usize, last: usize, case: &str) {
    const SEGMENT_LEN: usize = 1400;
    let [client, server] = sockets(testbed, family);
    setsockopt(&client, sockopt::UdpGsoSegment, &1400).unwrap();
    let mut contents = vec![0; (count - 1) * SEGMENT_LEN + last];
    Pattern::new(7).fill(0, &mut contents);
    assert_eq!(client.send(&contents).unwrap(), contents.len(), "{case}");
    let mut buffer = [0; 2048];
    for (index, expected) in contents.chunks(SEGMENT_LEN).enumerate() {
        let length = server.recv(&mut buffer).unwrap_or_else(|e| panic!("{case}: {index}: {e}"));
        assert!(buffer[..length] == *expected, "{case}: segment {index} is damaged");
    }
}

fn set_offloads(testbed: &Testbed, on: bool) {
    ["a", "b"].iter().for_each(|port| testbed.set_offloads(port, on));
}
