//! Published ports of containers, for all front ends. Each port is a service of its own, because
//! several host ports may map to the same container port.

use std::net::IpAddr;

use client::objects::{BackendSpec, HostPort, Published, ServiceSpec};
use thiserror::Error;

/// A port was requested on one specific host address.
#[derive(Debug, Error)]
#[error("cannot publish a port on {0} only: heddle publishes ports on all underlay addresses")]
pub(crate) struct HostAddressError(String);

/// Maps a host port to a container port. `address` must be empty or unspecified.
pub(crate) fn port(
    published: Published,
    target: u16,
    protocol: &str,
    address: &str,
) -> Result<HostPort, HostAddressError> {
    let is_any = |address: IpAddr| address.is_unspecified();
    if !address.is_empty() && !address.parse().is_ok_and(is_any) {
        return Err(HostAddressError(address.to_owned()));
    }
    Ok(HostPort { target, protocol: protocol.to_owned(), published })
}

/// The service for an endpoint's published port number `index`.
pub(crate) fn service(network: &str, endpoint: &str, index: usize, port: HostPort) -> ServiceSpec {
    ServiceSpec {
        name: format!("{endpoint}-{index}"),
        network: network.to_owned(),
        mode: Some("dnsrr"),
        ports: vec![port],
        backends: vec![BackendSpec::Endpoint { endpoint: endpoint.to_owned() }],
        ..ServiceSpec::default()
    }
}

/// Whether `service` publishes a port of `endpoint`.
pub(crate) fn belongs_to(service: &str, endpoint: &str) -> bool {
    service.strip_prefix(endpoint).is_some_and(|rest| rest.starts_with('-'))
}
