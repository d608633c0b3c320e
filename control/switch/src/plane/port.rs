//! One port with a device (endpoint, uplink or underlay): its state and statistics.

mod device_check;
mod lifecycle;
mod limits;
mod link_fault;
mod membership;
mod queues;
pub(super) mod readers;
mod repair;
mod stored;
mod underlay;
mod unread;

use std::cell::RefCell;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;
use std::time::{Duration, Instant};

use base::descriptor_store::Key;
use dataplane::counters::PortCounters;
use dataplane::ids::PortId;
use dataplane::port::memory::FarEnd;
use dataplane::port::tap::device as tap_device;
use model::objects::Endpoint;
use model::{Underlay, Uplink};
use netdev::netlink::Link;
use netdev::netns::Identity;
use netdev::xdp::{self, InheritedPins};

use super::io_backend::IoBackend;
use super::member::Member;
use super::mirror::MirrorTarget;
use super::mtu_mismatch::MtuMismatch;
use super::offload::PortOffload;
use super::port_spec::PortSpec;
use super::session::{PortSession, VhostUserStatus};
use super::xdp_stats::XskStats;
use super::{CountersByWorker, Plane};

use limits::RateLimits;
pub use link_fault::LinkFault;
pub(super) use queues::PortQueues;
use readers::Readers;
pub(super) use underlay::{EspSockets, UnderlayPort, XdpUnavailable};

pub(super) const RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// A port with a device: an endpoint, an uplink or the underlay.
pub struct Port {
    /// The port's counters, by worker.
    pub counters: CountersByWorker,
    /// The state of the port's device.
    pub device: Device,
    /// Set if the device's MTU is too small for its networks.
    pub mtu_mismatch: Option<MtuMismatch>,
    owner: PortOwner,
    pub(super) spec: PortSpec,
    pub(super) mirror: Option<MirrorTarget>,
    pub(super) offload: PortOffload,
    /// Set while a port that has a session is open.
    pub(super) session: RefCell<Option<Box<dyn PortSession>>>,
    /// Counts what the control thread drops. It is also in `counters`.
    control_counters: Option<Arc<PortCounters>>,
    unread: Option<unread::Sample>,
    /// Set while the port has a device of the host, even if its sockets cannot be opened.
    member: Option<Member>,
    open_count: u32,
    /// Whether the namespace of a runtime's container has ended. A later one at its path belongs to
    /// another container.
    is_abandoned: bool,
    limits: RateLimits,
    readers: Readers,
    repairs: repair::Repairs,
    closed_stats: Option<XskStats>,
    /// For an underlay: describes a peer that AF_XDP cannot reach, and why.
    xdp_unreachable_peer: Option<String>,
    /// The key of the port's queues, while they are in the descriptor store.
    store_key: Option<Key>,
}

/// The model object that a port belongs to.
#[derive(Debug, Clone)]
pub enum PortOwner {
    /// A local endpoint.
    Endpoint(Arc<Endpoint>),
    /// The parent device of one or more networks.
    Uplink(Arc<Uplink>),
    /// The device that carries the tunnels to all peers.
    Underlay(Arc<Underlay>),
}

impl PortOwner {
    /// The port number.
    pub fn id(&self) -> PortId {
        match self {
            Self::Endpoint(endpoint) => endpoint.id,
            Self::Uplink(uplink) => uplink.id,
            Self::Underlay(underlay) => underlay.id,
        }
    }

    /// The endpoint's name, or the device's.
    pub fn name(&self) -> &str {
        match self {
            Self::Endpoint(endpoint) => &endpoint.spec.name,
            Self::Uplink(uplink) => &uplink.name,
            Self::Underlay(underlay) => underlay.spec.named_device().unwrap_or("underlay"),
        }
    }
}

/// The state of a port's device.
pub enum Device {
    /// A TAP whose queues are open.
    Tap {
        /// The namespace in which the device was found.
        netns: Identity,
        /// A duplicate of the first queue's descriptor, for setting the carrier.
        carrier: OwnedFd,
        /// Whether a previous process created the device.
        adopted: bool,
    },
    /// A kernel device with AF_XDP, packet or UDP sockets.
    Socket {
        /// heddle's end of a veth, or an existing device.
        link: Link,
        /// The namespace of the veth's container end, or of the existing device.
        netns: Identity,
        /// The I/O backend.
        drive: IoBackend,
        /// Whether a previous process created the device.
        adopted: bool,
    },
    /// Rings in memory, without a kernel device. Nothing reads from this end. The rings of a
    /// [vhost-user port](Port::vhost_user_status) are the guest's, so there it is not connected.
    Memory(FarEnd),
    /// The port is closed: its container does not exist, or its device cannot be opened.
    Waiting {
        /// Why the port is closed.
        reason: String,
        /// When opening was last attempted. It is retried after an interval, or as soon as the
        /// namespace changes.
        tried: Instant,
        /// The namespace in which the attempt failed.
        netns: Option<Identity>,
        /// Whether a device or an address was missing. If so, a link event triggers the next
        /// attempt.
        missing: bool,
        /// The pins of a previous process's XDP program, which stays attached and drops heddle's
        /// frames while the port is closed.
        left: Option<InheritedPins>,
    },
}

impl Device {
    pub(super) fn waiting(reason: String, netns: Option<Identity>) -> Self {
        Self::Waiting { reason, tried: Instant::now(), netns, missing: true, left: None }
    }
}

impl Port {
    pub(super) fn new(plane: &Plane, owner: PortOwner, spec: PortSpec) -> Self {
        let mut limits = RateLimits::default();
        limits.update(&owner);
        Self {
            limits,
            readers: Readers::new(plane),
            repairs: repair::Repairs::default(),
            mirror: None,
            owner,
            counters: plane.workers.new_counters(),
            device: Device::waiting("not tried yet".to_owned(), None),
            mtu_mismatch: None,
            member: None,
            open_count: 0,
            is_abandoned: false,
            spec,
            closed_stats: None,
            xdp_unreachable_peer: None,
            store_key: None,
            offload: PortOffload::default(),
            session: RefCell::default(),
            control_counters: None,
            unread: None,
        }
    }

    /// The model object that the port belongs to.
    pub fn owner(&self) -> &PortOwner {
        &self.owner
    }

    /// The port's name.
    pub fn name(&self) -> &str {
        self.owner.name()
    }

    /// The port's name in reports.
    pub fn label(&self, model: &model::objects::Model) -> String {
        match &self.owner {
            PortOwner::Endpoint(endpoint) => model.port_name(endpoint).to_owned(),
            owner => owner.name().to_owned(),
        }
    }

    /// The number of times that the port has been opened; `None` while it is closed. A new value
    /// may mean a new container.
    pub fn open_generation(&self) -> Option<u32> {
        (!matches!(self.device, Device::Waiting { .. })).then_some(self.open_count)
    }

    /// Whether the port has sockets on a device with carrier. A guest's TAP has that while a
    /// hypervisor has it open, and a vhost-user port while the guest's rings are started.
    pub fn has_carrier(&self) -> bool {
        matches!(&self.device, Device::Socket { link, .. } if link.carrier)
            || self.session.borrow().as_ref().is_some_and(|session| session.is_running())
    }

    /// The state of an open vhost-user port.
    pub fn vhost_user_status(&self) -> Option<VhostUserStatus> {
        self.session.borrow().as_ref().map(|session| session.status())
    }

    /// Why the port is closed, if it is.
    pub fn reason(&self) -> Option<&str> {
        if let Device::Waiting { reason, .. } = &self.device { Some(reason) } else { None }
    }

    /// The current name of the device, which a container engine may have changed. `None` if the
    /// port has no device, or if an engine has moved the container's end of its veth.
    pub fn device_name(&self) -> Option<String> {
        let name = || match &self.owner {
            PortOwner::Endpoint(endpoint) => endpoint.spec.device.name().map(str::to_owned),
            PortOwner::Uplink(_) | PortOwner::Underlay(_) => {
                Some(self.spec.host_device()?.name().to_owned())
            }
        };
        match (&self.device, &self.spec) {
            (Device::Tap { carrier, .. }, _) => tap_device::name(carrier.as_fd()),
            (_, spec) if let Some(path) = spec.session_socket() => Some(path.display().to_string()),
            (Device::Socket { .. }, PortSpec::Engine(device)) => {
                name().filter(|_| device.is_in_own_netns())
            }
            _ => name(),
        }
    }

    /// Whether the port uses AF_XDP, so that heddle must resolve next hops, write Ethernet headers
    /// and complete checksums itself.
    pub fn uses_af_xdp(&self) -> bool {
        self.backend().is_some_and(IoBackend::is_xdp)
    }

    /// Whether the underlay has a pending switch between UDP sockets and AF_XDP, after a change of
    /// published ports or routes. False once the switch has failed.
    pub fn has_pending_io_change(&self) -> bool {
        underlay::needs_other_backend(self)
    }

    /// Whether an underlay receives unencrypted VXLAN through the kernel, even if AF_XDP takes ESP.
    pub fn has_kernel_vxlan(&self) -> bool {
        self.backend().is_some_and(IoBackend::has_kernel_vxlan)
    }

    /// The counters of the device's XDP program since it was first attached, possibly by a previous
    /// process. `None` without a program.
    pub fn program(&self) -> Option<xdp::Counters> {
        let read_counters = |part: &IoBackend| {
            let IoBackend::Xdp { program: Some((program, _)), .. } = part else { return None };
            let warn =
                |error: &_| tracing::warn!(port = self.name(), %error, "cannot read XDP counters");
            program.counters().inspect_err(warn).ok()
        };
        self.backend()?.device_backends().iter().filter_map(read_counters).reduce(|sum, part| {
            xdp::Counters {
                taken: sum.taken + part.taken,
                passed: sum.passed + part.passed,
                unserved: sum.unserved + part.unserved,
                malformed: sum.malformed + part.malformed,
                fragments: sum.fragments + part.fragments,
                unknown_vni: sum.unknown_vni + part.unknown_vni,
            }
        })
    }

    /// The statistics of the port's AF_XDP sockets. `None` if it has never had any.
    pub fn sockets(&self) -> Option<XskStats> {
        match self.backend().filter(|backend| backend.is_xdp()) {
            Some(backend) => {
                Some(self.closed_stats.unwrap_or_default().plus_sockets(backend.socket_stats()))
            }
            None => self.closed_stats,
        }
    }

    /// Whether the route to a peer keeps an underlay from using AF_XDP.
    pub(crate) fn has_xdp_unreachable_peer(&self) -> bool {
        self.xdp_unreachable_peer.is_some()
    }

    /// Records the peer that AF_XDP cannot reach, if any. After a change, a failed switch to AF_XDP
    /// is retried at once.
    pub(super) fn set_xdp_unreachable_peer(&mut self, peer: Option<String>) {
        if self.xdp_unreachable_peer != peer
            && let Device::Socket { drive: IoBackend::Udp { refused, .. }, .. } = &mut self.device
        {
            *refused = None;
        }
        self.xdp_unreachable_peer = peer;
    }

    /// Whether the port must be reconciled more than once a second: it is closed, uses AF_XDP, or
    /// is an existing device in a namespace whose link events are not monitored.
    pub(crate) fn needs_polling(&self) -> bool {
        match (&self.device, &self.spec) {
            (Device::Tap { .. } | Device::Memory(_), _) => false,
            (Device::Socket { drive, .. }, spec) => {
                drive.is_xdp() || spec.host_device().is_some_and(|host| host.netns_path().is_some())
            }
            (Device::Waiting { .. }, _) => true,
        }
    }

    /// Counts drops that no worker has seen, as copies of frames that were dropped.
    pub(super) fn count_drops(&mut self, reason: dataplane::drops::Reason, frames: u64) {
        let counters = self.control_counters();
        counters.copies.add(frames);
        counters.drops.of(reason).add(frames);
    }

    /// Counts the frames that the port's cards have dropped for lack of buffers.
    fn count_overruns(&mut self, plane: &Plane) {
        if let Device::Socket { drive, .. } = &mut self.device
            && drive.is_xdp()
            && self.spec.host_device().is_some()
            && let Ok(netns) = self.spec.socket_netns(&plane.resources)
            && let frames @ 1.. = drive.take_overruns(&netns)
        {
            self.control_counters().count_rx_drops(dataplane::drops::QUEUE_FULL, frames);
        }
    }

    fn control_counters(&mut self) -> &PortCounters {
        let add_counters = || self.counters.push_mut(Arc::default()).clone();
        self.control_counters.get_or_insert_with(add_counters)
    }

    pub(super) fn id(&self) -> PortId {
        self.owner.id()
    }

    pub(super) fn backend(&self) -> Option<&IoBackend> {
        if let Device::Socket { drive, .. } = &self.device { Some(drive) } else { None }
    }
}
