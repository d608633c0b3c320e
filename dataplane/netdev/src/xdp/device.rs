//! The network device of an XDP program: queries the attached program, and builds errors that name
//! the device.

use std::thread;
use std::time::{Duration, Instant};

use aya::programs::{ProgramInfo, loaded_programs};
use rustix::io::Errno;

use super::{Cause, Error};
use crate::netlink::Netlink;
use crate::netlink::xdp::AttachedProgram;
use crate::netns::Netns;

/// How long the kernel may take to release a detached program.
const DETACH_TIMEOUT: Duration = Duration::from_secs(10);
/// How often to check whether the kernel has released a detached program. Spinning would delay the
/// kernel's work.
const POLL_INTERVAL: Duration = Duration::from_micros(200);

/// A network device, with the name that it had at lookup time.
#[derive(Debug)]
pub(super) struct Device {
    pub(super) index: u32,
    pub(super) name: String,
    pub(super) netns_inode: u64,
}

impl Device {
    /// Looks a device up in the calling thread's namespace.
    pub(super) fn look_up(index: u32) -> Result<Self, Error> {
        let link = Netlink::open()?.link_at(index)?.ok_or(Error::NoDevice(index))?;
        Ok(Self { index, name: link.name, netns_inode: Netns::current()?.identity()?.inode })
    }

    pub(super) fn attached_program(&self) -> Result<Option<AttachedProgram>, Error> {
        if Netns::current()?.identity()?.inode != self.netns_inode {
            return Err(Error::OtherNamespace { device: self.name.clone() });
        }
        match Netlink::open()?.xdp(self.index) {
            Err(error) if error.errno() == Some(Errno::NODEV.raw_os_error()) => {
                Err(Error::NoDevice(self.index))
            }
            result => Ok(result?),
        }
    }

    /// Waits until a program is detached. The kernel does that asynchronously, after the last pin
    /// and descriptor are gone.
    pub(super) fn wait_until_detached(&self, program: u32) -> Result<(), Error> {
        let deadline = Instant::now() + DETACH_TIMEOUT;
        loop {
            match self.attached_program() {
                Ok(Some(current)) if current.program == program => {}
                Ok(_) | Err(Error::NoDevice(_)) => return Ok(()),
                Err(error) => return Err(error),
            }
            if Instant::now() > deadline {
                return Err(Error::StillAttached { device: self.name.clone() });
            }
            thread::sleep(POLL_INTERVAL);
        }
    }

    pub(super) fn occupied_error(&self, current: AttachedProgram) -> Error {
        let info = program_info(current.program);
        let name = info.as_ref().and_then(ProgramInfo::name_as_str).unwrap_or_default().to_owned();
        Error::Occupied { device: self.name.clone(), program: current.program, name }
    }

    pub(super) fn wrap_error<E: Into<Cause>>(
        &self,
        operation: &'static str,
    ) -> impl FnOnce(E) -> Error + use<E> {
        let device = self.name.clone();
        move |cause| Error::Refused { operation, device, cause: cause.into() }
    }
}

/// The information about a program ID, if the program is still loaded.
pub(super) fn program_info(program_id: u32) -> Option<ProgramInfo> {
    loaded_programs().flatten().find(|info| info.id() == program_id)
}
