//! XDP attach: loads the program and attaches it to one device, in native (driver) mode if
//! possible, else in generic (skb) mode where that is allowed.

use dataplane::device::netlink::Link;
use dataplane::device::xdp::{self, Pins, Program, Rule};

use super::IoBackendError;
use crate::plane::offloads::TurnedOff;

/// What is to be attached.
pub(super) struct Request<'a> {
    pub(super) pins: &'a Pins,
    pub(super) link: &'a Link,
    /// What the program takes; `None` is everything.
    pub(super) rules: Option<&'a [Rule]>,
    /// Whether skb mode will do.
    pub(super) allows_skb: bool,
    /// Whether heddle has made the device: then the far end keeps VLAN tags in its frames.
    pub(super) made: bool,
}

/// A program on its device. A new one has no rules yet, so frames go on to the kernel until there
/// are sockets for them.
pub(super) struct Attached {
    pub(super) program: Program,
    pub(super) mode: xdp::Mode,
    /// Why it is not in driver mode.
    pub(super) refusal: Option<String>,
    pub(super) off: Option<TurnedOff>,
    /// Whether an earlier process has left it there.
    adopted: bool,
}

impl Attached {
    /// Attaches the program, or adopts that of an earlier process. To be called in the device's
    /// namespace.
    ///
    /// # Errors
    ///
    /// [`IoBackendError`]; the device is as it was.
    pub(super) fn new(request: &Request<'_>) -> Result<Self, IoBackendError> {
        let Request { pins, link, rules, made, .. } = *request;
        let mut program = load(pins, link.index, rules.is_some())?;
        rules.iter().try_for_each(|rules| program.check_rules(rules))?;
        let adopted = program.has_earlier();
        if adopted {
            set_rules(&mut program, rules)?;
        }
        let mut off = (!made).then(|| TurnedOff::vlan_stripping(link, adopted)).transpose()?;
        match attach(request, &mut program, off.as_mut()) {
            Ok((mode, refusal)) => Ok(Self { program, mode, refusal, off, adopted }),
            Err(error) => {
                off.iter().for_each(TurnedOff::put_back);
                Err(error)
            }
        }
    }

    /// Undoes it, in the device's namespace. The program of an earlier process stays: otherwise the
    /// host would reset the containers' connections.
    pub(super) fn undo(self) -> Result<(), IoBackendError> {
        if !self.adopted {
            self.program.detach()?;
        }
        self.off.iter().for_each(TurnedOff::put_back);
        Ok(())
    }
}

/// Returns the mode, and why that is not driver mode.
fn attach(
    request: &Request<'_>,
    program: &mut Program,
    off: Option<&mut TurnedOff>,
) -> Result<(xdp::Mode, Option<String>), IoBackendError> {
    if request.allows_skb && program.has_earlier() {
        // Changing the mode would leave the device without a program for a moment.
        let mode = program.attach(None)?.mode;
        let refusal = "the previous process attached the program in skb mode".to_owned();
        return Ok((mode, (mode != xdp::Mode::Driver).then_some(refusal)));
    }
    let mut outcome = program.attach(Some(xdp::Mode::Driver));
    // mlx5 and gve refuse while merging is on. Other drivers turn it off themselves, and on again.
    if matches!(outcome, Err(xdp::Error::Attach { .. }))
        && off.map_or(Ok(false), |off| off.merging(request.link))?
    {
        outcome = program.attach(Some(xdp::Mode::Driver));
    }
    match outcome {
        Err(xdp::Error::Attach { cause, .. }) => {
            let Link { name, mtu, .. } = request.link;
            let refusal = IoBackendError::NoNativeXdp { device: name.clone(), mtu: *mtu, cause };
            if !request.allows_skb {
                return Err(refusal);
            }
            Ok((program.attach(Some(xdp::Mode::Skb))?.mode, Some(refusal.to_string())))
        }
        outcome => Ok((outcome?.mode, None)),
    }
}

/// The program that takes everything, or what rules say.
pub(super) fn load(pins: &Pins, index: u32, has_rules: bool) -> Result<Program, xdp::Error> {
    if has_rules { Program::load_with_rules(pins, index) } else { Program::load(pins, index) }
}

pub(super) fn set_rules(program: &mut Program, rules: Option<&[Rule]>) -> Result<(), xdp::Error> {
    rules.map_or(Ok(()), |rules| program.set_rules(rules.iter().copied()))
}
