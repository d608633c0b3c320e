//! Direct server return: a backend's host replies to external clients by its underlay port.

use std::net::IpAddr;
use std::sync::Arc;

use dataplane::ids::MacAddr;
use dataplane::wire::protocol;
use pipelines::tables::Tables;
use pipelines::tables::prefixes::NextHops;
use pipelines::tables::snat::DirectEgress;

use crate::bench::{Bench, GATEWAY, UNDERLAY, mac, v4};
use crate::overlay::{HERE, HERE6, THERE};
use crate::routing::ip;
use crate::service_ingress::{
    CLIENT, PUBLISHED, ROUTER, STATION, TARGET, publish, request, second,
};
use crate::services::packet;

const OWN: [&str; 2] = [HERE, HERE6];

/// The same next hop for every host outside.
fn routes(hop: Option<MacAddr>) -> Arc<NextHops> {
    Arc::new(NextHops::new([((ip("0.0.0.0"), 0), hop), ((ip("::"), 0), hop)]))
}

fn direct(tables: &mut Tables, hop: Option<MacAddr>) {
    let addresses = OWN.map(|own| ip(own).into()).into();
    let (underlay, hops) = (UNDERLAY, routes(hop));
    let (station, masquerades, returns) = (STATION, false, true);
    let direct = DirectEgress { underlay, station, addresses, hops, masquerades, returns };
    tables.direct = Some(Arc::new(direct));
}

/// Direct server return: the host that the client came to hears nothing of it.
#[test]
fn answers_of_another_host_leave_in_the_name_of_the_entry() {
    for protocol in [protocol::TCP, protocol::UDP] {
        let mut entry = Bench::with(|tables| publish(tables, HERE, THERE, &[(70, 1)]));
        let mut second = second(&[(70, 1)]);
        second.change(|tables| direct(tables, Some(ROUTER)));
        let between = entry.send(UNDERLAY.0, &request(HERE, protocol, b"")).only(UNDERLAY.0);
        second.send(UNDERLAY.0, &between).only(1);
        let backend = (IpAddr::from(v4(70)), TARGET);
        let answer = packet([mac(70), GATEWAY], [backend, CLIENT], protocol, b"answer");
        let own = (ip(HERE), PUBLISHED);
        let expected = packet([STATION, ROUTER], [own, CLIENT], protocol, b"answer");
        assert_eq!(second.send(1, &answer).only(UNDERLAY.0), expected);
        // Where only the kernel knows a way, the entry does as well.
        second.change(|tables| direct(tables, None));
        let between = second.send(1, &answer).only(UNDERLAY.0);
        assert_eq!(entry.send(UNDERLAY.0, &between).only(UNDERLAY.0), expected);
    }
}
