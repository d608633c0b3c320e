//! Selects the AEAD implementation, once per process, by testing the candidates.

use std::fmt;
use std::sync::OnceLock;

#[cfg(feature = "ipsec-mb")]
use super::ipsec_mb;
use super::known_answers::PACKETS;
#[cfg(target_arch = "x86_64")]
use super::vaes;
use super::{Cipher, ICV_LENGTH, Key, Nonce, aws_lc};
use crate::cpu::tsc;

static CHOSEN: OnceLock<Backend> = OnceLock::new();

/// A library that seals and opens packets.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum Backend {
    /// AWS-LC: all ciphers, on all processors.
    AwsLc,
    /// Our own: AES-GCM, on processors with VAES.
    #[cfg(target_arch = "x86_64")]
    Vaes,
    /// Intel's Multi-Buffer Crypto for IPsec: AES-GCM, on processors with VAES.
    #[cfg(feature = "ipsec-mb")]
    IpsecMb,
    /// Our own: AES-GCM, on processors with VAES and AVX-512.
    #[cfg(target_arch = "x86_64")]
    Vaes512,
}

impl Backend {
    const ALL: &[Self] = &[
        Self::AwsLc,
        #[cfg(target_arch = "x86_64")]
        Self::Vaes,
        #[cfg(target_arch = "x86_64")]
        Self::Vaes512,
        #[cfg(feature = "ipsec-mb")]
        Self::IpsecMb,
    ];

    /// Those of this binary that run on this processor and answer right: they seal and open
    /// published packets as published, and packets of all lengths as AWS-LC does.
    pub fn usable() -> impl Iterator<Item = Self> {
        Self::ALL.iter().copied().filter(|backend| backend.runs() && backend.is_right())
    }

    /// The one that expands new keys: of the usable ones the fastest with AES-128-GCM. The first
    /// call tries them, which takes less than a millisecond.
    pub fn chosen() -> Self {
        *CHOSEN.get_or_init(|| Self::usable().min_by_key(|it| it.clocks()).unwrap_or(Self::AwsLc))
    }

    /// Makes AWS-LC the [chosen](Self::chosen) one, unless the choice has been made.
    pub fn choose_aws_lc() {
        CHOSEN.get_or_init(|| Self::AwsLc);
    }

    fn runs(self) -> bool {
        self.key(Cipher::Aes128Gcm).backend() == self
    }

    fn is_right(self) -> bool {
        let published = PACKETS.iter().all(|packet| packet.holds(self));
        published && Cipher::ALL.into_iter().all(|cipher| self.agrees(cipher))
    }

    /// Whether it seals as AWS-LC does, and opens that again. The lengths cover every remainder
    /// of code for 16 blocks at a time, and a reduction after 64 blocks.
    fn agrees(self, cipher: Cipher) -> bool {
        let (key, reference) = (self.key(cipher), Self::AwsLc.key(cipher));
        if key.backend() == reference.backend() {
            return true;
        }
        let (iv, aad, text) = ([1; 8], [2; 8], [3; LONG]);
        (0..=2 * 16 * 16 + 1).chain([992, 993, LONG]).all(|length| {
            let (mut sealed, mut expected) = (text, text);
            let icv = key.seal(iv, &aad, &mut sealed[..length]);
            let is_same = icv == reference.seal(iv, &aad, &mut expected[..length]);
            let is_same = is_same && sealed == expected;
            is_same && key.open(iv, &aad, &mut sealed[..length], &icv).is_ok() && sealed == text
        })
    }

    /// What a short packet and a long one take together, in counts of the time-stamp counter: the
    /// least of several rounds, since whatever disturbs one makes it longer.
    fn clocks(self) -> u64 {
        const ROUNDS: usize = 64;
        let (key, mut text) = (self.key(Cipher::Aes128Gcm), [0; LONG]);
        let round = |_| {
            let begin = tsc();
            key.seal([0; 8], &[0; 8], &mut text[..SHORT]);
            key.seal([0; 8], &[0; 8], &mut text);
            tsc() - begin
        };
        (0..ROUNDS).map(round).min().unwrap_or(u64::MAX)
    }

    /// A key for trials.
    fn key(self, cipher: Cipher) -> Key {
        Key::by(self, cipher, &[3; 32][..cipher.key_length()], [4; 4]).expect("of that length")
    }
}

/// Packets for trials, in bytes.
const SHORT: usize = 64;
const LONG: usize = 1420;

impl fmt::Display for Backend {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::AwsLc => "aws-lc",
            #[cfg(target_arch = "x86_64")]
            Self::Vaes => "vaes",
            #[cfg(target_arch = "x86_64")]
            Self::Vaes512 => "vaes-512",
            #[cfg(feature = "ipsec-mb")]
            Self::IpsecMb => "ipsec-mb",
        })
    }
}

/// What a back-end does with a key that it has expanded.
pub(super) trait Sealer {
    /// Encrypts in place, and returns the ICV.
    fn seal(&self, nonce: Nonce, aad: &[u8], text: &mut [u8]) -> [u8; ICV_LENGTH];

    /// Decrypts in place, and says whether the ICV holds. If not, what is in `text` is not to be used.
    fn open(&self, nonce: Nonce, aad: &[u8], text: &mut [u8], icv: &[u8; ICV_LENGTH]) -> bool;
}

/// A key as its back-end has it.
pub(super) enum Expanded {
    AwsLc(aws_lc::Expanded),
    #[cfg(target_arch = "x86_64")]
    Vaes(vaes::Expanded),
    #[cfg(target_arch = "x86_64")]
    Vaes512(vaes::wide::Expanded),
    #[cfg(feature = "ipsec-mb")]
    IpsecMb(ipsec_mb::Expanded),
}

impl Expanded {
    /// By AWS-LC where `backend` lacks the cipher or the processor what it needs; nothing if the
    /// key's length is not the cipher's.
    pub(super) fn new(backend: Backend, cipher: Cipher, key: &[u8]) -> Option<Self> {
        match backend {
            Backend::AwsLc => None,
            #[cfg(target_arch = "x86_64")]
            Backend::Vaes => vaes::Expanded::new(cipher, key).map(Self::Vaes),
            #[cfg(target_arch = "x86_64")]
            Backend::Vaes512 => vaes::wide::Expanded::new(cipher, key).map(Self::Vaes512),
            #[cfg(feature = "ipsec-mb")]
            Backend::IpsecMb => ipsec_mb::Expanded::new(cipher, key).map(Self::IpsecMb),
        }
        .or_else(|| aws_lc::Expanded::new(cipher, key).map(Self::AwsLc))
    }

    pub(super) fn backend(&self) -> Backend {
        match self {
            Self::AwsLc(_) => Backend::AwsLc,
            #[cfg(target_arch = "x86_64")]
            Self::Vaes(_) => Backend::Vaes,
            #[cfg(target_arch = "x86_64")]
            Self::Vaes512(_) => Backend::Vaes512,
            #[cfg(feature = "ipsec-mb")]
            Self::IpsecMb(_) => Backend::IpsecMb,
        }
    }

    #[inline(always)]
    pub(super) fn sealer(&self) -> &dyn Sealer {
        match self {
            Self::AwsLc(key) => key,
            #[cfg(target_arch = "x86_64")]
            Self::Vaes(key) => key,
            #[cfg(target_arch = "x86_64")]
            Self::Vaes512(key) => key,
            #[cfg(feature = "ipsec-mb")]
            Self::IpsecMb(key) => key,
        }
    }
}
