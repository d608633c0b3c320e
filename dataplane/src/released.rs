//! Aliases that keep the Rust paths of the first release working. Each names the item's current
//! path, which new code should use. `tests/released` lists what has to stay.
#![allow(missing_docs)]

mod methods;

pub use netdev::{self as device, sockopt};

#[cfg(not(loom))]
pub mod activated {
    pub use crate::socket_activation::listener;
}

pub(crate) mod aead {
    pub use crate::aead::AuthError as Damaged;
}

pub(crate) mod engine {
    pub use crate::engine::{
        MirrorFilter as Pick, Placement as Place, RingSender as Way, WorkerMessage as Errand,
    };

    #[deprecated]
    pub type Bequest = crate::engine::QueueHandoff;
    #[deprecated]
    pub type Neighbours = crate::engine::Rings;
}

pub(crate) mod memory {
    pub use crate::memory::Reclaim as Left;
}

pub(crate) mod port {
    pub use crate::port::ReceiveStatus as Intake;

    pub(crate) mod pcap {
        #[deprecated]
        pub type Tape = crate::port::pcap::ReplayClock;
    }

    pub mod sockopt {
        pub use netdev::sockopt::{deafen, hear};
    }
}

pub mod shared {
    #[cfg(not(loom))]
    pub use crate::shm::SharedError;
    pub use crate::shm::{Layout, Line, SharedLines};
}

pub mod trapped {
    pub use crate::sigsys::install_handler as end_the_process;
}

pub(crate) mod wire {
    pub mod vlan {
        pub use ::wire::vlan::*;

        pub use crate::memory::vlan::{pull, push};
    }
}

pub(crate) mod worker {
    #[deprecated]
    pub type Seat = crate::worker::WorkerSlot;
}

#[cfg(not(loom))]
mod flows {
    use netdev::netlink::Netlink;

    use crate::flows::{Entry, Error, Fields, Programs, Table};

    impl Fields {
        /// These fields with a wildcard source port.
        #[deprecated]
        #[must_use]
        pub const fn any_source_port(self) -> Self {
            self.with_ports([0, self.ports()[1]])
        }

        /// These fields with a wildcard destination port.
        #[deprecated]
        #[must_use]
        pub const fn any_destination_port(self) -> Self {
            self.with_ports([self.ports()[0], 0])
        }
    }

    impl Entry<'_> {
        /// Has no effect: a worker sees the first packet of every tracked connection.
        #[deprecated]
        pub fn grant(&self, _credit: usize) {}
    }

    impl Table {
        /// Has no effect: offloaded packets to peers always have a UDP checksum.
        #[deprecated]
        pub fn require_checksum(&self, _is_required: bool) {}
    }

    impl Programs {
        /// Has no effect: the underlay's device needs no program.
        #[deprecated]
        pub fn attach_underlay(
            &self,
            _: &mut Netlink,
            _index: u32,
            _handle: u32,
        ) -> Result<(), Error> {
            Ok(())
        }
    }
}
