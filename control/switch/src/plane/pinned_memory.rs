//! Checks that memory which the kernel cannot reclaim fits the host and heddle's cgroup, before it
//! is allocated. The kernel would not refuse the allocation, but kill a process.
//!
//! The first AF_XDP socket pins all packet memory. For each queue the kernel also keeps a record of
//! every chunk (`xp_create_and_assign_umem` in Linux's `net/xdp/xsk_buff_pool.c`), which is charged
//! to no cgroup.

use std::time::{Duration, Instant};

use base::memory_limits::{self, Limit};
use dataplane::memory::{Arena, SMALL_BYTES};
use derive_more::Display;
use rustix::fs::{FsWord, fstat, fstatfs};
use thiserror::Error;

/// A `struct xdp_buff_xsk` and a pointer to it.
const KERNEL_BYTES_PER_CHUNK: u64 = 136;
/// An eighth of the new memory, and at least this much, must stay available for tables and buffers.
const MIN_RESERVE_BYTES: u64 = 16 << 20;
/// How long the kernel may take to free the pinned memory of a process that has exited.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(1);
const HUGETLBFS_MAGIC: u32 = 0x9584_58f6;

/// Memory does not fit. The message has no current usage, because a waiting port logs each new
/// reason.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[error(
    "{purpose} needs {} MiB that cannot be swapped out, and too little is free of the {} MiB of \
     {scope}: set a smaller `host.memory` and restart heddle, or provide more memory",
    needed.div_ceil(1 << 20),
    total >> 20
)]
pub struct MemoryShortage {
    purpose: String,
    needed: u64,
    total: u64,
    scope: Scope,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Display)]
enum Scope {
    #[display("this host")]
    Host,
    #[display("heddle's cgroup")]
    Cgroup,
}

/// Decides whether AF_XDP sockets may be opened.
#[derive(Debug, Clone, Copy)]
pub(super) struct PinCheck {
    /// Until then, a shortage may be due to the previous process.
    release_deadline: Instant,
}

impl PinCheck {
    pub(super) fn new() -> Self {
        Self { release_deadline: Instant::now() + RELEASE_TIMEOUT }
    }

    /// Checks that sockets on `queues` further queues fit. Right after a start, it waits for memory
    /// to be freed.
    pub(super) fn admit(self, arena: &Arena, queues: u32) -> Result<(), MemoryShortage> {
        let chunks = (arena.geometry().bytes() / SMALL_BYTES) as u64;
        let kernel_bytes = u64::from(queues) * chunks * KERNEL_BYTES_PER_CHUNK;
        let purpose = format!("AF_XDP on {queues} queue{}", if queues == 1 { "" } else { "s" });
        loop {
            let result = check(&purpose, unallocated_bytes(arena), kernel_bytes);
            let may_fit_later = result.as_ref().is_err_and(|error| error.needed <= error.total);
            if !may_fit_later || Instant::now() >= self.release_deadline {
                return result;
            }
            std::thread::sleep(RELEASE_TIMEOUT / 100);
        }
    }
}

/// Checks that a conntrack table of this size fits as a BPF array, which is allocated whole.
pub(super) fn admit_array(bytes: usize) -> Result<(), MemoryShortage> {
    check("a conntrack table", bytes as u64, 0)
}

/// The part of the arena that has no pages yet, rounded up to 16 MiB so that traffic seldom changes
/// it. Huge pages are reserved when they are mapped.
fn unallocated_bytes(arena: &Arena) -> u64 {
    let is_hugetlbfs = |file_system: FsWord| u32::try_from(file_system) == Ok(HUGETLBFS_MAGIC);
    if fstatfs(arena.memfd()).is_ok_and(|stat| is_hugetlbfs(stat.f_type)) {
        return 0;
    }
    let blocks = fstat(arena.memfd()).ok().and_then(|stat| u64::try_from(stat.st_blocks).ok());
    let size = arena.geometry().bytes() as u64;
    size.saturating_sub(blocks.unwrap_or(0) * 512).next_multiple_of(16 << 20)
}

/// `charged` bytes count against the cgroups and the host, `uncharged` ones only against the host.
fn check(purpose: &str, charged: u64, uncharged: u64) -> Result<(), MemoryShortage> {
    let cgroups = if charged == 0 { Vec::new() } else { memory_limits::cgroups() };
    let cgroups = cgroups.into_iter().map(|limit| (Scope::Cgroup, limit, charged));
    let host = memory_limits::host().map(|limit| (Scope::Host, limit, charged + uncharged));
    for (scope, Limit { total, available, .. }, bytes) in host.into_iter().chain(cgroups) {
        let needed = bytes + (charged / 8).max(MIN_RESERVE_BYTES);
        if needed > available {
            return Err(MemoryShortage { purpose: purpose.to_owned(), needed, total, scope });
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use dataplane::memory::Geometry;

    use super::*;

    #[test]
    fn the_kernels_records_of_each_queue_count_against_the_host() {
        let pools = Arena::create(Geometry::within(32 << 20, 1)).unwrap();
        let admit = |queues| PinCheck::new().admit(pools[0].arena(), queues);
        assert_eq!(admit(2), Ok(()));
        let shortage = admit(u32::MAX).unwrap_err();
        assert_eq!(shortage.scope, Scope::Host);
        assert!(shortage.to_string().contains("`host.memory`"), "{shortage}");
    }
}
