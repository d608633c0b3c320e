//! Measures how long a configuration change takes while the flow table is full.

use std::io;
use std::net::{SocketAddr, UdpSocket};
use std::time::Duration;

use super::control::{large_overlay_toml, slowest_request_time};
use super::host::{Host, Port};
use super::rig::{Rig, in_netns};
use crate::lab::Result;
use crate::lab::network::{self, Kind};
use crate::lab::peers::NETWORK;

const PORT_KIND: Kind = Kind::VethByPacketSockets;
/// UDP sockets per container. Each sends to every socket of the next container, so four containers have 44,100 flows.
const SOCKETS_PER_CONTAINER: u16 = 105;
const SENDER_INDICES: [u8; 4] = [2, 3, 4, 5];
const MIN_FLOWS: u64 = 40_000;

/// A service that exists from the start, because adding a network's first service would affect all flows of that network.
const IDLE_SERVICE_TOML: &str =
    "[[service]]\nname = \"idle\"\nnetwork = \"site\"\nports = [{ target = 80 }]\n";

const UNDERLAY_TOML: &str = "[underlay]\ndevice = \"lo\"\naddress = \"127.0.0.67\"\n";

#[rustfmt::skip]
const API_REQUESTS: [(&str, &str, &str); 4] = [
    ("POST", "endpoints", r#"{"name": "e%", "network": "site", "kind": "memory"}"#),
    ("PATCH", "endpoints/e%", r#"{"acl": ["deny any"]}"#),
    ("POST", "services", r#"{"name": "s%", "network": "site", "ports": [{"target": 80}]}"#),
    ("PATCH", "services/s%", r#"{"backends": [{"endpoint": "e%"}]}"#),
];

/// The median latency of the slowest kind of API change, while the flow table holds 40,000 offloaded flows of other endpoints, and
/// another network has 100,000 remote endpoints.
pub(super) fn config_change_time(rig: &Rig<'_>) -> Result<Duration> {
    let (mut containers, mut tables) = (Vec::new(), large_overlay_toml(100_000));
    tables.extend([IDLE_SERVICE_TOML, UNDERLAY_TOML]);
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
    slowest_request_time(&host.api, &API_REQUESTS, 50, &mut || {
        rig.wait("40,000 flows", &mut fill_table).map(drop)
    })
}
