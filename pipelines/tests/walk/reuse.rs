//! Port numbers that are reused in another network.

use proptest::prelude::*;

use crate::prelude::*;

const SECOND_LEARNING: SegmentId = SegmentId(4);
/// The ports that move between the two networks.
const MOVING_PORTS: std::ops::RangeInclusive<u16> = 3..=5;

#[derive(Debug, Clone)]
enum Step {
    /// One host sends a frame to another, from a port.
    Send { port: u16, from: u8, to: u8 },
    /// A port is removed, and its number is reused in one of the networks.
    Reuse { port: u16, segment: SegmentId },
}

fn step() -> impl Strategy<Value = Step> {
    let segment = prop_oneof![Just(LEARNING), Just(SECOND_LEARNING)];
    prop_oneof![
        3 => (MOVING_PORTS, 0u8..4, 0u8..4).prop_map(|(port, from, to)| Step::Send { port, from, to }),
        1 => (MOVING_PORTS, segment).prop_map(|(port, segment)| Step::Reuse { port, segment }),
    ]
}

fn move_port(tables: &mut Tables, port: u16, segment: SegmentId) {
    let port = PortId(port);
    for network in [LEARNING, SECOND_LEARNING] {
        let members = Arc::make_mut(&mut tables.segment_mut(network).members);
        members.retain(|member| *member != port);
        members.extend((network == segment).then_some(port));
        members.sort();
    }
    let row = tables.port_mut(port.0);
    row.role = Role::Endpoint(segment);
    row.generation = row.generation.next();
}

proptest! {
    #[test]
    fn reused_port_number_gets_no_frame_of_its_old_network(steps in prop::collection::vec(step(), 1..67)) {
        let mut bench = Bench::with(|tables| tables.segment_mut(SECOND_LEARNING).ageing = 10);
        let mut segments = [LEARNING; 3];
        for step in &steps {
            match *step {
                Step::Reuse { port, segment } => {
                    bench.change(|tables| move_port(tables, port, segment));
                    segments[usize::from(port - 3)] = segment;
                }
                Step::Send { port, from, to } => {
                    let ports = bench.send(port, &udp_l2(70 + from, 70 + to)).ports();
                    let network = segments[usize::from(port - 3)];
                    let is_leak = |to: &u16| segments[usize::from(to - 3)] != network || *to == port;
                    prop_assert!(!ports.iter().any(is_leak), "{step:?}: {ports:?} of {segments:?}");
                }
            }
        }
    }
}
