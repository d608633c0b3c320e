//! Keeps a port's queues in systemd's descriptor store, and adopts them from there after a crash or
//! a restart.
//!
//! Queues are stored once their device is fully configured, under a key that covers that
//! configuration. So a start that finds the key does not touch the device, which saves most of its
//! time. AF_XDP sockets are not stored, because their memory ends with the process.

use std::io::ErrorKind;
use std::net::UdpSocket;
use std::os::fd::{AsFd, OwnedFd};
use std::thread;
use std::time::Duration;

use base::descriptor_store::{Key, Kind};
use dataplane::port::af_packet::socket::device_index;
use dataplane::port::tap::device as tap_device;
use dataplane::wire::esp::UDP_PORT;
use netdev::netlink::Link;
use netdev::netns::{Identity, Netns};

use super::{Device, Port, PortQueues};
use crate::plane::device::open_netlink;
use crate::plane::frame_match::Tunnels;
use crate::plane::offload::vxlan::has_vxlan_device;
use crate::plane::port_spec::PortSpec;
use crate::plane::{Plane, io_backend, tap};

/// How long systemd may take to close a descriptor that was removed from its store. It does not
/// report when it has.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(1);
const RELEASE_POLL_INTERVAL: Duration = Duration::from_millis(1);

impl Port {
    /// Whether the port's queues are in the store.
    pub(in crate::plane) fn is_stored(&self) -> bool {
        self.store_key.is_some()
    }

    /// Stores the queues of an open port, unless they are stored already. Its carrier must be up.
    pub(in crate::plane) fn store_queues(&mut self, plane: &Plane) {
        if self.is_stored() {
            return;
        }
        let Some(key) = self.key_of_open_queues(plane) else { return };
        match plane.resources.store.insert(&key, &plane.workers.duplicate_fds(self.id())) {
            Ok(()) => self.store_key = Some(key),
            Err(error) => tracing::debug!(port = self.name(), %error, "cannot store its queues"),
        }
    }

    /// Removes the port's queues from the store. Call it before they or the device's configuration
    /// change.
    pub(super) fn unstore_queues(&mut self, plane: &Plane) {
        if let Some(key) = self.store_key.take() {
            plane.resources.store.remove(&key);
        }
    }

    /// Keeps the store's copy of the queues that the port has got from the old process of a hot
    /// restart.
    pub(super) fn claim_inherited_queues(&mut self, plane: &Plane) {
        let key = self.key_of_open_queues(plane);
        self.store_key = key.filter(|key| plane.resources.store.claim(key).is_some());
    }

    /// Opens the port from the queues that an earlier process has stored. If it returns `None`, the
    /// device can be opened anew.
    pub(super) fn adopt_stored_queues(&mut self, plane: &Plane) -> Option<Device> {
        let device = self.claim_and_attach(plane);
        if device.is_none() {
            self.unstore_queues(plane);
            if let Some(tunnels) = self.spec.tunnels() {
                release_udp_ports(plane, tunnels);
            }
        }
        device
    }

    fn claim_and_attach(&mut self, plane: &Plane) -> Option<Device> {
        let netns = self.spec.netns()?;
        let has_esp = self.spec.tunnels().is_some_and(|tunnels| tunnels.has_esp);
        let key = store_key(plane, &self.spec, netns, has_esp)?;
        let files = plane.resources.store.claim(&key)?;
        self.store_key = Some(key);
        let queues = PortQueues::new(plane, self);
        let Some(frame_match) = self.spec.frame_match() else {
            let is_usable = files.len() == queues.worker_count()
                && !files.iter().any(|queue| tap_device::is_deleted(queue.as_fd()));
            let opened = is_usable.then_some(tap::Opened { queues: files, is_adopted: true })?;
            return opened.attach(queues, netns).ok();
        };
        let socket_netns = self.spec.socket_netns(&plane.resources).ok()?;
        let link = served_link(plane, &self.spec, &socket_netns, files.first()?)?;
        let request = queues.open_request(&socket_netns, &link, frame_match);
        let opened = io_backend::adopt_stored(&request, files, has_esp)?;
        queues.attach(opened.placements).ok()?;
        let adopted = self.spec.host_device().is_none();
        Some(Device::Socket { link, netns, drive: opened.backend, adopted })
    }

    fn key_of_open_queues(&self, plane: &Plane) -> Option<Key> {
        match &self.device {
            Device::Tap { netns, .. } => store_key(plane, &self.spec, *netns, false),
            Device::Socket { netns, drive, .. } if !drive.is_xdp() => {
                store_key(plane, &self.spec, *netns, drive.has_esp())
            }
            _ => None,
        }
    }
}

/// The key of a port's queues, for a device in `netns`; `None` if the store would not outlive the
/// process.
fn store_key(plane: &Plane, spec: &PortSpec, netns: Identity, has_esp: bool) -> Option<Key> {
    let resources = &plane.resources;
    let queue_key = resources.store.is_persistent().then(|| spec.queue_key())??;
    let workers = plane.workers().len();
    let details = match (spec.settings_key(), spec.frame_match()) {
        (None, _) => format!("{workers} {has_esp}"),
        (Some(settings), _) if spec.is_guest() => settings,
        (Some(settings), None) => format!("{workers} {settings}"),
        // A veth's single socket suits any number of workers. Adoption checks a larger count.
        (Some(settings), Some(_)) => {
            format!("{} {settings}", resources.netns().ok()?.identity().ok()?.inode)
        }
    };
    let kind = if spec.tunnels().is_some() { Kind::Underlay } else { Kind::Port };
    Some(Key::new(kind, &format!("{queue_key} {} {details}", netns.inode)))
}

/// The port's device, if the stored descriptors, of which `first` is the first, still serve it.
fn served_link(plane: &Plane, spec: &PortSpec, netns: &Netns, first: &OwnedFd) -> Option<Link> {
    if spec.is_guest() {
        return open_netlink(netns).ok()?.link_at(device_index(first.as_fd())?).ok()?;
    }
    let Some(device) = spec.host_device() else {
        return plane.resources.netlink().ok()?.link_at(device_index(first.as_fd())?).ok()?;
    };
    let link = open_netlink(netns).ok()?.link(device.name()).ok()??;
    let is_served = match spec.tunnels() {
        Some(tunnels) => serves_tunnels(plane, tunnels, first),
        None => device_index(first.as_fd()) == Some(link.index),
    };
    is_served.then_some(link)
}

/// Whether an underlay's receiver is of the kind that it needs now: a UDP socket, or a queue of the
/// TAP that the VXLAN device feeds.
fn serves_tunnels(plane: &Plane, tunnels: &Tunnels, receiver: &OwnedFd) -> bool {
    let programs = plane.resources.offload();
    let needs_device = programs.for_tunnels().is_some();
    let is_right_kind = if needs_device {
        tap_device::is_there(receiver.as_fd())
            && has_vxlan_device(programs.netns_name(), tunnels.port)
    } else {
        rustix::net::getsockname(receiver).is_ok()
    };
    is_right_kind && tunnels.missing_address().is_none()
}

/// Removes an earlier process's sockets of the underlay from the store, and waits until no removed
/// socket has the underlay's ports.
fn release_udp_ports(plane: &Plane, tunnels: &Tunnels) {
    let resources = &plane.resources;
    resources.store.remove_unclaimed(Kind::Underlay);
    let is_recent =
        || resources.store.last_removal().is_some_and(|at| at.elapsed() < RELEASE_TIMEOUT);
    let is_taken = |port| {
        UdpSocket::bind((tunnels.address, port))
            .is_err_and(|error| error.kind() == ErrorKind::AddrInUse)
            && !has_vxlan_device(resources.offload().netns_name(), port)
    };
    while is_recent() && (is_taken(tunnels.port) || tunnels.has_esp && is_taken(UDP_PORT)) {
        thread::sleep(RELEASE_POLL_INTERVAL);
    }
}
