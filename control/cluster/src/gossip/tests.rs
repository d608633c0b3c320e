//! Unit tests of the failure detector: replays, stalls, and invalid or unknown senders.

use super::*;

const OWN: HostId = HostId(1);
const OTHER: HostId = HostId(2);
const STARTED: u64 = 7;

impl Detector {
    pub(super) fn alive(&self) -> usize {
        self.hosts.values().filter(|host| host.liveness == Liveness::Alive).count()
    }
}

/// One that knows of another host, and has not heard it.
fn detector(own: HostId, start: u64) -> Detector {
    let mut detector = Detector::new(own, start, Duration::ZERO);
    detector.know(&BTreeSet::from([OWN, OTHER]), Duration::ZERO);
    detector
}

/// Lets two hosts talk for a while; answers all that was said to the first one.
fn talk(one: &mut Detector, other: &mut Detector, from: Duration, time: Duration) -> Vec<Vec<u8>> {
    let mut heard = Vec::new();
    let mut now = from;
    while now < from + time {
        now += Duration::from_millis(10);
        for detector in [&mut *one, &mut *other] {
            detector.pass(now);
        }
        for (to, message) in one.sent() {
            assert_eq!(to, OTHER);
            let _ = other.hear(&message, now);
        }
        for (_, message) in other.sent() {
            let _ = one.hear(&message, now);
            heard.push(message);
        }
    }
    heard
}

const SECOND: Duration = Duration::from_secs(1);

#[test]
fn a_stable_cluster_needs_one_timer_per_probe() {
    let [normal, slow] = [false, true].map(timers_in_ten_seconds);
    assert!((49..=52).contains(&normal) && (9..=12).contains(&slow), "{normal}, {slow}");
}

fn timers_in_ten_seconds(probes_slowly: bool) -> usize {
    let (mut own, mut other) = (detector(OWN, STARTED), detector(OTHER, STARTED));
    own.set_slow_probing(probes_slowly);
    talk(&mut own, &mut other, Duration::ZERO, 10 * SECOND);
    let mut timers = 0;
    while own.due() < 20 * SECOND {
        let now = own.due().min(other.due());
        timers += usize::from(now == own.due());
        // A probe and its reply.
        for _ in 0..2 {
            own.pass(now);
            other.pass(now);
            own.sent().iter().for_each(|(_, message)| other.hear(message, now).unwrap());
            other.sent().iter().for_each(|(_, message)| own.hear(message, now).unwrap());
        }
    }
    assert_eq!((own.alive(), own.missed), (1, Duration::ZERO));
    timers
}

#[test]
fn copies_of_what_a_dead_host_said_do_not_bring_it_back() {
    let (mut own, mut other) = (detector(OWN, STARTED), detector(OTHER, STARTED));
    // For so long that an answer to each probe is among them.
    let said = talk(&mut own, &mut other, Duration::ZERO, 60 * SECOND);
    assert_eq!((own.alive(), other.alive()), (1, 1));
    let mut now = 60 * SECOND;
    while own.alive() > 0 {
        for message in &said {
            let _ = own.hear(message, now);
        }
        now = own.due();
        own.pass(now);
        assert!(now < 65 * SECOND);
    }
    own.changes();
    // The same start, and another one that knows of nobody.
    for mut detector in [own, detector(OWN, STARTED + 1)] {
        for message in said.iter().cycle().take(3 * said.len()) {
            now += Duration::from_millis(1);
            let _ = detector.hear(message, now);
            detector.pass(now);
            assert_eq!(detector.alive(), 0);
        }
        assert!(detector.changes().iter().all(|change| change.liveness != Liveness::Alive));
    }
}

#[test]
fn a_suspect_host_has_no_less_time_because_this_one_did_not_run() {
    let (mut own, mut other) = (detector(OWN, STARTED), detector(OTHER, STARTED));
    talk(&mut own, &mut other, Duration::ZERO, SECOND);
    own.changes();
    while own.changes().is_empty() {
        own.pass(own.due());
        assert!(own.due() < 2 * SECOND);
    }
    // Both were suspended then, as machines of one hypervisor may be.
    talk(&mut own, &mut other, 60 * SECOND, SECOND);
    assert_eq!(own.changes(), [Change { host: OTHER, liveness: Liveness::Alive, is_back: false }]);
}

#[test]
fn who_is_never_heard_stays_suspect_and_is_gone_when_managers_say_so() {
    let mut own = detector(OWN, STARTED);
    let suspect = Change { host: OTHER, liveness: Liveness::Suspect, is_back: false };
    assert_eq!(own.changes(), [suspect]);
    while own.due() < 60 * SECOND {
        own.pass(own.due());
        assert_eq!(own.changes(), []);
    }
    own.know(&BTreeSet::from([OWN]), own.due());
    own.sent();
    own.pass(own.due());
    assert_eq!(own.sent(), []);
}

#[test]
fn nonsense_and_strangers_are_not_heard() {
    let (mut own, mut other) = (detector(OWN, STARTED), detector(OTHER, STARTED));
    let said = talk(&mut own, &mut other, Duration::ZERO, SECOND);
    let longest = said.iter().max_by_key(|message| message.len()).unwrap();
    for length in 0..longest.len() {
        let cut = own.hear(&longest[..length], SECOND);
        let is_head = length == size_of::<MessageHeader>();
        let expected = if is_head { MessageRejection::Copy } else { MessageRejection::Nonsense };
        assert_eq!(cut, Err(expected), "{length}");
    }
    let stranger = GossipId::new(HostId(3), 1);
    let hello = MessageHeader::hello(stranger, 0, *own.foca.identity());
    assert_eq!(own.hear(hello.as_bytes(), SECOND), Err(MessageRejection::Stranger));
    assert_eq!(own.hosts.len(), 1);
}

#[test]
fn nobody_is_taken_up_who_does_not_belong_to_the_cluster() {
    let (mut own, mut other) = (detector(OWN, STARTED), detector(OTHER, STARTED));
    let stranger = HostId(3);
    other.know(&BTreeSet::from([OWN, OTHER, stranger]), Duration::ZERO);
    let heard = iter::once(Member::alive(GossipId::new(stranger, 1)));
    other.foca.apply_many(heard, true, &mut other.effects).unwrap();
    let said = talk(&mut own, &mut other, Duration::ZERO, SECOND);
    let of_stranger = |message: &Vec<u8>| {
        let (_, updates) = message::parse(message).unwrap();
        updates.iter().any(|update| update.name.host() == stranger)
    };
    assert!(said.iter().any(of_stranger));
    assert_eq!(own.foca.iter_membership_state().count(), 1);
}
