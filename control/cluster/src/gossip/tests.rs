//! Unit tests of the failure detector: replays, stalls, and invalid or unknown senders.

use std::ops::Range;

use super::*;

const LOCAL: HostId = HostId(1);
const PEER: HostId = HostId(2);
const BOOT_EPOCH: u64 = 7;
pub(super) const SECOND: Duration = Duration::from_secs(1);

impl Detector {
    pub(super) fn alive_count(&self) -> usize {
        self.hosts.values().filter(|host| host.liveness == Liveness::Alive).count()
    }
}

/// A detector with one other member, which has not answered yet.
fn new_detector(local: HostId, boot_epoch: u64) -> Detector {
    let mut detector = Detector::new(local, boot_epoch, Duration::ZERO);
    detector.set_members(&BTreeSet::from([LOCAL, PEER]), Duration::ZERO);
    detector
}

/// Runs two failure detectors against each other during `time`, and returns the messages that
/// `local` received.
fn run_gossip(local: &mut Detector, peer: &mut Detector, time: Range<Duration>) -> Vec<Vec<u8>> {
    let mut received = Vec::new();
    let mut now = time.start;
    while now < time.end {
        now += Duration::from_millis(10);
        local.handle_timeout(now);
        peer.handle_timeout(now);
        for (to, message) in local.take_outgoing() {
            assert_eq!(to, PEER);
            let _ = peer.receive(&message, now);
        }
        for (_, message) in peer.take_outgoing() {
            let _ = local.receive(&message, now);
            received.push(message);
        }
    }
    received
}

#[test]
fn replayed_messages_do_not_revive_a_dead_host() {
    let [mut local, mut peer] = [LOCAL, PEER].map(|host| new_detector(host, BOOT_EPOCH));
    // The exchange runs long enough to capture a reply for every probe number.
    let captured_messages = run_gossip(&mut local, &mut peer, Duration::ZERO..60 * SECOND);
    assert_eq!((local.alive_count(), peer.alive_count()), (1, 1));
    let mut now = 60 * SECOND;
    while local.alive_count() > 0 {
        for message in &captured_messages {
            let _ = local.receive(message, now);
        }
        now = local.next_deadline();
        local.handle_timeout(now);
        assert!(now < 65 * SECOND);
    }
    local.take_changes();
    // The captured messages are replayed to the original detector, and to one that has just
    // restarted.
    for mut detector in [local, new_detector(LOCAL, BOOT_EPOCH + 1)] {
        for message in captured_messages.iter().cycle().take(3 * captured_messages.len()) {
            now += Duration::from_millis(1);
            let _ = detector.receive(message, now);
            detector.handle_timeout(now);
            assert_eq!(detector.alive_count(), 0);
        }
        assert!(detector.take_changes().iter().all(|change| change.liveness != Liveness::Alive));
    }
}

#[test]
fn peer_is_not_declared_dead_for_time_in_which_the_local_host_was_suspended() {
    let [mut local, mut peer] = [LOCAL, PEER].map(|host| new_detector(host, BOOT_EPOCH));
    run_gossip(&mut local, &mut peer, Duration::ZERO..SECOND);
    local.take_changes();
    while local.take_changes().is_empty() {
        local.handle_timeout(local.next_deadline());
        assert!(local.next_deadline() < 2 * SECOND);
    }
    // The clock jumps by a minute, as if both hosts were VMs on a suspended hypervisor.
    run_gossip(&mut local, &mut peer, 60 * SECOND..61 * SECOND);
    let alive_event = LivenessChange { host: PEER, liveness: Liveness::Alive, has_returned: false };
    assert_eq!(local.take_changes(), [alive_event]);
}

#[test]
fn host_that_never_answered_stays_suspect_until_it_is_removed() {
    let mut local = new_detector(LOCAL, BOOT_EPOCH);
    let suspect_event =
        LivenessChange { host: PEER, liveness: Liveness::Suspect, has_returned: false };
    assert_eq!(local.take_changes(), [suspect_event]);
    while local.next_deadline() < 60 * SECOND {
        local.handle_timeout(local.next_deadline());
        assert_eq!(local.take_changes(), []);
    }
    local.set_members(&BTreeSet::from([LOCAL]), local.next_deadline());
    local.take_outgoing();
    local.handle_timeout(local.next_deadline());
    assert_eq!(local.take_outgoing(), []);
}

#[test]
fn malformed_messages_and_unknown_senders_are_rejected() {
    let [mut local, mut peer] = [LOCAL, PEER].map(|host| new_detector(host, BOOT_EPOCH));
    let captured_messages = run_gossip(&mut local, &mut peer, Duration::ZERO..SECOND);
    let longest_message = captured_messages.iter().max_by_key(|message| message.len()).unwrap();
    for length in 0..longest_message.len() {
        let result = local.receive(&longest_message[..length], SECOND);
        let is_header_only = length == size_of::<MessageHeader>();
        let expected = if is_header_only { Rejection::Replay } else { Rejection::Malformed };
        assert_eq!(result, Err(expected), "{length}");
    }
    let non_member = GossipId::new(HostId(3), 1);
    let hello = MessageHeader::hello(non_member, 0, *local.foca.identity());
    assert_eq!(local.receive(hello.as_bytes(), SECOND), Err(Rejection::UnknownSender));
    assert_eq!(local.hosts.len(), 1);
}

#[test]
fn gossip_about_non_members_is_ignored() {
    let [mut local, mut peer] = [LOCAL, PEER].map(|host| new_detector(host, BOOT_EPOCH));
    let non_member = HostId(3);
    peer.set_members(&BTreeSet::from([LOCAL, PEER, non_member]), Duration::ZERO);
    let members = iter::once(Member::alive(GossipId::new(non_member, 1)));
    peer.foca.apply_many(members, true, &mut peer.runtime).unwrap();
    let captured_messages = run_gossip(&mut local, &mut peer, Duration::ZERO..SECOND);
    let mentions_non_member = |message: &Vec<u8>| {
        let (_, updates) = message::parse(message).unwrap();
        updates.iter().any(|update| update.id.host() == non_member)
    };
    assert!(captured_messages.iter().any(mentions_non_member));
    assert_eq!(local.foca.iter_membership_state().count(), 1);
}
