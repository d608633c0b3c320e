//! heddle's private network namespace, which keeps the host's stack from answering for or filtering
//! heddle's veth ends. Also holds what AF_XDP ports share (UMEM, BPF pins, fill ring budget) and
//! the netlink link monitors.

use std::cell::{OnceCell, RefCell};
use std::collections::BTreeSet;
use std::num::NonZeroU32;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fs, io};

use dataplane::device::netlink::{self, LinkEvents, Monitor, Netlink};
use dataplane::device::netns::{self, Netns};
use dataplane::device::xdp::{self, MOUNT_POINT, OURS, Pins};
use dataplane::memory::Ledger;
use dataplane::port::af_xdp::{self, Umem};
use thiserror::Error;

use super::bindings::Bindings;
use super::fill::{Budget, Grant};
use super::offload::vxlan;
use super::offload_programs::OffloadPrograms;

/// The private namespace and other resources shared by socket-backed ports, each created on first
/// use.
pub struct PortResources {
    name: String,
    ledger: Arc<Ledger>,
    fill: Budget,
    bindings: Bindings,
    netns: OnceCell<Netns>,
    umem: OnceCell<Umem>,
    pins: OnceCell<Pins>,
    offload: OffloadPrograms,
    /// Of that namespace.
    near: RefCell<Option<Monitor>>,
    /// Of the one that heddle was started in.
    host: RefCell<Option<Monitor>>,
}

/// Netlink link events since the last poll, by namespace.
#[derive(Debug)]
pub(super) struct PortLinkEvents {
    /// In heddle's own namespace.
    pub backstage: LinkEvents,
    /// In the one that heddle was started in.
    pub host: LinkEvents,
    /// Anywhere else: nobody listens there.
    pub elsewhere: LinkEvents,
}

/// Why a shared resource cannot be created.
#[derive(Debug, Error)]
pub enum PortResourcesError {
    /// No namespace.
    #[error(transparent)]
    Netns(#[from] netns::Error),
    /// IPv6 stays on there.
    #[error("cannot disable IPv6 in heddle's private namespace: {0}")]
    Sysctl(io::Error),
    /// The packet memory can't be registered.
    #[error(transparent)]
    Umem(#[from] af_xdp::Error),
    /// Too many AF_XDP queues for so much memory.
    #[error("AF_XDP queues hold three quarters of the packet memory already: raise `host.memory`")]
    Spent,
    /// No place for what outlives heddle.
    #[error(transparent)]
    Pins(#[from] xdp::Error),
    /// The namespace's kernel does not answer.
    #[error(transparent)]
    Netlink(#[from] netlink::Error),
}

impl PortResources {
    /// Nothing yet but this packet memory, of which so many workers have a part, and which the kernel may know already.
    /// `name` is the namespace's, which stays when heddle dies, and also of the directory of what is pinned.
    pub(super) fn new(
        name: String,
        ledger: Arc<Ledger>,
        umem: Option<Umem>,
        workers: usize,
        offload: config::Offload,
    ) -> Self {
        let offload = OffloadPrograms::new(name.clone(), offload);
        let (bindings, netns, pins, near, host) = Default::default();
        let fill = Budget::new(ledger.arena().geometry().small * workers / 4 * 3, workers);
        let umem = umem.map(OnceCell::from).unwrap_or_default();
        Self { name, ledger, fill, bindings, netns, umem, pins, offload, near, host }
    }

    /// The programs of flow offload.
    pub fn offload(&self) -> &OffloadPrograms {
        &self.offload
    }

    /// What of the packet memory is where.
    pub(super) fn ledger(&self) -> &Arc<Ledger> {
        &self.ledger
    }

    /// The AF_XDP sockets of all ports.
    pub(super) fn bindings(&self) -> &Bindings {
        &self.bindings
    }

    /// The packet memory as the kernel knows it, if it does.
    pub(super) fn registered(&self) -> Option<&Umem> {
        self.umem.get()
    }

    /// The namespace.
    ///
    /// # Errors
    ///
    /// [`PortResourcesError::Netns`] and [`PortResourcesError::Sysctl`].
    pub(super) fn netns(&self) -> Result<&Netns, PortResourcesError> {
        get_or_make(&self.netns, || {
            let netns = match Netns::open(&self.name) {
                Err(error) if error.is_not_found() => Netns::create(&self.name)?,
                // What was bound there went with a mount namespace of an earlier heddle's.
                Err(netns::Error::NotNamespace(_)) => {
                    Netns::remove(&self.name)?;
                    Netns::create(&self.name)?
                }
                netns => netns?,
            };
            match netns.run(disable_ipv6)? {
                // A kernel without IPv6.
                Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(netns),
                done => done.map(|()| netns).map_err(PortResourcesError::Sysctl),
            }
        })
    }

    /// The packet memory, as the kernel knows it.
    ///
    /// # Errors
    ///
    /// [`PortResourcesError`].
    pub(super) fn umem(&self) -> Result<&Umem, PortResourcesError> {
        get_or_make(&self.umem, || {
            let ledger = Arc::clone(&self.ledger);
            Ok(self.netns()?.run(|| Umem::register(ledger))??)
        })
    }

    /// Frames that so many queues hold already, which come from the heddle before.
    pub(super) fn held(&self, queues: u32, depth: u32) -> Grant {
        self.fill.note(queues, depth)
    }

    /// Where programs and their maps outlive heddle.
    ///
    /// # Errors
    ///
    /// [`PortResourcesError::Pins`].
    pub(super) fn pins(&self) -> Result<&Pins, PortResourcesError> {
        get_or_make(&self.pins, || Ok(Pins::open(MOUNT_POINT, &self.name)?))
    }

    /// Frames that so many AF_XDP queues are to hold for arrivals. All of them have three quarters
    /// of the workers' small frames at most: the rest is for packets on their way.
    ///
    /// # Errors
    ///
    /// [`PortResourcesError::Spent`].
    pub(super) fn fill(&self, queues: u32) -> Result<Grant, PortResourcesError> {
        let queues = NonZeroU32::new(queues).unwrap_or(NonZeroU32::MIN);
        self.fill.grant(queues).ok_or(PortResourcesError::Spent)
    }

    /// What was heard of devices since the last call. At first any may have changed.
    pub(super) fn listen(&self) -> PortLinkEvents {
        let backstage = match self.netns.get() {
            Some(netns) => hear(&self.near, || Ok(netns.run(Monitor::open)??)),
            None => LinkEvents::Of(BTreeSet::new()),
        };
        let host = hear(&self.host, || Ok(Monitor::open()?));
        PortLinkEvents { backstage, host, elsewhere: LinkEvents::OfAny }
    }

    /// Removes what earlier runs have left for devices that are not wanted any more. To be called
    /// at the start, when all that is wanted has been taken up.
    ///
    /// # Errors
    ///
    /// [`PortResourcesError`].
    pub fn sweep(&mut self) -> Result<(), PortResourcesError> {
        self.offload.adopt();
        if self.offload.loaded().is_none() {
            vxlan::remove(self);
        }
        if pin_directory(&self.name).exists() {
            self.pins()?.sweep()?;
        }
        if self.netns.get().is_none() {
            self.remove_netns()?;
        }
        Ok(())
    }

    /// Removes all of it. To be called when no port is left.
    ///
    /// # Errors
    ///
    /// [`PortResourcesError`].
    pub fn remove(&mut self) -> Result<(), PortResourcesError> {
        (self.umem, self.near) = Default::default();
        if let Some(pins) = self.pins.take() {
            pins.close()?;
        }
        if self.offload.loaded().is_some() {
            self.offload.discard();
        }
        self.remove_netns()
    }

    /// Removes the namespace, if it is there and empty: another heddle may use it as well.
    fn remove_netns(&mut self) -> Result<(), PortResourcesError> {
        self.netns.take();
        let netns = match Netns::open(&self.name) {
            Err(error) if error.is_not_found() => return Ok(()),
            netns => netns?,
        };
        // Nothing but `lo`.
        if netns.run(|| Netlink::open()?.links())??.len() <= 1 {
            Netns::remove(&self.name)?;
        }
        Ok(())
    }
}

/// The directory of the pins of the heddle with this `host.netns`, which may not exist.
pub(super) fn pin_directory(owner: &str) -> PathBuf {
    Path::new(MOUNT_POINT).join(OURS).join(owner)
}

/// Disables IPv6 in this namespace, so that the near ends send no ND or MLD (RFC 4861, RFC 3810).
fn disable_ipv6() -> io::Result<()> {
    fs::write("/proc/sys/net/ipv6/conf/default/disable_ipv6", "1")
}

fn get_or_make<T>(
    cell: &OnceCell<T>,
    make: impl FnOnce() -> Result<T, PortResourcesError>,
) -> Result<&T, PortResourcesError> {
    if let Some(made) = cell.get() {
        return Ok(made);
    }
    let made = make()?;
    Ok(cell.get_or_init(|| made))
}

/// What a monitor has to tell; one that there is not yet listens from now on.
fn hear(
    monitor: &RefCell<Option<Monitor>>,
    open: impl FnOnce() -> Result<Monitor, PortResourcesError>,
) -> LinkEvents {
    match &mut *monitor.borrow_mut() {
        Some(monitor) => monitor.take(),
        none => {
            *none = open().ok();
            LinkEvents::OfAny
        }
    }
}
