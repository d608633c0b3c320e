//! The I/O backend that a port's device currently uses: why it was chosen, how it is shown and
//! stopped, and which device changes require reopening it.

use std::fmt;
use std::sync::Arc;

use dataplane::port::af_xdp::{self, Meter};
use derive_more::Display;
use netdev::netlink::{Link, Netlink};
use netdev::netns::Netns;
use netdev::xdp::{self, Program};

use super::IoBackendError;
use super::receiver::Receiver;
use super::stack::DeviceStack;
use crate::plane::fill::Grant;
use crate::plane::frame_match::FrameMatch;
use crate::plane::offloads::DisabledOffloads;
use crate::plane::port::{EspSockets, XdpUnavailable};

/// The I/O backend of a device.
#[derive(Debug)]
pub enum IoBackend {
    /// Packet sockets.
    Packet(BackendReason),
    /// UDP sockets for tunnel packets.
    Udp {
        /// Why this backend was chosen.
        why: BackendReason,
        /// The state of the ESP sockets.
        esp: EspSockets,
        /// Why AF_XDP is not used although direct server return needs it.
        refused: Option<XdpUnavailable>,
    },
    /// An XDP program and AF_XDP sockets.
    Xdp {
        /// The program and its attach mode. It stays attached if heddle dies. `None` while the old
        /// process of a hot restart owns it.
        program: Option<(Box<Program>, xdp::Mode)>,
        /// Copy or zero-copy.
        mode: af_xdp::Mode,
        /// The number of bound queues.
        queues: usize,
        /// The kernel's statistics for each socket.
        meters: Vec<Arc<Meter>>,
        /// The frames reserved for the fill rings.
        fill: Grant,
        /// Set if receive offloads were disabled on the device.
        off: Option<DisabledOffloads>,
        /// Why this backend was chosen.
        why: BackendReason,
        /// The device, as it was when the sockets were bound.
        receiver: Box<Receiver>,
    },
    /// AF_XDP on the lower devices of a bond, a bridge or a VLAN device, and packet sockets that
    /// transmit on the device itself.
    Lower {
        /// A [`IoBackend::Xdp`] for each lower device.
        devices: Vec<IoBackend>,
        /// Why this backend was chosen.
        why: BackendReason,
    },
}

/// Why a device has its I/O backend.
#[derive(Debug, Clone, PartialEq, Eq, Display)]
pub enum BackendReason {
    /// The configuration selects this backend explicitly.
    #[display("")]
    Configured,
    /// The device is a veth, from which only packet sockets receive GSO packets unsegmented.
    #[display(" (auto: only sockets receive GSO packets from a veth unsegmented)")]
    Veth,
    /// The hardware supports zero-copy AF_XDP.
    #[display(" (auto: a device with hardware receive queues)")]
    Hardware,
    /// The device is virtual but not a veth. AF_XDP would copy frames and segment GSO packets.
    #[display(" (auto: AF_XDP would copy, and segment GSO packets)")]
    Virtual,
    /// The driver supports only copy mode, which is slower than sockets with GRO and GSO.
    #[display(" (auto: {COPY_MODE_REASON})")]
    CopyMode,
    /// AF_XDP was preferred, but failed with this error.
    #[display(" (auto: {_0})")]
    NoXdp(String),
    /// Direct server return for published ports requires AF_XDP.
    #[display(" (required for direct return)")]
    Published,
    /// The networks accept any MAC address, but the XDP program needs a fixed list of addresses to
    /// redirect.
    #[display(" (auto: its networks allow any MAC address, or have too many)")]
    AnyMac,
    /// The device has flow offload, whose tc program would not see the frames that AF_XDP
    /// redirects.
    #[display(" (auto: the flows of its veths and TAPs are offloaded)")]
    Offload,
}

const COPY_MODE_REASON: &str = "the driver would copy for AF_XDP";

impl IoBackend {
    pub(in crate::plane) fn is_xdp(&self) -> bool {
        matches!(self, Self::Xdp { .. } | Self::Lower { .. })
    }

    /// Whether unencrypted VXLAN goes through the kernel, via UDP sockets or a VXLAN device.
    pub(in crate::plane) fn has_kernel_vxlan(&self) -> bool {
        matches!(self, Self::Udp { .. }) || self.receivers().any(|receiver| receiver.passes_vxlan)
    }

    pub(in crate::plane) fn reason(&self) -> &BackendReason {
        let (Self::Packet(why)
        | Self::Udp { why, .. }
        | Self::Xdp { why, .. }
        | Self::Lower { why, .. }) = self;
        why
    }

    /// For each device's [backend](Self::device_backends), why the hardware does not use a faster
    /// XDP mode.
    pub(in crate::plane) fn fallback_reasons(&self) -> Vec<Option<String>> {
        let fallback_reason = |part: &Self| match (part, part.reason()) {
            (Self::Xdp { receiver, .. }, _) => receiver.fallback_reason.clone(),
            (_, BackendReason::CopyMode) => Some(COPY_MODE_REASON.to_owned()),
            (_, BackendReason::NoXdp(reason)) => Some(reason.clone()),
            _ => None,
        };
        self.device_backends().iter().map(fallback_reason).collect()
    }

    /// The backends of the lower devices, or else just this one.
    pub(in crate::plane) fn device_backends(&self) -> &[Self] {
        match self {
            Self::Lower { devices, .. } => devices,
            _ => std::slice::from_ref(self),
        }
    }

    pub(super) fn device_backends_mut(&mut self) -> &mut [Self] {
        match self {
            Self::Lower { devices, .. } => devices,
            _ => std::slice::from_mut(self),
        }
    }

    fn receivers(&self) -> impl Iterator<Item = &Receiver> {
        self.device_backends().iter().filter_map(|part| match part {
            Self::Xdp { receiver, .. } => Some(&**receiver),
            _ => None,
        })
    }

    pub(in crate::plane) fn socket_stats(&self) -> impl Iterator<Item = &Arc<Meter>> {
        self.device_backends().iter().flat_map(|part| match part {
            Self::Xdp { meters, .. } => &meters[..],
            _ => &[],
        })
    }

    /// Detaches the XDP programs. Queues that workers still hold get no more frames.
    /// `netns` is `None` if the namespace is gone; then only the pins are removed.
    pub(in crate::plane) fn stop(self, netns: Option<&Netns>) -> Result<(), IoBackendError> {
        match (self, netns) {
            (Self::Xdp { program: Some((program, _)), .. }, Some(netns)) => {
                Ok(netns.run(|| program.detach())??)
            }
            (Self::Xdp { program: Some((program, _)), .. }, None) => Ok(program.abandon()?),
            // Stop every device, even if one fails.
            (Self::Lower { devices, .. }, _) => {
                devices.into_iter().map(|device| device.stop(netns)).fold(Ok(()), Result::and)
            }
            _ => Ok(()),
        }
    }

    /// Updates the XDP match rules. Packet and UDP sockets need no update.
    pub(in crate::plane) fn set_frame_match(
        &mut self,
        frame_match: &FrameMatch<'_>,
    ) -> Result<(), IoBackendError> {
        for part in self.device_backends_mut() {
            if let Self::Xdp { program: Some((program, _)), receiver, .. } = part {
                receiver
                    .xdp_rules(frame_match)?
                    .map_or(Ok(()), |rules| program.set_rules(rules))?;
            }
        }
        Ok(())
    }

    pub(in crate::plane) fn has_esp(&self) -> bool {
        matches!(self, Self::Udp { esp: EspSockets::Open, .. })
    }

    /// Whether a device's queue counts have changed since its sockets were bound.
    pub(in crate::plane) fn has_changed_queues(&self, netns: &Netns) -> bool {
        self.receivers().any(|receiver| receiver.has_changed_queues(netns))
    }

    /// The new overruns of the cards that receive by AF_XDP.
    pub(in crate::plane) fn take_overruns(&mut self, netns: &Netns) -> u64 {
        let of_device = |part: &mut Self| match part {
            Self::Xdp { receiver, .. } => receiver.take_overruns(netns),
            _ => 0,
        };
        self.device_backends_mut().iter_mut().map(of_device).sum()
    }

    /// Why the backend must be reopened, after the device has changed from `before` to `now` or its
    /// lower devices have changed.
    pub(in crate::plane) fn reason_to_reopen(
        &self,
        netns: &Netns,
        before: &Link,
        now: &Link,
    ) -> Option<&'static str> {
        const MTU_REASON: &str = "the MTU of its device has changed";
        const UP_REASON: &str = "its device is up";
        let has_come_up = now.up && !before.up;
        match self {
            // vmxnet3 stops running its program when it is set down, and still reports it.
            Self::Xdp { mode: af_xdp::Mode::Copy, .. } if has_come_up && now.kind.is_none() => {
                Some(UP_REASON)
            }
            Self::Xdp { receiver, .. } => receiver.is_outdated_by(now.mtu).then_some(MTU_REASON),
            Self::Lower { .. } => {
                let links = netns.run(|| Netlink::open()?.links()).ok()?.ok()?;
                let is_current = DeviceStack::resolve(now, &links).is_ok_and(|stack| {
                    let mut pairs = self.receivers().zip(&stack.devices);
                    stack.uses_lower_devices
                        && stack.devices.len() == self.device_backends().len()
                        && pairs.all(|(old, new)| old.is_valid_for(new))
                });
                (!is_current).then_some("its lower devices have changed")
            }
            // If AF_XDP failed earlier, native XDP and zero-copy may now be available.
            sockets if !matches!(sockets.reason(), BackendReason::NoXdp(_)) => None,
            _ if has_come_up => Some(UP_REASON),
            _ => (now.mtu < before.mtu).then_some(MTU_REASON),
        }
    }

    fn fmt_mode(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self::Xdp { program, mode, receiver, .. } = self else { return Ok(()) };
        program.iter().try_for_each(|(_, attach_mode)| write!(f, "{attach_mode} mode, "))?;
        write!(f, "{mode}")?;
        receiver.fallback_reason.iter().try_for_each(|refusal| write!(f, " ({refusal})"))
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
