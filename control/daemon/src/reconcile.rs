//! Reconciles the switch with device changes on the host, including the underlay's address and MTU.
//!
//! An underlay address that disappears is kept until there is another, and no network's MTU shrinks.

use switch::SwitchError;

use super::{Daemon, Error};

impl Daemon {
    /// Looks after containers and devices that came, went or changed, the underlay's among them: its
    /// address and MTU are taken up as they are now.
    ///
    /// # Errors
    ///
    /// [`SwitchError`] when a worker is gone or stuck.
    pub fn look_after(&mut self) -> Result<(), SwitchError> {
        if !self.switch.look_after()? {
            return Ok(());
        }
        match self.plan_again() {
            Err(Error::Switch(error)) => Err(error),
            Err(error) => {
                tracing::error!(%error, "cannot apply a change of the underlay device");
                Ok(())
            }
            Ok(()) => Ok(()),
        }
    }

    /// Plans what there is over the underlay's device as it is now.
    pub(crate) fn plan_again(&mut self) -> Result<(), Error> {
        let objects = self.stored.values().cloned().collect();
        let (plan, census, skipped) =
            self.plan_around(&self.config, objects, |object| self.is_unplaced(object))?;
        self.carry_out(plan, &[])?;
        (self.census, self.skipped) = (census, skipped);
        Ok(())
    }
}
