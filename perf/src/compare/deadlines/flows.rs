//! Measures how long a configuration change takes while the flow table is full.

use std::io;
use std::net::{SocketAddr, UdpSocket};
use std::time::Duration;

use super::control::{Request, large_overlay_toml, slowest_request_time};
use super::host::{Host, Port};
use super::rig::{Rig, in_netns};
use crate::lab::Result;
use crate::lab::network::{self, Kind};
use crate::lab::peers::NETWORK;

const PORT_KIND: Kind = Kind::VethByPacketSockets;
/// UDP sockets per container. Each sends to every socket of the next container, so four containers
/// have 44,100 flows.
const SOCKETS_PER_CONTAINER: u16 = 105;
const SENDER_INDICES: [u8; 4] = [2, 3, 4, 5];
const MIN_FLOWS: u64 = 40_000;

const PUBLISHED_TOML: &str =
    "[[service]]\nname = \"published\"\nnetwork = \"site\"\nports = [\"8080:80\"]\n";
const UNDERLAY_TOML: &str = "[underlay]\ndevice = \"lo\"\naddress = \"127.0.0.67\"\n";

#[rustfmt::skip]
pub(super) const OBJECT_CHANGES: &[Request] = &[
    ("POST", "endpoints", r#"{"name": "e%", "network": "site", "kind": "memory"}"#),
    ("PATCH", "endpoints/e%", r#"{"acl": ["deny any"]}"#),
    ("POST", "services", r#"{"name": "s%", "network": "site", "ports": [{"target": 80}]}"#),
    ("PATCH", "services/s%", r#"{"backends": [{"endpoint": "e%"}]}"#),
    ("POST", "services", r#"{"name": "p%", "network": "site", "ports": ["auto:80"]}"#),
];

/// Changes for which the host's own objects are planned again.
#[rustfmt::skip]
pub(super) const NETWORK_CHANGES: &[Request] = &[
    ("POST", "networks", r#"{"name": "n%", "driver": "bridge", "subnets": ["10.77.%.0/24"]}"#),
    ("PATCH", "networks/n%", r#"{"acl": ["deny any"]}"#),
    ("DELETE", "networks/n%", ""),
];

/// The median latency of the slowest kind of API change, while the flow table holds 40,000
/// offloaded flows of other endpoints, and another network has 100,000 remote endpoints.
pub(super) fn config_change_time(rig: &Rig<'_>, requests: &[Request]) -> Result<Duration> {
    let (mut containers, mut tables) = (Vec::new(), large_overlay_toml(100_000));
    // Adding a network's first service, or the first published port, would affect all flows.
    tables += &network::idle_service_toml(&NETWORK, 199);
    tables.extend([PUBLISHED_TOML, UNDERLAY_TOML]);
    for member in SENDER_INDICES {
        let container = containers.push_mut(rig.lab.container(&format!("sender{member}"))?);
        tables += &network::port(&NETWORK, PORT_KIND, member, container);
        tables += if member % 2 == 0 { "acl = [\"allow any\"]\n" } else { "" };
    }
    let host = Host::start(rig, Port::Created(PORT_KIND), &tables)?;
    let mut sockets = Vec::new();
    for (container, member) in containers.iter().zip(SENDER_INDICES) {
        let base_addr = SocketAddr::new(NETWORK.member_ips(member)[0], 20_000);
        let bind_addrs = || {
            (0..SOCKETS_PER_CONTAINER)
                .map(|offset| SocketAddr::new(base_addr.ip(), base_addr.port() + offset))
        };
        let bind = || bind_addrs().map(UdpSocket::bind).collect::<io::Result<Vec<_>>>();
        sockets
            .push((in_netns(container.netns(), base_addr, &bind)?, Vec::from_iter(bind_addrs())));
    }
    let mut fill_table = || {
        for ((senders, _), (_, targets)) in sockets.iter().zip(sockets.iter().cycle().skip(1)) {
            for sender in senders {
                targets.iter().for_each(|target| _ = sender.send_to(&[0], target));
            }
        }
        Ok(rig.show(&host.api, "flows")?["total"].as_u64() >= Some(MIN_FLOWS))
    };
    slowest_request_time(&host.api, requests, 50, &mut || {
        rig.wait("40,000 flows", &mut fill_table).map(drop)
    })
}
