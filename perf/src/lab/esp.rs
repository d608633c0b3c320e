//! Configures kernel ESP (RFC 4303, with AES-GCM per RFC 4106) around kernel VXLAN, as the baseline
//! for encryption.

use super::Error;
use super::network::DEVICE;
use super::overlay::Topology;

/// Key and salt, which protect nothing: everything stays on this machine.
const KEY: &str = "0x000102030405060708090a0b0c0d0e0f10111213";

/// The inner MTU for all subjects. ESP in UDP over IPv4 takes 42 bytes more than VXLAN.
const MTU: u32 = 1408;

/// Encrypts the VXLAN traffic between the first two hosts of a topology.
///
/// # Errors
/// [`Error::Command`] if the kernel has no ESP; [`Error::Netlink`].
pub(crate) fn enable(topology: &Topology) -> Result<(), Error> {
    let (plan, port) = (topology.plan(), topology.plan().port);
    for (host, from) in [(0, 0), (0, 1), (1, 0), (1, 1)] {
        let path = format!("src {} dst {}", plan.host_address(from), plan.host_address(1 - from));
        let (spi, direction) = (0x1001 + from, if host == from { "out" } else { "in" });
        let commands = format!(
            "xfrm state add {path} proto esp spi {spi} reqid 1 mode transport aead rfc4106(gcm(aes)) {KEY} 128; \
             xfrm policy add {path} proto udp dport {port} dir {direction} tmpl {path} proto esp reqid 1 mode transport"
        );
        topology.host(host).run("ip", &commands)?;
    }
    for member in [0, 1] {
        topology
            .container(member)
            .with_device(DEVICE, |netlink, index| netlink.set_mtu(index, MTU))?;
    }
    Ok(())
}
