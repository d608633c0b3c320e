//! The I/O backend that a port's device currently uses: why it was chosen, how it is shown and
//! stopped, and which device changes require reopening it.

use std::fmt;
use std::sync::Arc;

use dataplane::device::netlink::{Link, Netlink};
use dataplane::device::netns::Netns;
use dataplane::device::xdp::{self, Program};
use dataplane::port::af_xdp::{self, Meter};

use super::IoBackendError;
use super::receiver::Receiver;
use super::stack::Stack;
use crate::plane::esp;
use crate::plane::fill::Grant;
use crate::plane::frame_match::FrameMatch;
use crate::plane::offloads::TurnedOff;
use crate::plane::published::XdpUnavailable;

/// The I/O backend of a device.
#[derive(Debug)]
pub enum IoBackend {
    /// Packet sockets.
    Packet(BackendReason),
    /// UDP sockets, for the packets of peers.
    Udp {
        /// Why.
        why: BackendReason,
        /// Those for ESP.
        esp: esp::Sockets,
        /// Why AF_XDP has not taken their place, though ports are published.
        refused: Option<XdpUnavailable>,
    },
    /// An XDP program and AF_XDP sockets.
    Xdp {
        /// The program, and where it runs. It stays on the device when heddle dies. `None` while the heddle before
        /// this one has it.
        program: Option<(Box<Program>, xdp::Mode)>,
        /// Who moves the bytes.
        mode: af_xdp::Mode,
        /// Queues that are served.
        queues: usize,
        /// What the kernel counts at their sockets.
        meters: Vec<Arc<Meter>>,
        /// What the queues hold for arrivals.
        fill: Grant,
        /// What was turned off at the device.
        off: Option<TurnedOff>,
        /// Why.
        why: BackendReason,
        /// The device, as it was when the sockets were bound.
        receiver: Box<Receiver>,
    },
    /// AF_XDP on the lower devices of a bond, a bridge or a VLAN device, and packet sockets that
    /// transmit by the device itself.
    Lower {
        /// A [`IoBackend::Xdp`] for each lower device.
        devices: Vec<IoBackend>,
        /// Why.
        why: BackendReason,
    },
}

/// Why a device has its I/O backend.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum BackendReason {
    /// It was asked for.
    Asked,
    /// Super-packets cross a veth whole only by packet sockets.
    Veth,
    /// Hardware has receive queues that AF_XDP can have to itself.
    Hardware,
    /// Other devices of the kernel's copy for AF_XDP, and cut super-packets.
    Virtual,
    /// The driver copies for AF_XDP, and sockets take trains of packets.
    Copies,
    /// AF_XDP was preferred, and is not used for this reason.
    NoXdp(String),
    /// What is published comes by it alone.
    Published,
    /// The program must know which frames are not the host's, and here any may be.
    Stations,
    /// The tc program of a parent would not see the frames that AF_XDP takes.
    Offload,
}

const COPIES: &str = "the driver would copy for AF_XDP";

impl IoBackend {
    /// Whether AF_XDP receives the frames.
    pub(in crate::plane) fn is_xdp(&self) -> bool {
        matches!(self, Self::Xdp { .. } | Self::Lower { .. })
    }

    /// Whether clear VXLAN goes through the kernel, by UDP sockets or a VXLAN device.
    pub(in crate::plane) fn has_kernel_vxlan(&self) -> bool {
        matches!(self, Self::Udp { .. }) || self.receivers().any(|receiver| receiver.passes_vxlan)
    }

    /// Why it is driven so.
    pub(in crate::plane) fn why(&self) -> &BackendReason {
        let (Self::Packet(why)
        | Self::Udp { why, .. }
        | Self::Xdp { why, .. }
        | Self::Lower { why, .. }) = self;
        why
    }

    /// For each of its [parts](Self::parts), why hardware is not driven in a better mode.
    pub(in crate::plane) fn refusals(&self) -> Vec<Option<String>> {
        let refusal = |part: &Self| match (part, part.why()) {
            (Self::Xdp { receiver, .. }, _) => receiver.refusal.clone(),
            (_, BackendReason::Copies) => Some(COPIES.to_owned()),
            (_, BackendReason::NoXdp(reason)) => Some(reason.clone()),
            _ => None,
        };
        self.parts().iter().map(refusal).collect()
    }

    /// Those of the lower devices, or else itself.
    pub(in crate::plane) fn parts(&self) -> &[Self] {
        match self {
            Self::Lower { devices, .. } => devices,
            _ => std::slice::from_ref(self),
        }
    }

    pub(super) fn parts_mut(&mut self) -> &mut [Self] {
        match self {
            Self::Lower { devices, .. } => devices,
            _ => std::slice::from_mut(self),
        }
    }

    fn receivers(&self) -> impl Iterator<Item = &Receiver> {
        self.parts().iter().filter_map(|part| match part {
            Self::Xdp { receiver, .. } => Some(&**receiver),
            _ => None,
        })
    }

    /// The meters of all its AF_XDP sockets.
    pub(in crate::plane) fn meters(&self) -> impl Iterator<Item = &Arc<Meter>> {
        self.parts().iter().flat_map(|part| match part {
            Self::Xdp { meters, .. } => &meters[..],
            _ => &[],
        })
    }

    /// Removes the programs and restores the offloads. Queues that workers still have get no more frames.
    /// Without `netns`, the device's namespace is gone, and only the pins are removed.
    pub(in crate::plane) fn stop(self, netns: Option<&Netns>) -> Result<(), IoBackendError> {
        match (self, netns) {
            (Self::Xdp { program, off, .. }, Some(netns)) => Ok(netns.run(|| {
                // Drivers refuse LRO while a program is attached.
                let detached = program.map_or(Ok(()), |(program, _)| program.detach());
                off.iter().for_each(TurnedOff::put_back);
                detached
            })??),
            (Self::Xdp { program: Some((program, _)), .. }, None) => Ok(program.abandon()?),
            // One failure does not hold up the others.
            (Self::Lower { devices, .. }, _) => {
                devices.into_iter().map(|device| device.stop(netns)).fold(Ok(()), Result::and)
            }
            _ => Ok(()),
        }
    }

    /// Takes up what is heddle's of a shared device now. Packet sockets get everything anyway, and
    /// UDP sockets what is sent to them.
    ///
    /// # Errors
    ///
    /// [`IoBackendError`] when a program can't be told, or any station may be there now.
    pub(in crate::plane) fn set_frame_match(
        &mut self,
        frame_match: &FrameMatch<'_>,
    ) -> Result<(), IoBackendError> {
        for part in self.parts_mut() {
            if let Self::Xdp { program: Some((program, _)), receiver, .. } = part {
                receiver.rules(frame_match)?.map_or(Ok(()), |rules| program.set_rules(rules))?;
            }
        }
        Ok(())
    }

    /// Whether there are sockets for ESP in UDP.
    pub(in crate::plane) fn has_esp(&self) -> bool {
        matches!(self, Self::Udp { esp: esp::Sockets::Open, .. })
    }

    /// Whether a device uses other queues now than those that are served.
    pub(in crate::plane) fn misses_queues(&self, netns: &Netns) -> bool {
        self.receivers().any(|receiver| receiver.has_other_queues(netns))
    }

    /// Why the device has to be opened again, now that it has changed from `before` to `now`, or
    /// others have.
    pub(in crate::plane) fn outdated(
        &self,
        netns: &Netns,
        before: &Link,
        now: &Link,
    ) -> Option<&'static str> {
        const MTU: &str = "the MTU of its device has changed";
        match self {
            Self::Xdp { receiver, .. } => receiver.is_outdated_by(now.mtu).then_some(MTU),
            Self::Lower { .. } => {
                let links = netns.run(|| Netlink::open()?.links()).ok()?.ok()?;
                let is_current =
                    Stack::of(now, &links).is_ok_and(|Stack { devices, is_lower, .. }| {
                        is_lower
                            && devices.len() == self.parts().len()
                            && self.receivers().zip(&devices).all(|(old, new)| old.serves(new))
                    });
                (!is_current).then_some("its lower devices have changed")
            }
            // Native XDP and zero-copy may be available at the smaller MTU.
            sockets => (matches!(sockets.why(), BackendReason::NoXdp(_)) && now.mtu < before.mtu)
                .then_some(MTU),
        }
    }

    fn fmt_mode(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self::Xdp { program, mode, receiver, .. } = self else { return Ok(()) };
        program.iter().try_for_each(|(_, runs)| write!(f, "{runs} mode, "))?;
        write!(f, "{mode}")?;
        receiver.refusal.iter().try_for_each(|refusal| write!(f, " ({refusal})"))
    }
}

impl fmt::Display for IoBackend {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Packet(why) => write!(f, "af_packet{why}"),
            Self::Udp { why, esp, refused } => {
                write!(f, "udp{why}{esp}")?;
                refused.iter().try_for_each(|refused| refused.fmt(f))
            }
            Self::Xdp { why, .. } => {
                f.write_str("af_xdp, ")?;
                self.fmt_mode(f)?;
                if self.has_kernel_vxlan() {
                    f.write_str(" for ESP, udp for VXLAN")?;
                }
                why.fmt(f)
            }
            Self::Lower { devices, why } => {
                for (device, receiver) in devices.iter().zip(self.receivers()) {
                    write!(f, "af_xdp on {}, ", receiver.link.name)?;
                    device.fmt_mode(f)?;
                    f.write_str("; ")?;
                }
                write!(f, "af_packet to transmit{why}")
            }
        }
    }
}

impl fmt::Display for BackendReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Asked => "",
            Self::Veth => " (auto: only sockets receive GSO packets from a veth unsegmented)",
            Self::Hardware => " (auto: a device with hardware receive queues)",
            Self::Virtual => " (auto: AF_XDP would copy, and segment GSO packets)",
            Self::Copies => return write!(f, " (auto: {COPIES})"),
            Self::NoXdp(reason) => return write!(f, " (auto: {reason})"),
            Self::Published => " (required for direct return)",
            Self::Stations => " (auto: its networks allow any MAC address, or have too many)",
            Self::Offload => " (auto: the flows of its veths are offloaded)",
        })
    }
}
