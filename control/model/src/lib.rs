//! The control plane's model: networks, endpoints, services and uplinks, with their origin and
//! their allocated IDs and addresses.
//!
//! [`Desired`] is what the configuration file and the API request. An [`Inventory`] holds the
//! result. It plans the next inventory without modifying itself, so nothing takes effect until the
//! plan is stored and published.
//!
//! The crate has no thread of its own; the daemon calls it on the control thread. The maps of a
//! [`objects::Model`] are copy-on-write: a copy is cheap, and a comparison skips what is shared.
//!
//! | module | contents |
//! |---|---|
//! | `model`, `network`, `endpoint`, `guest`, `overlay`, `service`, `uplink` | the model and its [`objects`] |
//! | `indexes` | insertion and removal of objects, with the indexes that follow from their keys |
//! | `address_index`, `selector_index`, `service_index` | lookups between services and their backends |
//! | [`access`] | policies, and the containers that their rules select |
//! | `lan` | the ports with a LAN behind them |
//! | `lan_services` | external backends, and the VIPs that this host holds |
//! | `avoidance` | peers whose backends get no new connections |
//! | `diff` | the changes between two models |
//! | `desired` | the file's objects merged with those created at run time |
//! | `ids`, `id_table` | allocation of port and segment IDs, and their form in a hot restart |
//! | [`ipam`] | address pools and leases; takes the time as an argument |
//! | `plan` | the full and the incremental planner |
//! | [`store`], [`device_location`] | persistent state in redb, written before a change is acknowledged |
//! | [`check`] | `heddle check` |
//!
//! This crate is internal to heddle, and its items can change in any version.
#![forbid(unsafe_code)]

pub mod access;
mod address_index;
mod avoidance;
pub mod check;
mod desired;
pub mod device_location;
mod diff;
mod endpoint;
mod guest;
mod guest_macs;
mod id_table;
mod ids;
mod indexes;
pub mod ipam;
mod lan;
mod lan_addresses;
mod lan_services;
mod model;
mod network;
mod overlay;
mod plan;
mod routed_links;
mod selector_index;
mod service;
mod service_index;
pub mod store;
#[cfg(test)]
mod testing;
#[cfg(test)]
mod tests;
mod uplink;

/// The model, its objects and its changes. Each object's `spec` has all of its keys.
pub mod objects {
    pub use crate::address_index::EndpointRef;
    pub use crate::diff::Change;
    pub use crate::endpoint::Endpoint;
    pub use crate::model::Model;
    pub use crate::network::Network;
    pub use crate::overlay::Peer;
    pub use crate::plan::inventory::Plan;
    pub use crate::service::Service;
}

pub use address_index::AddressIndex;
pub use avoidance::Avoidance;
pub use desired::{Desired, ResolvedNames, Skipped, Stored};
pub use guest::{Guest, GuestState, GuestStates, Location};
pub use guest_macs::GuestMacs;
pub use id_table::IdTable;
pub use ids::{Error as IdError, Ids};
pub use lan_addresses::{AddressState, LanAddresses, NetworkAddresses};
pub use lan_services::{ExternalPath, Handover, LanState, NoPath, ResolvedHop};
pub use overlay::{Link, MacKey, Remote, Underlay, VniRecord};
pub use plan::error::PlanError;
pub use plan::inventory::{Inventory, Retired};
pub use plan::lost_allocations::LostAllocations;
pub use plan::published::{ListenerKey, PublishedRecord};
pub use routed_links::{LinkPeer, RoutedLink};
pub use service::{
    BackendEligibility, BackendStatus, BackendTraffic, DrainRecord, InheritedHealth,
};
pub use uplink::Uplink;

/// Where an object is defined.
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Origin {
    /// In the configuration file. The object is added and removed by reloads.
    File,
    /// Created at run time. The object persists until it is removed.
    Api,
    /// On another host of the cluster.
    Cluster,
}
