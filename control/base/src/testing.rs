//! Helpers for the tests of this crate and of the crates that depend on it.

use netdev::netns::{self, Netns};

/// Moves the calling thread into a new network namespace with `lo` up. No concurrent test can bind a port there, or change the socket
/// tables while they are read.
///
/// # Panics
///
/// Without root.
pub fn enter_new_netns() {
    let netns = netns::isolated(Netns::current).expect("a network namespace needs root").unwrap();
    netns.set_loopback_up().unwrap();
    netns.enter().unwrap();
}
