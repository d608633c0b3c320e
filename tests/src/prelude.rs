//! Re-exports for the end-to-end tests: the test fixture, the types in its method signatures, and
//! other commonly used items.

pub use std::collections::{BTreeMap, BTreeSet};
pub use std::io::{self, ErrorKind, Read, Write};
pub use std::net::{
    IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV6, TcpListener, TcpStream, UdpSocket,
};
pub use std::ops::RangeInclusive;
pub use std::os::fd::{AsFd, OwnedFd};
pub use std::os::unix::fs::PermissionsExt;
pub use std::os::unix::net::UnixStream;
pub use std::path::{Path, PathBuf};
pub use std::process::{Child, Command, Output, Stdio};
pub use std::sync::Arc;
pub use std::sync::atomic::{AtomicUsize, Ordering};
pub use std::time::{Duration, Instant};
pub use std::{fs, thread};

pub use api::show::ports::State;
pub use dataplane::ids::MacAddr;
pub use dataplane::offload::Offload;
pub use netdev::netlink::Netlink;
pub use netdev::netns::Netns;
pub use perf::lab::Cancel;
pub use perf::lab::host::Container;
pub use perf::lab::overlay::{Encryption, HostKind};
pub use perf::lab::process::{Identity, cpu_time};
pub use perf::lab::switch::Switch;
pub use perf::lab::traffic::Pair;
pub use perf::lab::traffic::listen::Listener;
pub use perf::lab::traffic::tcp::Direction;
pub use perf::lab::tunnelled::Tunnelled;
pub use perf::lab::underlay::Family::{V4, V6};
pub use perf::lab::underlay::{self, Underlay};
pub use rustix::process::Signal;
pub use serde_json::{Value, json};
pub use tempfile::TempDir;

pub use crate::echo::*;
pub use crate::hostile::Random;
pub use crate::raw::{Raw, udp_frame};
pub use crate::*;
