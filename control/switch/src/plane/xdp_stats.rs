//! A port's AF_XDP statistics: the counters of its XDP program, and the kernel's counters for its
//! sockets.

use std::sync::Arc;

use dataplane::device::xdp;
use dataplane::port::af_xdp::Meter;

use super::io_backend::IoBackend;
use super::port::{Device, Port};

/// Statistics of a port's AF_XDP sockets, including closed ones.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct XskStats {
    /// Times that the kernel found no frame for what arrives.
    pub fill_ring_empty: u64,
    /// Frames that the kernel refused to send, as invalid.
    pub tx_invalid: u64,
    /// Addresses that the kernel returned, and did not have from heddle.
    pub foreign: u64,
    /// Frames that were not had back when a socket was closed.
    pub quarantined: u64,
}

impl XskStats {
    /// These and those of sockets that have `meters`.
    pub(super) fn with<'m>(self, meters: impl Iterator<Item = &'m Arc<Meter>>) -> Self {
        meters.map(|meter| meter.read()).fold(self, |sum, one| Self {
            fill_ring_empty: sum.fill_ring_empty + one.fill_ring_empty,
            tx_invalid: sum.tx_invalid + one.tx_invalid,
            foreign: sum.foreign + one.foreign,
            quarantined: sum.quarantined + one.quarantined,
        })
    }
}

impl Port {
    /// Whether frames are written and read whole, their Ethernet headers included: no socket finds
    /// the next hop, or completes a checksum.
    pub fn is_raw(&self) -> bool {
        self.driven().is_some_and(IoBackend::is_xdp)
    }

    /// Whether an underlay receives unencrypted VXLAN through the kernel, even if AF_XDP takes ESP.
    pub fn has_kernel_vxlan(&self) -> bool {
        self.driven().is_some_and(IoBackend::has_kernel_vxlan)
    }

    /// Always false: egress goes through the host's kernel.
    pub fn masquerades(&self) -> bool {
        false
    }

    /// What the XDP program of the device did with frames since it was first attached, which an
    /// earlier heddle may have done. `None` without a program.
    pub fn program(&self) -> Option<xdp::Counters> {
        let of_device = |part: &IoBackend| {
            let IoBackend::Xdp { program: Some((program, _)), .. } = part else { return None };
            let warn =
                |error: &_| tracing::warn!(port = self.name(), %error, "cannot read XDP counters");
            program.counters().inspect_err(warn).ok()
        };
        self.driven()?.parts().iter().filter_map(of_device).reduce(|sum, one| xdp::Counters {
            taken: sum.taken + one.taken,
            passed: sum.passed + one.passed,
            unserved: sum.unserved + one.unserved,
            malformed: sum.malformed + one.malformed,
            fragments: sum.fragments + one.fragments,
            unknown_vni: sum.unknown_vni + one.unknown_vni,
        })
    }

    /// What happened at the sockets of the device. `None` if there was none by AF_XDP.
    pub fn sockets(&self) -> Option<XskStats> {
        match self.driven().filter(|drive| drive.is_xdp()) {
            Some(drive) => Some(self.closed.unwrap_or_default().with(drive.meters())),
            None => self.closed,
        }
    }

    /// What drives its device, if sockets do.
    pub(super) fn driven(&self) -> Option<&IoBackend> {
        match &self.device {
            Device::Driven { drive, .. } => Some(drive),
            _ => None,
        }
    }
}
