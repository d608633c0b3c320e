//! Baselines: the Linux bridge, plain and with Docker's netfilter rules.

use std::process::Command;

use super::{Connection, MTU, NETWORK, Subject, Testbed, VirtualIp};
use crate::lab::bridge::{self, BRIDGE, Member};
use crate::lab::host::Container;
use crate::lab::network::DEVICE;
use crate::lab::{Error, process};

/// A Linux bridge with a veth to each container.
#[derive(Clone, Copy, Debug)]
pub struct LinuxBridge;

/// The same with `br_netfilter`, conntrack, and the rules of a Docker bridge network.
#[derive(Clone, Copy, Debug)]
pub(crate) struct DockerBridge;

impl Subject for LinuxBridge {
    fn name(&self) -> &'static str {
        "Linux bridge"
    }

    fn connect(&self, site: &Testbed<'_>) -> Result<Box<dyn Connection>, Error> {
        plug(site)?;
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

    fn connect(&self, site: &Testbed<'_>) -> Result<Box<dyn Connection>, Error> {
        let (host, [v4, v6]) = (plug(site)?, NETWORK.addresses(0).map(|own| own.trunc()));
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

/// Returns the bridge's namespace.
fn plug(site: &Testbed<'_>) -> Result<Container, Error> {
    let addresses = [0, 1].map(|member| NETWORK.addresses(member));
    let members = site.containers.iter().zip(&addresses);
    let members: Vec<_> = members
        .map(|(container, addresses)| Member { container, device: DEVICE, addresses })
        .collect();
    bridge::connect(site.lab, &site.name, MTU, &members)
}

/// The bridge is removed with the lab's namespaces.
struct BridgeConnection;

impl Connection for BridgeConnection {}
