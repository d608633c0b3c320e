//! A device with an XDP program and AF_XDP sockets: its state when they were opened, and the
//! changes that require opening them again.

use std::sync::Arc;

use dataplane::device::ethtool::{self, Queues};
use dataplane::device::netlink::Link;
use dataplane::device::netns::Netns;
use dataplane::device::xdp::Rule;
use dataplane::port::af_xdp::{AfXdp, Binding};
use dataplane::wire::vlan::Vid;

use super::program::Attached;
use super::{BackendReason, IoBackend, IoBackendError};
use crate::plane::fill::Grant;
use crate::plane::frame_match::FrameMatch;

/// A device that receives by AF_XDP.
#[derive(Debug)]
pub struct Receiver {
    /// The port's own device or a lower one, as it was when the sockets were bound.
    pub(super) link: Link,
    /// The tag that the port's frames have on it.
    vlan: Option<Vid>,
    /// Its queues then.
    pub(super) queues: Queues,
    /// Whether frames may span several buffers.
    multi_buffer: bool,
    /// Why hardware is not in driver mode with zero-copy.
    pub(super) refusal: Option<String>,
    /// Whether its program leaves clear VXLAN to the kernel's VXLAN device.
    pub(super) passes_vxlan: bool,
}

impl Receiver {
    pub(super) fn new(link: Link, vlan: Option<Vid>, passes_vxlan: bool) -> Self {
        let queues = Queues { receive: 0, send: 0 };
        Self { link, vlan, queues, multi_buffer: false, refusal: None, passes_vxlan }
    }

    /// The device's backend with these sockets, at least one. In a hot restart it has no program yet.
    pub(super) fn into_backend(
        self,
        sockets: &[AfXdp],
        fill: Grant,
        attached: Option<Attached>,
        why: BackendReason,
    ) -> IoBackend {
        let Binding { mode, multi_buffer } = sockets[0].binding();
        let (program, off) = attached.map(|own| ((own.program, own.mode), own.off)).unzip();
        let meters = sockets.iter().map(|socket| Arc::clone(socket.meter())).collect();
        let (queues, off, receiver) =
            (sockets.len(), off.flatten(), Self { multi_buffer, ..self }.into());
        IoBackend::Xdp { program, mode, queues, meters, fill, off, why, receiver }
    }

    /// What its program is to take for `frame_match`; `None` is everything.
    ///
    /// # Errors
    ///
    /// [`IoBackendError::AnyStation`].
    pub(super) fn rules(
        &self,
        frame_match: &FrameMatch<'_>,
    ) -> Result<Option<Vec<Rule>>, IoBackendError> {
        let Some(mut rules) = frame_match.rules(&self.link.name)? else { return Ok(None) };
        rules.retain(|rule| !(self.passes_vxlan && matches!(rule, Rule::Vxlan { .. })));
        rules.extend(self.vlan.map(Rule::Vlan));
        Ok(Some(rules))
    }

    /// Whether the device uses other queues now. No netlink message reports that.
    pub(super) fn has_other_queues(&self, netns: &Netns) -> bool {
        // What cannot be counted now is counted with the next call.
        queues(netns, &self.link).is_ok_and(|now| now != self.queues)
    }

    /// Whether its sockets suit a device as that is now.
    pub(super) fn serves(&self, link: &Link) -> bool {
        (self.link.index, &self.link.name) == (link.index, &link.name)
            && !self.is_outdated_by(link.mtu)
    }

    /// Whether this MTU needs other sockets, or may allow better ones.
    pub(super) fn is_outdated_by(&self, mtu: u32) -> bool {
        let outgrown = !self.multi_buffer && mtu > Binding::SINGLE_BUFFER_MTU;
        outgrown || (self.refusal.is_some() && mtu < self.link.mtu)
    }
}

/// The queues that a device uses. It may have more.
pub(super) fn queues(netns: &Netns, link: &Link) -> Result<Queues, IoBackendError> {
    let all = link.rx_queues.max(1);
    let in_use = netns.run(|| ethtool::queues(&link.name))??;
    Ok(in_use.unwrap_or(Queues { receive: all, send: all }))
}
