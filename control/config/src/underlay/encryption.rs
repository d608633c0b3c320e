//! The `[encryption]` table: key exchange port, cipher, UDP encapsulation and SA rekeying limits.

use std::time::Duration;

use dataplane::aead::Cipher;

use super::{Transport, Underlay};
use crate::document::values::{self, AUTO, CIPHER, DURATION, PORT_NUMBER, SIZE};
use crate::document::{Fields, Format, Table, choice, integer, keys, table};
use crate::schema::shape::Shape;
use crate::units::{Interval, Size};

/// The default TCP port of the key exchange (`[encryption] port`).
pub const KEY_EXCHANGE_PORT: u16 = 7947;

/// The maximum number of packets per key, far below the 2^64 at which extended sequence numbers
/// wrap.
const MAX_KEY_PACKETS: u64 = 1 << 40;
/// The maximum number of bytes per key. At 2^44 blocks, an attacker's chance of distinguishing
/// AES-GCM from random data is below 2^-40 (Luykx and Paterson, *Limits on Authenticated Encryption
/// Use in TLS*, 2017).
const MAX_BYTES: Size = Size(1 << 48);

/// The settings of the key exchange.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Encryption {
    /// The TCP port, on this host and all peers.
    pub port: u16,
    /// The cipher and the rekeying limits.
    pub policy: KeyPolicy,
}

/// The outbound cipher, and the limits at which SAs are rekeyed. If rekeying fails, an SA expires
/// at twice the limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct KeyPolicy {
    /// The cipher of outbound packets. Each peer chooses its own.
    pub cipher: Cipher,
    /// Whether ESP is encapsulated in UDP. If either host requests that, it applies in both
    /// directions. `None` uses raw ESP, and falls back to UDP for peers from which no raw ESP
    /// arrives.
    pub udp_encap: Option<bool>,
    /// The maximum key age. Rekeying starts up to a tenth earlier, to spread it over time.
    pub time: Duration,
    /// The packet limit of one SA.
    pub packets: u64,
    /// The byte limit of one SA.
    pub bytes: u64,
}

keys! {
    pub(crate) const ENCRYPTION: "[encryption]";
    struct EncryptionKeys for encryption: Encryption;

    /// TCP port for key exchange, the same on this host and all peers.
    port: u16 = PORT_NUMBER, default: KEY_EXCHANGE_PORT;
    /// Cipher for the packets that this host sends.
    cipher: Cipher = CIPHER, default: "aes-128-gcm";
    /// Rekeying limits. If rekeying fails, keys expire at twice these limits.
    rotate: Table = table(&ROTATE);
    /// Encapsulate ESP in UDP, port 4500. With auto, raw ESP is used if both hosts have
    /// underlay.io = "af_xdp", unless no replies arrive.
    udp_encap: Option<bool> = choice!("auto" => None, "always" => Some(true), "never" => Some(false)),
        default: "auto";
}

keys! {
    const ROTATE: "rotate";
    struct RotateKeys for policy: KeyPolicy;

    /// Maximum key age, from 1s to 30d.
    time: Interval = KEY_AGE_FORMAT, default: "12h";
    /// Maximum number of packets per key. With auto, the highest safe number.
    packets: Option<u64> = PACKETS_OR_AUTO, default: "auto";
    /// Maximum amount of data per key, at least 1MiB. With auto, the highest safe amount.
    bytes: Option<Size> = BYTES_OR_AUTO, default: "auto";
}

/// The format of the maximum key age. It has a lower bound because each rekeying costs both hosts a
/// handshake, and an upper bound because a stolen key decrypts all traffic recorded under it.
const KEY_AGE_FORMAT: Format<Interval> = Format::new(DURATION, |node| {
    let range = Interval::from_secs(1)..=Interval::from_secs(30 * 86_400);
    values::parse_in_range(node, "a duration such as \"12h\"", range, "from \"1s\" to \"30d\"")
});

const PACKET_LIMIT: Format<u64> = integer!(1, MAX_KEY_PACKETS);
const PACKETS_OR_AUTO: Format<Option<u64>> =
    Format::new(Shape::AnyOf(&[AUTO, PACKET_LIMIT.shape]), |node| {
        values::parse_or_auto(node, PACKET_LIMIT.parse)
    });

const BYTES_OR_AUTO: Format<Option<Size>> = Format::new(Shape::AnyOf(&[AUTO, SIZE]), |node| {
    values::parse_or_auto(node, |node| {
        let limits = format!("from \"1MiB\" to \"{MAX_BYTES}\"");
        values::parse_in_range(node, "a size such as \"1TiB\"", Size(1 << 20)..=MAX_BYTES, &limits)
    })
});

impl Encryption {
    pub(crate) fn read(fields: &mut Fields<'_>, underlay: Option<&Underlay>) -> Self {
        let port = fields.get(EncryptionKeys::port);
        let cipher = fields.get(EncryptionKeys::cipher);
        let udp_encap = fields.get(EncryptionKeys::udp_encap);
        // UDP sockets can't send raw ESP.
        let uses_sockets = underlay.is_some_and(|underlay| underlay.io != Transport::AfXdp);
        if udp_encap == Some(false) && uses_sockets {
            let expected = "auto or always, unless the underlay's io is \"af_xdp\"";
            fields.conflict("udp_encap", "\"never\"", expected);
        }
        let limits = fields.table(EncryptionKeys::rotate, KeyPolicy::read_limits);
        Self { port, policy: KeyPolicy { cipher, udp_encap, ..limits.unwrap_or_default() } }
    }
}

impl KeyPolicy {
    /// Reads the rekeying limits from the `rotate` table. `cipher` and `udp_encap` get their
    /// defaults.
    fn read_limits(fields: &mut Fields<'_>) -> Self {
        Self {
            cipher: EncryptionKeys::cipher.default(),
            udp_encap: EncryptionKeys::udp_encap.default(),
            time: fields.get(RotateKeys::time).duration(),
            packets: fields.get(RotateKeys::packets).unwrap_or(MAX_KEY_PACKETS),
            bytes: fields.get(RotateKeys::bytes).unwrap_or(MAX_BYTES).bytes(),
        }
    }
}

impl Default for Encryption {
    fn default() -> Self {
        Fields::read_defaults(&ENCRYPTION, |fields| Self::read(fields, None))
    }
}

impl Default for KeyPolicy {
    fn default() -> Self {
        Fields::read_defaults(&ROTATE, Self::read_limits)
    }
}
