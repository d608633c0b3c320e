//! A hash whose values are stable across builds and hosts.

/// The 64-bit FNV-1a hash (draft-eastlake-fnv-17, 5). It must be the same in every version, because
/// names and numbers are derived from it.
pub fn fnv1a(bytes: impl Iterator<Item = u8>) -> u64 {
    let mix_byte = |hash: u64, byte| (hash ^ u64::from(byte)).wrapping_mul(0x0000_0100_0000_01b3);
    bytes.fold(0xcbf2_9ce4_8422_2325, mix_byte)
}
