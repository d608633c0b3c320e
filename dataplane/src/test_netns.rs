//! Temporary network namespaces and devices, for the unit and the integration tests.

use std::net::{IpAddr, Ipv6Addr};
use std::thread;
use std::time::{Duration, Instant};

use netdev::netlink::Netlink;
use netdev::netns::{self, Netns};
use netdev::xdp::Pins;
use rustix::mount::{UnmountFlags, unmount};

pub(crate) const TIMEOUT: Duration = Duration::from_secs(20);

/// An unnamed network namespace with its loopback device up. It is destroyed when the last reference to it, such as a socket, is closed.
pub(crate) struct Namespace(pub(crate) Netns);

impl Namespace {
    pub(crate) fn new() -> Self {
        let netns = netns::isolated(Netns::current).unwrap().unwrap();
        netns.set_loopback_up().unwrap();
        Self(netns)
    }

    pub(crate) fn run<R: Send>(&self, work: impl FnOnce() -> R + Send) -> R {
        self.0.run(work).unwrap()
    }

    pub(crate) fn netlink(&self) -> Netlink {
        self.run(Netlink::open).unwrap()
    }

    /// Adds a veth pair: `name` here, and `eth0` in `peer`. Returns their indices.
    pub(crate) fn add_veth(&self, name: &str, peer: &Self) -> [u32; 2] {
        self.netlink().add_veth(name, "eth0", 1, Some(&peer.0)).unwrap();
        [(self, name), (peer, "eth0")]
            .map(|(end, name)| end.netlink().link(name).unwrap().unwrap().index)
    }

    /// Brings a device up, and assigns it the test [`addresses`] of host number `host`.
    pub(crate) fn bring_up(&self, index: u32, host: u8) {
        let mut netlink = self.netlink();
        netlink.set_up(index).unwrap();
        for prefix in addresses(host).into_iter().zip([24, 64]) {
            netlink.add_address(index, prefix).unwrap();
        }
    }

    pub(crate) fn wait_until_running(&self, index: u32) {
        wait_until(|| self.netlink().link_at(index).unwrap().unwrap().running);
    }
}

/// A private BPF file system, unmounted on drop.
pub(crate) struct Bpffs {
    pub(crate) pins: Pins,
    mount_point: tempfile::TempDir,
}

impl Bpffs {
    pub(crate) fn new() -> Self {
        let mount_point = tempfile::tempdir().unwrap();
        Self { pins: Pins::open(&mount_point, "67").unwrap(), mount_point }
    }
}

impl Drop for Bpffs {
    fn drop(&mut self) {
        let _ = unmount(self.mount_point.path(), UnmountFlags::DETACH);
    }
}

/// A test host's IPv4 and IPv6 address.
pub(crate) fn addresses(host: u8) -> [IpAddr; 2] {
    [[10, 67, 0, host].into(), Ipv6Addr::new(0xfd00, 0, 0, 0x67, 0, 0, 0, host.into()).into()]
}

#[track_caller]
pub(crate) fn wait_until(mut condition: impl FnMut() -> bool) {
    let deadline = Instant::now() + TIMEOUT;
    while !condition() {
        assert!(Instant::now() < deadline, "nothing happened for {TIMEOUT:?}");
        thread::sleep(Duration::from_millis(1));
    }
}
