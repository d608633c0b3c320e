//! Direct server return: a backend's host replies to external clients by its underlay port.

use pipelines::tables::prefixes::NextHops;
use pipelines::tables::snat::DirectEgress;

use crate::prelude::*;
use crate::published::{entry_host, request};

const UNDERLAY_ADDRESSES: [&str; 2] = [LOCAL, LOCAL6];

/// Routes with one next hop for every external host.
fn routes(hop: Option<MacAddr>) -> Arc<NextHops> {
    Arc::new(NextHops::new([((ip("0.0.0.0"), 0), hop), ((ip("::"), 0), hop)]))
}

fn direct(tables: &mut Tables, hop: Option<MacAddr>) {
    let addresses = UNDERLAY_ADDRESSES.map(|address| ip(address).into()).into();
    let (underlay, hops) = (UNDERLAY, routes(hop));
    let (station, masquerades, returns) = (UNDERLAY_MAC, false, true);
    let direct = DirectEgress { underlay, station, addresses, hops, masquerades, returns };
    tables.direct = Some(Arc::new(direct));
}

/// The reply bypasses the entry host.
#[test]
fn backend_host_replies_directly_from_the_entry_address() {
    for protocol in [protocol::TCP, protocol::UDP] {
        let mut entry = entry_host(&[(70, 1)]);
        let mut remote = remote_host(&[(70, 1)]);
        remote.change(|tables| direct(tables, Some(ROUTER)));
        let vxlan = entry.relay(&request(LOCAL, protocol, b""));
        remote.send(UNDERLAY.0, &vxlan).only(1);
        let backend = (IpAddr::from(v4(70)), TARGET);
        let reply = packet([mac(70), GATEWAY], [backend, CLIENT], protocol, b"answer");
        let frontend = (ip(LOCAL), PUBLISHED);
        let expected = packet([UNDERLAY_MAC, ROUTER], [frontend, CLIENT], protocol, b"answer");
        assert_eq!(remote.send(1, &reply).only(UNDERLAY.0), expected);
        // Without a known next hop, the reply returns through the entry host.
        remote.change(|tables| direct(tables, None));
        let vxlan = remote.send(1, &reply).only(UNDERLAY.0);
        assert_eq!(entry.relay(&vxlan), expected);
    }
}
