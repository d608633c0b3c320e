//! Veth pairs: the far end is named and addressed in the container, and the near end is served by
//! sockets in heddle's private namespace.
//!
//! In the private namespace nothing answers for the near end or filters it. The near end has one queue
//! per worker and is named after a hash of its alias. The alias is set last, so a device without one is
//! left over from an interrupted start. The far end goes up once it is served.

use base::hash::fnv1a;
use dataplane::device::ethtool;
use dataplane::device::netlink::Link;
use dataplane::device::netns::Netns;
use dataplane::ids::Mtu;
use dataplane::port::uso;

use super::device::{self, DeviceError, Wanted, connect, earlier, link, prepare};

/// heddle's end of a veth.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Opened {
    /// It, in heddle's own namespace.
    pub(super) near: Link,
    /// Whether an earlier heddle has served it.
    pub(super) adopted: bool,
}

/// What it is, in the kernel's words.
const KIND: &str = "veth";

/// Bytes of a VLAN tag (IEEE 802.1Q-2018, 9.3).
const TAG: u16 = 4;

/// The transmit features that the far end keeps. A packet socket's virtio-net header describes their packets, and
/// the container's kernel does the work of all others, such as SCTP checksums and the segmentation of tunnels.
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
/// Allowed as well where packet sockets describe it.
const UDP_SEGMENTATION: &str = "tx-udp-segmentation";

/// The veth between `netns` and `private`, heddle's own namespace: the one that is there from an
/// earlier run, or a new one with as many queues as there are workers.
///
/// The near end is up, since before Linux 6.13 the sockets of a device that is down can't share its
/// frames. The far end has its addresses, and stays down if it is new: nothing of the container's
/// comes before somebody takes it. [`set_up`] is to follow, when the sockets are open.
///
/// # Errors
///
/// [`DeviceError`] says what the kernel refused; a new device is gone again then.
pub(super) fn open(
    netns: &Netns,
    private: &Netns,
    wanted: &Wanted,
    queues: u32,
) -> Result<Opened, DeviceError> {
    let (mut container, mut own, name) = (connect(netns)?, connect(private)?, near_name(wanted));
    if let Some(unfinished) = own.link(&name)?.filter(|near| near.alias.is_none()) {
        own.delete(unfinished.index)?;
    }
    let has_far = earlier(&mut container, netns, wanted, KIND)?.is_some();
    let mut found = own.link(&name)?.filter(|near| near.alias.as_ref() == Some(&wanted.alias));
    if let Some(stale) = found.take_if(|near| !has_far || near.rx_queues != queues) {
        // Both ends go.
        own.delete(stale.index)?;
    }
    let adopted = found.is_some();
    if !adopted {
        own.add_veth(&name, &wanted.name, queues, Some(netns))?;
    }
    let near = link(&mut own, &name)?;
    let mut finish = || -> Result<(), DeviceError> {
        own.set_mtu(near.index, near_mtu(wanted.mtu))?;
        let far = link(&mut container, &wanted.name)?;
        container.set_alias(far.index, &wanted.alias)?;
        prepare(&mut container, &far, wanted)?;
        restrict_features(netns, &wanted.name)?;
        own.set_up(near.index)?;
        Ok(own.set_alias(near.index, &wanted.alias)?)
    };
    let finished = finish();
    if finished.is_err() && !adopted {
        // The first error is what matters.
        let _ = own.delete(near.index);
    }
    finished.map(|()| Opened { near, adopted })
}

/// The same for a veth whose far end a container engine takes out of `here`, and names, addresses and sets up: the one that
/// is there from an earlier run, wherever its far end is, or a new one.
///
/// # Errors
///
/// [`DeviceError`] says what the kernel refused; a new device is gone again then.
pub(super) fn open_handed(
    here: &Netns,
    private: &Netns,
    wanted: &Wanted,
    queues: u32,
) -> Result<Opened, DeviceError> {
    let near = connect(private)?.link(&near_name(wanted))?;
    match near.filter(|near| near.alias.as_ref() == Some(&wanted.alias)) {
        Some(near) => Ok(Opened { near, adopted: true }),
        None => open(here, private, wanted, queues),
    }
}

/// Gives the near end the MTU that is wanted now.
///
/// # Errors
///
/// [`DeviceError`] when it is gone, or the kernel refuses.
pub(super) fn resize_near(private: &Netns, wanted: &Wanted) -> Result<(), DeviceError> {
    let mut netlink = connect(private)?;
    let near = link(&mut netlink, &near_name(wanted))?;
    Ok(netlink.set_mtu(near.index, near_mtu(wanted.mtu))?)
}

/// Sets the far end up, and gives it its routes. It has carrier once the near end is up, which is down
/// again when a new far end comes up: of two ends, the one that comes up last lets packets through at
/// once, and the other when the kernel gets round to it. The container is to wait for its own end,
/// which it can see, and not for answers.
///
/// # Errors
///
/// [`DeviceError`] when it is gone, or the kernel refuses.
pub(super) fn set_up(
    netns: &Netns,
    private: &Netns,
    wanted: &Wanted,
    near: &Link,
) -> Result<(), DeviceError> {
    let mut container = connect(netns)?;
    let far = link(&mut container, &wanted.name)?;
    if !far.up {
        connect(private)?.set_down(near.index)?;
    }
    device::set_up(&mut container, &far, wanted)
}

/// Has the container's kernel put VLAN tags into the frames that it sends: an XDP program at the
/// near end sees nothing beside them, and a frame without its tag is in another VLAN.
///
/// # Errors
///
/// [`DeviceError`] when the device is gone, or the kernel refuses.
pub(super) fn keep_tags(netns: &Netns, wanted: &Wanted) -> Result<(), DeviceError> {
    Ok(netns.run(|| ethtool::switch(&wanted.name, &ethtool::TAG_INSERTION, false))??)
}

/// Turns off the far end's transmit features that are not [allowed](ALLOWED_FEATURES).
///
/// # Errors
///
/// [`DeviceError`] when the device is gone, or the kernel refuses.
pub(super) fn restrict_features(netns: &Netns, name: &str) -> Result<(), DeviceError> {
    let has_uso = uso::is_supported();
    let is_allowed = |name: &str| {
        !name.starts_with("tx-")
            || ALLOWED_FEATURES.contains(&name)
            || name == UDP_SEGMENTATION && has_uso
    };
    let restrict = || {
        let features = ethtool::features(name)?;
        let others =
            features.iter().filter(|own| own.active && own.changeable && !is_allowed(&own.name));
        ethtool::set_features(name, &others.map(|own| (&*own.name, false)).collect::<Vec<_>>())
    };
    Ok(netns.run(restrict)??)
}

/// Enables BIG TCP on the far end, or logs why the kernel refuses.
pub(super) fn enable_big_tcp(netns: &Netns, wanted: &Wanted) {
    let enabled = connect(netns).and_then(|mut netlink| {
        let far = link(&mut netlink, &wanted.name)?;
        Ok(netlink.enable_big_tcp(far.index)?)
    });
    if let Err(error) = enabled {
        tracing::warn!(%error, "`host.big_tcp` has no effect");
    }
}

/// A tag more than the far end's: beyond a device's MTU packet sockets send customer tags, but no
/// service tags (`packet_extra_vlan_len_allowed` in the kernel's `net/packet/af_packet.c`).
fn near_mtu(mtu: Mtu) -> u32 {
    u32::from(mtu.bytes().saturating_add(TAG))
}

/// The near end's name: it follows from the alias, which is too long for a name.
fn near_name(wanted: &Wanted) -> String {
    format!("hdl{:012x}", fnv1a(wanted.alias.bytes()) >> 16)
}

#[cfg(test)]
mod tests {
    use std::net::UdpSocket;

    use perf::lab::Cancel;
    use perf::lab::host::{Container, Lab};

    use super::*;

    fn wanted(lab: &Lab) -> Wanted {
        let addresses = ["10.0.9.67/24", "fd00:9::67/64"].map(|net| net.parse().unwrap()).into();
        let gateways = ["10.0.9.1", "fd00:9::1"].map(|gateway| gateway.parse().unwrap()).into();
        Wanted {
            name: "eth0".to_owned(),
            alias: format!("{}:a", lab.directory().display()),
            instance: lab.directory().display().to_string(),
            mac: "02:00:00:00:00:67".parse().unwrap(),
            mtu: Mtu::ETHERNET,
            addresses,
            gateways,
            answering: Vec::new(),
        }
    }

    fn end(container: &Container, name: &str) -> Link {
        container.netlink(|netlink| netlink.link(name)).unwrap().expect("an end")
    }

    /// What opens sockets on the near end finds it up, and nothing comes before they are open.
    #[test]
    fn a_new_one_waits_with_its_near_end_up() {
        let lab = Lab::new(Cancel::new()).unwrap();
        let [inside, own] = ["inside", "own"].map(|name| lab.container(name).unwrap());
        let (netns, wanted) = (inside.netns(), wanted(&lab));
        let open = || open(netns, own.netns(), &wanted, 3).unwrap();
        let Opened { near, adopted } = open();
        let ends = || (end(&own, &near.name), end(&inside, "eth0"));
        let (now, far) = ends();
        assert!(!adopted && now.up && !now.carrier && !far.up);
        assert_eq!((now.mtu, far.mtu, far.mac), (1504, 1500, wanted.mac));

        let set_up = || set_up(netns, own.netns(), &wanted, &near).unwrap();
        set_up();
        let (now, far) = ends();
        assert!(!now.up && far.up && !far.carrier);
        own.netlink(|netlink| netlink.set_up(near.index)).unwrap();
        assert!(end(&inside, "eth0").carrier);
        for (own, stranger) in [("10.0.9.67", "192.0.2.1"), ("fd00:9::67", "2001:db8::1")] {
            let routed = || UdpSocket::bind((own, 0)).unwrap().connect((stranger, 9)).is_ok();
            assert!(netns.run(routed).unwrap());
        }

        let again = open();
        set_up();
        assert!(again.adopted && again.near.index == near.index);
        assert!(end(&inside, "eth0").carrier, "packets get through all the time");
    }
}
