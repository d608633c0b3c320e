//! Holds the XDP pins that an earlier heddle left on a device until a program can adopt them.

use super::device::Device;
use super::pins::{LINK, LockedDir};
use super::{Error, Pins};

/// A lock on the pins of a device whose program no [`Program`](super::Program) can adopt yet.
/// Meanwhile heddle's frames are dropped, and [`Pins::sweep`] skips the pins. Dropping the lock
/// leaves the program attached.
#[derive(Debug)]
pub struct InheritedPins(LockedDir);

impl InheritedPins {
    /// Locks the pins of a device in the calling thread's namespace; `None` if it has none. While
    /// they are locked, no program can be loaded for the device.
    pub fn hold(pins: &Pins, index: u32) -> Result<Option<Self>, Error> {
        let directory = pins.hold(&Device::look_up(index)?)?;
        // Dropping a directory without a link removes it.
        Ok(directory.file(LINK).exists().then_some(Self(directory)))
    }

    /// Removes the program with its maps and pins. The kernel releases it some time later.
    pub fn remove(mut self) -> Result<(), Error> {
        self.0.remove()
    }
}
