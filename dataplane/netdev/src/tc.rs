//! Loads an ingress and an egress tc program that share one read-only hash map, and attaches them
//! to a device.

use std::os::fd::AsFd;

use rustix::io::Errno;
use thiserror::Error;

use super::netlink::{self, Netlink};
use crate::bpf::Object;

/// Why the ipvlan or macvlan tc programs could not be attached to a parent device.
#[derive(Debug, Error)]
pub enum Error {
    /// This variant is never returned: a damaged BPF object is reported as the errno `ENOEXEC`.
    #[error("the tc programs are damaged: {0}")]
    Object(String),
    /// The kernel refused a program or its map.
    #[error("the kernel refuses the tc programs: {0}")]
    Refused(#[from] Errno),
    /// The kernel lacks `clsact` or `cls_bpf`, or the device is gone.
    #[error(transparent)]
    Netlink(#[from] netlink::Error),
}

/// Attaches the programs for egress and ingress to a device, in place of the filters with the same
/// `handle`.
pub(super) fn attach(
    netlink: &mut Netlink,
    index: u32,
    handle: u32,
    object: &Object,
    [egress, ingress]: [&str; 2],
) -> Result<(), Error> {
    for (is_ingress, name) in [(false, egress), (true, ingress)] {
        let program = object.load(name, &[]).map_err(|error| error.source)?;
        netlink.set_last_classifier((index, is_ingress), handle, program.as_fd(), name)?;
    }
    Ok(())
}
