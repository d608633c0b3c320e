//! An insert-only set of transport ports with false positives, like a Bloom filter. A lookup is one
//! load.

use std::sync::atomic::AtomicU8;
use std::sync::atomic::Ordering::Relaxed;

const SLOTS: usize = 4096;

#[derive(derive_more::Debug)]
#[debug("PortFilter {{ .. }}")]
pub(crate) struct PortFilter([AtomicU8; SLOTS]);

pub(crate) static ALL: PortFilter = PortFilter([const { AtomicU8::new(1) }; SLOTS]);

impl PortFilter {
    pub(crate) const fn of(mut ports: &[u16]) -> Self {
        let mut slots = [const { AtomicU8::new(0) }; SLOTS];
        while let [port, rest @ ..] = ports {
            slots[port.swap_bytes() as usize % SLOTS] = AtomicU8::new(1);
            ports = rest;
        }
        Self(slots)
    }

    #[inline(always)]
    pub(crate) fn insert(&self, port: u16) {
        // Avoid the store if possible, so that other workers keep the cache line.
        if !self.may_contain(port) {
            self.slot(port).store(1, Relaxed);
        }
    }

    #[inline(always)]
    pub(crate) fn may_contain(&self, port: u16) -> bool {
        self.slot(port).load(Relaxed) != 0
    }

    /// The flag for a port. Only ports in the same block of 256 collide, so a well-known port never
    /// matches an ephemeral one.
    #[inline(always)]
    fn slot(&self, port: u16) -> &AtomicU8 {
        &self.0[usize::from(port.swap_bytes()) % SLOTS]
    }
}

impl Default for PortFilter {
    fn default() -> Self {
        Self([const { AtomicU8::new(0) }; SLOTS])
    }
}

impl PartialEq for PortFilter {
    fn eq(&self, other: &Self) -> bool {
        self.0.iter().zip(&other.0).all(|(slot, other)| slot.load(Relaxed) == other.load(Relaxed))
    }
}

impl Eq for PortFilter {}
