//! Helpers for DNS tests, which send queries and read responses in wire format.

mod answers;
mod resolv;
mod upstreams;

use std::time::Duration;

use dataplane::ids::SegmentId;
use hickory_proto::op::{Message, Query};
use hickory_proto::rr::{Name, RecordType};
use model::objects::Model;

use super::message::{MAX_UDP_PAYLOAD, edns_record};
use super::*;
use crate::testing::model_of;

/// Two networks, of which one is internal.
const CONFIG: &str = r#"
[underlay]
device = "eth0"
address = "192.0.2.11"

[[peer]]
name = "host-b"
address = "192.0.2.12"

[[network]]
name = "web"
driver = "overlay"
vni = 4096
subnets = ["10.0.9.0/24", "fd00:9::/64"]
dns = { upstreams = ["192.0.2.53", "[2001:db8::53]:5353"] }

[[network]]
name = "Internal"
driver = "bridge"
subnets = ["10.0.8.0/24"]
internal = true

[[port]]
network = "web"
name = "Web-1"
kind = "memory"
address = ["10.0.9.65", "fd00:9::65"]
aliases = ["www", "db.example"]

[[port]]
network = "web"
name = "web-2"
kind = "memory"
address = ["10.0.9.66", "fd00:9::66"]
aliases = ["www"]

[[port]]
network = "Internal"
name = "db"
kind = "memory"
address = "10.0.8.5"

[[remote]]
network = "web"
peer = "host-b"
name = "far"
address = "10.0.9.70"
aliases = ["distant"]

[[remote]]
network = "web"
peer = "host-b"
address = "10.0.9.71"

[[service]]
name = "front"
network = "web"
vip = ["10.0.9.2", "fd00:9::2"]
ports = [{ target = 80 }]
backends = [
    { endpoint = "Web-1", weight = 2 },
    { address = "10.0.9.70:8000" },
    { endpoint = "web-2", state = "draining" },
]

[[service]]
name = "each"
network = "web"
mode = "dnsrr"
ports = [{ target = 53, protocol = "udp" }]
backends = [{ endpoint = "web-2" }, { endpoint = "far" }, { endpoint = "Web-1", state = "down" }]
"#;

fn segments(model: &Model, names: &[&str]) -> Vec<SegmentId> {
    names.iter().map(|name| model.networks.get(*name).unwrap().id).collect()
}

/// A query with EDNS, as most clients send it.
fn query_message(name: &str, kind: RecordType) -> Message {
    let mut message = Message::query();
    message.metadata.recursion_desired = true;
    message.add_query(Query::query(Name::from_ascii(name).unwrap(), kind));
    message.set_edns(edns_record(false));
    message
}

fn request(name: &str, kind: RecordType) -> Request {
    let bytes = query_message(name, kind).to_vec().unwrap();
    Request::read(&bytes, QueryTransport::Datagram(MAX_UDP_PAYLOAD)).unwrap()
}
