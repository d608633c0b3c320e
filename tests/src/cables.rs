//! A tester and a device under test, for the packet generator.

use perf::lab::Cancel;
use perf::lab::host::{Container, Lab};

use crate::{Namespace, TIMEOUT, add_bridge};

/// A tester whose cards `t0` and `t1` are cabled to `d0` and `d1` of a device.
#[derive(Debug)]
pub struct Cables {
    /// The namespace of `t0` and `t1`.
    pub tester: Container,
    /// The namespace of `d0` and `d1`.
    pub device: Container,
    /// The lab that owns both.
    pub lab: Lab,
}

impl Cables {
    /// Creates the veths, with this number of queues at each end.
    pub fn new(queues: u32) -> Self {
        let lab = Lab::new(Cancel::new()).unwrap();
        let [tester, device] = ["tester", "device"].map(|name| lab.container(name).unwrap());
        for number in 0..2 {
            let [card, port] = ["t", "d"].map(|side| format!("{side}{number}"));
            let peer_netns = Some(device.netns());
            tester.with_netlink(|netlink| netlink.add_veth(&card, &port, queues, peer_netns));
            tester.set_up_with_mtu(&card, 1500);
            device.set_up_with_mtu(&port, 1500);
            device.wait_until_running(&port, TIMEOUT, lab.cancel()).unwrap();
        }
        Self { tester, device, lab }
    }

    /// Like [`Cables::new`], with the Linux bridge `br0` as the device.
    pub fn bridged(queues: u32) -> Self {
        let cables = Self::new(queues);
        add_bridge(&cables.device, &["d0", "d1"], 1500);
        cables.device.wait_until_running("br0", TIMEOUT, cables.lab.cancel()).unwrap();
        cables
    }
}
