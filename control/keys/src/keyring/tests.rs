//! Tests of the keyring with a simulated clock: first step by step, then with two hosts that
//! restart and suspend, over a network that loses, delays and reorders.

mod policy;
mod world;

use dataplane::aead::Cipher;
use dataplane::ids::PortId;
use pipelines::tables::fdb::PortGeneration;
use proptest::prelude::*;
use zeroize::Zeroizing;

use super::super::message::SaParameters;
use super::super::secret::Role;
use super::super::{Direction, Sa};
use super::epochs::MAX_GRACE_PERIOD;
use super::peer_state::EXCHANGE_TIMEOUT;
use super::*;

const PEER: PeerId = PeerId { port: PortId(7), generation: PortGeneration::FIRST };
const HOUR: Duration = Duration::from_secs(3600);

/// A keyring with one peer that is wished, played by the test.
struct Rig {
    ring: Keyring,
    now: Duration,
}

/// Lower fingerprints prevail.
fn peer(fingerprint: u8) -> Peer {
    let address = [192, 0, 2, fingerprint].into();
    Peer { id: PEER, address, fingerprint: Fingerprint([fingerprint; 32]) }
}

fn wish(peers: &[Peer]) -> KeyingSpec {
    let address = Some([192, 0, 2, 100].into());
    KeyingSpec { address, peers: peers.to_vec(), ..KeyingSpec::default() }
}

fn secret(number: u8) -> Secret {
    Secret(Zeroizing::new([number; 32]))
}

fn spi(number: u32) -> Spi {
    Spi::new(number).unwrap()
}

fn terms() -> SaParameters {
    SaParameters::new(Cipher::Aes256Gcm, 3, 24 * HOUR)
}

impl Rig {
    /// With the fingerprint 5 and two workers; SPIs count from 1,000.
    fn new(peers: &[Peer]) -> Self {
        let mut number = 999;
        let random = Box::new(move || {
            number += 1;
            number
        });
        let host = Host { fingerprint: Fingerprint([5; 32]), workers: 2 };
        let mut rig = Self { ring: Keyring::new(host, random), now: HOUR };
        rig.ring.follow(&wish(peers), rig.now);
        rig
    }

    /// All that is to be done now.
    fn actions(&mut self) -> Vec<Action> {
        self.ring.tend(self.now);
        std::iter::from_fn(|| self.ring.action()).collect()
    }

    /// Lets time pass until the next connection is to be made.
    fn connects(&mut self) -> ConnectionId {
        loop {
            if let Some(Action::Connect { link, .. }) = self.actions().pop() {
                return link;
            }
            self.now = self.ring.due().unwrap();
        }
    }

    fn hear(&mut self, link: ConnectionId, message: Message) -> Vec<Action> {
        self.ring.received(link, message, self.now);
        self.actions()
    }

    fn apply(&mut self, link: ConnectionId) -> Vec<Action> {
        self.ring.applied(link, self.now);
        self.actions()
    }

    /// Takes up an epoch as initiator; the peer's SPIs count from `first`.
    fn exchange(&mut self, first: u32) -> Vec<Command> {
        let link = self.connects();
        self.ring.connected(link, secret(1), self.now);
        let mut done = self.actions();
        done.extend(self.hear(link, Message::Accept { terms: terms(), sending: None }));
        done.extend(self.apply(link));
        let (spis, sending) = (vec![spi(first), spi(first + 1)], Some(spi(first + 99)));
        done.extend(self.hear(link, Message::Installed { spis, sending }));
        done.extend(self.apply(link));
        commands(done)
    }

    fn status(&self) -> Status {
        self.ring.status(self.now).remove(0)
    }
}

fn commands(actions: Vec<Action>) -> Vec<Command> {
    let commands = actions.into_iter().filter_map(|action| match action {
        Action::Apply { commands, .. } => Some(commands),
        _ => None,
    });
    commands.flatten().collect()
}

/// What is to be done, in short.
fn told(actions: &[Action]) -> Vec<String> {
    let sa = |way, sa: &Sa| format!("{way} {} {} {}", sa.worker, sa.spi.to_u32(), sa.cipher);
    let command = |command: &Command| match command {
        Command::InstallInbound(inbound) => sa("in", inbound),
        Command::InstallOutbound(outbound) => sa("out", outbound),
        Command::Remove { direction, worker, spi, .. } => {
            format!("remove {direction:?} {worker} {}", spi.to_u32())
        }
    };
    let mut lines = Vec::new();
    for action in actions {
        match action {
            Action::Connect { .. } => lines.push("connect".to_owned()),
            Action::Close(_) => lines.push("close".to_owned()),
            Action::Send { message, .. } => {
                lines.push(String::from_utf8(message.encode()).unwrap().trim_end().to_owned());
            }
            Action::Apply { commands, .. } => lines.extend(commands.iter().map(command)),
            Action::Warn { .. } => lines.push("warn".to_owned()),
            Action::Alarm(_) => lines.push("alarm".to_owned()),
            Action::Detour(_) => lines.push("detour".to_owned()),
            Action::Relieve(_) => lines.push("relieve".to_owned()),
        }
    }
    lines
}

#[test]
fn the_initiator_receives_before_it_says_so_and_sends_last() {
    let mut rig = Rig::new(&[peer(9)]);
    let link = rig.connects();
    rig.ring.connected(link, secret(1), rig.now);
    let terms_of = |cipher, workers| {
        format!(
            r#"{{"cipher":"{cipher}","workers":{workers},"lifetime_ms":86400000,"udp_encap":false}}"#
        )
    };
    let propose = format!(r#"{{"propose":{}}}"#, terms_of("aes-128-gcm", 2));
    assert_eq!(told(&rig.actions()), [propose]);
    let accept = Message::Accept { terms: terms(), sending: None };
    let inbound = ["in 0 1000 aes-256-gcm", "in 1 1001 aes-256-gcm", "in 2 1002 aes-256-gcm"];
    assert_eq!(told(&rig.hear(link, accept)), inbound);
    let installed = r#"{"installed":{"spis":[1000,1001,1002],"sending":null}}"#;
    assert_eq!(told(&rig.apply(link)), [installed]);
    let theirs = Message::Installed { spis: vec![spi(2000), spi(2001)], sending: Some(spi(1000)) };
    assert_eq!(told(&rig.hear(link, theirs)), ["out 0 2000 aes-128-gcm", "out 1 2001 aes-128-gcm"]);
    assert_eq!(told(&rig.apply(link)), [r#"{"sending":2000}"#, "close"]);
}

#[test]
fn the_responder_does_both_before_it_answers() {
    let mut rig = Rig::new(&[]);
    let link = rig.ring.link();
    rig.ring.accepted(link, Fingerprint([9; 32]), secret(1), rig.now);
    assert_eq!(told(&rig.actions()), ["close"], "nobody is wished");
    rig.ring.follow(&wish(&[peer(9)]), rig.now);
    let link = rig.ring.link();
    rig.ring.accepted(link, Fingerprint([9; 32]), secret(1), rig.now);
    assert!(rig.actions().is_empty(), "it does not connect as well");
    let accept = r#"{"accept":{"terms":{"cipher":"aes-128-gcm","workers":2,"lifetime_ms":86400000,"udp_encap":false},"sending":null}}"#;
    assert_eq!(told(&rig.hear(link, Message::Propose(terms()))), [accept]);
    let theirs = Message::Installed { spis: vec![spi(2000), spi(2001)], sending: None };
    let all = [
        "in 0 1000 aes-256-gcm",
        "in 1 1001 aes-256-gcm",
        "in 2 1002 aes-256-gcm",
        "out 0 2000 aes-128-gcm",
        "out 1 2001 aes-128-gcm",
    ];
    assert_eq!(told(&rig.hear(link, theirs)), all);
    let installed = r#"{"installed":{"spis":[1000,1001,1002],"sending":2000}}"#;
    assert_eq!(told(&rig.apply(link)), [installed]);
    assert_eq!(told(&rig.hear(link, Message::Sending(spi(1000)))), ["close"]);
}

/// What one host seals with, the other one opens with.
#[test]
fn both_hosts_have_the_same_keys() {
    let mut rig = Rig::new(&[peer(9)]);
    for command in rig.exchange(2000) {
        let (sa, sender) = match &command {
            Command::InstallInbound(sa) => (sa, Role::Responder),
            Command::InstallOutbound(sa) => (sa, Role::Initiator),
            Command::Remove { .. } => panic!("{command:?}"),
        };
        let theirs = secret(1).material(sender, sa.worker, sa.spi, sa.cipher);
        assert_eq!((sa.material.key(), sa.material.salt()), (theirs.key(), theirs.salt()));
    }
}

#[test]
fn keys_are_renewed_by_time_and_the_old_ones_go_after_a_while() {
    let mut rig = Rig::new(&[peer(9)]);
    rig.exchange(2000);
    let begun = rig.now;
    let link = rig.connects();
    let age = rig.now - begun;
    assert!((12 * HOUR * 9 / 10..=12 * HOUR).contains(&age), "{age:?}");
    rig.ring.connected(link, secret(2), rig.now);
    rig.actions();
    // The peer goes on by what it has, and so it is kept.
    rig.hear(link, Message::Accept { terms: terms(), sending: Some(spi(1001)) });
    let said = told(&rig.apply(link));
    assert_eq!(said, [r#"{"installed":{"spis":[1004,1005,1006],"sending":2000}}"#]);
    assert_eq!(rig.status().inbound, 6);
    let (spis, sending) = (vec![spi(3000), spi(3001)], Some(spi(1004)));
    rig.hear(link, Message::Installed { spis, sending });
    rig.apply(link);
    assert_eq!(rig.status().inbound, 6);
    rig.now += MAX_GRACE_PERIOD;
    let gone = ["remove Inbound 0 1000", "remove Inbound 1 1001", "remove Inbound 2 1002"];
    assert_eq!(told(&rig.actions()), gone);
}

/// Without an answer SAs go on for a day, and both directions have an end.
#[test]
fn keys_that_are_not_renewed_end() {
    let mut rig = Rig::new(&[peer(9)]);
    rig.exchange(2000);
    let begun = rig.now;
    let (mut outbound, mut inbound, mut tries, mut alarms) = (None, None, 0, Vec::new());
    while inbound.is_none() {
        rig.now = rig.ring.due().unwrap();
        for line in told(&rig.actions()) {
            match line.as_str() {
                "connect" => tries += 1,
                "alarm" => alarms.push((rig.now - begun).as_secs() / 60),
                "remove Outbound 0 2000" => outbound = Some(rig.now - begun),
                "remove Inbound 0 1000" => inbound = Some(rig.now - begun),
                _ => {}
            }
        }
    }
    assert_eq!(outbound, Some(24 * HOUR));
    assert_eq!(alarms, [18 * 60], "in minutes");
    assert_eq!(
        inbound,
        Some(24 * HOUR + EXCHANGE_TIMEOUT + MAX_GRACE_PERIOD),
        "the peer may have begun later"
    );
    assert!((12 * 3600 / 40..=13 * 3600 / 25).contains(&tries), "{tries} tries in 12 hours");
}

#[test]
fn a_peer_that_shares_no_network_any_more_leaves_nothing() {
    let mut rig = Rig::new(&[peer(9)]);
    rig.exchange(2000);
    let renewed = Peer { fingerprint: Fingerprint([8; 32]), ..peer(9) };
    for wished in [&[renewed][..], &[]] {
        rig.now += Duration::from_secs(1);
        rig.ring.follow(&wish(wished), rig.now);
        let told = told(&rig.actions());
        let removed = told.iter().filter(|line| line.starts_with("remove")).count();
        assert_eq!(removed, if wished.is_empty() { 0 } else { 5 }, "{told:?}");
        assert_eq!(told.iter().any(|line| line == "connect"), !wished.is_empty());
    }
    assert_eq!((rig.ring.due(), rig.ring.status(rig.now)), (None, vec![]));
    assert!(rig.ring.shared.spis.is_empty() && rig.ring.names.is_empty());
}

#[test]
fn spis_are_never_reserved_nor_in_use() {
    let numbers = [0, 1, 255, 256, 256, 300, 257, 257, 258, 259];
    let mut numbers = numbers.into_iter();
    let random = Box::new(move || numbers.next().unwrap_or(0));
    let host = Host { fingerprint: Fingerprint([5; 32]), workers: 2 };
    let mut rig = Rig { ring: Keyring::new(host, random), now: HOUR };
    rig.ring.follow(&KeyingSpec { taken: vec![spi(300)], ..wish(&[peer(9)]) }, rig.now);
    let link = rig.connects();
    rig.ring.connected(link, secret(1), rig.now);
    rig.actions();
    let inbound = told(&rig.hear(link, Message::Accept { terms: terms(), sending: None }));
    let expected = ["in 0 256 aes-256-gcm", "in 1 257 aes-256-gcm", "in 2 258 aes-256-gcm"];
    assert_eq!(inbound, expected);
}

#[test]
fn of_two_exchanges_at_once_that_of_the_lower_fingerprint_goes_on() {
    for (fingerprint, ours_goes_on) in [(9, true), (1, false)] {
        let mut rig = Rig::new(&[peer(fingerprint)]);
        let ours = rig.connects();
        rig.ring.connected(ours, secret(1), rig.now);
        rig.actions();
        let theirs = rig.ring.link();
        let from = Fingerprint([fingerprint; 32]);
        rig.ring.accepted(theirs, from, secret(2), rig.now);
        let closed = if ours_goes_on { theirs } else { ours };
        assert!(matches!(rig.actions()[..], [Action::Close(link)] if link == closed));
        let answered = !rig.hear(theirs, Message::Propose(terms())).is_empty();
        assert_eq!(answered, !ours_goes_on);
    }
}

/// One that is known, and connects again and again.
#[test]
fn a_peer_cannot_make_memory_grow() {
    let mut rig = Rig::new(&[peer(1)]);
    for number in 0..257 {
        let link = rig.ring.link();
        rig.ring.accepted(link, Fingerprint([1; 32]), secret(0), rig.now);
        rig.hear(link, Message::Propose(terms()));
        let spis = vec![spi(2000 + number), spi(3000 + number)];
        rig.hear(link, Message::Installed { spis, sending: None });
        rig.apply(link);
    }
    assert_eq!(rig.status().inbound, 3 * 16);
    rig.now += MAX_GRACE_PERIOD;
    rig.actions();
    assert_eq!(rig.status().inbound, 3, "the last one");
}

#[test]
fn what_makes_no_sense_ends_the_exchange() {
    let few = Message::Installed { spis: vec![spi(2000)], sending: None };
    for message in [Message::Propose(terms()), Message::Sending(spi(2000)), few] {
        let mut rig = Rig::new(&[peer(9)]);
        let link = rig.connects();
        rig.ring.connected(link, secret(1), rig.now);
        rig.actions();
        assert_eq!(told(&rig.hear(link, message)), ["close"]);
        assert_eq!(rig.status().failure, Some(KeyExchangeError::Confused));
    }
}

/// Messages of the right form in any order.
fn anything() -> impl Strategy<Value = Message> {
    let any_spi = || (256..2000u32).prop_map(spi);
    let sending = || prop::option::of(any_spi());
    let terms = (1..=255u8, any::<u64>()).prop_map(|(workers, ms)| {
        SaParameters::new(Cipher::Aes128Gcm, workers, Duration::from_millis(ms))
    });
    let spis = prop::collection::vec(any_spi(), 1..4);
    prop_oneof![
        terms.clone().prop_map(Message::Propose),
        (terms, sending()).prop_map(|(terms, sending)| Message::Accept { terms, sending }),
        (spis, sending()).prop_map(|(spis, sending)| Message::Installed { spis, sending }),
        any_spi().prop_map(Message::Sending),
    ]
}

proptest! {
    /// Whatever a peer says whose certificate is known, it is an answer or the end, and leaves nothing.
    #[test]
    fn a_hostile_peer_does_no_harm(
        says in prop::collection::vec((any::<bool>(), anything()), 0..99),
    ) {
        let mut rig = Rig::new(&[peer(1)]);
        let mut link = rig.connects();
        rig.ring.connected(link, secret(0), rig.now);
        for (anew, message) in says {
            if anew {
                link = rig.ring.link();
                rig.ring.accepted(link, Fingerprint([1; 32]), secret(0), rig.now);
            }
            rig.hear(link, message);
            rig.apply(link);
            prop_assert!(rig.status().inbound <= 16 * 255);
        }
        rig.ring.follow(&wish(&[]), rig.now);
        prop_assert!(rig.ring.shared.spis.is_empty() && rig.ring.shared.peers.is_empty());
    }
}

/// What a host that was asleep finds in its sockets is too old to be acted on.
#[test]
fn a_late_answer_is_none() {
    let mut rig = Rig::new(&[peer(9)]);
    let link = rig.connects();
    rig.ring.connected(link, secret(1), rig.now);
    rig.actions();
    rig.now += 48 * HOUR;
    rig.ring.received(link, Message::Accept { terms: terms(), sending: None }, rig.now);
    assert!(rig.ring.action().is_none());
    assert_eq!(told(&rig.actions()), ["close"]);
    assert!(rig.ring.due().unwrap() - rig.now < Duration::from_secs(1), "it tries again at once");
}

#[test]
fn a_host_without_an_address_waits_for_one() {
    let mut rig = Rig::new(&[]);
    rig.ring.follow(&KeyingSpec { address: None, ..wish(&[peer(9)]) }, rig.now);
    assert!(rig.actions().is_empty());
    assert_eq!(rig.status().failure, Some(KeyExchangeError::Offline));
    rig.ring.follow(&wish(&[peer(9)]), rig.now);
    rig.now += Duration::from_millis(10);
    assert_eq!(told(&rig.actions()), ["connect"]);
}

/// Many at once have their turns; there is no burst of handshakes.
#[test]
fn many_peers_begin_one_after_the_other() {
    let peer = |number: u16| {
        let [high, low] = number.to_be_bytes();
        let mut fingerprint = [0; 32];
        fingerprint[..2].copy_from_slice(&[high, low]);
        let id = PeerId { port: PortId(number), ..PEER };
        let address = [10, 0, high, low].into();
        Peer { id, address, fingerprint: Fingerprint(fingerprint) }
    };
    let peers: Vec<Peer> = (0..1009).map(peer).collect();
    let mut rig = Rig::new(&peers);
    let mut connected = 0;
    while connected < peers.len() {
        let now = rig.actions().len();
        assert!(now <= 1, "{now} at once");
        connected += now;
        rig.now = rig.ring.due().unwrap();
    }
}
