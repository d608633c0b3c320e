//! How long offloaded flows stay in the kernel without packets.

use dataplane::flows::SLOTS;

use super::harness::Offloaded;
use super::{SWEEP_INTERVAL, reply, request, with_connection};
use crate::prelude::*;

#[test]
fn an_idle_connection_stays_offloaded_until_shortly_before_its_entry_expires() {
    netdev::require_root!();
    let mut offloaded = with_connection();
    stay_idle(&mut offloaded, 120);
    assert!(offloaded.send(0, &request(ACK)) && offloaded.send(1, &reply(ACK)));
    let mut seconds = IdleTimeout::TCP.seconds() - 100;
    offloaded.sweep_after(SWEEP_INTERVAL);
    offloaded.sweep_after(Duration::from_secs(seconds.into()));
    while offloaded.flows() > 0 {
        offloaded.sweep_after(Duration::from_secs(3));
        assert_eq!(offloaded.bench.phases(), [Phase::Open], "after {seconds} s");
        seconds += 3;
    }
    assert!(seconds >= IdleTimeout::TCP.seconds() - 60, "{seconds}");
    stay_idle(&mut offloaded, 60);
    assert_eq!((offloaded.bench.phases().len(), offloaded.flow_entries().count()), (0, 0));
}

#[test]
fn half_open_connection_stops_being_offloaded_after_three_idle_seconds() {
    netdev::require_root!();
    let mut offloaded = Offloaded::new(with_backends(&[(1, 1)]));
    assert!(!offloaded.send(0, &request(SYN)) && offloaded.send(1, &reply(SYN | ACK)));
    stay_idle(&mut offloaded, 3);
    assert_eq!(offloaded.flows(), 2);
    stay_idle(&mut offloaded, 1);
    assert_eq!((offloaded.flows(), offloaded.bench.phases()), (0, vec![Phase::SynAckSent]));
}

#[test]
fn idle_offloaded_flows_are_evicted_to_make_room_for_new_ones() {
    netdev::require_root!();
    let mut offloaded = Offloaded::new(Bench::with(|tables| set_acl(tables, 1, &[ANY])));
    offloaded.set_conntrack(conntrack_tables(4 * SLOTS));
    // Returns whether the connection is offloaded.
    let connect = |offloaded: &mut Offloaded, port| {
        let (client, server) = (v4_sock(0, port), v4_sock(1, 443));
        let request = segment([mac(0), mac(1)], [client, server], Some(ACK), 0);
        let reply = segment([mac(1), mac(0)], [server, client], Some(ACK), 0);
        (0..3).for_each(|_| _ = offloaded.send(0, &request));
        let [.., is_reply_offloaded] = [(); 3].map(|()| offloaded.send(1, &reply));
        offloaded.send(0, &request) && is_reply_offloaded
    };
    (1000..20_000).for_each(|port| _ = connect(&mut offloaded, port));
    assert!(!connect(&mut offloaded, 20_000), "both ports have used their shares");
    stay_idle(&mut offloaded, 4);
    assert_eq!(offloaded.flows(), SLOTS / 4);
    (0..2).for_each(|_| offloaded.sweep_after(SWEEP_INTERVAL));
    assert!((21_000..22_000).filter(|port| connect(&mut offloaded, *port)).count() >= 990);
}

fn stay_idle(offloaded: &mut Offloaded, seconds: u32) {
    (0..seconds).for_each(|_| offloaded.sweep_after(Duration::from_secs(1)));
}
