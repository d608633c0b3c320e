//! Tests of the keyring with a simulated clock: first step by step, then with two hosts that
//! restart and suspend, over a network that loses, delays and reorders.

mod descriptions;
mod nat;
mod policy;
mod world;

use dataplane::aead::Cipher;
use dataplane::ids::PortId;
use proptest::prelude::*;
use zeroize::Zeroizing;

use super::epochs::MAX_GRACE_PERIOD;
use super::*;
use crate::message::SaParameters;
use crate::secret::Role;
use crate::testing::{HOUR, PEER, spi};
use crate::{KeyingSpec, Sa};

/// The output of `describe` for the SAs that the first key exchange installs.
const INBOUND_SAS: [&str; 3] =
    ["in 0 1000 aes-256-gcm", "in 1 1001 aes-256-gcm", "in 2 1002 aes-256-gcm"];
const OUTBOUND_SAS: [&str; 2] = ["out 0 2000 aes-128-gcm", "out 1 2001 aes-128-gcm"];

struct Fixture {
    keyring: Keyring,
    now: Duration,
}

/// A test peer whose fingerprint repeats this byte. If both hosts start an exchange at once, the
/// lower fingerprint wins.
fn peer(fingerprint: u8) -> Peer {
    let address = [192, 0, 2, fingerprint].into();
    Peer { id: PEER, address, fingerprint: Fingerprint([fingerprint; 32]) }
}

fn spec(peers: &[Peer]) -> KeyingSpec {
    let address = Some([192, 0, 2, 100].into());
    KeyingSpec { address, peers: peers.to_vec(), ..KeyingSpec::default() }
}

fn secret(number: u64) -> Secret {
    Secret(Zeroizing::new([number.to_be_bytes(); 4].concat().try_into().unwrap()))
}

fn sa_params() -> SaParameters {
    SaParameters::new(Cipher::Aes256Gcm, 3, 24 * HOUR)
}

fn accept_msg(sending: Option<u32>) -> Message {
    Message::Accept { params: sa_params(), sending: sending.map(spi) }
}

/// The `Installed` message of a peer with two inbound SAs, whose SPIs start at `first_spi`.
fn installed_msg(first_spi: u32, sending: Option<u32>) -> Message {
    Message::Installed { spis: vec![spi(first_spi), spi(first_spi + 1)], sending: sending.map(spi) }
}

impl Fixture {
    /// Creates a host with two workers, the fingerprint `[5; 32]`, and SPIs that count up from
    /// 1,000.
    fn new(peers: &[Peer]) -> Self {
        Self::with(1000.., &spec(peers))
    }

    /// Creates a host whose random number generator yields `numbers`, and then zeros.
    fn with(mut numbers: impl Iterator<Item = u32> + Send + 'static, spec: &KeyingSpec) -> Self {
        let host = Host { fingerprint: Fingerprint([5; 32]), workers: 2 };
        let mut keyring = Keyring::new(host, Box::new(move || numbers.next().unwrap_or(0)));
        keyring.configure(spec, HOUR);
        Self { keyring, now: HOUR }
    }

    /// Fires the due timers and returns all pending actions.
    fn actions(&mut self) -> Vec<Action> {
        self.keyring.handle_timeout(self.now);
        std::iter::from_fn(|| self.keyring.next_action()).collect()
    }

    fn next_connection(&mut self) -> ConnectionId {
        loop {
            if let Some(Action::Connect(conn, _)) = self.actions().pop() {
                return conn;
            }
            self.now = self.keyring.next_timeout().unwrap();
        }
    }

    /// Completes the handshake of an incoming connection from the peer with this fingerprint.
    fn accept(&mut self, fingerprint: u8) -> ConnectionId {
        let conn = self.keyring.next_connection_id();
        let event = Event::Accepted(Fingerprint([fingerprint; 32]), secret(1));
        self.keyring.handle_event(conn, event, self.now);
        conn
    }

    fn set_policy(&mut self, policy: KeyPolicy) {
        self.keyring.configure(&KeyingSpec { policy, ..spec(&[peer(9)]) }, self.now);
    }

    fn report_usage(&mut self, usage: Usage) -> Vec<Action> {
        self.keyring.report_usage(usage, self.now);
        self.actions()
    }

    fn handle(&mut self, conn: ConnectionId, event: Event) -> Vec<Action> {
        self.keyring.handle_event(conn, event, self.now);
        self.actions()
    }

    fn receive(&mut self, conn: ConnectionId, message: Message) -> Vec<Action> {
        self.handle(conn, Event::Received(message))
    }

    /// Advances to the next outgoing connection and completes its handshake, after which the host
    /// has sent `Propose`.
    fn propose(&mut self) -> ConnectionId {
        let conn = self.next_connection();
        self.handle(conn, Event::Connected(secret(1)));
        conn
    }

    /// Completes an exchange as the initiator. The peer's SPIs are 2,000 and 2,001.
    fn complete_exchange(&mut self) -> Vec<Command> {
        let conn = self.propose();
        let messages = [accept_msg(None), installed_msg(2000, Some(2099))].map(Event::Received);
        let events = messages.into_iter().flat_map(|message| [message, Event::Applied]);
        commands(events.flat_map(|event| self.handle(conn, event)).collect())
    }

    /// A host that has completed an exchange with its peer.
    fn with_sas() -> Self {
        let mut test = Self::new(&[peer(9)]);
        test.complete_exchange();
        test
    }

    fn status(&self) -> Status {
        self.keyring.status(self.now).remove(0)
    }
}

fn commands(actions: Vec<Action>) -> Vec<Command> {
    let commands_of =
        |action| if let Action::Apply { commands, .. } = action { commands } else { vec![] };
    actions.into_iter().flat_map(commands_of).collect()
}

/// One line of text for each action or data plane command.
fn describe(actions: &[Action]) -> Vec<String> {
    let sa_line =
        |direction, sa: &Sa| format!("{direction} {} {} {}", sa.worker, sa.spi.to_u32(), sa.cipher);
    let command_line = |command: &Command| match command {
        Command::InstallInbound(inbound) => sa_line("in", inbound),
        Command::InstallOutbound(outbound) => sa_line("out", outbound),
        Command::Remove { direction, worker, spi, .. } => {
            format!("remove {direction:?} {worker} {}", spi.to_u32())
        }
    };
    let lines = actions.iter().map(|action| match action {
        Action::Connect(..) => "connect".to_owned(),
        Action::Close(_) => "close".to_owned(),
        Action::Send(_, message) => String::from_utf8(message.encode()).unwrap(),
        Action::Apply { commands, .. } => commands.iter().map(|c| command_line(c) + "\n").collect(),
        Action::LogFailure(..) => "warn".to_owned(),
        Action::LogExpiry(_) => "alarm".to_owned(),
        Action::LogUdpFallback(_) => "udp fallback".to_owned(),
        Action::LogRecovery(_) => "recovered".to_owned(),
        Action::Report(_, event) => format!("{event:?}"),
    });
    lines.flat_map(|text| text.lines().map(str::to_owned).collect::<Vec<_>>()).collect()
}

#[test]
fn initiator_installs_inbound_sas_first_and_outbound_sas_last() {
    let mut test = Fixture::new(&[peer(9)]);
    let conn = test.next_connection();
    let propose_json = r#"{"propose":{"cipher":"aes-128-gcm","workers":2,"lifetime_ms":86400000,"udp_encap":false}}"#;
    assert_eq!(describe(&test.handle(conn, Event::Connected(secret(1)))), [propose_json]);
    assert_eq!(describe(&test.receive(conn, accept_msg(None))), INBOUND_SAS);
    let reply = r#"{"installed":{"spis":[1000,1001,1002],"sending":null}}"#;
    assert_eq!(describe(&test.handle(conn, Event::Applied)), [reply]);
    assert_eq!(describe(&test.receive(conn, installed_msg(2000, Some(1000)))), OUTBOUND_SAS);
    assert_eq!(describe(&test.handle(conn, Event::Applied)), [r#"{"sending":2000}"#, "close"]);
}

#[test]
fn responder_installs_inbound_and_outbound_sas_before_confirming() {
    let mut test = Fixture::new(&[]);
    test.accept(9);
    assert_eq!(describe(&test.actions()), ["close"], "the peer is not configured");
    test.keyring.configure(&spec(&[peer(9)]), test.now);
    let conn = test.accept(9);
    assert!(test.actions().is_empty(), "it does not connect as well");
    let accept_json = r#"{"accept":{"terms":{"cipher":"aes-128-gcm","workers":2,"lifetime_ms":86400000,"udp_encap":false},"sending":null}}"#;
    assert_eq!(describe(&test.receive(conn, Message::Propose(sa_params()))), [accept_json]);

    let sas = [&INBOUND_SAS[..], &OUTBOUND_SAS].concat();
    assert_eq!(describe(&test.receive(conn, installed_msg(2000, None))), sas);
    let reply = r#"{"installed":{"spis":[1000,1001,1002],"sending":2000}}"#;
    assert_eq!(describe(&test.handle(conn, Event::Applied)), [reply]);
    assert_eq!(describe(&test.receive(conn, Message::Sending(spi(1000)))), ["close"]);
}

#[test]
fn both_hosts_derive_the_same_keys() {
    let mut test = Fixture::new(&[peer(9)]);
    for command in test.complete_exchange() {
        let (sa, sender) = match &command {
            Command::InstallInbound(sa) => (sa, Role::Responder),
            Command::InstallOutbound(sa) => (sa, Role::Initiator),
            Command::Remove { .. } => panic!("{command:?}"),
        };
        let params = SaParameters::new(sa.cipher, 1, HOUR);
        let expected = secret(1).sa(sender, sa.worker, sa.spi, params).material;
        assert_eq!((sa.material.key(), sa.material.salt()), (expected.key(), expected.salt()));
    }
}

#[test]
fn sas_are_rekeyed_by_time_and_old_ones_removed_after_the_grace_period() {
    let mut test = Fixture::with_sas();
    let started = test.now;
    let conn = test.propose();
    let age = test.now - started;
    assert!((12 * HOUR * 9 / 10..=12 * HOUR).contains(&age), "{age:?}");

    // The peer still uses the old SAs, so they are kept.
    test.receive(conn, accept_msg(Some(1001)));
    let sent = describe(&test.handle(conn, Event::Applied));
    assert_eq!(sent, [r#"{"installed":{"spis":[1004,1005,1006],"sending":2000}}"#]);
    assert_eq!(test.status().inbound, 6);
    test.receive(conn, installed_msg(3000, Some(1004)));
    test.handle(conn, Event::Applied);
    assert_eq!(test.status().inbound, 6);
    test.now += MAX_GRACE_PERIOD;
    let removals = ["remove Inbound 0 1000", "remove Inbound 1 1001", "remove Inbound 2 1002"];
    assert_eq!(describe(&test.actions()), removals);
}

/// Without rekeying, the SAs of both directions expire after a day.
#[test]
fn sas_expire_when_rekeying_keeps_failing() {
    let mut test = Fixture::with_sas();
    let started = test.now;
    let (mut outbound, mut inbound, mut tries, mut alarms) = (None, None, 0, Vec::new());
    while inbound.is_none() {
        test.now = test.keyring.next_timeout().unwrap();
        for line in describe(&test.actions()) {
            match line.as_str() {
                "connect" => tries += 1,
                "alarm" => alarms.push((test.now - started).as_secs() / 60),
                "remove Outbound 0 2000" => outbound = Some(test.now - started),
                "remove Inbound 0 1000" => inbound = Some(test.now - started),
                _ => {}
            }
        }
    }
    assert_eq!(outbound, Some(24 * HOUR));
    assert_eq!(alarms, [18 * 60], "in minutes");
    // Inbound SAs outlive outbound ones, because the peer may have begun to use them later.
    assert_eq!(inbound, Some(24 * HOUR + EXCHANGE_TIMEOUT + MAX_GRACE_PERIOD));
    assert!((12 * 3600 / 40..=13 * 3600 / 25).contains(&tries), "{tries} tries in 12 hours");
}

#[test]
fn removing_a_peer_removes_its_sas_and_state() {
    let mut test = Fixture::with_sas();
    let changed_peer = Peer { fingerprint: Fingerprint([8; 32]), ..peer(9) };
    for peers in [&[changed_peer][..], &[]] {
        test.now += Duration::from_secs(1);
        test.keyring.configure(&spec(peers), test.now);
        let lines = describe(&test.actions());
        let removed_count = lines.iter().filter(|line| line.starts_with("remove")).count();
        assert_eq!(removed_count, if peers.is_empty() { 0 } else { 5 }, "{lines:?}");
        assert_eq!(lines.iter().any(|line| line == "connect"), !peers.is_empty());
    }
    assert_eq!((test.keyring.next_timeout(), test.keyring.status(test.now)), (None, vec![]));
    assert!(test.keyring.cx.inbound_spis.is_empty() && test.keyring.by_fingerprint.is_empty());
}

#[test]
fn spi_allocation_skips_reserved_and_used_values() {
    let rng_output = [0, 1, 255, 256, 256, 300, 257, 257, 258, 259].into_iter();
    let mut test =
        Fixture::with(rng_output, &KeyingSpec { taken: vec![spi(300)], ..spec(&[peer(9)]) });
    let conn = test.propose();
    let inbound = describe(&test.receive(conn, accept_msg(None)));
    let expected = ["in 0 256 aes-256-gcm", "in 1 257 aes-256-gcm", "in 2 258 aes-256-gcm"];
    assert_eq!(inbound, expected);
}

#[test]
fn spis_select_the_workers_round_robin_and_the_same_ones_after_rekeying() {
    let even_numbers = (1000..).step_by(2);
    let mut test = Fixture::with([301].into_iter().chain(even_numbers), &spec(&[peer(9)]));
    let receivers = |commands: Vec<Command>| {
        Vec::from_iter(commands.into_iter().filter_map(|command| match command {
            Command::InstallInbound(sa) => Some(sa.spi.to_u32() % 2),
            _ => None,
        }))
    };
    assert_eq!(receivers(test.complete_exchange()), [1, 0, 1]);
    assert_eq!(receivers(test.complete_exchange()), [1, 0, 1]);
}

#[test]
fn simultaneous_key_exchanges_are_resolved_in_favour_of_the_lower_fingerprint() {
    for (fingerprint, local_wins) in [(9, true), (1, false)] {
        let mut test = Fixture::new(&[peer(fingerprint)]);
        let outgoing = test.propose();
        let incoming = test.accept(fingerprint);
        let closed_conn = if local_wins { incoming } else { outgoing };
        std::assert_matches!(test.actions()[..], [Action::Close(conn)] if conn == closed_conn);
        let has_replied = !test.receive(incoming, Message::Propose(sa_params())).is_empty();
        assert_eq!(has_replied, !local_wins);
    }
}

/// An authenticated peer that reconnects repeatedly must not be able to accumulate SAs.
#[test]
fn inbound_sas_per_peer_are_bounded() {
    let mut test = Fixture::new(&[peer(1)]);
    for number in 0..257 {
        let conn = test.accept(1);
        test.receive(conn, Message::Propose(sa_params()));
        test.receive(conn, installed_msg(2000 + 2 * number, None));
        test.handle(conn, Event::Applied);
    }
    assert_eq!(test.status().inbound, 3 * 16);
    test.now += MAX_GRACE_PERIOD;
    test.actions();
    assert_eq!(test.status().inbound, 3, "only the last epoch remains");
}

#[test]
fn unexpected_message_aborts_the_exchange() {
    let too_few_spis = Message::Installed { spis: vec![spi(2000)], sending: None };
    for message in [Message::Propose(sa_params()), Message::Sending(spi(2000)), too_few_spis] {
        let mut test = Fixture::new(&[peer(9)]);
        let conn = test.propose();
        assert_eq!(describe(&test.receive(conn, message)), ["close"]);
        assert_eq!(test.status().failure, Some(KeyExchangeError::Confused));
    }
}

fn any_message() -> impl Strategy<Value = Message> {
    let any_spi = || (256..2000u32).prop_map(spi);
    let any_tx_spi = || prop::option::of(any_spi());
    let params = (1..=255u8, any::<u64>()).prop_map(|(workers, ms)| {
        SaParameters::new(Cipher::Aes128Gcm, workers, Duration::from_millis(ms))
    });
    let spis = prop::collection::vec(any_spi(), 1..4);
    prop_oneof![
        params.clone().prop_map(Message::Propose),
        (params, any_tx_spi()).prop_map(|(params, sending)| Message::Accept { params, sending }),
        (spis, any_tx_spi()).prop_map(|(spis, sending)| Message::Installed { spis, sending }),
        any_spi().prop_map(Message::Sending),
    ]
}

proptest! {
    /// Arbitrary messages from an authenticated peer keep the SAs bounded, and leak no state.
    #[test]
    fn arbitrary_peer_messages_cannot_exceed_the_sa_limit_or_leak_state(
        messages in prop::collection::vec((any::<bool>(), any_message()), 0..99),
    ) {
        let mut test = Fixture::new(&[peer(1)]);
        let mut conn = test.propose();
        for (reconnects, message) in messages {
            if reconnects {
                conn = test.accept(1);
            }
            test.receive(conn, message);
            test.handle(conn, Event::Applied);
            prop_assert!(test.status().inbound <= 16 * 255);
        }
        test.keyring.configure(&spec(&[]), test.now);
        prop_assert!(test.keyring.cx.inbound_spis.is_empty() && test.keyring.cx.connections.is_empty());
    }
}

/// A host that resumes from suspend may find days-old messages in its sockets.
#[test]
fn reply_after_the_exchange_timeout_is_ignored() {
    let mut test = Fixture::new(&[peer(9)]);
    let conn = test.propose();
    test.now += 48 * HOUR;
    test.keyring.handle_event(conn, Event::Received(accept_msg(None)), test.now);
    assert!(test.keyring.next_action().is_none());
    assert_eq!(describe(&test.actions()), ["close"]);
    let retry_delay = test.keyring.next_timeout().unwrap() - test.now;
    assert!(retry_delay < Duration::from_secs(1), "{retry_delay:?}");
}

#[test]
fn key_exchange_starts_only_once_the_host_has_an_underlay_address() {
    let mut test = Fixture::with(1000.., &KeyingSpec { address: None, ..spec(&[peer(9)]) });
    assert!(test.actions().is_empty());
    assert_eq!(test.status().failure, Some(KeyExchangeError::Offline));
    test.keyring.configure(&spec(&[peer(9)]), test.now);
    test.now += Duration::from_millis(10);
    assert_eq!(describe(&test.actions()), ["connect"]);
}

#[test]
fn handshakes_with_many_new_peers_are_paced() {
    let peer = |number: u16| {
        let [high, low] = number.to_be_bytes();
        let mut fingerprint = [0; 32];
        fingerprint[..2].copy_from_slice(&[high, low]);
        let id = PeerId { port: PortId(number), ..PEER };
        let address = [10, 0, high, low].into();
        Peer { id, address, fingerprint: Fingerprint(fingerprint) }
    };
    let peers: Vec<Peer> = (0..1009).map(peer).collect();
    let mut test = Fixture::new(&peers);
    let mut connect_count = 0;
    while connect_count < peers.len() {
        let count = test.actions().len();
        assert!(count <= 1, "{count} at once");
        connect_count += count;
        test.now = test.keyring.next_timeout().unwrap();
    }
}

#[test]
fn first_exchanges_begin_in_the_order_of_the_spec() {
    let peers = [9, 7, 8].map(|number: u8| Peer {
        id: PeerId { port: PortId(number.into()), ..PEER },
        ..peer(number)
    });
    let mut test = Fixture::new(&peers);
    for expected in peers {
        std::assert_matches!(test.actions()[..], [Action::Connect(_, peer)] if peer == expected);
        test.now += HANDSHAKE_SPACING;
    }
}
