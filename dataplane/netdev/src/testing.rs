//! Fixtures of this crate's tests.

use std::net::IpAddr;
use std::process::{self, Command};
use std::sync::atomic::{AtomicU32, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use crate::netlink::{Link, Netlink};
use crate::netns::Netns;

/// A temporary namespace, removed on drop.
pub(crate) struct TempNetns {
    pub(crate) netns: Netns,
    pub(crate) name: String,
}

impl TempNetns {
    pub(crate) fn new() -> Self {
        static NEXT_ID: AtomicU32 = AtomicU32::new(0);
        let name = format!("hdltest-{}-{}", process::id(), NEXT_ID.fetch_add(1, Ordering::Relaxed));
        Self { netns: Netns::create(&name).unwrap(), name }
    }

    pub(crate) fn with_netlink<R: Send>(&self, work: impl FnOnce(&mut Netlink) -> R + Send) -> R {
        self.netns.run(|| work(&mut Netlink::open().unwrap())).unwrap()
    }

    pub(crate) fn ip(&self, arguments: &str) {
        let output =
            Command::new("ip").args(["-n", &self.name]).args(arguments.split(' ')).output();
        let output = output.unwrap();
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "ip {arguments}: {stderr}");
    }
}

impl Drop for TempNetns {
    fn drop(&mut self) {
        let _ = Netns::remove(&self.name);
    }
}

impl Netlink {
    pub(crate) fn expect_link(&mut self, name: &str) -> Link {
        self.link(name).unwrap().unwrap()
    }

    /// Adds the veth pair `a0` and `b0`. Returns the index of `a0`.
    pub(crate) fn add_veth_pair(&mut self) -> u32 {
        self.add_veth("a0", "b0", 1, None).unwrap();
        self.expect_link("a0").index
    }

    pub(crate) fn add_running_pair(&mut self) -> u32 {
        let [near, far] = [self.add_veth_pair(), self.expect_link("b0").index];
        self.set_up(near).unwrap();
        self.set_up(far).unwrap();
        near
    }
}

/// A namespace with a veth pair, whose end `a0` is on `192.0.2.0/24` and `2001:db8::/64`.
pub(crate) fn host_with_veth() -> (TempNetns, u32) {
    let namespace = TempNetns::new();
    let index = namespace.with_netlink(Netlink::add_running_pair);
    namespace.ip("address add 192.0.2.1/24 dev a0");
    namespace.ip("address add 2001:db8::1/64 dev a0 nodad");
    (namespace, index)
}

pub(crate) fn parse_ip(text: &str) -> IpAddr {
    text.parse().unwrap()
}

#[track_caller]
pub(crate) fn wait_until(what: &str, mut condition: impl FnMut() -> bool) {
    let deadline = Instant::now() + Duration::from_secs(10);
    while !condition() {
        assert!(Instant::now() < deadline, "timed out waiting until {what}");
        thread::sleep(Duration::from_millis(5));
    }
}
