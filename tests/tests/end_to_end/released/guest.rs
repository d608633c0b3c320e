//! The guest of a release's `objects.toml`. Its traffic makes a host store what no API call can:
//! its location, and a name that it has resolved.

use hickory_proto::op::{Message, Query};
use hickory_proto::rr::rdata::A;
use hickory_proto::rr::{Name, RData, Record, RecordType};
use perf::lab::guests::StandIn;
use tests::prelude::*;

// These values are in `objects.toml` too.
pub(crate) const NAME: &str = "vm";
const MAC: MacAddr = MacAddr([0x52, 0x54, 0, 0, 0, 0x67]);
const ADDRESS: [u8; 4] = [10, 75, 0, 67];
const GATEWAY: [u8; 4] = [10, 75, 0, 1];
const UPSTREAM: &str = "127.0.0.1:5353";

/// A name that the guest's rule allows, and its address.
const SITE: &str = "www.example.org.";
pub(crate) const SITE_ADDRESS: Ipv4Addr = Ipv4Addr::new(203, 0, 113, 2);

/// Starts the guest on its standby port, and ends it once it has resolved [`SITE`].
pub(crate) fn arrive_and_resolve(testbed: &Testbed<()>, host: &Container) {
    serve_udp(host.bind_udp(UPSTREAM), |query, _| respond(query));
    let mut guest = StandIn::create(testbed.lab(), NAME, MAC).unwrap();
    guest.attach(host, 1).unwrap();
    add_addresses(&guest, DEVICE, &[ADDRESS.into()]);
    let socket = guest.connect_udp((GATEWAY, 53).into(), Duration::from_secs(1));
    let mut query = Message::query();
    query.metadata.recursion_desired = true;
    query.add_query(Query::query(Name::from_ascii(SITE).unwrap(), RecordType::A));
    within("the guest resolves a name", CONVERGENCE_TIMEOUT, || {
        socket.send(&query.to_vec().unwrap()).ok()?;
        let mut bytes = [0; 512];
        let length = socket.recv(&mut bytes).ok()?;
        Message::from_vec(&bytes[..length]).ok().filter(|response| !response.answers.is_empty())
    });
    guest.detach();
}

fn respond(query: &[u8]) -> Option<Vec<u8>> {
    let mut response = Message::from_vec(query).ok()?.into_response();
    let name = response.queries.first()?.name.clone();
    response.metadata.recursion_available = true;
    response.add_answer(Record::from_rdata(name, 60, RData::A(A(SITE_ADDRESS))));
    response.to_vec().ok()
}
