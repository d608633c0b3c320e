//! Keeps the frames that a device receives from the kernel's stack; packet sockets and XDP still
//! get them. The tc program (`dataplane/xdp/isolate.c`) stays attached when heddle exits.

use std::os::fd::{AsFd, OwnedFd};

use aya::include_bytes_aligned;
use rustix::io::Errno;

use super::netlink::Netlink;
pub use super::tc::Error;
use crate::bpf::Object;

static BPF_OBJECT: &[u8] = include_bytes_aligned!("../../xdp/isolate.o");
const PROGRAM_NAME: &str = "heddle_isolate";

/// The loaded program, which any number of devices can share.
#[derive(Debug)]
pub struct Program(OwnedFd);

impl Program {
    /// Loads the program.
    pub fn load() -> Result<Self, Error> {
        let program = Object::open(BPF_OBJECT, None)?.load(PROGRAM_NAME, &[]);
        Ok(Self(program.map_err(|error| error.source)?))
    }

    /// Attaches the program to a device's ingress, in place of the filter with the same `handle`.
    /// It comes first, unless another kind of filter has that priority.
    /// [`Netlink::remove_classifiers`] detaches it.
    pub fn attach(&self, netlink: &mut Netlink, index: u32, handle: u32) -> Result<(), Error> {
        let program = self.0.as_fd();
        match netlink.set_first_classifier(index, handle, program, PROGRAM_NAME) {
            Err(error) if error.errno() == Some(Errno::INVAL.raw_os_error()) => {
                self.attach_last(netlink, index, handle)
            }
            result => Ok(result?),
        }
    }

    /// Like [`Program::attach`], behind the device's other filters.
    pub fn attach_last(&self, netlink: &mut Netlink, index: u32, handle: u32) -> Result<(), Error> {
        Ok(netlink.set_last_classifier((index, true), handle, self.0.as_fd(), PROGRAM_NAME)?)
    }
}
