//! Baselines: the Linux bridge, plain, with BIG TCP and with Docker's netfilter rules, and a bare
//! veth.

use super::{ConnectResult, Connection, MTU, NETWORK, Subject, Testbed};
use crate::lab::bridge::{self, BRIDGE, Member};
use crate::lab::host::Container;
use crate::lab::network::DEVICE;
use crate::lab::{Error, Result};

/// A Linux bridge with a veth to each container.
#[derive(Clone, Copy, Debug)]
pub struct LinuxBridge;

impl Subject for LinuxBridge {
    fn name(&self) -> &'static str {
        "Linux bridge"
    }

    fn connect(&self, testbed: &Testbed<'_>) -> ConnectResult {
        create_bridge(testbed)?;
        Ok(Box::new(KernelConnection))
    }
}

/// A Linux bridge with BIG TCP on both ends of its veths.
pub(crate) fn with_big_tcp(testbed: &Testbed<'_>) -> ConnectResult {
    for container in testbed.containers.iter().chain([&create_bridge(testbed)?]) {
        container.netlink(|netlink| {
            let links = netlink.links()?;
            let mut veths = links.iter().filter(|link| link.kind.as_deref() == Some("veth"));
            veths.try_for_each(|link| netlink.enable_big_tcp(link.index))
        })?;
    }
    Ok(Box::new(KernelConnection))
}

/// One veth between the containers: the upper bound for any switch between veths.
pub(crate) fn connect_veth(testbed: &Testbed<'_>) -> ConnectResult {
    let [client, server] = &testbed.containers;
    client.netlink(|netlink| netlink.add_veth(DEVICE, DEVICE, 1, Some(server.netns())))?;
    (0..2).try_for_each(|member| testbed.configure_device(member))?;
    testbed.wait()?;
    Ok(Box::new(KernelConnection))
}

/// A Linux bridge with `br_netfilter`, conntrack, and the rules of a Docker bridge network.
pub(crate) fn with_docker_rules(testbed: &Testbed<'_>) -> ConnectResult {
    add_docker_rules(&create_bridge(testbed)?)?;
    Ok(Box::new(KernelConnection))
}

/// Turns on `br_netfilter`, and adds the forward filter and the masquerading that Docker has for a
/// bridge.
pub(crate) fn add_docker_rules(host: &Container) -> Result<()> {
    if !bridge::has_netfilter() {
        return Err(Error::Unavailable("the module `br_netfilter` is not loaded".to_owned()));
    }
    let [v4, v6] = NETWORK.addresses(0).map(|address| address.trunc());
    bridge::set_netfilter(host, true)?;
    host.load_nft_rules(&format!(
        "table inet docker {{
            chain forward {{
                type filter hook forward priority filter; policy drop
                oifname {BRIDGE} ct state related,established accept
                iifname {BRIDGE} accept
            }}
            chain postrouting {{
                type nat hook postrouting priority srcnat
                ip saddr {v4} oifname != {BRIDGE} masquerade
                ip6 saddr {v6} oifname != {BRIDGE} masquerade
            }}
        }}"
    ))
}

/// Attaches both containers to a new bridge, and returns the bridge's namespace.
fn create_bridge(testbed: &Testbed<'_>) -> Result<Container> {
    let addresses = [0, 1].map(|member| NETWORK.addresses(member));
    let members = Member::list(&testbed.containers, DEVICE, &addresses);
    bridge::connect(testbed.lab, &testbed.name, MTU, &members)
}

/// A kernel baseline. It needs no clean-up, because it is removed with the lab's namespaces.
pub(super) struct KernelConnection;

impl Connection for KernelConnection {}
