//! Published ports of containers, for all front ends. Each port or range is a service of its own,
//! because several host ports may map to the same container port.

use std::collections::BTreeMap;
use std::net::IpAddr;

use client::AsyncClient;
use client::objects::{BackendSpec, HostPort, Network, ServiceSpec};
use config::service::{HostPorts, PortRange, PortSyntaxError, host_address};

/// A container's fixed port mappings. Runtimes send a range as one mapping per port, in any order.
#[derive(Debug, Default)]
pub(crate) struct Mappings {
    /// The first and last container port of each mapping, by [`MergeKey`]. Only mappings in the
    /// same group can be merged into a range.
    groups: BTreeMap<MergeKey, Vec<(u32, u32)>>,
}

/// The key of mappings that can be merged into one range: protocol, host address, and host port
/// minus container port.
type MergeKey = (String, Option<IpAddr>, i32);

impl Mappings {
    /// Adds a mapping of `count` consecutive host ports, starting at `host`, to container ports
    /// starting at `container`.
    pub(crate) fn add(
        &mut self,
        protocol: &str,
        address: Option<IpAddr>,
        (host, container): (u16, u16),
        count: u16,
    ) {
        let merge_key = (protocol.to_owned(), address, i32::from(host) - i32::from(container));
        let first_port = u32::from(container);
        self.groups
            .entry(merge_key)
            .or_default()
            .push((first_port, first_port + u32::from(count.max(1)) - 1));
    }

    /// Merges the mappings into the fewest port ranges. The result does not depend on the order in
    /// which they were added.
    pub(crate) fn coalesce(self) -> Result<Vec<HostPort>, PortSyntaxError> {
        let mut ports = Vec::new();
        for ((protocol, address, offset), mut ranges) in self.groups {
            ranges.sort_unstable();
            ranges.dedup_by(|next, kept| {
                let is_adjacent = next.0 <= kept.1 + 1;
                if is_adjacent {
                    kept.1 = kept.1.max(next.1);
                }
                is_adjacent
            });
            let to_host_port = |port: u32| port.saturating_add_signed(offset);
            for (first, last) in ranges {
                let published = HostPorts {
                    address,
                    ports: Some(PortRange::new(to_host_port(first), to_host_port(last))?),
                };
                let target = PortRange::new(first, last)?;
                ports.push(HostPort { target, protocol: protocol.clone(), published });
            }
        }
        Ok(ports)
    }
}

/// Parses a runtime's host address. Docker, containerd and Podman send an empty one when the user
/// names none, which means all addresses of both IP versions.
pub(crate) fn parse_host_ip(text: &str) -> Result<Option<IpAddr>, PortSyntaxError> {
    if text.is_empty() { Ok(None) } else { host_address(text).map(Some) }
}

/// Builds the service that implements one published port or port range of an endpoint. `index`
/// makes its name unique.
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

/// Returns true, with a warning, if the network has a parent device. Ports are not published there,
/// as with macvlan.
pub(crate) fn warn_if_ignored(network: Option<Network>, endpoint: &str) -> bool {
    let lan_network = network.filter(|network| network.parent.is_some());
    lan_network.inspect(|Network { name: network, .. }| {
        tracing::warn!(endpoint, network, "ports are not published on a network with a parent: the LAN reaches the container's own address");
    }).is_some()
}

pub(crate) async fn unpublish(api: &AsyncClient, endpoint: &str) -> Result<(), client::Error> {
    let prefix = format!("{endpoint}-");
    for service in api.service_names().await?.iter().filter(|name| name.starts_with(&prefix)) {
        api.delete_service(service).await?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    fn coalesced_text(mappings: Mappings) -> Vec<String> {
        let describe =
            |port: &HostPort| format!("{}:{}/{}", port.published, port.target, port.protocol);
        mappings.coalesce().unwrap().iter().map(describe).collect()
    }

    #[test]
    fn ten_thousand_ports_in_any_order_coalesce_into_one_range() {
        let mut mappings = Mappings::default();
        for step in 0..10_000_u32 {
            let port = u16::try_from(55_536 + step * 67 % 10_000).unwrap();
            mappings.add("udp", None, (port, port - 1), 1);
        }
        assert_eq!(coalesced_text(mappings), ["55536-65535:55535-65534/udp"]);
    }

    #[test]
    fn mappings_with_different_protocol_or_address_are_not_merged() {
        let mut mappings = Mappings::default();
        for (protocol, host, port) in
            [("tcp", "::", 80), ("tcp", "0.0.0.0", 80), ("tcp", "", 81), ("udp", "", 82)]
        {
            mappings.add(protocol, parse_host_ip(host).unwrap(), (port, port), 1);
        }
        let expected = ["81:81/tcp", "0.0.0.0:80:80/tcp", "[::]:80:80/tcp", "82:82/udp"];
        assert_eq!(coalesced_text(mappings), expected);
    }

    #[test]
    fn ports_outside_the_valid_range_are_refused() {
        for (ports, count) in [((0, 80), 1), ((80, 0), 1), ((65_535, 80), 2), ((80, 65_535), 2)] {
            let mut mappings = Mappings::default();
            mappings.add("tcp", None, ports, count);
            std::assert_matches!(mappings.coalesce(), Err(PortSyntaxError::Port(_)));
        }
    }

    proptest! {
        #[test]
        fn merged_port_ranges_cover_exactly_the_original_mappings(
            inputs in prop::collection::vec((1..12_u16, 1..12_u16, 1..4_u16), 0..67),
        ) {
            let (mut mappings, mut expected) = (Mappings::default(), BTreeSet::new());
            for (host, container, count) in inputs {
                mappings.add("tcp", None, (host, container), count);
                expected.extend((0..count).map(|step| (host + step, container + step)));
            }
            let expand_range = |range: PortRange| range.first()..=range.last();
            let port_pairs = |port: HostPort| expand_range(port.published.ports.unwrap()).zip(expand_range(port.target));
            let mut actual: Vec<_> = mappings.coalesce().unwrap().into_iter().flat_map(port_pairs).collect();
            actual.sort_unstable();
            prop_assert_eq!(actual, Vec::from_iter(expected));
        }
    }
}
