//! One port (endpoint, uplink or underlay): its state.

use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::Instant;

use dataplane::device::netlink::Link;
use dataplane::device::netns::Identity;
use dataplane::device::xdp::InheritedPins;
use dataplane::ids::PortId;
use dataplane::port::limited::Limits;
use dataplane::port::memory::FarEnd;
use model::{Endpoint, Underlay, Uplink};

use super::io_backend::IoBackend;
use super::mirror::MirrorTarget;
use super::mtu_mismatch::MtuMismatch;
use super::offload::PortOffload;
use super::port_spec::PortSpec;
use super::xdp_stats::XskStats;
use super::{CountersByWorker, Plane, limits};

/// One port.
pub struct Port {
    /// Whose it is.
    pub owner: Owner,
    /// What it has counted.
    pub counters: CountersByWorker,
    /// How it is served.
    pub device: Device,
    /// What its device is too small for.
    pub narrow: Option<MtuMismatch>,
    /// How often it was served.
    pub(super) times_served: u32,
    pub(super) spec: PortSpec,
    /// What its queues keep to, once there was something.
    pub(super) limits: Option<Arc<Limits>>,
    /// Where copies of its packets go.
    pub(super) aim: Option<MirrorTarget>,
    /// What happened at AF_XDP sockets that it has no more.
    pub(super) closed: Option<XskStats>,
    /// Of an underlay: a peer whose route AF_XDP cannot follow, with the reason.
    pub(super) detour: Option<String>,
    pub(super) offload: PortOffload,
}

/// Whose a port is.
#[derive(Debug, Clone)]
pub enum Owner {
    /// An endpoint's.
    Endpoint(Arc<Endpoint>),
    /// That of networks which are plugged into the same device.
    Uplink(Arc<Uplink>),
    /// That of the packets of all peers.
    Underlay(Arc<Underlay>),
}

impl Owner {
    /// The number of its port.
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
            Self::Underlay(underlay) => &underlay.spec.device,
        }
    }
}

/// How a port is served.
#[expect(clippy::large_enum_variant, reason = "one per port, and its fields are public")]
pub enum Device {
    /// By the queues of a TAP in this namespace.
    Tap {
        /// The namespace that it was found in.
        netns: Identity,
        /// One more descriptor of its first queue, to turn its carrier on and off.
        carrier: OwnedFd,
        /// Whether an earlier heddle has served it.
        adopted: bool,
    },
    /// By sockets on a device of the kernel's.
    Driven {
        /// The device: the near end of a veth, or one that was there.
        link: Link,
        /// The namespace that the far end of a veth was found in, or the other device.
        netns: Identity,
        /// The sockets.
        drive: IoBackend,
        /// Whether an earlier heddle has served it.
        adopted: bool,
    },
    /// By rings whose far end is kept here; nobody takes frames from it.
    Memory(FarEnd),
    /// Not yet, or no longer: the container is not there, or its device can't be had.
    Waiting {
        /// What was last tried, and how it failed.
        reason: String,
        /// When: tried again after a while, or as soon as there is another namespace.
        tried: Instant,
        /// The namespace in which it failed.
        netns: Option<Identity>,
        /// Whether that was for want of a device or an address: one that comes is tried at once.
        missing: bool,
        /// What an earlier heddle's program goes on dropping on its device.
        left: Option<InheritedPins>,
    },
}

impl Device {
    pub(super) fn waiting(reason: String, netns: Option<Identity>) -> Self {
        Self::Waiting { reason, tried: Instant::now(), netns, missing: true, left: None }
    }
}

impl Port {
    /// A port that is not served yet.
    pub(super) fn new(plane: &Plane, owner: Owner, spec: PortSpec) -> Self {
        Self {
            limits: limits::of(&owner),
            aim: None,
            owner,
            counters: plane.workers().iter().map(|_| Arc::default()).collect(),
            device: Device::waiting("not tried yet".to_owned(), None),
            narrow: None,
            times_served: 0,
            spec,
            closed: None,
            detour: None,
            offload: PortOffload::default(),
        }
    }

    /// The port's name.
    pub fn name(&self) -> &str {
        self.owner.name()
    }

    /// Its name in reports.
    pub fn label(&self, model: &model::Model) -> String {
        match &self.owner {
            Owner::Endpoint(endpoint) => model.port_name(endpoint).to_owned(),
            owner => owner.name().to_owned(),
        }
    }

    /// How often it has been served, if it is now: each time somebody else may be behind it.
    pub fn served(&self) -> Option<u32> {
        (!matches!(self.device, Device::Waiting { .. })).then_some(self.times_served)
    }

    pub(super) fn id(&self) -> PortId {
        self.owner.id()
    }
}
