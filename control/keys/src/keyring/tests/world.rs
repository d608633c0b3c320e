//! A simulation of two hosts and an unreliable network between them.

use std::collections::{HashMap, HashSet, VecDeque};

use proptest::prelude::*;

use super::*;

/// Short, so that epochs change within minutes. The grace period is a quarter of it.
const REKEY_INTERVAL: Duration = Duration::from_secs(20);
/// The longest time for the control thread and the workers to apply a command.
const MAX_APPLY_DELAY_MS: u64 = 300;
const PACKET_LATENCY: Duration = Duration::from_millis(50);
const PACKET_INTERVAL: Duration = Duration::from_millis(100);
const WORKERS: [u8; 2] = [2, 3];

#[derive(Debug, Clone, Copy)]
enum Event {
    Advance {
        ms: u64,
    },
    Renew {
        both: bool,
        host: usize,
    },
    /// All connections break, with or without a reset.
    Cut {
        silently: bool,
    },
    /// A host loses all its state, with or without resetting its connections.
    Restart {
        host: usize,
        silently: bool,
    },
    /// Sets the maximum latency. Each connection stays in order.
    Slow {
        ms: u64,
    },
    /// New connections fail for this long.
    Down {
        ms: u64,
    },
    /// A host is suspended for this long.
    Sleep {
        host: usize,
        seconds: u64,
    },
}

struct World {
    now: Duration,
    random: u64,
    hosts: [Node; 2],
    connections: Vec<Connection>,
    max_latency_ms: u64,
    down_until: Duration,
    /// Assigns a number to each distinct key and salt.
    materials: HashMap<Vec<u8>, usize>,
    /// The boot count at which a host installed each inbound SA.
    installed_in_boot: HashMap<(usize, Spi, usize), u32>,
    nonces: HashSet<(usize, u64)>,
    packets: VecDeque<Packet>,
    next_packets: Duration,
}

struct Node {
    keyring: Keyring,
    boot: u32,
    asleep_until: Duration,
    inbound: HashMap<Spi, usize>,
    /// By worker.
    outbound: HashMap<u8, Outbound>,
    /// Commands that the data plane has not applied yet, with their due time.
    commands: VecDeque<(Duration, Vec<Command>, Option<ConnectionId>)>,
}

struct Outbound {
    spi: Spi,
    material: usize,
    sequence_number: u64,
}

struct Packet {
    arrives: Duration,
    to: usize,
    spi: Spi,
    material: usize,
}

/// A connection: each host's ID for it, and the events in flight to each host.
struct Connection {
    cut: bool,
    secret: u64,
    ends: [Option<ConnectionId>; 2],
    to: [VecDeque<(Duration, ConnectionEvent)>; 2],
}

enum ConnectionEvent {
    Connected,
    Accepted,
    Message(Message),
    Closed,
}

impl Node {
    fn new(host: usize, boot: u32, now: Duration) -> Self {
        let fingerprints = [Fingerprint([1; 32]), Fingerprint([9; 32])];
        let mut state = (u64::from(boot) << 8 | host as u64) + 1;
        // Few distinct values, so that SPIs collide between hosts and over time.
        let random =
            Box::new(move || 4_300_000 * u32::try_from(xorshift(&mut state) % 997).unwrap());
        let mut keyring =
            Keyring::new(Host { fingerprint: fingerprints[host], workers: WORKERS[host] }, random);
        let peer = Peer { fingerprint: fingerprints[1 - host], ..peer(9) };
        let policy = KeyPolicy { time: REKEY_INTERVAL, ..KeyPolicy::default() };
        keyring.configure(&KeyingSpec { policy, ..spec(&[peer]) }, now);
        let (inbound, outbound, commands) = Default::default();
        Self { keyring, boot, asleep_until: Duration::ZERO, inbound, outbound, commands }
    }
}

impl World {
    fn new(seed: u64) -> Self {
        let now = HOUR;
        Self {
            now,
            random: seed | 1,
            hosts: [Node::new(0, 0, now), Node::new(1, 0, now)],
            connections: Vec::new(),
            max_latency_ms: 10,
            down_until: Duration::ZERO,
            materials: HashMap::new(),
            installed_in_boot: HashMap::new(),
            nonces: HashSet::new(),
            packets: VecDeque::new(),
            next_packets: now,
        }
    }

    fn inject(&mut self, event: Event) {
        match event {
            Event::Advance { ms } => self.advance(Duration::from_millis(ms)),
            Event::Renew { both, host } => {
                (0..2).filter(|&h| both || h == host).for_each(|h| {
                    self.hosts[h].keyring.rekey_now(PEER, self.now);
                });
            }
            Event::Cut { silently } => {
                for tcp in &mut self.connections {
                    tcp.cut = true;
                    tcp.to.iter_mut().for_each(VecDeque::clear);
                    if !silently {
                        tcp.to
                            .iter_mut()
                            .for_each(|to| to.push_back((self.now, ConnectionEvent::Closed)));
                    }
                }
            }
            Event::Restart { host, silently } => {
                for tcp in &mut self.connections {
                    tcp.to[host].clear();
                    if tcp.ends[host].take().is_some() && !silently {
                        tcp.to[1 - host].push_back((self.now, ConnectionEvent::Closed));
                    }
                }
                let boot = self.hosts[host].boot + 1;
                self.hosts[host] = Node::new(host, boot, self.now);
            }
            Event::Slow { ms } => self.max_latency_ms = ms,
            Event::Down { ms } => self.down_until = self.now + Duration::from_millis(ms),
            Event::Sleep { host, seconds } => {
                self.hosts[host].asleep_until = self.now + Duration::from_secs(seconds);
            }
        }
    }

    fn advance(&mut self, time: Duration) {
        let end = self.now + time;
        loop {
            self.run();
            let wakeup = self.next().min(end);
            if self.now == end {
                return;
            }
            self.now = wakeup.max(self.now + Duration::from_micros(1)).min(end);
        }
    }

    fn next(&self) -> Duration {
        let is_sending = |host: &Node| host.asleep_until <= self.now && !host.outbound.is_empty();
        let mut deadline = Duration::MAX;
        if self.hosts.iter().any(is_sending) {
            deadline = self.next_packets;
        }
        for (index, host) in self.hosts.iter().enumerate() {
            let commands = host.commands.front().map(|(time, ..)| *time);
            let event = self.connections.iter().filter_map(|tcp| Some(tcp.to[index].front()?.0));
            let due = host.keyring.next_timeout().into_iter().chain(commands).chain(event).min();
            deadline = deadline.min(due.unwrap_or(deadline).max(host.asleep_until));
        }
        deadline.min(self.packets.front().map_or(deadline, |packet| packet.arrives))
    }

    fn run(&mut self) {
        for host in 0..2 {
            if self.hosts[host].asleep_until > self.now {
                continue;
            }
            for tcp in 0..self.connections.len() {
                while let Some(event) = pop_due(&mut self.connections[tcp].to[host], self.now) {
                    self.deliver(host, tcp, event);
                    self.execute_actions(host);
                }
            }
            self.apply_commands(host);
            self.hosts[host].keyring.handle_timeout(self.now);
            self.execute_actions(host);
        }
        self.connections
            .retain(|tcp| tcp.ends != [None; 2] || tcp.to.iter().any(|to| !to.is_empty()));
        self.receive();
        if self.next_packets <= self.now {
            self.next_packets = self.now + PACKET_INTERVAL;
            (0..2).for_each(|host| self.send(host));
        }
    }

    fn deliver(&mut self, host: usize, tcp: usize, event: ConnectionEvent) {
        let (now, keyring, tcp) =
            (self.now, &mut self.hosts[host].keyring, &mut self.connections[tcp]);
        let mut bytes = [0; 32];
        bytes[..8].copy_from_slice(&tcp.secret.to_be_bytes());
        let secret = Secret(Zeroizing::new(bytes));
        if let ConnectionEvent::Accepted = event {
            let conn = keyring.next_connection_id();
            tcp.ends[host] = Some(conn);
            let from = Fingerprint([if host == 0 { 9 } else { 1 }; 32]);
            return keyring.accepted(conn, from, secret, now);
        }
        let Some(conn) = tcp.ends[host] else { return };
        match event {
            ConnectionEvent::Connected => keyring.connected(conn, secret, now),
            ConnectionEvent::Message(message) => keyring.received(conn, message, now),
            ConnectionEvent::Closed => {
                tcp.ends[host] = None;
                keyring.closed(conn, KeyExchangeError::Broken, now);
            }
            ConnectionEvent::Accepted => {}
        }
    }

    fn execute_actions(&mut self, host: usize) {
        while let Some(action) = self.hosts[host].keyring.next_action() {
            match action {
                Action::Connect { conn, .. } => self.connect(host, conn),
                Action::Send { conn, message } => {
                    self.transmit(host, conn, ConnectionEvent::Message(message))
                }
                Action::Close(conn) => {
                    self.transmit(host, conn, ConnectionEvent::Closed);
                    let ends = self.connections.iter_mut().map(|tcp| &mut tcp.ends[host]);
                    ends.filter(|end| **end == Some(conn)).for_each(|end| *end = None);
                }
                Action::Apply { commands, conn, .. } => {
                    let last = self.hosts[host].commands.back().map_or(self.now, |(due, ..)| *due);
                    let due = last.max(self.now + self.delay(MAX_APPLY_DELAY_MS));
                    self.hosts[host].commands.push_back((due, commands, conn));
                }
                Action::LogFailure { .. }
                | Action::LogExpiry(_)
                | Action::LogUdpFallback(_)
                | Action::LogRecovery(_) => {}
            }
        }
    }

    /// The initiator completes the handshake before the responder does.
    fn connect(&mut self, host: usize, conn: ConnectionId) {
        let (mut ends, mut to) = ([None; 2], [VecDeque::new(), VecDeque::new()]);
        ends[host] = Some(conn);
        let reply_time = self.now + self.delay(self.max_latency_ms);
        if self.down_until > self.now {
            to[host].push_back((reply_time, ConnectionEvent::Closed));
        } else if self.hosts[1 - host].asleep_until <= self.now {
            to[host].push_back((reply_time, ConnectionEvent::Connected));
            to[1 - host].push_back((
                reply_time + self.delay(self.max_latency_ms),
                ConnectionEvent::Accepted,
            ));
        }
        let secret = xorshift(&mut self.random);
        self.connections.push(Connection { cut: false, secret, ends, to });
    }

    fn transmit(&mut self, host: usize, conn: ConnectionId, event: ConnectionEvent) {
        let arrival = self.now + self.delay(self.max_latency_ms);
        let tcp = self.connections.iter_mut().find(|tcp| tcp.ends[host] == Some(conn));
        if let Some(tcp) = tcp.filter(|tcp| !tcp.cut) {
            let last = tcp.to[1 - host].back().map_or(arrival, |(arrival, _)| *arrival);
            tcp.to[1 - host].push_back((last.max(arrival), event));
        }
    }

    fn apply_commands(&mut self, host: usize) {
        while let Some((_, commands, conn)) =
            self.hosts[host].commands.pop_front_if(|(at, ..)| *at <= self.now)
        {
            commands.into_iter().for_each(|command| self.command(host, command));
            if let Some(conn) = conn {
                self.hosts[host].keyring.applied(conn, self.now);
            }
            self.execute_actions(host);
        }
    }

    fn command(&mut self, host: usize, command: Command) {
        match command {
            Command::InstallInbound(sa) => {
                let material = self.material(&sa);
                self.installed_in_boot.insert((host, sa.spi, material), self.hosts[host].boot);
                let previous = self.hosts[host].inbound.insert(sa.spi, material);
                assert_eq!(previous, None, "an SPI that is in use");
            }
            Command::InstallOutbound(sa) => {
                let (spi, material, sequence_number) = (sa.spi, self.material(&sa), 0);
                let outbound = Outbound { spi, material, sequence_number };
                self.hosts[host].outbound.insert(sa.worker.0, outbound);
            }
            Command::Remove { direction: Direction::Inbound, spi, .. } => {
                assert!(self.hosts[host].inbound.remove(&spi).is_some());
            }
            Command::Remove { direction: Direction::Outbound, worker, spi, .. } => {
                let outbound = self.hosts[host].outbound.remove(&worker.0);
                assert_eq!(outbound.map(|outbound| outbound.spi), Some(spi));
            }
        }
    }

    fn material(&mut self, sa: &Sa) -> usize {
        let number = self.materials.len();
        let bytes = [sa.material.key(), &sa.material.salt()].concat();
        *self.materials.entry(bytes).or_insert(number)
    }

    /// Sends a packet from each worker, and checks that no nonce repeats.
    fn send(&mut self, host: usize) {
        // A host that resumes has a second to notice that its SAs have expired.
        let is_awake = self.hosts[host].asleep_until + Duration::from_secs(1) <= self.now;
        for outbound in self.hosts[host].outbound.values_mut().filter(|_| is_awake) {
            outbound.sequence_number += 1;
            let Outbound { spi, material, sequence_number } = *outbound;
            assert!(self.nonces.insert((material, sequence_number)), "a nonce was reused");
            let (arrives, to) = (self.now + PACKET_LATENCY, 1 - host);
            self.packets.push_back(Packet { arrives, to, spi, material });
        }
    }

    /// Checks that each packet finds its SA, unless the receiver has restarted or is suspended.
    fn receive(&mut self) {
        while let Some(packet) = self.packets.pop_front_if(|packet| packet.arrives <= self.now) {
            let Packet { to, spi, material, .. } = packet;
            let host = &self.hosts[to];
            let boot = self
                .installed_in_boot
                .get(&(to, spi, material))
                .expect("the inbound SA was installed");
            if *boot == host.boot && host.asleep_until + Duration::from_secs(1) <= self.now {
                assert_eq!(host.inbound.get(&spi), Some(&material), "host {to} has removed {spi}");
            }
        }
    }

    fn delay(&mut self, max_ms: u64) -> Duration {
        Duration::from_micros(xorshift(&mut self.random) % (max_ms * 1000))
    }

    /// Checks that every worker has an outbound SA, and that the peer has the matching inbound SA.
    fn check_sas_match(&self) -> Result<(), String> {
        for (index, host) in self.hosts.iter().enumerate() {
            let peer = &self.hosts[1 - index];
            if host.outbound.len() != usize::from(WORKERS[index]) {
                return Err(format!("host {index} sends with {} SAs", host.outbound.len()));
            }
            for outbound in host.outbound.values() {
                if peer.inbound.get(&outbound.spi) != Some(&outbound.material) {
                    return Err(format!("host {index} sends with {}", outbound.spi));
                }
            }
        }
        Ok(())
    }
}

fn pop_due<T>(queue: &mut VecDeque<(Duration, T)>, now: Duration) -> Option<T> {
    queue.pop_front_if(|(at, _)| *at <= now).map(|(_, item)| item)
}

fn xorshift(state: &mut u64) -> u64 {
    *state ^= *state << 13;
    *state ^= *state >> 7;
    *state ^= *state << 17;
    *state
}

fn event() -> impl Strategy<Value = Event> {
    let host = || 0..2usize;
    prop_oneof![
        6 => (1..3000u64).prop_map(|ms| Event::Advance { ms }),
        2 => (10_000..30_000u64).prop_map(|ms| Event::Advance { ms }),
        2 => (any::<bool>(), host()).prop_map(|(both, host)| Event::Renew { both, host }),
        2 => prop_oneof![1..50u64, 1000..6000u64].prop_map(|ms| Event::Slow { ms }),
        6 => fault(),
    ]
}

fn fault() -> impl Strategy<Value = Event> {
    let host = || 0..2usize;
    prop_oneof![
        any::<bool>().prop_map(|silently| Event::Cut { silently }),
        (host(), any::<bool>()).prop_map(|(host, silently)| Event::Restart { host, silently }),
        (host(), prop_oneof![1..100u64, Just(600)])
            .prop_map(|(host, seconds)| Event::Sleep { host, seconds }),
    ]
}

/// A fault during a key exchange, followed by a period in which connections fail.
fn interruption() -> impl Strategy<Value = Vec<Event>> {
    (any::<bool>(), 0..2usize, 1..1000u64, fault(), 1..60_000u64).prop_map(
        |(both, host, ms, fault, down)| {
            vec![
                Event::Renew { both, host },
                Event::Advance { ms },
                Event::Down { ms: down },
                fault,
                Event::Advance { ms: down },
            ]
        },
    )
}

fn history() -> impl Strategy<Value = Vec<Event>> {
    let part = prop_oneof![event().prop_map(|event| vec![event]), interruption()];
    prop::collection::vec(part, 0..20).prop_map(|parts| parts.concat())
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    /// Until then no nonce repeats, and no packet arrives without its SA except after a restart.
    #[test]
    fn hosts_converge_on_matching_sas_after_any_faults(
        seed: u64,
        events in history(),
    ) {
        let mut world = World::new(seed);
        events.into_iter().for_each(|event| world.inject(event));
        let resume_time = world.hosts.iter().map(|host| host.asleep_until).max().unwrap_or_default();
        // Waits until both hosts have resumed. The other host keeps sending.
        world.advance(resume_time.saturating_sub(world.now));
        world.max_latency_ms = 10;
        world.down_until = Duration::ZERO;
        world.advance(Duration::from_secs(60));
        prop_assert_eq!(world.check_sas_match(), Ok(()));
        // Rekeying continues, and old SAs do not accumulate.
        world.advance(5 * REKEY_INTERVAL);
        prop_assert_eq!(world.check_sas_match(), Ok(()));
        while world.hosts.iter().any(|host| !host.commands.is_empty()) {
            world.advance(Duration::from_millis(1));
        }
        for (index, host) in world.hosts.iter().enumerate() {
            let limit = 3 * usize::from(WORKERS[1 - index]);
            prop_assert!(host.inbound.len() <= limit, "{} inbound SAs", host.inbound.len());
            prop_assert_eq!(host.inbound.len(), host.keyring.status(world.now)[0].inbound);
        }
    }
}

#[test]
fn peer_suspended_for_days_rekeys_on_resume() {
    let mut world = World::new(67);
    world.advance(Duration::from_secs(5));
    assert_eq!(world.check_sas_match(), Ok(()));
    world.inject(Event::Sleep { host: 1, seconds: 3 * 86_400 });
    world.advance(Duration::from_secs(3 * 86_400));
    assert!(world.check_sas_match().is_err(), "the other host's SAs have expired");
    world.advance(Duration::from_secs(1));
    assert_eq!(world.check_sas_match(), Ok(()));
}

/// The exchange does not wait for any timer of the other host.
#[test]
fn restarted_host_negotiates_sas_immediately() {
    for host in [0, 1] {
        let mut world = World::new(257);
        world.advance(Duration::from_secs(5));
        world.inject(Event::Restart { host, silently: true });
        world.advance(Duration::from_millis(6 * 10 + 3 * MAX_APPLY_DELAY_MS));
        assert_eq!(world.check_sas_match(), Ok(()));
    }
}
