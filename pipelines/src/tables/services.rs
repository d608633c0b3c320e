//! The services of a network: their VIPs, backends and load-balancing method.

use std::fmt;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use dataplane::ids::MacAddr;

use crate::packet::address::{Address, Socket};
use crate::tables::conntrack::{Connection, IdleTimeout};
use crate::tables::maglev::{Candidate, Ring, mix};
use crate::tables::port_filter::PortFilter;
use crate::tables::published::Frontend;

/// What listens in one network, in order.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Services {
    listeners: Vec<(Listener, Arc<Service>)>,
    /// What those of them that are published lead to from outside, in order.
    published: Vec<(Frontend, Arc<Service>)>,
    /// Where backends are, in order.
    backends: Vec<Listener>,
    /// Their ports, with those of ranges. Most packets are for others.
    ports: Arc<PortFilter>,
    /// The backends of port ranges, each with the number of ports after its first.
    ranges: Vec<(Listener, u16)>,
    /// Whether backends of any see the gateway in place of clients from outside.
    pub(crate) masquerade: bool,
    /// The listeners that are published, in order, each with the first of its published ports.
    frontends: Vec<(Listener, Frontend)>,
    /// The same in the order of those.
    vips: Vec<(Frontend, Listener)>,
}

/// Where a service is reached.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Listener {
    /// TCP, UDP or SCTP.
    pub protocol: u8,
    /// Its virtual IP address, and its port.
    pub socket: Socket,
}

/// Who answers, and how flows are shared out among them.
pub struct Service {
    backends: Vec<Backend>,
    settings: Settings,
    /// Of a port range: its first port, and how many follow. Each leads to the port that is as far
    /// from a backend's own.
    first: u16,
    more: u16,
    /// `None` if at most one of them takes new connections.
    ring: Option<Ring>,
    /// Whether it is that of another port.
    is_shared: bool,
    /// How many connections each has: what control has counted, and those that have begun since.
    loads: Box<[AtomicU32]>,
}

/// One that answers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Backend {
    /// Its own address and port, of the service's IP version.
    pub socket: Socket,
    /// Its station.
    pub station: MacAddr,
    /// Its share beside others'; zero for no new connections.
    pub weight: u16,
}

/// How a service treats connections.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Settings {
    /// Which backend a new one goes to.
    pub balance: Balance,
    /// How long a client's next one goes where its last one went; `None` if that does not count.
    pub affinity: Option<IdleTimeout>,
    /// How long one lives without a packet.
    pub idle: IdleTimeout,
    /// Whether backends see the gateway in place of clients from outside.
    pub masquerade: bool,
}

impl Settings {
    /// Those of a protocol where nothing else is said.
    pub const fn of(protocol: u8) -> Self {
        let (balance, idle) = (Balance::Maglev, IdleTimeout::of(protocol));
        Self { balance, affinity: None, idle, masquerade: false }
    }
}

/// Which backend a new connection goes to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Balance {
    /// The one that follows from the client's address and port, and from those that he asks.
    #[default]
    Maglev,
    /// The one with the fewest connections from this host, beside its weight.
    LeastConnections,
}

impl Listener {
    /// Whether `other` is this one, or at one of the `more` ports after it.
    #[inline(always)]
    fn spans(self, more: u16, other: Self) -> bool {
        self.protocol == other.protocol && self.socket.spans(more, other.socket)
    }
}

impl Services {
    /// These, of which no two listen at the same place, and what is published of them.
    pub fn new(
        services: impl IntoIterator<Item = (Listener, Arc<Service>)>,
        published: impl IntoIterator<Item = (Frontend, Arc<Service>)>,
    ) -> Self {
        let mut published: Vec<_> = published.into_iter().collect();
        published.sort_by_key(|(entrance, _)| *entrance);
        let mut listeners: Vec<_> = services.into_iter().collect();
        listeners.sort_by_key(|(listener, _)| *listener);
        let backends = listeners.iter().flat_map(|(Listener { protocol, .. }, service)| {
            let socket =
                |backend: &Backend| Listener { protocol: *protocol, socket: backend.socket };
            service.backends.iter().map(socket)
        });
        let mut backends: Vec<_> = backends.collect();
        backends.sort();
        backends.dedup();
        let ranges = listeners.iter().filter(|(_, service)| service.more > 0);
        let ranges = ranges.flat_map(|(Listener { protocol, .. }, service)| {
            let first = |one: &Backend| Listener { protocol: *protocol, socket: one.socket };
            service.backends.iter().map(move |backend| (first(backend), service.more))
        });
        let ranges: Vec<_> = ranges.collect();
        let ports = Arc::<PortFilter>::default();
        for (first, more) in backends.iter().map(|one| (*one, 0)).chain(ranges.iter().copied()) {
            (0..=more).for_each(|offset| ports.insert(first.socket.port.wrapping_add(offset)));
        }
        let masquerade = published.iter().any(|(_, service)| service.settings.masquerade);
        let (frontends, vips) = Default::default();
        Self { listeners, published, backends, ports, ranges, masquerade, frontends, vips }
    }

    /// The same, where the kernel translates each of these published ports, or ranges, to its listener.
    #[must_use]
    pub fn with_frontends(self, pairs: impl IntoIterator<Item = (Listener, Frontend)>) -> Self {
        let mut frontends: Vec<_> = pairs.into_iter().collect();
        let mut vips: Vec<_> = frontends.iter().map(|&(vip, frontend)| (frontend, vip)).collect();
        // A service can have several VIPs of one IP version. The kernel translates to the first.
        vips.sort_by_key(|(frontend, _)| *frontend);
        vips.dedup_by_key(|(frontend, _)| *frontend);
        frontends.clear();
        frontends.extend(vips.iter().map(|&(frontend, vip)| (vip, frontend)));
        frontends.sort_unstable();
        Self { frontends, vips, ..self }
    }

    /// The published port that the kernel translates to a listener, if that has a backend.
    pub(crate) fn frontend_of(&self, listener: Listener) -> Option<Frontend> {
        let after = self.frontends.partition_point(|(own, _)| *own <= listener);
        let &(own, first) = self.frontends[..after].last()?;
        let service = self.published(first).filter(|service| !service.backends.is_empty())?;
        let port = || first.port + (listener.socket.port - own.socket.port);
        own.spans(service.more, listener).then(|| Frontend { port: port(), ..first })
    }

    /// The VIP and the port that the kernel translates a published port to.
    pub(crate) fn vip_of(&self, frontend: Frontend) -> Option<Socket> {
        let after = self.vips.partition_point(|(own, _)| *own <= frontend);
        let &(first, Listener { socket, .. }) = self.vips[..after].last()?;
        let is_in_range = Frontend { port: first.port, ..frontend } == first
            && frontend.port - first.port <= self.published(first)?.more;
        is_in_range.then(|| Socket { port: socket.port + (frontend.port - first.port), ..socket })
    }

    /// What listens there.
    pub fn find(&self, listener: Listener) -> Option<&Arc<Service>> {
        let after = self.listeners.partition_point(|(own, _)| *own <= listener);
        let (own, service) = self.listeners[..after].last()?;
        own.spans(service.more, listener).then_some(service)
    }

    /// What a published port leads to.
    pub fn published(&self, entrance: Frontend) -> Option<&Arc<Service>> {
        let after = self.published.partition_point(|(own, _)| *own <= entrance);
        let (own, service) = self.published[..after].last()?;
        let is_same = Frontend { port: own.port, ..entrance } == *own;
        (is_same && entrance.port - own.port <= service.more).then_some(service)
    }

    /// Whether one of the backends is there.
    #[inline(always)]
    pub(crate) fn has_backend(&self, at: Listener) -> bool {
        self.ports.may_contain(at.socket.port)
            && (self.backends.binary_search(&at).is_ok()
                || self.ranges.iter().any(|(first, more)| first.spans(*more, at)))
    }

    /// The ports at which it [has a backend](Self::has_backend).
    #[inline(always)]
    pub(crate) fn backend_ports(&self) -> &PortFilter {
        &self.ports
    }

    /// Whether a backend has this address, at any port.
    pub(crate) fn has_backend_at(&self, protocol: u8, address: Address) -> bool {
        let first = Listener { protocol, socket: Socket { address, port: 0 } };
        let next = self.backends.get(self.backends.partition_point(|one| *one < first));
        next.is_some_and(|one| (one.protocol, one.socket.address) == (protocol, address))
    }

    /// Whether these are the same objects at the same places.
    pub fn is_same(&self, other: &Self) -> bool {
        let listener =
            |(listener, service): &(Listener, Arc<Service>)| (*listener, Arc::as_ptr(service));
        let entrance =
            |(entrance, service): &(Frontend, Arc<Service>)| (*entrance, Arc::as_ptr(service));
        self.listeners.iter().map(listener).eq(other.listeners.iter().map(listener))
            && self.published.iter().map(entrance).eq(other.published.iter().map(entrance))
            && self.frontends == other.frontends
    }

    /// Whether it has a listener or a published port that `other` lacks.
    pub(crate) fn has_more_than(&self, other: &Self) -> bool {
        self.listeners.iter().any(|(listener, _)| other.find(*listener).is_none())
            || self.published.iter().any(|(entrance, _)| other.published(*entrance).is_none())
    }

    /// Whether anything listens at an address.
    pub(crate) fn listens_at(&self, address: Address) -> bool {
        self.listeners.iter().any(|(listener, _)| listener.socket.address == address)
    }

    /// All of them, with their protocols: those at virtual addresses, and those that are published.
    pub fn all(&self) -> impl Iterator<Item = (u8, &Arc<Service>)> {
        let listeners =
            self.listeners.iter().map(|(listener, service)| (listener.protocol, service));
        let published = self.published.iter();
        listeners.chain(published.map(|(entrance, service)| (entrance.protocol, service)))
    }
}

impl Service {
    /// A service with these backends.
    pub fn new(backends: Vec<Backend>, settings: Settings) -> Self {
        Self::beside([], backends, settings)
    }

    /// The same beside the service's other ports. It shares the ring of one that has the same
    /// backend addresses and weights.
    pub fn beside<'s>(
        others: impl IntoIterator<Item = &'s Self>,
        backends: Vec<Backend>,
        settings: Settings,
    ) -> Self {
        let candidate = |backend: &Backend| Candidate {
            identity: backend.socket.identity(),
            weight: backend.weight,
        };
        let alike = Self::alike(others, &backends);
        let ring = match alike {
            Some(other) => other.ring.clone(),
            None if backends.iter().filter(|backend| backend.weight > 0).count() < 2 => None,
            None => Ring::new(&backends.iter().map(candidate).collect::<Vec<_>>()),
        };
        let loads = backends.iter().map(|_| AtomicU32::new(0)).collect();
        Self { backends, settings, first: 0, more: 0, ring, is_shared: alike.is_some(), loads }
    }

    /// Whether [`Service::beside`] would give it the ring that it has.
    pub fn has_ring_beside<'s>(&self, others: impl IntoIterator<Item = &'s Self>) -> bool {
        Self::alike(others, &self.backends).map_or(!self.is_shared, |other| other.ring == self.ring)
    }

    fn alike<'s>(
        others: impl IntoIterator<Item = &'s Self>,
        backends: &[Backend],
    ) -> Option<&'s Self> {
        let share = |backend: &Backend| (backend.socket.address, backend.weight);
        others
            .into_iter()
            .find(|other| other.backends.iter().map(share).eq(backends.iter().map(share)))
    }

    /// The same for a range of ports, of which backends' own ports stand for the first.
    #[must_use]
    pub fn for_ports(self, ports: &RangeInclusive<u16>) -> Self {
        Self { first: *ports.start(), more: ports.end().saturating_sub(*ports.start()), ..self }
    }

    /// Whether it is the service that these would make.
    pub fn is_made_of(
        &self,
        backends: &[Backend],
        settings: Settings,
        ports: &RangeInclusive<u16>,
    ) -> bool {
        self.backends == backends
            && self.settings == settings
            && (self.first..=self.first + self.more) == *ports
    }

    /// The addresses and ports at which a backend serves it.
    pub fn sockets(&self, backend: &Backend) -> impl Iterator<Item = Socket> {
        (self.first..=self.first + self.more).map(|port| self.socket(backend, port))
    }

    /// The backend that has this address and port.
    pub fn backend_at(&self, socket: Socket) -> Option<&Backend> {
        self.backends.get(self.number(socket)?)
    }

    /// Where a backend serves one of the service's ports.
    #[inline(always)]
    pub(crate) fn socket(&self, backend: &Backend, port: u16) -> Socket {
        let offset = port.wrapping_sub(self.first).min(self.more);
        Socket { port: backend.socket.port.wrapping_add(offset), ..backend.socket }
    }

    /// Who answers.
    pub fn backends(&self) -> &[Backend] {
        &self.backends
    }

    /// How it treats connections.
    pub fn settings(&self) -> Settings {
        self.settings
    }

    /// Takes up how many connections each backend has, in their order.
    pub fn load(&self, counts: impl IntoIterator<Item = u32>) {
        let pairs = self.loads.iter().zip(counts);
        pairs.for_each(|(load, count)| load.store(count, Ordering::Relaxed));
    }

    /// Takes up what each backend has by another copy of the same service.
    pub fn load_like(&self, other: &Self) {
        self.load(other.loads.iter().map(|load| load.load(Ordering::Relaxed)));
    }

    /// Whether a new connection may go where this one went.
    pub(crate) fn takes(&self, connection: &Connection) -> bool {
        self.number(connection.backend).is_some_and(|number| self.backends[number].weight > 0)
    }

    fn number(&self, backend: Socket) -> Option<usize> {
        self.backends.iter().position(|own| own.socket.spans(self.more, backend))
    }

    /// The backends for a client's new connection to `own`, the one that it should have first. One that takes no new
    /// ones is among them if it is at the station that another host has `chosen`, which may know of that later.
    /// An external client with affinity gets the same backend on every host.
    pub(crate) fn choices(
        &self,
        [client, own]: [Socket; 2],
        (last, is_external): (Option<Socket>, bool),
        chosen: Option<MacAddr>,
    ) -> impl Iterator<Item = &Backend> {
        let has_affinity = self.settings.affinity.is_some();
        let flow = if has_affinity {
            Socket { port: 0, ..client }.identity()
        } else {
            // A client that uses one port towards several hosts should not look the same to one backend.
            client.identity() ^ own.identity()
        };
        let follows = || self.ring.as_ref().map_or(0, |ring| ring.pick(flow));
        let first = last.and_then(|last| self.number(last)).unwrap_or_else(|| {
            match self.settings.balance {
                Balance::Maglev => follows(),
                Balance::LeastConnections if has_affinity && is_external => follows(),
                Balance::LeastConnections => self.idlest().unwrap_or_else(follows),
            }
        });
        let (before, rest) =
            self.backends.split_at(first.checked_rem(self.backends.len()).unwrap_or(0));
        let rotated = rest.iter().chain(before);
        rotated.filter(move |backend| backend.weight > 0 || Some(backend.station) == chosen)
    }

    /// The one with the fewest connections for its weight.
    fn idlest(&self) -> Option<usize> {
        let loads = self.loads.iter().map(|load| u64::from(load.load(Ordering::Relaxed)));
        let all = (0..).zip(self.backends.iter().zip(loads));
        let taking = all.filter(|(_, (backend, _))| backend.weight > 0);
        // In 2^16ths, so that weights count from the first connection on.
        let share = |load: u64, weight: u16| ((load + 1) << 16) / u64::from(weight);
        taking.min_by_key(|(_, (backend, load))| share(*load, backend.weight)).map(|(n, _)| n)
    }

    /// Notes that a new connection has gone there.
    pub(crate) fn note(&self, backend: Socket) {
        if self.settings.balance == Balance::LeastConnections
            && let Some(number) = self.number(backend)
        {
            self.loads[number].fetch_add(1, Ordering::Relaxed);
        }
    }
}

/// What it was made of is all that counts.
impl PartialEq for Service {
    fn eq(&self, other: &Self) -> bool {
        (&self.backends, self.settings, self.more) == (&other.backends, other.settings, other.more)
    }
}

impl Eq for Service {}

impl fmt::Debug for Service {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Service")
            .field(&self.backends)
            .field(&self.settings)
            .field(&self.more)
            .finish()
    }
}

impl Socket {
    /// Whether `other` is this one, or one of the `more` ports after it.
    #[inline(always)]
    fn spans(self, more: u16, other: Self) -> bool {
        self.address == other.address && other.port.wrapping_sub(self.port) <= more
    }

    /// A hash that all hosts agree on.
    #[inline(always)]
    fn identity(self) -> u64 {
        let [high, low] = self.address.to_words();
        mix(mix(high) ^ low.wrapping_add(u64::from(self.port) << 48))
    }
}

#[cfg(all(test, not(loom)))]
mod tests {
    use super::*;

    #[test]
    fn an_external_client_with_affinity_has_one_backend_on_all_hosts() {
        let socket = |host, port| Socket { address: Address::v4([10, 0, 9, host]), port };
        let backend =
            |host| Backend { socket: socket(host, 80), station: MacAddr::default(), weight: 1 };
        for balance in [Balance::Maglev, Balance::LeastConnections] {
            let settings =
                Settings { balance, affinity: Some(IdleTimeout::TCP), ..Settings::of(6) };
            let first = Service::new((10..20).map(backend).collect(), settings);
            let second = Service::new((10..20).rev().map(backend).collect(), settings);
            for client in 100..200 {
                let pick = |service: &Service, entry, port| {
                    let ends = [socket(client, port), socket(entry, 8080)];
                    service.choices(ends, (None, true), None).next().copied()
                };
                assert_eq!(pick(&first, 1, 1_000), pick(&second, 2, 2_000));
            }
        }
    }
}
