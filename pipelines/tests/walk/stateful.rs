//! Batches that mix plain traffic with that of services, ACLs and return paths give the same bytes,
//! counters and conntrack entries with the fast path, flow cache and offload as without them.

use dataplane::flows::{self, DeviceId};
use pipelines::offload::{Device, Devices, Installer, Prober};
use proptest::prelude::*;

use crate::cache::{cache_hits, conntrack_state};
use crate::prelude::*;
use crate::services::{all_services, with_backend_port};

const STEPS: usize = 12_000;
/// The port that leads to the host's kernel. Endpoint 0 is the client, and endpoint 1 is the
/// server.
pub(crate) const HOST_PORT: u8 = 2;
/// The server's ports. One of the first two is a service's backend port.
const SERVER_PORTS: [u16; 3] = [8080, 5432, 443];

#[derive(Debug, Clone)]
enum Step {
    Requests(Vec<(Request, Packet)>),
    /// A request that the host's kernel has translated, which needs a return path.
    Translated(Request, Packet),
    /// Replies to earlier requests, each selected by its index from the most recent one.
    Replies(Vec<(usize, Packet)>),
    /// Changes the service's backend port. If the flag is set, the connections to the old port are
    /// ended too.
    SetBackendPort(u16, bool),
    Rule(u8),
    /// Removes the ACLs and, unless the flag is set, the services.
    RemoveAcls(bool),
    /// Simulates a hot restart that adopts the conntrack table. If the flag is set, its filters are
    /// rebuilt at once.
    HotRestart(bool),
    Wait(u64),
}

#[derive(Debug, Clone, Copy)]
struct Request {
    is_v6: bool,
    is_tcp: bool,
    src_port: u16,
    /// The server's port for a direct connection; `None` to connect through the VIP.
    server_port: Option<u16>,
}

#[derive(Debug, Clone, Copy)]
enum Packet {
    Whole(u8),
    Fragments,
    /// An ICMP error about a packet of the other direction.
    Error,
}

#[test]
fn fast_path_cache_and_offload_agree_with_the_full_pipeline() {
    let mut benches = [(); 4].map(|()| bench());
    let (events, _reader) = RingBuffer::new(1);
    benches[0].switch().set_tracer(Some(Tracer::new(Filter::ANY, events)));
    add_installer(&mut benches[2], true);
    add_installer(&mut benches[3], false);
    let (mut server_flows, mut host_port_frames) = (Vec::new(), 0);
    for (number, step) in samples(any_step()).take(STEPS).enumerate() {
        let batch = build_batch(&step, &server_flows);
        let [reference, results @ ..] = benches.each_mut().map(|bench| {
            apply_change(bench, &step);
            let outcome = batch.as_ref().map(|(port, frames)| bench.send_batch(*port, frames));
            let mut conntrack = conntrack_state(bench);
            // Sort the ACL entries, since batched and traced packets create them in a different
            // order, and so in different slots.
            conntrack.0[1].sort_by_key(|(entry, _)| {
                (entry.segment, entry.protocol, entry.client, entry.service)
            });
            (outcome, bench.counters(), conntrack)
        });
        for (index, result) in results.iter().enumerate() {
            assert_eq!(*result, reference, "step {number}, bench {index}: {step:?}");
        }
        for (port, frame, _) in reference.0.into_iter().flat_map(|outcome| outcome.sent) {
            host_port_frames += usize::from(port == HOST_PORT.into());
            server_flows.extend(ServerFlow::of(&frame).filter(|_| port == 1));
        }
    }
    assert!(benches[0].is_traced() && host_port_frames > 20, "{host_port_frames}");
    let counts =
        benches.each_mut().map(|bench| [bench.switch().fast_path_packets(), cache_hits(bench)]);
    // Check that each switch has used the expected shortcuts. Offloadable packets skip the fast
    // path, since the slow path installs flows.
    let [[0, 0], [(1000..), (1000..)], [0, (1000..)], [(1000..), (1000..)]] = counts else {
        panic!("{counts:?}")
    };
}

#[test]
fn only_packets_for_a_service_or_backend_take_the_slow_path() {
    let mut bench = bench();
    apply_change(&mut bench, &Step::SetBackendPort(8080, true));
    let request = |server_port| {
        let request = Request { is_v6: false, is_tcp: true, src_port: 40_000, server_port };
        (request, Packet::Whole(ACK))
    };
    let mut count_fast = |requests: Vec<_>| {
        let (port, frames) = build_batch(&Step::Requests(requests), &[]).unwrap();
        let old_count = bench.switch().fast_path_packets();
        assert_eq!(bench.send_batch(port, &frames).ports(), vec![1; frames.len()]);
        bench.switch().fast_path_packets() - old_count
    };
    let [plain, direct, balanced] = [Some(443), Some(8080), None].map(request);
    assert_eq!(count_fast(vec![plain; 37]), 3 * 37);
    // The fast path rejects three packets in a row. The slow path takes one and then two, so it
    // gets none of the plain packets.
    assert_eq!(count_fast([plain, direct, plain, plain, balanced, plain].repeat(7)), 3 * 4 * 7);
    assert_eq!(count_fast(vec![balanced; 37]), 0);
}

fn bench() -> Bench {
    let mut bench = Bench::with(add_routing).and(add_host_port);
    bench.switch().set_conntrack(conntrack_tables(512));
    bench
}

pub(crate) fn add_host_port(tables: &mut Tables) {
    let row = tables.port_mut(HOST_PORT.into());
    (row.identity, row.isolation) = (None, Isolation::HOST_PORT);
    tables.add_mac(SECURED, GATEWAY, PortId(HOST_PORT.into()));
}

/// Gives ports 0, 1 and 8 offload devices on which every packet misses. `is_open` tells whether
/// port 1 may have flows.
pub(crate) fn add_installer(bench: &mut Bench, is_open: bool) {
    let tables = bench.tables();
    let make_device = |number: u16| Device {
        port: PortId(number),
        generation: tables.port(PortId(number)).generation,
        id: DeviceId::private(u32::from(number) + 1),
        is_open: is_open || number != 1,
        counters: Arc::default(),
    };
    let pool = Arena::create(Geometry { owners: 1, small: 1, runs: 1 }).unwrap().remove(0);
    let table = Arc::new(flows::Table::without_programs(0x9e37_79b9_7f4a_7c15).unwrap());
    let mut installer = Installer::new(table, Prober::new(pool));
    installer.set_devices(Arc::new(Devices::new([0, 1, 8].map(make_device).into())));
    *bench.switch().installer() = Some(Box::new(installer));
}

fn apply_change(bench: &mut Bench, step: &Step) {
    let now = bench.now().tick();
    match *step {
        Step::Requests(_) | Step::Translated(..) | Step::Replies(_) => {}
        Step::SetBackendPort(port, has_ended) => {
            let services = all_services(&[(1, 1)]).map(|service| with_backend_port(service, port));
            bench.change(|tables| set_services(tables, services));
            let tables = bench.tables();
            bench.abort_nat(|entry| !has_ended || tables.serves(entry));
        }
        Step::Rule(port) => bench.change(|tables| set_acl(tables, port, &[ANY])),
        Step::RemoveAcls(has_services) => bench.change(|tables| {
            (0..2).for_each(|port| tables.port_mut(port).policy = None);
            tables.segment_mut(SECURED).services.take_if(|_| !has_services);
        }),
        Step::HotRestart(has_read_all) => {
            let state = bench.switch().state();
            let file = state.connections.file().unwrap().try_clone_to_owned().unwrap();
            let lines = SharedLines::map(file, conntrack::LAYOUT).unwrap();
            let table = conntrack::Table::adopt(lines);
            table.rebuild_abort_filter();
            if has_read_all {
                table.rebuild_nat_filters(now);
            }
            let tables = [Arc::new(table), Arc::clone(&state.flows)];
            bench.switch().set_conntrack(tables);
        }
        Step::Wait(seconds) => bench.advance_clock(Duration::from_secs(seconds)),
    }
}

/// A flow as the server received it: the client's and the server's address and port, and whether it
/// is TCP.
#[derive(Clone, Copy)]
struct ServerFlow(Sockets, bool);

impl ServerFlow {
    fn of(frame: &[u8]) -> Option<Self> {
        let packet = SlicedPacket::from_ethernet(frame).ok()?;
        let (source, destination, is_tcp) = match packet.transport? {
            TransportSlice::Tcp(tcp) => (tcp.source_port(), tcp.destination_port(), true),
            TransportSlice::Udp(udp) => (udp.source_port(), udp.destination_port(), false),
            _ => return None,
        };
        let is_v6 = frame[12] == 0x86;
        Some(Self([(ip_of(0, is_v6), source), (ip_of(1, is_v6), destination)], is_tcp))
    }
}

type Batch = (u8, Vec<(Vec<u8>, Offload)>);

fn build_batch(step: &Step, server_flows: &[ServerFlow]) -> Option<Batch> {
    let build_request = |sender, (Request { is_v6, is_tcp, src_port, server_port }, packet)| {
        let vip = (ip(VIPS[usize::from(is_v6)]), 80);
        let (dst_mac, to) =
            server_port.map_or((GATEWAY, vip), |port| (mac(1), (ip_of(1, is_v6), port)));
        build_frames([sender, dst_mac], [(ip_of(0, is_v6), src_port), to], is_tcp, packet)
    };
    let build_reply = |&(age, packet): &(usize, Packet)| {
        let ServerFlow([client, server], is_tcp) = *server_flows.iter().rev().nth(age)?;
        Some(build_frames([mac(1), mac(0)], [server, client], is_tcp, packet))
    };
    let (port, frames): (_, Vec<_>) = match step {
        Step::Requests(list) => {
            (0, list.iter().flat_map(|item| build_request(mac(0), *item)).collect())
        }
        Step::Translated(item, packet) => (HOST_PORT, build_request(GATEWAY, (*item, *packet))),
        Step::Replies(items) => (1, items.iter().filter_map(build_reply).flatten().collect()),
        _ => return None,
    };
    let batch: Vec<_> = frames.into_iter().map(|frame| (frame, Offload::PLAIN)).collect();
    (!batch.is_empty()).then_some((port, batch))
}

fn build_frames(macs: [MacAddr; 2], ends: Sockets, is_tcp: bool, packet: Packet) -> Vec<Vec<u8>> {
    let whole_frame = |ends, flags, payload| segment(macs, ends, is_tcp.then_some(flags), payload);
    match packet {
        Packet::Whole(flags) => vec![whole_frame(ends, flags, 7); 3],
        Packet::Error if ends[0].0.is_ipv4() => {
            vec![icmp_error(macs, ends.map(|end| end.0), &whole_frame([ends[1], ends[0]], ACK, 7))]
        }
        Packet::Fragments | Packet::Error => fragment_packet(&whole_frame(ends, ACK, 1500), 7),
    }
}

fn any_step() -> impl Strategy<Value = Step> {
    let any_request = || {
        let dst_port = prop::option::weighted(0.7, prop::sample::select(&SERVER_PORTS[..]));
        (any::<[bool; 2]>(), 40_000..40_002_u16, dst_port).prop_map(
            |([is_v6, is_tcp], src_port, server_port)| Request {
                is_v6,
                is_tcp,
                src_port,
                server_port,
            },
        )
    };
    let any_packet = || {
        let control_flags = prop::sample::select(&[SYN, SYN | ACK, FIN | ACK, RST][..]);
        prop_oneof![
            12 => Just(Packet::Whole(ACK)),
            3 => control_flags.prop_map(Packet::Whole),
            1 => Just(Packet::Fragments),
            1 => Just(Packet::Error),
        ]
    };
    prop_oneof![
        60 => prop::collection::vec((any_request(), any_packet()), 1..6).prop_map(Step::Requests),
        60 => prop::collection::vec((0..24_usize, any_packet()), 1..6).prop_map(Step::Replies),
        1 => (any_request(), any_packet()).prop_map(|(request, packet)| Step::Translated(request, packet)),
        6 => (0..2_usize, any::<bool>()).prop_map(|(port, has_ended)| Step::SetBackendPort(SERVER_PORTS[port], has_ended)),
        2 => (0..2_u8).prop_map(Step::Rule),
        4 => any::<bool>().prop_map(Step::RemoveAcls),
        2 => any::<bool>().prop_map(Step::HotRestart),
        3 => prop_oneof![3 => 0..100_u64, 1 => Just(20_000)].prop_map(Step::Wait),
    ]
}
