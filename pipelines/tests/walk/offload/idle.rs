//! How long offloaded flows stay in the kernel without packets.

use dataplane::flows::SLOTS;

use super::harness::Offloaded;
use super::{SWEEP_INTERVAL, reply, request, segment, with_backends, with_connection};
use crate::prelude::*;

#[test]
fn an_idle_connection_stays_offloaded_until_shortly_before_its_entry_expires() {
    let mut offloaded = with_connection();
    stay_idle(&mut offloaded, 120);
    assert!(offloaded.send(0, &request(ACK)) && offloaded.send(1, &reply(ACK)));
    let mut seconds = IdleTimeout::TCP.seconds() - 100;
    offloaded.sweep_after(SWEEP_INTERVAL);
    offloaded.sweep_after(Duration::from_secs(seconds.into()));
    while offloaded.flows() > 0 {
        offloaded.sweep_after(Duration::from_secs(3));
        assert_eq!(offloaded.phases(), [Phase::Open], "after {seconds} s");
        seconds += 3;
    }
    assert!(seconds >= IdleTimeout::TCP.seconds() - 60, "{seconds}");
    stay_idle(&mut offloaded, 60);
    assert_eq!((offloaded.phases().len(), offloaded.programs.table().entries().count()), (0, 0));
}

#[test]
fn half_open_connection_stops_being_offloaded_after_three_idle_seconds() {
    let mut offloaded = Offloaded::new(with_backends(&[(1, 1)]));
    assert!(!offloaded.send(0, &request(SYN)) && offloaded.send(1, &reply(SYN | ACK)));
    stay_idle(&mut offloaded, 3);
    assert_eq!(offloaded.flows(), 2);
    stay_idle(&mut offloaded, 1);
    assert_eq!((offloaded.flows(), offloaded.phases()), (0, vec![Phase::Answered]));
}

#[test]
fn idle_offloaded_flows_are_evicted_to_make_room_for_new_ones() {
    let mut offloaded = Offloaded::new(Bench::with(|tables| set_acl(tables, 1, &[ANY])));
    offloaded.grow_conntrack(4 * SLOTS);
    let request_and_reply = |port| {
        let ends = [(ip_of(0, false), port), (ip_of(1, false), 443)];
        let request = segment([mac(0), mac(1)], ends, Some(ACK), 0);
        [(0, request), (1, segment([mac(1), mac(0)], [ends[1], ends[0]], Some(ACK), 0))]
    };
    // Returns whether the connection is offloaded.
    let connect = |offloaded: &mut Offloaded, port| {
        let hits = request_and_reply(port)
            .map(|(from, frame)| [(); 3].map(|()| offloaded.send(from, &frame)));
        offloaded.send(0, &request_and_reply(port)[0].1) && hits[1][2]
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
