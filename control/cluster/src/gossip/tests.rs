//! Unit tests of the failure detector: replays, stalls, and invalid or unknown senders.

use super::*;

const OWN: HostId = HostId(1);
const OTHER: HostId = HostId(2);
const BOOT_EPOCH: u64 = 7;

impl Detector {
    pub(super) fn alive(&self) -> usize {
        self.hosts.values().filter(|host| host.liveness == Liveness::Alive).count()
    }
}

/// A detector with one other member, which has not answered yet.
fn detector(own: HostId, start: u64) -> Detector {
    let mut detector = Detector::new(own, start, Duration::ZERO);
    detector.set_members(&BTreeSet::from([OWN, OTHER]), Duration::ZERO);
    detector
}

/// Exchanges messages between two hosts for a time, and returns those sent to the first.
fn exchange(
    one: &mut Detector,
    other: &mut Detector,
    from: Duration,
    time: Duration,
) -> Vec<Vec<u8>> {
    let mut received = Vec::new();
    let mut now = from;
    while now < from + time {
        now += Duration::from_millis(10);
        for detector in [&mut *one, &mut *other] {
            detector.handle_timeout(now);
        }
        for (to, message) in one.take_outgoing() {
            assert_eq!(to, OTHER);
            let _ = other.receive(&message, now);
        }
        for (_, message) in other.take_outgoing() {
            let _ = one.receive(&message, now);
            received.push(message);
        }
    }
    received
}

const SECOND: Duration = Duration::from_secs(1);

#[test]
fn a_stable_cluster_needs_one_timer_per_probe() {
    let [normal, slow] = [false, true].map(timers_in_ten_seconds);
    assert!((49..=52).contains(&normal) && (9..=12).contains(&slow), "{normal}, {slow}");
}

fn timers_in_ten_seconds(probes_slowly: bool) -> usize {
    let (mut own, mut other) = (detector(OWN, BOOT_EPOCH), detector(OTHER, BOOT_EPOCH));
    own.set_slow_probing(probes_slowly);
    exchange(&mut own, &mut other, Duration::ZERO, 10 * SECOND);
    let mut timers = 0;
    while own.due() < 20 * SECOND {
        let now = own.due().min(other.due());
        timers += usize::from(now == own.due());
        // A probe and its reply.
        for _ in 0..2 {
            own.handle_timeout(now);
            other.handle_timeout(now);
            own.take_outgoing()
                .iter()
                .for_each(|(_, message)| other.receive(message, now).unwrap());
            other
                .take_outgoing()
                .iter()
                .for_each(|(_, message)| own.receive(message, now).unwrap());
        }
    }
    assert_eq!((own.alive(), own.stalled), (1, Duration::ZERO));
    timers
}

#[test]
fn replayed_messages_do_not_revive_a_dead_host() {
    let (mut own, mut other) = (detector(OWN, BOOT_EPOCH), detector(OTHER, BOOT_EPOCH));
    // Long enough to capture a reply for every probe number.
    let captured = exchange(&mut own, &mut other, Duration::ZERO, 60 * SECOND);
    assert_eq!((own.alive(), other.alive()), (1, 1));
    let mut now = 60 * SECOND;
    while own.alive() > 0 {
        for message in &captured {
            let _ = own.receive(message, now);
        }
        now = own.due();
        own.handle_timeout(now);
        assert!(now < 65 * SECOND);
    }
    own.changes();
    // Replays to the same detector, and to one that has just restarted.
    for mut detector in [own, detector(OWN, BOOT_EPOCH + 1)] {
        for message in captured.iter().cycle().take(3 * captured.len()) {
            now += Duration::from_millis(1);
            let _ = detector.receive(message, now);
            detector.handle_timeout(now);
            assert_eq!(detector.alive(), 0);
        }
        assert!(detector.changes().iter().all(|change| change.liveness != Liveness::Alive));
    }
}

#[test]
fn local_stall_does_not_count_against_the_suspicion_timeout() {
    let (mut own, mut other) = (detector(OWN, BOOT_EPOCH), detector(OTHER, BOOT_EPOCH));
    exchange(&mut own, &mut other, Duration::ZERO, SECOND);
    own.changes();
    while own.changes().is_empty() {
        own.handle_timeout(own.due());
        assert!(own.due() < 2 * SECOND);
    }
    // Both hosts were suspended, as VMs on one hypervisor may be.
    exchange(&mut own, &mut other, 60 * SECOND, SECOND);
    assert_eq!(
        own.changes(),
        [Change { host: OTHER, liveness: Liveness::Alive, has_returned: false }]
    );
}

#[test]
fn silent_host_stays_suspect_until_it_is_removed() {
    let mut own = detector(OWN, BOOT_EPOCH);
    let suspect = Change { host: OTHER, liveness: Liveness::Suspect, has_returned: false };
    assert_eq!(own.changes(), [suspect]);
    while own.due() < 60 * SECOND {
        own.handle_timeout(own.due());
        assert_eq!(own.changes(), []);
    }
    own.set_members(&BTreeSet::from([OWN]), own.due());
    own.take_outgoing();
    own.handle_timeout(own.due());
    assert_eq!(own.take_outgoing(), []);
}

#[test]
fn malformed_messages_and_unknown_senders_are_rejected() {
    let (mut own, mut other) = (detector(OWN, BOOT_EPOCH), detector(OTHER, BOOT_EPOCH));
    let captured = exchange(&mut own, &mut other, Duration::ZERO, SECOND);
    let longest = captured.iter().max_by_key(|message| message.len()).unwrap();
    for length in 0..longest.len() {
        let cut = own.receive(&longest[..length], SECOND);
        let is_head = length == size_of::<MessageHeader>();
        let expected = if is_head { MessageRejection::Replay } else { MessageRejection::Malformed };
        assert_eq!(cut, Err(expected), "{length}");
    }
    let non_member = GossipId::new(HostId(3), 1);
    let hello = MessageHeader::hello(non_member, 0, *own.foca.identity());
    assert_eq!(own.receive(hello.as_bytes(), SECOND), Err(MessageRejection::UnknownSender));
    assert_eq!(own.hosts.len(), 1);
}

#[test]
fn gossip_about_non_members_is_ignored() {
    let (mut own, mut other) = (detector(OWN, BOOT_EPOCH), detector(OTHER, BOOT_EPOCH));
    let non_member = HostId(3);
    other.set_members(&BTreeSet::from([OWN, OTHER, non_member]), Duration::ZERO);
    let received = iter::once(Member::alive(GossipId::new(non_member, 1)));
    other.foca.apply_many(received, true, &mut other.effects).unwrap();
    let captured = exchange(&mut own, &mut other, Duration::ZERO, SECOND);
    let mentions_non_member = |message: &Vec<u8>| {
        let (_, updates) = message::parse(message).unwrap();
        updates.iter().any(|update| update.id.host() == non_member)
    };
    assert!(captured.iter().any(mentions_non_member));
    assert_eq!(own.foca.iter_membership_state().count(), 1);
}
