//! Baselines: the Linux bridge, plain, with BIG TCP and with Docker's netfilter rules, and a bare veth.

use std::process::Command;

use super::{Connection, MTU, NETWORK, Subject, Testbed, VirtualIp};
use crate::lab::bridge::{self, BRIDGE, Member};
use crate::lab::host::Container;
use crate::lab::network::DEVICE;
use crate::lab::{Error, process};

/// A Linux bridge with a veth to each container.
#[derive(Clone, Copy, Debug)]
pub struct LinuxBridge;

/// A Linux bridge with `br_netfilter`, conntrack, and the rules of a Docker bridge network.
#[derive(Clone, Copy, Debug)]
pub(crate) struct DockerBridge;

/// A Linux bridge with BIG TCP on both ends of its veths.
#[derive(Clone, Copy, Debug)]
pub(crate) struct BigTcpBridge;

/// One veth between the containers: the upper bound for any switch between veths.
#[derive(Clone, Copy, Debug)]
pub(crate) struct BareVeth;

impl Subject for BigTcpBridge {
    fn name(&self) -> &'static str {
        "Linux bridge, BIG TCP"
    }

    fn connect(&self, testbed: &Testbed<'_>) -> Result<Box<dyn Connection>, Error> {
        for container in testbed.containers.iter().chain([&create_bridge(testbed)?]) {
            container.netlink(|netlink| {
                let links = netlink.links()?;
                let mut veths = links.iter().filter(|link| link.kind.as_deref() == Some("veth"));
                veths.try_for_each(|link| netlink.enable_big_tcp(link.index))
            })?;
        }
        Ok(Box::new(BridgeConnection))
    }
}

impl Subject for BareVeth {
    fn name(&self) -> &'static str {
        "one veth, no switch"
    }

    fn connect(&self, testbed: &Testbed<'_>) -> Result<Box<dyn Connection>, Error> {
        let [client, server] = &testbed.containers;
        client.netlink(|netlink| netlink.add_veth(DEVICE, DEVICE, 1, Some(server.netns())))?;
        (0..2).try_for_each(|member| configure(testbed, member))?;
        testbed.wait()?;
        Ok(Box::new(BridgeConnection))
    }
}

/// Gives a container's device its addresses, and sets it up.
pub(super) fn configure(testbed: &Testbed<'_>, member: u8) -> Result<(), Error> {
    let (container, addresses) =
        (&testbed.containers[usize::from(member)], NETWORK.addresses(member));
    let member = Member { container, device: DEVICE, addresses: &addresses };
    container.netlink(|netlink| bridge::address(netlink, &member, MTU))
}

impl Subject for LinuxBridge {
    fn name(&self) -> &'static str {
        "Linux bridge"
    }

    fn connect(&self, testbed: &Testbed<'_>) -> Result<Box<dyn Connection>, Error> {
        create_bridge(testbed)?;
        Ok(Box::new(BridgeConnection))
    }
}

impl Subject for DockerBridge {
    fn name(&self) -> &'static str {
        "Linux bridge, Docker's rules"
    }

    fn lacks(&self) -> Option<String> {
        let lacks_module = !bridge::has_netfilter();
        let module = lacks_module.then(|| "the module `br_netfilter` is not loaded".to_owned());
        module.or_else(|| VirtualIp::Nftables.lacks())
    }

    fn connect(&self, testbed: &Testbed<'_>) -> Result<Box<dyn Connection>, Error> {
        let (host, [v4, v6]) =
            (create_bridge(testbed)?, NETWORK.addresses(0).map(|own| own.trunc()));
        bridge::set_netfilter(&host, true)?;
        let rules = format!(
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
        );
        host.netns().run(|| process::run(Command::new("nft").arg(rules)))??;
        Ok(Box::new(BridgeConnection))
    }
}

/// Attaches both containers to a new bridge, and returns the bridge's namespace.
fn create_bridge(testbed: &Testbed<'_>) -> Result<Container, Error> {
    let addresses = [0, 1].map(|member| NETWORK.addresses(member));
    bridge::connect(
        testbed.lab,
        &testbed.name,
        MTU,
        &Member::all(&testbed.containers, DEVICE, &addresses),
    )
}

/// A kernel baseline. It needs no clean-up, because it is removed with the lab's namespaces.
pub(super) struct BridgeConnection;

impl Connection for BridgeConnection {}
