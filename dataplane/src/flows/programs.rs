//! Loads the offload programs, and attaches them.
//!
//! Their maps are pinned, and a tc filter stays on its device, so flows outlive the process. The
//! next process loads its own programs over the same maps.
//!
//! The verifier takes 10 to 20 ms for each larger program, so each is loaded on its first use.

use std::collections::HashMap;
use std::fs::{self, File};
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};

use aya::include_bytes_aligned;
use netdev::bpf::{self, Object};
use netdev::netlink::{self, Netlink};
use netdev::xdp::Pins;
use rustix::io::{Errno, fcntl_dupfd_cloexec};
use thiserror::Error;

use super::btf::Btf;
use super::services::ServiceTable;
use super::table::Table;
use crate::time::Nanos;

/// The bpffs subdirectory of the pinned maps. Its version suffix must change with the maps' layout.
const PIN_DIRECTORY: &str = "flows-1";
const TABLE_MAP: &str = "table";
const VETH_FILTER: &str = "heddle_filter";
const PARENT_FILTER: &str = "heddle_lan";

const KERNEL_BTF: &str = "/sys/kernel/btf/vmlinux";
/// The members of `struct sk_buff` that `checksum.h` reads, each with the placeholder constant that the loader replaces by its offset.
const SKB_MEMBERS: [(&str, i32); 3] =
    [("csum_start", 0x736b_6200), ("mac_header", 0x736b_6201), ("ip_summed", 0x736b_6202)];

static OBJECT: &[u8] = include_bytes_aligned!("../../xdp/flows.o");
static TRACKING_OBJECT: &[u8] = include_bytes_aligned!("../../xdp/tracking.o");

/// The programs that have a version with service flows, each with the program array and the index by which it calls that version.
const TRACKING_PROGRAMS: [(&str, &str, u32); 3] = [
    ("heddle_veth", "classifiers", 0),
    ("heddle_tunnel", "classifiers", 1),
    (VETH_FILTER, "filters", 0),
];

/// The loaded programs and their table.
#[derive(Debug)]
pub struct Programs {
    object: Object,
    /// The lazily loaded programs, by name.
    loaded: HashMap<String, OnceLock<Result<OwnedFd, Errno>>>,
    table: Arc<Table>,
    /// The bit offsets of [`SKB_MEMBERS`], if programs can read them.
    skb_layout: Option<[i32; 3]>,
    /// A lock that keeps the clean-up of stale BPF pins from removing the maps: see [`Pins::share`].
    _lock: Option<File>,
}

/// Where a tc program runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Hook {
    /// The switch's end of a container's veth. Its packet sockets need [`Programs::socket_filter`].
    Veth,
    /// The TAP by which the host's kernel reaches heddle.
    HostLink,
    /// A network's parent device. Its packet sockets need [`Programs::parent_filter`].
    Parent,
    /// The VXLAN device. It needs [`Table::set_underlay`].
    Tunnel,
    /// The end in heddle's namespace of the transit veth, which carries offloaded packets between that namespace and the host's.
    TransitInner,
    /// The host's end of the transit veth, which carries offloaded packets between the host's namespace and heddle's.
    TransitOuter,
}

/// Why flows cannot be offloaded.
#[derive(Debug, Error)]
pub enum Error {
    /// The embedded object lacks this part.
    #[error("the offload programs are damaged: {0}")]
    Object(String),
    /// The kernel refused a program.
    #[error("the kernel refuses the BPF program `{0}`: {1}")]
    Program(String, Errno),
    /// The kernel refused a map, its pin or its mapping.
    #[error("cannot create, pin or map the flow table: {0}")]
    Io(#[from] io::Error),
    /// The kernel lacks `clsact` or `cls_bpf`, or the device is gone.
    #[error(transparent)]
    Netlink(#[from] netlink::Error),
}

impl Programs {
    /// Opens the flow offload programs, reusing the maps that an earlier process has pinned, if any. `seed` must be
    /// random. Without `pins`, the maps are new and are freed with their last user.
    pub fn load(pins: Option<&Pins>, seed: u64) -> Result<Self, Error> {
        let directory = pins.map(|pins| pins.path().join(PIN_DIRECTORY));
        let lock = pins.map(|pins| pins.share(PIN_DIRECTORY)).transpose()?;
        // Removes an obsolete map that commit 713f164 pinned.
        let _ = directory.as_ref().map(|directory| fs::remove_file(directory.join("paths")));
        let object = Object::open(OBJECT, directory.as_deref()).map_err(io::Error::from)?;
        let mut programs = Self {
            loaded: object.programs().map(|name| (name.clone(), OnceLock::new())).collect(),
            table: Arc::new(Table::map(map_of(&object, TABLE_MAP)?, seed)?),
            object,
            skb_layout: skb_layout(),
            _lock: lock,
        };
        // With `lockdown=confidentiality`, the kernel refuses programs that read its memory.
        if programs.socket_filter().is_err() && programs.skb_layout.take().is_some() {
            programs.loaded.values_mut().for_each(|program| drop(program.take()));
        }
        programs.socket_filter()?;
        Ok(programs)
    }

    /// Whether the tc programs check where a container's partial checksum will be written. Packets that fail take the
    /// slow path, which drops them.
    pub const fn validates_checksums(&self) -> bool {
        self.skb_layout.is_some()
    }

    /// Whether an earlier process has left a table in a directory of [`Pins`].
    pub fn are_pinned(pins: &Path) -> bool {
        pinned_table(pins).exists()
    }

    /// The directory of the pinned table, which [`Programs::discard`] removes.
    pub fn directory(pins: &Path) -> PathBuf {
        pins.join(PIN_DIRECTORY)
    }

    /// Disables all flows of a pinned table, and removes its pins. Programs that are still attached
    /// then pass every packet.
    pub fn discard(pins: &Path) -> Result<(), Error> {
        if Self::are_pinned(pins) {
            let array = bpf::open_pinned(&pinned_table(pins)).map_err(io::Error::from)?;
            Table::map(array.as_fd(), 0)?.lease(Nanos(0));
            fs::remove_dir_all(pins.join(PIN_DIRECTORY))?;
        }
        Ok(())
    }

    /// The flow table.
    pub fn table(&self) -> &Arc<Table> {
        &self.table
    }

    /// Makes the programs of veths and tunnels apply [service flows](super::ServiceFlow), with the conntrack table in this BPF array.
    /// That takes over 100 ms, and lasts beyond the process.
    pub fn start_tracking(&self, conntrack: BorrowedFd<'_>) -> Result<ServiceTable, Error> {
        let open = |name: &str, shape| match self.object.maps.get(name) {
            Some(map) => fcntl_dupfd_cloexec(map, 0),
            None if name == "lines" => fcntl_dupfd_cloexec(conntrack, 0),
            None => bpf::create_map(name, shape),
        };
        let object = Object::with_maps(TRACKING_OBJECT, open).map_err(io::Error::from)?;
        for (name, array, index) in TRACKING_PROGRAMS {
            let array = map_of(&self.object, array)?;
            let set = |program: OwnedFd| bpf::set_program(array, index, Some(program.as_fd()));
            self.verify(&object, name)
                .and_then(set)
                .map_err(|errno| Error::Program(name.to_owned(), errno))?;
        }
        Ok(ServiceTable::map(map_of(&object, "services")?)?)
    }

    /// Unloads the programs of [`Programs::start_tracking`], also an earlier process's, which releases their conntrack table.
    pub fn stop_tracking(&self) -> Result<(), Error> {
        TRACKING_PROGRAMS.into_iter().try_for_each(|(_, array, index)| {
            Ok(bpf::set_program(map_of(&self.object, array)?, index, None)
                .map_err(io::Error::from)?)
        })
    }

    /// The filter that keeps offloaded packets from a veth's packet sockets.
    pub fn socket_filter(&self) -> Result<BorrowedFd<'_>, Error> {
        self.program(VETH_FILTER)
    }

    /// The filter for a parent's packet sockets, which also excludes the host's frames.
    pub fn parent_filter(&self) -> Result<BorrowedFd<'_>, Error> {
        self.program(PARENT_FILTER)
    }

    /// Attaches the [`Hook::Parent`] program ahead of the device's other tc filters, since heddle's packet sockets also
    /// see frames before them.
    pub fn attach_parent(
        &self,
        netlink: &mut Netlink,
        index: u32,
        handle: u32,
    ) -> Result<(), Error> {
        let name = Hook::Parent.program();
        Ok(netlink.set_first_classifier(index, handle, self.program(name)?, name)?)
    }

    /// Attaches a program to a device, in place of an earlier process's.
    pub fn attach(&self, netlink: &mut Netlink, index: u32, hook: Hook) -> Result<(), Error> {
        let (program, is_ingress) = (self.program(hook.program())?, hook != Hook::HostLink);
        Ok(netlink.set_last_classifier((index, is_ingress), 1, program, hook.program())?)
    }

    /// As [`Programs::attach`], for an end of the transit veth in this thread's namespace. It uses tcx where the kernel has it,
    /// which makes a connection to a published port 1 to 2 % cheaper. Other devices keep `cls_bpf`: an administrator's filters
    /// must run first on those of the host, and the RCU grace period of an attachment would delay each container's start.
    pub fn attach_transit(
        &self,
        netlink: &mut Netlink,
        index: u32,
        hook: Hook,
    ) -> Result<(), Error> {
        match bpf::set_tcx_ingress(index, self.program(hook.program())?) {
            // `EEXIST`: this program is already attached.
            Ok(()) | Err(Errno::EXIST) => Ok(()),
            Err(_) => self.attach(netlink, index, hook),
        }
    }

    /// Runs a hook's program on a frame, as if the loopback device had it (`BPF_PROG_TEST_RUN`).
    /// Returns the frame if the program redirects it.
    ///
    /// # Errors
    /// [`Error::Io`] if the kernel refuses the frame.
    pub fn test_run(&self, hook: Hook, frame: &[u8]) -> Result<Option<Vec<u8>>, Error> {
        self.test_run_on(hook, 1, frame)
    }

    /// As [`Programs::test_run`], for the device with this index in the thread's namespace.
    pub fn test_run_on(
        &self,
        hook: Hook,
        index: u32,
        frame: &[u8],
    ) -> Result<Option<Vec<u8>>, Error> {
        const TC_ACT_REDIRECT: u32 = 7;
        let result = bpf::test_run(self.program(hook.program())?, index, frame);
        let (action, frame) = result.map_err(io::Error::from)?;
        Ok((action == TC_ACT_REDIRECT).then_some(frame))
    }

    fn program(&self, name: &str) -> Result<BorrowedFd<'_>, Error> {
        let loaded = self.loaded.get(name).ok_or_else(|| Error::Object(name.to_owned()))?;
        let loaded = loaded.get_or_init(|| self.verify(&self.object, name));
        loaded.as_ref().map(AsFd::as_fd).map_err(|errno| Error::Program(name.to_owned(), *errno))
    }

    fn verify(&self, object: &Object, name: &str) -> Result<OwnedFd, Errno> {
        let offsets = self.skb_layout.unwrap_or_default();
        let replacements = [0, 1, 2].map(|index| (SKB_MEMBERS[index].1, offsets[index]));
        object.load(name, &replacements).map_err(|error| error.source)
    }
}

impl Hook {
    const fn program(self) -> &'static str {
        match self {
            Self::Veth => "heddle_veth",
            Self::HostLink => "heddle_host",
            Self::Parent => "heddle_parent",
            Self::Tunnel => "heddle_tunnel",
            Self::TransitInner => "heddle_inner",
            Self::TransitOuter => "heddle_outer",
        }
    }
}

fn map_of<'o>(object: &'o Object, name: &str) -> Result<BorrowedFd<'o>, Error> {
    object.maps.get(name).map(AsFd::as_fd).ok_or_else(|| Error::Object(name.to_owned()))
}

fn skb_layout() -> Option<[i32; 3]> {
    let bytes = fs::read(KERNEL_BTF).ok()?;
    let btf = Btf::parse(&bytes)?;
    let offset = |name| i32::try_from(btf.bit_offset("sk_buff", name)?).ok();
    let [start, frame, state] = SKB_MEMBERS.map(|(name, _)| offset(name));
    // The program reads `csum_start` and `csum_offset` together.
    (offset("csum_offset")? == start? + 16).then_some([start?, frame?, state?])
}

fn pinned_table(pins: &Path) -> PathBuf {
    pins.join(PIN_DIRECTORY).join(TABLE_MAP)
}
