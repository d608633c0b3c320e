//! The NAT and ACL conntrack tables, and how they outlive the process.
//!
//! Each table starts as an untouched memfd. A tmpfs file or a BPF array replaces the memfd before
//! any forwarding tables that can create entries are published. Return-path entries are rare, so
//! they trigger this only once the first one exists. *Pinning* gives the file the name that the
//! next start looks for. That start copies the entries into a new file, since IDs and the size may
//! differ. A hot restart maps the same file.
//!
//! A table moves from its tmpfs file to a BPF array when the tc programs need it for service flows.

use std::collections::{BTreeMap, HashMap};
use std::error::Error;
use std::fs::{self, File};
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use base::hash::fnv1a;
use dataplane::flows;
use dataplane::shm::{Layout, SharedError, SharedLines};
use dataplane::time::{Nanos, Tick};
use model::objects::Change;
use netdev::xdp::{BPFFS_TABLES_DIR, Pins, TABLES};
use pipelines::tables::conntrack::{self, LAYOUT};

use super::handoff::MISSING_FD_ERROR;
use super::pinned_memory::admit_array;

/// A conntrack table gets one entry per this many bytes of `host.memory`. The table's own memory is
/// not charged to that budget.
const BYTES_PER_ENTRY: usize = 1024;
/// The index of the word in a table's header metadata that holds its time origin, in nanoseconds of
/// `CLOCK_MONOTONIC`.
const TIME_ORIGIN_WORD: usize = 4;
const LINES_PER_PAGE: usize = 64;
/// Each takes about a millisecond, for which a worker that uses it waits.
const HUGE_PAGES_PER_CALL: usize = 4;

/// The NAT and ACL conntrack tables.
pub(crate) struct ConntrackTables {
    tables: [Table; 2],
    directories: Directories,
    /// The origin of the workers' time, by `CLOCK_MONOTONIC`.
    pub(super) time_origin: Duration,
    /// For each table, whether a cold start found none of a previous process.
    pub(super) are_lost: [bool; 2],
}

/// Where tables are pinned.
struct Directories {
    files: Directory,
    arrays: Directory,
}

/// The memory of a table that outlives the process.
#[derive(Clone, Copy)]
enum Storage {
    TmpfsFile,
    BpfArray,
}

/// How far a table is on its way to a name that the next start finds.
#[derive(PartialEq, Eq)]
enum Stage {
    /// It is the initial memfd, which no published tables have needed.
    Unused,
    /// It has this temporary name, since the previous process may still need its own.
    Unpinned(PathBuf),
    /// It is pinned, or stays a memfd because no file could be created.
    Final,
}

struct Directory {
    /// The mount point under which the files are kept: see [`Pins::tables_dir`].
    base: &'static str,
    /// The directory's path is `base/owner/name`.
    owner: String,
    name: String,
    /// The shared lock that marks the directory as in use: see [`Pins::share`].
    lock: Option<File>,
}

struct Table {
    /// The file name under which the table is pinned.
    name: &'static str,
    current: Arc<conntrack::Table>,
    stage: Stage,
    /// Whether the table may contain entries from an earlier process, which this process's counters
    /// do not include.
    is_inherited: bool,
    /// An earlier process's table, whose entries still have to be copied into `current`.
    old_table: Option<Source>,
    /// The hash of each network's or port's name, by its ID. A later process uses the hashes to
    /// renumber entries.
    name_hashes: BTreeMap<u16, u64>,
}

enum Source {
    /// A pinned table that a process left when it exited.
    Pinned(conntrack::Table),
    /// The memfd of the old process in a hot restart. That process keeps writing to it until this
    /// one takes over forwarding.
    Inherited(conntrack::Table),
}

/// Allocates the NAT and ACL conntrack tables, sized for a memory budget.
pub fn conntrack_tables(
    bytes: usize,
    seed: u64,
) -> Result<[Arc<conntrack::Table>; 2], SharedError> {
    let create_table = |name| {
        let lines =
            SharedLines::create(name, LAYOUT, conntrack::lines_for(bytes / BYTES_PER_ENTRY))?;
        Ok::<_, SharedError>(Arc::new(conntrack::Table::new(lines, seed)))
    };
    Ok([create_table("heddle-connections")?, create_table("heddle-flows")?])
}

impl ConntrackTables {
    /// Wraps two empty tables. `host.netns` and the instance name determine the directory in which
    /// they are pinned.
    pub(super) fn new(
        [nat, acl]: [Arc<conntrack::Table>; 2],
        owner: &str,
        instance: &str,
        time_origin: Duration,
    ) -> Self {
        let new_table = |name, current| Table {
            name,
            current,
            stage: Stage::Unused,
            is_inherited: false,
            old_table: None,
            name_hashes: BTreeMap::new(),
        };
        let name = format!("conntrack-{}-{:016x}", LAYOUT.version, fnv1a(instance.bytes()));
        let directory_in =
            |base| Directory { base, owner: owner.to_owned(), name: name.clone(), lock: None };
        let tables = [new_table("nat", nat), new_table("acl", acl)];
        let directories =
            Directories { files: directory_in(TABLES), arrays: directory_in(BPFFS_TABLES_DIR) };
        Self { tables, directories, time_origin, are_lost: [false; 2] }
    }

    /// Opens the conntrack tables that a previous process has left, and continues from their time
    /// origin.
    pub(super) fn open_pinned(&mut self) {
        self.directories.files.remove_stale();
        self.directories.arrays.remove_stale();
        for table in &mut self.tables {
            // A table exists as both a tmpfs file and a BPF array only after a crash in `pin`. Both
            // then have the same entries.
            let paths = [&self.directories.arrays, &self.directories.files]
                .map(|directory| directory.path().join(table.name));
            let Some(path) = paths.into_iter().find(|path| path.exists()) else { continue };
            match SharedLines::open_file(&path, LAYOUT) {
                Ok(lines) => {
                    self.time_origin =
                        Duration::from_nanos(lines.notes().0[TIME_ORIGIN_WORD].load(Relaxed));
                    table.old_table = Some(Source::Pinned(conntrack::Table::adopt(lines)));
                }
                Err(error) => {
                    tracing::warn!(%error, "cannot open the previous conntrack table: its connections are lost")
                }
            }
        }
        self.are_lost = self.tables.each_ref().map(|table| table.old_table.is_none());
    }

    /// Maps the conntrack tables of a hot restart's old process, and continues from its time
    /// origin. An error describes a table that cannot be taken over.
    pub(super) fn take_over(
        &mut self,
        files: [Option<OwnedFd>; 2],
        origin: Duration,
    ) -> Result<(), String> {
        self.time_origin = origin;
        let tables = self.tables.iter_mut().zip(files).zip(["conntrack", "ACL flow"]);
        for ((table, file), name) in tables {
            let describe = |error| format!("the {name} table would be lost: {error}");
            table.take_over(file).map_err(describe)?;
        }
        Ok(())
    }

    /// Opens or creates another table in their directory. It lasts until a reboot or
    /// [`discard`](Self::discard).
    pub(crate) fn open_beside(
        &mut self,
        name: &str,
        layout: Layout,
        line_count: usize,
    ) -> Result<SharedLines, Box<dyn Error>> {
        let storage = Storage::persistent();
        let path = self.directories.of(storage).open()?.join(name);
        if let Ok(lines) = SharedLines::open_file(&path, layout) {
            return Ok(lines);
        }
        // A crash may have left the file without its header.
        let _ = fs::remove_file(&path);
        Ok(match storage {
            Storage::TmpfsFile => SharedLines::create_file(&path, layout, line_count)?,
            Storage::BpfArray => SharedLines::create_array(Some(&path), layout, line_count)?,
        })
    }

    pub(super) const fn nat(&self) -> &Arc<conntrack::Table> {
        &self.tables[0].current
    }

    pub(super) const fn acl(&self) -> &Arc<conntrack::Table> {
        &self.tables[1].current
    }

    /// Notes for each table whether it has got entries that the workers' counters do not include.
    pub(super) fn mark_recovered(&mut self, has_entries: [bool; 2]) {
        for (table, has_entries) in self.tables.iter_mut().zip(has_entries) {
            table.is_inherited |= has_entries;
        }
    }

    pub(super) fn current(&self) -> [Arc<conntrack::Table>; 2] {
        [self.nat(), self.acl()].map(Arc::clone)
    }

    /// For each table, an upper bound on the entries that earlier processes have created in it.
    pub(super) fn max_inherited_entries(&self) -> [u64; 2] {
        let upper_bound =
            |table: &Table| if table.is_inherited { table.current.capacity() } else { 0 };
        self.tables.each_ref().map(|table| upper_bound(table) as u64)
    }

    /// Moves a part of each table to huge pages, once it has had as many entries as it has pages.
    /// Lookups then miss the TLB, and most of its pages are resident already.
    pub(super) fn use_huge_pages(&self, entries_created: [u64; 2]) {
        for (table, created) in self.tables.iter().zip(entries_created) {
            if created >= (table.current.lines() / LINES_PER_PAGE) as u64 {
                table.current.collapse(HUGE_PAGES_PER_CALL);
            }
        }
    }

    /// Records the IDs and name hashes of new networks and endpoints, before any conntrack entry
    /// can refer to them.
    pub(crate) fn record_owners(&mut self, changes: &[Change]) {
        let [nat, acl] = &mut self.tables;
        for change in changes {
            match change {
                // A trunk network has no segment of its own, and no services.
                Change::NetworkAdded(network) if network.trunk.is_none() => {
                    nat.set_owner(network.id.0, &network.spec.name);
                }
                Change::EndpointAdded(endpoint) => {
                    acl.set_owner(endpoint.id.0, &endpoint.spec.name)
                }
                _ => {}
            }
        }
    }

    /// Whether entries of a process that has ended are still to be copied.
    pub(super) fn has_pinned_source(&self) -> bool {
        self.pinned_sources().next().is_some()
    }

    /// The tables of a process that has ended, whose entries are still to be copied.
    pub(super) fn pinned_sources(&self) -> impl Iterator<Item = &conntrack::Table> {
        self.tables.iter().filter_map(|table| match &table.old_table {
            Some(Source::Pinned(source)) => Some(source),
            _ => None,
        })
    }

    /// Whether either table is still the initial memfd, because no published forwarding tables have
    /// needed it.
    pub(super) fn has_unused_table(&self) -> bool {
        self.tables.iter().any(|table| table.stage == Stage::Unused)
    }

    /// Moves each table that is needed for the first time from its memfd into a file. Returns
    /// whether any table was moved. The entries that workers have added to the NAT table's memfd
    /// still have to be copied.
    pub(super) fn move_to_files(&mut self, needed: [bool; 2], now: Tick) -> bool {
        let mut has_changed = false;
        for (table, is_needed) in self.tables.iter_mut().zip(needed) {
            let is_pinned = matches!(table.old_table, Some(Source::Pinned(_)));
            let has_entries = table.current.tracking_generation() > 0;
            if table.stage == Stage::Unused && (is_needed || is_pinned || has_entries) {
                has_changed = true;
                let directory = self.directories.of(Storage::persistent());
                table.stage = Stage::Final;
                table.is_inherited = table.old_table.is_some();
                if let Err(error) = table.move_to_file(directory, self.time_origin) {
                    tracing::warn!(%error, "conntrack cannot use a file: a restart loses its connections");
                }
                if is_pinned {
                    table.copy_entries(now);
                    table.old_table = None;
                } else {
                    table.prefault_source(now);
                }
            }
        }
        has_changed
    }

    /// Replaces the NAT table (0) or the ACL table (1) with an empty one that the tc programs can
    /// use. The entries still have to be copied.
    pub(super) fn move_to_array(&mut self, index: usize) -> Result<(), Box<dyn Error>> {
        if Pins::tables_dir() == TABLES && !Pins::are_persistent() {
            return Err("the BPF file system ends with heddle's mount namespace".into());
        }
        self.tables[index].move_to_file(&mut self.directories.arrays, self.time_origin)
    }

    /// Copies the entries of a hot restart's old process, whose workers are paused. The tc
    /// programs of `flows` are not.
    pub(super) fn import_inherited(&self, flows: Option<&flows::Table>, now: Tick) {
        let stop_programs = || {
            if let Some(flows) = flows {
                flows.drain_service_flows();
            }
        };
        // A memfd that no published tables need can have return-path entries.
        let may_have_entries = |table: &&Table| {
            table.stage != Stage::Unused || matches!(table.old_table, Some(Source::Inherited(_)))
        };
        for table in self.tables.iter().filter(may_have_entries) {
            // In a failed upgrade, the new process may have been killed during an insertion.
            table.current.release_abandoned_locks(stop_programs);
            table.copy_entries(now);
        }
        if self.tables[0].old_table.is_none() && self.tables[0].is_inherited {
            self.nat().rebuild_nat_filters(now);
        }
    }

    /// Gives the tables' files their persistent names, replacing the files of the previous process,
    /// which must have exited.
    pub(super) fn pin(&mut self) {
        for table in &mut self.tables {
            if !matches!(table.old_table, Some(Source::Pinned(_))) {
                table.old_table = None;
            }
            if table.current.memory().is_persistent()
                && let Err(error) = table.pin(&mut self.directories)
            {
                tracing::warn!(%error, "cannot pin the conntrack table: a restart loses its connections");
            }
        }
    }

    pub(crate) fn discard(&mut self) {
        for directory in [&mut self.directories.files, &mut self.directories.arrays] {
            let _ = fs::remove_dir_all(directory.path());
            directory.lock = None;
            directory.remove_stale();
        }
    }
}

impl Directories {
    const fn of(&mut self, storage: Storage) -> &mut Directory {
        match storage {
            Storage::TmpfsFile => &mut self.files,
            Storage::BpfArray => &mut self.arrays,
        }
    }
}

impl Storage {
    /// The kind that outlives the process in its mount namespace.
    fn persistent() -> Self {
        if Pins::tables_dir() == TABLES { Self::TmpfsFile } else { Self::BpfArray }
    }
}

impl Directory {
    fn path(&self) -> PathBuf {
        Path::new(self.base).join(&self.owner).join(&self.name)
    }

    /// Creates and locks the directory, and returns its path.
    fn open(&mut self) -> Result<PathBuf, Box<dyn Error>> {
        self.lock = Some(Pins::open_tables(self.base, &self.owner)?.share(&self.name)?);
        Ok(self.path())
    }

    /// Removes this `host.netns`'s unused conntrack directories, which other table layouts or
    /// instance names have left.
    fn remove_stale(&mut self) {
        let mut remove = || -> Result<(), Box<dyn Error>> {
            if self.path().exists() {
                self.open()?;
            }
            if Path::new(self.base).join(&self.owner).exists() {
                let pins = Pins::open_tables(self.base, &self.owner)?;
                pins.sweep()?;
                pins.close()?;
            }
            Ok(())
        };
        if let Err(error) = remove() {
            tracing::warn!(%error, "cannot remove stale conntrack tables");
        }
    }
}

impl Table {
    /// Also locks the directory of a table that an earlier process has pinned.
    fn pin(&mut self, directories: &mut Directories) -> Result<(), Box<dyn Error>> {
        let (own, other) = if self.current.memory().is_bpf_array() {
            (Storage::BpfArray, Storage::TmpfsFile)
        } else {
            (Storage::TmpfsFile, Storage::BpfArray)
        };
        let path = directories.of(own).open()?.join(self.name);
        if let Stage::Unpinned(temporary_path) = std::mem::replace(&mut self.stage, Stage::Final) {
            fs::rename(temporary_path, path)?;
            let _ = fs::remove_file(directories.of(other).path().join(self.name));
        }
        Ok(())
    }

    /// Maps the table of a hot restart's old process.
    fn take_over(&mut self, file: Option<OwnedFd>) -> Result<(), Box<dyn Error>> {
        let table =
            conntrack::Table::adopt(SharedLines::map(file.ok_or(MISSING_FD_ERROR)?, LAYOUT)?);
        if table.memory().is_persistent() {
            self.current = Arc::new(table);
            self.current.rebuild_abort_filter();
            self.stage = Stage::Final;
            self.is_inherited = true;
        } else {
            self.old_table = Some(Source::Inherited(table));
        }
        Ok(())
    }

    fn set_owner(&mut self, number: u16, name: &str) {
        let name_hash = fnv1a(name.bytes()) | 1;
        self.name_hashes.insert(number, name_hash);
        self.current.set_owner(number, name_hash);
    }

    /// Replaces `current` with an empty table of the same capacity and seed, so that its entries
    /// can keep their slots.
    fn move_to_file(
        &mut self,
        directory: &mut Directory,
        origin: Duration,
    ) -> Result<(), Box<dyn Error>> {
        let path = directory.open()?.join(format!("{}-new", self.name));
        // Remove the temporary file that a failed hot restart may have left.
        let _ = fs::remove_file(&path);
        let line_count = conntrack::lines_with_trailer(self.current.capacity());
        let lines = match directory.base {
            BPFFS_TABLES_DIR => {
                admit_array(line_count * 64)?;
                SharedLines::create_array(Some(&path), LAYOUT, line_count)
            }
            _ => SharedLines::create_file(&path, LAYOUT, line_count),
        }?;
        lines.notes().0[TIME_ORIGIN_WORD].store(Nanos::from(origin).0, Relaxed);
        let table = conntrack::Table::with_owners(lines, self.current.seed());
        for (number, owner) in &self.name_hashes {
            table.set_owner(*number, *owner);
        }
        self.current = Arc::new(table);
        self.stage = Stage::Unpinned(path);
        Ok(())
    }

    /// Maps the pages of an inherited table and its copy, so that copying causes no page faults
    /// while packets wait.
    fn prefault_source(&self, now: Tick) {
        let source = match &self.old_table {
            Some(Source::Inherited(table)) if table.iter(now).count() > 0 => table.memory(),
            _ => return,
        };
        let mappings = [source, self.current.memory()];
        for line in mappings.into_iter().flat_map(|lines| lines.iter().step_by(LINES_PER_PAGE)) {
            std::hint::black_box(line.0[0].load(Relaxed));
        }
    }

    fn copy_entries(&self, now: Tick) {
        let lost = match &self.old_table {
            None => 0,
            Some(Source::Pinned(source)) => {
                let ids_by_hash: HashMap<_, _> =
                    self.name_hashes.iter().map(|(number, owner)| (*owner, *number)).collect();
                let renumber = |number| ids_by_hash.get(&source.owner(number)).copied();
                self.current.import(source, &renumber, now)
            }
            Some(Source::Inherited(source)) => self.current.import(source, &Some, now),
        };
        if lost > 0 {
            tracing::warn!(
                table = self.name,
                lost,
                "connections of the previous process do not fit: raise `host.memory`"
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn resident_bytes(table: &conntrack::Table) -> i64 {
        rustix::fs::fstat(table.file().unwrap()).unwrap().st_blocks * 512
    }

    #[test]
    fn table_with_few_entries_takes_no_memory_for_huge_pages() {
        let tables = conntrack_tables(128 << 20, 67).unwrap();
        let tables = ConntrackTables::new(tables, "owner", "instance", Duration::ZERO);
        let old_bytes = resident_bytes(tables.nat());
        tables.use_huge_pages([1000, 10_000]);
        assert_eq!(resident_bytes(tables.nat()), old_bytes);
    }
}
