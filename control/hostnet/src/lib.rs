//! The host's own network stack: routes, NAT, IP forwarding and firewalls.
//!
//! The switch describes what it needs as a [`HostSetup`]. A [`Host`] applies that to the kernel,
//! and restores it when other programs change it. Everything is left in place when heddle exits.
//!
//! | module | contents |
//! |---|---|
//! | `setup`, `networks` | the desired state |
//! | [`routes`] | which subnets the host gets a route to |
//! | `devices`, `link` | the addresses of the networks' devices; the addresses and routes of the shared link |
//! | `ruleset` | heddle's nftables tables |
//! | `forwarding` | the sysctls for IP forwarding |
//! | [`firewall`] | allow rules in other firewalls, and the foreign rules that block |
//! | `stale` | conntrack entries that a change has outdated |
//! | `record` | the state that is kept across restarts |
//! | `host` | applies and maintains all of these |
//!
//! This crate is internal to heddle, and its items can change in any version.
#![forbid(unsafe_code)]

mod cleanup;
mod devices;
pub mod firewall;
mod forwarding;
mod host;
mod link;
mod networks;
mod prediction;
mod record;
pub mod routes;
mod ruleset;
mod setup;
mod stale;
pub mod stored;

pub use devices::prepare_device;
pub use host::Host;
pub use networks::{Forward, NetworkDevice};
pub use setup::{
    BridgedSubnet, ClosedPort, FloatingAddress, HostSetup, Publication, RoutedSubnet, SiteLink,
    Transit,
};
