//! Baseline: the Linux bridge, as container engines use it.

use super::{Connection, MTU, NETWORK, Subject, Testbed};
use crate::lab::Error;
use crate::lab::bridge::{self, Member};
use crate::lab::network::DEVICE;

/// A Linux bridge with a veth to each container.
#[derive(Clone, Copy, Debug)]
pub struct LinuxBridge;

impl Subject for LinuxBridge {
    fn name(&self) -> &'static str {
        "Linux bridge"
    }

    fn connect(&self, site: &Testbed<'_>) -> Result<Box<dyn Connection>, Error> {
        let addresses = [0, 1].map(|member| NETWORK.addresses(member));
        let members = site.containers.iter().zip(&addresses);
        let members: Vec<_> = members
            .map(|(container, addresses)| Member { container, device: DEVICE, addresses })
            .collect();
        bridge::connect(site.lab, &site.name, MTU, &members)?;
        Ok(Box::new(BridgeConnection))
    }
}

/// The bridge is removed with the lab's namespaces.
struct BridgeConnection;

impl Connection for BridgeConnection {}
