//! Aliases that keep the Rust paths of the first release working. Each names the item's current
//! path, which new code should use. `tests/released` lists what has to stay.
#![allow(deprecated, missing_docs)]

pub mod agreed {
    #[deprecated]
    pub type Agreed = switch::sa::negotiated::NegotiatedSas;
}

pub mod api {
    pub use api::{Api, CLIENT_TIMEOUT as PATIENCE};
    pub use base::unix_socket::{Socket, SocketError};

    #[deprecated]
    pub type Guests = base::unix_socket::access::AllowedClients;
}

pub mod associations {
    pub use switch::sa::installed::{vector_at, wrap};

    #[deprecated]
    pub type Associations = switch::sa::installed::StaticSas;
}

pub mod capture {
    pub use diagnostics::capture::{
        BUFFER_RANGE as BUFFERS, Capture, DEFAULT_BUFFER_BYTES as BUFFER, Error,
        FULL_SNAPLEN as WHOLE, Request,
    };
}

pub mod cluster {
    pub use cluster::{
        AdminCommand as Order, AdminReply as Outcome, ClusterEvent as News, Error,
        GrantError as Denied, HostId, Liveness, Thread,
    };
    pub use config::CLUSTER_PORT as PORT;
    pub use config::{BadSeed, Seed};

    #[deprecated]
    pub type Held = cluster::HeldGrants;
    #[deprecated]
    pub type Own = cluster::NodeInfo;
    #[deprecated]
    pub type Port = cluster::PortGrant;
    #[deprecated]
    pub type Slice = cluster::AddressBlock;

    pub mod allocations {
        pub use cluster::ipam::allocator::{
            AllocError as Refusal, AllocRequest as Ask, Allocations, Grant, Pool, Settings,
            SubnetRequest as Wanted, Usage,
        };

        #[deprecated]
        pub type Definition = cluster::ipam::allocator::NetworkDefinition;
    }

    pub mod asker {
        pub use cluster::ipam_client::sequencer::RequestSequencer as Asker;
    }

    pub mod certificate {
        pub use cluster::pki::certificate::{
            Authority, Error, LIFETIME, MAX_CLOCK_SKEW as SKEW, der, issued,
        };

        #[deprecated]
        pub type Pass = cluster::pki::certificate::HostClaims;
    }

    pub mod consensus {
        pub use cluster::raft::types::{
            Entry, LogId, RaftTypes as Managers, Random, Runtime, StorageError, Vote, config, seed,
        };
    }

    #[cfg(feature = "fuzzing")]
    pub mod hostile {
        pub use cluster::fuzz::{hear, serve};
    }

    pub mod journal {
        pub use cluster::raft::log_store::{Error, LogStore as Journal, Snapshot};
    }

    pub mod machine {
        pub use cluster::raft::view::{Revision, Update, View};

        #[deprecated]
        pub type Machine = cluster::raft::state_machine::StateMachine;
        #[deprecated]
        pub type News = cluster::raft::state_machine::ViewCounters;
    }

    pub mod manager {
        pub use cluster::raft::manager::Error;
    }

    pub mod presence {
        pub use cluster::state::network_members::NetworkPeers as Present;

        #[deprecated]
        pub type Presence = cluster::state::network_members::NetworkMembers;
        #[deprecated]
        pub type Stays = cluster::state::network_members::MembershipEpochs;
    }

    pub mod private {
        pub use base::secret_string::SecretString as Private;
    }

    pub mod records {
        pub use cluster::records::{Item, Records, Service};

        #[deprecated]
        pub type Failing = cluster::records::FailingBackend;
        #[deprecated]
        pub type Own = cluster::records::LocalRecords;
        #[deprecated]
        pub type Record = cluster::records::EndpointRecord;
        #[deprecated]
        pub type Said = cluster::records::RemoteRecords;
    }

    pub mod relays {}

    pub mod ring {
        #[deprecated]
        pub type Ring = cluster::state::gossip_keys::GossipKeyring;
    }

    pub mod roster {
        pub use cluster::Role;
        pub use cluster::state::members::{Change, Member, MembershipError as Refusal};

        #[deprecated]
        pub type Roster = cluster::state::members::MemberTable;
    }

    pub mod space {
        pub use cluster::ipam::ranges::{Range, RangeAllocator as Space};
    }

    pub mod state {
        pub use cluster::state::{Command, RaftOperation as Wish, Reply, Request, Session, State};
    }

    pub mod stock {
        pub use cluster::ipam_client::local_pool::{
            REFUSAL_RETRY_INTERVAL as AGAIN, missing, rebalance as weigh,
            release_request as returning,
        };

        #[deprecated]
        pub type Returned = cluster::ipam_client::local_pool::PendingReleases;
        #[deprecated]
        pub type Waiting = cluster::ipam_client::local_pool::PendingGrant;
    }

    pub mod token {
        pub use cluster::pki::token::{BadToken, Token};
    }

    pub mod version {
        pub use cluster::state::version::VERSION;
    }
}

pub mod compile {
    pub use switch::compile::{
        apply, compile_all, compile_dry_run as rehearse, listen, reroute,
        update_direct_egress as lead_out,
    };
}

pub mod config {
    pub use config::{
        Address, Affinity, BadAddress, BadFingerprint, BadRule, Balance, Check, Cluster, Config,
        Device, Direction, Dns, Driver, Dscp, Encryption, FIRST_FOREIGN_SPI, Fingerprint, Health,
        Host, Idle, Io, Kind, Lan, Limits, MAX_FILE_BYTES as MOST_BYTES,
        MAX_OBJECTS as MOST_OBJECTS, MEMORY_FLOOR, Mirror, Netns, Network, OUTSIDE, Outside,
        Overlay, Parent, Path, Peer, Place, Port, Problem, Rates, Remote, Report, Reserved, Rule,
        RuleTarget as Who, Sa, Service, Subnet, Transport, Trunk, Underlay, UnknownNeighbor,
        Workers, overlay_mtu,
    };
    pub use model::check::{Summary, check, unresolved_references as strangers};

    #[deprecated]
    pub type Census = config::ObjectValidator;
    #[deprecated]
    pub type Sharing = config::BalancingPolicy;

    pub mod service {
        pub use config::Service;
        pub use config::service::{
            Backend, BackendTarget as Place, BadBackendTarget as BadPlace, Listener, Mode,
            Published, State, protocol_name,
        };
    }

    pub mod units {
        pub use config::units::{BadUnit, BitRate, Interval, PacketRate, Size};
    }
}

pub mod daemon {
    pub use daemon::{Daemon, Error, Kind, Reloaded, ShutdownMode as End, publish};

    #[deprecated]
    pub type Ending = daemon::ShutdownSignal;
}

pub mod doors {
    #[cfg(feature = "fuzzing")]
    pub mod hostile {
        pub use plugins::fuzz::knock;
    }
}

pub mod duplicates {
    pub use switch::duplicates::{Duplicates, MacLocation as Place, Row};
}

pub mod explain {
    pub use diagnostics::explain::{
        BadEnd, Dropped, End, Error, Explanation, Flow, Host, Packet, Protocol, Question,
        RequestError as Refusal,
    };

    #[deprecated]
    pub type Scene = diagnostics::explain::Simulator;
}

pub mod health {
    pub use protocols::health::{CheckFailure as Ailment, Target};

    #[deprecated]
    pub type Finding = protocols::health::CheckResult;
    #[deprecated]
    pub type Findings = protocols::health::CheckResults;
    #[deprecated]
    pub type Pulse = protocols::health::RiseFall;
}

pub mod hops {
    pub use protocols::nexthop::{
        ExternalRoutes as Beyond, FallbackReason as Detour, Hop, Kernel, NextHopError as NoWay,
        PeerRoute as Way,
    };

    #[deprecated]
    pub type Follower = protocols::nexthop::FibMonitor;
    #[deprecated]
    pub type Hops = protocols::nexthop::NextHopResolver;
}

pub mod host {
    pub use protocols::host_stack::{Counters, Host, Wiring};

    #[deprecated]
    pub type Greeted = protocols::host_stack::ProbeEvent;
    #[deprecated]
    pub type Said = protocols::host_stack::MembershipEvent;
    #[deprecated]
    pub type Site = protocols::host_stack::GatewayConfig;
    #[deprecated]
    pub type Watch = protocols::host_stack::HealthWatch;
}

pub mod ipam {
    pub use config::Family;
    pub use model::ipam::{AddressBlock as Slice, Error, Ipam, Lease, QUARANTINE as REST, Record};
}

pub mod keys {
    pub use config::{KEY_EXCHANGE_PORT as PORT, KeyPolicy as Policy};
    pub use keys::{
        Batch, Command, Direction, Identity, KeyExchangeError as Failure, KeyMaterial as Material,
        Peer, PeerId, Sa, Saved, StartError, Status, Thread, Usage,
    };

    #[deprecated]
    pub type Sending = keys::OutboundStatus;
    #[deprecated]
    pub type Wish = keys::KeyingSpec;

    #[cfg(feature = "fuzzing")]
    pub mod hostile {
        pub use keys::fuzz::listen;
    }

    pub mod identity {
        pub use keys::Identity;
        pub use keys::identity::{Error, FILE_NAME};
    }
}

pub mod manual {
    pub use switch::sa::static_keys::Error;

    #[deprecated]
    pub type Manual = switch::sa::static_keys::StaticSa;
}

pub mod model {
    pub use base::hash::fnv1a;
    pub use config::Step;
    pub use model::{
        BackendEligibility as Share, Change, Desired, DrainRecord, Endpoint,
        EndpointRef as Resident, IdError, Ids, Inventory, Link, ListenerKey as Listening,
        MacKey as Station, Model, Network, Origin, Peer, Plan, PlanError, PublishedRecord, Remote,
        Retired, Service, Skipped, Stored, Underlay, Uplink, VniRecord,
    };

    #[deprecated]
    pub type Register = model::IdTable;
    #[deprecated]
    pub type Standing = model::BackendStatus;
    #[deprecated]
    pub type Whereabouts = model::AddressIndex;
}

pub mod names {
    pub use protocols::dns::{
        Cache, Counters, Forwarder, FrameDecoder as Inbox, InvalidQuery as Unread, Key,
        NameMatch as Found, QueryOutcome as Asked, QueryTimer as Due, QueryTransport as Carrier,
        Request, Response, TTL, UpstreamOutcome as Heard, Zones, answer, framed, list,
    };

    #[deprecated]
    pub type Names = protocols::dns::DnsServer;
    #[deprecated]
    pub type Server = protocols::dns::SrvTarget;

    pub mod desk {
        pub use protocols::dns::gateway_channel::{ReturnPath as Route, open};

        #[deprecated]
        pub type Desk = protocols::dns::gateway_channel::DnsClientEnd;
        #[deprecated]
        pub type Letter = protocols::dns::gateway_channel::GatewayMessage;
        #[deprecated]
        pub type Office = protocols::dns::gateway_channel::DnsServerEnd;
        #[deprecated]
        pub type Visitor = protocols::dns::gateway_channel::GatewayClient;
    }

    #[cfg(feature = "fuzzing")]
    pub mod hostile {
        pub use protocols::dns::fuzz::ask;
    }
}

pub mod outside {
    pub use switch::host_network::clear;

    #[deprecated]
    pub type Host = switch::host_network::HostNetwork;
}

pub mod plane {
    pub use switch::plane::{
        CountersByWorker, Device, DeviceError, IoBackend as Drive, Owner, Plane, PlaneError,
        PlaneHandoffError as LegacyError, Port, PortResourcesError as BackstageError, Ports,
        Settings, remove_forgotten, remove_strays, site, sum,
    };

    #[deprecated]
    pub type Backstage = switch::plane::PortResources;
    #[deprecated]
    pub type Legacy = switch::plane::PlaneHandoff;
    #[deprecated]
    pub type Narrow = switch::plane::MtuMismatch;
    #[deprecated]
    pub type Site = model::device_location::DeviceLocation;
    #[deprecated]
    pub type Sockets = switch::plane::XskStats;
}

pub mod pmtu {
    pub use protocols::pmtu::{
        Counts, Ignored, Limits, Options, Probe, Prober, QuotedPacket as About, Search, State,
        Status, Timing,
    };

    #[deprecated]
    pub type Changed = protocols::pmtu::PathChange;
}

pub mod privileges {
    pub use base::privileges::harden_process as give_up;
}

pub mod programs {
    pub use base::host_listeners::{owner, port_conflict as in_the_way, ports};
}

pub mod replay {
    pub use diagnostics::replay::{BadInput, Error, Input, Options, Summary, run};
}

pub(crate) mod run {
    pub use daemon::reload::reload;
}

pub mod shared {
    pub use base::cow_map::Map;
}

pub mod show {
    pub use api::show::{Align, Shown, Table, Topic};

    pub mod cluster {
        pub use api::show::cluster::{Convergence, Member, View};
    }

    pub mod connections {
        pub use api::show::connections::{Client, Connection, View};
    }

    pub mod counters {
        pub use api::show::counters::{AfXdp, Balanced, Counts, Learned, View, Xdp};
    }

    pub mod dns {
        pub use api::show::dns::{Name, Questions, View};
    }

    pub mod drops {
        pub use api::show::drops::{AtPort, Drop, View};
    }

    pub mod duplicates {
        pub use api::show::duplicates::{Duplicate, State, View};
    }

    pub mod fdb {
        pub use api::show::fdb::{Kind, LIMIT, Station, View};
    }

    pub mod groups {
        pub use api::show::groups::{Listener, Reason, View};
    }

    pub mod keys {
        pub use api::show::keys::{Peer, View};
    }

    pub mod neighbors {
        pub use api::show::neighbors::{Neighbor, View};
    }

    pub mod networks {
        pub use api::show::networks::{Network, Subnet, View, Vlan};
    }

    pub mod peers {
        pub use api::show::peers::{Peer, View};
    }

    pub mod ports {
        pub use api::show::ports::{Port, State, View};
    }

    pub mod rules {
        pub use api::show::rules::{Row, View};
    }

    pub mod sas {
        pub use api::show::sas::{Sa, View};
    }

    pub mod services {
        pub use api::show::services::{Backend, Listener, View};
        pub use switch::Health;
    }

    pub mod workers {
        pub use api::show::workers::{View, Worker};
    }
}

pub mod snoop {
    pub use protocols::snooping::{
        ForwardReason as Why, MAX_GROUPS_PER_NETWORK as MOST_OF_NETWORK,
        MAX_GROUPS_PER_PORT as MOST_OF_PORT, Outgoing, PortKind as Behind, Row, Snooper,
    };

    #[deprecated]
    pub type News = protocols::snooping::GroupUpdates;
    #[deprecated]
    pub type Site = protocols::snooping::SnoopedNetwork;
}

pub mod store {
    pub use model::store::{Drain, Edit, Error, State, Store};
}

pub mod switch {
    pub use base::clock::since_epoch;
    pub use switch::{Switch, SwitchError};
}

pub mod trace {
    pub use config::FilterError;
    pub use diagnostics::trace::{Names, TraceLine as Line, parse_filter};
}

pub mod upgrade {
    pub use base::descriptors::{FdIndex as File, FdList as Files};
    pub use daemon::hot_restart::{Error, OldProcess as Predecessor, PROTOCOL, Report, hand_over};

    #[deprecated]
    pub type Association = switch::sa::handoff::HandoffSa;
    #[deprecated]
    pub type Estate = daemon::hot_restart::HandoffState;
    #[deprecated]
    pub type Said = daemon::hot_restart::HandoffRecords;
    #[deprecated]
    pub type Settings = daemon::hot_restart::FixedSettings;
    #[deprecated]
    pub type Succeeded = daemon::hot_restart::TakenOver;
    #[deprecated]
    pub type Wish = daemon::hot_restart::UpgradeRequest;
}

pub mod ways {
    pub use switch::adjacency::Rerouted;
    pub use switch::sa::end::{SaEnd as End, Secret};

    #[deprecated]
    pub type Ways = switch::adjacency::PeerPaths;
}
