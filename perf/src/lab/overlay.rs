//! A topology of several hosts on an underlay, with containers on one overlay network. Used by the
//! multi-host scenarios and the end-to-end tests.
//!
//! A host runs either heddle or kernel VXLAN ([`vxlan`]). Hosts are named `host-1`, `host-2`, and
//! containers `web-1`, `web-2`. Containers are indexed from zero across all hosts, and their
//! addresses derive from the index.

mod configuration;
mod plan;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Duration;

use dataplane::ids::Vni;
use netdev::netns::Netns;

use super::host::{Container, Lab};
use super::keys::{self, Keys};
use super::network::{self, Network};
use super::switch::Switch;
use super::traffic::Pair;
use super::underlay::Fabric;
use super::{Error, Result, RunningScenario, query, vxlan};

pub use super::network::{DEVICE, Kind};
pub use super::underlay::Family;
pub use plan::{Encryption, HostKind, Plan, Settings};

const KEY_POLL_INTERVAL: Duration = Duration::from_millis(5);
const KEY_TIMEOUT: Duration = Duration::from_secs(60);

/// The VNI of the overlay network.
pub const VNI: Vni = Vni::new(4097).unwrap();

pub(crate) const WEB: Network = Network { name: "web", subnet_id: 1, kinds: [Kind::Tap; 2] };

/// The optional second, unencrypted network, and its VNI.
const CLEARTEXT_NET: Network = Network { name: "open", subnet_id: 2, kinds: [Kind::Tap; 2] };
const CLEARTEXT_VNI: Vni = Vni::new(4098).unwrap();

pub(super) fn member_number(member: usize) -> u8 {
    u8::try_from(member).unwrap_or(u8::MAX)
}

/// A running topology of hosts and containers.
#[derive(Debug)]
pub struct Topology {
    plan: Plan,
    fabric: Fabric,
    nodes: Vec<TopologyHost>,
    /// The static ESP keys; only with [`Encryption::Given`].
    static_keys: Option<Keys>,
    /// The hosts' certificate fingerprints, with [`Encryption::Agreed`].
    fingerprints: Vec<String>,
    containers: Vec<Container>,
    cleartext: Vec<Container>,
}

#[derive(Debug)]
struct TopologyHost {
    host: Container,
    host_toml: String,
    api_socket: PathBuf,
    switch: Option<Switch>,
}

impl Topology {
    /// Builds the topology, starts `heddle` on its hosts, and waits until every container's device
    /// is running.
    pub fn start(lab: &Lab, heddle: &Path, plan: Plan) -> Result<Self> {
        let hosts = 0..plan.hosts.len();
        let nodes = hosts.map(|number| TopologyHost::new(lab, &plan, number));
        let nodes = nodes.collect::<Result<Vec<_>>>()?;
        let hosts = Vec::from_iter(nodes.iter().map(|node| &node.host));
        let fabric = Fabric::join(lab, &plan.name, plan.underlay, &hosts)?;
        let create_members = |network: &Network| {
            lab.containers(&format!("{}{}", plan.name, network.name), plan.places.len())
        };
        let containers = create_members(&WEB)?;
        let cleartext = if plan.has_open { create_members(&CLEARTEXT_NET)? } else { Vec::new() };
        let has_static_keys = plan.encryption == Some(Encryption::Given);
        let keys = has_static_keys.then(|| Keys::generate(lab, &plan.name, plan.hosts.len()));
        let (static_keys, fingerprints) = (keys.transpose()?, Vec::new());
        let mut topology =
            Self { plan, fabric, nodes, static_keys, fingerprints, containers, cleartext };
        for host in 0..topology.nodes.len() {
            match topology.plan.hosts[host] {
                HostKind::Kernel => vxlan::set_up_host(lab, &topology, host)?,
                HostKind::Heddle => topology.launch(lab, heddle, host)?,
            }
        }
        if topology.plan.encryption == Some(Encryption::Agreed) {
            topology.exchange_fingerprints(heddle)?;
            topology.wait_for_keys(lab, heddle)?;
        }
        lab.wait_until_running(DEVICE, topology.containers.iter().chain(&topology.cleartext))?;
        Ok(topology)
    }

    /// Adds the peers' fingerprints to every host's configuration, and enables encryption.
    fn exchange_fingerprints(&mut self, heddle: &Path) -> Result<()> {
        let fingerprint_of = |node: &TopologyHost| {
            let report = query::show_json(heddle, &node.api_socket, "keys")?;
            let fingerprint = report["fingerprint"].as_str().map(ToOwned::to_owned);
            fingerprint.ok_or_else(|| Error::Shown(report.to_string()))
        };
        self.fingerprints = self.nodes.iter().map(fingerprint_of).collect::<Result<_, Error>>()?;
        self.replan(self.plan.clone())
    }

    /// Waits until the hosts with containers have keys and SAs for each other. The reload that
    /// enables encryption is asynchronous: traffic before it is sent in clear, and traffic between
    /// it and the key exchange is dropped.
    fn wait_for_keys(&self, lab: &Lab, heddle: &Path) -> Result<()> {
        let used_hosts = BTreeSet::from_iter(&self.plan.places);
        let peer_count = used_hosts.len().saturating_sub(1);
        used_hosts.into_iter().map(|host| &self.nodes[*host]).try_for_each(|node| {
            let count_rows = |topic, table: &str, field: &str| {
                let report = query::show_json(heddle, &node.api_socket, topic)?;
                let rows = report[table].as_array().into_iter().flatten();
                Ok::<_, Error>(rows.filter(|row| !row[field].is_null()).count())
            };
            let mut has_keys = || {
                Ok(count_rows("keys", "peers", "cipher")? >= peer_count
                    && count_rows("sas", "sas", "spi")? >= 2 * peer_count)
            };
            lab.cancel()
                .poll("the key exchange", KEY_POLL_INTERVAL, KEY_TIMEOUT, &mut has_keys)
                .map(drop)
        })
    }

    /// The specification from which the topology was built.
    pub fn plan(&self) -> &Plan {
        &self.plan
    }

    /// The links, bridge and routers of the underlay between the hosts.
    pub fn wire(&self) -> &Fabric {
        &self.fabric
    }

    /// A host's namespace.
    pub fn host(&self, host: usize) -> &Container {
        &self.nodes[host].host
    }

    /// The API socket of a host's heddle.
    pub fn api(&self, host: usize) -> &Path {
        &self.nodes[host].api_socket
    }

    /// The container with this index.
    pub fn container(&self, member: usize) -> &Container {
        &self.containers[member]
    }

    /// A client and a server container of the overlay network.
    pub fn pair(&self, client: usize, server: usize, family: Family) -> Pair<'_> {
        traffic_pair(&WEB, &self.containers, [client, server], family)
    }

    /// A client and a server container of the second, unencrypted network.
    pub fn open_pair(&self, client: usize, server: usize, family: Family) -> Pair<'_> {
        traffic_pair(&CLEARTEXT_NET, &self.cleartext, [client, server], family)
    }

    /// A host's heddle, if one runs there.
    pub fn switch(&mut self, host: usize) -> Option<&mut Switch> {
        self.nodes[host].switch.as_mut()
    }

    /// All running heddle processes.
    pub fn switches(&mut self) -> impl Iterator<Item = &mut Switch> {
        self.nodes.iter_mut().filter_map(|node| node.switch.as_mut())
    }

    /// Starts the heddle daemon on a host, or restarts it after [`Topology::take`].
    pub fn launch(&mut self, lab: &Lab, heddle: &Path, host: usize) -> Result<()> {
        self.launch_with_config(lab, heddle, host, &self.configuration(host))
    }

    /// Like [`Self::launch`], with another configuration than the plan's.
    pub fn launch_with_config(
        &mut self,
        lab: &Lab,
        heddle: &Path,
        host: usize,
        toml: &str,
    ) -> Result<()> {
        let node = &mut self.nodes[host];
        node.switch = Some(Switch::start(lab, &node.host, heddle, toml)?);
        Ok(())
    }

    /// Replaces the topology's description for daemons that start later. Running daemons are not
    /// reloaded.
    pub fn set_plan(&mut self, plan: Plan) {
        self.plan = plan;
    }

    /// Removes a host's heddle from the topology and returns it, for example to kill it.
    pub fn take(&mut self, host: usize) -> Option<Switch> {
        self.nodes[host].switch.take()
    }

    /// Applies a new plan by rewriting and reloading every heddle's configuration. The plan must
    /// have the same hosts and no more containers, but containers may move.
    pub fn replan(&mut self, plan: Plan) -> Result<()> {
        self.plan = plan;
        for host in 0..self.nodes.len() {
            let configuration = self.configuration(host);
            if let Some(switch) = &mut self.nodes[host].switch {
                switch.configure(&configuration)?;
                switch.reload()?;
            }
        }
        Ok(())
    }

    /// Removes a container and recreates it on another host, as a scheduler does.
    ///
    /// # Errors
    /// [`Error::Netns`], [`Error::Netlink`]; as [`Topology::replan`].
    pub fn relocate(&mut self, lab: &Lab, member: usize, host: usize) -> Result<()> {
        let old_container = &self.containers[member];
        let name = old_container.name().to_owned();
        // Set the device down: the old namespace exists as long as heddle holds its device, and
        // would still answer packets.
        old_container.with_device(DEVICE, |netlink, index| netlink.set_down(index))?;
        Netns::remove(old_container.netns_name())?;
        // Give the new namespace a different name, because all lab hosts see the same namespaces.
        // Otherwise the previous host could create its device there before it reloads, and the new
        // host would have to wait.
        let netns = format!("{name}-on-{}", self.plan.host_name(host));
        self.containers[member] = lab.container_in_netns(&name, &netns)?;
        let mut plan = self.plan.clone();
        plan.places[member] = host;
        self.replan(plan)
    }

    /// The containers of the overlay network, and the running heddles.
    pub(crate) fn into_parts(self) -> (Vec<Container>, Vec<Switch>) {
        (self.containers, self.nodes.into_iter().filter_map(|node| node.switch).collect())
    }

    /// Converts the topology into its containers and heddle processes, which keep running until the
    /// lab ends.
    pub fn standing(mut self) -> RunningScenario {
        let switches = self.nodes.iter_mut().filter_map(|node| node.switch.take()).collect();
        let hosts = self.nodes.iter().map(|node| &node.host);
        RunningScenario::new(self.containers.iter().chain(&self.cleartext).chain(hosts), switches)
    }
}

fn traffic_pair<'a>(
    network: &Network,
    containers: &'a [Container],
    [client, server]: [usize; 2],
    family: Family,
) -> Pair<'a> {
    let address = network.member_ips(member_number(server))[usize::from(family == Family::V6)];
    Pair { client: containers[client].netns(), server: containers[server].netns(), address }
}

impl TopologyHost {
    fn new(lab: &Lab, plan: &Plan, number: usize) -> Result<Self> {
        let host = lab.container(&plan.host_name(number))?;
        let has_static_keys = plan.encryption == Some(Encryption::Given);
        let cores: &[usize] = if has_static_keys { &keys::WORKER_CORES } else { &[] };
        let (host_toml, api_socket) =
            (network::host_toml(lab, &host, cores), network::api(lab, &host));
        Ok(Self { host, host_toml, api_socket, switch: None })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cancel::Cancel;
    use crate::lab::traffic::ping::ping;
    use crate::lab::underlay::Underlay;

    #[test]
    fn routed_underlay_drops_packets_above_the_path_mtu() {
        netdev::require_root!();
        for family in Family::BOTH {
            let lab = Lab::new(Cancel::new()).unwrap();
            let underlay = Underlay { family, routed: true, ..Underlay::default() };
            let plan = Plan::pair("", underlay, [HostKind::Kernel; 2]);
            let topology = Topology::start(&lab, Path::new("/nonexistent"), plan).unwrap();
            // Whether pings succeed in both families with packets of the inner MTU minus `margin`.
            let pings_pass = |margin: u32| {
                [(Family::V4, 28), (Family::V6, 48)].into_iter().all(|(family, headers)| {
                    let pair = topology.pair(0, 1, family);
                    let bytes = usize::try_from(underlay.inner_mtu() - margin - headers).unwrap();
                    ping(pair.client, pair.address, 5, bytes, lab.cancel()).unwrap().received > 0
                })
            };
            assert!(pings_pass(0));
            topology.wire().set_path_mtu(1, 1400).unwrap();
            assert!(pings_pass(100));
            assert!(!pings_pass(95), "the far router drops it");
        }
    }
}
