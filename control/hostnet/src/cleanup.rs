//! Deletes [stale](crate::stale) entries of the kernel's conntrack table, on a thread of its own.
//! For each dump the kernel visits every bucket and every entry, which takes 10 ms for an empty
//! table and grows with the host's connections.

use std::fs;
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use netdev::netlink::Error;
use netdev::netlink::conntrack::{Conntrack, Entry, ListedEntry, Selection};

use crate::HostSetup;
use crate::stale::{Changes, Filter, local_address_test};

/// Sending and decoding this many entries takes as long as a dump of an empty table.
const ENTRIES_PER_EMPTY_DUMP: usize = 4096;
/// This many dumps that select nothing take as long as one of a whole, large table.
const MAX_SELECTIONS: usize = 8;
const DUMP_ATTEMPTS: usize = 3;

/// The latest NAT rules. The control thread sets them before it installs them, and the cleanup
/// threads read them.
#[derive(Debug, Clone, Default)]
pub(crate) struct SharedRules(Arc<Mutex<Arc<HostSetup>>>);

impl SharedRules {
    pub(crate) fn set(&self, setup: HostSetup) {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = Arc::new(setup);
    }

    fn latest(&self) -> Arc<HostSetup> {
        Arc::clone(&self.0.lock().unwrap_or_else(PoisonError::into_inner))
    }
}

/// Runs one pass at a time in the background.
#[derive(Debug, Default)]
pub(crate) struct Cleaner {
    /// The changes for the next pass.
    pub(crate) queued: Changes,
    running: Option<(Changes, JoinHandle<Dumper>)>,
    dumper: Dumper,
}

impl Cleaner {
    /// Starts a pass for the queued changes, unless one is running.
    pub(crate) fn poll(&mut self, rules: &SharedRules) {
        if self.is_running() || self.queued.is_empty() {
            return;
        }
        let changes = self.queued.clone();
        let rules = rules.clone();
        let mut dumper = std::mem::take(&mut self.dumper);
        let result = thread::Builder::new().name("conntrack".to_owned()).spawn(move || {
            dumper.delete_stale(&changes, &rules);
            dumper
        });
        match result {
            Ok(thread) => self.running = Some((std::mem::take(&mut self.queued), thread)),
            Err(error) => self.dumper.report(Err(error)),
        }
    }

    pub(crate) fn is_running(&mut self) -> bool {
        if self.running.as_ref().is_some_and(|(_, thread)| thread.is_finished()) {
            self.join();
        }
        self.running.is_some()
    }

    /// The start and the duration of the last pass.
    pub(crate) const fn last_pass(&self) -> Option<(Instant, Duration)> {
        self.dumper.last_pass
    }

    /// Whether `is_relevant` accepts changes whose entries may still exist.
    pub(crate) fn is_pending(&self, is_relevant: impl Fn(&Changes) -> bool) -> bool {
        is_relevant(&self.queued) || self.running.iter().any(|(changes, _)| is_relevant(changes))
    }

    /// Blocks until no such changes are [pending](Self::is_pending).
    pub(crate) fn wait_for(&mut self, rules: &SharedRules, is_relevant: impl Fn(&Changes) -> bool) {
        if self.is_pending(&is_relevant) {
            self.join();
        }
        if is_relevant(&self.queued) {
            self.dumper.delete_stale(&std::mem::take(&mut self.queued), rules);
        }
    }

    fn join(&mut self) {
        if let Some((_, thread)) = self.running.take() {
            self.dumper = thread.join().unwrap_or_default();
        }
    }
}

/// Dumps the table on the calling thread, and logs failures.
#[derive(Debug, Default)]
pub(crate) struct Dumper {
    /// It stays open, because closing it after an nftables change blocks for an RCU grace period.
    socket: Option<Conntrack>,
    last_pass: Option<(Instant, Duration)>,
    last_error: Option<String>,
}

impl Dumper {
    pub(crate) fn delete_stale(&mut self, changes: &Changes, rules: &SharedRules) {
        self.delete_stale_among(&changes.selections(), |_| true, changes, rules);
    }

    /// Deletes the stale entries that `is_selected` accepts. `selections` must include all of
    /// those.
    pub(crate) fn delete_stale_among(
        &mut self,
        selections: &[Selection],
        is_selected: impl Fn(&Entry) -> bool,
        changes: &Changes,
        rules: &SharedRules,
    ) {
        let started = Instant::now();
        let result = self.with_socket(|socket| {
            let setup = &*rules.latest();
            let mut filter = Filter::new(changes, setup, local_address_test());
            let mut entries =
                list(socket, selections, |entry| is_selected(entry) && filter.is_stale(entry))?;
            // Rules that were installed during the dump may have created some of the entries.
            let setup = &*rules.latest();
            let mut filter = Filter::new(changes, setup, local_address_test());
            entries.retain(|listed| filter.is_stale(&listed.entry));
            entries.into_iter().try_for_each(|entry| socket.delete(entry))
        });
        self.last_pass = Some((started, started.elapsed()));
        self.report(result);
    }

    /// Passes every entry to `visit`.
    pub(crate) fn visit_all(&mut self, mut visit: impl FnMut(&Entry)) -> Result<(), Error> {
        let mut keep = |entry: &Entry| {
            visit(entry);
            true
        };
        self.with_socket(|socket| socket.retain(&mut keep).map(drop))
    }

    fn with_socket(
        &mut self,
        mut work: impl FnMut(&mut Conntrack) -> Result<(), Error>,
    ) -> Result<(), Error> {
        let mut attempt = || {
            let mut socket = self.socket.take().map_or_else(Conntrack::open, Ok)?;
            work(&mut socket)?;
            // Keep the socket only on success: an unfinished dump would block further requests on
            // it.
            self.socket = Some(socket);
            Ok(())
        };
        (1..DUMP_ATTEMPTS).fold(attempt(), |result, _| result.or_else(|_: Error| attempt()))
    }

    fn report(&mut self, result: Result<(), impl ToString>) {
        let error = result.err().map(|error| error.to_string());
        if error.is_some() && error != self.last_error {
            tracing::warn!(
                error,
                "cannot delete outdated conntrack entries; `heddle doctor` checks the host"
            );
        }
        self.last_error = error;
    }
}

/// Lists entries with one dump for each selection, or with one of the whole table if that is
/// faster.
fn list(
    socket: &mut Conntrack,
    selections: &[Selection],
    mut is_wanted: impl FnMut(&Entry) -> bool,
) -> Result<Vec<ListedEntry>, Error> {
    let is_small = |count| count < selections.len() * ENTRIES_PER_EMPTY_DUMP;
    if selections.len() > MAX_SELECTIONS || entry_count().is_some_and(is_small) {
        return socket.list(Selection::All, is_wanted);
    }
    let mut entries = Vec::new();
    for selection in selections {
        entries.append(&mut socket.list(*selection, &mut is_wanted)?);
    }
    Ok(entries)
}

fn entry_count() -> Option<usize> {
    fs::read_to_string("/proc/sys/net/netfilter/nf_conntrack_count").ok()?.trim().parse().ok()
}
