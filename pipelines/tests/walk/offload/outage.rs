//! Offloaded flows while the daemon is down, and their conntrack entries when it returns.

use rustix::time::{ClockId, clock_gettime};

use super::harness::Offloaded;
use super::{SWEEP_INTERVAL, direct_segment, request, with_connection};
use crate::prelude::*;

const LEASE: Duration = Duration::from_secs(30);

/// Sets the lease to what it would be if the last sweep had been this long ago.
fn stay_down(offloaded: &Offloaded, time: Duration) {
    let uptime = || Duration::try_from(clock_gettime(ClockId::Monotonic)).unwrap();
    std::thread::sleep(time.saturating_sub(uptime()));
    offloaded.programs.table().lease((uptime() + LEASE - time).into());
}

fn datagram_to_vip(port: u16) -> Vec<u8> {
    segment([mac(0), GATEWAY], [v4_sock(0, port), VIP], None, 7)
}

#[test]
fn a_flow_for_any_ports_admits_no_syn_after_the_lease_but_all_other_segments() {
    netdev::require_root!();
    let mut offloaded = Offloaded::new(Bench::new());
    assert!(!offloaded.send(0, &direct_segment(0, 40_000, SYN)));
    for (seconds, admits_syn) in [(20, true), (31, false)] {
        stay_down(&offloaded, Duration::from_secs(seconds));
        let passes = |flags| offloaded.run_tc(0, &direct_segment(0, 40_001, flags)).is_some();
        assert_eq!([SYN, SYN | ACK].map(passes), [admits_syn; 2]);
        assert_eq!([ACK, FIN | ACK, RST].map(passes), [true; 3]);
    }
}

#[test]
fn a_new_flow_does_not_wait_for_a_daemon_that_is_down() {
    netdev::require_root!();
    let mut offloaded = Offloaded::new(Bench::new());
    let frame = direct_segment(0, 40_000, ACK);
    assert!(offloaded.run_tc(0, &frame).is_none() && !offloaded.send(0, &frame));
    assert_eq!(offloaded.run_tc(0, &frame), None);
    stay_down(&offloaded, Duration::from_secs(3));
    assert!(offloaded.run_tc(0, &frame).is_some());
}

#[test]
fn without_a_daemon_the_flow_of_a_udp_connection_ends_only_if_it_is_idle() {
    netdev::require_root!();
    let mut offloaded = Offloaded::new(crate::services::bench());
    let [used, idle] = [40_000, 40_001].map(datagram_to_vip);
    for frame in [&used, &idle] {
        assert!(!offloaded.send(0, frame) && offloaded.send(0, frame));
    }
    stay_down(&offloaded, LEASE + Duration::from_secs(60));
    assert!(offloaded.run_tc(0, &used).is_some());
    stay_down(&offloaded, LEASE + Duration::from_secs(121));
    assert_eq!([used, idle].map(|frame| offloaded.run_tc(0, &frame).is_some()), [true, false]);
}

#[test]
fn conntrack_keeps_the_connections_that_were_used_during_an_outage_and_no_others() {
    netdev::require_root!();
    let mut offloaded = Offloaded::new(crate::services::bench());
    let [used, idle] = [40_000, 40_001].map(datagram_to_vip);
    for frame in [&used, &idle] {
        assert!(!offloaded.send(0, frame) && offloaded.send(0, frame));
    }
    offloaded.sweep_after(SWEEP_INTERVAL);
    let translated = offloaded.run_tc(0, &used).unwrap();
    offloaded.sweep_after(Duration::from_secs(86_400));
    let entries = offloaded.nat_table().iter(offloaded.bench.now().tick()).collect::<Vec<_>>();
    assert_eq!(Vec::from_iter(entries.iter().map(|(entry, _)| entry.client.port)), [40_000]);
    offloaded.revalidate();
    assert_eq!(offloaded.run_tc(0, &used), Some(translated));
}

#[test]
fn the_kernel_answers_arp_like_a_worker_but_only_for_a_flow_and_without_a_daemon() {
    netdev::require_root!();
    let mut offloaded = with_connection();
    let IpAddr::V4(vip) = VIP.0 else { unreachable!("the VIP has IPv4") };
    let asked = arp_request(0, vip.octets());
    assert_eq!(offloaded.run_tc(0, &asked), None);
    stay_down(&offloaded, Duration::from_secs(3));
    assert_eq!(offloaded.run_tc(0, &asked), Some(offloaded.bench.send(0, &asked).only(0)));
    let others = [(0, arp_request(0, [10, 0, 0, 67])), (0, arp_request(2, vip.octets()))];
    for (port, frame) in others.into_iter().chain([(1, asked.clone())]) {
        assert_eq!(offloaded.run_tc(port, &frame), None);
    }
    assert!(!offloaded.send(0, &request(RST)));
    (0..3).for_each(|_| offloaded.sweep_after(SWEEP_INTERVAL));
    stay_down(&offloaded, Duration::from_secs(3));
    assert_eq!((offloaded.flow_entries().count(), offloaded.run_tc(0, &asked)), (0, None));
}
