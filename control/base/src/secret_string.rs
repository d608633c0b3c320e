//! A string type for secrets, redacted in logs and zeroized on drop.

use std::fmt::Write;

use aws_lc_rs::rand;
use serde::{Deserialize, Serialize};
use zeroize::{Zeroize, Zeroizing};

/// A secret that is redacted in `Debug` output and zeroized on drop.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, derive_more::Debug)]
#[serde(transparent)]
#[debug("a secret")]
pub struct SecretString(pub String);

impl SecretString {
    /// Generates `OCTETS` random bytes, in hex.
    ///
    /// # Panics
    ///
    /// Never: AWS-LC aborts the process if it has no random numbers.
    pub fn random<const OCTETS: usize>() -> Self {
        let mut octets = Zeroizing::new([0_u8; OCTETS]);
        rand::fill(&mut *octets).expect("AWS-LC aborts instead of failing");
        let mut text = String::with_capacity(2 * OCTETS);
        for octet in &*octets {
            write!(text, "{octet:02x}").expect("writing to a string cannot fail");
        }
        Self(text)
    }

    /// Decodes the secret as hex; `None` unless it is exactly `OCTETS` bytes.
    pub fn octets<const OCTETS: usize>(&self) -> Option<Zeroizing<[u8; OCTETS]>> {
        let mut octets = Zeroizing::new([0; OCTETS]);
        let (pairs, rest) = self.0.as_bytes().as_chunks::<2>();
        if pairs.len() != OCTETS || !rest.is_empty() {
            return None;
        }
        for (octet, pair) in octets.iter_mut().zip(pairs) {
            *octet = u8::from_str_radix(std::str::from_utf8(pair).ok()?, 16).ok()?;
        }
        Some(octets)
    }
}

impl Drop for SecretString {
    fn drop(&mut self) {
        self.0.zeroize();
    }
}
