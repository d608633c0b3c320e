//! The key exchange messages: one JSON object per line, inside TLS.

use std::time::Duration;

use dataplane::aead::Cipher;
use dataplane::ids::{Spi, WorkerId};
use serde::{Deserialize, Serialize};

/// The limit on all messages from one host in one connection. Each is a line with at most 255 SPIs.
pub(crate) const MAX_BYTES_PER_CONNECTION: u64 = 16 << 10;
/// The longest lifetime that a host can announce. Its peer keeps the SAs that long.
const MAX_SA_LIFETIME: Duration = Duration::from_secs(366 * 86_400);

/// In the order in which they are said. `sending` names an SA that the sender seals by now (that of its
/// first worker), so that the receiver can forget those of other epochs; `None` if there is none.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Message {
    /// The initiator wants an epoch.
    Propose(SaParameters),
    /// The responder wants it too.
    Accept { terms: SaParameters, sending: Option<Spi> },
    /// The sender takes what comes by these SPIs, one for each worker of the other host.
    Installed { spis: Vec<Spi>, sending: Option<Spi> },
    /// The initiator sends by the new epoch alone.
    Sending(Spi),
}

/// The parameters of a host's outbound SAs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SaParameters {
    pub(crate) cipher: Cipher,
    /// How many send: from one to 255.
    workers: u8,
    /// How long it sends by them, at the most.
    lifetime_ms: u64,
    /// Whether it wants packets of both ways in UDP, since it takes no others or may not get them.
    pub(crate) udp_encap: bool,
}

impl Message {
    /// The line, with its end.
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut line = serde_json::to_vec(self).expect("it has string keys and plain numbers");
        line.push(b'\n');
        line
    }

    /// Reads a line without its end. `None` if it is no message.
    pub(crate) fn decode(line: &str) -> Option<Self> {
        let message: Self = serde_json::from_str(line).ok()?;
        let sound = match &message {
            Self::Propose(terms) | Self::Accept { terms, .. } => terms.workers > 0,
            Self::Installed { .. } | Self::Sending(_) => true,
        };
        sound.then_some(message)
    }
}

impl SaParameters {
    pub(crate) fn new(cipher: Cipher, workers: u8, lifetime: Duration) -> Self {
        let lifetime_ms =
            u64::try_from(lifetime.min(MAX_SA_LIFETIME).as_millis()).unwrap_or(u64::MAX);
        Self { cipher, workers, lifetime_ms, udp_encap: false }
    }

    /// The workers that send.
    pub(crate) fn workers(self) -> impl Iterator<Item = WorkerId> {
        (0..self.workers).map(WorkerId)
    }

    /// Whether there is one SPI for each worker.
    pub(crate) fn fits(self, spis: &[Spi]) -> bool {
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

    fn spi(number: u32) -> Spi {
        Spi::new(number).unwrap()
    }

    const DAY: Duration = Duration::from_secs(86_400);

    #[test]
    fn messages_read_back() {
        let terms = SaParameters::new(Cipher::ChaCha20Poly1305, 255, DAY);
        let spis: Vec<Spi> = (0..255).map(|n| spi(u32::MAX - n)).collect();
        let sending = spis.first().copied();
        let messages = [
            Message::Propose(terms),
            Message::Accept { terms, sending },
            Message::Installed { spis, sending: None },
            Message::Sending(spi(256)),
        ];
        let mut bytes = 0;
        for message in messages {
            let line = message.encode();
            bytes += line.len() as u64;
            let (end, line) = line.split_last().unwrap();
            assert_eq!((*end, line.contains(&b'\n')), (b'\n', false));
            let line = str::from_utf8(line).unwrap();
            assert_eq!(Message::decode(line), Some(message), "{line}");
        }
        assert!(bytes < MAX_BYTES_PER_CONNECTION, "{bytes}");
    }

    #[test]
    fn what_cannot_be_is_no_message() {
        let propose = r#"{"propose":{"cipher":"aes-128-gcm","workers":2,"lifetime_ms":1000,"udp_encap":true}}"#;
        assert!(Message::decode(propose).is_some());
        let long = Message::decode(&propose.replace("1000", "18446744073709551615"));
        let Some(Message::Propose(terms)) = long else { panic!("{long:?}") };
        assert_eq!(terms.lifetime(), MAX_SA_LIFETIME);
        for (found, with) in [("2", "0"), ("2", "256"), ("128", "64"), ("propose", "accept")] {
            let line = propose.replacen(found, with, 1);
            assert_eq!(Message::decode(&line), None, "{line}");
        }
        assert_eq!(Message::decode(r#"{"sending":255}"#), None, "a reserved SPI");
        assert_eq!(Message::decode(r#"{"sending":256}"#), Some(Message::Sending(spi(256))));
    }

    proptest! {
        /// Whatever a peer says is a message or none, and never ends the thread.
        #[test]
        fn any_text_is_read(text in r#"(\{"(propose|accept|installed|sending)":)?[\[\{"a-z0-9:,\]\}]{0,99}|.{0,99}"#) {
            if let Some(message) = Message::decode(&text) {
                let line = String::from_utf8(message.encode()).unwrap();
                prop_assert_eq!(Message::decode(line.trim_end()), Some(message));
            }
        }
    }
}
