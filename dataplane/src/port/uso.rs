//! Whether the kernel accepts UDP GSO packets with a virtio-net header (USO, Linux 6.2).
//!
//! Without it TAPs and packet sockets reject coalesced datagrams, and a packet socket loses every
//! UDP GSO packet that it should receive.

use std::sync::{OnceLock, mpsc};
use std::thread;

use netdev::netns;

use super::tap;
use crate::offload::Capabilities;

static USO_SUPPORTED: OnceLock<bool> = OnceLock::new();

/// Whether the kernel supports UDP segmentation offload (USO). Unless a TAP has been opened before,
/// the first call probes with a TAP in a temporary namespace, and returns false if that is not
/// permitted. It may block, so workers must not call it.
pub fn is_supported() -> bool {
    *USO_SUPPORTED.get_or_init(|| probe().unwrap_or(false))
}

/// The offloads of a TAP or a packet socket on this kernel. It may block, so workers must not call
/// it.
pub(super) fn capabilities() -> Capabilities {
    Capabilities { udp_gso: is_supported(), ..Capabilities::VNET }
}

/// Whether USO is known to be missing. This never blocks.
#[inline]
pub(super) fn is_unsupported() -> bool {
    USO_SUPPORTED.get() == Some(&false)
}

/// Caches whether the kernel supports UDP segmentation offload, as found by setting a TAP's
/// offloads.
pub(super) fn record_support(supported: bool) {
    let _ = USO_SUPPORTED.set(supported);
}

fn probe() -> Option<bool> {
    let (sender, receiver) = mpsc::channel();
    // Probe on a separate thread, so that the caller does not wait the 20 ms that closing the TAP
    // takes.
    let run_probe = move || {
        netns::isolated(move || {
            let queue = tap::device::open_queue("probe").ok()?;
            sender.send(tap::device::set_offloads(&queue).ok()?).ok()
        })
    };
    thread::Builder::new().name("probe".to_owned()).spawn(run_probe).ok()?;
    receiver.recv().ok()
}
