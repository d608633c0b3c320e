//! The pairs of a domain and an address that DNS has given to one endpoint.
//!
//! A slot is one word: 63 bits of a keyed hash of the pair, and a bit that workers set when a new
//! flow uses it. One thread at a time inserts and removes. It inserts before it sends the DNS
//! response, so the endpoint's first packet finds the pair.
//!
//! The kernel sets no bit for the connections of a service flow. So clearing a pair's bit revokes
//! its [dependent flows](super::dependents), as inserting or removing the pair does.

use std::hash::{BuildHasher, RandomState};
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::SeqCst;

use super::dependents::{Dependency, Dependents};
use crate::packet::address::Address;

/// A bounded set that workers read without a lock. It equals only itself.
#[derive(derive_more::Debug)]
#[debug("ResolvedAddresses")]
pub struct ResolvedAddresses {
    buckets: Box<[[AtomicU64; WAYS]]>,
    hasher: RandomState,
    dependents: Dependents,
}

impl ResolvedAddresses {
    /// Adds a pair. Returns false if there is no room.
    pub fn insert(&self, domain: u64, address: Address) -> bool {
        let key = self.key(domain, address);
        if self.find(key).is_some() {
            return true;
        }
        // Taking the ways in order fills both buckets evenly.
        let Some(slot) = self.slots(key).find(|slot| slot.load(SeqCst) == 0) else { return false };
        slot.store(key, SeqCst);
        self.dependents.revoke(address);
        true
    }

    /// Removes a pair, if the set has it.
    pub fn remove(&self, domain: u64, address: Address) {
        if let Some(slot) = self.find(self.key(domain, address)) {
            slot.store(0, SeqCst);
            self.dependents.revoke(address);
        }
    }

    /// Whether a new flow has used a pair since the last call.
    pub fn take_used(&self, domain: u64, address: Address) -> bool {
        let slot = self.find(self.key(domain, address));
        let is_used = slot.is_some_and(|slot| slot.fetch_and(!USED, SeqCst) & USED != 0);
        if is_used {
            self.dependents.revoke(address);
        }
        is_used
    }

    /// Marks a pair as used. Returns whether the set has it.
    pub fn mark_used(&self, domain: u64, address: Address) -> bool {
        let key = self.key(domain, address);
        let Some(slot) = self.find(key) else { return false };
        // This fails if the pair is marked already, or has just been removed.
        _ = slot.compare_exchange(key, key | USED, SeqCst, SeqCst);
        true
    }

    /// Call this before deriving a service flow's verdict from the pairs with `address`.
    pub(crate) fn dependency(&self, address: Address) -> Dependency {
        self.dependents.dependency(address)
    }

    fn key(&self, domain: u64, address: Address) -> u64 {
        (self.hasher.hash_one((domain, address)) & !USED).max(USED + 1)
    }

    fn find(&self, key: u64) -> Option<&AtomicU64> {
        self.slots(key).find(|slot| slot.load(SeqCst) & !USED == key)
    }

    fn slots(&self, key: u64) -> impl Iterator<Item = &AtomicU64> {
        let first = &self.buckets[(key >> 32) as usize % BUCKETS];
        let second = &self.buckets[(key >> 48) as usize % BUCKETS];
        first.iter().zip(second).flat_map(<[_; 2]>::from)
    }
}

impl Default for ResolvedAddresses {
    fn default() -> Self {
        Self {
            buckets: (0..BUCKETS).map(|_| Default::default()).collect(),
            hasher: RandomState::new(),
            dependents: Dependents::default(),
        }
    }
}

impl PartialEq for ResolvedAddresses {
    fn eq(&self, other: &Self) -> bool {
        std::ptr::eq(self, other)
    }
}

impl Eq for ResolvedAddresses {}

const BUCKETS: usize = 1024;
const WAYS: usize = 8;
const USED: u64 = 1;
