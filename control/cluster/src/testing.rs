//! Fixtures that the tests of several modules share.

use std::net::IpAddr;
use std::sync::LazyLock;
use std::time::Duration;

use config::{CLUSTER_PORT, Fingerprint};
use rcgen::{CertificateParams, KeyPair, PKCS_ECDSA_P256_SHA256};
use rustls::pki_types::CertificateDer;
use tokio::runtime::Builder;
use tokio::task::LocalSet;

use crate::ipam::allocator::{AllocRequest, SubnetRequest};
use crate::pki::certificate::Authority;
use crate::records::EndpointRecord;
use crate::state::members::Member;
use crate::state::{Command, RaftOperation, Reply, Request, Session, State};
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

pub(crate) fn create_network_in(name: &str, prefix: &str, settings: String) -> AllocRequest {
    let subnets = Some(vec![subnet(prefix)]);
    AllocRequest::CreateNetwork { name: name.to_owned(), subnets, vni: None, settings }
}

pub(crate) fn subnet(prefix: &str) -> SubnetRequest {
    SubnetRequest::Given { prefix: prefix.parse().unwrap(), range: None, kept: Vec::new() }
}

pub(crate) fn publish(port: Option<u16>, service: &str, network: &str) -> AllocRequest {
    AllocRequest::Publish { protocol: 6, port, service: service.into(), network: network.into() }
}

pub(crate) fn apply(state: &mut State, operation: RaftOperation) -> Reply {
    state.apply(Command { time: Duration::from_secs(7), operation })
}

/// A self-signed certificate for a new P-256 key.
pub(crate) fn identity_cert() -> CertificateDer<'static> {
    let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).unwrap();
    CertificateParams::default().self_signed(&key).unwrap().der().clone()
}

/// A Raft command with a single allocation request, in the host's first session.
pub(crate) fn alloc_command(host: HostId, serial: u64, op: AllocRequest) -> RaftOperation {
    let session = Session { generation: 1, start: 0 };
    RaftOperation::Serve(Request { host, session, serial, requests: vec![op] })
}

/// The record of an endpoint, with an IP and a MAC address derived from `number`.
pub(crate) fn record(vni: u32, name: impl ToString, number: u32) -> EndpointRecord {
    let [_, a, b, c] = number.to_be_bytes();
    let addresses = vec![format!("10.{a}.{b}.{c}/8").parse().unwrap()];
    let mac = format!("02:42:0a:{a:02x}:{b:02x}:{c:02x}");
    EndpointRecord { vni, name: name.to_string(), aliases: Vec::new(), addresses, mac }
}

/// Runs a future with I/O, in a `LocalSet`.
pub(crate) fn run_local<T>(test: impl Future<Output = T>) -> T {
    LocalSet::new().block_on(&Builder::new_current_thread().enable_all().build().unwrap(), test)
}

/// Runs a future in virtual time, in a `LocalSet`.
pub(crate) fn run_paused<T>(test: impl Future<Output = T>) -> T {
    let runtime = Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
    runtime.block_on(LocalSet::new().run_until(test))
}
