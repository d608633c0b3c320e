//! Derives the [`PortSpec`] of each endpoint, uplink and underlay from the model.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;

use config::{Io, overlay_mtu};
use dataplane::ids::Mtu;
use dataplane::wire::protocol;
use ipnet::IpNet;
use model::device_location::DeviceLocation;
use model::objects::{Endpoint, Model, Network};
use model::{Underlay, Uplink};
use netdev::xdp::{self, MAX_MACS};

use super::device::{DeviceConfig, Management};
use super::engine_device::EngineDevice;
use super::frame_match::{MacSet, Tunnels};
use super::guest_device::{Accounts, GuestDevice, HOST_NETNS, Opener};
use super::host_device::{HostDevice, RequiredMtu};
use super::port_spec::PortSpec;
use super::reserved::PublishedPort;
use super::tap::TapDevice;
use super::veth::VethDevice;
use super::vhost_user::VhostUserDevice;

/// The location of an endpoint's device, if heddle creates it inside a container or for the host.
pub(crate) fn container_device(instance: &str, endpoint: &Endpoint) -> Option<DeviceLocation> {
    use config::PortDevice::{Host, Tap, Veth};
    let (netns, name) = match &endpoint.spec.device {
        Tap { netns, name } | Veth { netns, name, .. } => (netns_path(netns), name),
        Host { name, .. } => (HOST_NETNS.into(), name),
        _ => return None,
    };
    Some(DeviceLocation { netns, name: name.clone(), alias: device_alias(instance, endpoint) })
}

/// The location of an endpoint's device, if heddle creates it for a container or a guest.
pub fn locate_device(instance: &str, model: &Model, endpoint: &Endpoint) -> Option<DeviceLocation> {
    let Some(guest) = model.guest(&endpoint.spec.name) else {
        return container_device(instance, endpoint);
    };
    let name = guest.config.device.name()?.to_owned();
    let alias = device_alias(instance, endpoint);
    Some(DeviceLocation { netns: HOST_NETNS.into(), name, alias })
}

/// The device of any endpoint of `model`; `None` if its network is missing.
pub(super) fn spec_in(instance: &str, model: &Model, endpoint: &Endpoint) -> Option<PortSpec> {
    let network = model.networks.get(&endpoint.spec.network)?;
    let Some(guest) = model.guest(&endpoint.spec.name).map(|guest| &guest.config) else {
        let mut spec = endpoint_spec(instance, endpoint, network);
        if let PortSpec::Tap(TapDevice { config, .. }) | PortSpec::Veth(VethDevice { config, .. }) =
            &mut spec
        {
            config.management = match network.spec.manage_devices {
                _ if endpoint.spec.is_host() => Management::Host,
                false if !endpoint.is_host_port() => Management::AddressesOnly,
                _ => Management::Full,
            };
        }
        if let PortSpec::Host(HostDevice::Existing { is_lan, prefers_offload, .. }) = &mut spec {
            *is_lan = endpoint.spec.lan;
            *prefers_offload = *is_lan && has_offloaded_endpoint(model, network);
        }
        return Some(spec);
    };
    if let Some(vhost_user) = guest.device.vhost_user() {
        return Some(PortSpec::VhostUser(VhostUserDevice {
            role: vhost_user.role,
            path: vhost_user.socket.clone(),
            accounts: Accounts { user: guest.user.clone(), group: guest.group.clone() },
            queues: guest.queues,
        }));
    }
    let (mac, addresses, gateways, source_routes) = Default::default();
    let config = device_config(instance, guest.tap(), endpoint, network);
    Some(PortSpec::Guest(GuestDevice {
        config: DeviceConfig { mac, addresses, gateways, source_routes, ..config },
        opener: Opener {
            user: guest.user.clone(),
            group: guest.group.clone(),
            is_multi_queue: guest.queues > 1,
        },
    }))
}

/// The device of an endpoint that is no guest's.
pub(super) fn endpoint_spec(instance: &str, endpoint: &Endpoint, network: &Network) -> PortSpec {
    let config_for = |name: &str| device_config(instance, name, endpoint, network);
    match &endpoint.spec.device {
        config::PortDevice::Tap { netns, name } => {
            PortSpec::Tap(TapDevice { netns: netns_path(netns), config: config_for(name) })
        }
        config::PortDevice::Host { name, .. } => {
            let mut config = DeviceConfig { source_routes: Vec::new(), ..config_for(name) };
            // heddle's gateway leads back to the host, and an overlay needs the host's own routes.
            config.gateways.retain(|next_hop| {
                network.spec.reservation(*next_hop).is_some() && network.spec.overlay.is_none()
            });
            PortSpec::Tap(TapDevice { netns: HOST_NETNS.into(), config })
        }
        config::PortDevice::Veth { netns, name, io } => PortSpec::Veth(VethDevice {
            netns: netns_path(netns),
            config: config_for(name),
            io: *io,
        }),
        config::PortDevice::Existing { netns, name, io } => {
            let netns = netns.as_ref().map(netns_path);
            let name = name.clone();
            let mtu = network.spec.mtu;
            let (is_lan, prefers_offload) = Default::default();
            PortSpec::Host(HostDevice::Existing {
                netns,
                name,
                io: *io,
                mtu,
                is_lan,
                prefers_offload,
            })
        }
        config::PortDevice::Handover { name, netns, io } => {
            // The container engine configures addresses and routes; `reply_routes` adds the source
            // routes afterwards.
            let (addresses, gateways, source_routes) = Default::default();
            let config = DeviceConfig { addresses, gateways, source_routes, ..config_for(name) };
            let target_netns = netns.as_ref().map(netns_path);
            PortSpec::Engine(EngineDevice { target_netns, config, veth_io: *io })
        }
        // `Memory` and `Pcap`.
        _ => PortSpec::Memory,
    }
}

pub(super) fn parent_spec(uplink: &Uplink, model: &Model) -> PortSpec {
    let name = uplink.device.clone();
    let macs = parent_macs(&uplink.device, model);
    let uses_parent = |network: &&Arc<Network>| {
        network.spec.parent.as_ref().is_some_and(|parent| parent.device == name)
    };
    let network = model.networks.values().find(uses_parent);
    // The routes to a listed VIP need the filters that an offloaded endpoint's have.
    let prefers_offload =
        network.is_some_and(|it| has_offloaded_endpoint(model, it) || model.is_listed(it));
    PortSpec::Host(HostDevice::Parent {
        name,
        io: uplink.io,
        macs,
        mtu: uplink.mtu,
        prefers_offload,
    })
}

/// Whether a network, or another one on its parent, has an endpoint that [`can_offload`].
fn has_offloaded_endpoint(model: &Model, network: &Network) -> bool {
    let is_linked = |endpoint: &&Arc<Endpoint>| {
        model.networks.get(&endpoint.spec.network).is_some_and(|other| share_frames(network, other))
    };
    model.members().filter(|endpoint| can_offload(model, endpoint)).any(|it| is_linked(&it))
}

/// Whether the ports of two networks can exchange frames: they are the same, or share a parent.
pub(crate) fn share_frames(network: &Network, other: &Network) -> bool {
    let parents = network.spec.parent.as_ref().zip(other.spec.parent.as_ref());
    network.spec.name == other.spec.name || parents.is_some_and(|(a, b)| a.device == b.device)
}

/// Whether heddle creates a device with a tc program for an endpoint: a guest's TAP, the host's, or
/// a veth with packet sockets.
pub(crate) fn can_offload(model: &Model, endpoint: &Endpoint) -> bool {
    use config::PortDevice::{Handover, Veth};
    matches!(endpoint.spec.device, Veth { io, .. } | Handover { io: Some(io), .. } if io != Io::AfXdp)
        || endpoint.spec.is_host()
        || model
            .guest(&endpoint.spec.name)
            .is_some_and(|guest| guest.config.device.vhost_user().is_none())
}

/// `xdp_ports` are the published ports that XDP redirects for direct server return.
pub(super) fn underlay_spec(
    underlay: &Underlay,
    model: &Model,
    xdp_ports: &BTreeSet<PublishedPort>,
) -> PortSpec {
    let overlays = || model.networks.values().filter(|network| network.vni.is_some());
    let vnis = overlays().filter_map(|network| network.vni).collect();
    let address = underlay.address;
    let other_address = underlay.other;
    let port = underlay.spec.vxlan_port;
    let has_esp = overlays().any(|network| network.spec.is_encrypted());
    let inner_mtu = |mtu| overlay_mtu(mtu, address.is_ipv6(), false);
    let unfragmented = || overlays().filter(|network| !network.spec.fragment);
    let fragments = unfragmented().count() < overlays().count();
    let mtu = unfragmented().map(|network| network.spec.mtu).max();
    let names_with_mtu =
        |mtu| unfragmented().filter(move |n| n.spec.mtu == mtu).map(|n| &*n.spec.name);
    let required_mtu = mtu.and_then(|mtu| {
        let overhead = u16::MAX - inner_mtu(Mtu::new(u16::MAX)?)?.bytes();
        let outer_mtu = Mtu::new(mtu.bytes().saturating_add(overhead))?;
        let networks = names_with_mtu(mtu).collect::<Vec<_>>().join(" ");
        Some(RequiredMtu { mtu: outer_mtu, networks })
    });
    let dsr_ports =
        xdp_ports.iter().map(|&(protocol, port)| (xdp_transport(protocol), port)).collect();
    let direct_return = underlay.spec.direct_return;
    PortSpec::Host(HostDevice::Underlay {
        name: underlay.spec.device.clone(),
        io: underlay.spec.io,
        tunnels: Tunnels {
            address,
            other_address,
            port,
            has_esp,
            vnis,
            published: dsr_ports,
            direct_return,
            fragments,
            answers_any_address: model.answers_any_address,
        },
        required_mtu,
    })
}

fn xdp_transport(protocol: u8) -> xdp::Transport {
    if protocol == protocol::TCP { xdp::Transport::Tcp } else { xdp::Transport::Udp }
}

/// The MAC addresses of the networks on a parent device. `None` if they allow any address, or have
/// more than an XDP program can match.
fn parent_macs(device: &str, model: &Model) -> MacSet {
    let mut macs = BTreeSet::new();
    let is_on_device = |network: &&Arc<Network>| {
        network.spec.parent.as_ref().is_some_and(|parent| parent.device == device)
    };
    for network in model.networks.values().filter(is_on_device) {
        if model.learns_macs(network) {
            return None;
        }
        macs.insert(network.gateway_mac);
        macs.extend(model.endpoints_of(&network.spec.name).map(|endpoint| endpoint.mac));
    }
    (macs.len() <= MAX_MACS).then_some(macs)
}

/// Pairs each address of an endpoint with the gateway for its replies to external clients, if the
/// network has published ports.
pub(super) fn source_routes(endpoint: &Endpoint, network: &Network) -> Vec<(IpAddr, IpAddr)> {
    let addresses = endpoint.addresses.iter().map(IpNet::addr).filter(|_| network.publishes);
    let with_gateway = |address: IpAddr| Some((address, network.spec.subnet_of(address)?.gateway?));
    addresses.filter_map(with_gateway).collect()
}

/// The alias by which heddle recognises an endpoint's device after a restart.
pub(super) fn device_alias(instance: &str, endpoint: &Endpoint) -> String {
    format!("{instance}{}", endpoint.spec.name)
}

fn device_config(
    instance: &str,
    name: &str,
    endpoint: &Endpoint,
    network: &Network,
) -> DeviceConfig {
    let is_reachable =
        |next_hop: &IpAddr| endpoint.addresses.iter().any(|address| address.contains(next_hop));
    let mut next_hops = network.spec.next_hops().filter(is_reachable);
    let first_hop = next_hops.next();
    let other_family =
        first_hop.and_then(|first| next_hops.find(|ip| ip.is_ipv4() != first.is_ipv4()));
    DeviceConfig {
        name: name.to_owned(),
        alias: device_alias(instance, endpoint),
        instance: instance.to_owned(),
        mac: endpoint.mac,
        mtu: network.spec.mtu,
        addresses: endpoint.addresses.clone(),
        gateways: first_hop.into_iter().chain(other_family).collect(),
        source_routes: source_routes(endpoint, network),
        management: Management::Full,
    }
}

pub(crate) fn netns_path(netns: &config::Netns) -> PathBuf {
    match netns {
        config::Netns::Name(name) => PathBuf::from(name),
        config::Netns::Path(path) => path.clone(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::compile::tests::inventory_of;

    const LAN: &str = "[[network]]\nname = \"lan\"\ndriver = \"vlan\"\nparent = \"eth1\"\nvlan = 10\n\
                       subnets = [\"10.0.9.0/24\"]\n";
    const PORT_TOML: &str = "[[port]]\nnetwork = \"lan\"\nname = \"a\"\nkind = \"memory\"\n\
                        mac = \"02:00:00:00:00:67\"\n";
    const TRUNK: &str =
        "[[network]]\nname = \"all\"\ndriver = \"vlan\"\nparent = \"eth1\"\ntrunk = [10]\n";

    fn macs_of(text: &str) -> MacSet {
        parent_macs("eth1", inventory_of(text).objects())
    }

    #[test]
    fn xdp_filters_a_parent_by_mac_only_without_mac_learning() {
        let macs =
            macs_of(&format!("{LAN}{PORT_TOML}")).expect("anti-spoofing fixes the MAC addresses");
        assert!(macs.contains(&"02:00:00:00:00:67".parse().unwrap()));
        assert_eq!(macs.len(), 2, "gateway and endpoint MAC addresses");
        assert_eq!(macs_of(&format!("{LAN}anti_spoof = false\n{PORT_TOML}")), None);
        assert_eq!(macs_of(&format!("{LAN}{PORT_TOML}{TRUNK}")), None);
    }

    #[test]
    fn parent_matches_any_mac_above_the_xdp_rule_limit() {
        let lan = LAN.replace("10.0.9.0/24", "10.0.0.0/16");
        let port_toml = |number: usize| {
            format!("[[port]]\nnetwork = \"lan\"\nname = \"p{number}\"\nkind = \"memory\"\n")
        };
        let lan_with = |ports: usize| lan.clone() + &(0..ports).map(port_toml).collect::<String>();
        let mac_count = macs_of(&lan_with(MAX_MACS - 1)).map(|macs| macs.len());
        assert_eq!(mac_count, Some(MAX_MACS), "including the gateway's MAC address");
        assert_eq!(macs_of(&lan_with(MAX_MACS)), None);
    }
}
