//! Hashes whose values are stable across builds and hosts.

use aws_lc_rs::digest::{Context, SHA256};

/// The 64-bit FNV-1a hash (draft-eastlake-fnv-17, 5). It must be the same in every version, because
/// names and numbers are derived from it.
pub fn fnv1a(bytes: impl Iterator<Item = u8>) -> u64 {
    let mix_byte = |hash: u64, byte| (hash ^ u64::from(byte)).wrapping_mul(0x0000_0100_0000_01b3);
    bytes.fold(0xcbf2_9ce4_8422_2325, mix_byte)
}

/// The first 128 bits of the SHA-256 hash of `parts`, in hex. It can name a secret.
pub fn short_sha256(parts: &[&[u8]]) -> String {
    let mut context = Context::new(&SHA256);
    parts.iter().for_each(|part| context.update(part));
    let first_half = context.finish().as_ref().first_chunk().copied().unwrap_or_default();
    format!("{:032x}", u128::from_be_bytes(first_half))
}
