//! Random bytes for nonces.

use aws_lc_rs::error::Unspecified;

/// Fills `bytes` with unpredictable bytes that differ between two restores of a memory snapshot.
pub fn fill_fresh(bytes: &mut [u8]) -> Result<(), Unspecified> {
    aws_lc_rs::rand::fill(bytes)?;
    dataplane::entropy::mix_into(bytes);
    Ok(())
}
