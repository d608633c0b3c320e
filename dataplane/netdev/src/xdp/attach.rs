//! XDP attach and detach: links a program to its device, or adopts the pinned link of an earlier
//! run.

use aya::programs::XdpMode;
use aya::programs::links::{FdLink, PinnedLink};
use aya::programs::xdp::XdpLink;
use rustix::io::Errno;

use super::device::program_info;
use super::pins::LINK_PIN;
use super::{Cause, Error, Mode, Program};

/// What attaching an XDP program did with the program that an earlier heddle process left on the
/// device.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Adoption {
    /// The device had no program.
    New,
    /// The earlier program stays attached: it has the same instructions and maps.
    Kept,
    /// The earlier program was replaced atomically.
    Replaced,
}

/// The result of attaching a program.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Attached {
    /// The attach mode.
    pub mode: Mode,
    /// What happened to an earlier program.
    pub adoption: Adoption,
}

impl Program {
    /// Attaches the program, or adopts an earlier process's attachment. Without `mode`, an existing
    /// attachment keeps its mode, and a new one tries driver mode and then skb mode. Call it once,
    /// in the device's namespace.
    ///
    /// # Errors
    /// [`Error::Occupied`] if the device has another program; [`Error::Attach`];
    /// [`Error::OtherNamespace`]; [`Error::NoDevice`]; [`Error::Refused`].
    pub fn attach(&mut self, mode: Option<Mode>) -> Result<Attached, Error> {
        let attached = match (self.device.attached_program()?, self.pinned_link()?) {
            (Some(current), Some((program, link))) if current.program == program => {
                if mode.is_none_or(|mode| mode == current.mode) {
                    let to_error = self.device.wrap_error("replace the XDP program");
                    let adoption = self.adopt_link(program, link).map_err(to_error)?;
                    Attached { mode: current.mode, adoption }
                } else {
                    drop(link);
                    self.detach_link(program)?;
                    self.attach_new(mode)?
                }
            }
            (Some(current), _) => return Err(self.device.occupied_error(current)),
            (None, _) => {
                // The device has no program, so any BPF link that is still pinned is stale.
                self.pins.unpin(LINK_PIN)?;
                self.attach_new(mode)?
            }
        };
        // Close the program's descriptor, since the attachment keeps it alive. Then remove the
        // pinned maps that it does not use.
        self.loaded_program = None;
        self.pins.unpin_maps_except(&self.map_names)?;
        Ok(attached)
    }

    /// Detaches the program, and removes its maps and pins. Call it in the device's namespace. A
    /// deleted device is not an error.
    pub fn detach(mut self) -> Result<(), Error> {
        if let Some(program) = self.pinned_link()?.map(|(program, _)| program) {
            self.detach_link(program)?;
        }
        self.pins.remove()
    }

    /// Removes the pins of a device whose namespace was deleted. If the kernel has moved the device
    /// to another namespace, this also detaches the program.
    pub fn abandon(mut self) -> Result<(), Error> {
        self.pins.remove()
    }

    fn detach_link(&mut self, program: u32) -> Result<(), Error> {
        self.pins.unpin(LINK_PIN)?;
        self.device.wait_until_detached(program)
    }

    fn pinned_link(&self) -> Result<Option<(u32, FdLink)>, Error> {
        let path = self.pins.pin_path(LINK_PIN);
        if !path.exists() {
            return Ok(None);
        }
        let open_link = || -> Result<_, Cause> {
            let link = FdLink::from(PinnedLink::from_pin(path)?);
            Ok(Some((link.info()?.program_id(), link)))
        };
        open_link().map_err(self.device.wrap_error("open the XDP link"))
    }

    /// Replaces the running program, unless it has the same instructions and maps as the loaded
    /// one.
    fn adopt_link(&mut self, running: u32, link: FdLink) -> Result<Adoption, Cause> {
        let program = self.loaded_xdp()?;
        let running = program_info(running);
        let loaded_info = program.info()?;
        if let Some(running) = running
            && running.tag() == loaded_info.tag()
            && running.map_ids()? == loaded_info.map_ids()?
        {
            return Ok(Adoption::Kept);
        }
        program.attach_to_link(XdpLink::try_from(link)?)?;
        Ok(Adoption::Replaced)
    }

    fn attach_new(&mut self, requested: Option<Mode>) -> Result<Attached, Error> {
        let mut mode = requested.unwrap_or(Mode::Driver);
        let mut result = self.attach_in_mode(mode);
        if requested.is_none() && result.is_err() {
            mode = Mode::Skb;
            result = self.attach_in_mode(Mode::Skb);
        }
        let Err(cause) = result else { return Ok(Attached { mode, adoption: Adoption::New }) };
        // The attach may have failed because another process attached a program first.
        match self.device.attached_program()? {
            Some(current) => Err(self.device.occupied_error(current)),
            None => Err(Error::Attach { device: self.device.name.clone(), mode, cause }),
        }
    }

    fn attach_in_mode(&mut self, mode: Mode) -> Result<(), Cause> {
        let index = self.device.index;
        let path = self.pins.pin_path(LINK_PIN);
        let mode = match mode {
            Mode::Driver => XdpMode::Driver,
            Mode::Skb => XdpMode::Skb,
            Mode::Hardware => return Err(Errno::OPNOTSUPP.into()),
        };
        let program = self.loaded_xdp()?;
        let id = program.attach(index, mode)?;
        // Pinning fails on kernels without BPF links for XDP. The link is then dropped, which
        // detaches the program.
        FdLink::try_from(program.take_link(id)?)?.pin(path)?;
        Ok(())
    }
}
