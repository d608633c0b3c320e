//! Connects a container to a machine on its host's LAN: by a heddle network with a parent, or by macvlan.

use std::process::Command;

use super::bridge::{BridgeConnection, configure};
use super::heddle::Variant;
use super::{Connection, NETWORK, Subject, Testbed};
use crate::lab::network::{self, DEVICE};
use crate::lab::{Error, bridge, process};

/// The way in which the client is attached to the host's device. The server is behind that device.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Parent {
    /// heddle with packet sockets on the parent.
    Sockets(Variant),
    /// heddle with AF_XDP on the parent, and a TAP.
    AfXdp,
    Macvlan,
}

const PARENT: &str = "lan0";

impl Subject for Parent {
    fn name(&self) -> &'static str {
        match self {
            Self::Sockets(variant) => variant.name(),
            Self::AfXdp => "heddle, AF_XDP parent",
            Self::Macvlan => "macvlan",
        }
    }

    fn connect(&self, testbed: &Testbed<'_>) -> Result<Box<dyn Connection>, Error> {
        let (host, [client, server]) = (testbed.host()?, &testbed.containers);
        host.netlink(|netlink| {
            netlink.add_veth(PARENT, DEVICE, 1, Some(server.netns()))?;
            bridge::set_up(netlink, PARENT)
        })?;
        configure(testbed, 1)?;
        let (variant, io) = match *self {
            Self::Sockets(variant) => (variant, "af_packet"),
            Self::AfXdp => (Variant::Taps, "af_xdp"),
            Self::Macvlan => {
                let netns = client.netns().path().display();
                let add = format!(
                    "link add link {PARENT} name {DEVICE} netns {netns} type macvlan mode bridge"
                );
                host.netns().run(|| process::run(Command::new("ip").args(add.split(' '))))??;
                configure(testbed, 0)?;
                testbed.wait()?;
                return Ok(Box::new(BridgeConnection));
            }
        };
        let port = network::port(&NETWORK, variant.kind(), 0, client);
        let tables = format!("{}parent = \"{PARENT}\"\nio = \"{io}\"\n{port}", NETWORK.tables(&[]));
        let running = variant.start(testbed, host, &tables)?;
        testbed.wait()?;
        Ok(Box::new(running))
    }
}
