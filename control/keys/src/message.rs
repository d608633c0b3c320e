//! The key exchange messages: one JSON object per line, inside TLS.

use std::time::Duration;

use dataplane::aead::Cipher;
use dataplane::ids::{Spi, WorkerId};
use serde::{Deserialize, Serialize};

use crate::description::Description;
use crate::path::Addresses;

/// The maximum total size of the messages read from one connection. Each message is one line with
/// at most 255 SPIs, or a description.
pub(crate) const MAX_BYTES_PER_CONNECTION: u64 = 128 << 10;
/// The longest SA lifetime that a host may announce. The peer keeps its inbound SAs for the
/// announced time.
const MAX_SA_LIFETIME: Duration = Duration::from_secs(366 * 86_400);

/// The messages, in protocol order. `sending` is the SPI of the outbound SA that the sender's first
/// worker currently uses, if any, so that the receiver can retire other epochs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Message {
    Propose(SaParameters),
    Accept {
        #[serde(rename = "terms")]
        params: SaParameters,
        sending: Option<Spi>,
    },
    /// The sender has installed inbound SAs with these SPIs, one for each worker of the other host.
    Installed {
        spis: Vec<Spi>,
        sending: Option<Spi>,
    },
    /// The initiator now sends only with the newly negotiated SAs.
    Sending(Spi),
    /// The sender's view of the link. It follows the parameters if both hosts offer it, and is
    /// repeated if the receiver's view changes the answer in it.
    Describe(Description),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SaParameters {
    pub(crate) cipher: Cipher,
    /// The number of sending workers, from 1 to 255.
    workers: u8,
    /// The longest time that the host uses the SAs.
    lifetime_ms: u64,
    /// Whether the host requests UDP encapsulation in both directions, because it accepts or
    /// receives no plain ESP.
    pub(crate) udp_encap: bool,
    /// The addresses for NAT detection, if the host offers it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) addresses: Option<Addresses>,
    /// Whether the host offers [`Message::Describe`].
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) describes: bool,
}

impl Message {
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut line = serde_json::to_vec(self).expect("it has string keys and plain numbers");
        line.push(b'\n');
        line
    }

    /// Parses a line without its newline. `None` if it is not a valid message.
    pub(crate) fn decode(line: &str) -> Option<Self> {
        match serde_json::from_str(line).ok()? {
            Self::Propose(params) | Self::Accept { params, .. } if params.workers == 0 => None,
            Self::Describe(description) if !description.is_bounded() => None,
            message => Some(message),
        }
    }
}

impl SaParameters {
    pub(crate) fn new(cipher: Cipher, workers: u8, lifetime: Duration) -> Self {
        let lifetime_ms =
            u64::try_from(lifetime.min(MAX_SA_LIFETIME).as_millis()).unwrap_or(u64::MAX);
        Self { cipher, workers, lifetime_ms, udp_encap: false, addresses: None, describes: false }
    }

    pub(crate) fn workers(self) -> impl Iterator<Item = WorkerId> {
        (0..self.workers).map(WorkerId)
    }

    pub(crate) fn has_spi_per_worker(self, spis: &[Spi]) -> bool {
        spis.len() == usize::from(self.workers)
    }

    pub(crate) fn lifetime(self) -> Duration {
        Duration::from_millis(self.lifetime_ms).min(MAX_SA_LIFETIME)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::testing::spi;

    const DAY: Duration = Duration::from_secs(86_400);

    #[test]
    fn messages_round_trip() {
        let params = SaParameters::new(Cipher::ChaCha20Poly1305, 255, DAY);
        let spis: Vec<Spi> = (0..255).map(|n| spi(u32::MAX - n)).collect();
        let sending = spis.first().copied();
        let messages = [
            Message::Propose(params),
            Message::Accept { params, sending },
            Message::Installed { spis, sending: None },
            Message::Sending(spi(256)),
        ];
        let mut total_len = 0;
        for message in messages {
            let line = message.encode();
            total_len += line.len() as u64;
            let (end, line) = line.split_last().unwrap();
            assert_eq!((*end, line.contains(&b'\n')), (b'\n', false));
            let line = str::from_utf8(line).unwrap();
            assert_eq!(Message::decode(line), Some(message), "{line}");
        }
        assert!(total_len < MAX_BYTES_PER_CONNECTION, "{total_len}");
    }

    #[test]
    fn out_of_range_values_are_rejected() {
        let propose_json = r#"{"propose":{"cipher":"aes-128-gcm","workers":2,"lifetime_ms":1000,"udp_encap":true}}"#;
        assert!(Message::decode(propose_json).is_some());
        let message = Message::decode(&propose_json.replace("1000", "18446744073709551615"));
        let Some(Message::Propose(params)) = message else { panic!("{message:?}") };
        assert_eq!(params.lifetime(), MAX_SA_LIFETIME);
        for (from, to) in [("2", "0"), ("2", "256"), ("128", "64"), ("propose", "accept")] {
            let line = propose_json.replacen(from, to, 1);
            assert_eq!(Message::decode(&line), None, "{line}");
        }
        assert_eq!(Message::decode(r#"{"sending":255}"#), None, "a reserved SPI");
        assert_eq!(Message::decode(r#"{"sending":256}"#), Some(Message::Sending(spi(256))));
    }

    proptest! {
        #[test]
        fn arbitrary_text_is_rejected_or_round_trips(text in r#"(\{"(propose|accept|installed|sending)":)?[\[\{"a-z0-9:,\]\}]{0,99}|.{0,99}"#) {
            if let Some(message) = Message::decode(&text) {
                let line = String::from_utf8(message.encode()).unwrap();
                prop_assert_eq!(Message::decode(line.trim_end()), Some(message));
            }
        }
    }
}
