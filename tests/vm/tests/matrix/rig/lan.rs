//! The link between heddle's host and its peer: addresses, heddle's configuration for it, and the
//! traffic that checks it.

use std::io::{self, Write};
use std::net::IpAddr;

use vm::echo;

use super::heddle::is_zero_copy;
use super::shell::Shell;
use super::{Guest, Heddle, eventually};

/// The last octet of the peer's addresses, on the LAN and in the overlay.
const PEER_LAST_OCTET: u8 = 130;
const HOST_LAST_OCTET: u8 = 12;
const CONTAINER_LAST_OCTET: u8 = 66;
const VIP_LAST_OCTET: u8 = 2;

const PUBLISHED_PORT: u16 = 8080;
const PEER_MAC: &str = "02:00:00:00:00:82";

/// The IP version of both the LAN and the overlay.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Family {
    V4,
    V6,
}

pub(crate) struct Lan<'a> {
    pub(crate) guest: &'a Guest,
    /// The device that has the host's address.
    pub(crate) device: &'static str,
    pub(crate) peer: Shell<'a>,
    pub(crate) peer_device: &'static str,
    pub(crate) family: Family,
    pub(crate) mtu: usize,
    /// The value of `io` for the underlay or the parent; `None` omits the key.
    pub(crate) io: Option<&'static str>,
    /// Whether the underlay has `direct_return`, with which a published port selects AF_XDP.
    pub(crate) direct_return: bool,
    pub(crate) encrypted: bool,
    pub(crate) vxlan_port: u16,
}

impl<'a> Lan<'a> {
    /// IPv4 at an MTU of 1500 between `eth0` and a peer outside the guest.
    pub(crate) fn new(guest: &'a Guest) -> Self {
        Self {
            guest,
            device: "eth0",
            peer: guest.wire(),
            peer_device: "wire",
            family: Family::V4,
            mtu: 1500,
            io: None,
            direct_return: false,
            encrypted: false,
            vxlan_port: 4789,
        }
    }

    /// Like [`Lan::new`], with the peer in a namespace of the guest, so that it can use the guest
    /// kernel's VLAN, IPIP and ESP support.
    pub(crate) fn with_peer_in_guest(guest: &'a Guest) -> Self {
        guest.host().run("ip netns add peer; ip link set eth2 netns peer up");
        let peer = guest.namespace("peer");
        peer.run("ip link set lo up; vm-agent echo &");
        Self { peer, peer_device: "eth2", ..Self::new(guest) }
    }

    /// Sets `io = "af_xdp"`, and `direct_return` so that AF_XDP takes published ports too.
    pub(crate) fn with_af_xdp(self) -> Self {
        Self { io: Some("af_xdp"), direct_return: true, ..self }
    }

    /// Assigns the addresses, creates the peer's VXLAN device with its default offloads, and waits
    /// until the host is reachable.
    #[track_caller]
    pub(crate) fn bring_up(self) -> Self {
        let (host, peer) = (self.host_address(), self.peer_address());
        self.guest.host().run(&self.link_script(self.device, self.mtu, host));
        self.peer.run(&self.link_script(self.peer_device, self.mtu, peer));
        // With `txrehash`, a retransmission gets another outer source port, and so a flow would
        // move away from a queue that is not served.
        self.peer.run(&format!(
            "[ ! -e /proc/sys/net/core/txrehash ] || echo 0 >/proc/sys/net/core/txrehash
             ip link add overlay address {PEER_MAC} type vxlan id 5000 local {peer} remote {host} dstport {}
             {}",
            self.vxlan_port,
            self.link_script("overlay", self.overlay_mtu(), self.overlay_address(PEER_LAST_OCTET))
        ));
        self.peer.wait_for_ping(host, self.mtu);
        self
    }

    pub(crate) fn host_address(&self) -> IpAddr {
        self.lan_address(HOST_LAST_OCTET)
    }

    pub(crate) fn peer_address(&self) -> IpAddr {
        self.lan_address(PEER_LAST_OCTET)
    }

    /// The container's address in a network with a parent.
    pub(crate) fn container_address(&self) -> IpAddr {
        self.lan_address(CONTAINER_LAST_OCTET)
    }

    /// The configuration of an overlay with the container and the peer.
    pub(crate) fn overlay_toml(&self) -> String {
        format!(
            r#"underlay = {{ device = "{}", direct_return = {}{} }}
            peer = [{{ name = "peer", address = "{}" }}]
            network = [{{ name = "net", driver = "overlay", vni = 5000, subnets = ["{}"]{} }}]
            remote = [{{ network = "net", peer = "peer", address = "{}", mac = "{PEER_MAC}" }}]
            {}"#,
            self.device,
            self.direct_return,
            self.io_toml(),
            self.peer_address(),
            self.with_prefix(self.overlay_address(0)),
            if self.encrypted { ", encrypted = true" } else { "" },
            self.overlay_address(PEER_LAST_OCTET),
            port_toml(self.overlay_address(CONTAINER_LAST_OCTET)),
        )
    }

    /// The addition to [`Self::overlay_toml`] that publishes the container's echo server.
    pub(crate) fn service_toml(&self) -> String {
        format!(
            r#"
            [[service]]
            name = "echo"
            network = "net"
            vip = "{}"
            ports = [{{ target = {}, published = {PUBLISHED_PORT} }}]
            backends = [{{ endpoint = "container" }}]
            "#,
            self.overlay_address(VIP_LAST_OCTET),
            echo::PORT,
        )
    }

    /// The configuration of a network that puts the container on the LAN. `keys` name its driver
    /// and its parent.
    pub(crate) fn parent_toml(&self, keys: &str) -> String {
        let mtu = if self.mtu == 1500 { String::new() } else { format!(", mtu = {}", self.mtu) };
        format!(
            "network = [{{ name = \"net\", {keys}, subnets = [\"{}\"]{}{mtu} }}]\n{}",
            self.with_prefix(self.lan_address(0)),
            self.io_toml(),
            port_toml(self.container_address()),
        )
    }

    /// Starts heddle with the overlay alone, checks that, and adds the service by a reload.
    #[track_caller]
    pub(crate) fn start_overlay_then_publish(&self) -> Heddle<'a> {
        let heddle = Heddle::start(self.guest, &self.overlay_toml());
        self.check_overlay();
        heddle.reload_with(&self.service_toml());
        heddle
    }

    #[track_caller]
    pub(crate) fn check_overlay(&self) {
        let local_ip = self.overlay_address(CONTAINER_LAST_OCTET);
        self.check_traffic(local_ip, self.overlay_address(PEER_LAST_OCTET), self.overlay_mtu());
    }

    /// Checks overlay traffic, and that it is offloaded: the workers handle few packets beyond the
    /// `handshakes` SYNs and SYN-ACKs.
    #[track_caller]
    pub(crate) fn check_offloaded_overlay(&self, heddle: &Heddle, handshakes: u64) {
        heddle.wait_for_offload(100 + handshakes, || self.check_overlay());
    }

    /// Checks that the container on the parent device is reachable, and that the host still
    /// receives its own traffic.
    #[track_caller]
    pub(crate) fn check_parent(&self) {
        self.check_traffic(self.container_address(), self.peer_address(), self.mtu);
        self.peer.check_tcp(self.host_address(), echo::PORT);
    }

    /// Checks that the published port works, and that the container sees the client's address.
    #[track_caller]
    pub(crate) fn check_published(&self, heddle: &Heddle) {
        let is_available = |mode: &str| !mode.contains("published ports unavailable");
        eventually(|| require_mode(heddle.io_mode()?, is_available));
        self.peer.wait_for_ping(self.host_address(), self.mtu);
        self.peer.check_tcp(self.host_address(), PUBLISHED_PORT);
    }

    #[track_caller]
    pub(crate) fn check_published_and_overlay(&self, heddle: &Heddle) {
        self.check_published(heddle);
        self.check_overlay();
    }

    /// Checks heddle's I/O mode: zero-copy if the driver supports it, and otherwise the requested
    /// mode or a fallback with a stated reason.
    #[track_caller]
    pub(crate) fn check_mode(&self, heddle: &Heddle) {
        let has_zero_copy = self.guest.machine.has_zero_copy()
            && (self.device, self.mtu) == ("eth0", 1500)
            && matches!(self.io, None | Some("af_xdp"));
        self.expect_mode(heddle, |mode| match self.io {
            _ if has_zero_copy => is_zero_copy(mode),
            Some(io) => mode.starts_with(io),
            None => is_zero_copy(mode) || mode.contains('('),
        });
    }

    /// Waits until the I/O mode in `heddle show ports` satisfies `is_expected`, and prints the mode
    /// next to the test's result.
    #[track_caller]
    pub(crate) fn expect_mode(&self, heddle: &Heddle, is_expected: impl Fn(&str) -> bool) {
        let mode = eventually(|| require_mode(heddle.io_mode()?, &is_expected));
        // Writes to stdout directly, because the test harness would capture `print!`.
        io::stdout().write_all(format!("[{mode}] ").as_bytes()).unwrap();
    }

    /// Checks packets of the full MTU, and TCP connections opened by either side.
    #[track_caller]
    fn check_traffic(&self, container_address: IpAddr, peer_address: IpAddr, mtu: usize) {
        let container = self.guest.namespace("container");
        container.wait_for_ping(peer_address, mtu);
        container.check_tcp(peer_address, echo::PORT);
        self.peer.check_tcp(container_address, echo::PORT);
    }

    /// The MTU less the outer IP, UDP, VXLAN and inner Ethernet headers, and ESP in tunnel mode.
    fn overlay_mtu(&self) -> usize {
        let ip_header_len = if self.family == Family::V4 { 20 } else { 40 };
        let esp_overhead = if self.encrypted { ip_header_len + 48 } else { 0 };
        self.mtu - ip_header_len - 30 - esp_overhead
    }

    fn link_script(&self, device: &str, mtu: usize, address: IpAddr) -> String {
        let flags = if address.is_ipv6() { "nodad" } else { "" };
        let address = self.with_prefix(address);
        format!("ip link set {device} mtu {mtu} up; ip address add {address} dev {device} {flags}")
    }

    fn io_toml(&self) -> String {
        self.io.map(|io| format!(r#", io = "{io}""#)).unwrap_or_default()
    }

    fn lan_address(&self, n: u8) -> IpAddr {
        match self.family {
            Family::V4 => [192, 0, 2, n].into(),
            Family::V6 => [0x2001, 0xdb8, 0, 0, 0, 0, 0, u16::from(n)].into(),
        }
    }

    fn overlay_address(&self, n: u8) -> IpAddr {
        match self.family {
            Family::V4 => [10, 0, 20, n].into(),
            Family::V6 => [0xfd00, 0x20, 0, 0, 0, 0, 0, u16::from(n)].into(),
        }
    }

    fn with_prefix(&self, address: IpAddr) -> String {
        format!("{address}/{}", if self.family == Family::V4 { 24 } else { 64 })
    }
}

fn require_mode(mode: String, is_expected: impl Fn(&str) -> bool) -> Result<String, String> {
    if is_expected(&mode) { Ok(mode) } else { Err(format!("`show ports` says: {mode}")) }
}

fn port_toml(address: IpAddr) -> String {
    format!(
        r#"port = [{{ network = "net", name = "container", kind = "tap", netns = "container", address = "{address}" }}]"#
    )
}
