//! Selects the AEAD implementation, once per process.

use std::sync::OnceLock;

use super::known_answers::VECTORS;
use super::{Cipher, ICV_LENGTH, Key, Nonce, aws_lc, ipsec_mb};

static CHOSEN: OnceLock<Implementation> = OnceLock::new();

/// An implementation of the AEAD ciphers.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, derive_more::Display)]
pub enum Implementation {
    /// AWS-LC: all ciphers, on all processors.
    #[display("aws-lc")]
    AwsLc,
    /// Intel's IPsec library: AES-GCM on x86-64, if the host has the library.
    #[display("ipsec-mb")]
    IpsecMb,
}

impl Implementation {
    /// The implementations that this host has and that pass the self-test. The test uses published
    /// vectors, compares with AWS-LC at many lengths, and takes a few milliseconds.
    pub fn usable() -> impl Iterator<Item = Self> {
        [Self::AwsLc, Self::IpsecMb].into_iter().filter(|found| found.is_usable())
    }

    /// The fastest of the [usable](Self::usable) implementations. Intel's library has been faster
    /// in every measured version, with and without AVX-512.
    pub fn fastest() -> Self {
        if Self::IpsecMb.is_usable() { Self::IpsecMb } else { Self::AwsLc }
    }

    /// Whether installing a tested version of Intel's library would make AES-GCM faster.
    pub fn lacks_faster_library() -> bool {
        ipsec_mb::has_aes_ni() && Self::fastest() == Self::AwsLc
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

    /// Whether this host has the implementation, and it passes the self-test.
    pub fn is_usable(self) -> bool {
        self.test_key(Cipher::Aes128Gcm).implementation() == self && self.passes_self_test()
    }

    fn passes_self_test(self) -> bool {
        VECTORS.iter().all(|vector| vector.passes(self))
            && Cipher::ALL.into_iter().all(|cipher| self.matches_aws_lc(cipher))
    }

    /// Whether this implementation produces the same ciphertext as AWS-LC, and decrypts it again.
    /// The test lengths cover every remainder of a main loop of 48 blocks, which is the longest, and
    /// a full-size packet.
    fn matches_aws_lc(self, cipher: Cipher) -> bool {
        const LONG_TEXT_LEN: usize = 1420;
        let (key, reference) = (self.test_key(cipher), Self::AwsLc.test_key(cipher));
        if key.implementation() == reference.implementation() {
            return true;
        }
        let (iv, aad, plaintext) = ([1; 8], [2; 8], [3; LONG_TEXT_LEN]);
        (0..=48 * 16 + 1).chain([992, 993, LONG_TEXT_LEN]).all(|length| {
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
    IpsecMb(ipsec_mb::ExpandedKey),
}

impl ExpandedKey {
    /// Falls back to AWS-LC if `implementation` is absent or lacks the cipher.
    /// `None` if the key length is wrong.
    pub(super) fn new(implementation: Implementation, cipher: Cipher, key: &[u8]) -> Option<Self> {
        match implementation {
            Implementation::IpsecMb => ipsec_mb::ExpandedKey::new(cipher, key).map(Self::IpsecMb),
            Implementation::AwsLc => None,
        }
        .or_else(|| aws_lc::ExpandedKey::new(cipher, key).map(Self::AwsLc))
    }

    pub(super) fn implementation(&self) -> Implementation {
        match self {
            Self::AwsLc(_) => Implementation::AwsLc,
            Self::IpsecMb(_) => Implementation::IpsecMb,
        }
    }

    #[inline(always)]
    pub(super) fn operations(&self) -> &dyn AeadOperations {
        match self {
            Self::AwsLc(key) => key,
            Self::IpsecMb(key) => key,
        }
    }
}
