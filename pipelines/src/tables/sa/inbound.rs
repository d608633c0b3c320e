//! Inbound security associations (SAs), and their table by SPI.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::AtomicU16;
use std::sync::atomic::Ordering::Relaxed;

use dataplane::aead::{Cipher, Key};
use dataplane::counters::Counter;
use dataplane::drops::Reason;
use dataplane::ids::{PortId, Spi, WorkerId};

use super::window::{self, Window};
use crate::drops;
use crate::tables::exact;
use crate::tables::pages::Pages;

/// The receiver's end of a security association.
///
/// Many devices spread ESP packets over their queues by addresses only, others by SPI: the
/// association is owned by the worker that authenticates its first packet, and others hand theirs
/// to that one. Whoever opens a packet is its owner from before: until one was authentic, for the
/// time that it takes.
pub struct Inbound {
    /// By what it is found.
    pub spi: Spi,
    /// Whose packets these are: the peer's tunnel port. It has to go with the peer, whose port
    /// number may become another's.
    pub peer: PortId,
    /// Whether sequence numbers have 64 bits, of which 32 are sent (RFC 4303, 2.2.1).
    pub extended: bool,
    key: Key,
    window: Window,
    /// The owner's number plus one; [`NO_OWNER`].
    owner: AtomicU16,
    packets: Counter,
    bytes: Counter,
}

const NO_OWNER: u16 = 0;

impl Inbound {
    /// An association of which no packet has come, with extended sequence numbers and a window of
    /// the usual size.
    pub fn new(spi: Spi, key: Key, peer: PortId) -> Self {
        let (packets, bytes) = Default::default();
        let (window, owner) = (Window::new(window::DEFAULT_SIZE), AtomicU16::new(NO_OWNER));
        Self { spi, peer, extended: true, key, window, owner, packets, bytes }
    }

    /// The same with sequence numbers of 32 bits, for peers that know no others.
    pub fn short(self) -> Self {
        Self { extended: false, ..self }
    }

    /// The same with another window: see [`Window::new`].
    pub fn with_window(self, size: u32) -> Self {
        Self { window: Window::new(size), ..self }
    }

    /// What protects its packets.
    pub fn cipher(&self) -> Cipher {
        self.key.cipher()
    }

    /// Packets that were authentic and new.
    pub fn packets(&self) -> u64 {
        self.packets.read()
    }

    /// Bytes that were decrypted of them.
    pub fn bytes(&self) -> u64 {
        self.bytes.read()
    }

    /// The highest sequence number so far, zero for none.
    pub fn top(&self) -> u64 {
        self.window.top()
    }

    /// What has come, for another one that goes on with its key: the owner, packets, bytes, and the window.
    pub fn progress(&self) -> Vec<u64> {
        let counts = [self.owner.load(Relaxed).into(), self.packets(), self.bytes()];
        counts.into_iter().chain(self.window.words()).collect()
    }

    /// Goes on where another one has ended, whose [progress](Self::progress) this is. No worker may be opening.
    pub fn take_over(&self, progress: &[u64]) {
        if let [owner, packets, bytes, window @ ..] = progress {
            self.owner.store(u16::try_from(*owner).unwrap_or(NO_OWNER), Relaxed);
            self.packets.set(*packets);
            self.bytes.set(*bytes);
            self.window.take_over(window);
        }
    }

    #[inline(always)]
    pub(crate) fn key(&self) -> &Key {
        &self.key
    }

    /// The sequence number of a packet whose header has this one, if it may still come.
    ///
    /// # Errors
    ///
    /// As [`Window::check`].
    #[inline(always)]
    pub(crate) fn number(&self, low: u32) -> Result<u64, Reason> {
        let number = if self.extended { self.window.extend(low) } else { low.into() };
        self.window.check(number)?;
        Ok(number)
    }

    /// Why a packet that was taken for this number is not authentic. Of an old one the upper half is
    /// taken for the next (RFC 4303, A2.2), so it seems to be far ahead: farther than packets get lost.
    #[cold]
    pub(crate) fn suspicion(&self, number: u64) -> Reason {
        let ahead = number.saturating_sub(self.window.top());
        if self.extended && ahead > 1 << 31 { drops::TOO_OLD } else { drops::BAD_ICV }
    }

    /// Notes an authentic packet.
    ///
    /// # Errors
    ///
    /// As [`Window::advance`].
    #[inline(always)]
    pub(crate) fn accept(&self, number: u64, bytes: usize) -> Result<(), Reason> {
        self.window.advance(number)?;
        self.packets.add(1);
        self.bytes.add(bytes as u64);
        Ok(())
    }

    /// Makes `worker` the owner if there is none.
    ///
    /// # Errors
    ///
    /// Who else is.
    #[inline(always)]
    pub(crate) fn claim(&self, worker: WorkerId) -> Result<(), WorkerId> {
        let (own, owner) = (u16::from(worker.0) + 1, self.owner.load(Relaxed));
        if owner == own { Ok(()) } else { self.claim_first(own) }
    }

    #[cold]
    #[inline(never)]
    fn claim_first(&self, own: u16) -> Result<(), WorkerId> {
        // Nothing is published by it: only an owner that stays has written to the window.
        match self.owner.compare_exchange(NO_OWNER, own, Relaxed, Relaxed) {
            Ok(_) => Ok(()),
            Err(owner) => Err(WorkerId(u8::try_from(owner - 1).unwrap_or(u8::MAX))),
        }
    }

    /// What the owner opened was not authentic: it remains the owner only if an earlier packet was.
    #[cold]
    pub(crate) fn disappoint(&self) {
        if self.window.top() == 0 {
            self.owner.store(NO_OWNER, Relaxed);
        }
    }
}

impl fmt::Debug for Inbound {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { spi, peer, extended, key, .. } = self;
        let mut shown = f.debug_struct("Inbound");
        shown.field("spi", spi).field("peer", peer).field("key", key);
        shown.field("extended", extended).finish_non_exhaustive()
    }
}

/// The associations by which packets come in, by SPI. A copy shares what is not changed.
#[derive(Debug, Clone)]
pub struct Table {
    rows: Rows,
    /// The first so many rows are taken.
    associations: Pages<Option<Arc<Inbound>>>,
}

/// The row of each SPI; `None` is nobody's.
type Rows = exact::Map<Option<Spi>, Row, 5>;

const _: () = assert!(Rows::BUCKET == 64);

#[derive(Debug, Clone, Copy)]
struct Row(u32);

impl exact::Value for Row {
    const VACANT: Self = Self(0);
}

impl exact::Key for Option<Spi> {
    const VACANT: Self = None;

    #[inline(always)]
    fn mix(self, seed: u64) -> u64 {
        self.map_or(0, |spi| u64::from(spi.to_u32())).wrapping_mul(seed)
    }
}

impl Table {
    /// No association. The seed is to be random: see [`Map::new`](exact::Map::new).
    pub fn new(seed: u64) -> Self {
        Self { rows: Rows::new(seed), associations: Pages::default() }
    }

    /// Whether there are none.
    #[inline(always)]
    pub fn is_empty(&self) -> bool {
        self.rows.is_empty()
    }

    /// The association of an SPI.
    #[inline(always)]
    pub fn find(&self, spi: Spi) -> Option<&Arc<Inbound>> {
        let Row(row) = self.rows.find(Some(spi))?;
        self.associations.row(row as usize)?.as_ref()
    }

    /// Adds an association, in place of the one that has its SPI.
    pub fn insert(&mut self, association: Arc<Inbound>) {
        let spi = Some(association.spi);
        let Row(row) = self.rows.find(spi).unwrap_or_else(|| {
            let next = Row(u32::try_from(self.rows.len()).unwrap_or(u32::MAX));
            self.rows.insert(spi, next);
            next
        });
        *self.associations.row_mut(row as usize) = Some(association);
    }

    /// Takes an association out; the last one comes into its row.
    pub fn remove(&mut self, spi: Spi) -> Option<Arc<Inbound>> {
        let Row(row) = self.rows.remove(Some(spi))?;
        let last = self.associations.row_mut(self.rows.len()).take();
        if last.as_ref().is_some_and(|last| last.spi == spi) {
            return last;
        }
        if let Some(last) = &last {
            self.rows.insert(Some(last.spi), Row(row));
        }
        std::mem::replace(self.associations.row_mut(row as usize), last)
    }

    /// All of them, in no order.
    pub fn iter(&self) -> impl Iterator<Item = &Arc<Inbound>> {
        self.associations.iter().flatten()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;

    use dataplane::aead::Cipher;
    use proptest::prelude::*;

    use super::*;

    fn inbound(spi: u32, peer: u16) -> Arc<Inbound> {
        let key = Key::new(Cipher::Aes128Gcm, &[7; 16], [0; 4]).unwrap();
        Arc::new(Inbound::new(Spi::new(spi).unwrap(), key, PortId(peer)))
    }

    proptest! {
        #[test]
        fn a_table_agrees_with_a_map(
            steps in prop::collection::vec((256u32..400, any::<bool>(), 0u16..9), 0..500)
        ) {
            let mut table = Table::new(0x1234_5678_9abc_def1);
            let mut model = HashMap::new();
            for (spi, insert, peer) in steps {
                if insert {
                    table.insert(inbound(spi, peer));
                    model.insert(spi, peer);
                } else {
                    let removed = table.remove(Spi::new(spi).unwrap());
                    prop_assert_eq!(removed.map(|old| old.peer.0), model.remove(&spi));
                }
            }
            prop_assert_eq!(table.iter().count(), model.len());
            prop_assert_eq!(table.is_empty(), model.is_empty());
            for spi in 256..400 {
                let found = table.find(Spi::new(spi).unwrap());
                prop_assert_eq!(found.map(|found| found.peer.0), model.get(&spi).copied());
                prop_assert!(found.is_none_or(|found| found.spi.to_u32() == spi));
            }
        }
    }

    #[test]
    fn another_one_goes_on_with_its_owner_and_its_window() {
        let (old, new) = (inbound(257, 3), inbound(257, 3));
        assert_eq!(old.claim(WorkerId(1)), Ok(()));
        old.accept(67, 257).unwrap();
        new.take_over(&old.progress());
        assert_eq!(new.claim(WorkerId(0)), Err(WorkerId(1)));
        assert_eq!((new.packets(), new.bytes(), new.top()), (1, 257, 67));
        assert_eq!(new.number(67), Err(drops::REPLAYED));
        assert_eq!(new.number(66), Ok(66));
    }

    #[test]
    fn the_first_authentic_packet_decides_who_owns_an_association() {
        let association = inbound(257, 3);
        let [first, second] = [WorkerId(0), WorkerId(1)];
        // A forger's packet on another queue keeps it for as long as it takes to see through it.
        assert_eq!(association.claim(second), Ok(()));
        assert_eq!(association.claim(first), Err(second));
        association.disappoint();
        assert_eq!(association.claim(first), Ok(()));
        association.accept(1, 67).unwrap();
        association.disappoint();
        assert_eq!(association.claim(second), Err(first));
        assert_eq!(association.claim(first), Ok(()));
    }
}
