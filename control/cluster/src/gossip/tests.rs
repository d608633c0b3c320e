//! Unit tests of the failure detector: replays, stalls, and invalid or unknown senders.

use std::ops::Range;

use super::*;

const LOCAL: HostId = HostId(1);
const PEER: HostId = HostId(2);
const BOOT_EPOCH: u64 = 7;
pub(super) const SECOND: Duration = Duration::from_secs(1);

impl Detector {
    pub(super) fn alive(&self) -> usize {
        self.hosts.values().filter(|host| host.liveness == Liveness::Alive).count()
    }
}

/// A detector with one other member, which has not answered yet.
fn detector(local: HostId, boot_epoch: u64) -> Detector {
    let mut detector = Detector::new(local, boot_epoch, Duration::ZERO);
    detector.set_members(&BTreeSet::from([LOCAL, PEER]), Duration::ZERO);
    detector
}

/// Exchanges messages between two hosts for a time, and returns those sent to the first.
fn exchange(local: &mut Detector, peer: &mut Detector, time: Range<Duration>) -> Vec<Vec<u8>> {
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
    let [mut local, mut peer] = [LOCAL, PEER].map(|host| detector(host, BOOT_EPOCH));
    // Long enough to capture a reply for every probe number.
    let captured = exchange(&mut local, &mut peer, Duration::ZERO..60 * SECOND);
    assert_eq!((local.alive(), peer.alive()), (1, 1));
    let mut now = 60 * SECOND;
    while local.alive() > 0 {
        for message in &captured {
            let _ = local.receive(message, now);
        }
        now = local.due();
        local.handle_timeout(now);
        assert!(now < 65 * SECOND);
    }
    local.changes();
    // Replays to the same detector, and to one that has just restarted.
    for mut detector in [local, detector(LOCAL, BOOT_EPOCH + 1)] {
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
    let [mut local, mut peer] = [LOCAL, PEER].map(|host| detector(host, BOOT_EPOCH));
    exchange(&mut local, &mut peer, Duration::ZERO..SECOND);
    local.changes();
    while local.changes().is_empty() {
        local.handle_timeout(local.due());
        assert!(local.due() < 2 * SECOND);
    }
    // Both hosts were suspended, as VMs on one hypervisor may be.
    exchange(&mut local, &mut peer, 60 * SECOND..61 * SECOND);
    let alive = Change { host: PEER, liveness: Liveness::Alive, has_returned: false };
    assert_eq!(local.changes(), [alive]);
}

#[test]
fn silent_host_stays_suspect_until_it_is_removed() {
    let mut local = detector(LOCAL, BOOT_EPOCH);
    let suspect = Change { host: PEER, liveness: Liveness::Suspect, has_returned: false };
    assert_eq!(local.changes(), [suspect]);
    while local.due() < 60 * SECOND {
        local.handle_timeout(local.due());
        assert_eq!(local.changes(), []);
    }
    local.set_members(&BTreeSet::from([LOCAL]), local.due());
    local.take_outgoing();
    local.handle_timeout(local.due());
    assert_eq!(local.take_outgoing(), []);
}

#[test]
fn malformed_messages_and_unknown_senders_are_rejected() {
    let [mut local, mut peer] = [LOCAL, PEER].map(|host| detector(host, BOOT_EPOCH));
    let captured = exchange(&mut local, &mut peer, Duration::ZERO..SECOND);
    let longest = captured.iter().max_by_key(|message| message.len()).unwrap();
    for length in 0..longest.len() {
        let result = local.receive(&longest[..length], SECOND);
        let is_header = length == size_of::<MessageHeader>();
        let expected = if is_header { Rejection::Replay } else { Rejection::Malformed };
        assert_eq!(result, Err(expected), "{length}");
    }
    let non_member = GossipId::new(HostId(3), 1);
    let hello = MessageHeader::hello(non_member, 0, *local.foca.identity());
    assert_eq!(local.receive(hello.as_bytes(), SECOND), Err(Rejection::UnknownSender));
    assert_eq!(local.hosts.len(), 1);
}

#[test]
fn gossip_about_non_members_is_ignored() {
    let [mut local, mut peer] = [LOCAL, PEER].map(|host| detector(host, BOOT_EPOCH));
    let non_member = HostId(3);
    peer.set_members(&BTreeSet::from([LOCAL, PEER, non_member]), Duration::ZERO);
    let members = iter::once(Member::alive(GossipId::new(non_member, 1)));
    peer.foca.apply_many(members, true, &mut peer.effects).unwrap();
    let captured = exchange(&mut local, &mut peer, Duration::ZERO..SECOND);
    let mentions_non_member = |message: &Vec<u8>| {
        let (_, updates) = message::parse(message).unwrap();
        updates.iter().any(|update| update.id.host() == non_member)
    };
    assert!(captured.iter().any(mentions_non_member));
    assert_eq!(local.foca.iter_membership_state().count(), 1);
}
