//! Devices managed by a container engine (`kind = "handover"`; unrelated to hot restart). heddle
//! creates them in the namespace it was started in; the engine moves, renames, addresses and brings
//! them up. heddle finds them again by alias, and serves TAPs through their open queues in any
//! namespace.

use std::path::PathBuf;
use std::thread;
use std::time::Duration;

use config::Io;
use dataplane::port::tap::device;
use netdev::netlink::{Link, Netlink};
use netdev::netns::{Identity, Netns};

use super::device::{DeviceConfig, DeviceError, configure_link, find_old_link, open_netlink};
use super::frame_match::FrameMatch;
use super::port::{Device, PortQueues};
use super::port_error::PortError;
use super::port_spec::{DeviceKind, current_netns};
use super::private_netns::PortResources;
use super::tap::{self, Opened};
use super::veth;
use crate::drift::Expected;
use crate::stable_text::StableText;

const REMOVAL_POLL_INTERVAL: Duration = Duration::from_micros(500);

/// A TAP or one end of a veth that a container engine moves and configures.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct EngineDevice {
    /// The namespace that the engine moves the device to, if known.
    pub target_netns: Option<PathBuf>,
    pub config: DeviceConfig,
    /// The I/O mode of heddle's end of a veth; `None` for a TAP.
    pub veth_io: Option<Io>,
}

impl DeviceKind for EngineDevice {
    fn open(&self, queues: PortQueues<'_>) -> Result<Device, PortError> {
        match self.veth_io {
            Some(io) => self.open_veth(queues, io),
            None => {
                self.open_tap(queues.worker_count())?.attach(queues, Netns::current()?.identity()?)
            }
        }
    }

    fn netns(&self) -> Option<Identity> {
        current_netns()
    }

    fn queue_key(&self) -> Option<String> {
        Some(format!("handover {} {}", self.config.alias, self.veth_io.text()))
    }

    fn settings_key(&self) -> Option<String> {
        let Self { target_netns, config, veth_io } = self;
        Some(format!("Handover({}, {}, {})", target_netns.text(), config.key(), veth_io.text()))
    }

    fn reconfigure(&self, resources: &PortResources) -> Result<(), DeviceError> {
        if self.veth_io.is_some() {
            veth::set_near_mtu(resources, &self.config)?;
        }
        let Some((netns, link)) = self.locate_device()? else { return Ok(()) };
        Ok(open_netlink(&netns)?.set_mtu(link.index, self.config.mtu.bytes().into())?)
    }

    fn own_device(&self) -> Option<Expected<'_>> {
        self.veth_io.map(|_| veth::expected_heddle_end(&self.config))
    }

    fn frame_match(&self) -> Option<FrameMatch<'_>> {
        self.veth_io.map(FrameMatch::all)
    }

    fn container_device(&self) -> Option<(PathBuf, String)> {
        let (netns, link) = self.locate_device().ok()??;
        Some((netns.path().to_owned(), link.name))
    }
}

impl EngineDevice {
    /// Deletes the device, and returns as soon as it is gone. The kernel acknowledges a deletion
    /// only about 20 ms later, after `rcu_barrier` (`netdev_run_todo` in Linux's `net/core/dev.c`),
    /// so a separate thread waits for the acknowledgement.
    pub(super) fn remove(&self, resources: &PortResources) -> Result<(), DeviceError> {
        // Deleting heddle's end of a veth deletes both, and needs no search.
        let heddle_end =
            self.veth_io.and_then(|_| veth::find_heddle_end(resources, &self.config).ok()?);
        let heddle_end =
            heddle_end.and_then(|near| Some((self.socket_netns(resources).ok()?, near)));
        let device = if heddle_end.is_some() { heddle_end } else { self.locate_device()? };
        let Some((netns, link)) = device else { return Ok(()) };
        let mut netlink = open_netlink(&netns)?;
        let mut deleter = open_netlink(&netns)?;
        let index = link.index;
        if let Ok(deletion) = thread::Builder::new().spawn(move || deleter.delete(index)) {
            while !deletion.is_finished() {
                thread::sleep(REMOVAL_POLL_INTERVAL);
                if netlink.index_of(&link.name) != Some(index) {
                    return Ok(());
                }
            }
            if let Ok(result) = deletion.join() {
                return Ok(result?);
            }
        }
        Ok(netlink.delete(index)?)
    }

    /// Whether the device is in heddle's namespace: the engine has not moved it, or has returned
    /// it.
    pub(super) fn is_in_own_netns(&self) -> bool {
        let result = Netlink::open().and_then(|mut netlink| netlink.link(&self.config.name));
        matches!(result, Ok(Some(link)) if link.alias.as_ref() == Some(&self.config.alias))
    }

    /// Adopts the TAP of a previous process, in whichever namespace it is, or creates one.
    fn open_tap(&self, queues: usize) -> Result<Opened, DeviceError> {
        if let Some((netns, link)) = self.locate_device()? {
            let queues = netns.run(|| device::open(&link.name, queues))??;
            return Ok(Opened { queues, is_adopted: true });
        }
        let config = &self.config;
        // Fails if a foreign device has the name.
        find_old_link(&mut Netlink::open()?, &Netns::current()?, config, "tun")?;
        tap::create(&config.name, config, queues, |netlink, link| {
            configure_link(netlink, link, config)
        })
    }

    /// Adopts or creates the veth pair. The container engine sets the container's end up, and may
    /// already have moved that end of an adopted pair.
    fn open_veth(&self, queues: PortQueues<'_>, io: Io) -> Result<Device, PortError> {
        let netns = Netns::current()?;
        let private = queues.private_netns()?;
        let netns_id = netns.identity()?;
        let veth::Opened { near, is_adopted } =
            match veth::find_heddle_end(queues.resources(), &self.config)? {
                Some(near) => veth::Opened { near, is_adopted: true },
                None => {
                    veth::open_pair(queues, &netns, &mut open_netlink(&netns)?, &self.config, io)?
                }
            };
        if is_adopted {
            self.in_container(queues.port.name(), &veth::restrict_features);
        } else if io == Io::AfXdp {
            veth::disable_vlan_insertion(&netns, &self.config.name)?;
        }
        let backend = queues.open_backend(private, &near, FrameMatch::all(io))?;
        Ok(Device::Socket { link: near, netns: netns_id, drive: backend, adopted: is_adopted })
    }

    /// Looks for the device in the container's namespace, then in heddle's. It is absent if it was
    /// deleted with its container.
    fn locate_device(&self) -> Result<Option<(Netns, Link)>, DeviceError> {
        for result in self.target_netns.iter().map(Netns::open).chain([Netns::current()]) {
            let netns = match result {
                Err(error) if error.is_gone() => continue,
                netns => netns?,
            };
            let mut links = open_netlink(&netns)?.links()?.into_iter();
            if let Some(link) = links.find(|link| link.alias.as_ref() == Some(&self.config.alias)) {
                return Ok(Some((netns, link)));
            }
        }
        Ok(None)
    }
}

/// Deletes TAPs and veths in the current namespace whose alias is `prefix` followed by an unknown
/// endpoint name. They are left over from a process that died.
pub fn remove_forgotten(prefix: &str, is_known: impl Fn(&str) -> bool) -> Result<(), DeviceError> {
    Ok(Netlink::open()?
        .delete_all(|link| created_name(link, prefix).is_some_and(|name| !is_known(name)))?)
}

/// The rest of the alias of a TAP or veth that the instance with this alias prefix has created.
pub(crate) fn created_name<'l>(link: &'l Link, prefix: &str) -> Option<&'l str> {
    let is_heddle_kind = ["tun", "veth"].map(Some).contains(&link.kind.as_deref());
    link.alias.as_deref()?.strip_prefix(prefix).filter(|_| is_heddle_kind)
}
