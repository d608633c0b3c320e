//! The fixture, the types of other crates that its methods take and return, and those that most tests use.

pub use std::collections::{BTreeMap, BTreeSet};
pub use std::io::{ErrorKind, Read, Write};
pub use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, TcpStream, UdpSocket};
pub use std::path::{Path, PathBuf};
pub use std::process::{Command, Stdio};
pub use std::time::{Duration, Instant};
pub use std::{fs, thread};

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
