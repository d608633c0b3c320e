//! Fixtures that the tests of several modules share.

use std::net::IpAddr;
use std::sync::LazyLock;

use config::{CLUSTER_PORT, Fingerprint};
use tokio::task::LocalSet;

use crate::ipam::allocator::AllocRequest;
use crate::pki::certificate::Authority;
use crate::records::EndpointRecord;
use crate::state::members::Member;
use crate::state::{RaftOperation, Request, Session};
use crate::{HostId, Role};

pub(crate) static AUTHORITY: LazyLock<Authority> = LazyLock::new(|| Authority::new().unwrap());

/// A member of protocol version 1, with a name, address and fingerprint derived from `number`.
pub(crate) fn member(number: u16, role: Role) -> Member {
    let [high, low] = number.to_be_bytes();
    let ip = IpAddr::from([198, 18, high, low]);
    let mut fingerprint = Fingerprint([0; 32]);
    fingerprint.0[..2].copy_from_slice(&[high, low]);
    let (name, address) = (format!("host-{number}"), (ip, CLUSTER_PORT).into());
    Member { name, role, address, underlay: vec![ip], fingerprint, version: 1 }
}

pub(crate) fn create_network(name: &str) -> AllocRequest {
    let (name, settings) = (name.to_owned(), String::new());
    AllocRequest::CreateNetwork { name, subnets: None, vni: None, settings }
}

pub(crate) fn publish_any_port() -> AllocRequest {
    let (service, network) = ("web".to_owned(), String::new());
    AllocRequest::Publish { protocol: 6, port: None, service, network }
}

/// A request with one operation, in a host's first session.
pub(crate) fn serve(host: HostId, serial: u64, op: AllocRequest) -> RaftOperation {
    let session = Session { generation: 1, start: 0 };
    RaftOperation::Serve(Request { host, session, serial, asks: vec![op] })
}

/// The record of an endpoint, with an IP and a MAC address derived from `number`.
pub(crate) fn record(vni: u32, name: impl ToString, number: u32) -> EndpointRecord {
    let [_, a, b, c] = number.to_be_bytes();
    let addresses = vec![format!("10.{a}.{b}.{c}/8").parse().unwrap()];
    let mac = format!("02:42:0a:{a:02x}:{b:02x}:{c:02x}");
    EndpointRecord { vni, name: name.to_string(), aliases: Vec::new(), addresses, mac }
}

/// Runs a future in virtual time, in a `LocalSet`.
pub(crate) fn run_paused<T>(test: impl Future<Output = T>) -> T {
    let mut builder = tokio::runtime::Builder::new_current_thread();
    let runtime = builder.enable_time().start_paused(true).build().unwrap();
    runtime.block_on(LocalSet::new().run_until(test))
}
