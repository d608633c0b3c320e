//! The frames that a card has dropped for lack of receive buffers.
//!
//! Most drivers count them in `rx_missed_errors` or `rx_fifo_errors`. [`DRIVERS`] has those that use
//! another counter, or refresh their counters only from time to time, as of Linux 7.2.

use std::time::Duration;

use crate::ethtool;
use crate::netlink::{Link, Netlink};

/// Where a driver counts overruns, besides the usual two counters.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Counter {
    None,
    /// Nowhere, but reading the statistics of `ethtool -S` refreshes the usual counters.
    Refreshed,
    /// In this statistic of `ethtool -S`.
    Statistic(&'static str),
    /// Only in `rx_dropped`, where the kernel adds the frames of protocols that the host lacks.
    Dropped,
}

/// Each driver with its counter, and the seconds between the reports of its firmware.
const DRIVERS: [(&str, Counter, u64); 9] = [
    ("bnxt_en", Counter::None, 1),
    ("ena", Counter::Dropped, 1),
    ("i40e", Counter::Refreshed, 0),
    ("iavf", Counter::Statistic("rx_discards"), 2),
    ("ice", Counter::Statistic("rx_dropped"), 0),
    ("idpf", Counter::Dropped, 10),
    ("igb", Counter::Refreshed, 0),
    ("igc", Counter::Refreshed, 0),
    ("ixgbe", Counter::Statistic("rx_no_dma_resources"), 0),
];

/// Reads one card's overruns. Use it in the card's namespace.
#[derive(Debug, Clone)]
pub struct Overruns {
    index: u32,
    name: String,
    counter: Counter,
    delay: Duration,
}

impl Overruns {
    /// `None` for a virtual device.
    pub fn of(link: &Link) -> Option<Self> {
        let driver = link.kind.is_none().then(|| ethtool::driver(&link.name))?;
        Some(Self::with_driver(link, &driver.unwrap_or_default()))
    }

    fn with_driver(link: &Link, driver: &str) -> Self {
        let row = DRIVERS.into_iter().find(|(name, ..)| *name == driver);
        let (_, counter, seconds) = row.unwrap_or(("", Counter::None, 0));
        let delay = Duration::from_secs(seconds);
        Self { index: link.index, name: link.name.clone(), counter, delay }
    }

    /// The longest time until [`read`](Self::read) includes a dropped frame.
    pub fn delay(&self) -> Duration {
        self.delay
    }

    /// The count since an arbitrary time; `None` if the card is gone.
    pub fn read(&self) -> Option<u64> {
        let statistic = match self.counter {
            Counter::Refreshed => ethtool::statistics(&self.name).ok().map(|_| 0)?,
            Counter::Statistic(name) => {
                ethtool::statistics(&self.name).ok()?.get(name).copied().unwrap_or(0)
            }
            Counter::None | Counter::Dropped => 0,
        };
        let drops = Netlink::open().ok()?.receive_drops(self.index).ok()?;
        let dropped = if self.counter == Counter::Dropped { drops.dropped } else { 0 };
        Some(drops.missed + dropped + statistic)
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use super::*;
    use crate::testing::TempNetns;

    /// A veth stands in for the card: the kernel counts its frames of an unknown protocol in
    /// `rx_dropped`, and its statistics have the index of its peer.
    #[test]
    fn each_driver_adds_its_own_counter() {
        crate::require_root!();
        let netns = TempNetns::create();
        netns.sysctl("ipv6/conf/default/disable_ipv6", "1");
        let [card, peer] = netns.with_netlink(|netlink| {
            netlink.add_veth_pair();
            ["a0", "b0"].map(|name| netlink.expect_link(name))
        });
        netns.ip("link set a0 up; link set b0 up");
        netns.wait_until_running(peer.index);
        netns.run(|| {
            let mut socat = std::process::Command::new("socat")
                .args(["-u", "-", "INTERFACE:b0"])
                .stdin(std::process::Stdio::piped())
                .spawn()
                .unwrap();
            let frame = [&[0xff; 6][..], &[2; 6], &[0x88, 0xb5], &[0; 46]].concat();
            socat.stdin.take().unwrap().write_all(&frame).unwrap();
            assert!(socat.wait().unwrap().success());

            let read = |driver| Overruns::with_driver(&card, driver).read();
            crate::testing::wait_until("the frame is dropped", || read("ena") == Some(1));
            assert_eq!(["mlx5_core", "igb", "ice"].map(read), [Some(0); 3]);
            let counter = Counter::Statistic("peer_ifindex");
            let named = Overruns { counter, ..Overruns::with_driver(&card, "") };
            assert_eq!(named.read(), Some(peer.index.into()));
            assert_eq!(ethtool::driver("a0").unwrap(), "veth");
            assert!(Overruns::of(&card).is_none());
        });
    }
}
