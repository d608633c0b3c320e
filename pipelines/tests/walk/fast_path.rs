//! Differential test: random batches must give the same output and counters with the fast path, the
//! flow cache and offload as on a traced switch, which uses only the slow path.

use proptest::prelude::*;

use crate::cache::conntrack_state;
use crate::esp::{add_encryption, build_esp};
use crate::offload::differential::{Change, any_change};
use crate::overlay::vxlan;
use crate::prelude::*;
use crate::stateful::add_installer;

const STEPS: usize = 4000;

/// The addresses of this host and of its peers.
type Hosts = (&'static str, [&'static str; 2]);

#[derive(Debug, Clone)]
enum Step {
    /// Sends one batch from a port. Each frame is repeated the given number of times.
    Send(u8, Vec<(Frame, usize)>),
    Change(Change),
    Wait(Duration),
}

#[derive(Debug, Clone)]
struct Frame {
    /// Indices that select the source endpoint among those of the ingress port, and the destination
    /// among those of the network.
    endpoints: [usize; 2],
    is_v6: bool,
    ports: [u16; 2],
    flags: Option<u8>,
    payload: usize,
    checksum: Checksum,
    /// The offset and new value of a byte to corrupt, counted from the outer headers.
    damage: Option<(usize, u8)>,
    /// Whether the frame arrives in clear, even in an encrypted network.
    is_clear: bool,
}

#[test]
fn fast_path_matches_slow_path_for_vxlan() {
    compare_paths((VTEP, PEERS), false);
    compare_paths((VTEP6, PEERS6), false);
}

#[test]
fn fast_path_matches_slow_path_for_esp() {
    compare_paths((VTEP, PEERS), true);
    compare_paths((VTEP6, PEERS6), true);
}

fn compare_paths(hosts: Hosts, is_encrypted: bool) {
    let configure = |tables: &mut Tables| {
        add_overlay(tables, hosts.0, hosts.1, hosts.0.contains(':'));
        if is_encrypted {
            add_encryption(tables, hosts.0.contains(':'));
        }
    };
    let mut benches = [(); 3].map(|()| Bench::with(configure));
    add_installer(&mut benches[2], false);
    let initial_tables = benches.each_ref().map(Bench::tables);
    let (events, _reader) = RingBuffer::new(1);
    benches[1].switch().set_tracer(Some(Tracer::new(Filter::ANY, events)));
    let (mut sequence_number, mut forwarded_frames) = (0, 0);
    for (number, step) in samples(any_step()).take(STEPS).enumerate() {
        match &step {
            Step::Send(port, runs) => {
                let frames =
                    runs.iter().flat_map(|(frame, count)| std::iter::repeat_n(frame, *count));
                let build_frame = |frame: &Frame| {
                    sequence_number += 1;
                    frame.build(*port, hosts, is_encrypted.then_some(sequence_number))
                };
                let batch: Vec<_> = frames.map(build_frame).collect();
                let [fast, slow, missed] =
                    benches.each_mut().map(|bench| bench.send_batch(*port, &batch));
                assert!(fast == slow, "step {number}: {step:?}\n{fast:02x?}\n{slow:02x?}");
                assert!(missed == slow, "step {number}: {step:?}\n{missed:02x?}\n{slow:02x?}");
                forwarded_frames += fast.sent.len();
            }
            Step::Change(change) => {
                for (bench, initial_tables) in benches.iter_mut().zip(&initial_tables) {
                    bench.change(|tables| change.apply(tables, initial_tables));
                }
            }
            Step::Wait(time) => benches.iter_mut().for_each(|bench| bench.advance_clock(*time)),
        }
        let [fast, slow, missed] =
            benches.each_mut().map(|bench| (bench.counters(), conntrack_state(bench)));
        assert_eq!([&fast, &missed], [&slow; 2], "step {number}: {step:?}");
    }
    assert!(benches[1].is_traced());
    let fast_path_counts = benches.each_mut().map(|bench| bench.switch().fast_path_packets());
    std::assert_matches!(fast_path_counts, [(4000..), 0, (2000..)]);
    let min_packets = |peer: &Arc<PortCounters>| peer.rx_packets.read().min(peer.tx_packets.read());
    let peer_packets = benches[0].tunnels.each_ref().map(min_packets);
    assert!(forwarded_frames > 4 * STEPS);
    assert!(peer_packets.iter().all(|count| *count > 300), "{peer_packets:?}");
}

impl Frame {
    /// Builds the frame as it arrives at `port`. With a sequence number, a peer's frame is
    /// encrypted.
    fn build(&self, port: u8, hosts: Hosts, sequence_number: Option<u32>) -> (Vec<u8>, Offload) {
        let is_remote = u16::from(port) == UNDERLAY.0;
        let (sources, network): (&[u8], &[u8]) = match port {
            3..6 => (&[port, port + 30], &[3, 4, 5, 33, 34, 99]),
            6..8 => (&[port], &[6, 7]),
            _ => (if is_remote { &[70, 71] } else { &[port] }, &[0, 1, 2, 70, 71, 99]),
        };
        let from = sources[self.endpoints[0] % sources.len()];
        let to = network[self.endpoints[1] % network.len()];
        let dst_mac: MacAddr = if to == 99 && self.is_v6 { GATEWAY } else { mac(to) };
        let tuple =
            [(address(from, self.is_v6), self.ports[0]), (address(to, self.is_v6), self.ports[1])];
        let mut frame = segment([mac(from), dst_mac], tuple, self.flags, self.payload);
        let mut csum_start = if self.is_v6 { 54 } else { 34 };
        if is_remote {
            let inner_len = frame.len();
            frame = vxlan(hosts.1[usize::from(from - 70)], hosts.0, VNI, &frame);
            let outer_len = frame.len() - inner_len;
            csum_start += u16::try_from(outer_len).unwrap();
            // Clear the outer UDP checksum, so that the corruption reaches the inner frame's
            // parser.
            frame[outer_len - 10..outer_len - 8].fill(0);
        }
        corrupt(&mut frame, self.damage);
        if let Some(number) = sequence_number.filter(|_| is_remote && !self.is_clear) {
            let esp_frame = build_esp(u32::from(from - 70), number, &frame, hosts.0.contains(':'));
            return (esp_frame, Offload::PLAIN);
        }
        let csum_offset = if self.flags.is_some() { 16 } else { 6 };
        let is_partial = self.checksum == Checksum::Partial;
        let offload =
            if is_partial { partial_offload(csum_start, csum_offset) } else { Offload::PLAIN };
        (frame, Offload { checksum: self.checksum, ..offload })
    }
}

fn any_step() -> impl Strategy<Value = Step> {
    let port = prop_oneof![3 => 0..3_u8, 2 => 3..6_u8, 1 => 6..8_u8, 4 => Just(8)];
    let bursts =
        prop::collection::vec((any_frame(), prop_oneof![9 => 1..5_usize, 1 => 5..20_usize]), 1..7);
    prop_oneof![
        60 => (port, bursts).prop_map(|(port, runs)| Step::Send(port, runs)),
        2 => Just(Step::Change(Change::Reset)),
        3 => any_change().prop_map(Step::Change),
        1 => (0..12_u64).prop_map(Duration::from_secs).prop_map(Step::Wait),
    ]
}

fn any_frame() -> impl Strategy<Value = Frame> {
    let tcp_flags = prop_oneof![4 => Just(None), 4 => Just(Some(ACK)), 1 => Just(Some(SYN))];
    let payload_len = prop_oneof![8 => 0..67_usize, 1 => 1200..1500_usize];
    let checksum =
        prop::sample::select(&[Checksum::Unverified, Checksum::Verified, Checksum::Partial][..]);
    let byte = prop_oneof![any::<u8>(), 0..4_u8];
    let damage = prop::option::weighted(0.25, (0..140_usize, byte));
    // Backends listen at 8080.
    let ports = prop::sample::select(&[[40_000, 8080], [8080, 40_000], [40_000, 443]][..]);
    let choices = (any::<bool>(), ports, prop::bool::weighted(0.1));
    let fields = ([0..6_usize, 0..6], tcp_flags, payload_len, checksum, damage, choices);
    fields.prop_map(|(endpoints, flags, payload, checksum, damage, (is_v6, ports, is_clear))| {
        Frame { endpoints, is_v6, ports, flags, payload, checksum, damage, is_clear }
    })
}
