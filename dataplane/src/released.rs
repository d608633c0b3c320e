//! Aliases that keep the Rust paths of the first release working. Each names the item's current path,
//! which new code should use. `tests/released` lists what has to stay.
#![allow(missing_docs)]

#[cfg(not(loom))]
pub mod activated {
    pub use crate::socket_activation::listener;
}

pub(crate) mod aead {
    pub use crate::aead::AuthError as Damaged;
}

pub(crate) mod device {
    pub(crate) mod icmp {
        pub use crate::device::icmp::{MAX_PACKET_LEN as LONGEST, MIN_SIZE as LEAST_SIZE};
    }

    pub(crate) mod netlink {
        use std::net::IpAddr;
        use std::ops::RangeInclusive;

        pub use crate::device::netlink::LinkEvents as News;
        use crate::device::netlink::nftables::{
            Action, Chain, ChainKind, Hook, Match, Nftables, Rule, Table,
        };
        use crate::device::netlink::{Error, Netlink};

        #[doc(hidden)]
        impl Netlink {
            /// Use [`Nftables::replace`].
            pub fn masquerade(
                table: &str,
                sources: &[IpAddr],
                ports: &RangeInclusive<u16>,
            ) -> Result<(), Error> {
                let rule = |source: &IpAddr| {
                    let source = Match::Source((*source, if source.is_ipv4() { 32 } else { 128 }));
                    Rule::new([source], Action::Masquerade(Some(ports.clone())))
                };
                let (kind, hook) = (ChainKind::Nat, Hook::Postrouting);
                let rules = sources.iter().map(rule).collect();
                let chains = vec![Chain { name: "out", kind, hook, priority: 100, rules }];
                Nftables::open()?.replace(&Table { name: table.into(), port_sets: vec![], chains })
            }

            /// Use [`Nftables::remove`].
            pub fn remove_table(table: &str) -> Result<(), Error> {
                Nftables::open()?.remove(table)
            }
        }

        pub(crate) mod monitor {
            pub use crate::device::netlink::LinkEvents as News;
        }

        pub(crate) mod neighbor {
            pub use crate::device::netlink::neighbor::{
                Maintainer as Keeper, Resolution as Answer,
            };
        }

        pub(crate) mod paths {
            pub use crate::device::netlink::paths::RouteEvents as News;
        }

        pub(crate) mod route {
            pub use crate::device::netlink::route::{NextHopState as Standing, NoRoute as Nowhere};
        }

        pub(crate) mod xdp {
            #[deprecated]
            pub type Occupant = crate::device::netlink::xdp::AttachedProgram;
        }
    }

    pub(crate) mod xdp {
        pub use crate::device::xdp::{
            InheritedPins as Left, MAX_ADDRESSES as MOST_ADDRESSES, MAX_BLOCKS as MOST_BLOCKS,
            MAX_MACS as MOST_STATIONS, MAX_TUNNELS as MOST_TUNNELS,
        };
    }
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
        pub use crate::sockopt::{deafen, hear};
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
    pub(crate) mod gso {
        pub use crate::wire::gso::SegmentationError as CutError;

        #[deprecated]
        pub type Cut = crate::wire::gso::Segmentation;
    }

    pub(crate) mod igmp {
        pub use crate::wire::igmp::MAX_RECORDS as MOST_RECORDS;
    }

    pub(crate) mod membership {
        pub use crate::wire::membership::Interest as Wish;

        #[deprecated]
        pub type Heard = crate::wire::membership::ReceivedMessage;
    }

    pub(crate) mod mld {
        pub use crate::wire::mld::MAX_RECORDS as MOST_RECORDS;
    }

    pub(crate) mod vlan {
        pub use crate::memory::vlan::{pull, push};
    }
}

pub(crate) mod worker {
    #[deprecated]
    pub type Seat = crate::worker::WorkerSlot;
}

#[cfg(not(loom))]
mod flows {
    use crate::device::netlink::Netlink;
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
        ///
        /// # Errors
        /// None.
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
