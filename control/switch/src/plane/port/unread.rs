//! The frames that a guest's TAP drops because its hypervisor does not read them.
//!
//! Workers count the frames that the TAP refuses them, but only the kernel counts those of
//! offloaded flows.

use dataplane::drops::{PORT_FAILED, PORT_FULL};
use netdev::netlink::{Netlink, TransmitCounts};

use super::{Device, Port};
use crate::plane::sum;

/// The last sample of a TAP that a hypervisor has open.
#[derive(Debug, Clone, Copy)]
pub(super) struct Sample {
    index: u32,
    read: u64,
    dropped: u64,
    /// The port's own count of frames that the TAP has refused.
    counted: u64,
    /// Whether the TAP has dropped frames since the hypervisor last read one.
    is_stalled: bool,
}

impl Port {
    /// Whether the port's guest has stopped reading, so that its TAP drops frames.
    pub fn is_unread(&self) -> bool {
        self.unread.is_some_and(|sample| sample.is_stalled)
    }

    /// Counts the drops that only the kernel has seen since the last call.
    pub(in crate::plane) fn count_unread_frames(&mut self, netlink: &mut Option<Netlink>) {
        let old = self.unread.take();
        let Some(mut sample) = self.sample(netlink) else { return };
        if let Some(old) = old.filter(|old| old.index == sample.index) {
            let dropped = sample.dropped.saturating_sub(old.dropped);
            let missing = dropped.saturating_sub(sample.counted.saturating_sub(old.counted));
            if missing > 0 {
                self.count_drops(PORT_FULL, missing);
                sample.counted += missing;
            }
            sample.is_stalled = sample.read == old.read && (old.is_stalled || dropped > 0);
        }
        self.unread = Some(sample);
    }

    fn sample(&self, netlink: &mut Option<Netlink>) -> Option<Sample> {
        let Device::Socket { link, .. } = &self.device else { return None };
        if !self.spec.is_guest() || !link.carrier {
            return None;
        }
        if netlink.is_none() {
            *netlink = Netlink::open().ok();
        }
        let TransmitCounts { sent: read, dropped, .. } =
            netlink.as_mut()?.transmit_counts(link.index).ok()?;
        let counted = sum(&self.counters, |counters| {
            counters.drops.of(PORT_FULL).read() + counters.drops.of(PORT_FAILED).read()
        });
        Some(Sample { index: link.index, read, dropped, counted, is_stalled: false })
    }
}
