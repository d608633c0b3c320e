//! Tests of peers' rows as next hops are resolved and change at run time.

use dataplane::ids::MacAddr;
use pipelines::packet::outer::{Ends, Template};
use protocols::nexthop::{Hop, NextHopError};

use super::*;

const LOCAL_MAC: MacAddr = MacAddr([2, 0, 0, 0, 0, 11]);

#[test]
fn tunnel_headers_are_updated_when_next_hops_are_resolved() {
    let text = "[underlay]\ndevice = \"eth0\"\naddress = \"2001:db8::11\"\n\
                [[peer]]\nname = \"b\"\naddress = \"2001:db8::12\"\n\
                [[peer]]\nname = \"c\"\naddress = \"2001:db8::13\"\n\
                [[network]]\nname = \"web\"\ndriver = \"overlay\"\nvni = 4096\n";
    let inventory = inventory_of(text);
    let model = inventory.objects();
    let (b, c) = (model.peers["b"].id, model.peers["c"].id);

    let socket_tables = tables_of(model);
    assert_eq!(tunnel(&socket_tables, b).hops, [template(Default::default())]);
    assert!(!tunnel(&socket_tables, b).underlay.checksum, "the kernel computes the checksum");

    let mut paths = PeerPaths::default();
    paths.use_own_next_hops();
    let mut tables = reroute(&socket_tables, &Rerouted::All, model, &paths);
    assert!(tunnel(&tables, b).hops.is_empty() && tunnel(&tables, c).hops.is_empty());
    assert!(tunnel(&tables, b).underlay.checksum && tunnel(&tables, c).underlay.checksum);

    let gateways = [MacAddr([2, 0, 0, 0, 0, 1]), MacAddr([2, 0, 0, 0, 0, 2])];
    let hop = |destination_mac| Hop { source_mac: LOCAL_MAC, destination_mac };
    paths.set(b, Ok(gateways.map(hop).to_vec()));
    paths.set(c, Err(NextHopError::Encapsulated));
    let rerouted = Rerouted::Peers(BTreeSet::from([b, c]));
    tables = reroute(&tables, &rerouted, model, &paths);
    assert_eq!(tunnel(&tables, b).hops, gateways.map(|gateway| template((LOCAL_MAC, gateway))));
    assert!(tunnel(&tables, c).hops.is_empty());
    assert_eq!(format_tables(&tables), format_tables(&compile_all(model, &paths, SEED)));

    tables = reroute(&tables, &Rerouted::All, model, &PeerPaths::default());
    assert_eq!(format_tables(&tables), format_tables(&socket_tables));
}

/// The outer headers towards peer `b`.
fn template(macs: (MacAddr, MacAddr)) -> Template {
    let [source, destination] = ["2001:db8::11", "2001:db8::12"].map(|ip| ip.parse().unwrap());
    Template::new(&Ends { macs, source, destination, port: 4789 }).expect("of one family")
}
