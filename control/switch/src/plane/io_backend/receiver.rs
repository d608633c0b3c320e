//! A device with an XDP program and AF_XDP sockets: its state when they were opened, and the
//! changes that require opening them again.

use std::sync::Arc;
use std::time::{Duration, Instant};

use dataplane::port::af_xdp::{AfXdp, Binding};
use dataplane::wire::vlan::Vid;
use netdev::ethtool::{self, Queues};
use netdev::netlink::Link;
use netdev::netns::Netns;
use netdev::overruns::Overruns;
use netdev::xdp::Rule;

use super::program::AttachedProgram;
use super::{BackendReason, IoBackend, IoBackendError};
use crate::plane::fill::Grant;
use crate::plane::frame_match::FrameMatch;

/// How often a card's overruns are read. Some drivers take a millisecond to answer.
const OVERRUN_INTERVAL: Duration = Duration::from_secs(2);

/// A device that receives by AF_XDP.
#[derive(Debug)]
pub struct Receiver {
    /// The device that the sockets are bound to (the port's own or a lower device), with its
    /// attributes at the time of binding.
    pub(super) link: Link,
    /// The VLAN tag of the port's frames on this device.
    vlan: Option<Vid>,
    /// The queue counts when the sockets were bound.
    pub(super) queue_counts: Queues,
    multi_buffer: bool,
    /// Why a hardware device does not use native XDP with zero-copy.
    pub(super) fallback_reason: Option<String>,
    /// Whether the XDP program passes unencrypted VXLAN to the kernel's VXLAN device.
    pub(super) passes_vxlan: bool,
    /// When the card's overruns were last read, and their count.
    overruns: Option<(Instant, u64)>,
}

impl Receiver {
    pub(super) fn new(link: Link, vlan: Option<Vid>, passes_vxlan: bool) -> Self {
        let queue_counts = Queues { receive: 0, send: 0 };
        Self {
            link,
            vlan,
            queue_counts,
            multi_buffer: false,
            fallback_reason: None,
            passes_vxlan,
            overruns: None,
        }
    }

    /// Builds the AF_XDP backend from one or more sockets. During a hot restart, the XDP program is
    /// adopted later.
    pub(super) fn into_backend(
        self,
        sockets: &[AfXdp],
        fill: Grant,
        attached: Option<AttachedProgram>,
        why: BackendReason,
    ) -> IoBackend {
        let Binding { mode, multi_buffer } = sockets[0].binding();
        let (program, off) = attached
            .map(|attached| ((attached.program, attached.mode), attached.disabled_offloads))
            .unzip();
        let meters = sockets.iter().map(|socket| Arc::clone(socket.meter())).collect();
        let queues = sockets.len();
        let off = off.flatten();
        let receiver = Self { multi_buffer, ..self }.into();
        IoBackend::Xdp { program, mode, queues, meters, fill, off, why, receiver }
    }

    /// The XDP match rules for this device; `None` redirects every frame.
    pub(super) fn xdp_rules(
        &self,
        frame_match: &FrameMatch<'_>,
    ) -> Result<Option<Vec<Rule>>, IoBackendError> {
        let Some(mut rules) = frame_match.xdp_rules(&self.link.name)? else { return Ok(None) };
        rules.retain(|rule| !(self.passes_vxlan && matches!(rule, Rule::Vxlan { .. })));
        rules.extend(self.vlan.map(Rule::Vlan));
        Ok(Some(rules))
    }

    /// Whether the device's queue counts have changed. No netlink message reports that.
    pub(super) fn has_changed_queues(&self, netns: &Netns) -> bool {
        // A failed query counts as no change; the next call repeats it.
        count_queues(netns, &self.link).is_ok_and(|current| current != self.queue_counts)
    }

    /// The frames that the card has dropped for lack of buffers since the last reading. In
    /// zero-copy mode no socket counts those.
    pub(super) fn take_overruns(&mut self, netns: &Netns) -> u64 {
        let is_due = self.overruns.is_none_or(|(at, _)| at.elapsed() >= OVERRUN_INTERVAL);
        if self.link.kind.is_some() || !is_due {
            return 0;
        }
        let Ok(Some(count)) = netns.within(|| Overruns::of(&self.link)?.read()) else { return 0 };
        let previous = self.overruns.replace((Instant::now(), count));
        previous.map_or(0, |(_, previous)| count.saturating_sub(previous))
    }

    pub(super) fn is_valid_for(&self, link: &Link) -> bool {
        (self.link.index, &self.link.name) == (link.index, &link.name)
            && !self.is_outdated_by(link.mtu)
    }

    /// Whether the sockets must be reopened for a new MTU, because it needs multi-buffer support or
    /// may allow a faster XDP mode.
    pub(super) fn is_outdated_by(&self, mtu: u32) -> bool {
        let needs_multi_buffer = !self.multi_buffer && mtu > Binding::SINGLE_BUFFER_MTU;
        needs_multi_buffer || (self.fallback_reason.is_some() && mtu < self.link.mtu)
    }
}

/// The number of queues that a device uses, which may be below its maximum.
pub(super) fn count_queues(netns: &Netns, link: &Link) -> Result<Queues, IoBackendError> {
    let max_queues = link.rx_queues.max(1);
    let active_queues = netns.run(|| ethtool::queues(&link.name))??;
    Ok(active_queues.unwrap_or(Queues { receive: max_queues, send: max_queues }))
}
