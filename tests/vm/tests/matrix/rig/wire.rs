//! The network namespace that holds QEMU's TAP devices.

use std::fs::File;
use std::os::fd::AsFd;
use std::{process, thread};

use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use vm::{echo, script};

/// An unnamed network namespace, which the kernel removes when the test process exits, even after a
/// crash.
pub(super) struct Wire(File);

impl Wire {
    /// Creates the namespace with an echo server in it, and enters it.
    pub(super) fn create() -> Self {
        let name = format!("heddle-vm-{}", process::id());
        let ip_netns = |verb| {
            let outcome = script::run(&format!("ip netns {verb} {name}")).unwrap();
            assert!(outcome.success, "ip netns {verb}: {}", outcome.output);
        };
        ip_netns("add");
        let file = File::open(format!("/run/netns/{name}"));
        ip_netns("delete");
        let wire = Self(file.unwrap());
        wire.enter();
        thread::spawn(|| echo::serve().unwrap());
        wire
    }

    /// Moves the calling thread into the namespace. Its new threads and processes inherit that.
    pub(super) fn enter(&self) {
        move_into_link_name_space(self.0.as_fd(), Some(LinkNameSpaceType::Network)).unwrap();
    }
}

/// Replaces the bridge and its addresses. `tap0` and `tap1` are isolated from each other, like the
/// ports of a link aggregation group.
pub(super) const RESET_SCRIPT: &str = "
    ip link set lo up
    ip link delete overlay 2>/dev/null || true
    ip link delete wire 2>/dev/null || true
    ip link add wire address 02:00:00:00:00:01 up type bridge mcast_snooping 0
    for tap in tap0 tap1 tap2; do ip -4 address flush dev $tap; ip link set $tap mtu 9000 master wire up; done
    for tap in tap0 tap1; do ip link set $tap type bridge_slave isolated on; done";
