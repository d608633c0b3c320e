//! A static IPsec security association: a `[[sa]]` table, for peers that do not negotiate keys.

use std::fmt;
use std::path::PathBuf;

use dataplane::aead::Cipher;
use dataplane::ids::Spi;
use pipelines::tables::sa;

use super::{Transport, Underlay};
use crate::document::fields::Fields;
use crate::document::report::{Kind, Problem};
use crate::document::values::{self, Mismatch};
use crate::document::{Node, Path, Value};
use crate::schema;

/// Indices from here on are the host's own IPsec's, whose packets an XDP program leaves to it.
pub const FIRST_FOREIGN_SPI: u32 = 1 << 31;

/// One way of one peer's encrypted packets (RFC 4301, 4.1), whose key is in a file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Sa {
    /// Whose packets these are.
    pub peer: String,
    /// Which way they go.
    pub direction: Direction,
    /// By what the receiver finds the association.
    pub spi: Spi,
    /// What protects them.
    pub cipher: Cipher,
    /// The file with key and salt, in hex.
    pub key_file: PathBuf,
    /// Whether the outer IP header is encrypted too, behind a copy of it.
    pub tunnel: bool,
    /// Whether sequence numbers have 64 bits.
    pub esn: bool,
    /// Packets of which it is known whether they have come; zero if copies are let through.
    pub window: u32,
    /// Whether they are in UDP; `None` where only AF_XDP can do without.
    pub udp_encap: Option<bool>,
}

/// Which way packets go.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Direction {
    /// From the peer.
    In,
    /// To the peer.
    Out,
}

impl Sa {
    /// Reads the table. Everything wrong with it is added to `problems`; `None` if there was
    /// anything.
    pub(crate) fn read(node: &Node, path: Path, problems: &mut Vec<Problem>) -> Option<Self> {
        let mut fields = Fields::open(node, path, &schema::SA, problems)?;
        let before = fields.problems();
        let peer = fields.required("peer", "the name of a `[[peer]]`", values::name);
        let ways = &[("in", Direction::In), ("out", Direction::Out)];
        let direction = fields.required("direction", "in or out", values::choice(ways));
        let spi = fields.required("spi", "the receiver's SPI, such as \"0x1001\"", spi);
        let cipher = fields.optional("cipher", values::cipher);
        let key_file =
            fields.required("key_file", "a file with key and salt, in hex", values::path);
        let modes = &[("transport", false), ("tunnel", true)];
        let tunnel = fields.optional("mode", values::choice(modes)).unwrap_or(false);
        let esn = fields.optional("esn", values::boolean).unwrap_or(true);
        let window = fields.optional("window", window).unwrap_or(sa::DEFAULT_SIZE);
        if esn && window == 0 {
            let expected = "at least 32, or `esn = false`: ESN needs a replay window to infer the \
                high 32 bits";
            let path = fields.path("window");
            fields.problem(Problem::new(Kind::Conflict, path, "0", expected, ""));
        }
        let udp_encap = fields.optional("udp_encap", values::boolean);
        let sound = fields.problems() == before;
        let sa = Self {
            peer: peer?,
            direction: direction?,
            spi: spi?,
            cipher: cipher.unwrap_or(Cipher::Aes128Gcm),
            key_file: key_file?,
            tunnel,
            esn,
            window,
            udp_encap,
        };
        Some(sa).filter(|_| sound)
    }

    /// Whether packets are in UDP (RFC 3948): sockets can send no others.
    pub fn is_in_udp(&self, underlay: &Underlay) -> bool {
        self.udp_encap.unwrap_or(underlay.io != Transport::AfXdp)
    }
}

impl fmt::Display for Direction {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::In => "in",
            Self::Out => "out",
        })
    }
}

fn window(node: &Node) -> Result<u32, Mismatch> {
    let packets = values::integer(0..=*sa::SIZES.end())(node)?;
    let is_size = packets == 0 || sa::SIZES.contains(&packets);
    is_size
        .then_some(packets)
        .ok_or_else(|| Mismatch::value("0, or an integer from 32 to 65536", ""))
}

/// An index, as people write it in hex or as a number.
fn spi(node: &Node) -> Result<Spi, Mismatch> {
    let expected = "an SPI from 0x100 to 0xffffffff, such as \"0x1001\"";
    let number = match &node.value {
        Value::Text(text) => {
            let digits = text.strip_prefix("0x").filter(|digits| !digits.starts_with('+'));
            digits.and_then(|digits| u32::from_str_radix(digits, 16).ok())
        }
        Value::Integer(number, _) => number.and_then(|number| u32::try_from(number).ok()),
        _ => return Err(Mismatch::kind(expected)),
    };
    let advice = "SPIs below 0x100 are reserved";
    number.and_then(Spi::new).ok_or_else(|| Mismatch::value(expected, advice))
}
