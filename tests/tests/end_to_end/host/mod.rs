//! heddle and its host's network stack: reachability, egress, published ports and IP forwarding.
//!
//! Tests that call [`setup::compare_with_bridges`] run one scenario on Linux bridges with the
//! kernel's NAT and on heddle. Both must give the stated outcome. The other tests cover features
//! that only heddle has.

mod bridges;
mod conntrack;
mod egress;
mod foreign_nat;
mod forwarding;
mod link;
mod networks;
mod offload;
mod probe;
mod published;
mod repair;
mod server;
mod setup;

use probe::Source::{Address, AddressAndPort, Host};
use probe::Transport::{Tcp, Udp};
use probe::{Probe, egress, probe, published_probe};
use repair::path_probes;
use setup::*;
use tests::prelude::*;
