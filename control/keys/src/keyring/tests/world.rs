//! A simulation of two hosts and an unreliable network between them.

use std::collections::{HashMap, HashSet, VecDeque};

use proptest::prelude::*;

use super::*;

/// So that epochs come and go within minutes. The grace period is an eighth of twice as much.
const TIME: Duration = Duration::from_secs(20);
/// How long control and workers may take for a command.
const SLOWEST_PLANE: u64 = 300;
/// How long a packet is on its way.
const FLIGHT: Duration = Duration::from_millis(50);
/// From one packet of a worker to the next.
const PACKETS: Duration = Duration::from_millis(100);
/// How many workers each host has.
const WORKERS: [u8; 2] = [2, 3];

/// Something bad, or time.
#[derive(Debug, Clone, Copy)]
enum Event {
    Pass {
        ms: u64,
    },
    /// Both hosts want new keys at once, or one.
    Renew {
        both: bool,
        host: usize,
    },
    /// All connections break, and the hosts are told or not.
    Cut {
        silently: bool,
    },
    /// A host loses all that it knows. The other one is told, or not.
    Restart {
        host: usize,
        silently: bool,
    },
    /// From now on messages take up to that long, each connection's in their order.
    Slow {
        ms: u64,
    },
    /// For a while there are no new connections.
    Down {
        ms: u64,
    },
    /// A host stops, and goes on later.
    Sleep {
        host: usize,
        seconds: u64,
    },
}

struct World {
    now: Duration,
    random: u64,
    hosts: [Node; 2],
    wires: Vec<Wire>,
    slowest: u64,
    down_until: Duration,
    /// Each key and salt that there ever was, by a number.
    materials: HashMap<Vec<u8>, usize>,
    /// In which life a host began to receive by an SA.
    made: HashMap<(usize, Spi, usize), u32>,
    nonces: HashSet<(usize, u64)>,
    packets: VecDeque<Packet>,
    next_packets: Duration,
}

struct Node {
    ring: Keyring,
    life: u32,
    asleep_until: Duration,
    inbound: HashMap<Spi, usize>,
    /// By worker.
    outbound: HashMap<u8, Outbound>,
    /// What control has not done yet.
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

/// A connection: each host's number of it, and what is on its way to each.
struct Wire {
    /// Nothing that is said from now on arrives.
    cut: bool,
    secret: u64,
    ends: [Option<ConnectionId>; 2],
    to: [VecDeque<(Duration, News)>; 2],
}

enum News {
    Connected,
    Accepted,
    Message(Message),
    Closed,
}

impl Node {
    fn new(host: usize, life: u32, now: Duration) -> Self {
        let own = [Fingerprint([1; 32]), Fingerprint([9; 32])];
        let mut state = (u64::from(life) << 8 | host as u64) + 1;
        // From few numbers, so that hosts choose the same ones, and the same ones again.
        let random =
            Box::new(move || 4_300_000 * u32::try_from(xorshift(&mut state) % 997).unwrap());
        let mut ring =
            Keyring::new(Host { fingerprint: own[host], workers: WORKERS[host] }, random);
        let peer = Peer { fingerprint: own[1 - host], ..peer(9) };
        let policy = KeyPolicy { time: TIME, ..KeyPolicy::default() };
        ring.follow(&KeyingSpec { policy, ..wish(&[peer]) }, now);
        let (inbound, outbound, commands) = Default::default();
        Self { ring, life, asleep_until: Duration::ZERO, inbound, outbound, commands }
    }
}

impl World {
    fn new(seed: u64) -> Self {
        let now = HOUR;
        Self {
            now,
            random: seed | 1,
            hosts: [Node::new(0, 0, now), Node::new(1, 0, now)],
            wires: Vec::new(),
            slowest: 10,
            down_until: Duration::ZERO,
            materials: HashMap::new(),
            made: HashMap::new(),
            nonces: HashSet::new(),
            packets: VecDeque::new(),
            next_packets: now,
        }
    }

    fn happen(&mut self, event: Event) {
        match event {
            Event::Pass { ms } => self.pass(Duration::from_millis(ms)),
            Event::Renew { both, host } => {
                (0..2).filter(|&h| both || h == host).for_each(|h| {
                    self.hosts[h].ring.renew(PEER, self.now);
                });
            }
            Event::Cut { silently } => {
                for wire in &mut self.wires {
                    wire.cut = true;
                    wire.to.iter_mut().for_each(VecDeque::clear);
                    if !silently {
                        wire.to.iter_mut().for_each(|to| to.push_back((self.now, News::Closed)));
                    }
                }
            }
            Event::Restart { host, silently } => {
                for wire in &mut self.wires {
                    wire.to[host].clear();
                    if wire.ends[host].take().is_some() && !silently {
                        wire.to[1 - host].push_back((self.now, News::Closed));
                    }
                }
                let life = self.hosts[host].life + 1;
                self.hosts[host] = Node::new(host, life, self.now);
            }
            Event::Slow { ms } => self.slowest = ms,
            Event::Down { ms } => self.down_until = self.now + Duration::from_millis(ms),
            Event::Sleep { host, seconds } => {
                self.hosts[host].asleep_until = self.now + Duration::from_secs(seconds);
            }
        }
    }

    /// Lets time pass from one thing that happens to the next.
    fn pass(&mut self, time: Duration) {
        let end = self.now + time;
        loop {
            self.run();
            let next = self.next().min(end);
            if self.now == end {
                return;
            }
            self.now = next.max(self.now + Duration::from_micros(1)).min(end);
        }
    }

    fn next(&self) -> Duration {
        let awake = |host: &Node| host.asleep_until <= self.now && !host.outbound.is_empty();
        let mut next = Duration::MAX;
        if self.hosts.iter().any(awake) {
            next = self.next_packets;
        }
        for (index, host) in self.hosts.iter().enumerate() {
            let commands = host.commands.front().map(|(at, ..)| *at);
            let news = self.wires.iter().filter_map(|wire| Some(wire.to[index].front()?.0));
            let due = host.ring.due().into_iter().chain(commands).chain(news).min();
            next = next.min(due.unwrap_or(next).max(host.asleep_until));
        }
        next.min(self.packets.front().map_or(next, |packet| packet.arrives))
    }

    fn run(&mut self) {
        for host in 0..2 {
            if self.hosts[host].asleep_until > self.now {
                continue;
            }
            for wire in 0..self.wires.len() {
                while let Some(news) = due(&mut self.wires[wire].to[host], self.now) {
                    self.hear(host, wire, news);
                    self.act(host);
                }
            }
            self.obey(host);
            self.hosts[host].ring.tend(self.now);
            self.act(host);
        }
        self.wires.retain(|wire| wire.ends != [None; 2] || wire.to.iter().any(|to| !to.is_empty()));
        self.receive();
        if self.next_packets <= self.now {
            self.next_packets = self.now + PACKETS;
            (0..2).for_each(|host| self.send(host));
        }
    }

    fn hear(&mut self, host: usize, wire: usize, news: News) {
        let (now, ring, wire) = (self.now, &mut self.hosts[host].ring, &mut self.wires[wire]);
        let mut octets = [0; 32];
        octets[..8].copy_from_slice(&wire.secret.to_be_bytes());
        let secret = Secret(Zeroizing::new(octets));
        if let News::Accepted = news {
            let link = ring.link();
            wire.ends[host] = Some(link);
            let from = Fingerprint([if host == 0 { 9 } else { 1 }; 32]);
            return ring.accepted(link, from, secret, now);
        }
        let Some(link) = wire.ends[host] else { return };
        match news {
            News::Connected => ring.connected(link, secret, now),
            News::Message(message) => ring.received(link, message, now),
            News::Closed => {
                wire.ends[host] = None;
                ring.closed(link, KeyExchangeError::Broken, now);
            }
            News::Accepted => {}
        }
    }

    fn act(&mut self, host: usize) {
        while let Some(action) = self.hosts[host].ring.action() {
            match action {
                Action::Connect { link, .. } => self.connect(host, link),
                Action::Send { link, message } => self.say(host, link, News::Message(message)),
                Action::Close(link) => {
                    self.say(host, link, News::Closed);
                    let ends = self.wires.iter_mut().map(|wire| &mut wire.ends[host]);
                    ends.filter(|end| **end == Some(link)).for_each(|end| *end = None);
                }
                Action::Apply { commands, link, .. } => {
                    let last = self.hosts[host].commands.back().map_or(self.now, |(at, ..)| *at);
                    let at = last.max(self.now + self.delay(SLOWEST_PLANE));
                    self.hosts[host].commands.push_back((at, commands, link));
                }
                Action::Warn { .. } | Action::Alarm(_) | Action::Detour(_) | Action::Relieve(_) => {
                }
            }
        }
    }

    /// The initiator has done its part of the handshake before the responder knows.
    fn connect(&mut self, host: usize, link: ConnectionId) {
        let (mut ends, mut to) = ([None; 2], [VecDeque::new(), VecDeque::new()]);
        ends[host] = Some(link);
        let answered = self.now + self.delay(self.slowest);
        if self.down_until > self.now {
            to[host].push_back((answered, News::Closed));
        } else if self.hosts[1 - host].asleep_until <= self.now {
            to[host].push_back((answered, News::Connected));
            to[1 - host].push_back((answered + self.delay(self.slowest), News::Accepted));
        }
        let secret = xorshift(&mut self.random);
        self.wires.push(Wire { cut: false, secret, ends, to });
    }

    fn say(&mut self, host: usize, link: ConnectionId, news: News) {
        let at = self.now + self.delay(self.slowest);
        let wire = self.wires.iter_mut().find(|wire| wire.ends[host] == Some(link));
        if let Some(wire) = wire.filter(|wire| !wire.cut) {
            let last = wire.to[1 - host].back().map_or(at, |(at, _)| *at);
            wire.to[1 - host].push_back((last.max(at), news));
        }
    }

    /// Does what the keyring has asked for.
    fn obey(&mut self, host: usize) {
        while let Some((_, commands, link)) =
            self.hosts[host].commands.pop_front_if(|(at, ..)| *at <= self.now)
        {
            commands.into_iter().for_each(|command| self.command(host, command));
            if let Some(link) = link {
                self.hosts[host].ring.applied(link, self.now);
            }
            self.act(host);
        }
    }

    fn command(&mut self, host: usize, command: Command) {
        match command {
            Command::InstallInbound(sa) => {
                let material = self.material(&sa);
                self.made.insert((host, sa.spi, material), self.hosts[host].life);
                let before = self.hosts[host].inbound.insert(sa.spi, material);
                assert_eq!(before, None, "an SPI that is in use");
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

    /// Sends a packet by each worker, under a nonce that never was.
    fn send(&mut self, host: usize) {
        // One that wakes has a moment to notice how late it is.
        let awake = self.hosts[host].asleep_until + Duration::from_secs(1) <= self.now;
        for outbound in self.hosts[host].outbound.values_mut().filter(|_| awake) {
            outbound.sequence_number += 1;
            let Outbound { spi, material, sequence_number } = *outbound;
            assert!(self.nonces.insert((material, sequence_number)), "a nonce came again");
            let (arrives, to) = (self.now + FLIGHT, 1 - host);
            self.packets.push_back(Packet { arrives, to, spi, material });
        }
    }

    /// Every packet has its SA, unless its receiver has forgotten everything or is asleep.
    fn receive(&mut self) {
        while let Some(packet) = self.packets.pop_front_if(|packet| packet.arrives <= self.now) {
            let Packet { to, spi, material, .. } = packet;
            let host = &self.hosts[to];
            let life = self.made.get(&(to, spi, material)).expect("it was received by before");
            if *life == host.life && host.asleep_until + Duration::from_secs(1) <= self.now {
                assert_eq!(host.inbound.get(&spi), Some(&material), "host {to} has removed {spi}");
            }
        }
    }

    fn delay(&mut self, most_ms: u64) -> Duration {
        Duration::from_micros(xorshift(&mut self.random) % (most_ms * 1000))
    }

    /// Whether each host sends with all workers, and only by what the other one receives.
    fn agree(&self) -> Result<(), String> {
        for (index, host) in self.hosts.iter().enumerate() {
            let other = &self.hosts[1 - index];
            if host.outbound.len() != usize::from(WORKERS[index]) {
                return Err(format!("host {index} sends by {} SAs", host.outbound.len()));
            }
            for outbound in host.outbound.values() {
                if other.inbound.get(&outbound.spi) != Some(&outbound.material) {
                    return Err(format!("host {index} sends by {}", outbound.spi));
                }
            }
        }
        Ok(())
    }
}

fn due<T>(queue: &mut VecDeque<(Duration, T)>, now: Duration) -> Option<T> {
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
        6 => (1..3000u64).prop_map(|ms| Event::Pass { ms }),
        2 => (10_000..30_000u64).prop_map(|ms| Event::Pass { ms }),
        2 => (any::<bool>(), host()).prop_map(|(both, host)| Event::Renew { both, host }),
        2 => prop_oneof![1..50u64, 1000..6000u64].prop_map(|ms| Event::Slow { ms }),
        6 => trouble(),
    ]
}

fn trouble() -> impl Strategy<Value = Event> {
    let host = || 0..2usize;
    prop_oneof![
        any::<bool>().prop_map(|silently| Event::Cut { silently }),
        (host(), any::<bool>()).prop_map(|(host, silently)| Event::Restart { host, silently }),
        (host(), prop_oneof![1..100u64, Just(600)])
            .prop_map(|(host, seconds)| Event::Sleep { host, seconds }),
    ]
}

/// Trouble while an epoch is taken up, and no new connection for a while.
fn interruption() -> impl Strategy<Value = Vec<Event>> {
    (any::<bool>(), 0..2usize, 1..1000u64, trouble(), 1..60_000u64).prop_map(
        |(both, host, ms, trouble, down)| {
            vec![
                Event::Renew { both, host },
                Event::Pass { ms },
                Event::Down { ms: down },
                trouble,
                Event::Pass { ms: down },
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

    /// Whatever has happened, a while later each host sends by what the other one receives. On the way
    /// there no packet comes without its SA, but after a restart, and no nonce comes again.
    #[test]
    fn two_hosts_always_come_to_the_same_keys(
        seed: u64,
        events in history(),
    ) {
        let mut world = World::new(seed);
        events.into_iter().for_each(|event| world.happen(event));
        let awake = world.hosts.iter().map(|host| host.asleep_until).max().unwrap_or_default();
        // Sleep takes no time where nothing happens meanwhile, but the other host sends.
        world.pass(awake.saturating_sub(world.now));
        world.slowest = 10;
        world.down_until = Duration::ZERO;
        world.pass(Duration::from_secs(60));
        prop_assert_eq!(world.agree(), Ok(()));
        // And they go on, with no more than they need.
        world.pass(5 * TIME);
        prop_assert_eq!(world.agree(), Ok(()));
        while world.hosts.iter().any(|host| !host.commands.is_empty()) {
            world.pass(Duration::from_millis(1));
        }
        for (index, host) in world.hosts.iter().enumerate() {
            let most = 3 * usize::from(WORKERS[1 - index]);
            prop_assert!(host.inbound.len() <= most, "{} inbound SAs", host.inbound.len());
            prop_assert_eq!(host.inbound.len(), host.ring.status(world.now)[0].inbound);
        }
    }
}

#[test]
fn a_peer_that_slept_for_days_recovers_by_itself() {
    let mut world = World::new(67);
    world.pass(Duration::from_secs(5));
    assert_eq!(world.agree(), Ok(()));
    world.happen(Event::Sleep { host: 1, seconds: 3 * 86_400 });
    world.pass(Duration::from_secs(3 * 86_400));
    assert!(world.agree().is_err(), "the other host has stopped long ago");
    world.pass(Duration::from_secs(1));
    assert_eq!(world.agree(), Ok(()));
}

/// As soon as the new connection stands: no timer of the other host is waited for.
#[test]
fn after_a_restart_there_are_keys_at_once() {
    for host in [0, 1] {
        let mut world = World::new(257);
        world.pass(Duration::from_secs(5));
        world.happen(Event::Restart { host, silently: true });
        world.pass(Duration::from_millis(6 * 10 + 3 * SLOWEST_PLANE));
        assert_eq!(world.agree(), Ok(()));
    }
}
