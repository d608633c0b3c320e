//! Which of a device's frames belong to heddle rather than the host, and the XDP match rules that
//! redirect them.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, SocketAddr, UdpSocket};

use config::{FIRST_FOREIGN_SPI, Io, Transport};
use dataplane::ids::{MacAddr, Vni};
use netdev::xdp::{self, PortRange, Rule, SpiPrefix};
use thiserror::Error;

use super::io_backend::IoBackendError;

/// The SPI range of heddle's inbound SAs: all SPIs whose top bit is zero.
const LOCAL_SPIS: SpiPrefix = SpiPrefix::new(0, 1).unwrap();
const _: () = assert!(FIRST_FOREIGN_SPI == 1 << 31);

/// Which of a device's frames are heddle's, and the configured I/O mode. `prefers_offload` is set if
/// the device exchanges frames with TAPs or veths, for which offload is faster than AF_XDP.
#[derive(Clone, Copy)]
pub(super) enum FrameMatch<'a> {
    /// Every frame: the host does not use the device.
    All { io: Io, prefers_offload: bool },
    /// Frames for these MAC addresses on a parent device.
    Macs { io: Io, macs: &'a MacSet, prefers_offload: bool },
    /// Tunnel packets from peers, on a device shared with the host.
    Tunnels(Transport, &'a Tunnels),
}

/// The MAC addresses behind heddle's ports on a shared device; `None` if any address may appear.
pub(super) type MacSet = Option<BTreeSet<MacAddr>>;

/// This host's end of the tunnels to all peers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Tunnels {
    pub(super) address: IpAddr,
    /// The host's address of the other IP version, used only for published ports.
    pub(super) other_address: Option<IpAddr>,
    /// The UDP port of VXLAN.
    pub(super) port: u16,
    /// Whether the tunnels also carry ESP, directly over IP or encapsulated in UDP.
    pub(super) has_esp: bool,
    /// heddle's VNIs. Other VNIs may belong to the kernel's VXLAN devices.
    pub(super) vnis: BTreeSet<Vni>,
    /// The published ports that AF_XDP takes for direct server return.
    pub(super) published: BTreeSet<(xdp::Transport, u16)>,
    /// Whether published ports use direct server return.
    pub(super) direct_return: bool,
    /// Whether a network's outer packets may be fragmented, which needs UDP sockets.
    pub(super) fragments: bool,
    /// Whether ESP is received at all of the host's addresses, which needs UDP sockets.
    pub(super) answers_any_address: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub(super) enum MissingAddress {
    #[error("its device has no address yet, and none is configured")]
    Unconfigured,
    #[error("this host has no address {0} at the moment")]
    NotAssigned(IpAddr),
}

impl Tunnels {
    pub(super) fn local_socket(&self) -> SocketAddr {
        SocketAddr::new(self.address, self.port)
    }

    /// Returns an error if the local tunnel address is not usable. It tests by binding a socket,
    /// which also fails during duplicate address detection.
    pub(super) fn missing_address(&self) -> Option<MissingAddress> {
        if self.address.is_unspecified() {
            return Some(MissingAddress::Unconfigured);
        }
        let result = UdpSocket::bind((self.address, 0));
        let is_missing = result.is_err_and(|e| e.kind() == io::ErrorKind::AddrNotAvailable);
        is_missing.then_some(MissingAddress::NotAssigned(self.address))
    }
}

impl FrameMatch<'_> {
    /// Every frame of a device that heddle has created.
    pub(super) const fn all(io: Io) -> Self {
        Self::All { io, prefers_offload: false }
    }

    pub(super) const fn prefers_offload(&self) -> bool {
        matches!(
            self,
            Self::All { prefers_offload: true, .. } | Self::Macs { prefers_offload: true, .. }
        )
    }

    pub(super) fn excludes_xdp(&self) -> bool {
        match self {
            Self::All { io, .. } | Self::Macs { io, .. } => *io == Io::AfPacket,
            Self::Tunnels(io, tunnels) => {
                *io == Transport::Udp || tunnels.fragments || tunnels.answers_any_address
            }
        }
    }

    pub(super) fn requires_xdp(&self) -> bool {
        match self {
            Self::All { io, .. } | Self::Macs { io, .. } => *io == Io::AfXdp,
            Self::Tunnels(io, _) => *io == Transport::AfXdp,
        }
    }

    /// If the configuration requires AF_XDP, advice on the setting to change so that kernel sockets
    /// can be used instead.
    pub(super) fn fallback_advice(&self) -> Option<&'static str> {
        self.requires_xdp().then_some(match self {
            Self::All { .. } => "set io = \"auto\" for this port",
            Self::Macs { .. } => "set io = \"auto\" in every network of this parent",
            Self::Tunnels(..) => {
                "set io = \"auto\" in [underlay], and remove every `udp_encap` key"
            }
        })
    }

    /// Whether any published port uses direct server return. Such ports need AF_XDP, because the
    /// kernel's conntrack cannot track them.
    pub(super) fn has_dsr_ports(&self) -> bool {
        matches!(self, Self::Tunnels(_, tunnels) if !tunnels.published.is_empty())
    }

    /// The XDP match rules for the device `name`; `None` redirects every frame.
    pub(super) fn xdp_rules(&self, name: &str) -> Result<Option<Vec<Rule>>, IoBackendError> {
        match *self {
            Self::All { .. } => Ok(None),
            Self::Macs { macs: None, .. } => Err(IoBackendError::AnyMac(name.to_owned())),
            Self::Macs { macs: Some(macs), .. } => {
                Ok(Some(macs.iter().copied().map(Rule::Mac).collect()))
            }
            Self::Tunnels(_, tunnels) => {
                let Tunnels { address, other_address, port, has_esp, .. } = *tunnels;
                let Tunnels { vnis, published, .. } = tunnels;
                let esp_rule = has_esp.then_some(Rule::Esp { address, spis: LOCAL_SPIS });
                let vxlan_rules = vnis.iter().map(|&vni| Rule::Vxlan { address, port, vni });
                let port_rules = published.iter().flat_map(|&(transport, port)| {
                    let ports = PortRange::new(port, port);
                    let rule =
                        move |address| Some(Rule::Ports { address, transport, ports: ports? });
                    [address].into_iter().chain(other_address).filter_map(rule)
                });
                Ok(Some(vxlan_rules.chain(esp_rule).chain(port_rules).collect()))
            }
        }
    }
}

#[cfg(test)]
impl Tunnels {
    pub(super) fn for_test(host: u8, vni: u32) -> Self {
        let address = [192, 0, 2, host].into();
        let vnis = Vni::new(vni).into_iter().collect();
        let (other_address, has_esp, published, direct_return, fragments) = Default::default();
        Self {
            address,
            other_address,
            port: 4789,
            has_esp,
            vnis,
            published,
            direct_return,
            fragments,
            answers_any_address: false,
        }
    }
}

#[cfg(test)]
mod tests {
    use config::Configuration;

    use super::*;

    #[test]
    fn setting_suggested_after_an_af_xdp_error_is_valid_configuration() {
        let tunnels = Tunnels::for_test(11, 67);
        let bridge =
            "[[network]]\nname = \"n\"\ndriver = \"bridge\"\nsubnets = [\"10.0.9.0/24\"]\n";
        let port =
            "[[port]]\nnetwork = \"n\"\nname = \"p\"\nkind = \"device\"\ndevice = \"eth1\"\n";
        let underlay = format!(
            "{}vni = 67\n[[service]]\nname = \"s\"\nnetwork = \"n\"\nvip = \"10.0.9.2\"\n\
             ports = [{{ target = 80, published = 8080 }}]\n\
             [encryption]\nudp_encap = \"never\"\n[underlay]\ndevice = \"eth0\"\n",
            bridge.replace("bridge", "overlay")
        );
        for (frame_match, text) in [
            (FrameMatch::all(Io::AfXdp), format!("{bridge}{port}")),
            (
                FrameMatch::Macs { io: Io::AfXdp, macs: &None, prefers_offload: false },
                format!("{bridge}parent = \"eth0\"\n"),
            ),
            (FrameMatch::Tunnels(Transport::AfXdp, &tunnels), underlay),
        ] {
            Configuration::parse(&format!("{text}io = \"af_xdp\"\n"), "test").unwrap();
            let advice = frame_match.fallback_advice().unwrap();
            let setting = advice.split(' ').skip(1).take(3).collect::<Vec<_>>().join(" ");
            let is_removed =
                |line: &str| advice.split('`').nth(1).is_some_and(|key| line.starts_with(key));
            let kept_lines: Vec<_> = text.lines().filter(|line| !is_removed(line)).collect();
            let advised_config = format!("{}\n{setting}\n", kept_lines.join("\n"));
            assert!(Configuration::parse(&advised_config, "test").is_ok(), "{advised_config}");
        }
        assert_eq!(FrameMatch::all(Io::Auto).fallback_advice(), None);
    }
}
