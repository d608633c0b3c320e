//! Loads the offload programs, and attaches them.
//!
//! Their maps are pinned, and a tc filter stays on its device, so flows outlive the process. The
//! next process loads its own programs over the same maps.

use std::fs::{self, File};
use std::os::fd::{AsFd, BorrowedFd};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fmt, io};

use aya::maps::{Map, MapData, MapError};
use aya::programs::{Program, ProgramError};
use aya::{Ebpf, EbpfError, EbpfLoader, include_bytes_aligned};
use rustix::fs::{FlockOperation, flock};
use thiserror::Error;

use super::table::Table;
use crate::bpf;
use crate::device::netlink::{self, Netlink};
use crate::device::xdp::Pins;
use crate::time::Nanos;

/// The directory of the pins. Another layout of the maps needs another number.
const DIRECTORY: &str = "flows-1";
const TABLE: &str = "table";
const MAPS: [&str; 2] = [TABLE, "verdicts"];
const FILTER: &str = "heddle_filter";

static OBJECT: &[u8] = include_bytes_aligned!("../../xdp/flows.o");

/// The loaded programs and their table.
pub struct Programs {
    ebpf: Ebpf,
    table: Arc<Table>,
    /// Keeps [`Pins::sweep`] from removing the pins. Both processes of a hot restart hold it.
    _lock: Option<File>,
}

/// Where a tc program runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Hook {
    /// The near end of a container's veth. Its packet sockets need [`Programs::socket_filter`].
    Veth,
    /// The TAP by which the host's kernel reaches heddle.
    HostLink,
    /// The transit veth's end in heddle's namespace.
    TransitInner,
    /// Its end in the host's namespace.
    TransitOuter,
}

/// Why flows cannot be offloaded.
#[derive(Debug, Error)]
pub enum Error {
    /// The kernel refused a map.
    #[error("cannot create the flow table: {0}")]
    Load(#[from] EbpfError),
    /// A map is not as expected.
    #[error("cannot open the flow table: {0}")]
    Map(#[from] MapError),
    /// The kernel refused a program.
    #[error("the kernel refuses the tc programs: {0}")]
    Program(#[from] ProgramError),
    /// Pinning or mapping failed.
    #[error("cannot pin or map the flow table: {0}")]
    Io(#[from] io::Error),
    /// The kernel lacks `clsact` or `cls_bpf`, or the device is gone.
    #[error(transparent)]
    Netlink(#[from] netlink::Error),
}

impl Programs {
    /// Loads the programs over the maps of an earlier process, or over new ones. `seed` must be
    /// random. Without `pins`, the maps are new and end with their last user.
    ///
    /// # Errors
    /// [`enum@Error`].
    pub fn load(pins: Option<&Pins>, seed: u64) -> Result<Self, Error> {
        let (mut loader, mut lock) = (EbpfLoader::new(), None);
        if let Some(directory) = pins.map(|pins| pins.path().join(DIRECTORY)) {
            fs::create_dir_all(&directory)?;
            flock(lock.insert(File::open(&directory)?), FlockOperation::LockShared)
                .map_err(io::Error::from)?;
            for name in MAPS {
                loader.map_pin_path(name, directory.join(name));
            }
        }
        let mut ebpf = loader.load(OBJECT)?;
        for (_, program) in ebpf.programs_mut() {
            match program {
                Program::SocketFilter(filter) => filter.load()?,
                Program::SchedClassifier(classifier) => classifier.load()?,
                _ => return Err(ProgramError::UnexpectedProgramType.into()),
            }
        }
        let Some(Map::Array(array)) = ebpf.map(TABLE) else {
            return Err(MapError::ElementNotFound.into());
        };
        let table = Arc::new(Table::map(array.fd().as_fd(), seed)?);
        Ok(Self { ebpf, table, _lock: lock })
    }

    /// Whether an earlier process has left a table in a directory of [`Pins`].
    pub fn are_pinned(pins: &Path) -> bool {
        pinned_table(pins).exists()
    }

    /// Ends all flows of such a table, and removes its pins. Programs that are still attached then
    /// pass every packet.
    ///
    /// # Errors
    /// [`enum@Error`].
    pub fn discard(pins: &Path) -> Result<(), Error> {
        if Self::are_pinned(pins) {
            let array = MapData::from_pin(pinned_table(pins))?;
            Table::map(array.fd().as_fd(), 0)?.lease(Nanos(0));
            fs::remove_dir_all(pins.join(DIRECTORY))?;
        }
        Ok(())
    }

    /// The flow table.
    pub fn table(&self) -> &Arc<Table> {
        &self.table
    }

    /// The filter that keeps offloaded packets from a veth's packet sockets.
    ///
    /// # Errors
    /// [`Error::Program`] if the object lacks it.
    pub fn socket_filter(&self) -> Result<BorrowedFd<'_>, Error> {
        self.program(FILTER)
    }

    /// Attaches a program to a device, in place of an earlier process's.
    ///
    /// # Errors
    /// [`Error::Netlink`].
    pub fn attach(&self, netlink: &mut Netlink, index: u32, hook: Hook) -> Result<(), Error> {
        let (program, is_ingress) = (self.program(hook.program())?, hook != Hook::HostLink);
        Ok(netlink.set_classifier(index, is_ingress, program, hook.program())?)
    }

    /// Runs a hook's program on a frame, as if the loopback device had it (`BPF_PROG_TEST_RUN`).
    /// Returns the frame if the program redirects it.
    ///
    /// # Errors
    /// [`Error::Io`] if the kernel refuses the frame.
    pub fn test_run(&self, hook: Hook, frame: &[u8]) -> Result<Option<Vec<u8>>, Error> {
        const TC_ACT_REDIRECT: u32 = 7;
        let run = bpf::test_run(self.program(hook.program())?, frame);
        let (action, frame) = run.map_err(io::Error::from)?;
        Ok((action == TC_ACT_REDIRECT).then_some(frame))
    }

    fn program(&self, name: &str) -> Result<BorrowedFd<'_>, Error> {
        Ok(self.ebpf.program(name).ok_or(ProgramError::NotLoaded)?.fd()?.as_fd())
    }
}

impl fmt::Debug for Programs {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Programs").finish_non_exhaustive()
    }
}

impl Hook {
    const fn program(self) -> &'static str {
        match self {
            Self::Veth => "heddle_veth",
            Self::HostLink => "heddle_host",
            Self::TransitInner => "heddle_inner",
            Self::TransitOuter => "heddle_outer",
        }
    }
}

fn pinned_table(pins: &Path) -> PathBuf {
    pins.join(DIRECTORY).join(TABLE)
}
