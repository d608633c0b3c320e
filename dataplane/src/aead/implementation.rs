//! Selects the AEAD implementation, once per process.

use std::sync::OnceLock;

#[cfg(target_arch = "x86_64")]
use super::gcm;
use super::known_answers::VECTORS;
use super::{Cipher, ICV_LENGTH, Key, Nonce, aws_lc};

static CHOSEN: OnceLock<Implementation> = OnceLock::new();

/// An implementation of the AEAD ciphers.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, derive_more::Display)]
pub enum Implementation {
    /// AWS-LC: all ciphers, on all processors.
    #[display("aws-lc")]
    AwsLc,
    /// heddle's own AES-GCM, on processors with VAES.
    #[cfg(target_arch = "x86_64")]
    #[display("vaes")]
    Vaes,
    /// heddle's own AES-GCM, on processors with AES-NI and AVX.
    #[cfg(target_arch = "x86_64")]
    #[display("aes-ni")]
    AesNi,
}

impl Implementation {
    const BY_SPEED: &[Self] = &[
        #[cfg(target_arch = "x86_64")]
        Self::Vaes,
        #[cfg(target_arch = "x86_64")]
        Self::AesNi,
        Self::AwsLc,
    ];

    /// The implementations that this processor supports and that pass the self-test, the fastest
    /// first. The test uses published vectors, compares with AWS-LC at many lengths, and takes less
    /// than a millisecond.
    pub fn usable() -> impl Iterator<Item = Self> {
        Self::supported().filter(|implementation| implementation.passes_self_test())
    }

    pub(super) fn supported() -> impl Iterator<Item = Self> {
        Self::BY_SPEED.iter().copied().filter(|implementation| implementation.is_supported())
    }

    /// The implementation for new keys: AWS-LC, unless the process has [selected](Self::choose)
    /// another before the first call.
    pub fn chosen() -> Self {
        *CHOSEN.get_or_init(|| Self::AwsLc)
    }

    /// Selects this [usable](Self::usable) implementation for the process, unless one has been
    /// [chosen](Self::chosen) already.
    pub fn choose(self) {
        CHOSEN.get_or_init(|| self);
    }

    fn is_supported(self) -> bool {
        self.test_key(Cipher::Aes128Gcm).implementation() == self
    }

    fn passes_self_test(self) -> bool {
        VECTORS.iter().all(|vector| vector.passes(self))
            && Cipher::ALL.into_iter().all(|cipher| self.matches_aws_lc(cipher))
    }

    /// Whether this implementation produces the same ciphertext as AWS-LC, and decrypts it again.
    /// The test lengths cover every remainder of the 16-block main loop, and several iterations of
    /// that loop.
    fn matches_aws_lc(self, cipher: Cipher) -> bool {
        const LONG_TEXT_LEN: usize = 1420;
        let (key, reference) = (self.test_key(cipher), Self::AwsLc.test_key(cipher));
        if key.implementation() == reference.implementation() {
            return true;
        }
        let (iv, aad, plaintext) = ([1; 8], [2; 8], [3; LONG_TEXT_LEN]);
        (0..=2 * 16 * 16 + 1).chain([992, 993, LONG_TEXT_LEN]).all(|length| {
            let (mut text, mut expected) = (plaintext, plaintext);
            let icv = key.seal(iv, &aad, &mut text[..length]);
            icv == reference.seal(iv, &aad, &mut expected[..length])
                && text == expected
                && key.open(iv, &aad, &mut text[..length], &icv).is_ok()
                && text == plaintext
        })
    }

    fn test_key(self, cipher: Cipher) -> Key {
        let key = &[3; 32][..cipher.key_length()];
        Key::with(self, cipher, key, [4; 4]).expect("the key has the cipher's length")
    }
}

/// The operations of an implementation's expanded key.
pub(super) trait AeadOperations {
    /// Encrypts in place, and returns the ICV.
    fn seal(&self, nonce: Nonce, aad: &[u8], text: &mut [u8]) -> [u8; ICV_LENGTH];

    /// Decrypts in place, and returns whether the ICV is valid. If not, `text` must not be used.
    fn open(&self, nonce: Nonce, aad: &[u8], text: &mut [u8], icv: &[u8; ICV_LENGTH]) -> bool;
}

/// An expanded key of any implementation.
pub(super) enum ExpandedKey {
    AwsLc(aws_lc::ExpandedKey),
    #[cfg(target_arch = "x86_64")]
    Vaes(gcm::ExpandedKey<true>),
    #[cfg(target_arch = "x86_64")]
    AesNi(gcm::ExpandedKey<false>),
}

impl ExpandedKey {
    /// Falls back to AWS-LC if `implementation` does not support the cipher or the processor.
    /// `None` if the key length is wrong.
    pub(super) fn new(implementation: Implementation, cipher: Cipher, key: &[u8]) -> Option<Self> {
        match implementation {
            #[cfg(target_arch = "x86_64")]
            Implementation::Vaes => gcm::ExpandedKey::new(cipher, key).map(Self::Vaes),
            #[cfg(target_arch = "x86_64")]
            Implementation::AesNi => gcm::ExpandedKey::new(cipher, key).map(Self::AesNi),
            _ => None,
        }
        .or_else(|| aws_lc::ExpandedKey::new(cipher, key).map(Self::AwsLc))
    }

    pub(super) fn implementation(&self) -> Implementation {
        match self {
            Self::AwsLc(_) => Implementation::AwsLc,
            #[cfg(target_arch = "x86_64")]
            Self::Vaes(_) => Implementation::Vaes,
            #[cfg(target_arch = "x86_64")]
            Self::AesNi(_) => Implementation::AesNi,
        }
    }

    #[inline(always)]
    pub(super) fn operations(&self) -> &dyn AeadOperations {
        match self {
            Self::AwsLc(key) => key,
            #[cfg(target_arch = "x86_64")]
            Self::Vaes(key) => key,
            #[cfg(target_arch = "x86_64")]
            Self::AesNi(key) => key,
        }
    }
}
