//! Inbound security associations (SAs), and their table by SPI.

use std::net::{Ipv6Addr, SocketAddr};
use std::sync::atomic::AtomicU16;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, OnceLock};

use dataplane::aead::{Cipher, Key};
use dataplane::counters::Counter;
use dataplane::drops::Reason;
use dataplane::ids::{PortId, Spi, WorkerId};
use dataplane::time::Nanos;

use super::SequenceMirror;
use super::source::LastSource;
use super::window::{self, Window};
use crate::drops;
use crate::tables::exact;
use crate::tables::pages::Pages;

/// The receiver's end of a security association.
///
/// Some devices spread ESP packets over their queues by address only, others by SPI. So the worker
/// that authenticates an SA's first packet owns it, and other workers hand its packets over. A
/// worker claims the SA before it decrypts, and releases it again if no packet has been authentic
/// yet.
#[derive(derive_more::Debug)]
#[debug("Inbound({spi:?} from {peer:?}, {key:?}, extended: {extended})")]
pub struct Inbound {
    /// The security parameter index.
    pub spi: Spi,
    /// The sending peer's tunnel port. The SA must be removed with the peer, since port numbers are
    /// reused.
    pub peer: PortId,
    /// Whether sequence numbers have 64 bits, of which 32 are sent (RFC 4303, 2.2.1).
    pub extended: bool,
    key: Key,
    window: Window,
    /// The owning worker's number plus one, or [`NO_OWNER`].
    owner_worker: AtomicU16,
    packets: Counter,
    bytes: Counter,
    source: LastSource,
    mirror: OnceLock<SequenceMirror>,
    /// How many packets in a row had a used or old sequence number.
    rejected_run: Counter,
    /// The value of `packets` during that run.
    rejected_at: Counter,
}

const NO_OWNER: u16 = 0;
/// A shorter run of rejected packets may be duplicates that the network has made.
const MIN_REJECTED_RUN: u64 = 3;

impl Inbound {
    /// Creates an unused SA with extended sequence numbers and the default anti-replay window.
    pub fn new(spi: Spi, key: Key, peer: PortId) -> Self {
        let (packets, bytes, source, mirror, rejected_run, rejected_at) = Default::default();
        let window = Window::new(window::DEFAULT_SIZE);
        let owner_worker = AtomicU16::new(NO_OWNER);
        Self {
            spi,
            peer,
            extended: true,
            key,
            window,
            owner_worker,
            packets,
            bytes,
            source,
            mirror,
            rejected_run,
            rejected_at,
        }
    }

    /// Switches to 32-bit sequence numbers, for peers without ESN.
    pub fn short(self) -> Self {
        Self { extended: false, ..self }
    }

    /// Sets the size of the anti-replay window: see [`Window::new`].
    pub fn with_window(self, size: u32) -> Self {
        Self { window: Window::new(size), ..self }
    }

    /// The SA's cipher.
    pub fn cipher(&self) -> Cipher {
        self.key.cipher()
    }

    /// The number of packets that passed the ICV and replay checks.
    pub fn packets(&self) -> u64 {
        self.packets.read()
    }

    /// The number of decrypted bytes in those packets.
    pub fn bytes(&self) -> u64 {
        self.bytes.read()
    }

    /// The highest sequence number so far, zero for none.
    pub fn top(&self) -> u64 {
        self.window.top()
    }

    /// Makes the SA record its [last source](Self::last_source), for a peer behind NAT.
    pub fn track_source(&self) {
        self.source.is_enabled.store(true, Relaxed);
    }

    /// When the authentic packet with the highest sequence number arrived, and from where. Replayed
    /// and late packets do not count (RFC 7296, 2.23), nor does ESP without UDP.
    pub fn last_source(&self) -> Option<(Nanos, SocketAddr)> {
        self.source.read()
    }

    /// Exports the owner, the counters and the window, for the SA with the same key that takes over
    /// in a hot restart.
    pub fn progress(&self) -> Vec<u64> {
        let counts = [self.owner_worker.load(Relaxed).into(), self.packets(), self.bytes()];
        counts.into_iter().chain(self.window.export_state()).collect()
    }

    /// Imports another SA's [progress](Self::progress). No worker may be decrypting.
    pub fn take_over(&self, progress: &[u64]) {
        if let [owner, packets, bytes, window @ ..] = progress {
            self.owner_worker.store(u16::try_from(*owner).unwrap_or(NO_OWNER), Relaxed);
            self.packets.set(*packets);
            self.bytes.set(*bytes);
            self.window.import_state(window);
            self.update_mirror();
        }
    }

    /// Counts all sequence numbers up to `highest` as received. No worker may be decrypting.
    pub fn reject_up_to(&self, highest: u64) {
        self.window.import_state(&[highest]);
    }

    /// Where the SA copies its highest sequence number to, if anywhere.
    pub fn mirror(&self) -> Option<&SequenceMirror> {
        self.mirror.get()
    }

    /// Rejects all sequence numbers up to the mirror's, and keeps the mirror current. No worker may
    /// be decrypting.
    pub fn continue_from(&self, mirror: SequenceMirror) {
        self.reject_up_to(self.mirror.get_or_init(|| mirror).read());
    }

    /// Whether the last few packets all had used or old sequence numbers. Either the sender's
    /// counter was set back, or they were replayed.
    pub fn rejects_sequence_numbers(&self) -> bool {
        self.rejected_at.read() == self.packets() && self.rejected_run.read() >= MIN_REJECTED_RUN
    }

    #[inline(always)]
    pub(crate) fn key(&self) -> &Key {
        &self.key
    }

    #[inline(always)]
    pub(crate) fn tracks_source(&self) -> bool {
        self.source.is_enabled.load(Relaxed)
    }

    /// Records the source of a packet that was just [accepted](Self::accept), if it has advanced
    /// the window. `low` is the sequence number in its header.
    pub(crate) fn record_source(&self, low: u32, address: Ipv6Addr, port: u16, now: Nanos) {
        if self.top() & u64::from(u32::MAX) == u64::from(low) {
            self.source.record(address, port, now);
        }
    }

    /// The full sequence number for the low 32 bits in a header, if it passes the replay check.
    #[inline(always)]
    pub(crate) fn check_sequence(&self, low: u32) -> Result<u64, Reason> {
        let sequence = if self.extended { self.window.extend(low) } else { low.into() };
        self.window.check(sequence)?;
        Ok(sequence)
    }

    /// The drop reason for a packet that failed the ICV check. With ESN, a very old packet also
    /// fails it, because its high sequence bits are inferred wrongly (RFC 4303, A2.2). An
    /// implausibly large jump identifies that case.
    #[cold]
    pub(crate) fn icv_failure_reason(&self, number: u64) -> Reason {
        let seq_jump = number.saturating_sub(self.window.top());
        if self.extended && seq_jump > 1 << 31 { drops::TOO_OLD } else { drops::BAD_ICV }
    }

    /// Records an authenticated packet in the window and the counters.
    #[inline(always)]
    pub(crate) fn accept(&self, number: u64, bytes: usize) -> Result<(), Reason> {
        self.window.advance(number)?;
        self.packets.add(1);
        self.bytes.add(bytes as u64);
        self.update_mirror();
        Ok(())
    }

    #[inline(always)]
    fn update_mirror(&self) {
        if let Some(mirror) = self.mirror() {
            mirror.write(self.top());
        }
    }

    /// Records that the owner has dropped a packet.
    #[cold]
    pub(crate) fn reject(&self, reason: Reason) {
        if reason == drops::REPLAYED || reason == drops::TOO_OLD {
            let is_same_run = self.rejected_at.read() == self.packets();
            self.rejected_run.set(if is_same_run { self.rejected_run.read() + 1 } else { 1 });
            self.rejected_at.set(self.packets());
        }
        self.release_if_unauthenticated();
    }

    /// Makes `worker` the owner if there is none. Fails with the other worker that owns the SA.
    #[inline(always)]
    pub(crate) fn claim_owner(&self, worker: WorkerId) -> Result<(), WorkerId> {
        let claimant = u16::from(worker.0) + 1;
        let owner = self.owner_worker.load(Relaxed);
        if owner == claimant { Ok(()) } else { self.claim_unowned(claimant) }
    }

    #[cold]
    #[inline(never)]
    fn claim_unowned(&self, claimant: u16) -> Result<(), WorkerId> {
        // Relaxed ordering is enough: the replay window is written only by a worker that then owns
        // the SA permanently.
        match self.owner_worker.compare_exchange(NO_OWNER, claimant, Relaxed, Relaxed) {
            Ok(_) => Ok(()),
            Err(owner) => Err(WorkerId(u8::try_from(owner - 1).unwrap_or(u8::MAX))),
        }
    }

    /// Releases the worker's ownership of the SA after a failed ICV check, unless an earlier packet
    /// was authentic.
    fn release_if_unauthenticated(&self) {
        if self.packets() == 0 {
            self.owner_worker.store(NO_OWNER, Relaxed);
        }
    }
}

/// The inbound SAs, by SPI. Clones share unchanged pages.
#[derive(Debug, Clone)]
pub struct Table {
    index_by_spi: Rows,
    /// Densely packed: the first `rows.len()` entries are in use.
    sas: Pages<Option<Arc<Inbound>>>,
}

/// The row of each SPI. `None` marks a free slot.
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
    /// Creates an empty table. The seed must be random: see [`Map::new`](exact::Map::new).
    pub fn new(seed: u64) -> Self {
        Self { index_by_spi: Rows::new(seed), sas: Pages::default() }
    }

    /// Whether the table has no SAs.
    #[inline(always)]
    pub fn is_empty(&self) -> bool {
        self.index_by_spi.is_empty()
    }

    /// The association of an SPI.
    #[inline(always)]
    pub fn find(&self, spi: Spi) -> Option<&Arc<Inbound>> {
        let Row(row) = self.index_by_spi.find(Some(spi))?;
        self.sas.row(row as usize)?.as_ref()
    }

    /// Inserts an SA, replacing one with the same SPI.
    pub fn insert(&mut self, sa: Arc<Inbound>) {
        let spi = Some(sa.spi);
        let Row(row) = self.index_by_spi.find(spi).unwrap_or_else(|| {
            let new_row = Row(u32::try_from(self.index_by_spi.len()).unwrap_or(u32::MAX));
            self.index_by_spi.insert(spi, new_row);
            new_row
        });
        *self.sas.row_mut(row as usize) = Some(sa);
    }

    /// Removes an SA, and moves the last one into its row.
    pub fn remove(&mut self, spi: Spi) -> Option<Arc<Inbound>> {
        let Row(row) = self.index_by_spi.remove(Some(spi))?;
        let last_sa = self.sas.row_mut(self.index_by_spi.len()).take();
        if last_sa.as_ref().is_some_and(|last| last.spi == spi) {
            return last_sa;
        }
        if let Some(last) = &last_sa {
            self.index_by_spi.insert(Some(last.spi), Row(row));
        }
        std::mem::replace(self.sas.row_mut(row as usize), last_sa)
    }

    /// All SAs, in no order.
    pub fn iter(&self) -> impl Iterator<Item = &Arc<Inbound>> {
        self.sas.iter().flatten()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;

    use proptest::prelude::*;

    use super::*;

    fn inbound(spi: u32, peer: u16) -> Arc<Inbound> {
        let key = Key::new(Cipher::Aes128Gcm, &[7; 16], [0; 4]).unwrap();
        Arc::new(Inbound::new(Spi::new(spi).unwrap(), key, PortId(peer)))
    }

    proptest! {
        #[test]
        fn sa_table_agrees_with_a_hash_map(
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
                let sa = table.find(Spi::new(spi).unwrap());
                prop_assert_eq!(sa.map(|sa| sa.peer.0), model.get(&spi).copied());
                prop_assert!(sa.is_none_or(|sa| sa.spi.to_u32() == spi));
            }
        }
    }

    #[test]
    fn imported_sa_keeps_its_worker_and_replay_window() {
        let (old, new) = (inbound(257, 3), inbound(257, 3));
        assert_eq!(old.claim_owner(WorkerId(1)), Ok(()));
        old.accept(67, 257).unwrap();
        new.take_over(&old.progress());
        assert_eq!(new.claim_owner(WorkerId(0)), Err(WorkerId(1)));
        assert_eq!((new.packets(), new.bytes(), new.top()), (1, 257, 67));
        assert_eq!(new.check_sequence(67), Err(drops::REPLAYED));
        assert_eq!(new.check_sequence(66), Ok(66));
    }

    #[test]
    fn sa_rejects_what_another_with_its_mirror_has_accepted() {
        let (mirror, old, new) = (SequenceMirror::default(), inbound(257, 3), inbound(257, 3));
        old.continue_from(mirror.clone());
        [67, 5].into_iter().for_each(|number| old.accept(number, 0).unwrap());
        new.continue_from(mirror);
        let results = [5, 67, 68].map(|low| new.check_sequence(low));
        assert_eq!(results, [Err(drops::REPLAYED), Err(drops::REPLAYED), Ok(68)]);
    }

    #[test]
    fn only_an_unbroken_run_of_old_sequence_numbers_is_reported() {
        let sa = inbound(257, 3);
        for number in 1..=2 {
            sa.accept(number, 0).unwrap();
            for reason in [drops::REPLAYED, drops::BAD_ICV, drops::TOO_OLD] {
                assert!(!sa.rejects_sequence_numbers());
                sa.reject(reason);
            }
            assert!(!sa.rejects_sequence_numbers());
            sa.reject(drops::REPLAYED);
            assert!(sa.rejects_sequence_numbers());
        }
    }

    #[test]
    fn inbound_sa_is_owned_by_the_worker_that_first_authenticates_a_packet() {
        let sa = inbound(257, 3);
        let [first, second] = [WorkerId(0), WorkerId(1)];
        // A forged packet on another worker claims the SA only until its ICV check fails.
        assert_eq!(sa.claim_owner(second), Ok(()));
        assert_eq!(sa.claim_owner(first), Err(second));
        sa.release_if_unauthenticated();
        assert_eq!(sa.claim_owner(first), Ok(()));
        sa.accept(1, 67).unwrap();
        sa.release_if_unauthenticated();
        assert_eq!(sa.claim_owner(second), Err(first));
        assert_eq!(sa.claim_owner(first), Ok(()));
    }
}
