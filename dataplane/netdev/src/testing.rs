//! Fixtures of this crate's tests.

use std::net::IpAddr;
use std::thread;
use std::time::{Duration, Instant};

use crate::netlink::route::NoRoute;
use crate::netlink::{Link, Netlink};
pub(crate) use crate::temp_netns::TempNetns;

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
    let namespace = TempNetns::create();
    let index = namespace.with_netlink(Netlink::add_running_pair);
    namespace.ip("address add 192.0.2.1/24 dev a0");
    namespace.ip("address add 2001:db8::1/64 dev a0 nodad");
    // Even with `nodad`, the kernel adds an IPv6 address's local route later, from a work queue.
    namespace.with_netlink(|nl| {
        wait_until("the IPv6 address is local", || {
            nl.route(parse_ip("2001:db8::1"), None).unwrap() == Err(NoRoute::Local)
        });
    });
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
