//! AES-GCM from Intel's IPsec library, which is loaded at run time if the host has it.
//!
//! The library has code for each generation of x86-64 processors, and chooses among them when it
//! initialises a manager (`IMB_MGR`). heddle copies the GCM functions from a manager. They use no
//! state but their arguments, so all threads share them.
//!
//! A manager gets the code for VAES on 256 bits only if the processor also has GFNI, which other
//! algorithms need. AMD's Zen 3 lacks that, so there heddle looks the functions up by name.
#![allow(unsafe_code)]

use std::ffi::{c_uint, c_void};
use std::mem::MaybeUninit;
use std::sync::LazyLock;

use zeroize::Zeroizing;

use super::implementation::AeadOperations;
use super::{Cipher, ICV_LENGTH, Nonce};

/// The library's file names, the newest first.
const SONAMES: [&str; 2] = ["libIPSec_MB.so.2", "libIPSec_MB.so.1"];
/// The major and minor versions that have been tested. They agree on the layouts below.
const TESTED_VERSIONS: [(u32, u32); 3] = [(1, 3), (1, 5), (2, 0)];

/// `None` if no tested version is installed, or the processor cannot run the library.
static LIBRARY: LazyLock<Option<Library>> =
    LazyLock::new(|| SONAMES.into_iter().filter(|_| has_aes_ni()).find_map(Library::load));

/// `aes_gcm_enc_dec_t`: the key, a context, the output, the input and its length, the nonce, the
/// AAD and its length, and the tag and its length.
type Crypt = unsafe extern "C" fn(
    *const KeyData,
    *mut Context,
    *mut u8,
    *const u8,
    u64,
    *const Nonce,
    *const u8,
    u64,
    *mut [u8; ICV_LENGTH],
    u64,
);
/// `aes_gcm_pre_t`: the key, and its expansion.
type Expand = unsafe extern "C" fn(*const u8, *mut KeyData);

/// The start of `IMB_MGR`. Each array has the functions for keys of 128, 192 and 256 bits.
#[derive(Clone, Copy)]
#[repr(C)]
struct Manager {
    _before_gcm: [MaybeUninit<u64>; 32],
    encrypt: [Option<Crypt>; 3],
    decrypt: [Option<Crypt>; 3],
    _incremental_gcm: [MaybeUninit<u64>; 18],
    expand: [Option<Expand>; 3],
}

/// `struct gcm_key_data`, with its size in the version where it is largest.
#[repr(C, align(64))]
struct KeyData(Zeroizing<[u8; 1280]>);

/// `struct gcm_context_data`.
type Context = MaybeUninit<[u64; 11]>;

/// The loaded library.
struct Library {
    manager: Manager,
    _handle: libloading::Library,
}

impl Library {
    fn load(soname: &str) -> Option<Self> {
        type Version = unsafe extern "C" fn() -> c_uint;
        type Allocate = unsafe extern "C" fn(flags: u64) -> *mut Manager;
        type Initialise = unsafe extern "C" fn(*mut Manager, architecture: *mut c_void);
        type Free = unsafe extern "C" fn(*mut Manager);
        // SAFETY: the library has no constructors, and the functions have these types in
        // `intel-ipsec-mb.h`. In a tested version a manager starts with the fields of `Manager`.
        // Initialisation sets them, since the processor has AES-NI.
        unsafe {
            let handle = libloading::Library::new(soname).ok()?;
            let number = handle.get::<Version>("imb_get_version").ok()?();
            if !TESTED_VERSIONS.contains(&(number >> 16, number >> 8 & 0xff)) {
                return None;
            }
            let allocate = *handle.get::<Allocate>("alloc_mb_mgr").ok()?;
            let initialise = *handle.get::<Initialise>("init_mb_mgr_auto").ok()?;
            let free = *handle.get::<Free>("free_mb_mgr").ok()?;
            let allocated = std::ptr::NonNull::new(allocate(0))?;
            initialise(allocated.as_ptr(), std::ptr::null_mut());
            let manager = allocated.read();
            free(allocated.as_ptr());
            let manager = manager.with_vaes_avx2(&handle).unwrap_or(manager);
            Some(Self { manager, _handle: handle })
        }
    }
}

impl Manager {
    /// Replaces the functions with those for VAES on 256 bits. `None` if the processor cannot run
    /// them, the library chooses VAES itself, or it is older than 2.0 and has none.
    ///
    /// # Safety
    /// `library` must be a tested version of Intel's library.
    unsafe fn with_vaes_avx2(mut self, library: &libloading::Library) -> Option<Self> {
        if !has_vaes_without_gfni() {
            return None;
        }
        for (index, bits) in [(0, 128), (2, 256)] {
            let name = |operation| format!("aes_gcm_{operation}_{bits}_vaes_avx2");
            // SAFETY: the library puts these functions into the same fields on other processors.
            // They use AVX2, VAES and VPCLMULQDQ, and nothing newer.
            unsafe {
                self.encrypt[index] = Some(*library.get::<Crypt>(name("enc").as_str()).ok()?);
                self.decrypt[index] = Some(*library.get::<Crypt>(name("dec").as_str()).ok()?);
                self.expand[index] = Some(*library.get::<Expand>(name("pre").as_str()).ok()?);
            }
        }
        Some(self)
    }
}

/// An expanded key, on the heap so that no copy stays behind when its owner moves.
pub(super) struct ExpandedKey {
    data: Box<KeyData>,
    encrypt: Crypt,
    decrypt: Crypt,
}

impl ExpandedKey {
    /// `None` without the library, if the cipher is not AES-GCM, or if the key length is wrong.
    pub(super) fn new(cipher: Cipher, key: &[u8]) -> Option<Self> {
        let index = match (cipher, key.len()) {
            (Cipher::Aes128Gcm, 16) => 0,
            (Cipher::Aes256Gcm, 32) => 2,
            _ => return None,
        };
        let Manager { encrypt, decrypt, expand, .. } = &LIBRARY.as_ref()?.manager;
        let mut data = Box::new(KeyData([0; _].into()));
        // SAFETY: the key has the length that this function reads.
        unsafe { expand[index]?(key.as_ptr(), &raw mut *data) };
        Some(Self { data, encrypt: encrypt[index]?, decrypt: decrypt[index]? })
    }

    /// Encrypts or decrypts in place, and returns the ICV of the ciphertext.
    #[inline(always)]
    fn run(&self, crypt: Crypt, nonce: Nonce, aad: &[u8], text: &mut [u8]) -> [u8; ICV_LENGTH] {
        let (mut context, mut icv) = (Context::uninit(), [0; ICV_LENGTH]);
        let (length, text) = (text.len() as u64, text.as_mut_ptr());
        // SAFETY: `data` was expanded for this function, each buffer has its stated length, and the
        // output may be the input. The library writes the context before reading it.
        unsafe {
            crypt(
                &raw const *self.data,
                &raw mut context,
                text,
                text,
                length,
                &raw const nonce,
                aad.as_ptr(),
                aad.len() as u64,
                &raw mut icv,
                ICV_LENGTH as u64,
            );
        }
        icv
    }
}

impl AeadOperations for ExpandedKey {
    fn seal(&self, nonce: Nonce, aad: &[u8], text: &mut [u8]) -> [u8; ICV_LENGTH] {
        self.run(self.encrypt, nonce, aad, text)
    }

    fn open(&self, nonce: Nonce, aad: &[u8], text: &mut [u8], icv: &[u8; ICV_LENGTH]) -> bool {
        let expected = self.run(self.decrypt, nonce, aad, text);
        // As 128-bit words, the ICVs are compared in constant time.
        u128::from_ne_bytes(expected) == u128::from_ne_bytes(*icv)
    }
}

/// Whether the library runs on this processor.
pub(super) fn has_aes_ni() -> bool {
    cfg_select! {
        target_arch = "x86_64" => {
            is_x86_feature_detected!("aes") && is_x86_feature_detected!("pclmulqdq") && is_x86_feature_detected!("avx")
        }
        _ => { false }
    }
}

fn has_vaes_without_gfni() -> bool {
    cfg_select! {
        target_arch = "x86_64" => {
            is_x86_feature_detected!("avx2")
                && is_x86_feature_detected!("vaes")
                && is_x86_feature_detected!("vpclmulqdq")
                && !is_x86_feature_detected!("gfni")
        }
        _ => { false }
    }
}
