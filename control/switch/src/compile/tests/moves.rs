//! Property test: endpoints move between hosts thousands of times and leave no stale row.

use super::*;

/// Where an endpoint is: absent, on this host, or on one of three peers.
#[derive(Debug, Clone, Copy)]
enum Location {
    Absent,
    Local,
    Peer(usize),
}

/// For each of eight endpoints: which of two networks it is in, its location, and whether it has a
/// second IPv4 address.
type Endpoints = [(bool, Location, bool); 8];

/// The endpoints, the rotation of their addresses, the underlay's device, the rotation of the
/// peers' addresses, which peers exist, and whether the VNIs are swapped.
type Scenario = (Endpoints, usize, bool, usize, [bool; 3], bool);

fn location() -> impl Strategy<Value = Location> {
    prop_oneof![
        1 => Just(Location::Absent),
        2 => Just(Location::Local),
        5 => (0usize..3).prop_map(Location::Peer),
    ]
}

fn scenario() -> impl Strategy<Value = Scenario> {
    let endpoint = (any::<bool>(), location(), any::<bool>());
    (
        prop::array::uniform8(endpoint),
        0usize..8,
        prop::bool::weighted(0.1),
        0usize..3,
        prop::array::uniform3(prop::bool::weighted(0.9)),
        prop::bool::weighted(0.2),
    )
}

fn text((endpoints, rotation, device, peers, exists, swapped): &Scenario) -> String {
    let mut text =
        format!("[underlay]\ndevice = \"eth{}\"\naddress = \"192.0.2.11\"\n", u8::from(*device));
    for peer in (0..3).filter(|&peer| exists[peer]) {
        let address = 12 + (peer + peers) % 3;
        text += &format!("[[peer]]\nname = \"peer{peer}\"\naddress = \"192.0.2.{address}\"\n");
    }
    for (name, vni) in [("n0", 4097 + u32::from(*swapped)), ("n1", 4098 - u32::from(*swapped))] {
        text += &format!(
            "[[network]]\nname = \"{name}\"\ndriver = \"overlay\"\nvni = {vni}\n\
             subnets = [\"10.0.9.0/24\", \"fd00:9::/64\"]\n"
        );
    }
    for (number, (network, location, second)) in endpoints.iter().enumerate() {
        let host = 2 + (number + rotation) % 8;
        // Request an address in each family, so that no earlier allocation is reused.
        let extra_address = if *second { format!(", \"10.0.9.10{host}\"") } else { String::new() };
        let fields = format!(
            "network = \"n{}\"\nmac = \"02:00:00:00:00:0{number}\"\naddress = [\"10.0.9.{host}\", \"fd00:9::{host}\"{extra_address}]\n",
            u8::from(*network)
        );
        text += &match location {
            Location::Absent => String::new(),
            Location::Local => {
                format!("[[port]]\n{fields}name = \"p{number}\"\nkind = \"memory\"\n")
            }
            Location::Peer(peer) if exists[*peer] => {
                format!("[[remote]]\n{fields}peer = \"peer{peer}\"\n")
            }
            Location::Peer(_) => String::new(),
        };
    }
    text
}

proptest! {
    /// 256 cases of up to 32 states, in each of which up to eight endpoints move.
    #[test]
    fn moving_endpoints_leave_no_stale_rows(scenarios in prop::collection::vec(scenario(), 1..33)) {
        // Addresses are reusable at once.
        let mut switch = Incremental::new(0);
        for (step, scenario) in (1..).zip(&scenarios) {
            switch.set(&desired_of(&text(scenario)), step * 100);
        }
    }
}
