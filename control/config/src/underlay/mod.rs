//! The `[underlay]` table: the device, address and I/O backend that carry VXLAN between hosts.

pub(crate) mod encryption;
pub(crate) mod peer;
pub(crate) mod sa;

use std::fmt;
use std::net::IpAddr;

use dataplane::ids::Mtu;
use serde::Serialize;

use crate::document::fields::Fields;
use crate::document::report::{Kind, Problem};
use crate::document::values::{self, Mismatch};
use crate::document::{Node, Path};
use crate::schema;

/// The port that IANA has assigned to VXLAN (RFC 7348, 5).
const VXLAN_PORT: u16 = 4789;

/// What carries the packets of overlay networks between hosts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Underlay {
    /// The device that they leave and come in by.
    pub device: String,
    /// This host's address there; `None` is the device's own.
    pub address: Option<IpAddr>,
    /// Its address of the other IP version, to which clients of published ports come as well; `None` is the device's own,
    /// if it has one.
    pub other: Option<IpAddr>,
    /// The address that other hosts are told, where it is another one; of the same family.
    pub advertise: Option<IpAddr>,
    /// How the device is driven.
    pub io: Transport,
    /// The UDP port of VXLAN, here and on every peer.
    pub vxlan_port: u16,
    /// The largest packet, its IP header included, that all of the way to every peer carries;
    /// `None` is the device's MTU.
    pub mtu: Option<Mtu>,
    /// Whether outer UDP checksums are computed over IPv4 by AF_XDP and flow offload. Over IPv6, and
    /// by sockets, they always are.
    pub udp_checksum: bool,
    /// Obsolete: earlier versions bypassed the host's kernel for egress with it.
    pub masquerade: bool,
    /// Whether answers for clients of published ports leave by it whichever host they came to: the network has to let
    /// other hosts' addresses pass.
    pub direct_return: bool,
}

/// How packets of overlay networks are given to the underlay and taken from it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Transport {
    /// heddle chooses by what the device can do.
    #[default]
    Auto,
    /// Rings shared with the device's driver; the outer headers are heddle's.
    AfXdp,
    /// UDP sockets; the outer headers are the kernel's.
    Udp,
}

impl Underlay {
    /// Reads the table. Everything wrong with it is added to `problems`; `None` if there was
    /// anything.
    pub(crate) fn read(node: &Node, path: Path, problems: &mut Vec<Problem>) -> Option<Self> {
        let before = problems.len();
        let mut fields = Fields::open(node, path, &schema::UNDERLAY, problems)?;
        let device = fields.required("device", "the device that reaches the peers", values::device);
        let [address, other] = both(&mut fields);
        let underlay = Self {
            device: device.unwrap_or_default(),
            address,
            other,
            advertise: advertise(&mut fields, address),
            io: fields.optional("io", Transport::read).unwrap_or_default(),
            vxlan_port: fields.optional("vxlan_port", values::port).unwrap_or(VXLAN_PORT),
            mtu: fields.optional("mtu", values::auto(values::mtu)).flatten(),
            udp_checksum: udp_checksum(&mut fields, address),
            masquerade: fields.optional("masquerade", values::boolean).unwrap_or(false),
            direct_return: fields.optional("direct_return", values::boolean).unwrap_or(false),
        };
        (fields.problems() == before).then_some(underlay)
    }
}

impl Transport {
    fn read(node: &Node) -> Result<Self, Mismatch> {
        let words = &[("auto", Self::Auto), ("af_xdp", Self::AfXdp), ("udp", Self::Udp)];
        values::choice(words)(node)
    }
}

impl fmt::Display for Transport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Auto => "auto",
            Self::AfXdp => "af_xdp",
            Self::Udp => "udp",
        })
    }
}

/// The family of an address, for people.
pub(crate) fn family(address: IpAddr) -> &'static str {
    if address.is_ipv4() { "IPv4" } else { "IPv6" }
}

/// The host's address under `address`, and the one of the other IP version if there are two.
pub(crate) fn both(fields: &mut Fields<'_>) -> [Option<IpAddr>; 2] {
    let mut addresses = fields.list("address", values::unicast).into_iter();
    let first = addresses.next().map(|(_, address)| address);
    let mut other = None;
    for (path, address) in addresses {
        if other.is_some() || first.is_some_and(|first| first.is_ipv4() == address.is_ipv4()) {
            let expected = "one address of each IP version";
            fields.problem(Problem::new(Kind::Conflict, path, address.to_string(), expected, ""));
        }
        other = Some(address);
    }
    [first, other]
}

fn advertise(fields: &mut Fields<'_>, address: Option<IpAddr>) -> Option<IpAddr> {
    let advertise = fields.optional("advertise", values::unicast)?;
    if let Some(address) = address.filter(|own| own.is_ipv4() != advertise.is_ipv4()) {
        let expected = format!("an {} address, to match `address`", family(address));
        let (path, found) = (fields.path("advertise"), advertise.to_string());
        fields.problem(Problem::new(Kind::Conflict, path, found, expected, ""));
    }
    Some(advertise)
}

/// IPv6 does not allow what IPv4 leaves to us (RFC 8200, 8.1).
fn udp_checksum(fields: &mut Fields<'_>, address: Option<IpAddr>) -> bool {
    let wanted = fields.optional("udp_checksum", values::boolean);
    if wanted == Some(false) && address.is_some_and(|own| own.is_ipv6()) {
        let expected = "true: UDP over IPv6 always has a checksum";
        let path = fields.path("udp_checksum");
        fields.problem(Problem::new(Kind::Conflict, path, "false", expected, ""));
    }
    wanted.unwrap_or(false)
}
