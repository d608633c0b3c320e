//! Loads a pair of tc programs that share one constant hash map, and attaches them to a device.

use std::collections::HashSet;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};

use aya_obj::Object;
use rustix::io::Errno;
use thiserror::Error;

use super::netlink::{self, Netlink};
use crate::bpf::{self, Instruction, ProgramType};

/// Why the tc programs of a parent are not attached.
#[derive(Debug, Error)]
pub enum Error {
    /// The embedded object cannot be read.
    #[error("the tc programs are damaged: {0}")]
    Object(String),
    /// The kernel refused a program or its map.
    #[error("the kernel refuses the tc programs: {0}")]
    Refused(#[from] Errno),
    /// The kernel lacks `clsact` or `cls_bpf`, or the device is gone.
    #[error(transparent)]
    Netlink(#[from] netlink::Error),
}

/// An object file with one map, and the names of its programs.
pub(super) struct Programs {
    pub object: &'static [u8],
    pub egress: &'static str,
    pub ingress: &'static str,
}

impl Programs {
    /// Attaches both to the device with this index, in place of the filters with the same `handle`.
    pub(super) fn attach(
        &self,
        netlink: &mut Netlink,
        index: u32,
        handle: u32,
        map: &OwnedFd,
    ) -> Result<(), Error> {
        let mut object =
            Object::parse(self.object).map_err(|error| Error::Object(error.to_string()))?;
        let maps = std::mem::take(&mut object.maps);
        let descriptors = maps.iter().map(|(name, own)| (name.as_str(), map.as_raw_fd(), own));
        let relocated = object.relocate_maps(descriptors, &HashSet::new());
        relocated.map_err(|error| Error::Object(error.to_string()))?;
        for (is_ingress, name) in [(false, self.egress), (true, self.ingress)] {
            let function = object.functions.values().find(|function| function.name == name);
            let function = function.ok_or_else(|| Error::Object(name.to_owned()))?;
            let code: Vec<_> = function.instructions.iter().map(Instruction::from).collect();
            let program = bpf::load(ProgramType::Classifier, name, &code)?;
            netlink.set_last_classifier((index, is_ingress), handle, program.as_fd(), name)?;
        }
        Ok(())
    }
}
