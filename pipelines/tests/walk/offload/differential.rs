//! Random tables, changes and packets: whatever the kernel forwards, the pipeline must forward with
//! the same bytes to the same port, and the counters must agree.

use proptest::prelude::*;

use super::harness::Offloaded;
use crate::policy::set_dscp;
use crate::prelude::*;
use crate::services::all_services;

#[derive(Debug, Clone)]
enum Step {
    /// A frame from a port, sent this many times.
    Send(u16, Vec<u8>, usize),
    Change(Change),
    Wait(u64),
}

#[derive(Debug, Clone, Copy)]
pub(crate) enum Change {
    Reset,
    Services { backend: u8 },
    Replicas { weights: [u16; 2] },
    Deny { port: u8, protocol: u8 },
    OnlyOutbound { port: u8 },
    Mark { port: u8, dscp: u8 },
    Mtu { port: u8, bytes: u16 },
    Isolate,
    NewAddress { port: u8 },
}

#[test]
fn offload_forwards_as_the_pipeline_does() {
    netdev::require_root!();
    let hits = compare_offload(|offloaded, change| offloaded.change(change)).unwrap();
    assert!(hits > STEPS / 4, "only {hits} packets were offloaded");
}

#[test]
fn differential_test_detects_stale_flows_if_revocation_is_disabled() {
    netdev::require_root!();
    assert!(compare_offload(|offloaded, change| _ = offloaded.publish(change)).is_err());
}

type Publish = fn(&mut Offloaded, &dyn Fn(&mut Tables));

/// Compares offload with the pipeline over random steps. Returns the number of offloaded packets,
/// or the first mismatch.
fn compare_offload(publish: Publish) -> Result<usize, String> {
    let mut offloaded = Offloaded::new(Bench::with(add_routing));
    let (baseline, mut expected, mut hits) = (offloaded.bench.tables(), vec![[0; 4]; 3], 0);
    for step in samples(any_step()).take(STEPS) {
        match step {
            Step::Send(port, frame, times) => {
                for _ in 0..times {
                    let kernel_frame = offloaded.run_tc(port, &frame);
                    let outcome = offloaded.bench.send(port, &frame);
                    let Some(kernel_out) = kernel_frame else { continue };
                    let [(to, ref walk_out, _)] = outcome.sent[..] else {
                        return Err(format!("{frame:02x?} is offloaded, but has {outcome:?}"));
                    };
                    if kernel_out != *walk_out {
                        return Err(format!("{frame:02x?}:\n{kernel_out:02x?}\n{walk_out:02x?}"));
                    }
                    for (port, column) in [(port, 0), (to, 2)] {
                        expected[usize::from(port)][column] += 1;
                        expected[usize::from(port)][column + 1] += frame.len() as u64;
                    }
                    hits += 1;
                }
            }
            Step::Change(change) => {
                publish(&mut offloaded, &|tables| change.apply(tables, &baseline))
            }
            Step::Wait(milliseconds) => offloaded.sweep_after(Duration::from_millis(milliseconds)),
        }
    }
    offloaded.sweep_after(Duration::ZERO);
    let counts = offloaded.offload_counters();
    if counts == expected { Ok(hits) } else { Err(format!("{counts:?}, expected {expected:?}")) }
}

impl Change {
    pub(crate) fn apply(self, tables: &mut Tables, baseline: &Tables) {
        match self {
            Self::Reset => *tables = baseline.clone(),
            Self::Services { backend } => set_services(tables, all_services(&[(backend, 1)])),
            Self::Replicas { weights: [a, b] } => {
                set_services(tables, all_services(&[(1, a), (2, b)]))
            }
            Self::Deny { port, protocol } => {
                let (protocol, ports) = (Some(protocol), Some(80..=8080));
                set_acl(tables, port, &[Rule { allows: false, protocol, ports, ..ANY }, ANY]);
            }
            Self::OnlyOutbound { port } => set_acl(tables, port, &[OUTBOUND_ONLY]),
            Self::Mark { port, dscp } => set_dscp(tables, port, dscp),
            Self::Mtu { port, bytes } => tables.set_mtu(port.into(), bytes),
            Self::Isolate => {
                (0..2).for_each(|port| tables.port_mut(port).isolation = Isolation::ISOLATED)
            }
            Self::NewAddress { port } => {
                tables.set_identity(port, mac(port), &[address(port, true)])
            }
        }
    }
}

pub(crate) fn any_change() -> impl Strategy<Value = Change> {
    let (port, protocol) = (|| 0..3_u8, prop::sample::select(&[TCP, UDP][..]));
    prop_oneof![
        4 => Just(Change::Reset),
        4 => (1..3_u8).prop_map(|backend| Change::Services { backend }),
        1 => (port(), protocol).prop_map(|(port, protocol)| Change::Deny { port, protocol }),
        1 => port().prop_map(|port| Change::OnlyOutbound { port }),
        1 => (port(), 0..64_u8).prop_map(|(port, dscp)| Change::Mark { port, dscp }),
        1 => (port(), 1280..1400_u16).prop_map(|(port, bytes)| Change::Mtu { port, bytes }),
        1 => Just(Change::Isolate),
        1 => port().prop_map(|port| Change::NewAddress { port }),
    ]
}

/// Services with two backends, either of which may be draining.
pub(super) fn any_weight_change() -> impl Strategy<Value = Change> {
    [0..3_u16, 0..3].prop_map(|weights| Change::Replicas { weights })
}

fn any_step() -> impl Strategy<Value = Step> {
    prop_oneof![
        60 => (any_frame(), 1..4_usize).prop_map(|((port, frame), times)| Step::Send(port, frame, times)),
        1 => prop_oneof![4 => any_change(), 1 => any_weight_change()].prop_map(Step::Change),
        1 => (0..1500_u64).prop_map(Step::Wait),
    ]
}

/// Frames of a few flows, so that flows repeat. Some have one header byte changed.
fn any_frame() -> impl Strategy<Value = (u16, Vec<u8>)> {
    let flags = prop::sample::select(&[ACK, ACK, ACK, ACK, SYN, SYN | ACK, FIN | ACK, RST][..]);
    let flow = (0..2_u8, 0..3_u8, any::<[bool; 4]>());
    let payload = prop_oneof![4 => 0..67_usize, 1 => 1200..1500_usize];
    let corruption = prop::option::weighted(0.3, (0..74_usize, any::<u8>()));
    (flow, flags, payload, corruption).prop_map(|((from, to, choices), flags, payload, damage)| {
        let [is_v6, is_tcp, is_routed, is_reply] = choices;
        let (dst_mac, destination): (MacAddr, _) = match (to == from, is_routed) {
            (true, _) => (GATEWAY, (ip(VIPS[usize::from(is_v6)]), 80)),
            (false, true) => (GATEWAY, (address(to, is_v6), 8000)),
            (false, false) => (mac(to), (address(to, is_v6), if is_reply { 40_000 } else { 8080 })),
        };
        let source = (address(from, is_v6), if destination.1 == 40_000 { 8080 } else { 40_000 });
        let tcp_flags = is_tcp.then_some(flags);
        let mut frame = segment([mac(from), dst_mac], [source, destination], tcp_flags, payload);
        corrupt(&mut frame, damage);
        (from.into(), frame)
    })
}

const STEPS: usize = 20_000;
