//! Processor primitives (prefetch, time-stamp counter) and thread scheduling policy.
#![allow(unsafe_code)]

use std::sync::OnceLock;
use std::time::{Duration, Instant};

use libc::{c_int, sched_param};

/// Prefetches the cache line at `target` into all cache levels. It never faults, and does nothing
/// on architectures other than x86-64.
#[inline(always)]
pub fn prefetch<T>(target: *const T) {
    #[cfg(target_arch = "x86_64")]
    {
        use core::arch::x86_64::{_MM_HINT_T0, _mm_prefetch};
        // SAFETY: a prefetch has no architectural effect at any address, and every x86-64
        // processor has it.
        unsafe { _mm_prefetch::<_MM_HINT_T0>(target.cast()) }
    }
    #[cfg(not(target_arch = "x86_64"))]
    let _ = target;
}

/// Like [`prefetch`], and takes the line from the caches of other cores.
#[inline(always)]
pub(crate) fn prefetch_for_write(target: *const u8) {
    // SAFETY: as in `prefetch`. Processors without the instruction execute it as a NOP.
    #[cfg(target_arch = "x86_64")]
    unsafe {
        std::arch::asm!("prefetchw [{}]", in(reg) target, options(nostack, readonly, preserves_flags));
    }
    #[cfg(not(target_arch = "x86_64"))]
    let _ = target;
}

pub(crate) fn prefetch_lines<const N: usize>(start: *const u8) {
    (0..N).for_each(|line| prefetch(start.wrapping_add(64 * line)));
}

/// A thread's scheduling policy and priority (sched(7)).
#[derive(Clone, Copy, Debug)]
pub struct Scheduling {
    policy: c_int,
    priority: c_int,
}

impl Scheduling {
    /// Real-time priority, for short work that must not wait.
    pub const URGENT: Self = Self { policy: libc::SCHED_FIFO, priority: 1 };
    /// One real-time priority above [`Self::URGENT`], for the control thread, which must preempt
    /// and demote urgent threads that never sleep.
    pub const FIRST: Self = Self { policy: libc::SCHED_FIFO, priority: 2 };

    /// Applies this policy to the calling thread, and returns the previous one. Has no effect
    /// without the privilege.
    pub fn begin(self) -> Self {
        // SAFETY: all zeroes are a valid `sched_param`.
        let (mut old_param, mut new_param): (sched_param, sched_param) =
            unsafe { std::mem::zeroed() };
        new_param.sched_priority = self.priority;
        // SAFETY: zero is the calling thread; the kernel writes and reads one `sched_param` each,
        // which outlive the calls.
        let policy = unsafe {
            let policy = libc::sched_getscheduler(0);
            libc::sched_getparam(0, &raw mut old_param);
            libc::sched_setscheduler(0, self.policy, &raw const new_param);
            policy
        };
        Self { policy, priority: old_param.sched_priority }
    }
}

/// Sets the calling thread's scheduling policy if it is `old`, and returns whether it did. The nice
/// value is kept.
#[cold]
pub(crate) fn replace_policy(old: c_int, new: c_int) -> bool {
    // SAFETY: all zeroes are valid for this plain C struct, which the kernel only reads during the
    // call.
    unsafe {
        let parameters: sched_param = std::mem::zeroed();
        libc::sched_getscheduler(0) == old && libc::sched_setscheduler(0, new, &parameters) == 0
    }
}

/// Reads the time-stamp counter between fences, so that two reads bracket the code between them. It
/// counts at [`tsc_frequency`]; on architectures other than x86-64 it counts nanoseconds.
#[inline(always)]
pub fn tsc() -> u64 {
    #[cfg(target_arch = "x86_64")]
    {
        use core::arch::x86_64::{_mm_lfence, _rdtsc};
        // SAFETY: both are part of x86-64's baseline and touch no memory. The fences keep the
        // read from moving in either direction (Intel SDM, volume 2B, RDTSC).
        unsafe {
            _mm_lfence();
            let ticks = _rdtsc();
            _mm_lfence();
            ticks
        }
    }
    #[cfg(not(target_arch = "x86_64"))]
    nanoseconds_since_first_call()
}

/// The frequency of [`tsc`] in Hz: from CPUID if reported, otherwise measured once against the
/// monotonic clock, which takes 10 ms.
pub fn tsc_frequency() -> u64 {
    static TSC_HZ: OnceLock<u64> = OnceLock::new();
    *TSC_HZ.get_or_init(|| reported_frequency().unwrap_or_else(measured_frequency))
}

/// CPUID leaf 0x15: the core crystal's frequency and its ratio to the counter's (Intel SDM,
/// volume 2A, CPUID). Hypervisors and AMD leave it zero.
#[cfg(target_arch = "x86_64")]
fn reported_frequency() -> Option<u64> {
    use core::arch::x86_64::{__cpuid, __get_cpuid_max};
    const TSC_LEAF: u32 = 0x15;
    if __get_cpuid_max(0).0 < TSC_LEAF {
        return None;
    }
    let leaf = __cpuid(TSC_LEAF);
    let numerator = u64::from(leaf.ecx) * u64::from(leaf.ebx);
    numerator.checked_div(u64::from(leaf.eax)).filter(|&hertz| hertz != 0)
}

#[cfg(not(target_arch = "x86_64"))]
fn reported_frequency() -> Option<u64> {
    Some(1_000_000_000)
}

fn measured_frequency() -> u64 {
    const SAMPLE_TIME: Duration = Duration::from_millis(10);
    let (start, start_tsc) = clock_and_tsc();
    while start.elapsed() < SAMPLE_TIME {
        std::hint::spin_loop();
    }
    let (end, end_tsc) = clock_and_tsc();
    let ticks_per_second =
        u128::from(end_tsc.wrapping_sub(start_tsc)) * 1_000_000_000 / (end - start).as_nanos();
    u64::try_from(ticks_per_second).unwrap_or(u64::MAX)
}

/// The monotonic clock and [`tsc`] at the same time. The thread may be preempted between the two
/// reads, so this returns the closest of several pairs.
fn clock_and_tsc() -> (Instant, u64) {
    const PAIRS: usize = 8;
    let read = || {
        let before = tsc();
        let clock = Instant::now();
        let after = tsc();
        (after.wrapping_sub(before), clock, after)
    };
    let (_, clock, ticks) = (1..PAIRS).map(|_| read()).fold(read(), Ord::min);
    (clock, ticks)
}

#[cfg(not(target_arch = "x86_64"))]
fn nanoseconds_since_first_call() -> u64 {
    static FIRST: OnceLock<Instant> = OnceLock::new();
    crate::time::Nanos::from(FIRST.get_or_init(Instant::now).elapsed()).0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tsc_advances_at_its_reported_frequency() {
        let (start, start_tsc) = clock_and_tsc();
        while start.elapsed() < Duration::from_millis(20) {
            prefetch(&raw const start_tsc);
        }
        let (end, end_tsc) = clock_and_tsc();
        let (elapsed, ticks) = ((end - start).as_secs_f64(), end_tsc - start_tsc);
        #[expect(clippy::cast_precision_loss, reason = "a ratio to within some percent")]
        let ratio = ticks as f64 / (tsc_frequency() as f64 * elapsed);
        assert!((0.8..1.25).contains(&ratio), "counted {ratio} times the expected ticks");
    }
}
