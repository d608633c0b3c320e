//! Aliases that keep the Rust paths of the first release working. Each names the item's current
//! path, which new code should use. `tests/released` lists what has to stay.
#![allow(missing_docs)]

mod methods;

pub mod address {
    pub use crate::packet::address::{Address, is_unspecified};
    pub use crate::tables::maps::{Neighbor, Neighbors, Peers, Vnis};
}

pub mod capture {
    pub use crate::observe::capture::{Event, Record, Recorder, Recording};

    #[deprecated]
    pub type Wanted = crate::observe::capture::CaptureSpec;
}

pub mod class {
    pub use crate::packet::class::{Codepoint, ECN, of, set};
}

pub mod classify {
    pub use crate::context::classify::{classify, classify_inside};
    pub use crate::packet::parse::{complete, parse};

    #[deprecated]
    pub type Addresses = crate::packet::parse::MacAddresses;
}

pub mod connections {
    pub use crate::packet::address::Socket;
    pub use crate::tables::conntrack::{
        Connection, Event as Turn, Found, Hint, IdleTimeout as Idle, Inserted, LAYOUT, Phase,
        Table, Target as Way, lines_for,
    };

    #[deprecated]
    pub type Question = crate::tables::conntrack::Lookup;

    pub mod outside {
        pub use crate::tables::conntrack::snat::{SNAT_PORTS as PORTS, SnatAddress as Outside};

        #[deprecated]
        pub type Outward = crate::tables::conntrack::snat::SnatLookup;
    }
}

pub mod duplicates {
    pub use crate::tables::duplicates::Outcome;

    #[deprecated]
    pub type Noted = crate::tables::duplicates::DuplicateRecord;
    #[deprecated]
    pub type Notes = crate::tables::duplicates::DuplicateLog;
    #[deprecated]
    pub type Sighting = crate::tables::duplicates::DuplicateEvent;
}

pub mod esp {
    pub use crate::ipsec::{encrypt, open, wrap};
    pub use crate::tables::sa::{DEFAULT_SIZE, Inbound, Outbound, SIZES, Table, Window};

    #[deprecated]
    pub type InUdp = crate::tables::sa::UdpEncap;
    #[deprecated]
    pub type Sealing = crate::tables::sa::OutboundSet;
}

pub mod exact {
    pub use crate::tables::exact::{Key, Map, Value};
}

pub mod fdb {
    pub use crate::tables::fdb::{
        BadSize, COUNTS, Entry, HOLD, Key, LAYOUT, Learned, MOVES, PortGeneration, Retired, Row,
        Sweeper, Table, WINDOW, count_lines_for, lines_for,
    };
}

pub mod filter {
    pub use crate::observe::filter::Filter;
}

pub mod flow {
    pub use crate::packet::flow::hash;
}

pub mod groups {
    pub use crate::bridge::multicast::{
        SNOOPING_MAC as STATION, forward as spread, is_heard, is_message, is_of_switch,
    };
    pub use crate::tables::groups::{
        Groups, Keys, MAX_LISTS as MOST_LISTS, NO_MEMBERS as NOBODY, Snooping,
    };
}

pub mod guard {
    pub use crate::bridge::anti_spoof::{admit, storm_control as calm};
    pub use crate::packet::headers::{layer3, layer4};
}

pub mod hops {
    pub use crate::tables::prefixes::{NextHops as Hops, Prefixes};
}

pub mod maglev {
    pub use crate::tables::maglev::{Candidate, RING_SIZE as PLACES, Ring, mix};
}

pub mod mss {
    pub use crate::bridge::mss::{clamp, limit};
}

pub mod neighbor {
    pub use crate::bridge::neighbor::{answer, reply_arp, reply_solicitation};
}

pub mod origin {
    pub use crate::context::origin::Origin;
}

pub mod outer {
    pub use crate::packet::outer::{Ends, Mark, Template, V4, V6};

    #[deprecated]
    pub type Arrival = crate::packet::outer::Decap;
    #[deprecated]
    pub type Fill = crate::packet::outer::PerPacket;
}

pub mod pages {
    pub use crate::tables::pages::Pages;
}

pub mod policy {
    pub use crate::acl::{deliver, send};
    pub use crate::tables::policy::{Direction, Flow, Policy, Ranges, Rule, Rules};
}

pub mod readdress {
    pub use crate::packet::rewrite::{Ends, Headers, has_ports, replace, rewrite as readdress};
}

pub mod remedies {
    pub use crate::drops::hints::remedy;
}

pub mod report {
    pub use crate::icmp::error::answer;
    pub use crate::packet::icmp_error::IcmpCause as Offence;
}

pub mod reset {
    pub use crate::icmp::reset::answer;
}

pub mod route {
    pub use crate::gateway::route::pass;
    pub use crate::tables::routes::{Routes, Subnet};
}

pub mod service {
    pub use crate::context::undo::{Translated, restore};
    pub use crate::nat::{prefetch as look_ahead, translate};
    pub use crate::tables::fragments::Fragments;
    pub use crate::tables::services::{Backend, Balance, Listener, Service, Services, Settings};

    pub mod ingress {
        pub use crate::nat::published::{RELAY_MAC as STATION, enter};
        pub use crate::tables::published::Published;

        #[deprecated]
        pub type Entrance = crate::tables::published::Frontend;
    }

    pub mod outside {
        pub use crate::nat::snat::{arrive, enter, leave};

        #[deprecated]
        pub type Direct = crate::tables::snat::DirectEgress;
        #[deprecated]
        pub type Exit = crate::tables::snat::KernelEgress;
    }

    pub mod programs {
        pub use crate::nat::via_kernel::enter;
    }
}

pub mod state {
    pub use crate::context::state::{Balancing, Learning, WorkerState};
}

pub mod stations {
    pub use crate::tables::static_fdb::StaticFdb as Stations;
}

pub mod storm {
    #[deprecated]
    pub type Storm = crate::tables::rate_limit::RateLimiter;
}

pub mod too_big {
    pub use crate::icmp::too_big::answer;
}

pub mod trace {
    pub use crate::observe::trace::{HEAD, TraceEvent as Told};

    #[deprecated]
    pub type Teller = crate::observe::trace::Tracer;
}

pub mod trunk {
    pub use crate::tables::trunk::{Tagging, Trunk, TrunkError};
}

pub mod tunnel {
    pub use crate::overlay::{complete, enter, leave};
    pub use crate::tables::tunnels::{Network, Tunnel, Underlay};
}

pub mod vlan {
    pub use crate::bridge::vlan::{accept, enter, leave};
}

pub mod watch {
    #[deprecated]
    pub type Watch = crate::observe::observers::Observers;
}

impl crate::tables::conntrack::Table {
    /// Prefetches nothing, since a connection's slot depends on both of its ends. Lookups with the
    /// [hint](Self::hint) of the result are correct.
    #[deprecated]
    pub fn prefetch(
        &self,
        _: dataplane::ids::SegmentId,
        _protocol: u8,
        _client: connections::Socket,
    ) -> u64 {
        0
    }
}

#[inline(always)]
pub fn process_ruled<T: dataplane::pipeline::Trace, const RULED: bool>(
    state: &mut crate::context::state::WorkerState,
    tables: &crate::tables::Tables,
    from: &crate::context::origin::Origin<'_>,
    addresses: crate::packet::parse::MacAddresses,
    packet: &mut dataplane::memory::Packet,
) -> dataplane::pipeline::Step<dataplane::pipeline::Verdict> {
    crate::walk::process::<T>(state, tables, from, addresses, packet)
}
