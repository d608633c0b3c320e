//! A static IPsec security association: a `[[sa]]` table, for peers that do not negotiate keys.

use std::path::PathBuf;

use dataplane::aead::Cipher;
use dataplane::ids::Spi;
use pipelines::tables::sa::{DEFAULT_SIZE, SIZES};

use super::{Transport, Underlay};
use crate::document::values::{BOOLEAN, CIPHER, NAME, PATH, ValueError};
use crate::document::{Fields, Format, Value, choice, integer, keys, keywords};
use crate::schema::shape::Shape;

/// The first SPI that is left to the host kernel's IPsec: heddle's XDP program passes packets with
/// this or a higher SPI to the kernel.
pub const FIRST_FOREIGN_SPI: u32 = 1 << 31;

/// A security association (RFC 4301, 4.1) for one direction of one peer, with its key in a file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Sa {
    /// The name of the peer.
    pub peer: String,
    /// Inbound or outbound.
    pub direction: Direction,
    /// The security parameter index.
    pub spi: Spi,
    /// The AEAD cipher.
    pub cipher: Cipher,
    /// The file with key and salt, in hex.
    pub key_file: PathBuf,
    /// Tunnel mode: the outer IP header is encrypted too, and a copy of it is prepended.
    pub tunnel: bool,
    /// Whether sequence numbers have 64 bits.
    pub esn: bool,
    /// The anti-replay window in packets; zero disables replay protection.
    pub window: u32,
    /// Whether ESP is encapsulated in UDP; `None` encapsulates unless the underlay uses AF_XDP.
    pub udp_encap: Option<bool>,
}

/// The direction of an SA.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Direction {
    /// From the peer.
    In,
    /// To the peer.
    Out,
}

keywords!(Direction { "in" => In, "out" => Out });

keys! {
    pub(crate) const SA: "[[sa]]";
    struct SaKeys for sa: Sa;

    /// Name of the peer.
    peer: String = NAME, required: "the name of a `[[peer]]`";
    /// Whether the SA protects packets from the peer (in) or to it (out).
    direction: Direction = Direction::FORMAT, required: "in or out";
    /// Security parameter index (SPI), the same on both hosts. An inbound SPI must be below
    /// 0x80000000.
    spi: Spi = SPI, required: "the receiver's SPI, such as \"0x1001\"";
    /// Cipher of the SA.
    cipher: Cipher = CIPHER, default: "aes-128-gcm";
    /// File that holds the key and a 4-byte salt, in hex. It must be readable only by its owner.
    key_file: PathBuf = PATH, required: "a file with key and salt, in hex";
    /// ESP mode. Tunnel mode also encrypts the outer IP header and prepends a copy of it. Inbound
    /// packets may use either mode.
    mode: bool = choice!("transport" => false, "tunnel" => true), default: "transport";
    /// Use 64-bit extended sequence numbers (ESN). Must be the same on both hosts.
    esn: bool = BOOLEAN, default: true;
    /// Anti-replay window in packets, at least 32. With esn = false, 0 disables replay protection.
    window: u32 = REPLAY_WINDOW, default: DEFAULT_SIZE;
    /// Encapsulate ESP in UDP, port 4500. Defaults to true unless underlay.io = "af_xdp".
    udp_encap: bool = BOOLEAN;
}

const WINDOW_SIZE_RANGE: Format<u32> = integer!(0, *SIZES.end() as u64);
const REPLAY_WINDOW: Format<u32> =
    Format::new(WINDOW_SIZE_RANGE.shape, |node| match (WINDOW_SIZE_RANGE.parse)(node)? {
        packets if packets == 0 || SIZES.contains(&packets) => Ok(packets),
        _ => Err(ValueError::bad_value("0, or an integer from 32 to 65536", "")),
    });

const SPI: Format<Spi> = Format::new(
    Shape::AnyOf(&[
        Shape::text("an SPI in hex", "0x1001", "^0x[0-9A-Fa-f]+$"),
        Shape::Integer(0x100, 0xffff_ffff),
    ]),
    |node| {
        let expected = "an SPI from 0x100 to 0xffffffff, such as \"0x1001\"";
        let raw_spi = match &node.value {
            Value::Text(text) => {
                let digits = text.strip_prefix("0x").filter(|digits| !digits.starts_with('+'));
                digits.and_then(|digits| u32::from_str_radix(digits, 16).ok())
            }
            Value::Integer(number, _) => number.and_then(|number| u32::try_from(number).ok()),
            _ => return Err(ValueError::wrong_type(expected)),
        };
        let advice = "SPIs below 0x100 are reserved";
        raw_spi.and_then(Spi::new).ok_or_else(|| ValueError::bad_value(expected, advice))
    },
);

impl Sa {
    pub(crate) fn read(fields: &mut Fields<'_>) -> Option<Self> {
        let peer = fields.explicit(SaKeys::peer);
        let direction = fields.explicit(SaKeys::direction);
        let spi = fields.explicit(SaKeys::spi);
        let key_file = fields.explicit(SaKeys::key_file);
        let esn = fields.get(SaKeys::esn);
        let window = fields.get(SaKeys::window);
        if esn && window == 0 {
            let expected = "at least 32, or `esn = false`: ESN needs a replay window to infer the \
                high 32 bits";
            fields.conflict("window", window, expected);
        }
        let sa = Self {
            cipher: fields.get(SaKeys::cipher),
            tunnel: fields.get(SaKeys::mode),
            udp_encap: fields.explicit(SaKeys::udp_encap),
            esn,
            window,
            peer: peer?,
            direction: direction?,
            spi: spi?,
            key_file: key_file?,
        };
        fields.values_are_valid().then_some(sa)
    }

    /// Whether ESP is encapsulated in UDP (RFC 3948). UDP sockets can't send raw ESP.
    pub fn is_in_udp(&self, underlay: &Underlay) -> bool {
        self.udp_encap.unwrap_or(underlay.io != Transport::AfXdp)
    }
}
