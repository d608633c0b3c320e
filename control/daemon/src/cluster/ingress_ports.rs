//! The published ports that managers allocate: those in ingress mode, in a cluster network.
//!
//! Managers allocate only the first port of a range, which makes every host enter the service's
//! network and apply the service. Each host's model then refuses what overlaps the rest of it.

use std::ops::RangeInclusive;

use model::objects::Model;

/// The range from which the managers allocate ports for `published = "auto"`.
const AUTO_PORT_RANGE: RangeInclusive<u16> = 30_000..=32_767;

pub(crate) fn free_ingress_port(model: &Model, protocol: u8, chosen: u16) -> u16 {
    let listeners = model.services.values().flat_map(|service| &service.ports);
    let listeners = listeners.filter(|listener| listener.protocol == protocol);
    let used_ranges: Vec<_> = listeners.filter_map(|listener| listener.published_ports()).collect();
    let mut candidates = (chosen..=*AUTO_PORT_RANGE.end()).chain(*AUTO_PORT_RANGE.start()..chosen);
    candidates.find(|port| !used_ranges.iter().any(|ports| ports.contains(port))).unwrap_or(chosen)
}

/// The protocol and port number of each ingress port that the managers must allocate. The number is
/// `None` if they choose it.
pub(super) fn to_allocate(
    service: &config::ServiceConfig,
) -> impl Iterator<Item = (u8, Option<u16>)> {
    service.ports.iter().filter_map(|listener| {
        let published = listener.published.filter(|published| !published.is_local)?;
        Some((listener.protocol, published.port))
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_the_first_port_of_an_ingress_range_is_allocated() {
        let ports = json!([
            { "target": "20000-29999", "published": "20000-29999" },
            { "target": 90, "published": "auto" },
            { "target": "10000-19999", "published": "10000-19999", "mode": "host" },
        ]);
        let body = json!({ "name": "a", "network": "web", "ports": ports });
        let service = config::ServiceConfig::from_json(body).unwrap();
        let allocated: Vec<_> = to_allocate(&service).map(|(_, port)| port).collect();
        assert_eq!(allocated, [Some(20_000), None]);
    }
}
