//! Derives the [`PortSpec`] of each endpoint, uplink and underlay from the model.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;

use config::{Io, overlay_mtu};
use dataplane::device::xdp::{self, MAX_MACS};
use dataplane::ids::Mtu;
use dataplane::wire::protocol;
use ipnet::IpNet;
use model::device_location::DeviceLocation;
use model::{Endpoint, Model, Network, Underlay, Uplink};

use super::device::Wanted;
use super::frame_match::{MacSet, Tunnels};
use super::port_spec::{Load, PortSpec};

/// Where the device of an endpoint is to be, if heddle makes one for it.
pub fn site(instance: &str, endpoint: &Endpoint) -> Option<DeviceLocation> {
    let (config::Device::Tap { netns, name } | config::Device::Veth { netns, name, .. }) =
        &endpoint.spec.device
    else {
        return None;
    };
    let alias = alias(instance, endpoint);
    Some(DeviceLocation { netns: path(netns), name: name.clone(), alias })
}

/// The port spec of an endpoint.
pub(super) fn endpoint_spec(instance: &str, endpoint: &Endpoint, network: &Network) -> PortSpec {
    let wanted = |name: &str| wanted(instance, name, endpoint, network);
    let made = site(instance, endpoint).map(|site| (site.netns, wanted(&site.name)));
    match (&endpoint.spec.device, made) {
        (config::Device::Veth { io, .. }, Some((netns, wanted))) => {
            PortSpec::Veth(netns, wanted, *io)
        }
        (_, Some((netns, wanted))) => PortSpec::Tap(netns, wanted),
        (config::Device::Existing { netns, name, io }, None) => {
            let (netns, name, mtu) = (netns.as_ref().map(path), name.clone(), network.spec.mtu);
            PortSpec::Existing { netns, name, io: *io, mtu }
        }
        (config::Device::Handover { name, netns, io }, None) => {
            // The engine says the rest.
            let (addresses, gateways, answering) = Default::default();
            let wanted = Wanted { addresses, gateways, answering, ..wanted(name) };
            PortSpec::Handover(netns.as_ref().map(path), wanted, *io)
        }
        (_, None) => PortSpec::Memory,
    }
}

pub(super) fn parent(uplink: &Uplink, model: &Model) -> PortSpec {
    let (name, stations) = (uplink.device.clone(), stations(&uplink.device, model));
    let is_on_it = |network: &&Arc<Network>| {
        network.spec.parent.as_ref().is_some_and(|parent| parent.device == name)
    };
    let has_veths = (model.networks.values().filter(is_on_it))
        .any(|network| model.endpoints_of(&network.spec.name).any(|own| can_offload(own)));
    PortSpec::Parent { name, io: uplink.io, stations, mtu: uplink.mtu, has_veths }
}

/// Whether an endpoint has a veth with packet sockets, the one kind of device that has a tc program.
pub(crate) fn can_offload(endpoint: &Endpoint) -> bool {
    use config::Device::{Handover, Veth};
    matches!(endpoint.spec.device, Veth { io, .. } | Handover { io: Some(io), .. } if io != Io::AfXdp)
}

/// The port spec of the underlay.
pub(super) fn underlay_spec(underlay: &Underlay, model: &Model) -> PortSpec {
    let overlays = || model.networks.values().filter(|network| network.vni.is_some());
    let vnis = overlays().filter_map(|network| network.vni).collect();
    let (address, other, port) = (underlay.address, underlay.other, underlay.spec.vxlan_port);
    let sealed = overlays().any(|network| network.spec.is_encrypted());
    let carried = |mtu| overlay_mtu(mtu, address.is_ipv6(), false);
    let mtu = overlays().map(|network| network.spec.mtu).max();
    let wide = |mtu| overlays().filter(move |n| n.spec.mtu == mtu).map(|n| &*n.spec.name);
    let load = mtu.and_then(|mtu| {
        let overhead = u16::MAX - carried(Mtu::new(u16::MAX)?)?.bytes();
        let outer = Mtu::new(mtu.bytes().saturating_add(overhead))?;
        Some(Load { mtu: outer, networks: wide(mtu).collect::<Vec<_>>().join(" ") })
    });
    PortSpec::Underlay {
        name: underlay.spec.device.clone(),
        io: underlay.spec.io,
        // Those that are to be had follow: see `Ports::reserve`.
        tunnels: Tunnels {
            address,
            other,
            port,
            sealed,
            vnis,
            published: BTreeSet::new(),
            direct_return: underlay.spec.direct_return,
        },
        load,
    }
}

pub(super) fn transport(protocol: u8) -> xdp::Transport {
    if protocol == protocol::TCP { xdp::Transport::Tcp } else { xdp::Transport::Udp }
}

/// The stations of the networks that are plugged into a device. Where addresses are learned, any may
/// come up; more than an XDP program has room for are as good as any.
fn stations(device: &str, model: &Model) -> MacSet {
    let mut stations = BTreeSet::new();
    for network in model.networks.values() {
        let Some(parent) = network.spec.parent.as_ref().filter(|p| p.device == device) else {
            continue;
        };
        if parent.is_trunk() || !network.spec.anti_spoof {
            return None;
        }
        stations.insert(network.gateway_mac);
        stations.extend(model.endpoints_of(&network.spec.name).map(|endpoint| endpoint.mac));
    }
    (stations.len() <= MAX_MACS).then_some(stations)
}

/// An endpoint's addresses with the gateways that its answers to clients outside go to.
fn answering(endpoint: &Endpoint, network: &Network) -> Vec<(IpAddr, IpAddr)> {
    let addresses = endpoint.addresses.iter().map(IpNet::addr);
    let gateway = |own: IpAddr| Some((own, network.spec.subnet_of(own)?.gateway?));
    addresses.filter_map(gateway).collect()
}

/// By which the device of an endpoint is known again.
fn alias(instance: &str, endpoint: &Endpoint) -> String {
    format!("{instance}{}", endpoint.spec.name)
}

fn wanted(instance: &str, name: &str, endpoint: &Endpoint, network: &Network) -> Wanted {
    let reachable =
        |next_hop: &IpAddr| endpoint.addresses.iter().any(|address| address.contains(next_hop));
    Wanted {
        name: name.to_owned(),
        alias: alias(instance, endpoint),
        instance: instance.to_owned(),
        mac: endpoint.mac,
        mtu: network.spec.mtu,
        addresses: endpoint.addresses.clone(),
        gateways: first_of_each_family(network.spec.next_hops().filter(reachable)),
        answering: if network.publishes { answering(endpoint, network) } else { Vec::new() },
    }
}

fn path(netns: &config::Netns) -> PathBuf {
    match netns {
        config::Netns::Name(name) => PathBuf::from(name),
        config::Netns::Path(path) => path.clone(),
    }
}

fn first_of_each_family(gateways: impl Iterator<Item = IpAddr>) -> Vec<IpAddr> {
    let mut first = Vec::new();
    for gateway in gateways {
        if !first.iter().any(|other: &IpAddr| other.is_ipv4() == gateway.is_ipv4()) {
            first.push(gateway);
        }
    }
    first
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use config::Config;
    use model::ipam::Ipam;
    use model::{Desired, Inventory};

    use super::*;

    const LAN: &str = "[[network]]\nname = \"lan\"\ndriver = \"vlan\"\nparent = \"eth1\"\nvlan = 10\n\
                       subnets = [\"10.0.9.0/24\"]\n";
    const PORT: &str = "[[port]]\nnetwork = \"lan\"\nname = \"a\"\nkind = \"memory\"\n\
                        mac = \"02:00:00:00:00:67\"\n";
    const TRUNK: &str =
        "[[network]]\nname = \"all\"\ndriver = \"vlan\"\nparent = \"eth1\"\ntrunk = [10]\n";

    fn stations_of(text: &str) -> MacSet {
        let (desired, _) = Desired::new(&Config::parse(text, "test").unwrap(), &[]);
        let plan = Inventory::new(Ipam::default()).plan(&desired, Duration::ZERO).unwrap();
        stations("eth1", plan.next.model())
    }

    #[test]
    fn stations_are_known_only_where_none_is_learned() {
        let known = stations_of(&format!("{LAN}{PORT}")).expect("they are known");
        assert!(known.contains(&"02:00:00:00:00:67".parse().unwrap()));
        assert_eq!(known.len(), 2, "the gateway's and the endpoint's");
        assert_eq!(stations_of(&format!("{LAN}anti_spoof = false\n{PORT}")), None);
        assert_eq!(stations_of(&format!("{LAN}{PORT}{TRUNK}")), None);
    }

    #[test]
    fn stations_are_any_when_there_is_no_room_for_all() {
        let lan = LAN.replace("10.0.9.0/24", "10.0.0.0/16");
        let port = |number: usize| {
            format!("[[port]]\nnetwork = \"lan\"\nname = \"p{number}\"\nkind = \"memory\"\n")
        };
        let lan_with = |ports: usize| lan.clone() + &(0..ports).map(port).collect::<String>();
        let most = stations_of(&lan_with(MAX_MACS - 1)).map(|stations| stations.len());
        assert_eq!(most, Some(MAX_MACS), "with the gateway's");
        assert_eq!(stations_of(&lan_with(MAX_MACS)), None);
    }
}
