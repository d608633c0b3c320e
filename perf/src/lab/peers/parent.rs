//! Connects a container to a machine on its host's LAN: by a heddle network with a parent, or by
//! macvlan.

use super::bridge::KernelConnection;
use super::heddle::Variant;
use super::{ConnectResult, NETWORK, Testbed};
use crate::lab::Result;
use crate::lab::host::Container;
use crate::lab::network::{self, DEVICE};

const PARENT_DEVICE: &str = "lan0";

/// Connects the container through heddle, with this I/O mode on the parent device.
pub(crate) fn connect_heddle(testbed: &Testbed<'_>, variant: Variant, io: &str) -> ConnectResult {
    let port = network::port(&NETWORK, variant.kind(), 0, &testbed.containers[0]);
    let toml =
        format!("{}parent = \"{PARENT_DEVICE}\"\nio = \"{io}\"\n{port}", NETWORK.to_toml(&[]));
    Ok(Box::new(variant.start(testbed, host_on_lan(testbed)?, &toml)?))
}

pub(crate) fn connect_macvlan(testbed: &Testbed<'_>) -> ConnectResult {
    let netns = testbed.containers[0].netns_name();
    let add_command = format!(
        "link add link {PARENT_DEVICE} name {DEVICE} netns {netns} type macvlan mode bridge"
    );
    host_on_lan(testbed)?.run("ip", &add_command)?;
    testbed.configure_device(0)?;
    testbed.wait()?;
    Ok(Box::new(KernelConnection))
}

/// Creates the client's host, with the server behind its device [`PARENT_DEVICE`].
fn host_on_lan(testbed: &Testbed<'_>) -> Result<Container> {
    let host = testbed.create_host()?;
    host.add_veth(PARENT_DEVICE, &testbed.containers[1])?;
    testbed.configure_device(1)?;
    Ok(host)
}
