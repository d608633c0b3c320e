//! The services of a network: their VIPs, backends and load-balancing method.

mod choice;
mod difference;
mod former_ports;
mod lan;
mod passed_clients;
mod round_robin;
mod traffic;

use std::ops::RangeInclusive;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use dataplane::ids::MacAddr;
use dataplane::wire::protocol::{SCTP, TCP, UDP};

use crate::packet::address::{Address, Socket};
use crate::packet::dhcp;
use crate::tables::conntrack::{Connection, IdleTimeout};
use crate::tables::maglev::{Candidate, Ring, mix};
use crate::tables::port_filter::PortFilter;
use crate::tables::published::Frontend;

pub use lan::{ExternalBackend, Lan};
use round_robin::RoundRobin;
pub(crate) use traffic::Direction;
pub use traffic::Traffic;

/// The port of FTP's control connections.
pub(crate) const FTP_PORT: u16 = 21;

/// A filter that starts with DHCP's ports.
#[derive(Debug, PartialEq, Eq)]
struct InspectedPorts(PortFilter);

impl Default for InspectedPorts {
    fn default() -> Self {
        Self(PortFilter::of(&dhcp::PORTS))
    }
}

/// The services of one network. All lists are sorted.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Services {
    listeners: Vec<(Listener, Arc<Service>)>,
    published: Vec<(Frontend, Arc<Service>)>,
    /// The sockets of all backends.
    backends: Vec<Listener>,
    /// A filter of all backend ports, which quickly rules out most packets.
    port_filter: Arc<PortFilter>,
    inspected_ports: Arc<InspectedPorts>,
    /// The backends that listen on a port range: each one's first socket, and the number of further
    /// ports.
    backend_ranges: Vec<(Listener, u16)>,
    /// Whether any service SNATs external clients to the gateway's address.
    pub(crate) any_masquerade: bool,
    /// Whether no service has a health check. If so, the host's kernel may use the gateway ports
    /// that are otherwise reserved for checks.
    pub(crate) has_no_health_checks: bool,
    /// The VIP and port of each published service, with its first published port.
    frontends: Vec<(Listener, Frontend)>,
    /// Each published port with its VIP and port.
    vips: Vec<(Frontend, Listener)>,
    /// Pairs that were in `frontends` and [may still have connections](former_ports), the latest
    /// first.
    former: Vec<(Listener, Frontend)>,
    /// `None` if the network's only hosts are its endpoints.
    lan: Option<Arc<Lan>>,
}

/// The protocol, VIP and port of a service.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Listener {
    /// TCP, UDP or SCTP.
    pub protocol: u8,
    /// The virtual IP address and port.
    pub socket: Socket,
}

/// A service's backends and its load-balancing state.
#[derive(derive_more::Debug)]
#[debug("Service({backends:?}, {settings:?}, {extra_ports:?})")]
pub struct Service {
    backends: Vec<Backend>,
    settings: Settings,
    /// The service's first port. In a port range, each port maps to the backend's port at the same
    /// offset.
    first: u16,
    extra_ports: u16,
    options: Options,
    round_robin: Option<RoundRobin>,
    /// The Maglev lookup table; `None` if at most one backend accepts new connections.
    maglev: Option<Ring>,
    /// Whether the Maglev table is shared with another port of the service.
    shares_maglev_table: bool,
    /// The connections of each backend: the control plane's last count, plus those started since.
    conn_counts: Box<[AtomicU32]>,
}

/// What a service has beyond the [`Settings`] that its connections keep.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Options {
    /// Whether external backends get the packets without NAT.
    pub routes_directly: bool,
    /// The port under which all ports of the service keep a client's affinity.
    pub affinity_port: Option<u16>,
    /// The counters of the backends that have any, sorted by the backend's socket.
    pub traffic: Vec<(Socket, Arc<Traffic>)>,
}

/// A backend of a service.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Backend {
    /// The backend's address and port, of the service's IP version.
    pub socket: Socket,
    /// The backend's MAC address.
    pub mac: MacAddr,
    /// The relative weight; zero for no new connections.
    pub weight: u16,
}

/// How a service treats connections.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Settings {
    /// The load-balancing algorithm.
    pub algorithm: Algorithm,
    /// The session affinity timeout; `None` turns affinity off.
    pub affinity: Option<IdleTimeout>,
    /// The idle timeout of connections.
    pub idle: IdleTimeout,
    /// Whether external clients are SNATed to the gateway's address.
    pub masquerade: bool,
}

impl Settings {
    /// The default settings for a protocol.
    pub const fn of(protocol: u8) -> Self {
        let algorithm = Algorithm::Maglev;
        let idle = IdleTimeout::of(protocol);
        Self { algorithm, affinity: None, idle, masquerade: false }
    }
}

/// The algorithm that selects a backend for a new connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Algorithm {
    /// Consistent hashing of the client's and the service's address and port.
    #[default]
    Maglev,
    /// The backend with the fewest connections from this host, relative to its weight.
    LeastConnections,
    /// The backends in turn, each as often as its weight says.
    RoundRobin,
}

impl Listener {
    /// Whether `other` lies in the port range that starts at this listener and has `extra_ports`
    /// more ports.
    #[inline(always)]
    fn range_contains(self, extra_ports: u16, other: Self) -> bool {
        self.protocol == other.protocol && self.socket.range_contains(extra_ports, other.socket)
    }
}

impl Services {
    /// Builds the table from services with distinct listeners, and their published ports.
    pub fn new(
        services: impl IntoIterator<Item = (Listener, Arc<Service>)>,
        published: impl IntoIterator<Item = (Frontend, Arc<Service>)>,
    ) -> Self {
        let mut published: Vec<_> = published.into_iter().collect();
        published.sort_by_key(|(frontend, _)| *frontend);
        let mut listeners: Vec<_> = services.into_iter().collect();
        listeners.sort_by_key(|(listener, _)| *listener);
        let mut backends = Vec::new();
        let mut backend_ranges = Vec::new();
        let port_filter = Arc::<PortFilter>::default();
        let inspected_ports = Arc::<InspectedPorts>::default();
        for (Listener { protocol, .. }, service) in &listeners {
            for &Backend { socket, .. } in &service.backends {
                let backend = Listener { protocol: *protocol, socket };
                let extra_ports = service.extra_ports;
                backends.push(backend);
                backend_ranges.extend((extra_ports > 0).then_some((backend, extra_ports)));
                for port in (0..=extra_ports).map(|offset| socket.port.wrapping_add(offset)) {
                    port_filter.insert(port);
                    inspected_ports.0.insert(port);
                }
            }
        }
        backends.sort();
        backends.dedup();
        let any_masquerade = published.iter().any(|(_, service)| service.settings.masquerade);
        let (has_no_health_checks, frontends, vips) = Default::default();
        Self {
            listeners,
            published,
            backends,
            port_filter,
            inspected_ports,
            backend_ranges,
            any_masquerade,
            has_no_health_checks,
            frontends,
            vips,
            former: Vec::new(),
            lan: None,
        }
    }

    /// Sets the table of the network's LAN, which follows that of the `previous` services.
    #[must_use]
    pub fn with_lan(self, lan: Option<Lan>, previous: &Self) -> Self {
        Self { lan: lan.map(|lan| Arc::new(lan.succeeding(previous.lan()))), ..self }
    }

    /// The table of the network's LAN, if it can have one.
    #[inline(always)]
    pub fn lan(&self) -> Option<&Lan> {
        self.lan.as_deref()
    }

    /// Sets whether any service has a health check, whose replies the gateway must receive. The
    /// default is true.
    #[must_use]
    pub fn with_health_checks(self, has_checks: bool) -> Self {
        Self { has_no_health_checks: !has_checks, ..self }
    }

    /// Sets the published ports, or ranges, that the kernel translates to each listener.
    #[must_use]
    pub fn with_frontends(self, pairs: impl IntoIterator<Item = (Listener, Frontend)>) -> Self {
        let mut frontends = Vec::from_iter(pairs);
        let mut vips: Vec<_> = frontends.iter().map(|&(vip, frontend)| (frontend, vip)).collect();
        // A service can have several VIPs of one IP version. The kernel translates to the first.
        vips.sort_by_key(|(frontend, _)| *frontend);
        vips.dedup_by_key(|(frontend, _)| *frontend);
        frontends.retain(|&(vip, frontend)| vips.binary_search(&(frontend, vip)).is_ok());
        frontends.sort_by_key(|(vip, _)| *vip);
        frontends.dedup_by_key(|(vip, _)| *vip);
        Self { frontends, vips, ..self }
    }

    /// The published port that the kernel DNATs to this VIP and port, if its service has a backend.
    pub(crate) fn frontend_of(&self, listener: Listener) -> Option<Frontend> {
        let index = self.frontends.partition_point(|(key, _)| *key <= listener);
        let &(key, first) = self.frontends[..index].last()?;
        let service = self.published(first).filter(|service| !service.backends.is_empty())?;
        let port = || first.port + (listener.socket.port - key.socket.port);
        key.range_contains(service.extra_ports, listener)
            .then(|| Frontend { port: port(), ..first })
    }

    /// The VIP and the port that the kernel translates a published port to.
    pub(crate) fn vip_of(&self, frontend: Frontend) -> Option<Socket> {
        let index = self.vips.partition_point(|(key, _)| *key <= frontend);
        let &(first, Listener { socket, .. }) = self.vips[..index].last()?;
        let is_in_range = Frontend { port: first.port, ..frontend } == first
            && frontend.port - first.port <= self.published(first)?.extra_ports;
        is_in_range.then(|| Socket { port: socket.port + (frontend.port - first.port), ..socket })
    }

    /// The published FTP service to which a connection to this VIP and port may belong, as a data
    /// connection.
    pub(crate) fn ftp_service(&self, protocol: u8, data: Socket) -> Option<&Arc<Service>> {
        let control = Listener { protocol, socket: Socket { port: FTP_PORT, ..data } };
        self.published(self.frontend_of(control).filter(|_| protocol == TCP)?)
    }

    /// The service at a listener.
    pub fn find(&self, listener: Listener) -> Option<&Arc<Service>> {
        let index = self.listeners.partition_point(|(key, _)| *key <= listener);
        let (key, service) = self.listeners[..index].last()?;
        key.range_contains(service.extra_ports, listener).then_some(service)
    }

    /// The service behind a published port.
    pub fn published(&self, frontend: Frontend) -> Option<&Arc<Service>> {
        let index = self.published.partition_point(|(key, _)| *key <= frontend);
        let (key, service) = self.published[..index].last()?;
        let same_but_port = Frontend { port: key.port, ..frontend } == *key;
        (same_but_port && frontend.port - key.port <= service.extra_ports).then_some(service)
    }

    #[inline(always)]
    pub(crate) fn has_backend(&self, listener: Listener) -> bool {
        self.port_filter.may_contain(listener.socket.port)
            && (self.backends.binary_search(&listener).is_ok()
                || self
                    .backend_ranges
                    .iter()
                    .any(|(first, extra_ports)| first.range_contains(*extra_ports, listener)))
    }

    /// A filter of the transport ports at which any [backend listens](Self::has_backend).
    #[inline(always)]
    pub(crate) fn backend_ports(&self) -> &PortFilter {
        &self.port_filter
    }

    /// A filter of the [backends' ports](Self::backend_ports) and DHCP's, so that the fast path
    /// tests a guest's destination port only once.
    #[inline(always)]
    pub(crate) fn inspected_ports(&self) -> &PortFilter {
        &self.inspected_ports.0
    }

    pub(crate) fn has_backend_at(&self, protocol: u8, address: Address) -> bool {
        let lower_bound = Listener { protocol, socket: Socket { address, port: 0 } };
        let candidate =
            self.backends.get(self.backends.partition_point(|backend| *backend < lower_bound));
        candidate.is_some_and(|backend| {
            (backend.protocol, backend.socket.address) == (protocol, address)
        })
    }

    /// Whether both tables have identical listeners and published ports, and share the same service
    /// objects.
    pub fn is_same(&self, other: &Self) -> bool {
        let listener_key =
            |(listener, service): &(Listener, Arc<Service>)| (*listener, Arc::as_ptr(service));
        let frontend_key =
            |(frontend, service): &(Frontend, Arc<Service>)| (*frontend, Arc::as_ptr(service));
        self.listeners.iter().map(listener_key).eq(other.listeners.iter().map(listener_key))
            && self.published.iter().map(frontend_key).eq(other.published.iter().map(frontend_key))
            && self.frontends == other.frontends
            && self.vips == other.vips
            && self.former == other.former
            && self.lan == other.lan
            && self.has_no_health_checks == other.has_no_health_checks
    }

    /// Whether these services have a VIP and port, or a published port, that `other` lacks.
    pub(crate) fn has_frontend_missing_from(&self, other: &Self) -> bool {
        self.listeners.iter().any(|(listener, _)| other.find(*listener).is_none())
            || self.published.iter().any(|(frontend, _)| other.published(*frontend).is_none())
    }

    pub(crate) fn is_vip(&self, address: Address) -> bool {
        [TCP, UDP, SCTP].into_iter().any(|protocol| {
            let lower_bound = Listener { protocol, socket: Socket { address, port: 0 } };
            let index = self.listeners.partition_point(|(key, _)| *key < lower_bound);
            self.listeners.get(index).is_some_and(|(key, _)| key.socket.address == address)
        })
    }

    /// All services with their protocols: those at VIPs, then those at published ports.
    pub fn all(&self) -> impl Iterator<Item = (u8, &Arc<Service>)> {
        let listeners =
            self.listeners.iter().map(|(listener, service)| (listener.protocol, service));
        let published = self.published.iter();
        listeners.chain(published.map(|(frontend, service)| (frontend.protocol, service)))
    }
}

impl Service {
    /// A service with these backends.
    pub fn new(backends: Vec<Backend>, settings: Settings) -> Self {
        Self::sharing_maglev([], backends, settings)
    }

    /// Like [`Service::new`], but reuses the Maglev table of a service in `others` that has the
    /// same backend addresses and weights.
    pub fn sharing_maglev<'s>(
        others: impl IntoIterator<Item = &'s Self>,
        backends: Vec<Backend>,
        settings: Settings,
    ) -> Self {
        let to_candidate = |backend: &Backend| Candidate {
            identity: backend.socket.stable_hash(),
            weight: backend.weight,
        };
        let same_backends = Self::with_same_backends(others, &backends);
        let maglev = match same_backends {
            Some(other) => other.maglev.clone(),
            None if backends.iter().filter(|backend| backend.weight > 0).count() < 2 => None,
            None => Ring::new(&backends.iter().map(to_candidate).collect::<Vec<_>>()),
        };
        let conn_counts = backends.iter().map(|_| AtomicU32::new(0)).collect();
        let shares_maglev_table = same_backends.is_some();
        let round_robin =
            (settings.algorithm == Algorithm::RoundRobin).then(|| RoundRobin::new(&backends));
        Self {
            backends,
            settings,
            first: 0,
            extra_ports: 0,
            options: Options::default(),
            round_robin,
            maglev,
            shares_maglev_table,
            conn_counts,
        }
    }

    /// Whether this service's Maglev table is still the one that [`Service::sharing_maglev`] would
    /// choose, given `others`.
    pub fn shares_maglev<'s>(&self, others: impl IntoIterator<Item = &'s Self>) -> bool {
        Self::with_same_backends(others, &self.backends)
            .map_or(!self.shares_maglev_table, |other| other.maglev == self.maglev)
    }

    fn with_same_backends<'s>(
        others: impl IntoIterator<Item = &'s Self>,
        backends: &[Backend],
    ) -> Option<&'s Self> {
        let maglev_input = |backend: &Backend| (backend.socket.address, backend.weight);
        others.into_iter().find(|other| {
            other.backends.iter().map(maglev_input).eq(backends.iter().map(maglev_input))
        })
    }

    /// Extends the service to a port range. Each backend's port corresponds to the first port.
    #[must_use]
    pub fn for_ports(self, ports: &RangeInclusive<u16>) -> Self {
        let first = *ports.start();
        let last = *ports.end();
        Self { first, extra_ports: last.saturating_sub(first), ..self }
    }

    /// Sets whether [external backends](ExternalBackend) get the packets without NAT.
    #[must_use]
    pub fn with_direct_routing(self, routes_directly: bool) -> Self {
        Self { options: Options { routes_directly, ..self.options }, ..self }
    }

    /// Sets all options.
    #[must_use]
    pub fn with_options(self, options: Options) -> Self {
        Self { options, ..self }
    }

    /// The service's options.
    pub const fn options(&self) -> &Options {
        &self.options
    }

    /// The counters of the backend that has this address and port.
    #[inline(always)]
    pub(crate) fn traffic_at(&self, backend: Socket) -> Option<&Traffic> {
        let counters = &self.options.traffic;
        let (first, traffic) =
            counters[..counters.partition_point(|(it, _)| *it <= backend)].last()?;
        first.range_contains(self.extra_ports, backend).then_some(traffic)
    }

    /// Whether external backends get the packets without NAT.
    #[inline(always)]
    pub const fn routes_directly(&self) -> bool {
        self.options.routes_directly
    }

    /// Whether the service has exactly these backends, settings and ports.
    pub fn has_definition(
        &self,
        backends: &[Backend],
        settings: Settings,
        ports: &RangeInclusive<u16>,
    ) -> bool {
        self.backends == backends
            && self.settings == settings
            && (self.first..=self.first + self.extra_ports) == *ports
    }

    /// The sockets at which a backend serves this service.
    pub fn sockets(&self, backend: &Backend) -> impl Iterator<Item = Socket> {
        (self.first..=self.first + self.extra_ports).map(|port| self.backend_socket(backend, port))
    }

    /// The backend that has this address and port.
    pub fn backend_at(&self, socket: Socket) -> Option<&Backend> {
        self.backends.get(self.backend_index(socket)?)
    }

    #[inline(always)]
    pub(crate) fn backend_socket(&self, backend: &Backend, port: u16) -> Socket {
        let offset = port.wrapping_sub(self.first).min(self.extra_ports);
        Socket { port: backend.socket.port.wrapping_add(offset), ..backend.socket }
    }

    /// The service's backends.
    pub fn backends(&self) -> &[Backend] {
        &self.backends
    }

    /// The Maglev table; `None` if at most one backend accepts new connections.
    pub(crate) const fn maglev(&self) -> Option<&Ring> {
        self.maglev.as_ref()
    }

    /// The service's settings.
    pub fn settings(&self) -> Settings {
        self.settings
    }

    /// Sets the connection count of each backend, in the order of [`Service::backends`].
    pub fn load(&self, counts: impl IntoIterator<Item = u32>) {
        let updates = self.conn_counts.iter().zip(counts);
        updates.for_each(|(load, count)| load.store(count, Ordering::Relaxed));
    }

    /// Copies the connection counts from another instance of the same service.
    pub fn copy_load(&self, other: &Self) {
        self.load(other.conn_counts.iter().map(|load| load.load(Ordering::Relaxed)));
    }

    pub(crate) fn accepts_new(&self, connection: &Connection) -> bool {
        self.backend_index(connection.backend).is_some_and(|index| self.backends[index].weight > 0)
    }

    fn backend_index(&self, backend: Socket) -> Option<usize> {
        self.backends
            .iter()
            .position(|candidate| candidate.socket.range_contains(self.extra_ports, backend))
    }
}

/// Services are equal if their configuration is; connection counts are ignored.
impl PartialEq for Service {
    fn eq(&self, other: &Self) -> bool {
        (&self.backends, self.settings, self.extra_ports, &self.options)
            == (&other.backends, other.settings, other.extra_ports, &other.options)
    }
}

impl Eq for Service {}

impl Socket {
    /// Whether `other` has this address, and a port from this socket's up to `extra_ports` above
    /// it.
    #[inline(always)]
    fn range_contains(self, extra_ports: u16, other: Self) -> bool {
        self.address == other.address && other.port.wrapping_sub(self.port) <= extra_ports
    }

    /// A hash of the address and port that is the same on all hosts.
    #[inline(always)]
    fn stable_hash(self) -> u64 {
        let [high, low] = self.address.to_words();
        mix(mix(high) ^ low.wrapping_add(u64::from(self.port) << 48))
    }
}

#[cfg(all(test, not(loom)))]
mod tests {
    use super::*;

    #[test]
    fn external_client_with_affinity_gets_the_same_backend_on_all_hosts() {
        let socket = |host, port| Socket { address: Address::v4([10, 0, 9, host]), port };
        let backend =
            |host| Backend { socket: socket(host, 80), mac: MacAddr::default(), weight: 1 };
        for algorithm in [Algorithm::Maglev, Algorithm::LeastConnections] {
            let settings =
                Settings { algorithm, affinity: Some(IdleTimeout::TCP), ..Settings::of(6) };
            let host_a = Service::new((10..20).map(backend).collect(), settings);
            let host_b = Service::new((10..20).rev().map(backend).collect(), settings);
            for client in 100..200 {
                let pick = |service: &Service, entry, port| {
                    let ends = [socket(client, port), socket(entry, 8080)];
                    service.backend_order(ends, None, true, None).next().copied()
                };
                assert_eq!(pick(&host_a, 1, 1_000), pick(&host_b, 2, 2_000));
            }
        }
    }
}
