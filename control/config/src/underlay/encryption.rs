//! The `[encryption]` table: key exchange port, cipher, UDP encapsulation and SA rekeying limits.

use std::time::Duration;

use dataplane::aead::Cipher;

use super::{Transport, Underlay};
use crate::document::fields::Fields;
use crate::document::report::{Kind, Problem};
use crate::document::values::{self, Mismatch};
use crate::document::{Node, Path, Value};
use crate::schema;
use crate::units::{Interval, Size};

/// Minimum key lifetime: each rekeying costs both hosts a handshake.
const MIN_REKEY_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum key lifetime: recorded traffic is safe from a later key theft only once the keys are
/// discarded.
const MAX_REKEY_INTERVAL: Duration = Duration::from_secs(30 * 86_400);

/// How hosts agree on keys.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Encryption {
    /// The TCP port for it, here and on every peer.
    pub port: u16,
    /// When keys are renewed, and what for.
    pub policy: KeyPolicy,
}

impl Default for Encryption {
    fn default() -> Self {
        Self { port: KEY_EXCHANGE_PORT, policy: KeyPolicy::default() }
    }
}

impl Encryption {
    /// Reads the table; what is not there or wrong keeps its default.
    pub(crate) fn read(
        node: &Node,
        path: Path,
        underlay: Option<&Underlay>,
        problems: &mut Vec<Problem>,
    ) -> Self {
        let mut encryption = Self::default();
        let Some(mut fields) = Fields::open(node, path, &schema::ENCRYPTION, problems) else {
            return encryption;
        };
        let Self { port, policy } = &mut encryption;
        *port = fields.optional("port", values::port).unwrap_or(*port);
        policy.cipher = fields.optional("cipher", values::cipher).unwrap_or(policy.cipher);
        policy.udp_encap = udp_encap(&mut fields, underlay);
        if let Some(mut rotate) = fields.table("rotate", &schema::ROTATE) {
            policy.time = rotate.optional("time", time).unwrap_or(policy.time);
            let packets = rotate.optional("packets", values::auto(packets)).flatten();
            policy.packets = packets.unwrap_or(policy.packets);
            let bytes = rotate.optional("bytes", values::auto(bytes)).flatten();
            policy.bytes = bytes.unwrap_or(policy.bytes);
        }
        encryption
    }
}

/// Sockets send no ESP that is not in UDP.
fn udp_encap(fields: &mut Fields<'_>, underlay: Option<&Underlay>) -> Option<bool> {
    let words = &[("auto", None), ("always", Some(true)), ("never", Some(false))];
    let wanted = fields.optional("udp_encap", values::choice(words)).flatten();
    if wanted == Some(false) && underlay.is_some_and(|underlay| underlay.io != Transport::AfXdp) {
        let expected = "auto or always, unless the underlay's io is \"af_xdp\"";
        let path = fields.path("udp_encap");
        fields.problem(Problem::new(Kind::Conflict, path, "\"never\"", expected, ""));
    }
    wanted
}

fn time(node: &Node) -> Result<Duration, Mismatch> {
    let time: Interval = values::parsed("a duration such as \"12h\"")(node)?;
    let good = (MIN_REKEY_INTERVAL..=MAX_REKEY_INTERVAL).contains(&time.duration());
    good.then(|| time.duration()).ok_or_else(|| Mismatch::value("from \"1s\" to \"30d\"", ""))
}

/// As many as are safe at the most.
fn packets(node: &Node) -> Result<u64, Mismatch> {
    let most = KeyPolicy::default().packets;
    let expected = format!("an integer from 1 to {most}");
    let Value::Integer(value, _) = node.value else { return Err(Mismatch::kind(expected)) };
    let value = value.and_then(|value| u64::try_from(value).ok());
    value.filter(|value| (1..=most).contains(value)).ok_or_else(|| Mismatch::value(expected, ""))
}

/// As many as are safe at the most.
fn bytes(node: &Node) -> Result<u64, Mismatch> {
    let size: Size = values::parsed("a size such as \"1TiB\"")(node)?;
    let most = Size(KeyPolicy::default().bytes);
    let expected = || Mismatch::value(format!("from \"1MiB\" to \"{most}\""), "");
    (Size(1 << 20)..=most).contains(&size).then_some(size.bytes()).ok_or_else(expected)
}

/// When keys are renewed, and which cipher this host sends by.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct KeyPolicy {
    /// The cipher of what this host sends; peers choose for themselves.
    pub cipher: Cipher,
    /// Whether packets are to be in UDP, both ways: if either host wants that, they are. `None` wants it with
    /// peers of whom nothing comes otherwise.
    pub udp_encap: Option<bool>,
    /// Keys are renewed at this age, or up to a tenth earlier, so that not all are at once. At twice this
    /// age, if they could not be renewed, they are no longer used.
    pub time: Duration,
    /// Keys are renewed after so many packets by one SA, and if they can't be, no longer used after twice
    /// as many.
    pub packets: u64,
    /// The same for bytes.
    pub bytes: u64,
}

impl Default for KeyPolicy {
    /// By packets and bytes far below what AES-GCM allows: after 2^48 bytes, that is 2^44 blocks, an
    /// attacker tells the cipher from noise with a chance below 2^-40 (Luykx and Paterson, *Limits on
    /// Authenticated Encryption Use in TLS*, 2017), and extended sequence numbers end at 2^64.
    fn default() -> Self {
        let time = Duration::from_secs(12 * 3600);
        Self { cipher: Cipher::Aes128Gcm, udp_encap: None, time, packets: 1 << 40, bytes: 1 << 48 }
    }
}

/// The default TCP port of the key exchange (`[encryption] port`).
pub const KEY_EXCHANGE_PORT: u16 = 7947;
