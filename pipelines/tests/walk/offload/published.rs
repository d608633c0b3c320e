//! The flows of published ports, on the host that clients connect to and on a backend's host.
//! Packets from peers always reach a worker here: see [`super::tunnels`].

use dataplane::flows::{Entry, SLOTS};
use etherparse::TcpHeader;
use etherparse::TcpOptionElement::{MaximumSegmentSize, Noop};
use pipelines::nat::published::RELAY_MAC;
use pipelines::tables::host::Entry as HostEntry;
use proptest::prelude::*;
use proptest::sample::select;

use super::SWEEP_INTERVAL;
use super::harness::Offloaded;
use super::sequences::{conntrack_entries, reply};
use crate::prelude::*;

const STEPS: usize = 20_000;
const KERNEL: u16 = 1;
const FRONTEND: Frontend = Frontend { protocol: TCP, is_v4: true, slot: 0, port: 8000 };
/// One local endpoint, and one on the first peer.
const BACKENDS: [u8; 2] = [0, 70];
/// Three outside clients, two in the network's subnets, and three that are not routable.
const CLIENTS: [&str; 8] = [
    "198.51.100.7",
    "198.51.100.8",
    "203.0.113.67",
    "10.0.9.99",
    "10.0.10.99",
    "127.0.0.1",
    "0.0.0.0",
    "240.0.0.1",
];
const VXLAN_HEADERS_LEN: usize = 50;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Client {
    socket: (IpAddr, u16),
    /// Whether it has connected to the first peer.
    is_relayed: bool,
}

#[derive(Debug, Clone, Copy)]
enum Step {
    Request(Client, u8, Option<Mss>, u8),
    Reply(Client, u8),
    Change(Change),
    Pause(Duration),
    /// Revokes the flows of single connections: those of requests, of replies, or both.
    Evict([bool; 2]),
}

#[derive(Debug, Clone, Copy)]
struct Mss {
    value: u16,
    is_first_option: bool,
}

#[derive(Debug, Clone, Copy)]
enum Change {
    Reset,
    Weights([u16; 2]),
    Masquerade,
    DenyRequests,
    OverLimit,
    Mtu,
}

/// A switch with offload, and one without.
struct Switches {
    offloaded: Offloaded,
    reference: Bench,
    initial_tables: Arc<Tables>,
    /// The last packet of each client that has left for a backend, and its port.
    requests: std::collections::BTreeMap<Client, (u16, Vec<u8>)>,
}

#[test]
fn output_and_conntrack_are_identical_with_and_without_the_flows_of_published_ports() {
    netdev::require_root!();
    let offloaded = Offloaded::with_host_link(bench(), 1 << 14);
    let initial_tables = offloaded.bench.tables();
    let mut switches =
        Switches { offloaded, reference: bench(), initial_tables, requests: [].into() };
    switches.reference.switch().set_conntrack(conntrack_tables(1 << 14));
    let mut hits = [0; 2];
    for (number, step) in samples(any_step()).take(STEPS).enumerate() {
        let is_hit =
            switches.apply(step).unwrap_or_else(|error| panic!("step {number}, {step:?}: {error}"));
        match step {
            Step::Request(_, SYN, ..) => hits[0] += usize::from(is_hit),
            Step::Reply(..) => hits[1] += usize::from(is_hit),
            _ => {}
        }
    }
    assert!(hits.iter().all(|hits| *hits > 100), "offloaded SYNs and replies: {hits:?}");
}

#[test]
fn the_kernel_opens_the_connections_of_any_number_of_clients_without_further_flows() {
    netdev::require_root!();
    let mut offloaded = with_published_flows();
    let (flows, entries) = (offloaded.flows(), offloaded.created_entries());
    let hits = (0..2_000).filter(|number| offloaded.send(KERNEL, &syn_from(*number))).count();
    offloaded.sweep_after(SWEEP_INTERVAL);
    // A worker adds an entry whose two buckets or index lines are the same.
    assert!(hits > 1_980 && offloaded.flows() <= flows + 2 * (2_000 - hits), "{hits} hits");
    assert_eq!(offloaded.created_entries() - entries, 2_000);
}

#[test]
fn only_a_client_over_its_limit_is_left_to_the_workers() {
    netdev::require_root!();
    let mut offloaded = with_published_flows();
    offloaded
        .change(|tables| tables.clients_over_limit = Arc::new(vec![neighbor(client_address(67))]));
    assert!(!offloaded.send(KERNEL, &syn_from(67)));
    open_connections(&mut offloaded, 1_000);
    assert!(offloaded.send(KERNEL, &syn_from(66)) && offloaded.send(KERNEL, &syn_from(68)));
    assert!(!offloaded.send(KERNEL, &syn_from(67)));
    assert_eq!(offloaded.bench.send(KERNEL, &syn_from(67)).dropped, ["client_limit"]);
}

#[test]
fn a_flood_from_many_sources_leaves_room_for_other_flows_and_ends_in_the_kernel() {
    netdev::require_root!();
    let mut offloaded = Offloaded::with_host_link(bench(), 1 << 17);
    let sources = u32::try_from(SLOTS).unwrap();
    (0..sources).for_each(|number| drop(offloaded.bench.send(KERNEL, &syn_from(number))));
    assert!((SLOTS / 4..SLOTS * 2 / 3).contains(&offloaded.flows()), "{}", offloaded.flows());
    offloaded.sweep_after(SWEEP_INTERVAL);
    let hits = (sources..sources + 100).filter(|number| offloaded.send(KERNEL, &syn_from(*number)));
    assert!(hits.count() > 90);
    let datagrams = (40_000..40_010)
        .map(|port| segment([mac(0), mac(2)], [v4_sock(0, port), v4_sock(2, 53)], None, 7));
    assert!(
        datagrams.filter(|frame| offloaded.send(0, frame) || offloaded.send(0, frame)).count() > 5
    );
}

#[test]
fn a_reset_revokes_both_directions_of_a_relayed_connection() {
    netdev::require_root!();
    for is_relayed in [false, true] {
        let only_backend = if is_relayed { [1, 0] } else { [0, 1] };
        let mut offloaded =
            Offloaded::new(bench().and(|tables| set_service(tables, only_backend, false)));
        let client = Client { socket: CLIENT, is_relayed };
        let (port, syn) = client.request(SYN, None);
        let (port, sent, _) = offloaded.bench.send(port, &syn).sent.remove(0);
        assert_eq!(offloaded.flows(), 2, "the flow of the replies is installed with the SYN");
        let (port, reset) = reply_to(port, &sent, RST);
        assert_eq!(offloaded.bench.send(port, &reset).sent.len(), 1);
        assert_eq!(offloaded.flows(), 0);
    }
}

#[test]
fn a_capture_of_one_client_revokes_the_flows_for_all() {
    netdev::require_root!();
    let mut offloaded = with_published_flows();
    let (producer, _events) = RingBuffer::new(67);
    let filter = Filter { host: Some(client_address(67)), ..Filter::ANY };
    offloaded.bench.switch().set_tracer(Some(Tracer::new(filter, producer)));
    assert!(!offloaded.send(KERNEL, &syn_from(67)));
}

impl Switches {
    /// Returns whether the kernel has forwarded the step's packet.
    fn apply(&mut self, step: Step) -> Result<bool, String> {
        match step {
            Step::Request(client, flags, mss, class) => {
                let (port, frame) = client.request(flags, mss);
                let frame = if client.is_relayed { frame } else { with_tos(frame, class) };
                let (mut outcome, is_hit) = self.send(port, &frame)?;
                if let Some((port @ (0 | 8), frame, _)) = outcome.sent.pop() {
                    self.requests.insert(client, (port, frame));
                }
                return Ok(is_hit);
            }
            Step::Reply(client, flags) => {
                let Some((port, request)) = self.requests.get(&client) else { return Ok(false) };
                let (port, frame) = reply_to(*port, request, flags);
                return Ok(self.send(port, &frame)?.1);
            }
            Step::Change(change) => {
                self.offloaded.change(|tables| change.apply(tables, &self.initial_tables));
                self.reference.change(|tables| change.apply(tables, &self.initial_tables));
                let tables = self.reference.tables();
                self.reference.abort_nat(|entry| tables.serves(entry));
                self.offloaded.sweep_after(Duration::ZERO);
            }
            Step::Pause(time) => {
                self.offloaded.sweep_after(Duration::ZERO);
                self.offloaded.sweep_after(time);
                self.reference.advance_clock(time);
            }
            Step::Evict(directions) => {
                self.offloaded.sweep_after(Duration::ZERO);
                for entry in self.offloaded.flow_entries().filter(|entry| !entry.is_service_flow())
                {
                    let is_reply = entry.decision().matched.sockets()[0].port() < 10_000;
                    if directions[usize::from(is_reply)] {
                        entry.retire();
                    }
                }
            }
        }
        let [offloaded, plain] =
            [&mut self.offloaded.bench, &mut self.reference].map(conntrack_entries);
        let differences = Vec::from_iter(offloaded.symmetric_difference(&plain));
        if differences.is_empty() { Ok(false) } else { Err(format!("{differences:#?}")) }
    }

    fn send(&mut self, port: u16, frame: &[u8]) -> Result<(Outcome, bool), String> {
        let expected = self.reference.send(port, frame);
        let kernel_frame = (port <= KERNEL).then(|| self.offloaded.run_tc(port, frame)).flatten();
        let is_equal = match (&kernel_frame, &expected.sent[..]) {
            (Some(sent), [(8, only, _)]) => only[VXLAN_HEADERS_LEN..] == *sent,
            (Some(sent), [(_, only, _)]) => only == sent,
            (Some(_), _) => false,
            (None, _) => self.offloaded.bench.send(port, frame) == expected,
        };
        if !is_equal {
            return Err(format!("{kernel_frame:02x?}, expected {expected:02x?}"));
        }
        Ok((expected, kernel_frame.is_some()))
    }
}

impl Client {
    /// A packet as the kernel or the peer passes it on, and its port.
    fn request(self, flags: u8, mss: Option<Mss>) -> (u16, Vec<u8>) {
        let (macs, server) = match self.is_relayed {
            true => ([RELAY_MAC, mac(0)], (ip(PEERS[0]), FRONTEND.port)),
            false => ([GATEWAY, RELAY_MAC], VIP),
        };
        let mut header = TcpHeader::new(self.socket.1, server.1, 1, 2);
        [header.syn, header.ack, header.fin, header.rst] =
            [SYN, ACK, FIN, RST].map(|flag| flags & flag != 0);
        if let Some(Mss { value, is_first_option }) = mss {
            let options = [Noop, MaximumSegmentSize(value)];
            header.set_options(&options[usize::from(is_first_option)..]).unwrap();
        }
        let ip = ip_headers(macs, [self.socket.0, server.0]);
        let frame = build(|frame| ip.tcp_header(header).write(frame, &[]));
        if self.is_relayed { (UNDERLAY.0, vxlan_from(PEERS[0], &frame)) } else { (KERNEL, frame) }
    }
}

impl Change {
    fn apply(self, tables: &mut Tables, initial: &Tables) {
        match self {
            Self::Reset => *tables = initial.clone(),
            Self::Weights(weights) => set_service(tables, weights, false),
            Self::Masquerade => set_service(tables, [1, 1], true),
            Self::DenyRequests => set_acl(tables, 0, &[OUTBOUND_ONLY]),
            Self::OverLimit => tables.clients_over_limit = Arc::new(vec![neighbor(ip(CLIENTS[0]))]),
            Self::Mtu => tables.set_mtu(0, 1300),
        }
    }
}

/// A backend's answer to a request that has left by `port`, and the port on which it arrives.
fn reply_to(port: u16, request: &[u8], flags: u8) -> (u16, Vec<u8>) {
    if port != UNDERLAY.0 {
        return (port, reply(request, flags));
    }
    let mut frame = reply(&request[VXLAN_HEADERS_LEN..], flags);
    frame[6..12].copy_from_slice(&RELAY_MAC.0);
    (port, vxlan_from(PEERS[0], &frame))
}

/// An overlay whose host's kernel is at port 1, and translates a published port to the VIP.
fn bench() -> Bench {
    Bench::with(add_routing).and(overlay_over_v4).and(|tables| {
        let row = tables.port_mut(KERNEL);
        (row.identity, row.isolation) = (None, Isolation::HOST_PORT);
        tables.add_mac(SECURED, GATEWAY, PortId(KERNEL));
        let (link, local) = (Arc::make_mut(&mut tables.host), ip(VTEP).into());
        let subnet = Subnet::new((ip("10.0.9.0"), 24), Some(V4_GATEWAY.into())).on_link();
        link.routes = Arc::new(vec![(subnet, SECURED)]);
        link.entries = vec![HostEntry { target: Frontend::target(0, true, local), address: local }];
        let entrances = vec![(FRONTEND, SECURED)];
        let published =
            Published { underlay: UNDERLAY, mac: mac(8), addresses: vec![local], entrances };
        tables.published = Some(Arc::new(published));
        let gateway = Identity::new(GATEWAY, [V4_GATEWAY.into(), VIP.0]);
        tables.segment_mut(SECURED).gateway = Some(Arc::new(gateway));
        set_service(tables, [1, 1], false);
    })
}

fn set_service(tables: &mut Tables, weights: [u16; 2], masquerade: bool) {
    let backends = [0, 1].map(|index| (BACKENDS[index], weights[index]));
    let (listener, at_vip) = service(VIPS[0], TCP, &backends);
    let published = with_settings(&at_vip, Settings { masquerade, ..at_vip.settings() });
    let services = Services::new([(listener, at_vip)], [(FRONTEND, published)])
        .with_frontends([(listener, FRONTEND)]);
    tables.segment_mut(SECURED).services = Some(Arc::new(services));
}

fn with_published_flows() -> Offloaded {
    let mut offloaded = Offloaded::with_host_link(bench(), 1 << 14);
    open_connections(&mut offloaded, 100_000);
    assert!(offloaded.flow_entries().filter(Entry::is_service_flow).count() > 4);
    offloaded
}

/// Opens connections to both backends, from which the sweep derives the flows for all clients.
fn open_connections(offloaded: &mut Offloaded, first_client: u32) {
    for number in first_client..first_client + 16 {
        offloaded.send(KERNEL, &syn_from(number));
    }
    offloaded.sweep_after(SWEEP_INTERVAL);
}

fn client_address(number: u32) -> IpAddr {
    Ipv4Addr::from_bits(Ipv4Addr::new(198, 18, 0, 0).to_bits() + number).into()
}

fn syn_from(number: u32) -> Vec<u8> {
    let client = Client { socket: (client_address(number), 50_000), is_relayed: false };
    client.request(SYN, Some(Mss { value: 1460, is_first_option: true })).1
}

fn any_step() -> impl Strategy<Value = Step> {
    let client = || {
        let address = prop_oneof![8 => select(&CLIENTS[..3]), 1 => select(&CLIENTS[3..])];
        // A client that uses one port at two hosts gets another one at the backend.
        (address, 50_000..50_003_u16, prop::bool::weighted(0.2)).prop_map(
            |(address, port, is_relayed)| Client {
                socket: (ip(address), port + 2 * u16::from(is_relayed)),
                is_relayed,
            },
        )
    };
    let flags =
        || prop_oneof![8 => Just(ACK), 3 => Just(SYN), 1 => Just(FIN | ACK), 1 => Just(RST)];
    let mss = (select(&[536, 1410, 1460, u16::MAX][..]), prop::bool::weighted(0.9));
    let mss =
        prop::option::of(mss.prop_map(|(value, is_first_option)| Mss { value, is_first_option }));
    let class = prop_oneof![9 => Just(0), 1 => Just(0x10)];
    let change = prop_oneof![
        8 => Just(Change::Reset),
        2 => [0..3_u16, 1..3].prop_map(Change::Weights),
        4 => select(&[Change::Masquerade, Change::DenyRequests, Change::OverLimit, Change::Mtu][..]),
    ];
    let milliseconds = prop_oneof![8 => 1..1_000_u64, 1 => 1_000..2_900_u64];
    prop_oneof![
        200 => (client(), flags(), mss, class).prop_map(|(client, flags, mss, class)| Step::Request(client, flags, mss, class)),
        200 => (client(), flags()).prop_map(|(client, flags)| Step::Reply(client, flags)),
        30 => [prop::bool::weighted(0.8); 2].prop_map(Step::Evict),
        6 => milliseconds.prop_map(|time| Step::Pause(Duration::from_millis(time))),
        2 => change.prop_map(Step::Change),
    ]
}
