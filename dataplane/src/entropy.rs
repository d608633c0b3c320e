//! Random numbers that differ between two restores of one memory snapshot.
//!
//! A generator in this process would repeat its output, because the snapshot has its state. These
//! numbers come from the processor (RDRAND, or RNDR on aarch64), and are never buffered. Without
//! such an instruction they come from getrandom(2), which the kernel reseeds when the hypervisor
//! reports a new VM generation.
#![allow(unsafe_code)]

/// 32 random bits. It makes a system call only if the processor gives none.
#[inline]
pub fn fresh_u32() -> u32 {
    from_processor().unwrap_or_else(from_kernel)
}

/// XORs fresh bits into the output of a cryptographic generator, which stays as unpredictable as it
/// was.
pub fn mix_into(bytes: &mut [u8]) {
    for word in bytes.chunks_mut(size_of::<u32>()) {
        for (byte, fresh) in word.iter_mut().zip(fresh_u32().to_ne_bytes()) {
            *byte ^= fresh;
        }
    }
}

#[cfg(target_arch = "x86_64")]
#[inline]
fn from_processor() -> Option<u32> {
    let mut number = 0;
    let is_valid = is_x86_feature_detected!("rdrand")
        // SAFETY: the processor has the instruction.
        && unsafe { core::arch::x86_64::_rdrand32_step(&mut number) } == 1;
    // With faulty firmware, some AMD processors report success and always return all ones.
    (is_valid && number != u32::MAX).then_some(number)
}

#[cfg(target_arch = "aarch64")]
#[inline]
fn from_processor() -> Option<u32> {
    if !std::arch::is_aarch64_feature_detected!("rand") {
        return None;
    }
    let number: u64;
    // SAFETY: the processor has this register, which is RNDR. Reading it changes only the flags.
    unsafe { std::arch::asm!("mrs {}, s3_3_c2_c4_0", out(reg) number, options(nomem, nostack)) };
    // A failed read returns zero.
    u32::try_from(number >> 32).ok().filter(|_| number != 0)
}

#[cfg(not(any(target_arch = "x86_64", target_arch = "aarch64")))]
fn from_processor() -> Option<u32> {
    None
}

/// A request of four bytes is never partial, and fails only while the kernel has no entropy yet.
/// That ends before AWS-LC generates its first key.
#[cold]
fn from_kernel() -> u32 {
    let mut number = 0_u32;
    // SAFETY: the kernel writes at most the four bytes of `number`, which outlives the call.
    unsafe { libc::getrandom((&raw mut number).cast(), size_of::<u32>(), 0) };
    number
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_bit_of_each_source_varies() {
        let mixed = || {
            let mut bytes = [0; 7];
            mix_into(&mut bytes);
            u32::from_ne_bytes(*bytes.last_chunk().unwrap())
        };
        for source in [fresh_u32, from_kernel, mixed] {
            let first = source();
            assert_eq!((0..67).fold(0, |varied, _| varied | (source() ^ first)), u32::MAX);
        }
    }
}
