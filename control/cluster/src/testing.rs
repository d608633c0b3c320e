//! Fixtures that the tests of several modules share.

use std::net::IpAddr;

use config::{CLUSTER_PORT, Fingerprint};
use tokio::task::LocalSet;

use crate::Role;
use crate::ipam::allocator::AllocRequest;
use crate::state::members::Member;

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

/// Runs a future in virtual time, in a `LocalSet`.
pub(crate) fn run_paused<T>(test: impl Future<Output = T>) -> T {
    let mut builder = tokio::runtime::Builder::new_current_thread();
    let runtime = builder.enable_time().start_paused(true).build().unwrap();
    runtime.block_on(LocalSet::new().run_until(test))
}
