//! The switch that processes malformed frames, and the check of its buffer and packet accounting.

use std::net::IpAddr;
use std::sync::Arc;

use dataplane::counters::PortCounters;
use dataplane::drops::{self, Reason};
use dataplane::engine::{BATCH, Engine, Placement, Punted, RingSender, Rings};
use dataplane::ids::{MacAddr, Mtu, PortId, SegmentId, Spi, Vni};
use dataplane::memory::{Arena, Geometry, Packet, Pool};
use dataplane::offload::{Capabilities, Checksum, Offload};
use dataplane::pipeline::Pipeline;
use dataplane::port::memory::{FarEnd, Memory};
use dataplane::publish::Publication;
use dataplane::shm::SharedLines;
use dataplane::time::Nanos;
use dataplane::wire::gro::Run;
use dataplane::wire::vlan::Vid;
use dataplane::wire::{ethernet, membership, protocol};
use pipelines::context::state::WorkerState;
use pipelines::packet::address::Socket;
use pipelines::packet::outer::{Ends, Template};
use pipelines::switch::Switch;
use pipelines::tables::conntrack::{self, Connection, Event, IdleTimeout, Lookup, Target};
use pipelines::tables::fdb::{self, Key, Sweeper};
use pipelines::tables::groups::Snooping;
use pipelines::tables::maps::Neighbor;
use pipelines::tables::policy::{Policy, Rule, Rules};
use pipelines::tables::rate_limit::RateLimiter;
use pipelines::tables::routes::{Routes, Subnet};
use pipelines::tables::sa::Inbound;
use pipelines::tables::services::{Backend, Listener, Service, Services, Settings};
use pipelines::tables::snat::KernelEgress;
use pipelines::tables::trunk::{Tagging, Trunk};
use pipelines::tables::tunnels::{Network, Tunnel, Underlay};
use pipelines::tables::{
    self, Features, Identity, Isolation, Port, Role, Segment, Tables, Unknown,
};
use rtrb::{Consumer, RingBuffer};

use super::templates::{CLIENT_V4, PEER_V4};
use super::{InputFrame, templates};

/// The number of ingress ports.
pub const PORT_COUNT: u16 = 11;

const ENDPOINT_COUNT: u16 = 7;

pub(super) const UNDERLAY: PortId = PortId(10);

/// The tunnel ports of two peers. The second peer has no next hop.
const TUNNELS: [PortId; 2] = [PortId(20), PortId(21)];

pub(super) const LOCAL_VTEP: [u8; 4] = [192, 0, 2, 11];
pub(super) const PEER_VTEPS: [[u8; 4]; 2] = [[192, 0, 2, 12], [192, 0, 2, 13]];

/// The VNI of the first network.
pub(super) const VNI: u32 = 4097;
pub(super) const REMOTE_HOST_IDS: [u8; 2] = [70, 71];

pub(super) const ENCRYPTED_VNI: u32 = 4100;
const ENCRYPTED_SEGMENT: SegmentId = SegmentId(2);

/// The SPI of the inbound SA from the first peer.
pub(super) const SPI: Spi = Spi::new(0x6865_6464).unwrap();

/// A multicast group that has members in the first network.
pub(super) const MULTICAST_GROUP: [u8; 4] = [239, 1, 2, 3];

/// VIPs in the first network. The backend of the first VIP is the endpoint on port 0; all others
/// use the endpoint on port 1.
pub(super) const VIPS: [[u8; 4]; 6] = [v4(200), v4(201), v4(202), v4(203), v4(204), v4(205)];

/// A second address of the endpoint of port 0, which has exceeded its connection limit.
pub(super) const OVER_LIMIT_CLIENT: [u8; 4] = v4(99);

pub(super) const SERVICE_PORT: u16 = 80;

/// VLANs of the trunks.
pub(super) const VIDS: [u16; 3] = [5, 67, 257];

/// The size of the packet buffer pool. It is small, so that some frames exhaust it.
const POOL_GEOMETRY: Geometry = Geometry { owners: 1, small: 500, runs: 16 };

/// The ring size of each port. It is small enough for the segments of a flooded GSO packet to
/// overflow it.
const RING_DEPTH: usize = 300;

/// A switch with three networks on in-memory ports: one with anti-spoofing, one that learns, and
/// one that isolates its endpoints.
///
/// One port is in no network. One network lists a port of another network and a port that does not
/// exist, as tables may during a change. Two ports are trunks of the first two networks, one with a
/// native VLAN.
///
/// The first network is an overlay with multicast snooping, services, and egress through the second
/// network. Its first peer may send ESP. The second network is encrypted, and has no outbound SA.
pub struct TestSwitch {
    engine: Engine<Switch>,
    tables: Publication<Tables>,
    connections: Arc<conntrack::Table>,
    sweeper: Sweeper,
    ports: Vec<(FarEnd, Capabilities, Arc<PortCounters>)>,
    /// The counters of the tunnel ports, which are separate from the underlay's.
    tunnels: [Arc<PortCounters>; 2],
    host: Consumer<Punted>,
    now: Nanos,
    batch: Vec<Packet>,
    /// The port that has a real device in place of an in-memory ring.
    device: Option<PortId>,
    counts: FrameCounts,
}

#[derive(Default)]
struct FrameCounts {
    injected: u64,
    /// Frames that were read from the in-memory ports.
    delivered: u64,
    punted: u64,
    /// IGMP and MLD messages among the punted frames.
    membership_reports: u64,
}

impl TestSwitch {
    /// Builds the switch and its tables.
    pub fn create() -> Self {
        let pool = Arena::create(POOL_GEOMETRY).expect("packet memory").remove(0);
        let fdb_memory =
            SharedLines::create("hostile-fdb", fdb::LAYOUT, 16).expect("learned table");
        let fdb = Arc::new(fdb::Table::new(fdb_memory, 64, [67, 257]).expect("sixteen lines"));
        let tables = Publication::new(Arc::new(build_tables()), 1);
        let subscriber = tables.subscribe(pool.owner()).expect("the first of one");
        let state = WorkerState::new(Arc::clone(&fdb));
        let connections = Arc::clone(&state.connections);
        let switch = Switch::new(state, subscriber);
        let (host_ring, host) = RingBuffer::new(3);

        // With a single worker, only the ring to the host stack is needed.
        let host_sender = Some(RingSender::new(host_ring, None));
        let rings = Rings { to: vec![None], host: host_sender, ..Rings::default() };
        let mut engine = Engine::new(switch, pool, rings);
        let ports = (0..PORT_COUNT).map(|number| attach(&mut engine, PortId(number))).collect();
        let tunnels = TUNNELS.map(|tunnel| {
            let counters = Arc::new(PortCounters::default());
            engine.attach(tunnel, Placement::Through(UNDERLAY), Arc::clone(&counters));
            counters
        });
        let sweeper = Sweeper::new(fdb);
        let (now, batch) = (Nanos(Nanos::SECOND.0), Vec::new());
        let counts = FrameCounts::default();
        Self {
            engine,
            tables,
            connections,
            sweeper,
            ports,
            tunnels,
            host,
            now,
            batch,
            device: None,
            counts,
        }
    }

    /// Fills the conntrack table with established connections, which no frame can evict.
    pub fn fill_conntrack(&self) {
        let socket =
            |address: [u8; 4], port| Socket { address: IpAddr::from(address).into(), port };
        let (segment, protocol, now) = (SegmentId(0), protocol::TCP, self.now.tick());
        for source in 1..2_000 {
            let [client, service] = [socket(v4(98), source), socket(VIPS[0], SERVICE_PORT)];
            let (backend, mac, idle) = (socket(v4(1), SERVICE_PORT), mac(1), IdleTimeout::TCP);
            let entry =
                Connection { segment, protocol, client, source, service, backend, mac, idle };
            _ = self.connections.insert(&entry, now);
            let lookup =
                Lookup { segment, protocol, client, direction: Target::ToService(service) };
            for event in [Event::SynAck, Event::ClientData] {
                self.connections.find(&lookup, now).inspect(|found| found.update(event, now));
            }
        }
    }

    /// Replaces a port's in-memory ring by a real device. At most one port can have one.
    pub fn attach_device(&mut self, port: PortId, device: Box<dyn dataplane::port::Port>) {
        self.detach_device();
        let counters = Arc::clone(&self.ports[port.index()].2);
        self.engine.close(port);
        self.engine.attach(port, Placement::Here(device), counters);
        self.device = Some(port);
    }

    /// Closes the device, which returns its buffers to the pool.
    pub fn detach_device(&mut self) {
        if let Some(port) = self.device {
            self.engine.close(port);
        }
    }

    /// The packet memory, for registration as a UMEM.
    pub fn arena(&mut self) -> &Arc<Arena> {
        self.engine.pool().arena()
    }

    /// The number of IGMP and MLD messages that were punted.
    pub fn membership_reports(&self) -> u64 {
        self.counts.membership_reports
    }

    /// A port's counters.
    pub fn counters(&self, port: PortId) -> &PortCounters {
        &self.ports[port.index()].2
    }

    /// Injects frames, processes them, and drains the output.
    pub fn inject(&mut self, inputs: &[InputFrame]) {
        for inputs in inputs.chunks(BATCH) {
            inputs.iter().for_each(|input| self.enqueue_rx(input));
            self.poll();
        }
    }

    /// Processes at most one batch from each port, and drains the output.
    pub fn poll(&mut self) {
        for port in (0..PORT_COUNT).map(PortId) {
            self.engine.receive(port, &mut self.batch, BATCH, self.now);
            self.engine.process(port, &mut self.batch, self.now);
            self.engine.flush();
        }
        // Advances the clock until the engine holds no more packets.
        while let Some(due) = self.engine.deferred_until() {
            self.now = self.now.max(due);
            self.engine.process_pending(&mut self.batch, self.now);
            self.engine.flush();
        }
        self.drain_tx();
    }

    /// Checks that no buffer has leaked, and that every frame was counted as sent, punted or
    /// dropped. The error describes the mismatch.
    pub fn check_accounting(&mut self) -> Result<(), String> {
        let free_slots = self.engine.pool().free();
        if free_slots != (POOL_GEOMETRY.small, POOL_GEOMETRY.runs) {
            return Err(format!("free slots are {free_slots:?} of {POOL_GEOMETRY:?}"));
        }
        let sum_counter =
            |counter: fn(&PortCounters) -> u64| self.all_counters().map(counter).sum::<u64>();
        let ports = || self.ports.iter().map(|(_, _, counters)| counters);
        let received: u64 = ports().map(|port| port.rx_packets.read()).sum();
        let sent: u64 = ports().map(|port| port.tx_packets.read()).sum();
        let device = self.device.map(|port| self.counters(port));
        let injected = self.counts.injected + device.map_or(0, |port| port.rx_packets.read());
        let delivered = self.counts.delivered + device.map_or(0, |port| port.tx_packets.read());
        // Decapsulated frames and their flooded copies are counted at the tunnel port.
        let generated = sum_counter(|port| port.copies.read() + port.segments.read());
        let (punted, dropped) =
            (sum_counter(|port| port.punted.read()), sum_counter(|port| port.drops.total()));
        let invariants = [
            ("fed", injected, received),
            ("delivered", delivered, sent),
            ("punted", self.counts.punted, punted),
            ("received and made", received + generated, sent + punted + dropped),
        ];
        for (what, left, right) in invariants {
            if left != right {
                return Err(format!("frames {what}: {left} on one side, {right} on the other"));
            }
        }
        Ok(())
    }

    /// How many frames were dropped for `reason`.
    pub fn drop_count(&self, reason: Reason) -> u64 {
        self.all_counters().map(|counters| counters.drops.of(reason).read()).sum()
    }

    fn all_counters(&self) -> impl Iterator<Item = &PortCounters> {
        self.ports.iter().map(|(_, _, counters)| counters).chain(&self.tunnels).map(Arc::as_ref)
    }

    /// The number of frames that were read from the in-memory ports.
    pub fn delivered(&self) -> u64 {
        self.counts.delivered
    }

    /// Queues a frame for reception at its port, as a device would.
    fn enqueue_rx(&mut self, input: &InputFrame) {
        self.counts.injected += 1;
        self.advance_time(input.delay_secs);
        let (far_end, _, counters) = &mut self.ports[input.port.index()];
        let count_drop = |reason| {
            counters.rx_packets.add(1);
            counters.drops.of(reason).add(1);
        };
        let Ok(offload) = input.header.to_offload(input.frame.len()) else {
            return count_drop(drops::BAD_OFFLOAD);
        };
        match Packet::holding(self.engine.pool(), input.port, &input.frame) {
            Ok(mut packet) => {
                packet.offload = offload;
                let result = far_end.tx.push(packet);
                assert!(result.is_ok(), "a batch fits into the ring");
            }
            Err(reason) => count_drop(reason),
        }
    }

    /// Reads all transmitted frames, and validates them as a device would.
    fn drain_tx(&mut self) {
        for (number, (far_end, capabilities, _)) in (0..).map(PortId).zip(&mut self.ports) {
            let mut sent: Vec<Packet> = std::iter::from_fn(|| far_end.rx.pop().ok()).collect();
            self.counts.delivered += sent.len() as u64;
            for packet in &sent {
                check_output(packet, *capabilities, mtu(number));
            }
            coalesce(&mut sent);
            free_packets(self.engine.pool(), sent);
        }
        let punted: Vec<Packet> =
            std::iter::from_fn(|| self.host.pop().ok()).map(|p| p.packet).collect();
        self.counts.punted += punted.len() as u64;
        let messages = punted.iter().filter_map(|packet| membership::parse(packet.data()));
        self.counts.membership_reports += messages.count() as u64;
        free_packets(self.engine.pool(), punted);
    }

    /// Advances the clock, and ages out MAC addresses as the control thread does.
    fn advance_time(&mut self, seconds: u8) {
        if seconds == 0 {
            return;
        }
        self.now = Nanos(self.now.0.wrapping_add(u64::from(seconds) * Nanos::SECOND.0));
        let (tables, tick) = (self.tables.current(), self.now.tick());
        let expired_entries = self.sweeper.sweep(|row| tables.is_learned_mac_valid(row, tick));
        let generation = self.tables.advance();
        self.engine.pipeline().begin(self.now);
        assert!(self.tables.quiesced(generation), "the worker is between two batches");
        self.sweeper.recycle(expired_entries);
    }
}

fn free_packets(pool: &mut Pool, packets: Vec<Packet>) {
    packets.into_iter().for_each(|packet| pool.give(packet.into_frame()));
}

fn attach(engine: &mut Engine<Switch>, port: PortId) -> (FarEnd, Capabilities, Arc<PortCounters>) {
    let capabilities = match port.0 {
        1 | 4 | 9 => Capabilities::VNET,
        2 => Capabilities { checksum: true, ..Capabilities::default() },
        5 => Capabilities { udp_gso: false, ..Capabilities::VNET },
        _ => Capabilities::default(),
    };
    let (memory, far_end) = Memory::pair(port, RING_DEPTH, capabilities);
    let counters = Arc::new(PortCounters::default());
    engine.attach(port, Placement::Here(Box::new(memory)), Arc::clone(&counters));
    (far_end, capabilities, counters)
}

/// Asserts that a transmitted packet neither requests an offload that the device lacks nor exceeds
/// the MTU.
fn check_output(packet: &Packet, capabilities: Capabilities, mtu: Mtu) {
    assert!(capabilities.takes(packet.offload), "{:?} for {capabilities:?}", packet.offload);
    // The MTU excludes up to three VLAN tags, and does not apply to GSO packets.
    let max_len = usize::from(mtu.bytes()) + ethernet::HEADER_LEN + 3 * ethernet::TAG_LEN;
    assert!(packet.offload.is_super() || packet.len() <= max_len, "{} bytes", packet.len());
    let Offload { checksum, csum_start, csum_offset, .. } = packet.offload;
    let field_end = usize::from(csum_start) + usize::from(csum_offset) + 2;
    let csum_in_bounds = checksum != Checksum::Partial || field_end <= packet.len();
    assert!(csum_in_bounds, "the checksum field is outside the packet");
}

/// Runs GRO over consecutive packets, as a TAP port does when it transmits.
fn coalesce(packets: &mut [Packet]) {
    let mut remaining = packets;
    while let Some((head, rest)) = std::mem::take(&mut remaining).split_first_mut() {
        let mut merged_count = 0;
        if let Some(mut run) = Run::start(head.data(), head.offload) {
            let is_merged = |packet: &&mut Packet| {
                let payload = run.accept(packet.data(), packet.offload);
                payload.is_some_and(|range| packet.data().get(range).is_some())
            };
            merged_count = rest.iter_mut().take_while(is_merged).count();
            head.offload = run.finish(head.data_mut());
        }
        remaining = &mut rest[merged_count..];
    }
}

fn mtu(port: PortId) -> Mtu {
    let bytes = match port.0 {
        1 => 9000,
        3 => 68,
        4 => u16::MAX,
        _ => 1500,
    };
    Mtu::new(bytes).unwrap_or(Mtu::ETHERNET)
}

pub(super) const fn mac(port: u8) -> MacAddr {
    MacAddr([2, 0, 0, 0, 9, port])
}

pub(super) const GATEWAY_MAC: MacAddr = MacAddr([2, 0x42, 10, 0, 9, 1]);

fn build_tables() -> Tables {
    let mut tables = Tables::new(67);
    for number in 0..ENDPOINT_COUNT {
        let port = PortId(number);
        let segment = SegmentId([1, 1, 1, 2, 2, 3, 3][port.index()]);
        *tables.ports.row_mut(port.index()) = port_entry(port, segment);
        if let Some(key) = Key::new(segment, mac(number.to_be_bytes()[1])) {
            tables.static_macs.insert(key, port);
        }
    }
    let [native, open, guarded] = VIDS.map(|number| Vid::new(number).expect("a VLAN"));
    let tagged_trunk = trunk([(2, Tagging::Tagged(open)), (1, Tagging::Tagged(guarded))]);
    let native = trunk([(2, Tagging::Native(Some(native))), (1, Tagging::Tagged(open))]);
    for (port, role) in [(8, tagged_trunk), (9, native)] {
        *tables.ports.row_mut(port) = Port { role, learns: true, mac_limit: 7, ..Port::default() };
    }
    let gateway = Identity::new(GATEWAY_MAC, ["10.0.9.1", "fd00:9::1"].map(|a| a.parse().unwrap()));
    let gateway = Some(Arc::new(gateway));
    let member_ports = [vec![0, 1, 2, 4, 8, 9, 20, 21, 40], vec![3, 4, 8, 9], vec![5, 6]];
    for (segment, members) in (1..).zip(member_ports) {
        let members = Arc::new(members.into_iter().map(PortId).collect());
        let gateway = gateway.clone().filter(|_| segment != 3);
        let [questions, check_replies, rest, refusals] = [67; 4].map(RateLimiter::new);
        let limits = Arc::new(tables::Limits {
            questions,
            check_replies,
            rest,
            senders: Box::default(),
            refusals,
        });
        let host_stack = Some(tables::HostStack { port: PortId(PORT_COUNT), limits });
        *tables.segments.row_mut(segment) =
            Segment { gateway, ageing: 10, host: host_stack, members, ..Segment::default() };
    }
    add_overlay(&mut tables);
    add_egress(&mut tables);
    add_features(&mut tables);
    let client_key =
        Neighbor { segment: SegmentId(1), address: IpAddr::from(OVER_LIMIT_CLIENT).into() };
    tables.clients_over_limit = Arc::new(vec![client_key]);
    let allow_all =
        Rule { allows: true, direction: None, protocol: None, from: None, to: None, ports: None };
    let (protocol, ports) = (Some(protocol::UDP), Some(0..=1023));
    let deny_low_udp = Rule { allows: false, protocol, ports, ..allow_all.clone() };
    let rules = Some(Arc::new(Rules::new(vec![deny_low_udp, allow_all])));
    // Applies the ACL to an endpoint and to a trunk.
    for port in [1, 9] {
        let policy = Policy { rules: rules.clone(), marking: None };
        tables.ports.row_mut(port).policy = Some(Arc::new(policy));
    }
    tables
}

/// Makes the first endpoint a guest and the trunks cards, and blocks one port.
fn add_features(tables: &mut Tables) {
    let guest =
        Features::GUEST.or(Features::DHCP_SNOOPING).or(Features::IPV6_SERVER).or(Features::MOVABLE);
    for (port, features) in
        [(0, guest), (3, Features::BLOCKED), (8, Features::CARD), (9, Features::CARD)]
    {
        let row = tables.ports.row_mut(port);
        row.features = row.features.with(features, true);
    }
}

/// Enables routing in the first two networks, with egress through the second one, also for its own
/// traffic.
fn add_egress(tables: &mut Tables) {
    for segment in [1, 2] {
        let routes = Routes { subnets: Vec::new(), has_egress: true };
        tables.segments.row_mut(segment).routes = Some(Arc::new(routes));
    }
    tables.shared_link = Some(Arc::new(KernelEgress {
        segment: SegmentId(2),
        port: PortId(4),
        next_hop: mac(4),
        mac: GATEWAY_MAC,
        addresses: vec![v4(1).into(), v6(1).into()],
        host: vec![v4(14).into(), v6(14).into()],
    }));
    // The host has routes to half of the first network's IPv4 addresses, and to its IPv6 addresses.
    let subnets = [(v4(0).into(), 25, v4(1).into()), (v6(0).into(), 64, v6(1).into())];
    let to_route =
        |(address, length, gateway)| (Subnet::new((address, length), Some(gateway)), SegmentId(1));
    Arc::make_mut(&mut tables.host).routes = Arc::new(subnets.map(to_route).into());
}

/// Makes the first network an overlay of this host and two others.
fn add_overlay(tables: &mut Tables) {
    let (segment, vni) = (SegmentId(1), Vni::new(VNI).expect("24 bits"));
    let encrypted_vni = Vni::new(ENCRYPTED_VNI).expect("24 bits");
    let underlay =
        Underlay { id: UNDERLAY, address: LOCAL_VTEP.into(), port: 4789, checksum: true };
    let underlay = Arc::new(underlay);
    *tables.ports.row_mut(UNDERLAY.index()) =
        Port { role: Role::Underlay(Arc::clone(&underlay)), ..Port::default() };
    tables.vnis.insert(Some(vni), segment);
    let macs = (mac(101), mac(102));
    for ((port, vtep), remote) in TUNNELS.into_iter().zip(PEER_VTEPS).zip(REMOTE_HOST_IDS) {
        let (source, destination) = (LOCAL_VTEP.into(), vtep.into());
        let template = Template::new(&Ends { macs, source, destination, port: 4789 });
        let hops = template.into_iter().filter(|_| port == TUNNELS[0]).collect();
        let networks = vec![
            Network { segment, vni, encrypted: false },
            Network { segment: ENCRYPTED_SEGMENT, vni: encrypted_vni, encrypted: true },
        ];
        let underlay = Arc::clone(&underlay);
        let alias = pipelines::tables::host::alias(destination.into(), true);
        let tunnel =
            Arc::new(Tunnel { underlay, networks, hops, sealing: None, clear_mtu: None, alias });
        let (role, mtu) = (Role::Tunnel(tunnel), Mtu::new(1450).unwrap_or(Mtu::ETHERNET));
        *tables.ports.row_mut(port.index()) =
            Port { role, mtu, isolation: Isolation::PEER, ..Port::default() };
        tables.peers.insert(IpAddr::from(vtep).into(), port);
        let fdb_key = Key::new(segment, mac(remote)).expect("a unicast MAC");
        tables.static_macs.insert(fdb_key, port);
        for address in [IpAddr::from(v4(remote)), v6(remote).into()] {
            tables.neighbors.insert(Neighbor { segment, address: address.into() }, mac(remote));
        }
    }
    tables.inbound.insert(Arc::new(Inbound::new(SPI, templates::esp_key(), TUNNELS[0])));
    let row = tables.segments.row_mut(ENCRYPTED_SEGMENT.index());
    Arc::make_mut(&mut row.members).push(TUNNELS[0]);
    tables.vnis.insert(Some(encrypted_vni), ENCRYPTED_SEGMENT);
    let row = tables.segments.row_mut(segment.index());
    (row.guarded, row.unknown_neighbor) = (true, Some(Unknown::Drop));
    let flood_ports = vec![PortId(2), TUNNELS[1]];
    row.snooping = Some(Arc::new(Snooping { host: PortId(PORT_COUNT), open: flood_ports }));
    row.services = Some(Arc::new(services()));
    let group = Neighbor { segment, address: IpAddr::from(MULTICAST_GROUP).into() };
    let has_room = tables.groups.set(group, &[PortId(1), PortId(2), TUNNELS[0]]);
    assert!(has_room, "the group table is full");
    for port in [PortId(0), PortId(1), TUNNELS[0]] {
        tables.ports.row_mut(port.index()).messages = Some(Arc::new(RateLimiter::new(67)));
    }
}

fn services() -> Services {
    let socket_at =
        |address: [u8; 4]| Socket { address: IpAddr::from(address).into(), port: SERVICE_PORT };
    // The backend of the first VIP is the client itself (a hairpin). The other VIPs share one
    // backend.
    let backends = std::iter::once((CLIENT_V4, 0)).chain(std::iter::repeat((PEER_V4, 1)));
    let services = VIPS.into_iter().zip(backends).flat_map(|(vip, (address, port))| {
        let backend = Backend { socket: socket_at(address), mac: mac(port), weight: 1 };
        [protocol::TCP, protocol::SCTP].map(|protocol| {
            let listener = Listener { protocol, socket: socket_at(vip) };
            (listener, Arc::new(Service::new(vec![backend], Settings::of(protocol))))
        })
    });
    Services::new(services, [])
}

/// The IPv4 address with this last octet in the test networks' subnet.
const fn v4(host: u8) -> [u8; 4] {
    [10, 0, 9, host]
}

/// The IPv6 address with this last byte in the test networks' subnet.
pub(super) const fn v6(host: u8) -> [u8; 16] {
    [0xfd, 0, 0, 9, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, host]
}

fn trunk(segments: [(u16, Tagging); 2]) -> Role {
    let add_vlan = |trunk: Trunk, (segment, tagging)| trunk.with(SegmentId(segment), tagging);
    let trunk = segments.into_iter().try_fold(Trunk::default(), add_vlan);
    Role::Trunk(Arc::new(trunk.expect("each segment has a VLAN of its own")))
}

fn port_entry(port: PortId, segment: SegmentId) -> Port {
    let host_octet = u8::try_from(port.0 + 10).unwrap_or(0);
    let addresses = [v4(host_octet).into(), v6(host_octet).into()];
    let over_limit_ip = (port.0 == 0).then_some(OVER_LIMIT_CLIENT.into());
    let identity =
        Identity::new(mac(port.0.to_be_bytes()[1]), addresses.into_iter().chain(over_limit_ip));
    let has_identity = matches!(port.0, 0 | 1 | 5);
    Port {
        role: Role::Endpoint(segment),
        mtu: mtu(port),
        vlan: Vid::new(VIDS[usize::from(port.0 % 3)]),
        identity: has_identity.then(|| Arc::new(identity)),
        learns: !has_identity,
        isolation: if segment.0 == 3 { Isolation::ISOLATED } else { Isolation::NONE },
        mac_limit: 7,
        storm: (port.0 == 2).then(|| Arc::new(RateLimiter::new(20))),
        ..Port::default()
    }
}
