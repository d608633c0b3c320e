//! The released names of methods that have been renamed. `tests/released` lists what has to stay.

use crate::firewall::{Access, Watcher};
use crate::host::Host;
use crate::routes::Choice;

#[doc(hidden)]
impl Watcher {
    #[deprecated = "use `allow`"]
    pub fn follow(&mut self, access: Option<Access>) {
        self.allow(access)
    }
}

#[doc(hidden)]
impl Host {
    #[deprecated = "use `route_choice`"]
    pub fn choice(&self) -> &Choice {
        self.route_choice()
    }

    #[deprecated = "use `reapply`"]
    pub fn renew(&mut self) {
        self.reapply()
    }
}
