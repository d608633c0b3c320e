//! Selects the AEAD implementation, once per process.

use std::fmt;
use std::sync::OnceLock;

use super::known_answers::VECTORS;
#[cfg(target_arch = "x86_64")]
use super::vaes;
use super::{Cipher, ICV_LENGTH, Key, Nonce, aws_lc};

static CHOSEN_BACKEND: OnceLock<Backend> = OnceLock::new();

/// An implementation of the AEAD ciphers.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum Backend {
    /// AWS-LC: all ciphers, on all processors.
    AwsLc,
    /// heddle's own AES-GCM, on processors with VAES.
    #[cfg(target_arch = "x86_64")]
    Vaes,
    /// Retired: Intel's Multi-Buffer Crypto for IPsec.
    #[cfg(feature = "ipsec-mb")]
    #[deprecated = "this back-end is retired; its keys use AWS-LC"]
    IpsecMb,
    /// Retired: heddle's own AES-GCM for AVX-512.
    #[cfg(target_arch = "x86_64")]
    #[deprecated = "this back-end is retired; its keys use AWS-LC"]
    Vaes512,
}

impl Backend {
    const BY_PREFERENCE: &[Self] = &[
        #[cfg(target_arch = "x86_64")]
        Self::Vaes,
        Self::AwsLc,
    ];

    /// The back-ends that this processor supports and that pass the self-test, in order of
    /// preference. The test uses published vectors, and compares with AWS-LC at many lengths.
    pub fn usable() -> impl Iterator<Item = Self> {
        let is_usable = |backend: &Self| backend.is_supported() && backend.passes_self_test();
        Self::BY_PREFERENCE.iter().copied().filter(is_usable)
    }

    /// The back-end for new keys: the first [usable](Self::usable) one. The first call runs the
    /// self-test, which takes less than a millisecond.
    pub fn chosen() -> Self {
        *CHOSEN_BACKEND.get_or_init(|| Self::usable().next().unwrap_or(Self::AwsLc))
    }

    /// Selects AWS-LC as the AEAD implementation of this process, unless one has been [chosen](Self::chosen) already.
    pub fn choose_aws_lc() {
        CHOSEN_BACKEND.get_or_init(|| Self::AwsLc);
    }

    fn is_supported(self) -> bool {
        self.test_key(Cipher::Aes128Gcm).backend() == self
    }

    fn passes_self_test(self) -> bool {
        VECTORS.iter().all(|vector| vector.passes(self))
            && Cipher::ALL.into_iter().all(|cipher| self.matches_aws_lc(cipher))
    }

    /// Whether this back-end produces the same ciphertext as AWS-LC, and decrypts it again. The test lengths cover every
    /// remainder of the 16-block main loop, and several iterations of that loop.
    fn matches_aws_lc(self, cipher: Cipher) -> bool {
        const LONG_TEXT_LEN: usize = 1420;
        let (key, reference) = (self.test_key(cipher), Self::AwsLc.test_key(cipher));
        if key.backend() == reference.backend() {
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
        Key::by(self, cipher, key, [4; 4]).expect("the key has the cipher's length")
    }
}

impl fmt::Display for Backend {
    #[allow(deprecated)]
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

/// The operations of a back-end's expanded key.
pub(super) trait AeadOperations {
    /// Encrypts in place, and returns the ICV.
    fn seal(&self, nonce: Nonce, aad: &[u8], text: &mut [u8]) -> [u8; ICV_LENGTH];

    /// Decrypts in place, and returns whether the ICV is valid. If not, `text` must not be used.
    fn open(&self, nonce: Nonce, aad: &[u8], text: &mut [u8], icv: &[u8; ICV_LENGTH]) -> bool;
}

/// An expanded key of any back-end.
pub(super) enum ExpandedKey {
    AwsLc(aws_lc::ExpandedKey),
    #[cfg(target_arch = "x86_64")]
    Vaes(vaes::ExpandedKey),
}

impl ExpandedKey {
    /// Falls back to AWS-LC if `backend` does not support the cipher or the processor. `None` if
    /// the key length is wrong.
    pub(super) fn new(backend: Backend, cipher: Cipher, key: &[u8]) -> Option<Self> {
        match backend {
            #[cfg(target_arch = "x86_64")]
            Backend::Vaes => vaes::ExpandedKey::new(cipher, key).map(Self::Vaes),
            _ => None,
        }
        .or_else(|| aws_lc::ExpandedKey::new(cipher, key).map(Self::AwsLc))
    }

    pub(super) fn backend(&self) -> Backend {
        match self {
            Self::AwsLc(_) => Backend::AwsLc,
            #[cfg(target_arch = "x86_64")]
            Self::Vaes(_) => Backend::Vaes,
        }
    }

    #[inline(always)]
    pub(super) fn operations(&self) -> &dyn AeadOperations {
        match self {
            Self::AwsLc(key) => key,
            #[cfg(target_arch = "x86_64")]
            Self::Vaes(key) => key,
        }
    }
}
