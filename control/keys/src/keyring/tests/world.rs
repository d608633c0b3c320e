//! A simulation of two hosts and an unreliable network between them.

use proptest::prelude::*;

use super::*;
use crate::testing::{Key, SaTable, WORKERS};

/// A short rekeying interval, so that SAs are replaced within simulated minutes. The grace period
/// is a quarter of it.
const REKEY_INTERVAL: Duration = Duration::from_secs(20);
/// The longest time for the control thread and the workers to apply a command.
const MAX_APPLY_DELAY_MS: u64 = 300;
const PACKET_LATENCY: Duration = Duration::from_millis(50);
const PACKET_INTERVAL: Duration = Duration::from_millis(100);
const FINGERPRINTS: [Fingerprint; 2] = [Fingerprint([1; 32]), Fingerprint([9; 32])];
const CONNECTION_RESET: Event = Event::Closed(KeyExchangeError::Broken);

/// One step of a generated test scenario. A `usize` is the index of a host.
#[derive(Debug, Clone, Copy)]
enum Step {
    AdvanceMs(u64),
    /// One host starts to rekey, or both.
    Rekey(Option<usize>),
    /// All connections break. If the flag is true, the hosts get a TCP reset.
    Cut(bool),
    /// A host restarts and loses all its state. If the flag is true, its connections are reset.
    Restart(usize, bool),
    /// Sets the maximum network latency. Messages within one connection stay in order.
    MaxLatencyMs(u64),
    /// New connections fail for this long.
    OutageMs(u64),
    SuspendSeconds(usize, u64),
}

struct World {
    now: Duration,
    rng_state: u64,
    hosts: [Node; 2],
    connections: Vec<Connection>,
    max_latency_ms: u64,
    outage_end: Duration,
    used_keys: HashSet<Key>,
    /// For each inbound SA, how often its host had restarted when it installed the SA.
    installed_in_boot: HashMap<(usize, Spi, Key), u32>,
    packets: VecDeque<Packet>,
    next_send_time: Duration,
}

struct Node {
    keyring: Keyring,
    boot_id: u32,
    resume_at: Duration,
    sas: SaTable,
    /// Commands that the data plane has not applied yet, with their due time.
    commands: VecDeque<(Duration, Vec<Command>, Option<ConnectionId>)>,
}

struct Packet {
    arrival: Duration,
    receiver: usize,
    spi: Spi,
    key: Key,
}

/// A simulated TCP connection. Both arrays are indexed by host: its ID for the connection, and the
/// events in flight to it.
struct Connection {
    is_broken: bool,
    conn_ids: [Option<ConnectionId>; 2],
    inbox: [VecDeque<(Duration, Event)>; 2],
}

impl Node {
    fn new(host: usize, boot_id: u32, now: Duration) -> Self {
        let mut rng_state = (u64::from(boot_id) << 8 | host as u64) + 1;
        // The generator yields few distinct values, so that SPIs collide between hosts and over
        // time.
        let random =
            Box::new(move || 4_300_000 * u32::try_from(xorshift(&mut rng_state) % 997).unwrap());
        let mut keyring =
            Keyring::new(Host { fingerprint: FINGERPRINTS[host], workers: WORKERS[host] }, random);
        let peer = Peer { fingerprint: FINGERPRINTS[1 - host], ..peer(9) };
        let policy = KeyPolicy { time: REKEY_INTERVAL, ..KeyPolicy::default() };
        keyring.configure(&KeyingSpec { policy, ..spec(&[peer]) }, now);
        let (resume_at, sas, commands) = Default::default();
        Self { keyring, boot_id, resume_at, sas, commands }
    }
}

impl World {
    fn new(seed: u64) -> Self {
        let hosts = [0, 1].map(|host| Node::new(host, 0, HOUR));
        Self {
            now: HOUR,
            rng_state: seed | 1,
            hosts,
            connections: Vec::new(),
            max_latency_ms: 10,
            outage_end: Duration::ZERO,
            used_keys: HashSet::new(),
            installed_in_boot: HashMap::new(),
            packets: VecDeque::new(),
            next_send_time: HOUR,
        }
    }

    fn apply_step(&mut self, step: Step) {
        match step {
            Step::AdvanceMs(ms) => self.advance(Duration::from_millis(ms)),
            Step::Rekey(only) => {
                for host in (0..2).filter(|host| only.is_none_or(|only| only == *host)) {
                    self.hosts[host].keyring.update_peer(PEER, self.now, PeerState::rekey_now);
                }
            }
            Step::Cut(resets) => {
                for tcp in &mut self.connections {
                    tcp.is_broken = true;
                    tcp.inbox = [(); 2].map(|()| {
                        resets.then_some((self.now, CONNECTION_RESET)).into_iter().collect()
                    });
                }
            }
            Step::Restart(host, resets) => {
                for tcp in &mut self.connections {
                    tcp.inbox[host].clear();
                    if tcp.conn_ids[host].take().is_some() && resets {
                        tcp.inbox[1 - host].push_back((self.now, CONNECTION_RESET));
                    }
                }
                self.hosts[host] = Node::new(host, self.hosts[host].boot_id + 1, self.now);
            }
            Step::MaxLatencyMs(ms) => self.max_latency_ms = ms,
            Step::OutageMs(ms) => self.outage_end = self.now + Duration::from_millis(ms),
            Step::SuspendSeconds(host, seconds) => {
                self.hosts[host].resume_at = self.now + Duration::from_secs(seconds);
            }
        }
    }

    fn advance(&mut self, time: Duration) {
        let end = self.now + time;
        loop {
            self.run_due_events();
            if self.now == end {
                return;
            }
            self.now = self.next_event_time().max(self.now + Duration::from_micros(1)).min(end);
        }
    }

    fn next_event_time(&self) -> Duration {
        let is_sending = |host: &Node| host.resume_at <= self.now && !host.sas.outbound.is_empty();
        let send_time = self.hosts.iter().any(is_sending).then_some(self.next_send_time);
        let wakeups = self.hosts.iter().enumerate().filter_map(|(index, host)| {
            let apply_time = host.commands.front().map(|(time, ..)| *time);
            let event_times =
                self.connections.iter().filter_map(|tcp| Some(tcp.inbox[index].front()?.0));
            let due = event_times.chain(apply_time).chain(host.keyring.next_timeout()).min()?;
            Some(due.max(host.resume_at))
        });
        let arrival = self.packets.front().map(|packet| packet.arrival);
        wakeups.chain(send_time).chain(arrival).min().unwrap_or(Duration::MAX)
    }

    fn run_due_events(&mut self) {
        for host in 0..2 {
            if self.hosts[host].resume_at > self.now {
                continue;
            }
            for tcp in 0..self.connections.len() {
                while let Some((_, event)) =
                    self.connections[tcp].inbox[host].pop_front_if(|(at, _)| *at <= self.now)
                {
                    self.deliver(host, tcp, event);
                    self.execute_actions(host);
                }
            }
            self.apply_commands(host);
            self.hosts[host].keyring.handle_timeout(self.now);
            self.execute_actions(host);
        }
        self.connections
            .retain(|tcp| tcp.conn_ids != [None; 2] || tcp.inbox.iter().any(|to| !to.is_empty()));
        self.receive_packets();
        if self.next_send_time <= self.now {
            self.next_send_time = self.now + PACKET_INTERVAL;
            (0..2).for_each(|host| self.send_packets(host));
        }
    }

    fn deliver(&mut self, host: usize, tcp: usize, event: Event) {
        let (keyring, end) =
            (&mut self.hosts[host].keyring, &mut self.connections[tcp].conn_ids[host]);
        if let Event::Accepted(..) = event {
            *end = Some(keyring.next_connection_id());
        }
        if let Some(conn) = if let Event::Closed(_) = event { end.take() } else { *end } {
            keyring.handle_event(conn, event, self.now);
        }
    }

    fn execute_actions(&mut self, host: usize) {
        while let Some(action) = self.hosts[host].keyring.next_action() {
            match action {
                Action::Connect(conn, _) => self.connect(host, conn),
                Action::Send(conn, message) => self.transmit(host, conn, Event::Received(message)),
                Action::Close(conn) => {
                    self.transmit(host, conn, CONNECTION_RESET);
                    let ends = self.connections.iter_mut().map(|tcp| &mut tcp.conn_ids[host]);
                    ends.filter(|end| **end == Some(conn)).for_each(|end| *end = None);
                }
                Action::Apply { commands, conn, .. } => {
                    let last_due =
                        self.hosts[host].commands.back().map_or(self.now, |(due, ..)| *due);
                    let due = last_due.max(self.now + self.random_delay(MAX_APPLY_DELAY_MS));
                    self.hosts[host].commands.push_back((due, commands, conn));
                }
                _ => {}
            }
        }
    }

    /// Simulates an outgoing connection. The initiator's handshake completes before the
    /// responder's.
    fn connect(&mut self, host: usize, conn: ConnectionId) {
        let (mut conn_ids, mut inbox) = ([None; 2], [VecDeque::new(), VecDeque::new()]);
        conn_ids[host] = Some(conn);
        let reply_time = self.now + self.random_delay(self.max_latency_ms);
        if self.outage_end > self.now {
            inbox[host].push_back((reply_time, CONNECTION_RESET));
        } else if self.hosts[1 - host].resume_at <= self.now {
            let seed = xorshift(&mut self.rng_state);
            let accept_time = reply_time + self.random_delay(self.max_latency_ms);
            inbox[host].push_back((reply_time, Event::Connected(secret(seed))));
            inbox[1 - host]
                .push_back((accept_time, Event::Accepted(FINGERPRINTS[host], secret(seed))));
        }
        self.connections.push(Connection { is_broken: false, conn_ids, inbox });
    }

    fn transmit(&mut self, host: usize, conn: ConnectionId, event: Event) {
        let arrival = self.now + self.random_delay(self.max_latency_ms);
        let tcp = self.connections.iter_mut().find(|tcp| tcp.conn_ids[host] == Some(conn));
        if let Some(tcp) = tcp.filter(|tcp| !tcp.is_broken) {
            let last_arrival = tcp.inbox[1 - host].back().map_or(arrival, |(arrival, _)| *arrival);
            tcp.inbox[1 - host].push_back((last_arrival.max(arrival), event));
        }
    }

    fn apply_commands(&mut self, host: usize) {
        while let Some((_, commands, conn)) =
            self.hosts[host].commands.pop_front_if(|(at, ..)| *at <= self.now)
        {
            let Node { keyring, boot_id, sas, .. } = &mut self.hosts[host];
            for command in &commands {
                sas.apply(command, &mut self.used_keys);
                if let Command::InstallInbound(Sa { spi, material, .. }) = command {
                    self.installed_in_boot.insert((host, *spi, material.bytes().into()), *boot_id);
                }
            }
            conn.inspect(|conn| keyring.handle_event(*conn, Event::Applied, self.now));
            self.execute_actions(host);
        }
    }

    /// Whether a host has been running for at least a second since its last suspend, which is
    /// enough to notice that its SAs expired.
    fn is_awake(&self, host: usize) -> bool {
        self.hosts[host].resume_at + Duration::from_secs(1) <= self.now
    }

    fn send_packets(&mut self, host: usize) {
        let (arrival, receiver, is_awake) =
            (self.now + PACKET_LATENCY, 1 - host, self.is_awake(host));
        let sas = self.hosts[host].sas.outbound.values().filter(|_| is_awake).cloned();
        self.packets.extend(sas.map(|(spi, key)| Packet { arrival, receiver, spi, key }));
    }

    /// Delivers the due packets, and asserts that each has an inbound SA, unless the receiver has
    /// restarted or is suspended.
    fn receive_packets(&mut self) {
        while let Some(packet) = self.packets.pop_front_if(|packet| packet.arrival <= self.now) {
            let Packet { receiver, spi, key, .. } = packet;
            let has_sa = self.hosts[receiver].sas.inbound.get(&spi) == Some(&key);
            let boot =
                self.installed_in_boot.get(&(receiver, spi, key)).expect("the SA was installed");
            let needs_sa = *boot == self.hosts[receiver].boot_id && self.is_awake(receiver);
            assert!(has_sa || !needs_sa, "host {receiver} has removed {spi}");
        }
    }

    fn random_delay(&mut self, max_ms: u64) -> Duration {
        Duration::from_micros(xorshift(&mut self.rng_state) % (max_ms * 1000))
    }

    fn sas_match(&self) -> bool {
        SaTable::are_matching(self.hosts.each_ref().map(|host| &host.sas))
    }
}

fn xorshift(state: &mut u64) -> u64 {
    *state ^= *state << 13;
    *state ^= *state >> 7;
    *state ^= *state << 17;
    *state
}

fn any_rekey() -> impl Strategy<Value = Step> {
    prop::option::of(0..2usize).prop_map(Step::Rekey)
}

fn any_step() -> impl Strategy<Value = Step> {
    prop_oneof![
        6 => (1..3000u64).prop_map(Step::AdvanceMs),
        2 => (10_000..30_000u64).prop_map(Step::AdvanceMs),
        2 => any_rekey(),
        2 => prop_oneof![1..50u64, 1000..6000u64].prop_map(Step::MaxLatencyMs),
        6 => any_fault(),
    ]
}

fn any_fault() -> impl Strategy<Value = Step> {
    let seconds = prop_oneof![1..100u64, Just(600)];
    prop_oneof![
        any::<bool>().prop_map(Step::Cut),
        (0..2usize, any::<bool>()).prop_map(|(host, resets)| Step::Restart(host, resets)),
        (0..2usize, seconds).prop_map(|(host, seconds)| Step::SuspendSeconds(host, seconds)),
    ]
}

/// A fault during a key exchange, followed by a period in which connections fail.
fn interrupted_rekey() -> impl Strategy<Value = Vec<Step>> {
    (any_rekey(), 1..1000u64, any_fault(), 1..60_000u64).prop_map(|(rekey, ms, fault, outage)| {
        vec![rekey, Step::AdvanceMs(ms), Step::OutageMs(outage), fault, Step::AdvanceMs(outage)]
    })
}

fn any_scenario() -> impl Strategy<Value = Vec<Step>> {
    let any_phase = prop_oneof![any_step().prop_map(|step| vec![step]), interrupted_rekey()];
    prop::collection::vec(any_phase, 0..20).prop_map(|parts| parts.concat())
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    /// During the faults no key may be reused, and no packet may arrive before its inbound SA is
    /// installed, except after a restart.
    #[test]
    fn hosts_converge_on_matching_sas_after_any_faults(seed: u64, steps in any_scenario()) {
        let mut world = World::new(seed);
        steps.into_iter().for_each(|step| world.apply_step(step));
        let resume_time = world.hosts.iter().map(|host| host.resume_at).max().unwrap_or_default();
        // Advances until no host is suspended. A host that is awake keeps sending packets
        // meanwhile.
        world.advance(resume_time.saturating_sub(world.now));
        world.max_latency_ms = 10;
        world.outage_end = Duration::ZERO;
        world.advance(Duration::from_secs(60));
        prop_assert!(world.sas_match());
        // Rekeying continues, and old SAs do not accumulate.
        world.advance(5 * REKEY_INTERVAL);
        prop_assert!(world.sas_match());
        while world.hosts.iter().any(|host| !host.commands.is_empty()) {
            world.advance(Duration::from_millis(1));
        }
        for (index, host) in world.hosts.iter().enumerate() {
            let max_sas = 3 * usize::from(WORKERS[1 - index]);
            prop_assert!(host.sas.inbound.len() <= max_sas, "{} inbound SAs", host.sas.inbound.len());
            prop_assert_eq!(host.sas.inbound.len(), host.keyring.status(world.now)[0].inbound);
        }
    }
}

#[test]
fn peer_suspended_for_days_rekeys_on_resume() {
    let mut world = World::new(67);
    world.advance(Duration::from_secs(5));
    assert!(world.sas_match());
    world.apply_step(Step::SuspendSeconds(1, 3 * 86_400));
    world.advance(Duration::from_secs(3 * 86_400));
    assert!(!world.sas_match(), "the other host's SAs have expired");
    world.advance(Duration::from_secs(1));
    assert!(world.sas_match());
}

/// A restarted host starts the key exchange itself, without waiting for the peer's rekeying timer.
#[test]
fn restarted_host_negotiates_sas_immediately() {
    for host in [0, 1] {
        let mut world = World::new(257);
        world.advance(Duration::from_secs(5));
        world.apply_step(Step::Restart(host, false));
        world.advance(Duration::from_millis(6 * 10 + 3 * MAX_APPLY_DELAY_MS));
        assert!(world.sas_match());
    }
}
