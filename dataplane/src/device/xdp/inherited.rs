//! Holds the XDP pins that an earlier heddle left on a device until a program can adopt them.

use super::device::Device;
use super::pins::{LINK, LockedDir};
use super::{Error, Pins};

/// The pins of a device with the program on it, while no [`Program`](super::Program) can go on with
/// them. What is heddle's is dropped meanwhile, and no sweep ends that. Dropping it leaves
/// everything where it is.
#[derive(Debug)]
pub struct InheritedPins(LockedDir);

impl InheritedPins {
    /// Holds what is left on the device with this index in the calling thread's namespace; `None`
    /// if there is nothing. While it is held, no program can be loaded for the device.
    ///
    /// # Errors
    /// [`Error::NoDevice`]; [`Error::InUse`]; [`Error::Pins`].
    pub fn hold(pins: &Pins, index: u32) -> Result<Option<Self>, Error> {
        let held = pins.hold(&Device::look_up(index)?)?;
        // Dropping a directory without a link removes it.
        Ok(held.file(LINK).exists().then_some(Self(held)))
    }

    /// Removes the program with its maps and pins. The kernel lets go of it some time later.
    ///
    /// # Errors
    /// [`Error::Pins`].
    pub fn remove(mut self) -> Result<(), Error> {
        self.0.remove()
    }
}
