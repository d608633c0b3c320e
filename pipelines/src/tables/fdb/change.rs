//! The slow path of MAC learning: refreshes, moves or inserts an FDB entry.

use dataplane::ids::PortId;
use dataplane::shm::Line;
use dataplane::sync::Ordering;

use super::bucket::{self, Slot, Value};
use super::moves::{self, MoveDecision};
use super::{Key, Learned, Table};
use crate::tables::locks::Locks;

impl Table {
    #[cold]
    pub(super) fn learn_slow(
        &self,
        found: Option<Slot<'_>>,
        key: Key,
        seen_value: Value,
        limit: u32,
    ) -> Learned {
        // Load the value only once: another thread could delete the entry between two loads.
        let slot_value = found.map(|slot| (slot, slot.value()));
        match slot_value {
            Some((slot, value)) if value.is_alive() => {
                self.refresh_or_move(slot, key, value, seen_value, limit)
            }
            _ if self.port_len(seen_value.port()) >= limit => Learned::Refused,
            _ => self.insert(key, seen_value, limit),
        }
    }

    /// Refreshes or moves a live entry, unless another thread changes it first.
    fn refresh_or_move(
        &self,
        slot: Slot<'_>,
        key: Key,
        old_value: Value,
        seen_value: Value,
        limit: u32,
    ) -> Learned {
        if old_value.entry() == seen_value.entry()
            && old_value.last_seen().age(seen_value.last_seen()) == 0
        {
            return Learned::Known;
        }
        if old_value.port() == seen_value.port() {
            return if slot.compare_swap(old_value, seen_value) {
                Learned::Refreshed
            } else {
                Learned::Busy
            };
        }
        let hash = self.view().hash(key);
        let now = seen_value.last_seen();
        if old_value.last_seen().age(now) >= moves::WINDOW {
            self.moves.forget(key, hash);
        }
        match self.moves.check_move(key, hash, now) {
            MoveDecision::Allowed => {
                let learned = self.move_entry(slot, old_value, seen_value, limit);
                if let (Learned::Moved { .. }, Some(from)) = (learned, old_value.entry())
                    && let Some(original) = self.moves.record_move(key, hash, from, now)
                {
                    self.move_back(slot, Value::new(original, now), limit);
                }
                learned
            }
            MoveDecision::Held { until } => Learned::Damped { at: old_value.port(), until },
            MoveDecision::StartsHold { original, until } => {
                self.move_back(slot, Value::new(original, now), limit);
                match slot.value() {
                    value if value.entry() == seen_value.entry() => {
                        Learned::Moved { from: old_value.port() }
                    }
                    value => Learned::Damped { at: value.port(), until },
                }
            }
        }
    }

    /// Moves a damped address back to its original port, if that port is below its limit.
    fn move_back(&self, slot: Slot<'_>, original: Value, limit: u32) {
        for _ in 0..moves::MAX_RETRIES {
            let value = slot.value();
            let is_restored = value.entry() == original.entry() || !value.is_alive();
            if is_restored || self.move_entry(slot, value, original, limit) != Learned::Busy {
                return;
            }
        }
    }

    fn move_entry(&self, slot: Slot<'_>, old_value: Value, next: Value, limit: u32) -> Learned {
        let from = old_value.port();
        let to = next.port();
        if !self.try_increment_count(to, limit) {
            return Learned::Refused;
        }
        if !slot.compare_swap(old_value, next) {
            self.decrement_count(to);
            return Learned::Busy;
        }
        self.decrement_count(from);
        self.generation.fetch_add(1, Ordering::Release);
        Learned::Moved { from }
    }

    /// Inserts an entry, or reuses a deleted one with the same key. Locks both of the key's
    /// buckets, to exclude concurrent inserts of that key and the ageing sweep.
    fn insert(&self, key: Key, seen_value: Value, limit: u32) -> Learned {
        let hash = self.view().hash(key);
        let first = self.view().primary_index(hash);
        let second = self.view().secondary_index(hash);
        let Some(_locked) = Locks(&self.locks).try_both(first, second) else {
            return Learned::Busy;
        };
        let primary = &self.lines[first];
        let secondary = &self.lines[second];

        let key_slot = bucket::find(primary, key).or_else(|| bucket::find(secondary, key));
        if let Some(slot) = key_slot {
            let value = slot.value();
            return if value.is_alive() {
                self.refresh_or_move(slot, key, value, seen_value, limit)
            } else {
                self.fill_slot(slot, key, seen_value, limit)
            };
        }
        let free_slot = |index: usize| Some((index, bucket::free_slot(&self.lines[index])?));
        match free_slot(first).or_else(|| free_slot(second)) {
            Some((index, slot)) => {
                self.usage().mark(index);
                self.fill_slot(slot, key, seen_value, limit)
            }
            None => self.evict(primary, secondary, seen_value.port()),
        }
    }

    fn fill_slot(&self, slot: Slot<'_>, key: Key, seen_value: Value, limit: u32) -> Learned {
        if !self.try_increment_count(seen_value.port(), limit) {
            return Learned::Refused;
        }
        slot.fill(key, seen_value);
        Learned::New
    }

    /// Evicts an entry of the port with the most entries, if it has at least two more than `port`;
    /// a margin of one would let two ports evict each other forever. Nothing is evicted while a
    /// deleted slot in these two buckets awaits reuse.
    fn evict(&self, primary: &Line, secondary: &Line, port: PortId) -> Learned {
        let slots = || bucket::slots(primary).chain(bucket::slots(secondary));
        let candidates = slots().map(|slot| (slot, slot.value()));
        let victim = candidates.max_by_key(|(_, value)| match value.is_alive() {
            true => self.port_len(value.port()),
            false => u32::MAX,
        });
        match victim {
            Some((slot, value))
                if value.is_alive() && self.port_len(value.port()) > self.port_len(port) + 1 =>
            {
                if self.mark_deleted(slot, value) {
                    Learned::Evicted { from: value.port() }
                } else {
                    Learned::Busy
                }
            }
            _ => Learned::Full,
        }
    }

    /// Marks the entry in `slot` as deleted, unless its value is no longer `value`.
    pub(super) fn mark_deleted(&self, slot: Slot<'_>, value: Value) -> bool {
        let is_deleted = slot.compare_swap(value, Value::DELETED);
        if is_deleted {
            self.decrement_count(value.port());
            self.generation.fetch_add(1, Ordering::Release);
        }
        is_deleted
    }

    /// Increments the entry count of `port`, unless it is at its limit.
    fn try_increment_count(&self, port: PortId, limit: u32) -> bool {
        let Some(count) = self.counts.for_port(port) else { return false };
        let is_allowed = count.fetch_add(1, Ordering::Relaxed) < u64::from(limit);
        if !is_allowed {
            count.fetch_sub(1, Ordering::Relaxed);
        }
        is_allowed
    }

    fn decrement_count(&self, port: PortId) {
        if let Some(count) = self.counts.for_port(port) {
            count.fetch_sub(1, Ordering::Relaxed);
        }
    }
}
