//! heddle's private network namespace, which keeps the host's stack from answering for or filtering
//! heddle's veth ends. Also holds what AF_XDP ports share (UMEM, BPF pins, fill ring budget) and
//! the netlink link monitors.

use std::cell::{OnceCell, RefCell, RefMut};
use std::num::NonZeroU32;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fs, io};

use base::descriptor_store::{DescriptorStore, Kind};
use dataplane::memory::Ledger;
use dataplane::port::af_xdp::{self, Umem};
use netdev::netlink::{self, Events, Monitor, Netlink};
use netdev::netns::{self, Netns};
use netdev::xdp::{self, MOUNT_POINT, OURS, Pins};
use thiserror::Error;

use super::bindings::Bindings;
use super::device_settings::DeviceSettings;
use super::fill::{Budget, Consumer, Exhausted, Grant};
use super::offload::vxlan;
use super::offload_programs::OffloadPrograms;
use super::pinned_memory::PinCheck;

/// The private namespace and other resources shared by socket-backed ports, each created on first
/// use.
pub struct PortResources {
    pub(super) ledger: Arc<Ledger>,
    pub(super) fill_budget: Budget,
    pub(super) pin_check: PinCheck,
    pub(super) xsk_bindings: Bindings,
    pub(super) store: DescriptorStore,
    pub(super) device_settings: DeviceSettings,
    netns: OnceCell<Netns>,
    netlink: OnceCell<RefCell<Netlink>>,
    pub(super) umem: OnceCell<Umem>,
    pins: OnceCell<Pins>,
    offload: OffloadPrograms,
    private_monitor: RefCell<Option<Monitor>>,
    host_monitor: RefCell<Option<Monitor>>,
}

/// Netlink events since the last poll, by namespace.
#[derive(Debug)]
pub(super) struct PortEvents {
    /// Events in heddle's private namespace.
    pub private_netns: Events,
    /// Events in the host's namespace.
    pub host_netns: Events,
    /// Other namespaces are not monitored, so any link there may have changed.
    pub other_netns: Events,
}

/// Why a shared resource cannot be created.
#[derive(Debug, Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum PortResourcesError {
    #[error(transparent)]
    Netns(#[from] netns::Error),
    #[error("cannot disable IPv6 in heddle's private namespace: {0}")]
    Sysctl(io::Error),
    #[error(transparent)]
    Umem(#[from] af_xdp::Error),
    #[error(transparent)]
    Fill(#[from] Exhausted),
    #[error(transparent)]
    Pins(#[from] xdp::Error),
    #[error(transparent)]
    Netlink(#[from] netlink::Error),
}

impl PortResources {
    /// `name` names the private namespace, which outlives the process, and the directory of BPF
    /// pins. `umem` is the registration inherited in a hot restart, if any.
    pub(super) fn new(
        name: String,
        ledger: Arc<Ledger>,
        umem: Option<Umem>,
        workers: usize,
        offload: config::Offload,
        store: DescriptorStore,
    ) -> Self {
        let offload = OffloadPrograms::new(name, offload);
        let (xsk_bindings, netns, netlink, pins, private_monitor, host_monitor) =
            Default::default();
        let fill_budget = Budget::new(ledger.arena().geometry().small * workers / 4 * 3, workers);
        let umem = umem.map(OnceCell::from).unwrap_or_default();
        Self {
            ledger,
            fill_budget,
            pin_check: PinCheck::new(),
            xsk_bindings,
            store,
            device_settings: DeviceSettings::default(),
            netns,
            netlink,
            umem,
            pins,
            offload,
            private_monitor,
            host_monitor,
        }
    }

    /// Keeps the original settings of the host's devices in a state directory. Call it before any
    /// port is opened.
    pub(crate) fn keep_settings_in(&mut self, directory: &Path) -> Result<(), crate::SwitchError> {
        self.device_settings = DeviceSettings::open(directory)?;
        Ok(())
    }

    /// The programs of flow offload.
    pub fn offload(&self) -> &OffloadPrograms {
        &self.offload
    }

    /// The private namespace, which is opened or created on first use.
    pub(super) fn netns(&self) -> Result<&Netns, PortResourcesError> {
        get_or_try_init(&self.netns, || {
            let netns = match Netns::open(self.offload.netns_name()) {
                Err(error) if error.is_not_found() => Netns::create(self.offload.netns_name())?,
                // The path is no longer a namespace: its bind mount disappeared with a previous
                // process's mount namespace.
                Err(netns::Error::NotNamespace(_)) => {
                    Netns::remove(self.offload.netns_name())?;
                    Netns::create(self.offload.netns_name())?
                }
                netns => netns?,
            };
            match netns.run(disable_ipv6)? {
                // The sysctl is missing in a kernel without IPv6, which is not an error.
                Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(netns),
                result => result.map(|()| netns).map_err(PortResourcesError::Sysctl),
            }
        })
    }

    /// An rtnetlink socket in the private namespace.
    pub(super) fn netlink(&self) -> Result<RefMut<'_, Netlink>, PortResourcesError> {
        let open = || Ok(RefCell::new(self.netns()?.within(Netlink::open)??));
        Ok(get_or_try_init(&self.netlink, open)?.borrow_mut())
    }

    /// The UMEM, which is registered on first use.
    pub(super) fn umem(&self) -> Result<&Umem, PortResourcesError> {
        get_or_try_init(&self.umem, || {
            let ledger = Arc::clone(&self.ledger);
            Ok(self.netns()?.run(|| Umem::register(ledger))??)
        })
    }

    /// The BPF pins, which let programs and maps outlive the process.
    pub(super) fn pins(&self) -> Result<&Pins, PortResourcesError> {
        get_or_try_init(&self.pins, || Ok(Pins::open(MOUNT_POINT, self.offload.netns_name())?))
    }

    /// Reserves fill ring frames for a device's queues. All fill rings together get at most three
    /// quarters of the workers' small frames; the rest is for packets in transit.
    pub(super) fn reserve_fill(
        &self,
        queues: u32,
        by: Consumer,
    ) -> Result<Grant, PortResourcesError> {
        let queues = NonZeroU32::new(queues).unwrap_or(NonZeroU32::MIN);
        Ok(self.fill_budget.reserve(queues, by)?)
    }

    /// The link events since the last call. The first call reports that any link may have changed.
    pub(super) fn poll_links(&self) -> PortEvents {
        let private_netns = match self.netns.get() {
            Some(netns) => poll_monitor(&self.private_monitor, || Ok(netns.run(Monitor::open)??)),
            None => Events::default(),
        };
        let host_netns = poll_monitor(&self.host_monitor, || Ok(Monitor::open()?));
        PortEvents { private_netns, host_netns, other_netns: Events::of_any_link() }
    }

    /// Removes the descriptors, pins and devices that previous runs left and that are no longer
    /// configured. Call it at startup, after all ports have been opened.
    pub fn sweep(&mut self) -> Result<(), PortResourcesError> {
        self.store.remove_unclaimed(Kind::Port);
        self.store.remove_unclaimed(Kind::Underlay);
        self.offload.adopt();
        if self.offload.loaded().is_none() {
            vxlan::remove(self);
        }
        if pin_directory(self.offload.netns_name()).exists() {
            self.pins()?.sweep()?;
        }
        if self.netns.get().is_none() {
            self.remove_netns()?;
        }
        Ok(())
    }

    /// Removes the namespace, the pins, the stored descriptors and the offload programs. Call it
    /// when no port is left.
    pub fn remove(&mut self) -> Result<(), PortResourcesError> {
        self.store.close();
        (self.umem, self.private_monitor) = Default::default();
        if let Some(pins) = self.pins.take() {
            pins.close()?;
        }
        if self.offload.loaded().is_some() {
            self.offload.discard();
        }
        self.remove_netns()
    }

    /// Removes the namespace if it is empty: another heddle instance may share it.
    fn remove_netns(&mut self) -> Result<(), PortResourcesError> {
        (self.netns, self.netlink) = Default::default();
        let netns = match Netns::open(self.offload.netns_name()) {
            Err(error) if error.is_not_found() => return Ok(()),
            netns => netns?,
        };
        let links = netns.run(|| Netlink::open()?.links())??;
        if links.iter().all(|link| BUILT_IN_DEVICES.contains(&&*link.name)) {
            Netns::remove(self.offload.netns_name())?;
        }
        Ok(())
    }
}

/// The devices that the kernel creates in every namespace: `lo`, and the fallback devices of the
/// tunnel modules that are loaded.
const BUILT_IN_DEVICES: [&str; 10] = [
    "lo", "tunl0", "sit0", "gre0", "gretap0", "erspan0", "ip_vti0", "ip6_vti0", "ip6tnl0",
    "ip6gre0",
];

/// The pin directory of the heddle instance with this `host.netns`. It may not exist.
pub(super) fn pin_directory(owner: &str) -> PathBuf {
    Path::new(MOUNT_POINT).join(OURS).join(owner)
}

/// Disables IPv6 in this namespace, so that heddle's veth ends send no ND or MLD (RFC 4861, RFC
/// 3810).
fn disable_ipv6() -> io::Result<()> {
    fs::write("/proc/sys/net/ipv6/conf/default/disable_ipv6", "1")
}

fn get_or_try_init<T>(
    cell: &OnceCell<T>,
    init: impl FnOnce() -> Result<T, PortResourcesError>,
) -> Result<&T, PortResourcesError> {
    if let Some(value) = cell.get() {
        return Ok(value);
    }
    let value = init()?;
    Ok(cell.get_or_init(|| value))
}

/// Takes a monitor's events, opening the monitor on first use.
fn poll_monitor(
    monitor: &RefCell<Option<Monitor>>,
    open: impl FnOnce() -> Result<Monitor, PortResourcesError>,
) -> Events {
    match &mut *monitor.borrow_mut() {
        Some(monitor) => monitor.take(),
        none => {
            *none = open().ok();
            Events::of_any_link()
        }
    }
}
