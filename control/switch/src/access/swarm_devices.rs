//! Closes the devices that a swarm gives to a task with rules in `ingress` and `docker_gwbridge`.
//!
//! The engine adds them in any order with heddle's, and says which they are only after the task's
//! start. Until then, an nftables table in the task's namespace passes only `lo` and heddle's
//! devices. A second one does that for packet sockets, if the kernel can hook devices that do not
//! exist yet. Then they are set down. That may remove the task's default route, so it gets one
//! through heddle.

use std::collections::BTreeMap;
use std::error::Error;
use std::net::IpAddr;
use std::path::PathBuf;

use model::objects::{Endpoint, Model};
use netdev::netlink::Netlink;
use netdev::netlink::nftables::{Action, Chain, ChainKind, Hook, Match, Nftables, Rule, Table};
use netdev::netns::Netns;

use crate::plane::netns_path;

const TABLE_NAME: &str = "heddle-start";
/// The start of the names that the engine's bridge and overlay drivers give their devices.
const DEVICE_PREFIX: &str = "eth";
/// The device group of heddle's devices in such a task.
const DEVICE_GROUP: u32 = 0x6864;

/// The tasks with rules, by endpoint name.
#[derive(Default)]
pub(super) struct SwarmDevices(BTreeMap<String, Task>);

struct Task {
    netns: PathBuf,
    /// The MAC addresses of the devices; `None` until they are known.
    devices: Option<Vec<String>>,
    error: Option<String>,
}

impl SwarmDevices {
    pub(super) fn error(&self, endpoint: &str) -> Option<&str> {
        self.0.get(endpoint)?.error.as_deref()
    }

    /// Whether a task's devices in the swarm's networks are closed, and no other network of it has
    /// a router.
    pub(super) fn has_no_route(&self, model: &Model, endpoint: &Endpoint) -> bool {
        let name = &endpoint.spec.name;
        let Some(devices) = self.0.get(name).and_then(|task| task.devices.as_ref()) else {
            return false;
        };
        !devices.is_empty()
            && model.in_same_netns(endpoint).all(|other| next_hops(model, other).is_empty())
    }

    /// Applies the policy of a new or changed endpoint. `instance` is the prefix of the aliases of
    /// heddle's devices.
    pub(super) fn update(&mut self, instance: &str, model: &Model, endpoint: &Endpoint) {
        let name = &endpoint.spec.name;
        let Some(netns) = endpoint.engine_netns().map(netns_path) else { return };
        if !model.effective_policy(endpoint).closes_swarm_networks() {
            return self.reopen(name);
        }
        // The first description of the container counts, so a further network does not block a
        // running one.
        let mut containers =
            model.in_same_netns(endpoint).filter_map(|other| model.container(&other.spec.name));
        let devices = model.container(name).or_else(|| containers.next()).map(|container| {
            container
                .swarm_networks
                .iter()
                .filter_map(|network| container.other_networks.get(network))
                .cloned()
                .collect()
        });
        if self.0.get(name).is_some_and(|task| {
            task.netns == netns && task.devices == devices && task.error.is_none()
        }) {
            return;
        }
        let mut task = Task { netns, devices, error: None };
        let result = match task.devices {
            None => task.block_other_devices(instance, endpoint),
            Some(_) => task.set_devices(false).and_then(|()| task.offer_routes(model, endpoint)),
        };
        task.error = result.err().map(|error| error.to_string());
        self.0.insert(name.clone(), task);
    }

    /// Opens the devices again when a task's last endpoint with rules is removed or loses them.
    pub(super) fn reopen(&mut self, endpoint: &str) {
        if let Some(task) = self.0.remove(endpoint)
            && self.0.values().all(|other| other.netns != task.netns)
            && let Err(error) = task.set_devices(true)
        {
            tracing::debug!(endpoint, %error, "cannot reopen a task's devices");
        }
    }
}

impl Task {
    fn block_other_devices(
        &self,
        instance: &str,
        endpoint: &Endpoint,
    ) -> Result<(), Box<dyn Error>> {
        let netns = Netns::open(&self.netns)?;
        let mut netlink = Netlink::open()?;
        // The device is on the host until the engine has the reply to `Join`.
        if let Some(index) = endpoint.spec.device.name().and_then(|name| netlink.index_of(name)) {
            netlink.set_group(index, DEVICE_GROUP)?;
        }
        let mut netlink = netns.within(Netlink::open)??;
        for link in netlink.links()? {
            if link.alias.is_some_and(|alias| alias.starts_with(instance)) {
                netlink.set_group(link.index, DEVICE_GROUP)?;
            }
        }
        let chain = |name, hook, loopback: Match| {
            let rule = Rule::new([], Action::Drop)
                .unless(loopback)
                .unless_device_group(hook == Hook::Prerouting, DEVICE_GROUP);
            Chain { name, kind: ChainKind::Filter, hook, priority: 0, rules: vec![rule] }
        };
        let chains = vec![
            chain("prerouting", Hook::Prerouting, Match::Input("lo".to_owned())),
            chain("postrouting", Hook::Postrouting, Match::Output("lo".to_owned())),
        ];
        let table = Table { name: TABLE_NAME.to_owned(), chains, ..Table::default() };
        change_tables(&netns, |nftables| {
            nftables.replace(&table)?;
            let mut filter_frames = |rule: Rule| {
                let rule = rule.unless_device_group(false, DEVICE_GROUP);
                nftables.replace_egress(TABLE_NAME, DEVICE_PREFIX, &rule)
            };
            // The engine fails the task if its gratuitous ARP on a new device gets an error.
            let result = filter_frames(Rule::discarding_frames([]))
                .or_else(|_| filter_frames(Rule::new([], Action::Drop)));
            if let Err(error) = result {
                tracing::debug!(%error, "cannot filter the packet sockets of a starting task");
            }
            Ok(())
        })
    }

    /// Adds default routes through an endpoint, with a lower priority than the engine's.
    fn offer_routes(&self, model: &Model, endpoint: &Endpoint) -> Result<(), Box<dyn Error>> {
        if self.devices.iter().flatten().next().is_none() {
            return Ok(());
        }
        let mut netlink = Netns::open(&self.netns)?.within(Netlink::open)??;
        let Some(link) = netlink.links()?.into_iter().find(|link| link.mac == endpoint.mac) else {
            return Ok(());
        };
        let mut prefixes =
            Vec::from_iter(netlink.main_routes()?.iter().map(|(route, _)| route.prefix));
        prefixes.retain(|(_, length)| *length == 0);
        for hop in next_hops(model, endpoint) {
            if prefixes.iter().all(|(address, _)| address.is_ipv4() != hop.is_ipv4()) {
                netlink.offer_default_route(hop, link.index)?;
            }
        }
        Ok(())
    }

    /// Sets the swarm's devices up or down, and removes the tables.
    fn set_devices(&self, is_up: bool) -> Result<(), Box<dyn Error>> {
        let netns = Netns::open(&self.netns)?;
        let mut netlink = netns.within(Netlink::open)??;
        let mut links = netlink.links()?;
        links.retain(|link| {
            link.up != is_up
                && self.devices.iter().flatten().any(|mac| *mac == link.mac.to_string())
        });
        for link in links {
            if is_up { netlink.set_up(link.index)? } else { netlink.set_down(link.index)? }
        }
        change_tables(&netns, |nftables| {
            nftables.remove(TABLE_NAME)?;
            nftables.remove_egress(TABLE_NAME)
        })
    }
}

/// The first router of each IP version in an endpoint's subnets. An internal network has none.
fn next_hops(model: &Model, endpoint: &Endpoint) -> Vec<IpAddr> {
    let network = model.networks.get(&endpoint.spec.network);
    let hops = network.into_iter().flat_map(|network| network.spec.next_hops());
    let hops = hops.filter(|hop| endpoint.addresses.iter().any(|subnet| subnet.contains(hop)));
    let (v4, v6): (Vec<_>, Vec<_>) = hops.partition(IpAddr::is_ipv4);
    v4.into_iter().take(1).chain(v6.into_iter().take(1)).collect()
}

fn change_tables(
    netns: &Netns,
    change: impl FnOnce(&mut Nftables) -> Result<(), netdev::netlink::Error>,
) -> Result<(), Box<dyn Error>> {
    let mut nftables = netns.within(Nftables::open)??;
    change(&mut nftables)?;
    // Closing the socket waits for an RCU grace period.
    _ = std::thread::Builder::new().spawn(move || drop(nftables));
    Ok(())
}
