//! Property test: endpoints move between hosts thousands of times and leave no stale row.

use std::time::Duration;

use config::Config;
use model::ipam::Ipam;
use model::{Desired, Inventory};
use proptest::prelude::*;

use super::follow;
use crate::compile::testing::SEED;
use crate::compile::*;

/// Where a station is: nowhere, on this host, or on one of three peers.
#[derive(Debug, Clone, Copy)]
enum Place {
    Nowhere,
    Here,
    Peer(usize),
}

/// Of each of eight stations: in which of two networks it is and where, and which addresses it has
/// there, by a rotation of all.
type Stations = [(bool, Place, bool); 8];

/// Stations, by how much their addresses are rotated, the underlay's device, how far the peers'
/// addresses are rotated, which of them are there, and the networks' numbers.
type Wish = (Stations, usize, bool, usize, [bool; 3], bool);

fn place() -> impl Strategy<Value = Place> {
    prop_oneof![
        1 => Just(Place::Nowhere),
        2 => Just(Place::Here),
        5 => (0usize..3).prop_map(Place::Peer),
    ]
}

fn wish() -> impl Strategy<Value = Wish> {
    let station = (any::<bool>(), place(), any::<bool>());
    (
        prop::array::uniform8(station),
        0usize..8,
        prop::bool::weighted(0.1),
        0usize..3,
        prop::array::uniform3(prop::bool::weighted(0.9)),
        prop::bool::weighted(0.2),
    )
}

/// The configuration of this host.
fn text((stations, rotation, device, peers, there, swapped): &Wish) -> String {
    let mut text =
        format!("[underlay]\ndevice = \"eth{}\"\naddress = \"192.0.2.11\"\n", u8::from(*device));
    for peer in (0..3).filter(|&peer| there[peer]) {
        let address = 12 + (peer + peers) % 3;
        text += &format!("[[peer]]\nname = \"peer{peer}\"\naddress = \"192.0.2.{address}\"\n");
    }
    for (name, vni) in [("n0", 4097 + u32::from(*swapped)), ("n1", 4098 - u32::from(*swapped))] {
        text += &format!(
            "[[network]]\nname = \"{name}\"\ndriver = \"overlay\"\nvni = {vni}\n\
             subnets = [\"10.0.9.0/24\", \"fd00:9::/64\"]\n"
        );
    }
    for (number, (network, place, second)) in stations.iter().enumerate() {
        let host = 2 + (number + rotation) % 8;
        // In each family one that is asked for, so that none is kept.
        let more = if *second { format!(", \"10.0.9.10{host}\"") } else { String::new() };
        let what = format!(
            "network = \"n{}\"\nmac = \"02:00:00:00:00:0{number}\"\naddress = [\"10.0.9.{host}\", \"fd00:9::{host}\"{more}]\n",
            u8::from(*network)
        );
        text += &match place {
            Place::Nowhere => String::new(),
            Place::Here => format!("[[port]]\n{what}name = \"p{number}\"\nkind = \"memory\"\n"),
            Place::Peer(peer) if there[*peer] => {
                format!("[[remote]]\n{what}peer = \"peer{peer}\"\n")
            }
            Place::Peer(_) => String::new(),
        };
    }
    text
}

proptest! {
    /// 256 cases of up to 32 states, in each of which up to eight stations move.
    #[test]
    fn tables_follow_the_model(wishes in prop::collection::vec(wish(), 1..33)) {
        // Addresses may be had again at once.
        let mut inventory = Inventory::new(Ipam::new(Duration::ZERO));
        let mut tables = compile_all(inventory.model(), &PeerPaths::default(), SEED);
        for (step, wish) in (1u64..).zip(&wishes) {
            let (desired, skipped) = Desired::new(&Config::parse(&text(wish), "test").unwrap(), &[]);
            prop_assert!(skipped.is_empty());
            let now = Duration::from_secs(step * 100);
            (inventory, tables) = follow(&inventory, &tables, &desired, now)?;
        }
    }
}
