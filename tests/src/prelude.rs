//! The fixture, and the types of other crates that its methods take and return.

pub use dataplane::ids::MacAddr;
pub use dataplane::offload::Offload;
pub use netdev::netlink::Netlink;
pub use netdev::netns::Netns;
pub use perf::lab::host::Container;
pub use perf::lab::overlay::{Encryption, HostKind};
pub use perf::lab::traffic::Pair;
pub use perf::lab::traffic::listen::Listener;
pub use perf::lab::traffic::tcp::Direction;
pub use perf::lab::underlay::Underlay;
pub use serde_json::{Value, json};

pub use crate::echo::*;
pub use crate::raw::Raw;
pub use crate::*;
