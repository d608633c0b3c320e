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

use super::acl::{AclTable, LOG_BYTES};
use super::btf::Btf;
use super::services::ServiceTable;
use super::table::Table;

/// The bpffs subdirectory of the pinned maps. Its version suffix must change with the layout of an
/// existing map.
const PIN_DIRECTORY: &str = "flows-1";
const TABLE_MAP: &str = "table";
const VETH_FILTER: &str = "heddle_filter";
const PARENT_FILTER: &str = "heddle_lan";

const DEVICE_FILTER: &str = "heddle_vm_match";
const TUNNEL_PROBE: &str = "heddle_probe";
const KERNEL_BTF: &str = "/sys/kernel/btf/vmlinux";
/// The members of `struct sk_buff` that `checksum.h` reads, each with the placeholder constant that
/// the loader replaces by its offset.
const SKB_MEMBERS: [(&str, i32); 3] =
    [("csum_start", SKB_CSUM_START), ("mac_header", SKB_MAC_HEADER), ("ip_summed", SKB_IP_SUMMED)];
const SKB_CSUM_START: i32 = 0x736b_6200;
const SKB_MAC_HEADER: i32 = 0x736b_6201;
const SKB_IP_SUMMED: i32 = 0x736b_6202;

/// The placeholders for whether the programs have each conntrack table.
const HAS_NAT: i32 = 0x7462_6c00;
const HAS_ACLS: i32 = 0x7462_6c01;
/// The placeholder for one less than the flow table's capacity.
const SLOT_MASK: i32 = 0x7462_6c02;

static FLOWS_OBJECT: &[u8] = include_bytes_aligned!("../../xdp/flows.o");
static TRACKING_OBJECT: &[u8] = include_bytes_aligned!("../../xdp/tracking.o");

/// The tc programs that have a variant for service flows, each with the program array and index
/// through which it tail-calls that variant.
const TRACKING_PROGRAMS: [(&str, &str, u32); 4] = [
    (Hook::HostLink.program_name(), "host_classifier", 0),
    ("heddle_veth", "classifiers", VETH_CLASSIFIER),
    ("heddle_tunnel", "classifiers", TUNNEL_CLASSIFIER),
    (VETH_FILTER, "filters", 0),
];

/// The same for the service flows of a balancer on a LAN. A parent's programs continue in these too.
const LAN_PROGRAMS: [(&str, &str, u32); 2] =
    [(Hook::Device.program_name(), "lan_classifier", 0), (DEVICE_FILTER, "lan_filter", 0)];

/// The indices in the program array `classifiers`.
const VETH_CLASSIFIER: u32 = 0;
const TUNNEL_CLASSIFIER: u32 = 1;

/// The loaded programs and their table.
#[derive(Debug)]
pub struct Programs {
    object: Object,
    /// The lazily loaded programs, by name.
    program_fds: HashMap<String, OnceLock<Result<OwnedFd, Errno>>>,
    table: Arc<Table>,
    /// The bit offsets of [`SKB_MEMBERS`] in `struct sk_buff`; `None` if the kernel does not let
    /// programs read them.
    skb_layout: Option<[i32; 3]>,
    /// A lock that keeps the clean-up of stale BPF pins from removing the maps: see
    /// [`Pins::share`].
    _lock: Option<File>,
}

/// Where a tc program runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Hook {
    /// The switch's end of a container's veth. Its packet sockets need [`Programs::socket_filter`].
    Veth,
    /// A TAP device that connects the host's network stack to heddle.
    HostLink,
    /// A network's parent device. Its packet sockets need [`Programs::parent_filter`].
    Parent,
    /// A guest's TAP, or a port of kind `device`. Its packet sockets need
    /// [`Programs::device_filter`]. In flows, it is a [parent](super::DeviceId::parent).
    Device,
    /// The VXLAN device. It needs [`Table::set_underlay`].
    Tunnel,
    /// heddle's end of the transit veth, which carries offloaded packets between heddle's namespace
    /// and the host's.
    TransitInner,
    /// The host's end of the transit veth, which carries offloaded packets between the host's
    /// namespace and heddle's.
    TransitOuter,
}

/// Why flows cannot be offloaded.
#[derive(Debug, Error)]
pub enum Error {
    /// The embedded BPF object lacks the named program or map.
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
    /// Opens the flow offload programs, reusing the maps that an earlier process has pinned, if
    /// any. `seed` must be random. Without `pins`, the maps are new and are freed with their last
    /// user.
    pub fn load(pins: Option<&Pins>, seed: u64) -> Result<Self, Error> {
        let directory = pins.map(|pins| pins.path().join(PIN_DIRECTORY));
        let lock = pins.map(|pins| pins.share(PIN_DIRECTORY)).transpose()?;
        let object = open_flows_object(directory.as_deref()).map_err(io::Error::from)?;
        let flows = map_of(&object, TABLE_MAP)?;
        let table = Table::mmap(flows, is_small_table(flows), map_of(&object, "neighbors")?, seed)?;
        let mut programs = Self {
            program_fds: object.programs().map(|name| (name.clone(), OnceLock::new())).collect(),
            table: Arc::new(table),
            object,
            skb_layout: skb_layout(),
            _lock: lock,
        };
        // With `lockdown=confidentiality`, the kernel refuses programs that read its memory.
        if programs.socket_filter().is_err() && programs.skb_layout.take().is_some() {
            programs.program_fds.values_mut().for_each(|program| drop(program.take()));
        }
        programs.socket_filter()?;
        Ok(programs)
    }

    /// Whether the tc programs validate the offsets of partial checksums from containers. Packets
    /// with invalid offsets take the slow path, which drops them.
    pub const fn validates_checksums(&self) -> bool {
        self.skb_layout.is_some()
    }

    /// Whether the kernel can run the program of [`Hook::Tunnel`]. Before Linux 6.0, a program can
    /// neither read nor set a tunnel packet's local address.
    pub fn supports_tunnels(&self) -> Result<bool, Error> {
        const LOOPBACK_INDEX: u32 = 1;
        const TC_ACT_SHOT: u32 = 2;
        let result = bpf::test_run(self.program(TUNNEL_PROBE)?, LOOPBACK_INDEX, &[0; 64]);
        let (action, _) = result.map_err(|errno| Error::Program(TUNNEL_PROBE.to_owned(), errno))?;
        Ok(action != TC_ACT_SHOT)
    }

    /// Whether an earlier process has left a pinned flow table in this [`Pins`] directory.
    pub fn are_pinned(pins: &Path) -> bool {
        table_pin_path(pins).exists()
    }

    /// The directory of the pinned table, which [`Programs::discard`] removes.
    pub fn directory(pins: &Path) -> PathBuf {
        pins.join(PIN_DIRECTORY)
    }

    /// Disables all flows of a pinned table, and removes its pins. Programs that are still attached
    /// then pass every packet.
    pub fn discard(pins: &Path) -> Result<(), Error> {
        if Self::are_pinned(pins) {
            let table_fd = bpf::open_pinned(&table_pin_path(pins)).map_err(io::Error::from)?;
            Table::disable(table_fd.as_fd())?;
            fs::remove_dir_all(pins.join(PIN_DIRECTORY))?;
        }
        Ok(())
    }

    /// The flow table.
    pub fn table(&self) -> &Arc<Table> {
        &self.table
    }

    /// Loads the programs for service flows, with any of these BPF arrays: the NAT table, and the
    /// conntrack table of ACLs with its meters. `has_lans` adds those for a balancer on a LAN, which
    /// need the NAT table. It revokes all service flows.
    pub fn start_tracking_in(
        &self,
        nat: Option<BorrowedFd<'_>>,
        acl: Option<[BorrowedFd<'_>; 2]>,
        has_lans: bool,
    ) -> Result<ServiceTable, Error> {
        let open_map = |name: &str, [kind, key, value, entries, flags]: bpf::Shape| {
            let create = |entries| bpf::create_map(name, [kind, key, value, entries, flags]);
            if let Some(map) = self.object.maps.get(name) {
                return fcntl_dupfd_cloexec(map, 0);
            }
            match (name, nat, acl) {
                ("lines", Some(map), _)
                | ("acl_lines", _, Some([map, _]))
                | ("meters", _, Some([_, map])) => fcntl_dupfd_cloexec(map, 0),
                ("acls", _, Some(_)) => create(AclTable::ROWS.into()),
                ("acl_log", _, Some(_)) => create(LOG_BYTES),
                _ => create(entries),
            }
        };
        let object = Object::with_maps(TRACKING_OBJECT, open_map).map_err(io::Error::from)?;
        let acls = match acl {
            Some(_) => Some(AclTable::mmap(map_of(&object, "acls")?, map_of(&object, "acl_log")?)?),
            None => None,
        };
        let mut services = ServiceTable::mmap(map_of(&object, "services")?, nat.is_some(), acls)?;
        services.has_lans = has_lans && nat.is_some();
        let constants = [(HAS_NAT, nat.is_some().into()), (HAS_ACLS, acl.is_some().into())];
        // The flows refer to Maglev tables and rows of the programs that these replace.
        self.table.retire_service_flows();
        let mut loaded = Vec::new();
        let lan_programs = LAN_PROGRAMS.into_iter().filter(|_| services.has_lans);
        for (name, array, index) in TRACKING_PROGRAMS.into_iter().chain(lan_programs) {
            let program = self.load_program(&object, name, &constants);
            let program = program.map_err(|errno| Error::Program(name.to_owned(), errno))?;
            loaded.push((map_of(&self.object, array)?, index, program));
        }
        for (array, index, program) in loaded {
            bpf::set_program(array, index, Some(program.as_fd())).map_err(io::Error::from)?;
        }
        Ok(services)
    }

    /// Unloads the programs that [`Programs::start_tracking_in`] loaded in this or an earlier process,
    /// which releases their conntrack tables.
    pub fn stop_tracking(&self) -> Result<(), Error> {
        TRACKING_PROGRAMS.into_iter().chain(LAN_PROGRAMS).try_for_each(|(_, array, index)| {
            Ok(bpf::set_program(map_of(&self.object, array)?, index, None)
                .map_err(io::Error::from)?)
        })
    }

    /// The socket filter that hides offloaded packets from a veth's packet sockets.
    pub fn socket_filter(&self) -> Result<BorrowedFd<'_>, Error> {
        self.program(VETH_FILTER)
    }

    /// The socket filter for a parent device's packet sockets. It hides offloaded packets and the
    /// host's own frames.
    pub fn parent_filter(&self) -> Result<BorrowedFd<'_>, Error> {
        self.program(PARENT_FILTER)
    }

    /// The socket filter that hides offloaded packets from the packet sockets of a [`Hook::Device`].
    pub fn device_filter(&self) -> Result<BorrowedFd<'_>, Error> {
        self.program(DEVICE_FILTER)
    }

    /// Attaches a program ahead of a device's other tc filters, to match heddle's packet sockets,
    /// which also see frames before those filters.
    pub fn attach_first(
        &self,
        netlink: &mut Netlink,
        index: u32,
        hook: Hook,
        handle: u32,
    ) -> Result<(), Error> {
        let name = hook.program_name();
        Ok(netlink.set_first_classifier(index, handle, self.program(name)?, name)?)
    }

    /// Attaches a program to a device, in place of an earlier process's.
    pub fn attach(&self, netlink: &mut Netlink, index: u32, hook: Hook) -> Result<(), Error> {
        let program = self.program(hook.program_name())?;
        let is_ingress = hook != Hook::HostLink;
        Ok(netlink.set_last_classifier((index, is_ingress), 1, program, hook.program_name())?)
    }

    /// Like [`Programs::attach`], for an end of the transit veth in this thread's namespace. It
    /// uses tcx if the kernel supports it, which makes a connection to a published port 1 to 2 %
    /// cheaper. Other devices use `cls_bpf`: on host devices the administrator's filters must run
    /// first, and on container veths a tcx attachment's RCU grace period would delay each
    /// container's start.
    pub fn attach_transit(
        &self,
        netlink: &mut Netlink,
        index: u32,
        hook: Hook,
    ) -> Result<(), Error> {
        match bpf::set_tcx_ingress(index, self.program(hook.program_name())?) {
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
        let result = bpf::test_run(self.program(hook.program_name())?, index, frame);
        let (action, frame) = result.map_err(io::Error::from)?;
        Ok((action == TC_ACT_REDIRECT).then_some(frame))
    }

    fn program(&self, name: &str) -> Result<BorrowedFd<'_>, Error> {
        let loaded = self.program_fds.get(name).ok_or_else(|| Error::Object(name.to_owned()))?;
        let loaded = loaded.get_or_init(|| self.load_program(&self.object, name, &[]));
        loaded.as_ref().map(AsFd::as_fd).map_err(|errno| Error::Program(name.to_owned(), *errno))
    }

    fn load_program(
        &self,
        object: &Object,
        name: &str,
        constants: &[(i32, i32)],
    ) -> Result<OwnedFd, Errno> {
        let offsets = self.skb_layout.unwrap_or_default();
        let replacements = [0, 1, 2].map(|index| (SKB_MEMBERS[index].1, offsets[index]));
        let slot_mask = i32::try_from(self.table.capacity() - 1).map_err(|_| Errno::OVERFLOW)?;
        let replacements = [&replacements[..], &[(SLOT_MASK, slot_mask)], constants].concat();
        object.load(name, &replacements).map_err(|error| error.source)
    }
}

impl Hook {
    const fn program_name(self) -> &'static str {
        match self {
            Self::Veth => "heddle_veth",
            Self::HostLink => "heddle_host",
            Self::Parent => "heddle_parent",
            Self::Device => "heddle_vm",
            Self::Tunnel => "heddle_tunnel",
            Self::TransitInner => "heddle_inner",
            Self::TransitOuter => "heddle_outer",
        }
    }
}

/// Opens the programs' maps, with a small flow table if one is pinned, or if the kernel refuses a
/// full one.
fn open_flows_object(directory: Option<&Path>) -> Result<Object, Errno> {
    let pinned = directory.and_then(|directory| bpf::open_pinned(&directory.join(TABLE_MAP)).ok());
    if !pinned.is_some_and(|table| is_small_table(table.as_fd())) {
        match Object::open(FLOWS_OBJECT, directory) {
            Err(Errno::TOOBIG) => {}
            result => return result,
        }
    }
    Object::with_maps(FLOWS_OBJECT, |name, mut shape| {
        if name == TABLE_MAP {
            let [_, _, value_bytes, values, _] = &mut shape;
            *value_bytes = Table::SMALL_VALUE_BYTES.try_into().map_err(|_| Errno::OVERFLOW)?;
            *values = Table::SMALL_VALUES.try_into().map_err(|_| Errno::OVERFLOW)?;
        }
        bpf::open_map(directory, name, shape)
    })
}

fn is_small_table(map: BorrowedFd<'_>) -> bool {
    bpf::shape_of(map).is_ok_and(|[_, _, bytes, ..]| bytes as usize == Table::SMALL_VALUE_BYTES)
}

fn map_of<'o>(object: &'o Object, name: &str) -> Result<BorrowedFd<'o>, Error> {
    object.maps.get(name).map(AsFd::as_fd).ok_or_else(|| Error::Object(name.to_owned()))
}

fn skb_layout() -> Option<[i32; 3]> {
    let bytes = fs::read(KERNEL_BTF).ok()?;
    let btf = Btf::parse(&bytes)?;
    let offset_of = |name| i32::try_from(btf.bit_offset("sk_buff", name)?).ok();
    let [start, frame, state] = SKB_MEMBERS.map(|(name, _)| offset_of(name));
    // Require `csum_offset` to follow `csum_start` directly, because the program reads both in one
    // load.
    (offset_of("csum_offset")? == start? + 16).then_some([start?, frame?, state?])
}

fn table_pin_path(pins: &Path) -> PathBuf {
    pins.join(PIN_DIRECTORY).join(TABLE_MAP)
}

#[cfg(test)]
::wire::c_header! {
    "loader.h";
    const SKB_CSUM_START, SKB_MAC_HEADER, SKB_IP_SUMMED, HAS_NAT, HAS_ACLS, SLOT_MASK;
    const VETH_CLASSIFIER, TUNNEL_CLASSIFIER;
}
