//! The XDP program of the packet generator (`dataplane/xdp/generator.c`).
//!
//! Nothing is pinned: the kernel detaches the program when its process ends, for whatever reason.

use std::os::fd::{AsFd, AsRawFd, OwnedFd};

use aya::include_bytes_aligned;
use aya::maps::{HashMap, MapData, PerCpuArray, XskMap};

use super::device::Device;
use super::tables::take_map;
use super::{Cause, Counters, Error, Mode};
use crate::bpf::{self, Object, Shape};

static OBJECT: &[u8] = include_bytes_aligned!("../../../xdp/generator.o");

/// The frames that a [`Selector`] redirects.
#[derive(Clone, Copy, Debug)]
pub enum Selection<'a> {
    /// All frames.
    All,
    /// Frames that end in the generator's stamp.
    Stamps {
        /// The run identifier in the stamp.
        run: u16,
        /// The bytes from the IP header to the payload.
        headers_len: u16,
    },
    /// Frames with one of these fingerprints.
    Fingerprints(&'a [u64]),
    /// Requests to a reflector, and the frames of the runs that were [added](Selector::add_run).
    Reflected {
        /// The maximum number of runs.
        max_runs: usize,
    },
}

/// An XDP program that redirects the selected frames of a device to AF_XDP sockets, and passes all
/// others to the kernel. Dropping it detaches it.
#[derive(derive_more::Debug)]
#[debug("Selector({device:?})")]
pub struct Selector {
    device: Device,
    sockets: XskMap<MapData>,
    counters: PerCpuArray<MapData, [u64; 6]>,
    keys: HashMap<MapData, u64, u32>,
    link: Option<OwnedFd>,
    mode: Mode,
}

impl Selector {
    /// Attaches the program to a device in the calling thread's namespace, in driver mode or else
    /// in skb mode.
    ///
    /// # Errors
    /// [`Error::Occupied`] if the device has another program; [`Error::Attach`];
    /// [`Error::NoDevice`]; [`Error::Refused`].
    pub fn attach(index: u32, selection: Selection<'_>) -> Result<Self, Error> {
        let device = Device::look_up(index)?;
        let refused = device.wrap_error("load the XDP program");
        let (mut selector, program) = Self::load(device, selection).map_err(refused)?;
        let link = bpf::link_xdp(program.as_fd(), index, XDP_FLAGS_DRV_MODE).or_else(|_| {
            selector.mode = Mode::Skb;
            bpf::link_xdp(program.as_fd(), index, XDP_FLAGS_SKB_MODE)
        });
        match link {
            Ok(link) => selector.link = Some(link),
            Err(errno) => return Err(selector.attach_error(errno.into())),
        }
        Ok(selector)
    }

    /// Where the program runs. Zero-copy needs [`Mode::Driver`].
    pub fn mode(&self) -> Mode {
        self.mode
    }

    /// Redirects a receive queue's selected frames to an AF_XDP socket that is bound to it.
    pub fn insert_socket(&mut self, queue: u32, socket: impl AsFd) -> Result<(), Error> {
        let result = self.sockets.set(queue, socket.as_fd().as_raw_fd(), 0);
        result.map_err(self.device.wrap_error("insert a socket into the XDP program"))
    }

    /// With [`Selection::Reflected`], also selects what [`Selection::Stamps`] would.
    pub fn add_run(&mut self, run: u16, headers_len: u16) -> Result<(), Error> {
        let result = self.keys.insert(&u64::from(run), &u32::from(headers_len), 0);
        result.map_err(self.device.wrap_error("add a run to the XDP program"))
    }

    /// Reverts [`Selector::add_run`].
    pub fn remove_run(&mut self, run: u16) -> Result<(), Error> {
        let result = self.keys.remove(&run.into());
        result.map_err(self.device.wrap_error("remove a run from the XDP program"))
    }

    /// The counters, summed over CPUs.
    pub fn counters(&self) -> Result<Counters, Error> {
        Counters::read(&self.counters).map_err(self.device.wrap_error("read the XDP counters"))
    }

    fn load(device: Device, selection: Selection<'_>) -> Result<(Self, OwnedFd), Cause> {
        let mut object = Object::with_maps(OBJECT, |name, shape| {
            bpf::create_map(name, selection.fit(name, shape))
        })?;
        let program = object.load("heddle_gen", &selection.replacements())?;
        let mut selector = Self {
            device,
            sockets: take_map(&mut object, "sockets")?,
            counters: take_map(&mut object, "counters")?,
            keys: take_map(&mut object, "keys")?,
            link: None,
            mode: Mode::Driver,
        };
        if let Selection::Fingerprints(keys) = selection {
            keys.iter().try_for_each(|key| selector.keys.insert(key, &0, 0))?;
        }
        Ok((selector, program))
    }

    fn attach_error(&self, cause: Cause) -> Error {
        match self.device.attached_program() {
            Ok(Some(current)) => self.device.occupied_error(current),
            _ => Error::Attach { device: self.device.name.clone(), mode: Mode::Skb, cause },
        }
    }
}

impl Selection<'_> {
    /// Sets a map's capacity.
    fn fit(self, name: &str, [kind, key, value, capacity, flags]: Shape) -> Shape {
        let to_capacity = |count: usize| u32::try_from(count.max(1)).unwrap_or(u32::MAX);
        let capacity = match (name, self) {
            ("sockets", _) => MAX_QUEUES,
            ("keys", Self::Fingerprints(keys)) => to_capacity(keys.len()),
            ("keys", Self::Reflected { max_runs }) => to_capacity(max_runs),
            _ => capacity,
        };
        [kind, key, value, capacity, flags]
    }

    /// The values of the program's placeholders.
    fn replacements(self) -> [(i32, i32); 3] {
        let (selection, run, headers_len) = match self {
            Self::All => (SELECT_ALL, 0, 0),
            Self::Stamps { run, headers_len } => (SELECT_STAMPS, run, headers_len),
            Self::Fingerprints(_) => (SELECT_FINGERPRINTS, 0, 0),
            Self::Reflected { .. } => (SELECT_REFLECTED, 0, 0),
        };
        [(SELECTION, selection), (RUN, run.into()), (HEADERS_LEN, headers_len.into())]
    }
}

/// The placeholders in the program, which the loader replaces.
const SELECTION: i32 = 0x6765_6e00;
const RUN: i32 = 0x6765_6e01;
const HEADERS_LEN: i32 = 0x6765_6e02;

/// The values of [`SELECTION`].
const SELECT_ALL: i32 = 0;
const SELECT_STAMPS: i32 = 1;
const SELECT_FINGERPRINTS: i32 = 2;
const SELECT_REFLECTED: i32 = 3;

/// The most queues that `ip link add` can give a device (`rtnl_create_link`).
const MAX_QUEUES: u32 = 4096;

/// The attach modes of `linux/if_link.h`.
const XDP_FLAGS_SKB_MODE: u32 = 1 << 1;
const XDP_FLAGS_DRV_MODE: u32 = 1 << 2;

#[cfg(test)]
wire::c_header! {
    "selection.h";
    const SELECTION, RUN, HEADERS_LEN;
    const SELECT_ALL, SELECT_STAMPS, SELECT_FINGERPRINTS, SELECT_REFLECTED;
}
