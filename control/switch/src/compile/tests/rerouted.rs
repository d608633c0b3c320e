//! Tests of peers' rows as next hops are resolved and change at run time.

use std::collections::BTreeSet;
use std::net::IpAddr;

use dataplane::ids::MacAddr;
use pipelines::packet::outer::{Ends, Template};
use protocols::nexthop::{Hop, NextHopError};

use super::inventory_of;
use crate::compile::testing::{SEED, print_tables};
use crate::compile::*;

const LOCAL_MAC: MacAddr = MacAddr([2, 0, 0, 0, 0, 11]);

#[test]
fn peer_rows_follow_resolved_next_hops() {
    let text = "[underlay]\ndevice = \"eth0\"\naddress = \"2001:db8::11\"\n\
                [[peer]]\nname = \"b\"\naddress = \"2001:db8::12\"\n\
                [[peer]]\nname = \"c\"\naddress = \"2001:db8::13\"\n\
                [[network]]\nname = \"web\"\ndriver = \"overlay\"\n";
    let inventory = inventory_of(text);
    let model = inventory.model();
    let (b, c) = (model.peers["b"].id, model.peers["c"].id);

    let socket_tables = compile_all(model, &PeerPaths::default(), SEED);
    assert_eq!(hops(&socket_tables, b), [template(12, MacAddr::default(), MacAddr::default())]);
    assert!(!has_checksums(&socket_tables, b), "the kernel computes the checksum");

    let mut paths = PeerPaths::default();
    paths.forget_hops();
    let mut tables = reroute(&socket_tables, &Rerouted::All, model, &paths);
    assert!(hops(&tables, b).is_empty() && hops(&tables, c).is_empty());
    assert!(has_checksums(&tables, b) && has_checksums(&tables, c));

    let gateways = [MacAddr([2, 0, 0, 0, 0, 1]), MacAddr([2, 0, 0, 0, 0, 2])];
    let hop = |destination_mac| Hop { source_mac: LOCAL_MAC, destination_mac };
    paths.set(b, Ok(gateways.map(hop).to_vec()));
    paths.set(c, Err(NextHopError::Encapsulated));
    let rerouted = Rerouted::Peers(BTreeSet::from([b, c]));
    tables = reroute(&tables, &rerouted, model, &paths);
    assert_eq!(hops(&tables, b), gateways.map(|gateway| template(12, LOCAL_MAC, gateway)));
    assert!(hops(&tables, c).is_empty());
    assert_eq!(print_tables(&tables), print_tables(&compile_all(model, &paths, SEED)));

    tables = reroute(&tables, &Rerouted::All, model, &PeerPaths::default());
    assert_eq!(print_tables(&tables), print_tables(&socket_tables));
}

fn hops(tables: &Tables, peer: PortId) -> &[Template] {
    let Role::Tunnel(tunnel) = &tables.port(peer).role else { panic!("a peer's row") };
    &tunnel.hops
}

fn has_checksums(tables: &Tables, peer: PortId) -> bool {
    let Role::Tunnel(tunnel) = &tables.port(peer).role else { panic!("a peer's row") };
    tunnel.underlay.checksum
}

fn template(host: u8, local: MacAddr, gateway: MacAddr) -> Template {
    let address = |host: u8| IpAddr::from([0x2001, 0xdb8, 0, 0, 0, 0, 0, u16::from(host)]);
    let macs = (local, gateway);
    let (source, destination) = (address(0x11), address(host / 10 * 16 + host % 10));
    Template::new(&Ends { macs, source, destination, port: 4789 }).expect("of one family")
}
