//! Veth pairs: the far end is named and addressed in the container, and the near end is served by
//! sockets in heddle's private namespace.
//!
//! In the private namespace nothing answers for the near end or filters it. The near end is named
//! after a hash of its alias. The alias is set last, so a device without one is left over from an
//! interrupted start. The far end goes up once it is served.
//!
//! A new pair has one queue, or one per worker for AF_XDP. An existing pair is adopted with any
//! number.

use std::cell::RefMut;
use std::hash::{BuildHasher, RandomState};
use std::path::PathBuf;

use base::hash::fnv1a;
use config::Io;
use dataplane::ids::Mtu;
use dataplane::port::uso;
use model::device_location::DeviceLocation;
use netdev::ethtool;
use netdev::netlink::{Link, Netlink};
use netdev::netns::{Identity, Netns, identity_of};

use super::device::{
    self, DeviceConfig, DeviceError, configure_link, find_link, find_old_link, open_netlink,
};
use super::frame_match::FrameMatch;
use super::io_backend::{IoBackend, IoBackendError};
use super::offload;
use super::port::{Device, PortQueues};
use super::port_error::PortError;
use super::port_spec::DeviceKind;
use super::private_netns::PortResources;
use crate::drift::Expected;
use crate::stable_text::StableText;

/// A veth whose far end heddle configures in a container.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct VethDevice {
    pub netns: PathBuf,
    pub config: DeviceConfig,
    /// The I/O mode of heddle's end of the veth.
    pub io: Io,
}

impl DeviceKind for VethDevice {
    fn open(&self, queues: PortQueues<'_>) -> Result<Device, PortError> {
        let netns = Netns::open(&self.netns)?;
        let identity = netns.identity()?;
        let private = queues.private_netns()?;
        let mut netlink = open_netlink(&netns)?;
        let Opened { near, is_adopted } =
            open_pair(queues, &netns, &mut netlink, &self.config, self.io)?;
        if self.io == Io::AfXdp {
            disable_vlan_insertion(&netns, &self.config.name)?;
        }
        let backend = queues.open_backend(private, &near, FrameMatch::all(self.io))?;
        let result = private_netlink(queues.resources())
            .and_then(|mut private| set_up(&mut netlink, &mut private, &self.config, &near));
        if let Err(error) = result {
            return queues.abort_open(private, backend).and(Err(error.into()));
        }
        if !is_adopted && matches!(backend, IoBackend::Packet(_)) {
            offload::prepare_veth(queues.resources(), &near);
        }
        Ok(Device::Socket { link: near, netns: identity, drive: backend, adopted: is_adopted })
    }

    fn netns(&self) -> Option<Identity> {
        identity_of(&self.netns).ok()
    }

    fn queue_key(&self) -> Option<String> {
        let DeviceConfig { name, alias, .. } = &self.config;
        Some(format!("veth {} {name} {alias} {}", self.io.text(), self.netns.display()))
    }

    fn settings_key(&self) -> Option<String> {
        Some(format!("Veth({}, {}, {})", self.netns.text(), self.config.key(), self.io.text()))
    }

    fn reconfigure(&self, resources: &PortResources) -> Result<(), DeviceError> {
        set_near_mtu(resources, &self.config)?;
        device::reconfigure(&Netns::open(&self.netns)?, &self.config)
    }

    fn own_device(&self) -> Option<Expected<'_>> {
        Some(expected_heddle_end(&self.config))
    }

    fn frame_match(&self) -> Option<FrameMatch<'_>> {
        Some(FrameMatch::all(self.io))
    }

    fn location(&self) -> Option<DeviceLocation> {
        Some(self.config.location_in(&self.netns))
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Opened {
    /// The veth's end in heddle's private namespace.
    pub(super) near: Link,
    /// Whether a previous process created the pair.
    pub(super) is_adopted: bool,
}

const LINK_KIND: &str = "veth";

/// Bytes of a VLAN tag (IEEE 802.1Q-2018, 9.3).
const VLAN_TAG_BYTES: u16 = 4;

/// The transmit offloads that stay enabled at the container's end, because a packet socket's
/// virtio-net header can describe them. The container's kernel does all other work in software,
/// such as SCTP checksums and tunnel segmentation.
const ALLOWED_FEATURES: [&str; 13] = [
    "tx-checksum-ip-generic",
    "tx-checksum-ipv4",
    "tx-checksum-ipv6",
    "tx-generic-segmentation",
    "tx-nocache-copy",
    "tx-scatter-gather",
    "tx-scatter-gather-fraglist",
    "tx-tcp-ecn-segmentation",
    "tx-tcp-mangleid-segmentation",
    "tx-tcp-segmentation",
    "tx-tcp6-segmentation",
    "tx-vlan-hw-insert",
    "tx-vlan-stag-hw-insert",
];
/// A transmit feature that the container's end keeps only if the kernel's packet sockets support
/// it.
const UDP_SEGMENTATION: &str = "tx-udp-segmentation";

/// Adopts or creates the veth between `netns`, which `container` is connected to, and heddle's
/// `private` namespace. An error removes a new device.
///
/// The near end is up, since before Linux 6.13 sockets on a device that is down cannot share a
/// UMEM. A new far end has its addresses but stays down, so that the container sends nothing before
/// the sockets are open. Call [`set_up`] then.
fn open(
    netns: &Netns,
    container: &mut Netlink,
    private: &mut Netlink,
    config: &DeviceConfig,
    queues: u32,
) -> Result<Opened, DeviceError> {
    let name = heddle_end_name(config);
    if let Some(unfinished) = private.link(&name)?.filter(|near| near.alias.is_none()) {
        private.delete(unfinished.index)?;
    }
    let has_container_end = find_old_link(container, netns, config, LINK_KIND)?.is_some();
    let mut old_heddle_end =
        private.link(&name)?.filter(|near| near.alias.as_ref() == Some(&config.alias));
    if let Some(stale) = old_heddle_end.take_if(|_| !has_container_end) {
        // Deleting heddle's end of the stale veth also deletes the container's end.
        private.delete(stale.index)?;
    }
    let is_adopted = old_heddle_end.is_some();
    if !is_adopted {
        let index = heddle_end_index(private, config)?;
        private.add_veth_at(index, &name, &config.name, queues, Some(netns))?;
    }
    let heddle_end = find_link(private, &name)?;
    let mut configure_pair = || -> Result<(), DeviceError> {
        private.set_mtu(heddle_end.index, heddle_end_mtu(config.mtu))?;
        let container_end = find_link(container, &config.name)?;
        container.set_alias(container_end.index, &config.alias)?;
        configure_link(container, &container_end, config)?;
        restrict_features(netns, &config.name)?;
        private.set_up(heddle_end.index)?;
        Ok(private.set_alias(heddle_end.index, &config.alias)?)
    };
    let result = configure_pair();
    if result.is_err() && !is_adopted {
        // Report the first error, not that of the cleanup.
        let _ = private.delete(heddle_end.index);
    }
    result.map(|()| Opened { near: heddle_end, is_adopted })
}

/// Calls [`open`] with the queues that `io` needs, and enables BIG TCP on a new pair if configured.
pub(super) fn open_pair(
    queues: PortQueues<'_>,
    netns: &Netns,
    container: &mut Netlink,
    config: &DeviceConfig,
    io: Io,
) -> Result<Opened, PortError> {
    let queue_count = if io == Io::AfXdp { queues.worker_count() } else { 1 };
    let queue_count = u32::try_from(queue_count).unwrap_or(1);
    let mut private_socket = private_netlink(queues.resources())?;
    let pair = open(netns, container, &mut private_socket, config, queue_count)?;
    if queues.plane.has_big_tcp && !pair.is_adopted {
        enable_big_tcp(container, config);
    }
    Ok(pair)
}

/// Finds heddle's end of a veth that a previous process created, whichever namespace the
/// container's end is in.
pub(super) fn find_heddle_end(
    resources: &PortResources,
    config: &DeviceConfig,
) -> Result<Option<Link>, DeviceError> {
    let heddle_end = private_netlink(resources)?.link(&heddle_end_name(config))?;
    Ok(heddle_end.filter(|near| near.alias.as_ref() == Some(&config.alias)))
}

pub(super) fn expected_heddle_end(config: &DeviceConfig) -> Expected<'_> {
    Expected { name: heddle_end_name(config), ..config.identity() }
}

pub(super) fn set_near_mtu(
    resources: &PortResources,
    config: &DeviceConfig,
) -> Result<(), DeviceError> {
    let mut netlink = private_netlink(resources)?;
    let heddle_end = find_link(&mut netlink, &heddle_end_name(config))?;
    Ok(netlink.set_mtu(heddle_end.index, heddle_end_mtu(config.mtu))?)
}

fn private_netlink(resources: &PortResources) -> Result<RefMut<'_, Netlink>, DeviceError> {
    Ok(resources.netlink().map_err(IoBackendError::from)?)
}

/// Brings up the container's end of the veth and adds its routes. For a new pair, heddle's end is
/// set down here and raised later. The end that comes up last can transmit at once, while the other
/// must wait for the kernel's linkwatch. That other end should be the container's, because a
/// container can observe only its own end.
fn set_up(
    container: &mut Netlink,
    private: &mut Netlink,
    config: &DeviceConfig,
    near: &Link,
) -> Result<(), DeviceError> {
    let container_end = find_link(container, &config.name)?;
    if !container_end.up {
        private.set_down(near.index)?;
    }
    device::set_up(container, &container_end, config)
}

/// Makes the container's kernel write VLAN tags into the frame. An XDP program at heddle's end of
/// the veth does not see tags in the skb's metadata, so the frame would end up in the wrong VLAN.
pub(super) fn disable_vlan_insertion(netns: &Netns, name: &str) -> Result<(), DeviceError> {
    Ok(netns.run(|| ethtool::switch(name, &ethtool::TAG_INSERTION, false))??)
}

/// Disables the transmit offloads of the container's end of the veth that are not
/// [allowed](ALLOWED_FEATURES).
pub(super) fn restrict_features(netns: &Netns, name: &str) -> Result<(), DeviceError> {
    let has_uso = uso::is_supported();
    let is_allowed = |name: &str| {
        !name.starts_with("tx-")
            || ALLOWED_FEATURES.contains(&name)
            || name == UDP_SEGMENTATION && has_uso
    };
    let disable_unsupported = || {
        let features = ethtool::features(name)?;
        let enabled = features.iter().filter(|feature| feature.active && feature.changeable);
        let unsupported = enabled.map(|feature| &*feature.name).filter(|name| !is_allowed(name));
        ethtool::set_features(name, &Vec::from_iter(unsupported.map(|name| (name, false))))
    };
    Ok(netns.within(disable_unsupported)??)
}

/// BIG TCP is off by default, because its size limit belongs to the device: Linux has none per
/// route or socket, and a tc program cannot split a packet. One stream, relative to 64 KiB packets,
/// over a veth as the card:
///
/// | who splits a large packet | egress | parent | peer |
/// |---|---|---|---|
/// | the kernel, into segments of the MTU | 0.38 | 0.32 | 0.18 |
/// | a worker, into GSO packets of 64 KiB | 0.90 | 0.87 | |
/// | nothing: the card has BIG TCP too | 1.45 | 1.45 | 1.29 |
fn enable_big_tcp(container: &mut Netlink, config: &DeviceConfig) {
    let result =
        find_link(container, &config.name).and_then(|far| Ok(container.enable_big_tcp(far.index)?));
    if let Err(error) = result {
        tracing::warn!(%error, "`host.big_tcp` has no effect");
    }
}

/// The MTU of heddle's end of a veth: the container's MTU plus one VLAN tag. Above a device's MTU,
/// packet sockets allow for an 802.1Q tag but not for an 802.1ad tag
/// (`packet_extra_vlan_len_allowed` in Linux's `net/packet/af_packet.c`).
fn heddle_end_mtu(mtu: Mtu) -> u32 {
    u32::from(mtu.bytes().saturating_add(VLAN_TAG_BYTES))
}

/// The index for heddle's end of a new veth; 0 lets the kernel choose. The CNI plugin gives a
/// device of the host the same index, so that of its veths is far above the host's own.
fn heddle_end_index(private: &mut Netlink, config: &DeviceConfig) -> Result<u32, DeviceError> {
    const FIRST_INDEX: u32 = 1 << 28;
    if !config.port_name().starts_with(config::container::CNI_PREFIX) {
        return Ok(0);
    }
    loop {
        let offset = RandomState::new().hash_one(&config.alias) % u64::from(FIRST_INDEX);
        let index = FIRST_INDEX + u32::try_from(offset).unwrap_or_default();
        if private.link_at(index)?.is_none() {
            return Ok(index);
        }
    }
}

/// The name of heddle's end of a veth: a hash of the alias, which is too long for an interface
/// name.
fn heddle_end_name(config: &DeviceConfig) -> String {
    format!("hdl{:012x}", fnv1a(config.alias.bytes()) >> 16)
}

#[cfg(test)]
mod tests {
    use std::net::UdpSocket;

    use perf::lab::Cancel;
    use perf::lab::host::{Container, Lab};

    use super::*;

    fn config(lab: &Lab) -> DeviceConfig {
        let addresses = ["10.0.9.67/24", "fd00:9::67/64"].map(|net| net.parse().unwrap()).into();
        let gateways = ["10.0.9.1", "fd00:9::1"].map(|gateway| gateway.parse().unwrap()).into();
        DeviceConfig {
            name: "eth0".to_owned(),
            alias: format!("{}:a", lab.directory().display()),
            instance: lab.directory().display().to_string(),
            mac: "02:00:00:00:00:67".parse().unwrap(),
            mtu: Mtu::ETHERNET,
            addresses,
            gateways,
            source_routes: Vec::new(),
            management: crate::plane::device::Management::Full,
        }
    }

    fn link_in(container: &Container, name: &str) -> Link {
        container.netlink(|netlink| netlink.link(name)).unwrap().expect("the veth end exists")
    }

    #[test]
    fn veth_has_no_carrier_until_raised_and_keeps_it_when_reopened() {
        netdev::require_root!();
        let lab = Lab::new(Cancel::new()).unwrap();
        let [inside, private] = ["inside", "own"].map(|name| lab.container(name).unwrap());
        let (netns, config) = (inside.netns(), config(&lab));
        let netlink = |container: &Container| open_netlink(container.netns()).unwrap();
        let open =
            || open(netns, &mut netlink(&inside), &mut netlink(&private), &config, 3).unwrap();
        let Opened { near, is_adopted } = open();
        let both_ends = || (link_in(&private, &near.name), link_in(&inside, "eth0"));
        let (current_near, far) = both_ends();
        assert!(!is_adopted && current_near.up && !current_near.carrier && !far.up);
        assert_eq!((current_near.mtu, far.mtu, far.mac), (1504, 1500, config.mac));

        let set_up =
            || set_up(&mut netlink(&inside), &mut netlink(&private), &config, &near).unwrap();
        set_up();
        let (current_near, far) = both_ends();
        assert!(!current_near.up && far.up && !far.carrier);
        private.netlink(|netlink| netlink.set_up(near.index)).unwrap();
        assert!(link_in(&inside, "eth0").carrier);
        for (source, external) in [("10.0.9.67", "192.0.2.1"), ("fd00:9::67", "2001:db8::1")] {
            let has_route = || UdpSocket::bind((source, 0)).unwrap().connect((external, 9)).is_ok();
            assert!(netns.run(has_route).unwrap());
        }

        let reopened_pair = open();
        set_up();
        assert!(reopened_pair.is_adopted && reopened_pair.near.index == near.index);
        assert!(link_in(&inside, "eth0").carrier, "adoption keeps the carrier up");
    }
}
