//! A port's desired state: its kind of device, with that kind's settings and operations.

use std::ops::Deref;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use dataplane::engine::Placement;
use dataplane::ids::WorkerId;
use dataplane::offload::Capabilities;
use dataplane::port::memory::Memory;
use model::device_location::DeviceLocation;
use netdev::netlink::Events;
use netdev::netns::{self, Identity, Netns};

use super::device::DeviceError;
use super::engine_device::EngineDevice;
use super::frame_match::{FrameMatch, Tunnels};
use super::guest_device::GuestDevice;
use super::host_device::HostDevice;
use super::port::{Device, PortQueues};
use super::port_error::PortError;
use super::private_netns::{PortEvents, PortResources, PortResourcesError};
use super::session;
use super::tap::TapDevice;
use super::veth::VethDevice;
use super::vhost_user::VhostUserDevice;
use crate::drift::Expected;

/// The capacity of each ring of a memory port, in packets.
const MEMORY_RING_LEN: usize = 1024;

/// The desired device of a port. It dereferences to the [`DeviceKind`] of its variant.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum PortSpec {
    Tap(TapDevice),
    Veth(VethDevice),
    Engine(EngineDevice),
    Guest(GuestDevice),
    VhostUser(VhostUserDevice),
    Host(HostDevice),
    Memory,
}

/// The operations that differ between kinds of device.
pub(super) trait DeviceKind {
    /// Adopts or creates the device, and attaches its queues to the workers.
    fn open(&self, queues: PortQueues<'_>) -> Result<Device, PortError>;

    /// The namespace in which the device is opened, if that exists.
    fn netns(&self) -> Option<Identity>;

    /// A key that identifies the device and its I/O mode, and is stable across versions. A hot
    /// restart reuses queues only if their keys match.
    fn queue_key(&self) -> Option<String>;

    /// A key of the settings that heddle gives the device, which is stable across versions. While it
    /// matches, a hot restart or a start from the descriptor store leaves the device alone. `None`
    /// if [`Self::reconfigure`] changes nothing that a user of the device can notice.
    fn settings_key(&self) -> Option<String> {
        None
    }

    /// The socket of the port's [session](session::PortSession), if this kind has one.
    fn session_socket(&self) -> Option<&Path> {
        None
    }

    /// Opens the port with the session of another port or process.
    fn resume(
        &self,
        _session: session::Handoff<Arc<OwnedFd>>,
        _queues: PortQueues<'_>,
    ) -> Result<Device, PortError> {
        Err(PortError::Held)
    }

    /// Applies changed settings to an open device that heddle created.
    fn reconfigure(&self, _resources: &PortResources) -> Result<(), DeviceError> {
        Ok(())
    }

    /// The settings that heddle keeps up on its device in the host's namespace or in its own.
    fn own_device(&self) -> Option<Expected<'_>> {
        None
    }

    /// The frames that heddle receives, if the device is served by sockets.
    fn frame_match(&self) -> Option<FrameMatch<'_>> {
        None
    }

    /// The network namespace in which heddle opens the device's sockets.
    fn socket_netns(&self, resources: &PortResources) -> Result<Netns, PortResourcesError> {
        Ok(Netns::open(resources.netns()?.path())?)
    }

    /// The location of a device that heddle creates inside a container.
    fn location(&self) -> Option<DeviceLocation> {
        None
    }

    /// The current namespace and name of the container's device.
    fn container_device(&self) -> Option<(PathBuf, String)> {
        self.location().map(|location| (location.netns, location.name))
    }

    /// Calls `work` with the namespace and name of the container's device, and logs a failure.
    fn in_container(&self, port: &str, work: &dyn Fn(&Netns, &str) -> Result<(), DeviceError>) {
        let Some((path, name)) = self.container_device() else { return };
        let netns = Netns::open(path).map_err(DeviceError::from);
        if let Err(error) = netns.and_then(|netns| work(&netns, &name)) {
            tracing::warn!(port, %error, "cannot refresh the container's device; traffic may stall");
        }
    }
}

impl PortSpec {
    pub(super) fn host_device(&self) -> Option<&HostDevice> {
        if let Self::Host(device) = self { Some(device) } else { None }
    }

    /// Whether the port can have a veth that heddle created.
    pub(super) fn is_container_device(&self) -> bool {
        matches!(self, Self::Veth(_) | Self::Engine(_))
    }

    /// Whether the port is a guest's TAP.
    pub(super) fn is_guest(&self) -> bool {
        matches!(self, Self::Guest(_))
    }

    /// The events of the namespace that has the port's sockets, or its own device.
    pub(super) fn events<'e>(&self, events: &'e PortEvents) -> &'e Events {
        match self {
            Self::Host(device) if device.netns_path().is_some() => &events.other_netns,
            Self::Veth(_) | Self::Engine(_) => &events.private_netns,
            _ => &events.host_netns,
        }
    }

    /// The local tunnel endpoint, if the port is the underlay.
    pub(super) fn tunnels(&self) -> Option<&Tunnels> {
        let Self::Host(HostDevice::Underlay { tunnels, .. }) = self else { return None };
        Some(tunnels)
    }

    /// Whether a device that was opened with this spec must be reopened for `next`.
    pub(super) fn needs_reopening(&self, next: &Self) -> bool {
        match (self, next) {
            (Self::Host(old), Self::Host(new)) => old.needs_reopening(new),
            (Self::Guest(old), Self::Guest(new)) => old.opener != new.opener,
            _ => self.session_socket().is_some() && self.queue_key() != next.queue_key(),
        }
    }
}

impl Deref for PortSpec {
    type Target = dyn DeviceKind;

    fn deref(&self) -> &Self::Target {
        match self {
            Self::Tap(device) => device,
            Self::Veth(device) => device,
            Self::Engine(device) => device,
            Self::Guest(device) => device,
            Self::VhostUser(device) => device,
            Self::Host(device) => device,
            Self::Memory => &MemoryDevice,
        }
    }
}

/// In-memory rings, without a kernel device.
struct MemoryDevice;

impl DeviceKind for MemoryDevice {
    /// Creates the port's single queue on one worker. The other workers hand the port's packets to
    /// that worker.
    fn open(&self, queues: PortQueues<'_>) -> Result<Device, PortError> {
        let id = queues.port.id();
        let workers = queues.worker_count();
        let owner = WorkerId(u8::try_from(id.index() % workers.max(1)).unwrap_or(0));
        let (queue, far_end) = Memory::pair(id, MEMORY_RING_LEN, Capabilities::default());
        let mut placements: Vec<_> = (0..workers).map(|_| Placement::At(owner)).collect();
        placements[usize::from(owner.0)] = Placement::Here(Box::new(queue));
        queues.attach(placements)?;
        Ok(Device::Memory(far_end))
    }

    fn netns(&self) -> Option<Identity> {
        None
    }

    fn queue_key(&self) -> Option<String> {
        None
    }
}

pub(super) fn current_netns() -> Option<Identity> {
    netns::identity_of("/proc/thread-self/ns/net").ok()
}

#[cfg(test)]
mod tests {
    use config::Io;
    use dataplane::ids::{MacAddr, Mtu};

    use super::*;
    use crate::plane::device::DeviceConfig;
    use crate::plane::guest_device::Opener;

    #[test]
    fn settings_keys_are_those_of_released_versions() {
        let config = DeviceConfig {
            name: "eth0".into(),
            alias: "h:a".into(),
            instance: "h:".into(),
            mac: MacAddr::from_u64(0x0200_0000_0067),
            mtu: Mtu::ETHERNET,
            addresses: vec!["10.0.0.2/24".parse().unwrap(), "fd00::2/64".parse().unwrap()],
            gateways: vec![[10, 0, 0, 1].into()],
            source_routes: vec![([10, 0, 0, 2].into(), [10, 0, 0, 1].into())],
            management: crate::plane::device::Management::Full,
        };
        let wanted = "Wanted { name: \"eth0\", alias: \"h:a\", instance: \"h:\", \
            mac: 02:00:00:00:00:67, mtu: Mtu(1500), addresses: [10.0.0.2/24, fd00::2/64], \
            gateways: [10.0.0.1], answering: [(10.0.0.2, 10.0.0.1)] }";
        let veth = VethDevice { netns: "a".into(), config: config.clone(), io: Io::Auto };
        assert_eq!(veth.queue_key().unwrap(), "veth Auto eth0 h:a a");
        let tap = TapDevice { netns: "a".into(), config: config.clone() };
        let veth_io = Some(Io::AfPacket);
        let engine = EngineDevice { target_netns: None, config: config.clone(), veth_io };
        let opener = Opener { user: Some("qemu".into()), group: None, is_multi_queue: false };
        let guest = GuestDevice { config, opener };
        let kinds: [(&dyn DeviceKind, &str); 4] = [
            (&veth, "Veth(\"a\", *, Auto)"),
            (&tap, "Tap(\"a\", *)"),
            (&engine, "Handover(None, *, Some(AfPacket))"),
            (
                &guest,
                "GuestDevice { config: *, \
                 opener: Opener { user: Some(\"qemu\"), group: None, is_multi_queue: false } }",
            ),
        ];
        for (kind, key) in kinds {
            assert_eq!(kind.settings_key(), Some(key.replace('*', wanted)));
        }
    }
}
