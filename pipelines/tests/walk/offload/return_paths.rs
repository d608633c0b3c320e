//! The direct connections of an endpoint that also has connections which the host's kernel
//! translates, as for a ClusterIP.

use super::SWEEP_INTERVAL;
use super::harness::Offloaded;
use super::sequences::reply;
use crate::prelude::*;
use crate::stateful::{HOST_PORT, add_host_port};

#[test]
fn direct_connections_share_one_flow_which_leaves_out_translated_replies() {
    netdev::require_root!();
    let mut offloaded = Offloaded::new(bench());
    let direct = |port| reply(&request(mac(0), port, 80), ACK);
    assert_eq!([0; 2].map(|_| offloaded.send(1, &direct(40_000))), [false, true]);

    let translated = translate(&mut offloaded, 80);
    assert_eq!([40_001, 40_002].map(|port| offloaded.send(1, &direct(port))), [false, true]);
    offloaded.revalidate();
    assert!(offloaded.send(1, &direct(40_003)));
    let answer = reply(&translated, SYN);
    assert_eq!(offloaded.run_tc(1, &answer), None);
    let expected = offloaded.bench.send(1, &answer).only(HOST_PORT.into());
    assert_eq!(expected[36..38], 50_000_u16.to_be_bytes());
    let answer = reply(&translated, ACK);
    let expected = offloaded.bench.send(1, &answer).only(HOST_PORT.into());
    assert_eq!(offloaded.run_tc(1, &answer), Some(expected), "it has a flow of its own");

    // The other endpoint's requests have an ephemeral port too.
    let to_client = segment([mac(1), mac(0)], [v4_sock(1, 40_000), v4_sock(0, 8080)], Some(SYN), 0);
    assert!(offloaded.send(1, &to_client));
}

#[test]
fn flows_for_any_ports_leave_out_translated_replies_from_an_ephemeral_port() {
    netdev::require_root!();
    let mut offloaded = Offloaded::new(bench());
    let direct = |port| reply(&request(mac(0), port, 80), ACK);
    translate(&mut offloaded, 80);
    assert_eq!([40_000, 40_001].map(|port| offloaded.send(1, &direct(port))), [false, true]);
    let translated = translate(&mut offloaded, 45_000);
    assert!(!offloaded.send(1, &reply(&translated, SYN)), "the old flow is revoked");
    assert_eq!([40_002, 40_003].map(|port| offloaded.send(1, &direct(port))), [false, true]);
    offloaded.revalidate();
    assert!(offloaded.send(1, &reply(&request(mac(0), 40_004, 45_000), ACK)));
    let answer = reply(&translated, ACK);
    let forwarded = offloaded.run_tc(1, &answer);
    let expected = offloaded.bench.send(1, &answer).only(HOST_PORT.into());
    assert!(forwarded.is_none_or(|frame| frame == expected));
    assert_eq!(expected[36..38], 50_000_u16.to_be_bytes());
}

#[test]
fn a_flow_that_already_leaves_out_translated_replies_outlasts_further_return_paths() {
    netdev::require_root!();
    let mut offloaded = Offloaded::new(bench());
    let direct = |port| reply(&request(mac(0), port, 80), ACK);
    translate(&mut offloaded, 45_000);
    let direct_reply = reply(&request(mac(0), 40_000, 45_001), ACK);
    assert_eq!([0; 2].map(|_| offloaded.send(1, &direct_reply)), [false, true]);
    let other_client =
        segment([GATEWAY, mac(1)], [v4_sock(2, 50_000), v4_sock(1, 80)], Some(SYN), 0);
    offloaded.bench.send(HOST_PORT.into(), &other_client).only(1);
    assert!(offloaded.send(1, &direct(40_001)));
}

#[test]
fn service_flows_leave_out_the_client_ports_of_return_paths() {
    netdev::require_root!();
    let bench = bench().and(|tables| set_backends(tables, &[(1, 1)]));
    let mut offloaded = Offloaded::with_services(bench, 1 << 14);
    let translated = translate(&mut offloaded, 9000);
    for port in 40_000..40_003 {
        offloaded.send(0, &request(mac(0), port, 9000));
    }
    offloaded.sweep_after(SWEEP_INTERVAL);
    let syn = request(mac(0), 40_067, 9000);
    assert!(offloaded.send(0, &syn) && offloaded.send(1, &reply(&syn, SYN)));
    offloaded
        .flow_entries()
        .filter(|entry| !entry.is_service_flow())
        .for_each(|entry| entry.retire());
    assert_eq!(offloaded.run_tc(1, &reply(&translated, SYN)), None);
}

fn bench() -> Bench {
    Bench::with(add_routing).and(add_host_port)
}

fn request(sender: MacAddr, source: u16, destination: u16) -> Vec<u8> {
    segment([sender, mac(1)], [v4_sock(0, source), v4_sock(1, destination)], Some(SYN), 0)
}

/// Passes a SYN of endpoint 0 from the kernel to a port of endpoint 1, and returns what arrives.
fn translate(offloaded: &mut Offloaded, port: u16) -> Vec<u8> {
    offloaded.bench.send(HOST_PORT.into(), &request(GATEWAY, 50_000, port)).only(1)
}
