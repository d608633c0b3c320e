//! Shortens the waits of tests in which the daemon stays down.

use dataplane::flows::Programs;
use dataplane::time::Nanos;
use netdev::xdp::{MOUNT_POINT, Pins};
use perf::lab::host::Container;

use crate::Namespace;

/// Ages the lease of a host's offloaded flows, as if its daemon had been down for 31 s longer.
pub fn expire_lease(host: &Container) {
    let pins = Pins::open(MOUNT_POINT, &host.own_netns()).unwrap();
    let programs = Programs::load(Some(&pins), 0).unwrap();
    let Nanos(until) = programs.table().leased_until();
    assert!(until > 0, "the host has no offloaded flows");
    programs.table().lease(Nanos(until - 31 * Nanos::SECOND.0));
}

/// Removes a namespace's neighbour entries, except permanent ones. Linux does that when they stay
/// unconfirmed.
pub fn flush_neighbors(namespace: &impl Namespace) {
    namespace.sh("ip -4 neighbor flush all; ip -6 neighbor flush all");
}
