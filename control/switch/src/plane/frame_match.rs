//! Which of a device's frames belong to heddle rather than the host, and the XDP match rules that
//! redirect them.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, SocketAddr, UdpSocket};

use config::{FIRST_FOREIGN_SPI, Io, Transport};
use dataplane::device::xdp::{self, PortRange, Rule, SpiPrefix};
use dataplane::ids::{MacAddr, Vni};
use thiserror::Error;

use super::io_backend::IoBackendError;

/// The indices of what comes to heddle by ESP: all that begin with a zero bit.
const OUR_SPIS: SpiPrefix = SpiPrefix::new(0, 1).unwrap();
const _: () = assert!(FIRST_FOREIGN_SPI == 1 << 31);

/// Which of a device's frames are heddle's, and the configured I/O mode.
#[derive(Clone, Copy)]
pub(super) enum FrameMatch<'a> {
    /// All: the device is heddle's alone.
    All(Io),
    /// Those for these MAC addresses, on a parent. `has_veths` says that it has endpoints whose flows can be offloaded.
    Macs { io: Io, macs: &'a MacSet, has_veths: bool },
    /// Those of peers, on a device that the host uses as well.
    Tunnels(Transport, &'a Tunnels),
}

/// The MAC addresses behind heddle's ports on a shared device; `None` if any address may appear.
pub(super) type MacSet = Option<BTreeSet<MacAddr>>;

/// This host's end of the tunnels to all peers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Tunnels {
    /// Its address.
    pub(super) address: IpAddr,
    /// The host's address there of the other IP version, if it has one: for what is published alone.
    pub(super) other: Option<IpAddr>,
    /// The UDP port of VXLAN.
    pub(super) port: u16,
    /// Whether ESP comes here as well, on IP or in UDP.
    pub(super) sealed: bool,
    /// Whose packets are heddle's; those of other networks may be the kernel's.
    pub(super) vnis: BTreeSet<Vni>,
    /// The published ports that AF_XDP takes for direct server return.
    pub(super) published: BTreeSet<(xdp::Transport, u16)>,
    /// Whether published ports use direct server return.
    pub(super) direct_return: bool,
}

/// Why the tunnels have no local address.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub(super) enum MissingAddress {
    /// No address is given, and the device has none.
    #[error("its device has no address yet, and none is configured")]
    Any,
    /// The address is not the host's.
    #[error("this host has no address {0} at the moment")]
    This(IpAddr),
}

impl Tunnels {
    /// Where VXLAN arrives.
    pub(super) fn local(&self) -> SocketAddr {
        SocketAddr::new(self.address, self.port)
    }

    /// Whether the address is not, or not yet, one of the host's: the kernel says so where sockets are
    /// bound to it, also of one that it still looks for duplicates of.
    pub(super) fn missing(&self) -> Option<MissingAddress> {
        if self.address.is_unspecified() {
            return Some(MissingAddress::Any);
        }
        let bound = UdpSocket::bind((self.address, 0));
        let is_missing = bound.is_err_and(|e| e.kind() == io::ErrorKind::AddrNotAvailable);
        is_missing.then_some(MissingAddress::This(self.address))
    }
}

impl FrameMatch<'_> {
    /// Whether sockets of the network stack were asked for.
    pub(super) fn excludes_xdp(&self) -> bool {
        match self {
            Self::All(io) | Self::Macs { io, .. } => *io == Io::AfPacket,
            Self::Tunnels(io, _) => *io == Transport::Udp,
        }
    }

    /// Whether AF_XDP was asked for.
    pub(super) fn requires_xdp(&self) -> bool {
        match self {
            Self::All(io) | Self::Macs { io, .. } => *io == Io::AfXdp,
            Self::Tunnels(io, _) => *io == Transport::AfXdp,
        }
    }

    /// The change to the configuration that replaces AF_XDP, if that was asked for, by sockets.
    pub(super) fn advice(&self) -> Option<&'static str> {
        self.requires_xdp().then_some(match self {
            Self::All(_) => "set io = \"auto\" for this port",
            Self::Macs { .. } => "set io = \"auto\" in every network of this parent",
            Self::Tunnels(..) => {
                "set io = \"auto\" in [underlay], and remove every `udp_encap` key"
            }
        })
    }

    /// Whether published ports need AF_XDP: conntrack cannot follow direct server return.
    pub(super) fn publishes(&self) -> bool {
        matches!(self, Self::Tunnels(_, tunnels) if !tunnels.published.is_empty())
    }

    /// Whether workers send packets of clients through an underlay, besides tunnels.
    pub(super) fn sends_for_clients(&self) -> bool {
        matches!(self, Self::Tunnels(_, tunnels) if tunnels.direct_return)
    }

    /// What an XDP program is to take of the device called `name`; `None` is everything.
    ///
    /// # Errors
    ///
    /// [`IoBackendError::AnyStation`].
    pub(super) fn rules(&self, name: &str) -> Result<Option<Vec<Rule>>, IoBackendError> {
        match *self {
            Self::All(_) => Ok(None),
            Self::Macs { macs: None, .. } => Err(IoBackendError::AnyStation(name.to_owned())),
            Self::Macs { macs: Some(macs), .. } => {
                Ok(Some(macs.iter().copied().map(Rule::Station).collect()))
            }
            Self::Tunnels(
                _,
                &Tunnels { address, other, port, sealed, ref vnis, ref published, .. },
            ) => {
                let esp = sealed.then_some(Rule::Esp { address, spis: OUR_SPIS });
                let clear = vnis.iter().map(|&vni| Rule::Vxlan { address, port, vni });
                let ports = published.iter().flat_map(|&(transport, port)| {
                    let ports = PortRange::new(port, port);
                    let rule =
                        move |address| Some(Rule::Ports { address, transport, ports: ports? });
                    [address].into_iter().chain(other).filter_map(rule)
                });
                Ok(Some(clear.chain(esp).chain(ports).collect()))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use config::Config;

    use super::*;

    #[test]
    fn following_the_advice_gives_a_valid_configuration() {
        let tunnels = Tunnels {
            address: [192, 0, 2, 11].into(),
            other: None,
            port: 4789,
            sealed: true,
            vnis: BTreeSet::new(),
            published: BTreeSet::new(),
            direct_return: false,
        };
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
            (FrameMatch::All(Io::AfXdp), format!("{bridge}{port}")),
            (
                FrameMatch::Macs { io: Io::AfXdp, macs: &None, has_veths: false },
                format!("{bridge}parent = \"eth0\"\n"),
            ),
            (FrameMatch::Tunnels(Transport::AfXdp, &tunnels), underlay),
        ] {
            Config::parse(&format!("{text}io = \"af_xdp\"\n"), "test").unwrap();
            let advice = frame_match.advice().unwrap();
            let setting = advice.split(' ').skip(1).take(3).collect::<Vec<_>>().join(" ");
            let is_removed =
                |line: &str| advice.split('`').nth(1).is_some_and(|key| line.starts_with(key));
            let kept: Vec<_> = text.lines().filter(|line| !is_removed(line)).collect();
            let advised = format!("{}\n{setting}\n", kept.join("\n"));
            assert!(Config::parse(&advised, "test").is_ok(), "{advised}");
        }
        assert_eq!(FrameMatch::All(Io::Auto).advice(), None);
    }
}
