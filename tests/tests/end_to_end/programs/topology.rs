//! The paths from a client to its servers. Each has a topology of its own, because a service changes
//! how heddle forwards the other traffic of its backends.

use std::collections::BTreeMap;
use std::net::IpAddr;

use api::show::{drops, flows};
use dataplane::device::netns::Netns;
use perf::lab::host::Container;
use perf::lab::overlay::{Encryption, Family, HostKind, Kind, Plan};
use perf::lab::underlay::Underlay;
use serde::de::DeserializeOwned;
use tests::{End, PATIENCE, Sites, eventually};

use super::local::LocalHost;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Path {
    Direct,
    /// With one backend.
    Vip,
    /// With three backends.
    BalancedVip,
    PublishedFromHost,
    PublishedFromLan,
    Egress,
    Overlay,
    /// Its reference is VXLAN in clear: programs cannot see the difference, and not every kernel has ESP.
    EncryptedOverlay,
}

/// What connects the containers.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Driver {
    /// A Linux bridge with nftables or VXLAN.
    Kernel,
    /// heddle with default settings.
    Default,
    /// heddle with `offload = "off"`.
    OffloadOff,
}

pub(super) struct Topology {
    path: Path,
    driver: Driver,
    hosts: Hosts,
}

enum Hosts {
    Local(Box<LocalHost>),
    Overlay(Box<Sites>),
}

/// The ends of a path. It does not borrow the topology, so heddle can restart under a workload.
pub(super) struct Route {
    pub(super) client: Netns,
    pub(super) destination: IpAddr,
    /// Each with its own address.
    pub(super) servers: Vec<(Netns, IpAddr)>,
}

impl Topology {
    pub(super) fn start(path: Path, driver: Driver) -> Self {
        let hosts = match path {
            Path::Overlay | Path::EncryptedOverlay => {
                Hosts::Overlay(start_overlay(path, driver).into())
            }
            _ => Hosts::Local(LocalHost::start(path, driver).into()),
        };
        let topology = Self { path, driver, hosts };
        if driver != Driver::Kernel {
            let has_offload = driver == Driver::Default && path != Path::EncryptedOverlay;
            eventually(&format!("offload is in use: {has_offload}"), PATIENCE, || {
                let views: Vec<flows::View> = topology.show("flows");
                views.iter().all(|view| view.ports.is_empty() != has_offload).then_some(())
            });
        }
        topology
    }

    pub(super) fn route(&self) -> Route {
        match &self.hosts {
            Hosts::Local(host) => host.route(self.path),
            Hosts::Overlay(sites) => {
                let [address, _] = sites.topology().plan().addresses(1);
                Route::new(sites.container(0), address, &[(sites.container(1), address)])
            }
        }
    }

    /// Stops, kills and upgrades each heddle.
    pub(super) fn restart_in_every_way(&mut self) {
        let ends = [End::Stopped, End::Killed];
        match &mut self.hosts {
            _ if self.driver == Driver::Kernel => {}
            Hosts::Local(host) => {
                ends.into_iter().for_each(|end| host.world.restart(end));
                host.world.upgrade(&[]).unwrap();
            }
            Hosts::Overlay(sites) => {
                for (host, end) in ends.into_iter().enumerate() {
                    sites.end(host, end);
                    sites.launch(host);
                    sites.hand_over(host);
                }
                wait_for_overlay(sites, self.path == Path::EncryptedOverlay);
            }
        }
    }

    /// heddle's drop counters that are not zero, summed over the hosts.
    pub(super) fn drops(&self) -> BTreeMap<String, u64> {
        let mut counts = BTreeMap::new();
        let rows = self.show::<drops::View>("drops").into_iter().flat_map(|view| view.drops);
        for row in rows.filter(|row| row.count > 0) {
            *counts.entry(row.reason).or_default() += row.count;
        }
        counts
    }

    /// `heddle show` of each host.
    fn show<V: DeserializeOwned>(&self, topic: &str) -> Vec<V> {
        let views = match &self.hosts {
            Hosts::Local(host) => vec![host.world.show(topic)],
            Hosts::Overlay(sites) => vec![sites.show(0, topic), sites.show(1, topic)],
        };
        views.into_iter().map(|view| serde_json::from_value(view).unwrap()).collect()
    }
}

impl Driver {
    /// The lines for `[host]`.
    pub(super) fn settings(self) -> &'static str {
        if self == Self::OffloadOff { "offload = \"off\"\n" } else { "" }
    }
}

impl Route {
    pub(super) fn new(
        client: &Container,
        destination: IpAddr,
        servers: &[(&Container, IpAddr)],
    ) -> Self {
        let open = |container: &Container| Netns::open(container.netns_name()).unwrap();
        let servers = servers.iter().map(|(server, address)| (open(server), *address)).collect();
        Self { client: open(client), destination, servers }
    }
}

/// Two hosts with one container each, which has the device that it would get from Docker.
fn start_overlay(path: Path, driver: Driver) -> Sites {
    let host = if driver == Driver::Kernel { HostKind::Kernel } else { HostKind::Heddle };
    let is_encrypted = path == Path::EncryptedOverlay && host == HostKind::Heddle;
    let mut plan = Plan::pair("", Underlay::default(), [host; 2]);
    plan.kind = if is_encrypted { Kind::Tap } else { Kind::VethByPacketSockets };
    plan.encryption = is_encrypted.then_some(Encryption::Agreed);
    plan.settings.host += driver.settings();
    let sites = Sites::start(plan);
    wait_for_overlay(&sites, is_encrypted);
    sites
}

fn wait_for_overlay(sites: &Sites, is_encrypted: bool) {
    if is_encrypted {
        sites.wait_for_keys();
    }
    eventually("the overlay forwards", PATIENCE, || {
        (sites.lost([0, 1], Family::V4, 56) == 0).then_some(())
    });
}
