//! The four rings of an AF_XDP socket: a power of two of slots, one producer, one consumer, one of
//! them the kernel (`linux/if_xdp.h`, `net/xdp/xsk_queue.h`).
//!
//! Indices increase and wrap at 32 bits; the slot is the index modulo the size. Each side caches
//! the other's index, and reloads it only when the cached range is used up. The required
//! orderings are:
//!
//! - a producer writes slots *before* it stores its index (release), a consumer loads that index
//!   (acquire) *before* it reads them;
//! - a consumer reads slots *before* it stores its index (release), a producer loads that index
//!   (acquire) *before* it writes them again.
//!
//! All accesses are atomic, on the memory of a [`RingMemory`]: the kernel's pages, or the heap in
//! tests. The other side is not trusted: an index that is too far ahead counts as a full ring.

use crate::sync::{AtomicU32, AtomicU64, Ordering};

/// The kernel needs a system call to process the ring (`XDP_RING_NEED_WAKEUP`).
const NEED_WAKEUP: u32 = 1;

/// A frame in the receive or transmit ring (`struct xdp_desc`), in host order.
#[derive(Debug, Default)]
#[repr(C)]
pub(super) struct Descriptor {
    address: AtomicU64,
    length: AtomicU32,
    options: AtomicU32,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct DescriptorFields {
    /// The byte offset in the UMEM. With unaligned chunks, the upper 16 bits hold the data's offset
    /// within the buffer.
    pub(super) address: u64,
    pub(super) length: u32,
    /// The descriptor's flags: `XDP_PKT_CONTD` and `XDP_TX_METADATA`.
    pub(super) options: u32,
}

impl Descriptor {
    #[inline(always)]
    pub(super) fn load(&self) -> DescriptorFields {
        DescriptorFields {
            address: self.address.load(Ordering::Relaxed),
            length: self.length.load(Ordering::Relaxed),
            options: self.options.load(Ordering::Relaxed),
        }
    }

    #[inline(always)]
    pub(super) fn store(&self, buffer: DescriptorFields) {
        self.address.store(buffer.address, Ordering::Relaxed);
        self.length.store(buffer.length, Ordering::Relaxed);
        self.options.store(buffer.options, Ordering::Relaxed);
    }
}

/// A view of a ring. The number of slots is a power of two.
#[derive(Clone, Copy, Debug)]
pub(super) struct Ring<'a, T> {
    pub(super) producer: &'a AtomicU32,
    pub(super) consumer: &'a AtomicU32,
    pub(super) flags: &'a AtomicU32,
    pub(super) slots: &'a [T],
}

impl<'a, T> Ring<'a, T> {
    #[inline(always)]
    fn slot(&self, index: u32) -> &'a T {
        // The size is a power of two, so the mask keeps the index in bounds.
        &self.slots[index as usize & (self.slots.len() - 1)]
    }

    #[inline(always)]
    fn size(&self) -> u32 {
        #[expect(clippy::cast_possible_truncation, reason = "sizes are asked for as 32 bits")]
        let size = self.slots.len() as u32;
        size
    }
}

pub(super) trait RingMemory {
    type Slot;

    fn ring(&self) -> Ring<'_, Self::Slot>;
}

/// The producer side of a ring. heddle produces on the fill and transmit rings.
#[derive(Debug)]
pub(super) struct Producer<B> {
    memory: B,
    /// The index of the next slot to write. The shared producer index catches up with it on
    /// publication.
    write_index: u32,
    /// The end of the writable range: the consumer's cached index plus the size.
    write_limit: u32,
}

impl<B: RingMemory> Producer<B> {
    pub(super) fn new(memory: B) -> Self {
        let write_limit = memory.ring().size();
        Self { memory, write_index: 0, write_limit }
    }

    /// Reloads this side's index after another process has used the ring.
    pub(super) fn resync(&mut self) {
        self.write_index = self.memory.ring().producer.load(Ordering::Acquire);
        self.write_limit = self.write_index;
    }

    /// The number of free slots. Reloads the consumer's index only if fewer than `needed` are
    /// known.
    #[inline(always)]
    pub(super) fn free_slots(&mut self, needed: u32) -> u32 {
        let cached_free = self.write_limit.wrapping_sub(self.write_index);
        if cached_free >= needed { cached_free } else { self.reload_free() }
    }

    #[inline(never)]
    fn reload_free(&mut self) -> u32 {
        let ring = self.memory.ring();
        let used_slots = self.write_index.wrapping_sub(ring.consumer.load(Ordering::Acquire));
        let free_slots = ring.size().saturating_sub(used_slots);
        self.write_limit = self.write_index.wrapping_add(free_slots);
        free_slots
    }

    /// Writes the next slot, which [`Producer::free_slots`] must have reported as free.
    #[inline(always)]
    pub(super) fn push(&mut self, write: impl FnOnce(&B::Slot)) {
        debug_assert!(self.write_limit != self.write_index, "no slot is free");
        write(self.memory.ring().slot(self.write_index));
        self.write_index = self.write_index.wrapping_add(1);
    }

    /// Hands the slots that were written to the consumer.
    #[inline(always)]
    pub(super) fn publish(&mut self) {
        self.memory.ring().producer.store(self.write_index, Ordering::Release);
    }

    /// The number of published slots that the consumer has not read yet.
    #[inline(always)]
    pub(super) fn pending_count(&self) -> u32 {
        let ring = self.memory.ring();
        let used_slots = self.write_index.wrapping_sub(ring.consumer.load(Ordering::Acquire));
        used_slots.min(ring.size())
    }

    /// Reads the published slots that the consumer has not taken. Valid only while the consumer is
    /// stopped.
    pub(super) fn read_pending<R>(&self, read: impl Fn(&B::Slot) -> R) -> Vec<R> {
        let ring = self.memory.ring();
        let pending = self.pending_count();
        (1..=pending)
            .rev()
            .map(|back| read(ring.slot(self.write_index.wrapping_sub(back))))
            .collect()
    }

    /// Whether the kernel needs a system call to see published slots.
    #[inline(always)]
    pub(super) fn needs_wakeup(&self) -> bool {
        self.memory.ring().flags.load(Ordering::Relaxed) & NEED_WAKEUP != 0
    }
}

/// The consumer side of a ring. heddle consumes the receive and completion rings.
#[derive(Debug)]
pub(super) struct Consumer<B> {
    memory: B,
    /// The index of the next slot to read. The shared consumer index catches up with it on release.
    read_index: u32,
    /// The end of the readable range: the producer's cached index.
    read_limit: u32,
}

impl<B: RingMemory> Consumer<B> {
    pub(super) fn new(memory: B) -> Self {
        Self { memory, read_index: 0, read_limit: 0 }
    }

    /// Reloads this side's index after another process has used the ring.
    pub(super) fn resync(&mut self) {
        self.read_index = self.memory.ring().consumer.load(Ordering::Acquire);
        self.read_limit = self.read_index;
    }

    /// The number of readable slots. Reloads the producer's index only if fewer than `needed` are
    /// known.
    #[inline(always)]
    pub(super) fn ready_slots(&mut self, needed: u32) -> u32 {
        let cached_ready = self.read_limit.wrapping_sub(self.read_index);
        if cached_ready >= needed { cached_ready } else { self.reload_ready() }
    }

    #[inline(always)]
    fn reload_ready(&mut self) -> u32 {
        let ring = self.memory.ring();
        let ready_slots =
            ring.producer.load(Ordering::Acquire).wrapping_sub(self.read_index).min(ring.size());
        self.read_limit = self.read_index.wrapping_add(ready_slots);
        ready_slots
    }

    /// Reads the next slot, which [`Consumer::ready_slots`] must have reported as readable.
    #[inline(always)]
    pub(super) fn pop<R>(&mut self, read: impl FnOnce(&B::Slot) -> R) -> R {
        debug_assert!(self.read_limit != self.read_index, "no slot is ready");
        let value = read(self.memory.ring().slot(self.read_index));
        self.read_index = self.read_index.wrapping_add(1);
        value
    }

    /// Hands the slots that were read back to the producer.
    #[inline(always)]
    pub(super) fn release(&mut self) {
        self.memory.ring().consumer.store(self.read_index, Ordering::Release);
    }
}

#[cfg(test)]
mod heap {
    use super::*;
    use crate::sync::Arc;

    /// A ring in heap memory for tests, shared by a producer and a consumer.
    #[derive(Clone)]
    pub(super) struct HeapRing(Arc<(AtomicU32, AtomicU32, AtomicU32, Box<[AtomicU64]>)>);

    impl HeapRing {
        pub(super) fn new(size: usize) -> Self {
            let slots = (0..size).map(|_| AtomicU64::new(0)).collect();
            Self(Arc::new((AtomicU32::new(0), AtomicU32::new(0), AtomicU32::new(0), slots)))
        }

        pub(super) fn starting_at(size: usize, index: u32) -> (Producer<Self>, Consumer<Self>) {
            let memory = Self::new(size);
            memory.ring().producer.store(index, Ordering::Relaxed);
            memory.ring().consumer.store(index, Ordering::Relaxed);
            let producer =
                Producer { memory: memory.clone(), write_index: index, write_limit: index };
            (producer, Consumer { memory, read_index: index, read_limit: index })
        }
    }

    impl RingMemory for HeapRing {
        type Slot = AtomicU64;

        fn ring(&self) -> Ring<'_, AtomicU64> {
            let (producer, consumer, flags, slots) = &*self.0;
            Ring { producer, consumer, flags, slots }
        }
    }
}

#[cfg(all(test, not(loom)))]
mod tests {
    use proptest::prelude::*;

    use super::heap::HeapRing;
    use super::*;

    proptest! {
        /// For bursts of any size and across the index wrap, each value is consumed once and in
        /// order, and the ring never exceeds its size.
        #[test]
        fn produced_values_are_consumed_once_and_in_order(
            bursts in prop::collection::vec((0u32..67, 0u32..67), 1..257),
            start in prop_oneof![Just(0), Just(u32::MAX - 33), any::<u32>()],
        ) {
            let (mut producer, mut consumer) = HeapRing::starting_at(64, start);
            let (mut written, mut read) = (0u64, 0u64);
            for (to_push, to_pop) in bursts {
                let to_push = to_push.min(producer.free_slots(to_push));
                for _ in 0..to_push {
                    producer.push(|slot| slot.store(written, Ordering::Relaxed));
                    written += 1;
                }
                producer.publish();
                prop_assert_eq!(u64::from(producer.pending_count()), written - read);
                let to_pop = to_pop.min(consumer.ready_slots(to_pop));
                for _ in 0..to_pop {
                    prop_assert_eq!(consumer.pop(|slot| slot.load(Ordering::Relaxed)), read);
                    read += 1;
                }
                consumer.release();
                prop_assert!(written - read <= 64);
            }
        }

        #[test]
        fn reopened_ring_continues_at_the_indices_in_shared_memory(
            (written, read, extra) in (0u64..=64, 0u64..=64, 0u64..=64), start in any::<u32>(),
        ) {
            let (mut producer, mut consumer) = HeapRing::starting_at(64, start);
            let read = read.min(written);
            prop_assert!(producer.free_slots(64) == 64);
            (0..written).for_each(|n| producer.push(|slot| slot.store(n, Ordering::Relaxed)));
            producer.publish();
            prop_assert!(u64::from(consumer.ready_slots(64)) == written);
            (0..read).for_each(|_| consumer.pop(|_| ()));
            consumer.release();
            let mut reopened = (Producer::new(producer.memory), Consumer::new(consumer.memory));
            reopened.0.resync();
            reopened.1.resync();
            let extra_count = extra.min(reopened.0.free_slots(64).into());
            prop_assert!(extra_count + written - read <= 64);
            (written..written + extra_count)
                .for_each(|n| reopened.0.push(|slot| slot.store(n, Ordering::Relaxed)));
            reopened.0.publish();
            prop_assert_eq!(u64::from(reopened.1.ready_slots(65)), extra_count + written - read);
            for n in read..written + extra_count {
                prop_assert_eq!(reopened.1.pop(|slot| slot.load(Ordering::Relaxed)), n);
            }
        }

        #[test]
        fn corrupt_indices_are_clamped_to_the_ring_size(corrupt_index in any::<u32>()) {
            let memory = HeapRing::new(64);
            let mut producer = Producer::new(memory.clone());
            let mut consumer = Consumer::new(memory.clone());
            memory.ring().consumer.store(corrupt_index, Ordering::Relaxed);
            prop_assert!(producer.free_slots(65) <= 64 && producer.pending_count() <= 64);
            memory.ring().producer.store(corrupt_index, Ordering::Relaxed);
            prop_assert!(consumer.ready_slots(65) <= 64);
        }
    }

    #[test]
    fn ring_updates_are_invisible_to_the_other_side_until_published() {
        let (mut producer, mut consumer) = HeapRing::starting_at(8, u32::MAX);
        assert_eq!((producer.free_slots(1), consumer.ready_slots(1)), (8, 0));
        (0..8).for_each(|n| producer.push(|slot| slot.store(n, Ordering::Relaxed)));
        assert_eq!((producer.free_slots(1), consumer.ready_slots(1)), (0, 0), "not published yet");
        producer.publish();
        assert_eq!((producer.free_slots(1), consumer.ready_slots(1)), (0, 8));
        consumer.pop(|_| ());
        assert_eq!(producer.free_slots(1), 0, "not released yet");
        consumer.release();
        assert_eq!((producer.free_slots(1), producer.pending_count()), (1, 7));
    }

    #[test]
    fn producer_reports_the_kernels_need_wakeup_flag() {
        let memory = HeapRing::new(2);
        let producer = Producer::new(memory.clone());
        assert!(!producer.needs_wakeup());
        memory.ring().flags.store(NEED_WAKEUP, Ordering::Relaxed);
        assert!(producer.needs_wakeup());
    }
}

#[cfg(all(test, loom))]
mod loom_tests {
    use super::heap::HeapRing;
    use super::*;

    /// Sends three values through a two-slot ring while the index wraps around. Each must be read
    /// once, in order and intact.
    #[test]
    fn loom_consumer_reads_ring_entries_in_order() {
        loom::model(|| {
            let (mut producer, mut consumer) = HeapRing::starting_at(2, u32::MAX);
            let producer_thread = loom::thread::spawn(move || {
                for value in 1..=3 {
                    while producer.free_slots(1) == 0 {
                        loom::thread::yield_now();
                    }
                    producer.push(|slot| slot.store(value, Ordering::Relaxed));
                    producer.publish();
                }
            });
            for expected in 1..=3 {
                while consumer.ready_slots(1) == 0 {
                    loom::thread::yield_now();
                }
                assert_eq!(consumer.pop(|slot| slot.load(Ordering::Relaxed)), expected);
                consumer.release();
            }
            producer_thread.join().unwrap();
        });
    }
}
