//! Steers flows to workers with a BPF socket filter (`dataplane/xdp/steering.c`) that returns a
//! symmetric flow hash. The kernel takes the hash modulo the number of TAP queues
//! (`tun_select_queue`) or of sockets in a fanout group (`fanout_demux_bpf`).
//!
//! Without it, a TAP sends a flow to the queue that last transmitted it, so a flow can move to
//! another worker. Fragments are hashed on addresses only, so that one worker sees all fragments
//! of a packet. Non-IP frames, and frames with an inline VLAN tag, go to the first queue.

use std::os::fd::OwnedFd;

use aya::include_bytes_aligned;
use rustix::io::Errno;

use netdev::bpf::Object;

static BPF_OBJECT: &[u8] = include_bytes_aligned!("../../xdp/steering.o");

/// The header at which the program's packet data starts.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Layer {
    /// The Ethernet header, for frames that the kernel transmits on a TAP.
    Ethernet,
    /// The network header, for frames that a device has received.
    Network,
}

/// `None` if this process may not use eBPF, as in a user namespace.
pub(super) fn load(layer: Layer) -> Result<Option<OwnedFd>, Errno> {
    let name = if layer == Layer::Ethernet { "heddle_steer" } else { "heddle_fanout" };
    match Object::open(BPF_OBJECT, None)?.load(name, &[]).map_err(|error| error.source) {
        Err(Errno::PERM | Errno::ACCESS | Errno::NOSYS) => Ok(None),
        result => result.map(Some),
    }
}
