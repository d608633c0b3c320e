//! The XDP programs that redirect heddle's frames from a device to the AF_XDP sockets of its
//! queues.
//!
//! On a dedicated device all frames are redirected. On one shared with the host, [`Rule`]s select
//! them and the rest passes to the kernel. The programs are written in C (`dataplane/xdp`), and
//! their objects are embedded in this crate.
//!
//! Link and maps are pinned ([`Pins`]): while heddle is not running its frames are dropped, rather
//! than answered by a host that does not know their connections. The next start adopts the pins;
//! only [`Program::detach`] removes them. The packet generator's [`Selector`] is not pinned.

mod attach;
mod device;
mod error;
mod pins;
mod rule;
mod selector;
mod tables;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::os::fd::{AsFd, AsRawFd};

use aya::include_bytes_aligned;
use aya::maps::{MapData, MapError, PerCpuArray, XskMap};
use aya::programs::{ProgramError, Xdp};
use aya_obj::programs::XdpAttachType;
use rustix::io::Errno;
use zerocopy::FromBytes;

pub use self::attach::{Adoption, Attached};
pub use self::error::{Cause, Error};
pub use self::pins::{BPFFS_TABLES_DIR, InheritedPins, MOUNT_POINT, OURS, Pins, TABLES};
pub use self::rule::{
    BadRules, MAX_ADDRESSES, MAX_BLOCKS, MAX_MACS, MAX_TUNNELS, PortRange, Rule, SpiPrefix,
    Transport,
};
pub use self::selector::{Selection, Selector};
pub use super::netlink::xdp::Mode;

use self::device::Device;
use self::rule::CompiledRules;
use self::tables::{RuleMaps, take_map};
use crate::bpf::{self, Object};

/// An object file, and the name of its program.
type EmbeddedProgram = (&'static [u8], &'static str);

static REDIRECT_ALL: EmbeddedProgram =
    (include_bytes_aligned!("../../../xdp/everything.o"), "heddle_all");
static RULE_PROGRAM: EmbeddedProgram =
    (include_bytes_aligned!("../../../xdp/rules.o"), "heddle_rules");

/// A program's frame counters since it was first attached.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, FromBytes)]
#[repr(C)]
pub struct Counters {
    /// Frames redirected to an AF_XDP socket. Overflows of the socket are counted in its own
    /// statistics.
    pub taken: u64,
    /// Frames passed to the kernel's network stack.
    pub passed: u64,
    /// Frames that matched a rule, but were dropped because their receive queue has no AF_XDP
    /// socket.
    pub unserved: u64,
    /// Frames passed to the kernel because a header is truncated or inconsistent; included in
    /// `passed`.
    pub malformed: u64,
    /// First fragments of heddle's tunnel packets. They are passed to the kernel like the later
    /// fragments, and included in `passed`.
    pub fragments: u64,
    /// VXLAN packets on heddle's UDP port with an unknown VNI, which may belong to a kernel VXLAN
    /// device; included in `passed`.
    pub unknown_vni: u64,
}

impl Counters {
    fn read(map: &PerCpuArray<MapData, [u64; 6]>) -> Result<Self, MapError> {
        let counts = map.get(&0, 0)?;
        let sums: [u64; 6] =
            std::array::from_fn(|index| counts.iter().map(|per_cpu| per_cpu[index]).sum());
        Ok(zerocopy::transmute!(sums))
    }
}

/// heddle's XDP program for one device. Dropping it does not detach it.
#[derive(derive_more::Debug)]
#[debug("Program({device:?}, {} rules)", rules.len())]
pub struct Program {
    device: Device,
    map_names: Vec<String>,
    pins: pins::LockedDir,
    /// The loaded program, until it is attached.
    loaded_program: Option<Xdp>,
    sockets: XskMap<MapData>,
    counters: PerCpuArray<MapData, [u64; 6]>,
    rule_maps: Option<RuleMaps>,
    rules: BTreeSet<Rule>,
}

impl Program {
    /// Loads the program that redirects all frames, for a device in the calling thread's namespace.
    /// It has no effect until it is attached.
    ///
    /// # Errors
    /// [`Error::NoDevice`]; [`Error::InUse`]; [`Error::Refused`] if the kernel rejects the program;
    /// [`Error::Pins`].
    pub fn load(pins: &Pins, index: u32) -> Result<Self, Error> {
        Self::load_object(REDIRECT_ALL, pins, index)
    }

    /// Loads the program that redirects the frames that match its rules. There are none at first;
    /// they can be set before it is attached. An earlier process's rules apply until the first
    /// change.
    pub fn load_with_rules(pins: &Pins, index: u32) -> Result<Self, Error> {
        Self::load_object(RULE_PROGRAM, pins, index)
    }

    /// Checks that the kernel can load the rule-matching XDP program. Nothing is pinned or
    /// attached.
    pub fn check_support() -> Result<(), Cause> {
        let (bytes, name) = RULE_PROGRAM;
        Object::open(bytes, None)?.load(name, &[])?;
        Ok(())
    }

    fn load_object((bytes, name): EmbeddedProgram, pins: &Pins, index: u32) -> Result<Self, Error> {
        let device = Device::look_up(index)?;
        let pins = pins.lock_device_dir(&device)?;
        let refused = device.wrap_error("load the XDP program");
        let try_load = || -> Result<_, Cause> {
            let mut object = Object::open(bytes, Some(&pins.path))?;
            // Pin the program, because `aya` can take over a program that it has not loaded itself
            // only from a bpffs pin.
            pins.unpin(name)?;
            bpf::pin(object.load(name, &[])?.as_fd(), &pins.pin_path(name))?;
            let loaded_program = Xdp::from_pin(pins.pin_path(name), XdpAttachType::Interface)?;
            pins.unpin(name)?;
            Ok(Self {
                map_names: object.maps.keys().cloned().collect(),
                loaded_program: Some(loaded_program),
                sockets: take_map(&mut object, "sockets")?,
                counters: take_map(&mut object, "counters")?,
                rule_maps: (name == RULE_PROGRAM.1)
                    .then(|| RuleMaps::from_object(&mut object))
                    .transpose()?,
                rules: BTreeSet::new(),
                device,
                pins,
            })
        };
        try_load().map_err(refused)
    }

    /// Whether an earlier heddle process's XDP program is still attached. It has no sockets, so it
    /// drops the frames that it matches.
    pub fn has_earlier(&self) -> bool {
        self.pins.pin_path(pins::LINK_PIN).exists()
    }

    /// Replaces all rules. Frames that match both the old and the new rules are redirected
    /// throughout.
    ///
    /// # Errors
    /// [`Error::Rules`], and nothing is changed; [`Error::TakesEverything`]; [`Error::Refused`],
    /// and some of the old or new rules may be in effect.
    pub fn set_rules(&mut self, rules: impl IntoIterator<Item = Rule>) -> Result<(), Error> {
        let rules: BTreeSet<Rule> = rules.into_iter().collect();
        let compiled = self.compile_rules(&rules)?;
        let Some(tables) = &mut self.rule_maps else {
            return Err(Error::TakesEverything { device: self.device.name.clone() });
        };
        tables.sync_to(&compiled).map_err(self.device.wrap_error("change the XDP rules"))?;
        self.rules = rules;
        Ok(())
    }

    /// Checks that rules are valid and fit the maps, without setting them.
    pub fn check_rules(&self, rules: &[Rule]) -> Result<(), Error> {
        self.compile_rules(rules).map(drop)
    }

    fn compile_rules<'a>(
        &self,
        rules: impl IntoIterator<Item = &'a Rule>,
    ) -> Result<CompiledRules, Error> {
        CompiledRules::new(rules)
            .map_err(|source| Error::Rules { device: self.device.name.clone(), source })
    }

    /// Adds a rule. The first rule change also removes any rules that an earlier heddle process
    /// left.
    pub fn add_rule(&mut self, rule: Rule) -> Result<(), Error> {
        let rules = self.rules.iter().copied().chain([rule]).collect::<Vec<_>>();
        self.set_rules(rules)
    }

    /// Removes a rule, if present. The first rule change also removes any rules that an earlier
    /// heddle process left.
    pub fn remove_rule(&mut self, rule: &Rule) -> Result<(), Error> {
        let rules = self.rules.iter().copied().filter(|other| other != rule).collect::<Vec<_>>();
        self.set_rules(rules)
    }

    /// The rules that were set.
    pub fn rules(&self) -> &BTreeSet<Rule> {
        &self.rules
    }

    /// Redirects a receive queue's frames to an AF_XDP socket that is bound to it. The kernel
    /// removes a socket from the map when it is closed.
    ///
    /// # Errors
    /// [`Error::Refused`] if it is another kind of socket, or the queue's number is above 255.
    pub fn insert_socket(&mut self, queue: u32, socket: impl AsFd) -> Result<(), Error> {
        let result = self.sockets.set(queue, socket.as_fd().as_raw_fd(), 0);
        result.map_err(self.device.wrap_error("insert a socket into the XDP program"))
    }

    /// Removes a queue's socket, if it has one. Matching frames are then dropped.
    pub fn remove_socket(&mut self, queue: u32) -> Result<(), Error> {
        match self.sockets.unset(queue).map_err(Cause::from) {
            Err(cause) if cause.errno() == Some(Errno::NOENT.raw_os_error()) => Ok(()),
            result => {
                result.map_err(self.device.wrap_error("remove a socket from the XDP program"))
            }
        }
    }

    /// The counters, summed over CPUs.
    pub fn counters(&self) -> Result<Counters, Error> {
        Counters::read(&self.counters).map_err(self.device.wrap_error("read the XDP counters"))
    }

    fn loaded_xdp(&mut self) -> Result<&mut Xdp, Cause> {
        Ok(self.loaded_program.as_mut().ok_or(ProgramError::AlreadyAttached)?)
    }
}

#[cfg(test)]
wire::c_header! {
    "xdp_counters.h";
    struct counters = Counters { taken, passed, unserved, malformed, fragments, unknown_vni }
}
