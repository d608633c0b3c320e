//! Intel's Multi-Buffer Crypto for IPsec without its buffers: the calls that seal or open one
//! packet, in the variant for AVX2 with VAES and VPCLMULQDQ.
//!
//! The library picks this code only where there is GFNI too, which the code doesn't use and AMD's
//! Zen 3 doesn't have, and its shared object hides the names. So heddle links the static archive:
//! some 230 kB of it stay in the binary, which then needs no package where it runs. The names are
//! not promised to stay, nor is the length of a key: `build.rs` takes versions 2.0 only.
#![allow(unsafe_code)]

use zeroize::Zeroize;

use super::backend::Sealer;
use super::vaes::is_supported;
use super::{Cipher, ICV_LENGTH, Nonce};

/// `struct gcm_key_data`: round keys, then powers of the hash key.
#[repr(C, align(64))]
struct KeyData([u8; 1264]);

impl Drop for KeyData {
    fn drop(&mut self) {
        self.0.zeroize();
    }
}

/// `struct gcm_context_data`: what a call keeps while it works.
#[repr(C, align(16))]
struct Context([u8; 88]);

/// Key and state; output and input, of one length; nonce; AAD; ICV, which is always written.
type Process = unsafe extern "C" fn(
    *const KeyData,
    *mut Context,
    *mut u8,
    *const u8,
    u64,
    *const u8,
    *const u8,
    u64,
    *mut u8,
    u64,
);

#[link(name = "IPSec_MB", kind = "static", modifiers = "-bundle")]
unsafe extern "C" {
    fn aes_keyexp_128_enc_avx2(key: *const u8, round_keys: *mut KeyData);
    fn aes_keyexp_256_enc_avx2(key: *const u8, round_keys: *mut KeyData);
    fn aes_gcm_precomp_128_vaes_avx2(key: *mut KeyData);
    fn aes_gcm_precomp_256_vaes_avx2(key: *mut KeyData);
}

/// Declares calls of the type [`Process`].
macro_rules! processes {
    ($($name:ident)*) => {
        unsafe extern "C" {$(
            fn $name(
                key: *const KeyData,
                context: *mut Context,
                into: *mut u8,
                from: *const u8,
                length: u64,
                nonce: *const u8,
                aad: *const u8,
                aad_length: u64,
                icv: *mut u8,
                icv_length: u64,
            );
        )*}
    };
}

processes! {
    aes_gcm_enc_128_vaes_avx2 aes_gcm_dec_128_vaes_avx2
    aes_gcm_enc_256_vaes_avx2 aes_gcm_dec_256_vaes_avx2
}

/// An expanded key. It lies on the heap from the beginning, so that no copy of it stays behind
/// when its owner moves.
pub(super) struct Expanded {
    key: Box<KeyData>,
    seal: Process,
    open: Process,
}

impl Expanded {
    /// Nothing if the cipher is not AES-GCM, the key has another length, or the processor lacks
    /// an instruction.
    pub(super) fn new(cipher: Cipher, key: &[u8]) -> Option<Self> {
        if key.len() != cipher.key_length() || !is_supported() {
            return None;
        }
        let mut data = Box::new(KeyData([0; _]));
        // SAFETY: the key has as many bytes as the call's name says in bits, `data` has room for
        // what the library calls a key, and the processor has the instructions.
        let (seal, open): (Process, Process) = unsafe {
            match cipher {
                Cipher::Aes128Gcm => {
                    aes_keyexp_128_enc_avx2(key.as_ptr(), &raw mut *data);
                    aes_gcm_precomp_128_vaes_avx2(&raw mut *data);
                    (aes_gcm_enc_128_vaes_avx2, aes_gcm_dec_128_vaes_avx2)
                }
                Cipher::Aes256Gcm => {
                    aes_keyexp_256_enc_avx2(key.as_ptr(), &raw mut *data);
                    aes_gcm_precomp_256_vaes_avx2(&raw mut *data);
                    (aes_gcm_enc_256_vaes_avx2, aes_gcm_dec_256_vaes_avx2)
                }
                Cipher::ChaCha20Poly1305 => return None,
            }
        };
        Some(Self { key: data, seal, open })
    }

    /// Seals or opens in place, and returns the ICV that the text should have.
    #[inline(always)]
    fn process(
        &self,
        process: Process,
        nonce: &Nonce,
        aad: &[u8],
        text: &mut [u8],
    ) -> [u8; ICV_LENGTH] {
        let (mut context, mut icv) = (Context([0; _]), [0; ICV_LENGTH]);
        let place = text.as_mut_ptr();
        // SAFETY: the key was expanded for these calls, on this processor. All else are references
        // to what is as long as its stated length; the text may be read and written in one place.
        unsafe {
            process(
                &raw const *self.key,
                &raw mut context,
                place,
                place,
                text.len() as u64,
                nonce.as_ptr(),
                aad.as_ptr(),
                aad.len() as u64,
                icv.as_mut_ptr(),
                ICV_LENGTH as u64,
            );
        }
        icv
    }
}

impl Sealer for Expanded {
    fn seal(&self, nonce: Nonce, aad: &[u8], text: &mut [u8]) -> [u8; ICV_LENGTH] {
        self.process(self.seal, &nonce, aad, text)
    }

    fn open(&self, nonce: Nonce, aad: &[u8], text: &mut [u8], icv: &[u8; ICV_LENGTH]) -> bool {
        let right = self.process(self.open, &nonce, aad, text);
        // Words of 16 bytes: how long it takes doesn't say where they differ.
        u128::from_ne_bytes(right) == u128::from_ne_bytes(*icv)
    }
}
