//! Keeps the frames that a device receives from the kernel's stack; packet sockets and XDP still
//! get them, because they come before tc. The filter stays attached when heddle exits.
//!
//! It is classic BPF, which a user namespace may attach too.

use rustix::io::Errno;

use super::netlink::Netlink;
use super::netlink::qdisc::{Classifier, LAST_INGRESS, SECOND_INGRESS};
pub use super::tc::Error;

/// From `linux/pkt_cls.h`. Unlike a drop, it is not counted as one of the device.
const TC_ACT_STOLEN: u32 = 4;
const DISCARD: Classifier<'static> = Classifier::Constant(TC_ACT_STOLEN);

/// Attaches the filter to a device's ingress, in place of the one with the same `handle`. Only the
/// priority of flow offload comes before it, unless another kind of filter has its own.
/// [`Netlink::remove_classifiers`] detaches it.
pub fn attach(netlink: &mut Netlink, index: u32, handle: u32) -> Result<(), Error> {
    match netlink.set_filter(index, SECOND_INGRESS, handle, DISCARD) {
        Err(error) if error.errno() == Some(Errno::INVAL.raw_os_error()) => {
            attach_last(netlink, index, handle)
        }
        result => Ok(result?),
    }
}

/// Like [`attach`], behind the device's other filters.
pub fn attach_last(netlink: &mut Netlink, index: u32, handle: u32) -> Result<(), Error> {
    Ok(netlink.set_filter(index, LAST_INGRESS, handle, DISCARD)?)
}
