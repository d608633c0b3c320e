//! The configuration: a TOML file, validated as a whole, with all defaults filled in.
//!
//! The text is parsed into a tree with source positions; the tree is read into typed objects, each
//! validated alone; an [`ObjectValidator`] then validates them against each other. Errors are
//! collected along the way, so one run reports all of them. The API's JSON bodies take the same
//! path.
//!
//! Each module uses only modules above it in this table, or before it in its row:
//!
//! | module | contents |
//! |---|---|
//! | [`units`], `filter`, `text` | values with a unit, packet filters, serialization as strings |
//! | `schema` | the untyped description of tables and keys |
//! | `document` | the tree, the `keys!` macro, readers for tables and values, and error reports |
//! | [`container`] | the names and labels of containers, as aliases and selectors of their endpoints |
//! | [`policy`] | access rules |
//! | `device`, `network`, `port`, [`service`], `underlay`, `host` | the typed objects and their keys |
//! | `validator` | validation across objects |
//! | [`flaw`] | settings that parse, and cannot be enforced as they are written |
//! | `stored` | retired keys |
//! | `file`, `json` | the entry points: [`Configuration::load`] and each `from_json` |
//! | `reference` | the JSON schema and the man page |
//!
//! # Keys
//!
//! Each key is declared once, in a `keys!` table beside its object. Its parser, default, JSON,
//! schema, man page entry, row in `docs/reference/configuration.md` and need for a restart follow
//! from that. An object's `read` function only puts the values into fields and checks keys against
//! each other.
//!
//! Serde's derives are not used for this: `Deserialize` stops at the first error and has no
//! positions, and keys don't match fields (one list of subnets is four keys).
#![forbid(unsafe_code)]

pub mod container;
mod device;
mod document;
mod file;
mod filter;
pub mod flaw;
mod host;
mod json;
mod network;
pub mod policy;
mod port;
mod reference;
mod schema;
pub mod service;
mod stored;
#[cfg(test)]
mod tests;
mod text;
mod underlay;
pub mod units;
mod validator;

pub use device::{Io, Netns, PortDevice, VhostUser, VhostUserRole};
pub use document::Path;
pub use document::report::{Kind, Place, Problem, Report};
pub use document::values::{is_device, is_name};
pub use file::settings::SettingsTable;
pub use file::{Configuration, FlawedFile, MAX_FILE_BYTES};
pub use filter::{FilterError, parse_filter};
pub use host::cluster::Cluster;
pub use host::outside::nft_identifier;
pub use host::outside::{Firewall, Outside};
pub use host::seed::{BadSeed, CLUSTER_PORT, Seed, UnresolvedSeeds, resolve_seeds};
pub use host::{Crypto, HostConfig, MEMORY_FLOOR, Offload, Workers};
pub use network::dns::Dns;
pub use network::keys::NETWORK;
pub use network::mac::derive_mac;
pub use network::overlay::{Overlay, UnknownNeighbor, overlay_mtu};
pub use network::parent::{LOCAL_VLANS, Lan, Parent, ParentKind, Trunk};
pub use network::routing::GatewayMode;
pub use network::subnet::{Family, Subnet};
pub use network::{Driver, MIN_IPV6_MTU, NetworkConfig, OUTSIDE, Reserved};
pub use port::container::{Container, ContainerNames};
pub use port::dscp::Dscp;
pub use port::guest::Mobility;
pub use port::keys::PORT;
pub use port::limits::{Limits, Rates};
pub use port::mirror::Mirror;
pub use port::remote::{REMOTE, Remote};
pub use port::selectors::{ENDPOINT, Selectors};
pub use port::{Address, BadAddress, PortConfig};
pub use reference::{json_schema, manual_page};
pub use schema::Schema;
pub use schema::changes::{KeyChange, TableChange};
pub use service::ServiceConfig;
pub use service::balancing::{Affinity, BalancingPolicy, Idle};
pub use service::health::{Check, Health};
pub use service::keys::SERVICE;
pub use underlay::encryption::{Encryption, KEY_EXCHANGE_PORT, KeyPolicy};
pub use underlay::peer::{BadFingerprint, Fingerprint, PEER, PeerAddress, PeerConfig};
pub use underlay::sa::{Direction, FIRST_FOREIGN_SPI, Sa};
pub use underlay::{Transport, Underlay};
pub use validator::ObjectValidator;
pub use validator::problems::MAX_OBJECTS;
pub use validator::update::Update;

/// What to do about a LAN port on the underlay's device.
pub const ONE_CARD_ADVICE: &str = "with one card, route the sites instead, or \
    put the card and its addresses into a Linux bridge, and make a veth to that bridge the LAN port \
    (docs/guide/links.md); with two, name the other as `device` in [underlay]";
