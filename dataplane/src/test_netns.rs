//! Temporary network namespaces for the tests of ports.

use netdev::netns::{self, Netns};

/// An unnamed namespace with its loopback device up. It is destroyed with its last user.
pub(crate) struct Guard {
    pub(crate) netns: Netns,
}

impl Guard {
    pub(crate) fn new() -> Self {
        let netns = netns::isolated(Netns::current).unwrap().unwrap();
        netns.set_loopback_up().unwrap();
        Self { netns }
    }
}
