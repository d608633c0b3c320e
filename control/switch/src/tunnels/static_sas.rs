//! What static SAs keep across restarts: their sequence numbers, and the IVs that they have used.
//!
//! | after | outbound sequence numbers | inbound sequence numbers |
//! |---|---|---|
//! | a stop or a crash | continue, from a [`SequenceMirror`] | the same |
//! | a stop and a reboot | continue, from the file | the same |
//! | a crash of the host | skip up to [`SEQUENCE_MARGIN`] | lack at most [`WRITE_INTERVAL`] |
//!
//! An SA uses only IVs that the file has durably reserved. They also keep up with the clock, in
//! case the file is lost or comes from a backup.

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use base::clock::since_epoch;
use base::state_files::{STATIC_SAS, Unreadable};
use config::Direction;
use model::check::Warning;
use pipelines::tables::sa::{IvCounter, SequenceMirror};
use serde::{Deserialize, Serialize};

use crate::adjacency::PeerPaths;
use crate::plane::Plane;
use crate::sa::end::SaEnd;
use crate::sa::installed::vector_at;

/// How far the file is ahead of an outbound SA. Half of it lasts a worker for seconds.
const SEQUENCE_MARGIN: u64 = 1 << 26;
/// How often the file is written while packets arrive.
const WRITE_INTERVAL: Duration = Duration::from_secs(10);
/// The IVs of one reservation. They last a worker for minutes, and the clock for 8.6 s.
const RESERVED_IVS: u64 = 1 << 33;
/// `heddle replay` and versions up to 0.6.0 take their IVs from the clock, which is below this.
const FIRST_IV: u64 = 1 << 63;

/// The stored state of all static SAs.
#[derive(Debug, Default)]
pub(crate) struct StaticSaStore {
    directory: PathBuf,
    /// The SAs that this process has had, by [ID](crate::sa::static_keys::StaticSa::id).
    sas: BTreeMap<String, Tracked>,
    /// The file as this process has last read or written it, in case it is removed.
    file: File,
    written_at: Option<Instant>,
    /// Why the last write has failed, if it has.
    error: Option<String>,
}

#[derive(Debug)]
struct Tracked {
    direction: Direction,
    mirror: SequenceMirror,
    /// The sequence number in the file.
    stored: u64,
}

#[derive(Debug, Default, Serialize, Deserialize)]
struct File {
    /// The end of the last reservation.
    next_iv: u64,
    /// By SA ID. Those of removed SAs stay, since their keys may be configured again.
    sequences: BTreeMap<String, u64>,
}

impl StaticSaStore {
    pub(crate) fn open(state_dir: &Path) -> Result<Self, Unreadable> {
        let file = File::load(state_dir)?;
        Ok(Self { directory: state_dir.to_owned(), file, ..Self::default() })
    }

    /// Continues new SAs from their stored state. Call it before they are published.
    pub(crate) fn adopt(&mut self, paths: &PeerPaths, plane: &mut Plane) {
        for (sa, end) in paths.static_sas().filter(|(_, end)| !end.has_mirror()) {
            let id = sa.id();
            let stored = self.file.sequences.get(&id).copied().unwrap_or(0);
            let tracked = self.sas.entry(id).or_insert_with_key(|id| {
                Tracked::new(sa.spec.direction, open_mirror(id, plane), stored)
            });
            end.continue_from(tracked.mirror.clone());
            iv_counter(&end).inspect(|counter| counter.continue_with(0..0));
        }
        self.maintain(paths);
    }

    /// Writes the file if it is behind, and reserves IVs. Call it once a second.
    pub(crate) fn maintain(&mut self, paths: &PeerPaths) {
        let ends = Vec::from_iter(paths.static_sas().map(|(_, end)| end));
        let is_low = |counter: &&IvCounter| counter.remaining() < RESERVED_IVS / 2;
        let low_counters = Vec::from_iter(ends.iter().filter_map(iv_counter).filter(is_low));
        let is_due = self.written_at.is_none_or(|time| time.elapsed() >= WRITE_INTERVAL);
        let is_behind = self.sas.values().any(|sa| sa.is_file_behind(is_due));
        if low_counters.is_empty() {
            if is_behind || self.error.is_some() {
                self.flush();
            }
        } else if let Some(ivs) = self.write(SEQUENCE_MARGIN, RESERVED_IVS) {
            // The SAs have different keys, so they can use the same IVs.
            low_counters.iter().for_each(|counter| counter.continue_with(ivs.clone()));
        }
    }

    /// Writes the exact sequence numbers. No worker may send afterwards.
    pub(crate) fn close(&mut self) {
        self.write(0, 0);
    }

    /// Writes the sequence numbers, while workers may still send.
    pub(crate) fn flush(&mut self) {
        self.write(SEQUENCE_MARGIN, 0);
    }

    /// What `status` reports while the file cannot be written.
    pub(crate) fn problem(&self) -> Option<Warning> {
        let problem = format!("cannot write {}: {}", STATIC_SAS.name, self.error.as_ref()?);
        let fix = "make the state directory writable: static SAs send only with stored IVs";
        Some(Warning::new("keys", "static SAs", problem, fix))
    }

    /// Returns `iv_count` newly reserved IVs. A failure is logged once.
    fn write(&mut self, margin: u64, iv_count: u64) -> Option<Range<u64>> {
        if self.sas.is_empty() {
            return None;
        }
        let result = self.try_write(margin, iv_count);
        let error = result.as_ref().err().map(ToString::to_string);
        if let (None, Err(error)) = (std::mem::replace(&mut self.error, error), &result) {
            tracing::error!(%error, "cannot write {}: static SAs may send nothing", STATIC_SAS.name);
        }
        result.ok()
    }

    fn try_write(&mut self, margin: u64, iv_count: u64) -> io::Result<Range<u64>> {
        // The file is read again, because the new process of a failed hot restart has written it.
        let mut file = File::load(&self.directory).map_err(io::Error::other)?;
        let first_iv = file.next_iv.max(self.file.next_iv).max(FIRST_IV | vector_at(since_epoch()));
        file.next_iv = first_iv.saturating_add(iv_count);
        file.sequences.extend(self.sas.iter().map(|(id, sa)| (id.clone(), sa.sequence(margin))));
        STATIC_SAS.store(&self.directory, &file)?;
        self.sas.iter_mut().for_each(|(id, sa)| sa.stored = file.sequences[id]);
        self.file = file;
        self.written_at = Some(Instant::now());
        Ok(first_iv..self.file.next_iv)
    }
}

impl Tracked {
    /// A mirror that is in use is exact. The old process of a hot restart still writes it.
    fn new(direction: Direction, mirror: SequenceMirror, stored: u64) -> Self {
        if mirror.read() == 0 && stored > 0 {
            mirror.write(stored);
        }
        Self { direction, mirror, stored }
    }

    fn sequence(&self, margin: u64) -> u64 {
        let margin = if self.direction == Direction::Out { margin } else { 0 };
        self.mirror.read().saturating_add(margin)
    }

    fn is_file_behind(&self, is_interval_over: bool) -> bool {
        (is_interval_over || self.direction == Direction::Out)
            && self.sequence(SEQUENCE_MARGIN / 2) > self.stored
    }
}

impl File {
    fn load(directory: &Path) -> Result<Self, Unreadable> {
        Ok(STATIC_SAS.load(directory)?.unwrap_or_default())
    }
}

fn iv_counter(end: &SaEnd) -> Option<&IvCounter> {
    let SaEnd::Outbound(end) = end else { return None };
    end.iv_counter()
}

fn open_mirror(id: &str, plane: &mut Plane) -> SequenceMirror {
    let lines = plane.conntrack.tables.open_beside(&format!("sa-{id}"), SequenceMirror::LAYOUT, 1);
    let lines = lines.inspect_err(|error| {
        tracing::warn!(%error, "a static SA has no shared memory: a crash loses its last state");
    });
    lines.ok().and_then(SequenceMirror::new).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn store_with_sas(directory: &Path, sequence: u64) -> StaticSaStore {
        let mut store = StaticSaStore::open(directory).unwrap();
        for (id, direction) in [("in", Direction::In), ("out", Direction::Out)] {
            let sa = Tracked::new(direction, SequenceMirror::default(), 0);
            sa.mirror.write(sequence);
            store.sas.insert(id.to_owned(), sa);
        }
        store
    }

    #[test]
    fn reserved_ivs_rise_across_processes_even_if_the_clock_is_behind() {
        let directory = tempfile::tempdir().unwrap();
        let next_iv = FIRST_IV + 2 * vector_at(since_epoch());
        STATIC_SAS.store_or_log(directory.path(), &File { next_iv, ..File::default() });
        let mut stores = [(); 2].map(|()| store_with_sas(directory.path(), 1));
        let starts = [0, 1, 0].map(|process| stores[process].write(0, 67).unwrap().start);
        assert_eq!(starts, [0, 1, 2].map(|count| next_iv + count * 67));
    }

    #[test]
    fn no_iv_is_reserved_without_a_durable_file() {
        let directory = tempfile::tempdir().unwrap();
        assert_eq!(store_with_sas(&directory.path().join("missing"), 1).write(0, 67), None);
    }

    #[test]
    fn file_stays_ahead_of_outbound_sas_until_it_is_closed() {
        let directory = tempfile::tempdir().unwrap();
        let stored =
            || Vec::from_iter(File::load(directory.path()).unwrap().sequences.into_values());
        let mut store = store_with_sas(directory.path(), 67);
        store.flush();
        assert_eq!(stored(), [67, 67 + SEQUENCE_MARGIN]);
        store.sas.values().for_each(|sa| sa.mirror.write(257));
        store.maintain(&PeerPaths::default());
        assert_eq!(stored(), [67, 67 + SEQUENCE_MARGIN], "no write is due");
        store.written_at = None;
        store.maintain(&PeerPaths::default());
        assert_eq!(stored(), [257, 257 + SEQUENCE_MARGIN]);
        store.sas["out"].mirror.write(SEQUENCE_MARGIN);
        store.maintain(&PeerPaths::default());
        assert_eq!(stored(), [257, 2 * SEQUENCE_MARGIN]);
        store.close();
        assert_eq!(stored(), [257, SEQUENCE_MARGIN]);
    }
}
