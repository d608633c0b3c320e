//! Configures kernel ESP (RFC 4303, with AES-GCM per RFC 4106) around kernel VXLAN, as the baseline
//! for encryption.

use std::net::IpAddr;
use std::process::Command;

use super::network::DEVICE;
use super::overlay::Topology;
use super::{Error, bridge, process};

/// Key and salt, which protect nothing: everything stays on this machine.
const KEY: &str = "0x000102030405060708090a0b0c0d0e0f10111213";

/// The inner MTU for all subjects. ESP in UDP over IPv4 takes 42 bytes more than VXLAN.
const MTU: u32 = 1408;

/// Encrypts the VXLAN traffic between the first two hosts of a topology.
///
/// # Errors
/// [`Error::Command`] if the kernel has no ESP; [`Error::Netlink`].
pub(crate) fn enable(topology: &Topology) -> Result<(), Error> {
    let [first_ip, second_ip] = [0, 1].map(|host| topology.plan().host_address(host));
    for (host, local, remote) in [(0, first_ip, second_ip), (1, second_ip, first_ip)] {
        let netns = topology.host(host).netns();
        let run = |words: Vec<String>| {
            netns.run(|| process::run(Command::new("ip").arg("xfrm").args(words)))?
        };
        for (from, to, spi) in [(first_ip, second_ip, 0x1001), (second_ip, first_ip, 0x1002)] {
            run(association(from, to, spi))?;
        }
        run(policy(local, remote, "out", topology.plan().port))?;
        run(policy(remote, local, "in", topology.plan().port))?;
    }
    for member in [0, 1] {
        topology.container(member).netlink(|netlink| {
            let index = bridge::index_of(netlink, DEVICE)?;
            netlink.set_mtu(index, MTU)
        })?;
    }
    Ok(())
}

fn association(from: IpAddr, to: IpAddr, spi: u32) -> Vec<String> {
    let text = format!(
        "state add src {from} dst {to} proto esp spi {spi} reqid 1 mode transport aead rfc4106(gcm(aes)) {KEY} 128"
    );
    text.split(' ').map(str::to_owned).collect()
}

fn policy(from: IpAddr, to: IpAddr, direction: &str, port: u16) -> Vec<String> {
    let text = format!(
        "policy add src {from} dst {to} proto udp dport {port} dir {direction} \
         tmpl src {from} dst {to} proto esp reqid 1 mode transport"
    );
    text.split(' ').map(str::to_owned).collect()
}
