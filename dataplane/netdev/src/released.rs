//! Aliases that keep the Rust paths of earlier releases working. New code does not use them.

#![allow(missing_docs)]

pub(crate) mod icmp {
    pub use crate::icmp::{MAX_PACKET_LEN as LONGEST, MIN_SIZE as LEAST_SIZE};
}

pub(crate) mod netlink {
    use std::net::IpAddr;
    use std::ops::RangeInclusive;

    pub use crate::netlink::LinkEvents as News;
    use crate::netlink::nftables::{Action, Chain, ChainKind, Hook, Match, Nftables, Rule, Table};
    use crate::netlink::{Error, Netlink};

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
        pub use crate::netlink::LinkEvents as News;
    }

    pub(crate) mod neighbor {
        pub use crate::netlink::neighbor::{Maintainer as Keeper, Resolution as Answer};
    }

    pub(crate) mod paths {
        pub use crate::netlink::paths::RouteEvents as News;
    }

    pub(crate) mod route {
        pub use crate::netlink::route::{NextHopState as Standing, NoRoute as Nowhere};
    }

    pub(crate) mod xdp {
        #[deprecated]
        pub type Occupant = crate::netlink::xdp::AttachedProgram;
    }
}

pub(crate) mod xdp {
    pub use crate::xdp::{
        InheritedPins as Left, MAX_ADDRESSES as MOST_ADDRESSES, MAX_BLOCKS as MOST_BLOCKS,
        MAX_MACS as MOST_STATIONS, MAX_TUNNELS as MOST_TUNNELS,
    };
}

pub(crate) mod isolate {
    use crate::isolate::{Error, attach, attach_last};
    use crate::netlink::Netlink;

    #[derive(Debug)]
    #[non_exhaustive]
    pub struct Program;

    impl Program {
        pub fn load() -> Result<Self, Error> {
            Ok(Self)
        }

        pub fn attach(&self, netlink: &mut Netlink, index: u32, handle: u32) -> Result<(), Error> {
            attach(netlink, index, handle)
        }

        pub fn attach_last(
            &self,
            netlink: &mut Netlink,
            index: u32,
            handle: u32,
        ) -> Result<(), Error> {
            attach_last(netlink, index, handle)
        }
    }
}
