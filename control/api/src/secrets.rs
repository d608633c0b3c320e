//! `/v1/secrets`: the keys of all security associations, so that root can decrypt a capture.

use std::fmt;

use serde::{Deserialize, Serialize};
use switch::adjacency::PeerPaths;
use switch::sa::end::Secret;

/// The body of `/v1/secrets`.
#[derive(Serialize, Deserialize, schemars::JsonSchema)]
pub struct Secrets {
    /// Inbound and outbound security associations.
    associations: Vec<Association>,
}

/// A security association and its key.
#[derive(Serialize, Deserialize, schemars::JsonSchema)]
pub(crate) struct Association {
    /// The security parameter index, in hex.
    spi: String,
    cipher: String,
    /// The key followed by its salt, in hex.
    key: String,
    /// Whether extended (64-bit) sequence numbers are used.
    esn: bool,
    /// The upper 32 bits of the last sequence number.
    esn_high: u32,
}

impl Secrets {
    pub(crate) fn from_paths(paths: &PeerPaths) -> Self {
        Self { associations: paths.secrets().map(Association::from).collect() }
    }
}

impl From<Secret<'_>> for Association {
    fn from(secret: Secret<'_>) -> Self {
        Self {
            spi: secret.spi.to_string(),
            cipher: secret.cipher.to_string(),
            key: secret.bytes.iter().map(|octet| format!("{octet:02x}")).collect(),
            esn: secret.extended,
            esn_high: u32::try_from(secret.last >> 32).unwrap_or_default(),
        }
    }
}

/// The format of Wireshark's ESP SA table (`esp_sa` in a profile's directory).
impl fmt::Display for Secrets {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for Association { spi, cipher, key, esn, esn_high } in &self.associations {
            let cipher = match cipher.as_str() {
                "chacha20-poly1305" => "ChaCha20 with Poly1305 [RFC7634]",
                _ => "AES-GCM with 16 octet ICV [RFC4106]",
            };
            let esn = if *esn { "64-bit" } else { "32-bit" };
            for family in ["IPv4", "IPv6"] {
                writeln!(
                    f,
                    "\"{family}\",\"*\",\"*\",\"{spi}\",\"{cipher}\",\"0x{key}\",\"NULL\",\"\",\"{esn}\",\"{esn_high}\""
                )?;
            }
        }
        Ok(())
    }
}
