//! The paths from a client to its servers. Each has a topology of its own, because a service
//! changes how heddle forwards the other traffic of its backends.

use api::show::flows;
use perf::lab::overlay::{Kind, Plan};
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
    /// An encrypted overlay. It is compared with unencrypted kernel VXLAN: programs cannot see the
    /// difference, and not every kernel has ESP.
    EncryptedOverlay,
}

/// The data path that connects the containers.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Driver {
    /// A Linux bridge with nftables or VXLAN.
    Kernel,
    /// heddle with default settings.
    Default,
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

/// The client and the servers of a network path. The namespace handles are owned, so that heddle
/// can be restarted while a workload runs.
pub(super) struct Route {
    pub(super) client: Netns,
    pub(super) destination: IpAddr,
    /// Each server's namespace and its own address.
    pub(super) servers: Vec<(Netns, IpAddr)>,
}

impl Topology {
    pub(super) fn start(path: Path, driver: Driver) -> Self {
        let hosts = match path {
            Path::Overlay | Path::EncryptedOverlay => Hosts::Overlay(start_overlay(path, driver)),
            _ => Hosts::Local(LocalHost::start(path, driver).into()),
        };
        let topology = Self { path, driver, hosts };
        if driver != Driver::Kernel {
            let has_offload = driver == Driver::Default;
            for client in topology.clients() {
                let has_ports = || !client.show_as::<flows::View>("flows").ports.is_empty();
                wait_for_eq("offload is in use", &has_offload, has_ports);
            }
        }
        topology
    }

    pub(super) fn route(&self) -> Route {
        match &self.hosts {
            Hosts::Local(host) => host.route(self.path),
            Hosts::Overlay(testbed) => {
                let [address, _] = testbed.plan().addresses(1);
                Route::new(testbed.container(0), address, &[(testbed.container(1), address)])
            }
        }
    }

    pub(super) fn stop_kill_and_upgrade(&mut self) {
        let exits = [Exit::Stopped, Exit::Killed];
        match &mut self.hosts {
            _ if self.driver == Driver::Kernel => {}
            Hosts::Local(host) => {
                exits.into_iter().for_each(|exit| host.testbed.restart(exit));
                host.testbed.upgrade(&[]).unwrap();
            }
            Hosts::Overlay(testbed) => {
                for (host, exit) in exits.into_iter().enumerate() {
                    testbed.restart(host, exit);
                    testbed.upgrade(host);
                }
                wait_for_overlay(testbed, self.path == Path::EncryptedOverlay);
            }
        }
    }

    /// heddle's drop counters that are not zero, for each host.
    pub(super) fn drops(&self) -> Vec<BTreeMap<String, u64>> {
        let mut counts = self.clients().iter().map(Client::drop_counts).collect::<Vec<_>>();
        counts.iter_mut().for_each(|host| host.retain(|_, count| *count > 0));
        counts
    }

    fn clients(&self) -> Vec<Client> {
        match &self.hosts {
            Hosts::Local(host) => vec![Client::clone(&host.testbed)],
            Hosts::Overlay(testbed) => vec![testbed.on(0), testbed.on(1)],
        }
    }
}

impl Driver {
    /// The lines that this data path needs in the `[host]` table of the configuration.
    pub(super) fn settings(self) -> &'static str {
        if self == Self::OffloadOff { "offload = \"off\"\n" } else { "" }
    }
}

impl Route {
    pub(super) fn new(client: &Container, to: IpAddr, servers: &[(&Container, IpAddr)]) -> Self {
        let servers = servers.iter().map(|(server, address)| (server.reopen(), *address)).collect();
        Self { client: client.reopen(), destination: to, servers }
    }
}

/// Starts two hosts with one container each. The containers have veths, as they would under Docker.
fn start_overlay(path: Path, driver: Driver) -> Box<Testbed<Overlay>> {
    let host = if driver == Driver::Kernel { HostKind::Kernel } else { HostKind::Heddle };
    let is_encrypted = path == Path::EncryptedOverlay && host == HostKind::Heddle;
    let mut plan = Plan::pair("", Underlay::default(), [host; 2]);
    plan.kind = Kind::VethByPacketSockets;
    plan.encryption = is_encrypted.then_some(Encryption::Agreed);
    let testbed = Testbed::start(plan.with_host(driver.settings()));
    wait_for_overlay(&testbed, is_encrypted);
    testbed.into()
}

fn wait_for_overlay(testbed: &Testbed<Overlay>, is_encrypted: bool) {
    if is_encrypted {
        testbed.wait_for_keys();
    }
    testbed.wait_for_ping([0, 1]);
}
