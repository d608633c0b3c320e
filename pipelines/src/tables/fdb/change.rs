//! The slow path of MAC learning: refreshes, moves or inserts an FDB entry.

use dataplane::ids::PortId;
use dataplane::shm::Line;
use dataplane::sync::Ordering;

use super::bucket::{self, Slot, Value};
use super::moves::{self, MoveDecision};
use super::{Key, Learned, Table};

/// The rare cases of [`Table::learn`].
impl Table {
    #[cold]
    pub(super) fn change(
        &self,
        found: Option<Slot<'_>>,
        key: Key,
        heard: Value,
        limit: u32,
    ) -> Learned {
        // One load: between two, the value may die.
        let known = found.map(|slot| (slot, slot.value()));
        match known {
            Some((slot, value)) if value.is_alive() => self.renew(slot, key, value, heard, limit),
            _ if self.port_len(heard.port()) >= limit => Learned::Refused,
            _ => self.insert(key, heard, limit),
        }
    }

    /// Replaces a value that is alive, unless somebody else replaces it first.
    fn renew(&self, slot: Slot<'_>, key: Key, known: Value, heard: Value, limit: u32) -> Learned {
        if known.entry() == heard.entry() && known.seen().age(heard.seen()) == 0 {
            return Learned::Known;
        }
        if known.port() == heard.port() {
            return if slot.replace(known, heard) { Learned::Refreshed } else { Learned::Busy };
        }
        let (hash, now) = (self.view().hash(key), heard.seen());
        match self.moves.judge(key, hash, now) {
            MoveDecision::Free => {
                let learned = self.shift(slot, known, heard, limit);
                if let (Learned::Moved { .. }, Some(from)) = (learned, known.entry())
                    && let Some(home) = self.moves.count(key, hash, from, now)
                {
                    self.take_back(slot, Value::new(home, now), limit);
                }
                learned
            }
            MoveDecision::Held { until } => Learned::Damped { at: known.port(), until },
            MoveDecision::Caught { home, until } => {
                self.take_back(slot, Value::new(home, now), limit);
                match slot.value() {
                    value if value.entry() == heard.entry() => {
                        Learned::Moved { from: known.port() }
                    }
                    value => Learned::Damped { at: value.port(), until },
                }
            }
        }
    }

    /// Has a held address be where it was before it moved, if there is room for it.
    fn take_back(&self, slot: Slot<'_>, home: Value, limit: u32) {
        for _ in 0..moves::WORKERS {
            let value = slot.value();
            let is_back = value.entry() == home.entry() || !value.is_alive();
            if is_back || self.shift(slot, value, home, limit) != Learned::Busy {
                return;
            }
        }
    }

    /// Replaces a value by one of another port.
    fn shift(&self, slot: Slot<'_>, known: Value, next: Value, limit: u32) -> Learned {
        let (from, to) = (known.port(), next.port());
        if !self.count_in(to, limit) {
            return Learned::Refused;
        }
        if !slot.replace(known, next) {
            self.count_out(to);
            return Learned::Busy;
        }
        self.count_out(from);
        Learned::Moved { from }
    }

    /// Makes an entry, or revives a dead one, under the locks of both buckets: whoever inserts
    /// the same key needs the same locks, and so does who retires it.
    fn insert(&self, key: Key, heard: Value, limit: u32) -> Learned {
        let hash = self.view().hash(key);
        let (first, second) = (self.view().primary_index(hash), self.view().secondary_index(hash));
        let Some(_locked) = self.locks.try_both(first, second) else { return Learned::Busy };
        let (primary, secondary) = (&self.lines[first], &self.lines[second]);

        let known = bucket::find(primary, key).or_else(|| bucket::find(secondary, key));
        if let Some(slot) = known {
            let value = slot.value();
            return if value.is_alive() {
                self.renew(slot, key, value, heard, limit)
            } else {
                self.fill(slot, key, heard, limit)
            };
        }
        match bucket::free(primary).or_else(|| bucket::free(secondary)) {
            Some(slot) => self.fill(slot, key, heard, limit),
            None => self.evict(primary, secondary, heard.port()),
        }
    }

    fn fill(&self, slot: Slot<'_>, key: Key, heard: Value, limit: u32) -> Learned {
        if !self.count_in(heard.port(), limit) {
            return Learned::Refused;
        }
        slot.fill(key, heard);
        Learned::New
    }

    /// Marks an entry of the port with most entries dead, if that has at least two more than
    /// `port`: with only one more, two ports would take turns. One dead slot at a time is enough.
    fn evict(&self, primary: &Line, secondary: &Line, port: PortId) -> Learned {
        let slots = || bucket::slots(primary).chain(bucket::slots(secondary));
        let candidates = slots().map(|slot| (slot, slot.value()));
        let fullest = candidates.max_by_key(|(_, value)| match value.is_alive() {
            true => self.port_len(value.port()),
            false => u32::MAX,
        });
        match fullest {
            Some((slot, value))
                if value.is_alive() && self.port_len(value.port()) > self.port_len(port) + 1 =>
            {
                if self.kill(slot, value) {
                    Learned::Evicted { from: value.port() }
                } else {
                    Learned::Busy
                }
            }
            _ => Learned::Full,
        }
    }

    /// Marks `slot` dead, unless its value is no longer `value`.
    pub(super) fn kill(&self, slot: Slot<'_>, value: Value) -> bool {
        let killed = slot.replace(value, Value::DEAD);
        if killed {
            self.count_out(value.port());
        }
        killed
    }

    /// Counts one more entry of `port`, if it may have one.
    fn count_in(&self, port: PortId, limit: u32) -> bool {
        let Some(count) = self.counts.of(port) else { return false };
        let allowed = count.fetch_add(1, Ordering::Relaxed) < u64::from(limit);
        if !allowed {
            count.fetch_sub(1, Ordering::Relaxed);
        }
        allowed
    }

    fn count_out(&self, port: PortId) {
        if let Some(count) = self.counts.of(port) {
            count.fetch_sub(1, Ordering::Relaxed);
        }
    }
}
