//! What heddle needs from its host, derived from the model of a daemon or of a configuration file.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use config::{Configuration, Firewall, Io, OUTSIDE, Seed, Transport};
use hostnet::routes::{self, Candidate, Conflict};
use ipnet::IpNet;
use model::objects::Model;
use model::{Desired, Inventory, PlanError, Underlay};
use netdev::netlink::{self, Netlink};
use netdev::netns::Netns;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use switch::Switch;
use switch::underlay_choice::choose;
use switch::underlay_link::look_at;

use crate::ports::{self, Port};

/// What heddle needs from its host. `GET /v1/doctor` returns it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Setup {
    /// Whether there is no configuration, so that the checks assume a typical one.
    #[serde(skip)]
    pub is_assumed: bool,
    /// The inode number of heddle's network namespace.
    pub netns: Option<u64>,
    /// This host's address on the underlay.
    pub underlay: Option<IpAddr>,
    /// The UDP port of VXLAN.
    pub vxlan_port: u16,
    /// The name of the device that links the host to its networks; null if none is needed.
    pub host_device: Option<String>,
    /// Whether heddle installs its nftables tables and enables IP forwarding.
    pub installs_nat: bool,
    /// Whether heddle adds allow rules to other firewalls.
    pub adds_allow_rules: bool,
    /// Whether an endpoint has a veth.
    pub uses_veth: bool,
    /// Whether a port has `io = "af_xdp"`.
    pub requires_xdp: bool,
    /// The host's devices that heddle uses.
    pub devices: Vec<Device>,
    /// The TCP and UDP ports that heddle uses.
    pub ports: Vec<Port>,
    /// The networks.
    pub networks: Vec<Network>,
    /// The peers, sorted by name.
    pub peers: Vec<Peer>,
    /// The subnets that this site lists on its routed links.
    pub listed_subnets: Vec<ListedSubnet>,
    /// The managers of `cluster.join`, unless this host is a member already.
    pub seeds: Vec<Seed>,
}

/// A device of the host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Device {
    /// The device's name.
    pub name: String,
    /// `underlay`, `uplink` or `device`.
    pub kind: String,
    /// The I/O backend and the reason for it; null if the port waits.
    pub io: Option<String>,
    /// Why the port waits, or why the device's MTU is too small.
    pub problem: Option<String>,
}

/// A network.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Network {
    /// The network's name.
    pub name: String,
    /// The network's subnets.
    #[schemars(with = "Vec<String>")]
    pub subnets: Vec<IpNet>,
    /// Whether the host is a member of the network.
    pub includes_host: bool,
    /// Whether the host forwards its traffic to the outside.
    pub has_egress: bool,
    /// The network's upstream DNS servers; null for those of `/etc/resolv.conf`.
    pub upstreams: Option<Vec<SocketAddr>>,
    /// The subnets to which the host has no route.
    pub unrouted: Vec<Unrouted>,
}

/// A subnet to which the host has no route.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Unrouted {
    /// The subnet and what it overlaps.
    pub reason: String,
    /// Whether it overlaps only another network of heddle, which may be intended.
    pub is_duplicate: bool,
}

/// A subnet whose traffic the host forwards to and from a routed link.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ListedSubnet {
    /// The subnet.
    #[schemars(with = "String")]
    pub subnet: IpNet,
    /// The name of the link's device.
    pub device: String,
    /// A subnet of another site.
    #[schemars(with = "String")]
    pub remote: IpNet,
}

/// A peer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Peer {
    /// The peer's name.
    pub name: String,
    /// The peer's underlay address.
    pub address: IpAddr,
    /// Whether it has endpoints in an encrypted network of this host.
    pub is_encrypted: bool,
    /// The peer's key exchange address, if keys are negotiated with it.
    pub key_exchange: Option<SocketAddr>,
    /// The error of the last key exchange, if that failed.
    pub key_failure: Option<String>,
    /// The peer's cluster address, if it is a member.
    pub cluster: Option<SocketAddr>,
    /// Whether gossip reports it as alive, if it is a member.
    pub is_alive: Option<bool>,
    /// The path MTU to the peer in bytes, if ICMP echo probes have confirmed one.
    pub path_mtu: Option<u16>,
    /// The MTU of the underlay, in bytes.
    pub underlay_mtu: u16,
    /// The reason that the peer is unreachable.
    pub unreachable: Option<String>,
}

impl Setup {
    /// The setup of a running switch, without the run-time state of peers and without port
    /// conflicts. `is_member` says whether the host is in a cluster.
    pub fn running(
        config: &Configuration,
        switch: &Switch,
        devices: Vec<Device>,
        is_member: bool,
    ) -> Self {
        let model = switch.inventory.objects();
        let underlay = model.underlay.as_ref().and_then(|underlay| switch.ports.port(underlay.id));
        let has_kernel_vxlan = underlay.is_some_and(switch::plane::Port::has_kernel_vxlan);
        Self::build(config, model, devices, has_kernel_vxlan, is_member)
    }

    pub(crate) fn build(
        config: &Configuration,
        model: &Model,
        mut devices: Vec<Device>,
        has_kernel_vxlan: bool,
        is_member: bool,
    ) -> Self {
        let endpoints = || model.endpoints.values().map(|endpoint| &endpoint.spec.device);
        let underlay = model.underlay.as_ref();
        let has_host_device = model.endpoints.contains_key(OUTSIDE);
        let networks = model.networks.values().filter(|network| network.spec.name != OUTSIDE);
        let to_network = |network: &model::objects::Network| Network {
            name: network.spec.name.clone(),
            subnets: network.spec.subnets.iter().map(|subnet| subnet.prefix).collect(),
            includes_host: model.has_host_at_gateway(network),
            has_egress: model.includes_host() && network.spec.has_egress(),
            upstreams: match &network.spec.dns.upstreams {
                _ if network.spec.internal => Some(Vec::new()),
                upstreams => upstreams.as_deref().map(<[_]>::to_vec),
            },
            unrouted: Vec::new(),
        };
        let underlay_device = devices.iter_mut().find(|device| device.kind == "underlay");
        let xdp_io = underlay_device.and_then(|device| device.io.as_mut());
        let xdp_io = xdp_io.filter(|io| io.starts_with("af_xdp")).zip(underlay);
        let vxlan_on_xdp = xdp_io.is_some() && !has_kernel_vxlan;
        if let Some((io, underlay)) = xdp_io {
            let bypass_text = describe_bypass(underlay, vxlan_on_xdp);
            *io += &format!("; {bypass_text} the host's firewall and IPsec policies");
        }
        Self {
            is_assumed: false,
            netns: Self::current_netns(),
            underlay: underlay
                .map(|underlay| underlay.address)
                .filter(|address| !address.is_unspecified()),
            vxlan_port: underlay.map_or(0, |underlay| underlay.spec.vxlan_port),
            host_device: has_host_device.then(|| config.outside.device_name()),
            installs_nat: config.outside.firewall != Firewall::Off,
            adds_allow_rules: config.outside.firewall == Firewall::Auto,
            uses_veth: endpoints().any(|device| {
                use config::PortDevice::{Handover, Veth};
                matches!(device, Veth { .. } | Handover { io: Some(_), .. })
            }),
            requires_xdp: underlay.is_some_and(|underlay| underlay.spec.io == Transport::AfXdp)
                || model.uplinks.values().any(|uplink| uplink.io == Io::AfXdp)
                || endpoints().any(|device| device.io() == Some(Io::AfXdp)),
            devices,
            ports: ports::required_ports(config, model, vxlan_on_xdp, is_member),
            networks: networks.map(|network| to_network(network)).collect(),
            peers: peers_of(config, model),
            listed_subnets: model.routed_links().iter().flat_map(listed_subnets).collect(),
            seeds: if is_member { Vec::new() } else { config.cluster.join.clone() },
        }
    }

    /// Predicts the [`Setup`] of a daemon started on this host with `model`. Fails if the host's
    /// routes cannot be listed.
    pub fn predict(
        config: &Configuration,
        model: &Model,
        is_assumed: bool,
    ) -> Result<Self, netlink::Error> {
        let to_device = |predicted: switch::plane::Prediction| Device {
            name: predicted.device,
            kind: predicted.kind.to_owned(),
            problem: predicted.io.clone().err().or(predicted.mtu_mismatch),
            io: predicted.io.ok(),
        };
        let devices = switch::plane::predict(model).into_iter().map(to_device).collect();
        let mut setup = Self { is_assumed, ..Self::build(config, model, devices, false, false) };
        ports::find_conflicts(&mut setup.ports, &config.host.netns);
        let host_networks = setup.networks.iter().filter(|network| network.includes_host);
        let candidates: Vec<_> = host_networks.flat_map(Network::route_candidates).collect();
        let peers: Vec<_> = model.peers.values().flat_map(|peer| peer.addresses()).collect();
        let link = config.outside.device_name();
        let prefix = config.outside.device_prefix();
        let is_bridge =
            |name: &str| config.networks.iter().any(|network| network.bridge() == Some(name));
        let is_own_device =
            |name: &str| name == link || name.starts_with(&prefix) || is_bridge(name);
        let foreign_routes = routes::foreign_prefixes(is_own_device, Some(&candidates))?;
        let route_choice = routes::choose(&candidates, &BTreeMap::new(), &foreign_routes, &peers);
        setup.note_unrouted(|candidate| route_choice.conflicts.get(candidate));
        if is_assumed {
            setup.host_device = Some(config.outside.device_name());
        }
        Ok(setup)
    }

    /// Records in [`Network::unrouted`] each subnet that gets no host route. `conflict` returns
    /// what a subnet overlaps, if anything.
    pub fn note_unrouted<'a>(&mut self, conflict: impl Fn(&Candidate) -> Option<&'a Conflict>) {
        let to_unrouted = |candidate: Candidate| {
            let conflict = conflict(&candidate)?;
            let reason = format!("the host has no route to {}: {conflict}", candidate.prefix);
            Some(Unrouted { reason, is_duplicate: matches!(conflict, Conflict::Network(..)) })
        };
        for network in &mut self.networks {
            network.unrouted = network.route_candidates().filter_map(to_unrouted).collect();
        }
    }

    /// The inode number of the calling thread's network namespace.
    pub fn current_netns() -> Option<u64> {
        Some(Netns::current().ok()?.identity().ok()?.inode)
    }

    /// The networks that the host is a member of, and has routes to.
    pub(crate) fn routed_networks(&self) -> impl Iterator<Item = &Network> {
        self.networks.iter().filter(|network| network.includes_host && network.unrouted.is_empty())
    }

    /// The subnets to which the host forwards clients of published ports.
    pub(crate) fn published_subnets(&self) -> BTreeSet<IpNet> {
        let ports = self.ports.iter().filter(|_| self.installs_nat);
        let port_subnets =
            ports.flat_map(|port| port.backend_subnets.iter().map(move |net| (port, *net)));
        let exposed_pairs =
            port_subnets.filter(|(port, net)| port.is_exposed(net.addr().is_ipv4()));
        exposed_pairs.map(|(_, net)| net).collect()
    }

    /// The subnets whose traffic the host forwards, in either direction.
    pub(crate) fn forwarded_subnets(&self) -> Vec<IpNet> {
        let mut subnets = self.published_subnets();
        subnets.extend(self.egress_subnets());
        subnets.into_iter().collect()
    }

    /// The subnets whose connections the host forwards to the outside.
    pub(crate) fn egress_subnets(&self) -> Vec<IpNet> {
        let networks = self.networks.iter().filter(|network| network.has_egress);
        let assumed_subnet = ASSUMED_SUBNET.parse().ok().filter(|_| self.is_assumed);
        networks.flat_map(|network| network.subnets.clone()).chain(assumed_subnet).collect()
    }
}

impl Network {
    fn route_candidates(&self) -> impl Iterator<Item = Candidate> {
        self.subnets.iter().map(|&prefix| Candidate { network: self.name.clone(), prefix })
    }
}

/// A phrase such as "VXLAN, ESP bypass", which lists the traffic that AF_XDP on the underlay
/// receives before the kernel's firewall.
fn describe_bypass(underlay: &Underlay, vxlan_on_xdp: bool) -> String {
    let mut traffic = if vxlan_on_xdp { vec!["VXLAN", "ESP"] } else { vec!["ESP"] };
    traffic.extend(underlay.spec.direct_return.then_some("published ports"));
    format!("{} {}", traffic.join(", "), if traffic.len() == 1 { "bypasses" } else { "bypass" })
}

/// The configuration assumed for a host without a configuration file: the defaults, with the
/// default route's device as the underlay.
pub fn assumed_configuration() -> Configuration {
    let with_underlay = || {
        let mut netlink = Netlink::open().ok()?;
        let routes = netlink.host_routes().ok()?;
        let ifindex =
            routes.iter().filter(|route| route.prefix.1 == 0).find_map(|route| route.device)?;
        let device = netlink.link_at(ifindex).ok()??.name;
        Configuration::parse(&format!("[underlay]\ndevice = {device:?}"), "defaults").ok()
    };
    with_underlay().unwrap_or_default()
}

/// Plans `config` as a first start on this host would, without opening the state store. Returns all
/// errors that would keep the daemon from starting.
pub fn plan_first_start(config: &Configuration) -> Result<Model, Vec<PlanError>> {
    let mut config = config.clone();
    config.underlay =
        config.underlay.map(|underlay| choose(&underlay, &config.host.state, None, None));
    let (mut desired, mut skipped) = Desired::of(&config, &[]);
    desired.add_host_links(&config.outside, &mut skipped);
    desired.exclude_ports(base::host_listeners::ports());
    let link = desired.underlay().map(|underlay| look_at(&underlay.device)).unwrap_or_default();
    Ok(Inventory::default()
        .plan_all_with_link(&desired, &link, Duration::ZERO)?
        .next
        .objects()
        .clone())
}

fn listed_subnets(link: &model::RoutedLink) -> impl Iterator<Item = ListedSubnet> {
    link.own_subnets().filter_map(|subnet| {
        let mut routes = link.peers.iter().flat_map(model::LinkPeer::routes);
        let (remote, _) = routes.find(|(_, hop)| hop.is_ipv4() == subnet.addr().is_ipv4())?;
        Some(ListedSubnet { subnet, device: link.device().to_owned(), remote })
    })
}

fn peers_of(config: &Configuration, model: &Model) -> Vec<Peer> {
    let encrypted_networks = model.networks.values().filter(|network| network.spec.is_encrypted());
    let encrypted_networks: BTreeSet<_> = encrypted_networks.map(|network| network.id).collect();
    let static_key_peers: HashSet<_> = config.sas.iter().map(|sa| &sa.peer).collect();
    let to_peer = |peer: &model::objects::Peer| {
        let config::PeerConfig { name, fingerprint, .. } = &peer.spec;
        let address = &peer.address;
        let is_encrypted = !peer.segments.is_disjoint(&encrypted_networks);
        let exchanges_keys = is_encrypted
            && fingerprint.is_some()
            && !address.is_unspecified()
            && !static_key_peers.contains(name);
        Peer {
            name: name.clone(),
            address: *address,
            is_encrypted,
            key_exchange: exchanges_keys.then(|| SocketAddr::new(*address, config.encryption.port)),
            key_failure: None,
            cluster: None,
            is_alive: None,
            path_mtu: None,
            underlay_mtu: model.underlay.as_ref().map_or(0, |underlay| underlay.mtu.bytes()),
            unreachable: None,
        }
    };
    model.peers.values().map(|applied| to_peer(applied)).collect()
}

/// The subnet for which the firewall is evaluated if there is no configuration.
const ASSUMED_SUBNET: &str = "10.0.9.0/24";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn guests_tap_need_not_exist_before_the_first_start() {
        let toml = "[[network]]\nname = 'n'\ndriver = 'vlan'\nvlan = 7\n[[port]]\nname = 'vm'\nnetwork = 'n'\nkind = 'guest'";
        let file = Configuration::parse(toml, "test").unwrap();
        let setup = Setup::predict(&file, &plan_first_start(&file).unwrap(), false).unwrap();
        assert_eq!(setup.devices.into_iter().find_map(|device| device.problem), None);
    }

    #[test]
    fn af_xdp_underlay_reports_the_traffic_that_bypasses_the_firewall() {
        let (masquerade, copy_mode) = ("io = \"af_xdp\"\nmasquerade = true", "af_xdp, copy");
        for (key, io, has_kernel_vxlan, expected) in [
            (masquerade, copy_mode, false, Some("VXLAN, ESP bypass")),
            ("direct_return = true", copy_mode, false, Some("VXLAN, ESP, published ports bypass")),
            ("", "af_xdp, zero-copy", true, Some("ESP bypasses")),
            ("", "udp", true, None),
        ] {
            let toml = format!("[underlay]\ndevice = \"lo\"\naddress = \"192.0.2.11\"\n{key}\n");
            let config = Configuration::parse(&toml, "test").unwrap();
            let (name, kind) = ("lo".to_owned(), "underlay".to_owned());
            let device = Device { name, kind, io: Some(io.to_owned()), problem: None };
            let model = plan_first_start(&config).unwrap();
            let setup = Setup::build(&config, &model, vec![device], has_kernel_vxlan, false);
            let bypass_note = |what| format!("; {what} the host's firewall and IPsec policies");
            let expected = format!("{io}{}", expected.map(bypass_note).unwrap_or_default());
            assert_eq!(setup.devices[0].io, Some(expected));
        }
    }
}
