//! `show networks`: every network with its subnets, parent device and endpoint count.

use std::collections::HashMap;

use config::{Lan, Parent, Trunk, overlay_mtu};
use daemon::Daemon;
use dataplane::wire::vlan::Vid;
use model::Origin;
use model::objects::Model;
use serde::{Deserialize, Serialize};

use super::ports;
use super::table::{Table, or_dash};

/// The body of `/v1/networks`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct View {
    /// The networks, sorted by name.
    pub networks: Vec<Network>,
}

/// One network.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct Network {
    /// The network's name.
    pub name: String,
    /// `file`, `api` or `cluster`.
    pub origin: String,
    /// `bridge`, `vlan` or `overlay`.
    pub driver: String,
    /// The parent device.
    pub parent: Option<String>,
    /// The network's VLANs on the parent device.
    pub vlans: Vec<Vlan>,
    /// The subnets, each with its gateway address.
    pub subnets: Vec<Subnet>,
    /// The MAC address of heddle's gateway.
    pub gateway_mac: String,
    /// The largest layer 3 packet, in bytes.
    pub mtu: u16,
    /// Traffic between hosts is encrypted.
    #[serde(default)]
    pub encrypted: bool,
    /// Endpoints get no default route.
    pub internal: bool,
    /// Endpoints can reach the gateway but not each other.
    pub isolated: bool,
    /// Endpoints may send only from their own addresses.
    pub anti_spoof: bool,
    /// Number of endpoints.
    pub endpoints: usize,
}

/// A VLAN of a network.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct Vlan {
    /// The VLAN ID.
    pub id: u16,
    /// Whether its frames are tagged at the endpoints.
    pub tagged: bool,
}

/// A subnet of a network.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct Subnet {
    /// Address and prefix length.
    pub prefix: String,
    /// heddle's gateway address, if there is one.
    pub gateway: Option<String>,
    /// The range from which addresses are allocated.
    pub range: String,
    /// `yes` if the host has a route to the subnet, or `no:` and the reason. Absent if the host is
    /// not a member of the network.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host_route: Option<String>,
}

impl View {
    /// Builds the view, including the cluster's networks that this host has not joined.
    pub fn of(daemon: &Daemon) -> Self {
        let model = daemon.switch().inventory.objects();
        let endpoint_count = endpoint_counts(model);
        let networks = model.networks.iter().map(|(name, network)| {
            let is_cluster_managed =
                network.origin == Origin::Api && daemon.definition(name).is_some();
            let origin = if is_cluster_managed { Origin::Cluster } else { network.origin };
            let mut row = row(&network.spec, origin, endpoint_count(name));
            let host_network = &daemon.switch().host_network;
            for (subnet_row, subnet) in row.subnets.iter_mut().zip(&network.spec.subnets) {
                let conflict = host_network
                    .conflict(name, subnet.prefix)
                    .map(|reason| format!("no: {reason}"));
                let route = host_network.has_route(name, subnet.prefix).then(|| "yes".to_owned());
                let policy = host_network.is_policy_routed(model, name, subnet.prefix).then(|| {
                    "no: the swarm chose it, and `host.route_swarm_subnets` is false".to_owned()
                });
                subnet_row.host_route = policy.or(route).or(conflict);
            }
            row
        });
        let unjoined_networks = daemon.unjoined_network_configs();
        let unjoined_networks = unjoined_networks.iter().map(|spec| {
            let overlay = spec.overlay.filter(|overlay| overlay.derives_mtu);
            let mtu = overlay.zip(model.underlay.as_ref()).and_then(|(overlay, underlay)| {
                overlay_mtu(underlay.mtu, underlay.address.is_ipv6(), overlay.encrypted)
            });
            let mtu = mtu.filter(|mtu| !spec.fragment || *mtu > spec.mtu);
            Network { mtu: mtu.unwrap_or(spec.mtu).bytes(), ..row(spec, Origin::Cluster, 0) }
        });
        let mut networks: Vec<_> = networks.chain(unjoined_networks).collect();
        networks.sort_by(|a, b| a.name.cmp(&b.name));
        Self { networks }
    }

    /// Formats the view for the terminal.
    pub fn table(&self) -> Table {
        let join_subnets = |network: &Network, field: fn(&Subnet) -> Option<&str>| {
            or_dash(Some(Vec::from_iter(network.subnets.iter().filter_map(field)).join(" ")))
        };
        Table::builder(&self.networks, "no networks")
            .left("network", |network| &network.name)
            .left("origin", |network| &network.origin)
            .left("driver", |network| &network.driver)
            .left("parent", |network| or_dash(network.parent_cell()))
            .left("subnets", |network| join_subnets(network, |subnet| Some(&subnet.prefix)))
            .left("gateways", |network| join_subnets(network, |subnet| subnet.gateway.as_deref()))
            .right("mtu", |network| network.mtu)
            .right("ports", |network| network.endpoints)
            .left("flags", |network| or_dash(Some(network.flags_cell())))
            .left("host routes", |network| {
                join_subnets(network, |subnet| subnet.host_route.as_deref())
            })
            .details(&["origin", "gateways", "host routes"])
            .internal_if(|network| super::is_internal(&network.name))
            .build()
    }
}

impl Network {
    /// Formats the parent device and its VLANs: `eth1`, `eth1 vlan 10`, or
    /// `eth1 vlans 10 20 native 1`.
    fn parent_cell(&self) -> Option<String> {
        let mut text = self.parent.clone()?;
        let is_trunk = self.vlans.iter().any(|vlan| vlan.tagged);
        let (tagged, untagged): (Vec<_>, Vec<_>) = self.vlans.iter().partition(|vlan| vlan.tagged);
        text += if is_trunk { " vlans" } else { "" };
        text.extend(tagged.iter().map(|vlan| format!(" {}", vlan.id)));
        let untagged_label = if is_trunk { "native" } else { "vlan" };
        text.extend(untagged.iter().map(|vlan| format!(" {untagged_label} {}", vlan.id)));
        Some(text)
    }

    fn flags_cell(&self) -> String {
        let flag_labels = [
            (self.encrypted, "encrypted"),
            (self.internal, "internal"),
            (self.isolated, "isolated"),
            (!self.anti_spoof, "any source"),
            (
                self.subnets
                    .iter()
                    .any(|subnet| subnet.host_route.as_ref().is_some_and(|route| route != "yes")),
                "no host route",
            ),
        ];
        Vec::from_iter(flag_labels.into_iter().filter_map(|(is_set, word)| is_set.then_some(word)))
            .join(", ")
    }
}

pub(crate) fn endpoint_counts(model: &Model) -> impl Fn(&str) -> usize {
    let mut counts: HashMap<&str, usize> = HashMap::new();
    model.members().for_each(|endpoint| *counts.entry(&endpoint.spec.network).or_default() += 1);
    move |network| counts.get(network).copied().unwrap_or_default()
}

fn vlans(parent: Option<&Parent>) -> Vec<Vlan> {
    let vlan = |tagged: bool| move |vid: &Vid| Vlan { id: vid.number(), tagged };
    match parent.map(|parent| &parent.lan) {
        None | Some(Lan::Untagged) => Vec::new(),
        Some(Lan::Vlan(vid)) => vec![vlan(false)(vid)],
        Some(Lan::Trunk(Trunk { tagged, native })) => {
            tagged.iter().map(vlan(true)).chain(native.iter().map(vlan(false))).collect()
        }
    }
}

fn row(spec: &config::NetworkConfig, origin: Origin, endpoints: usize) -> Network {
    let subnet_row = |subnet: &config::Subnet| Subnet {
        prefix: subnet.prefix.to_string(),
        gateway: subnet.gateway.map(|gateway| gateway.to_string()),
        range: subnet.range.to_string(),
        host_route: None,
    };
    Network {
        name: spec.name.clone(),
        origin: ports::origin(origin),
        driver: spec.driver.to_string(),
        parent: spec.parent.as_ref().map(|parent| parent.device.clone()),
        vlans: vlans(spec.parent.as_ref()),
        subnets: spec.subnets.iter().map(subnet_row).collect(),
        gateway_mac: spec.gateway_mac().to_string(),
        mtu: spec.mtu.bytes(),
        encrypted: spec.is_encrypted(),
        internal: spec.internal,
        isolated: spec.isolated,
        anti_spoof: spec.anti_spoof,
        endpoints,
    }
}
