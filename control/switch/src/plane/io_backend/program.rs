//! XDP attach: loads the program and attaches it to one device, in native (driver) mode if
//! possible, else in generic (skb) mode where that is allowed.

use std::os::fd::{AsFd, OwnedFd};

use netdev::ethtool::MERGING;
use netdev::netlink::Link;
use netdev::xdp::{self, Program, Rule};

use super::{IoBackendError, OpenRequest};
use crate::plane::device_settings::{Located, turn_off};
use crate::plane::offloads::DisabledOffloads;

/// An attached XDP program. A new one has no rules, so frames pass to the kernel until sockets
/// exist.
pub(super) struct AttachedProgram {
    pub(super) program: Box<Program>,
    pub(super) mode: xdp::Mode,
    /// Why the program is not in driver mode.
    pub(super) skb_reason: Option<String>,
    pub(super) disabled_offloads: Option<DisabledOffloads>,
    /// Whether a previous process attached the program.
    is_adopted: bool,
}

impl AttachedProgram {
    /// Attaches the program, or adopts the previous process's, which feeds the `inherited` sockets.
    /// Without `rules` it redirects every frame.
    pub(super) fn new(
        request: &OpenRequest<'_>,
        link: &Link,
        rules: Option<&[Rule]>,
        allows_skb: bool,
        inherited: &[OwnedFd],
    ) -> Result<Self, IoBackendError> {
        let pins = request.resources.pins()?;
        let is_own_device = request.is_own_device;
        let settings = &request.resources.device_settings;
        let device = Located::new(request.netns, link)?;
        request.netns.run(|| {
            let load = if rules.is_some() { Program::load_with_rules } else { Program::load };
            let mut program = Box::new(load(pins, link.index)?);
            rules.iter().try_for_each(|rules| program.check_rules(rules))?;
            let is_adopted = program.has_earlier() || !inherited.is_empty();
            if is_adopted {
                // Register the inherited sockets again, since this version's XDP program may use a
                // different socket map.
                start_redirect(&mut program, inherited, rules)?;
            }
            // heddle's own veths can keep VLAN stripping: VLAN offload is off at the container's
            // end, so tags are already in the frame.
            let offloads = (!is_own_device)
                .then(|| DisabledOffloads::disable_vlan_stripping(settings, device))
                .transpose()?;
            let (mode, skb_reason) = attach(&mut program, link, allows_skb, !is_own_device)?;
            Ok(Self { program, mode, skb_reason, disabled_offloads: offloads, is_adopted })
        })?
    }

    /// Detaches the program; call it in the device's namespace. A previous process's program stays
    /// attached, since otherwise the host would reset the containers' connections.
    pub(super) fn roll_back(self) -> Result<(), IoBackendError> {
        if !self.is_adopted {
            self.program.detach()?;
        }
        Ok(())
    }
}

/// Returns the attach mode, and the reason if that is not driver mode.
fn attach(
    program: &mut Program,
    link: &Link,
    allows_skb: bool,
    may_change_offloads: bool,
) -> Result<(xdp::Mode, Option<String>), IoBackendError> {
    if allows_skb && program.has_earlier() {
        // Keep the adopted program's attach mode: changing it would briefly leave the device
        // without an XDP program.
        let mode = program.attach(None)?.mode;
        let fallback_reason = "the previous process attached the program in skb mode".to_owned();
        return Ok((mode, (mode != xdp::Mode::Driver).then_some(fallback_reason)));
    }
    let mut outcome = program.attach(Some(xdp::Mode::Driver));
    // mlx5 and gve refuse native XDP while LRO or hardware GRO is on. Other drivers disable these
    // offloads themselves.
    if matches!(outcome, Err(xdp::Error::Attach { .. }))
        && may_change_offloads
        && turn_off(link, &MERGING)?
    {
        outcome = program.attach(Some(xdp::Mode::Driver));
    }
    match outcome {
        Err(xdp::Error::Attach { cause, .. }) => {
            let Link { name, mtu, .. } = link;
            let native_error =
                IoBackendError::NoNativeXdp { device: name.clone(), mtu: *mtu, cause };
            if !allows_skb {
                return Err(native_error);
            }
            Ok((program.attach(Some(xdp::Mode::Skb))?.mode, Some(native_error.to_string())))
        }
        outcome => Ok((outcome?.mode, None)),
    }
}

/// Makes the program redirect frames to the sockets, which are in the order of the queues.
pub(super) fn start_redirect(
    program: &mut Program,
    sockets: impl IntoIterator<Item = impl AsFd>,
    rules: Option<&[Rule]>,
) -> Result<(), xdp::Error> {
    (0..).zip(sockets).try_for_each(|(queue, socket)| program.insert_socket(queue, socket))?;
    rules.map_or(Ok(()), |rules| program.set_rules(rules.iter().copied()))
}
