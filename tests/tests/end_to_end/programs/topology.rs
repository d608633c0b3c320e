//! The paths from a client to its servers. Each has a topology of its own, because a service changes
//! how heddle forwards the other traffic of its backends.

use api::show::{drops, flows};
use perf::lab::overlay::{Kind, Plan};
use serde::de::DeserializeOwned;
use tests::prelude::*;

use super::local::LocalHost;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Path {
    Direct,
    /// A VIP with one backend.
    Vip,
    /// A VIP with three backends.
    BalancedVip,
    PublishedFromHost,
    PublishedFromLan,
    Egress,
    Overlay,
    /// Its reference is VXLAN in clear: programs cannot see the difference, and not every kernel has ESP.
    EncryptedOverlay,
}

/// The data path that connects the containers.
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
    Overlay(Box<Testbed<Overlay>>),
}

/// The ends of a path. It does not borrow the topology, so heddle can restart under a workload.
pub(super) struct Route {
    pub(super) client: Netns,
    pub(super) destination: IpAddr,
    /// Each server's namespace and its own address.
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
            let has_offload = driver == Driver::Default;
            wait_until(&format!("offload is in use: {has_offload}"), || {
                let views: Vec<flows::View> = topology.show("flows");
                views.iter().all(|view| view.ports.is_empty() != has_offload)
            });
        }
        topology
    }

    pub(super) fn route(&self) -> Route {
        match &self.hosts {
            Hosts::Local(host) => host.route(self.path),
            Hosts::Overlay(bed) => {
                let [address, _] = bed.plan().addresses(1);
                Route::new(bed.container(0), address, &[(bed.container(1), address)])
            }
        }
    }

    /// Stops, kills and upgrades each heddle.
    pub(super) fn stop_kill_and_upgrade(&mut self) {
        let exits = [Exit::Stopped, Exit::Killed];
        match &mut self.hosts {
            _ if self.driver == Driver::Kernel => {}
            Hosts::Local(host) => {
                exits.into_iter().for_each(|exit| host.bed.restart(exit));
                host.bed.upgrade(&[]).unwrap();
            }
            Hosts::Overlay(bed) => {
                for (host, exit) in exits.into_iter().enumerate() {
                    bed.restart(host, exit);
                    bed.upgrade(host);
                }
                wait_for_overlay(bed, self.path == Path::EncryptedOverlay);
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
        match &self.hosts {
            Hosts::Local(host) => vec![host.bed.view(topic)],
            Hosts::Overlay(bed) => vec![bed.on(0).view(topic), bed.on(1).view(topic)],
        }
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
        let servers = servers.iter().map(|(server, address)| (server.reopen(), *address)).collect();
        Self { client: client.reopen(), destination, servers }
    }
}

/// Two hosts with one container each, which has the device that it would get from Docker.
fn start_overlay(path: Path, driver: Driver) -> Testbed<Overlay> {
    let host = if driver == Driver::Kernel { HostKind::Kernel } else { HostKind::Heddle };
    let is_encrypted = path == Path::EncryptedOverlay && host == HostKind::Heddle;
    let mut plan = Plan::pair("", Underlay::default(), [host; 2]);
    plan.kind = Kind::VethByPacketSockets;
    plan.encryption = is_encrypted.then_some(Encryption::Agreed);
    let bed = Testbed::start(plan.with_host(driver.settings()));
    wait_for_overlay(&bed, is_encrypted);
    bed
}

fn wait_for_overlay(bed: &Testbed<Overlay>, is_encrypted: bool) {
    if is_encrypted {
        bed.wait_for_keys();
    }
    bed.wait_for_ping([0, 1]);
}
