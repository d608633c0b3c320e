//! The set of all ports (endpoints, uplinks, underlay): derives each port's spec from the model,
//! and adds, changes and removes ports for the switch.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::os::fd::OwnedFd;
use std::path::PathBuf;
use std::sync::Arc;

use base::descriptors::{FdIndex, FdList};
use base::host_listeners;
use config::overlay_mtu;
use dataplane::counters::PortCounters;
use dataplane::device::xdp::{self, MAX_MACS};
use dataplane::ids::{Mtu, PortId};
use dataplane::wire::protocol;
use dataplane::worker::WorkerError;
use ipnet::IpNet;
use model::device_location::DeviceLocation;
use model::{Endpoint, Model, Network, Underlay, Uplink};
use pipelines::tables::conntrack::snat::SNAT_PORTS;

use super::device::{self, Wanted};
use super::frame_match::{MacSet, Tunnels};
use super::port::{Owner, Port};
use super::port_spec::{Load, PortSpec};
use super::reserved::{PortReservations, PublishedPort, PublishedPorts, Reservation};
use super::{CountersByWorker, Plane, engine_device};

/// The ports that there are, by number.
#[derive(Default)]
pub struct Ports {
    pub(super) ports: BTreeMap<PortId, Port>,
    /// Devices without a port that could not be removed yet.
    orphans: Vec<DeviceLocation>,
    reserved: PortReservations,
    /// Whether the host leaves the ports to endpoints by which they are known outside; `None` while they need none.
    are_free: Option<bool>,
}

impl Ports {
    /// None yet, but sockets at published ports that the heddle before this one has had.
    pub(super) fn with_doors(sockets: Vec<(Reservation, OwnedFd)>) -> Self {
        let mut ports = Self::default();
        ports.reserved.inherit(sockets);
        ports
    }

    /// Every port, by number.
    pub fn iter(&self) -> impl Iterator<Item = (&PortId, &Port)> + Clone {
        self.ports.iter()
    }

    /// One endpoint's port.
    pub fn port(&self, port: PortId) -> Option<&Port> {
        self.ports.get(&port)
    }

    /// What one port has counted.
    pub(super) fn counters(&mut self, port: PortId) -> Option<&mut CountersByWorker> {
        self.ports.get_mut(&port).map(|port| &mut port.counters)
    }

    /// Serves an endpoint: opens its device and puts a queue of it on every worker. The carrier
    /// stays off until [`Ports::raise`]. A container that is not there yet is waited for.
    ///
    /// # Errors
    ///
    /// [`WorkerError`] when a worker is gone; a device that can't be had is noted in the port.
    pub fn attach(
        &mut self,
        plane: &Plane,
        instance: &str,
        endpoint: &Arc<Endpoint>,
        network: &Network,
    ) -> Result<(), WorkerError> {
        let wish = endpoint_spec(instance, endpoint, network);
        let adopted = wish.site();
        self.orphans.retain(|orphan| Some(orphan) != adopted.as_ref());
        self.add(plane, Owner::Endpoint(Arc::clone(endpoint)), wish)
    }

    /// Plugs networks into a device: opens it and puts a queue of it on every worker. One that is
    /// not there yet is waited for.
    ///
    /// # Errors
    ///
    /// [`WorkerError`] when a worker is gone; a device that can't be had is noted in the port.
    pub fn plug(
        &mut self,
        plane: &Plane,
        uplink: &Arc<Uplink>,
        model: &Model,
    ) -> Result<(), WorkerError> {
        self.add(plane, Owner::Uplink(Arc::clone(uplink)), parent(uplink, model))
    }

    /// Opens the way to other hosts. A device that is not there yet is waited for.
    ///
    /// # Errors
    ///
    /// [`WorkerError`] when a worker is gone; what can't be had is noted in the port.
    pub fn lay(
        &mut self,
        plane: &Plane,
        underlay: &Arc<Underlay>,
        model: &Model,
    ) -> Result<(), WorkerError> {
        let wish = self.reserve(underlay_spec(underlay, model), model);
        self.add(plane, Owner::Underlay(Arc::clone(underlay)), wish)
    }

    /// Changes the way to other hosts, or which networks use it: without a pause, unless it is to
    /// be another one.
    ///
    /// # Errors
    ///
    /// [`WorkerError`] when a worker is gone.
    pub fn relay(
        &mut self,
        plane: &Plane,
        underlay: &Arc<Underlay>,
        model: &Model,
    ) -> Result<(), WorkerError> {
        let wish = self.reserve(underlay_spec(underlay, model), model);
        self.alter(plane, Owner::Underlay(Arc::clone(underlay)), wish)
    }

    /// The same with the ports that are to be had: programs of the host keep theirs.
    fn reserve(&mut self, mut wish: PortSpec, model: &Model) -> PortSpec {
        if let PortSpec::Underlay { tunnels, .. } = &mut wish {
            let are_free = || self.are_free.unwrap_or_else(are_free);
            self.are_free = model.masquerades().then(are_free);
            tunnels.masquerades = self.are_free == Some(true);
            let addresses = [tunnels.address].into_iter().chain(tunnels.other).collect();
            tunnels.published =
                self.reserved.hold(PublishedPorts { addresses, ports: published(model) });
        }
        wish
    }

    /// Lets programs of the host in at published ports. The workers' tables have to name the services by now, or who
    /// gets in finds nobody.
    pub fn open(&mut self) {
        // Until AF_XDP takes what comes from outside, that would get in here as well.
        if !self.ports.values().any(Port::waits_for_xdp) {
            self.reserved.open();
        }
    }

    /// The program of the host that has a port of this protocol that is published, and keeps it.
    pub fn program_at(&self, protocol: u8, port: u16) -> Option<&str> {
        self.reserved.owner((transport(protocol), port))
    }

    fn add(&mut self, plane: &Plane, owner: Owner, wish: PortSpec) -> Result<(), WorkerError> {
        let id = owner.id();
        let mut port = Port::new(plane, owner, wish);
        port.serve(plane)?;
        self.ports.insert(id, port);
        Ok(())
    }

    /// Changes an uplink, or what is behind it; without a pause, unless it is to be driven
    /// otherwise.
    ///
    /// # Errors
    ///
    /// [`WorkerError`] when a worker is gone.
    pub fn replug(
        &mut self,
        plane: &Plane,
        uplink: &Arc<Uplink>,
        model: &Model,
    ) -> Result<(), WorkerError> {
        self.alter(plane, Owner::Uplink(Arc::clone(uplink)), parent(uplink, model))
    }

    fn alter(&mut self, plane: &Plane, owner: Owner, wish: PortSpec) -> Result<(), WorkerError> {
        let Some(port) = self.ports.get_mut(&owner.id()) else { return Ok(()) };
        port.owner = owner;
        port.restrain(plane)?;
        port.change(plane, wish)
    }

    /// Tells endpoints' devices that they are served. All that were adopted must let packets
    /// through before the first asks for its neighbours again, so that these can answer.
    pub fn raise(&self, plane: &Plane, ports: &[PortId]) {
        let ports = || ports.iter().filter_map(|port| self.ports.get(port));
        ports().for_each(|port| port.raise(plane));
        ports().for_each(|port| port.resume(device::wait_until_running));
        ports().for_each(|port| port.resume(device::forget_neighbors));
    }

    /// Changes an endpoint that keeps its port and device.
    ///
    /// # Errors
    ///
    /// [`WorkerError`] when a worker is gone.
    pub fn change(
        &mut self,
        plane: &Plane,
        instance: &str,
        endpoint: &Arc<Endpoint>,
        network: &Network,
    ) -> Result<(), WorkerError> {
        let wish = endpoint_spec(instance, endpoint, network);
        self.alter(plane, Owner::Endpoint(Arc::clone(endpoint)), wish)
    }

    /// Stops serving an endpoint and removes its device, now or as soon as that can be done. One
    /// that heddle has not made stays. Nothing may refer to the port any more.
    ///
    /// # Errors
    ///
    /// [`WorkerError`] when a worker is gone.
    pub fn detach(&mut self, plane: &Plane, port: PortId) -> Result<(), WorkerError> {
        let Some(mut port) = self.ports.remove(&port) else { return Ok(()) };
        if matches!(port.owner, Owner::Underlay(_)) {
            self.reserved = PortReservations::default();
        }
        port.retire(plane)?;
        port.release(plane, "the port was removed");
        if let PortSpec::Handover(taken_to, wanted, _) = &port.wish
            && let Err(error) = engine_device::clear(taken_to.as_deref(), &wanted.alias)
        {
            tracing::warn!(port = port.name(), %error, "cannot remove the device");
        }
        if let Some(site) = port.wish.site() {
            self.clear(site);
        }
        Ok(())
    }

    /// Removes a device that has no port, now or as soon as that can be done.
    pub fn clear(&mut self, site: DeviceLocation) {
        if let Err(error) = super::device::remove_at(&site) {
            let (netns, name) = (site.netns.display(), &site.name);
            tracing::warn!(%netns, name, %error, "cannot remove the device");
            self.orphans.push(site);
        }
    }

    /// Whether a device without a port is still to be removed.
    pub fn is_orphan(&self, site: &DeviceLocation) -> bool {
        self.orphans.contains(site)
    }

    /// Takes up what the heddle before this one had for itself, now that it has ended.
    ///
    /// # Errors
    ///
    /// [`WorkerError`] when a worker is gone.
    pub fn settle_in(&mut self, plane: &mut Plane) -> Result<(), WorkerError> {
        let Some(heritage) = plane.settle_in()? else { return Ok(()) };
        self.reserved.settle_in();
        self.ports.values_mut().try_for_each(|port| port.settle_in(plane, &heritage))
    }

    /// Copies of the sockets at published ports, for a successor.
    pub(super) fn doors(&self, files: &mut FdList) -> io::Result<Vec<(Reservation, FdIndex)>> {
        let copies = self.reserved.copies();
        copies.map(|copy| copy.map(|(door, socket)| (door, files.add(socket)))).collect()
    }

    /// Records a peer whose route AF_XDP on the underlay cannot follow, with the reason, or that there is none.
    pub(crate) fn set_detour(&mut self, underlay: PortId, detour: Option<String>) {
        if let Some(port) = self.ports.get_mut(&underlay) {
            port.set_detour(detour);
        }
    }

    /// Has the underlay be driven as published ports need it now, once it is known by which frames packets leave. Answers
    /// whether that was to be done.
    ///
    /// # Errors
    ///
    /// [`WorkerError`] when a worker is gone.
    pub fn take_in_published(
        &mut self,
        plane: &Plane,
        underlay: PortId,
    ) -> Result<bool, WorkerError> {
        let port = self.ports.get_mut(&underlay).filter(|port| port.is_behind());
        let Some(port) = port else { return Ok(false) };
        port.take_in_published(plane)?;
        port.take_in_esp(plane)?;
        Ok(true)
    }

    /// Looks after containers and devices that came, went, or were replaced by others of the same
    /// name. Answers whether anything was heard of the host's own devices.
    ///
    /// # Errors
    ///
    /// [`WorkerError`] when a worker is gone.
    pub fn look_after(&mut self, plane: &Plane) -> Result<bool, WorkerError> {
        self.orphans.retain(|site| super::device::remove_at(site).is_err());
        if let Some(published) = self.reserved.retry() {
            for port in self.ports.values_mut() {
                if let PortSpec::Underlay { tunnels, .. } = &port.wish {
                    let tunnels = Tunnels { published: published.clone(), ..tunnels.clone() };
                    let wish = port.wish.clone().with(tunnels);
                    port.change(plane, wish)?;
                }
            }
        }
        let heard = plane.backstage().listen();
        self.ports.values_mut().try_for_each(|port| port.look_after(plane, &heard))?;
        Ok(!heard.host.is_empty())
    }
}

/// Whether the host needs none of the ports by which endpoints are known outside.
fn are_free() -> bool {
    let taken = host_listeners::port_conflict(SNAT_PORTS);
    if let Some(reason) = &taken {
        tracing::warn!(reason, "direct SNAT to the underlay address is disabled");
    }
    taken.is_none()
}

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
fn endpoint_spec(instance: &str, endpoint: &Endpoint, network: &Network) -> PortSpec {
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

fn parent(uplink: &Uplink, model: &Model) -> PortSpec {
    let (name, stations) = (uplink.device.clone(), stations(&uplink.device, model));
    PortSpec::Parent { name, io: uplink.io, stations, mtu: uplink.mtu }
}

/// The port spec of the underlay.
fn underlay_spec(underlay: &Underlay, model: &Model) -> PortSpec {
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
            masquerades: false,
        },
        load,
    }
}

/// The ports by which services are reached from outside: some only where one of their backends is. With heddle's own
/// addresses where the way out begins, by which programs of the host get there: those of IP versions that this host has
/// an address of, and the service's network a subnet.
fn published(model: &Model) -> BTreeMap<PublishedPort, Vec<IpAddr>> {
    let subnets = |network: &str| model.networks.get(network).map_or(&[][..], |n| &n.spec.subnets);
    let doors = |service: &Arc<model::Service>| {
        let is_here = service.has_backend_here(model);
        let serves = |own: &IpAddr| {
            let mut there = subnets(&service.spec.network).iter();
            let mut here = model.underlay.iter().flat_map(|underlay| underlay.addresses());
            there.any(|subnet| subnet.is_v4() == own.is_ipv4())
                && here.any(|address| address.is_ipv4() == own.is_ipv4())
        };
        let own = subnets(config::OUTSIDE).iter().filter_map(|subnet| subnet.gateway);
        let ways: Vec<IpAddr> = own.filter(serves).collect();
        let ports = service.ports.iter();
        let doors = ports.filter_map(move |port| {
            let published = port.published.filter(|published| is_here || !published.is_local)?;
            Some(((transport(port.protocol), published.port?), ways.clone()))
        });
        doors.collect::<Vec<_>>()
    };
    model.services.values().flat_map(doors).collect()
}

fn transport(protocol: u8) -> xdp::Transport {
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

/// Sums one counter over all workers.
pub fn sum(counters: &[Arc<PortCounters>], of: impl Fn(&PortCounters) -> u64) -> u64 {
    counters.iter().map(|counters| of(counters)).sum()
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
