//! The `firewall` thread: it keeps heddle's allow rules in place and logs the rules that block.
//!
//! Each second it reads the nftables generation, and reads the rules only if that has changed.
//! Legacy iptables has no generation, so its tables are listed every five seconds while they exist.

use std::path::{Path, PathBuf};
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::sync::{Arc, Mutex};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use netdev::netlink::nftables::Nftables;

use super::access::Access;
use super::docker_isolation;
use super::firewalld_policy::SitePolicy;
use super::firewalld_zone::OwnZone;
use super::names::unusable_name;
use super::ruleset::{Backend, Ruleset, Table};
use super::warnings::Warnings;
use super::{Error, firewalld, iptables, read};
use crate::HostSetup;

/// A handle to the firewall thread, which starts on first use. Dropping the handle leaves the allow
/// rules in place.
#[derive(Debug, Default)]
pub struct Watcher {
    /// The directory for marker files. Without one, a firewalld binding is never removed.
    state_dir: Option<PathBuf>,
    desired_access: Option<Request>,
    thread: Option<(Sender<Option<Request>>, JoinHandle<()>)>,
    docker_bridges: DockerBridges,
}

/// The traffic to allow, and the devices of its networks.
type Request = (Access, HostSetup);
/// The names of Docker's bridges, passed from the firewall thread after it reads the rules; `None`
/// once they have been taken.
type DockerBridges = Arc<Mutex<Option<Vec<String>>>>;

impl Watcher {
    /// A watcher that keeps its marker files in the directory `state`.
    pub fn new(state: &Path) -> Self {
        Self { state_dir: Some(state.to_owned()), ..Self::default() }
    }

    /// Sets the traffic to allow; `None` removes the rules. It does not block.
    pub fn allow(&mut self, access: Option<Access>) {
        self.set_desired(access.map(|access| (access, HostSetup::default())));
    }

    pub(crate) fn set_access(&mut self, access: Access, setup: &HostSetup) {
        // A change of the other fields must not make the thread read the firewalls again.
        let without_forwards = HostSetup {
            prefix: setup.prefix.clone(),
            devices: setup.devices.clone(),
            site_links: setup.site_links.clone(),
            last_drop_is_policy: setup.last_drop_is_policy,
            shared_link_has_machines: setup.shared_link_has_machines,
            ..HostSetup::default()
        };
        self.set_desired(Some((access, without_forwards)));
    }

    /// The names of the bridges in Docker's firewall rules; `None` unless the rules have been read
    /// again since the last call.
    pub(crate) fn take_docker_bridges(&self) -> Option<Vec<String>> {
        self.docker_bridges.lock().ok()?.take()
    }

    fn set_desired(&mut self, desired: Option<Request>) {
        if desired == self.desired_access {
            return;
        }
        let name_error = |desired: &Option<Request>| {
            unusable_name(&desired.as_ref().filter(|(access, _)| access.adds_rules)?.0.device)
        };
        let old_error = name_error(&self.desired_access);
        let error = name_error(&desired);
        if let Some(cause) = error.filter(|error| Some(error) != old_error.as_ref()) {
            tracing::warn!("firewall: {cause}; change outside.device");
        }
        if self.thread.is_none() {
            let (sender, changes) = channel();
            let state = self.state_dir.clone();
            let builder = thread::Builder::new().name("firewall".to_owned());
            let docker_bridges = Arc::clone(&self.docker_bridges);
            match builder.spawn(move || run(&changes, state.as_deref(), &docker_bridges)) {
                Ok(thread) => self.thread = Some((sender, thread)),
                Err(error) => return tracing::warn!(%error, "firewall: cannot start the thread"),
            }
        }
        if let Some((sender, _)) = &self.thread {
            _ = sender.send(desired.clone());
        }
        self.desired_access = desired;
    }

    /// Removes the rules, and waits until that is done.
    pub fn close(&mut self) {
        self.allow(None);
        if let Some((sender, thread)) = self.thread.take() {
            drop(sender);
            _ = thread.join();
        }
    }

    /// Ends the thread, and leaves the rules as they are.
    pub fn suspend(&mut self) {
        self.desired_access = None;
        self.thread = None;
    }

    /// Removes the rules that an earlier process has left for a device, on the calling thread.
    pub fn clear(&self, device: &str) {
        remove_rules(device, self.state_dir.as_deref());
    }
}

fn remove_rules(device: &str, state: Option<&Path>) {
    Reconciler::new(Access::empty(device.to_owned()), state).poll(Instant::now());
}

fn run(changes: &Receiver<Option<Request>>, state: Option<&Path>, docker_bridges: &DockerBridges) {
    base::privileges::confine_to_firewall();
    let mut active_reconciler: Option<Reconciler> = None;
    loop {
        let change = match &mut active_reconciler {
            Some(reconciler) => {
                reconciler.poll(Instant::now());
                if let Ok(mut docker_bridges) = docker_bridges.lock() {
                    *docker_bridges = reconciler.docker_bridges.take().or(docker_bridges.take());
                }
                changes.recv_timeout(POLL_INTERVAL)
            }
            None => changes.recv().map_err(RecvTimeoutError::from),
        };
        if change == Err(RecvTimeoutError::Disconnected) {
            return;
        }
        for desired in change.into_iter().chain(changes.try_iter()) {
            active_reconciler = replace_reconciler(active_reconciler, desired, state);
        }
    }
}

/// Returns the reconciler for `access`, after removing the allow rules of a device that is no
/// longer used.
fn replace_reconciler(
    old: Option<Reconciler>,
    desired: Option<Request>,
    state: Option<&Path>,
) -> Option<Reconciler> {
    match (old, desired) {
        (Some(old), Some((new, setup))) if old.access.device == new.device => {
            Some(Reconciler { setup, ..old.with_access(new) })
        }
        (old, new) => {
            if let Some(old) = old {
                let empty = Reconciler::new(Access::empty(old.access.device), state);
                Reconciler { site_policy: old.site_policy, ..empty }.poll(Instant::now());
            }
            new.map(|(access, setup)| Reconciler { setup, ..Reconciler::new(access, state) })
        }
    }
}

/// The firewall thread's state for keeping one device's allow rules in place.
#[derive(Default)]
pub(super) struct Reconciler {
    access: Access,
    setup: HostSetup,
    /// The names of Docker's bridges, refreshed whenever the rules change.
    docker_bridges: Option<Vec<String>>,
    state_dir: Option<PathBuf>,
    ruleset: Ruleset,
    nftables: Option<Nftables>,
    /// The nftables generation of `ruleset`.
    nft_generation: Option<u32>,
    /// The times of the next reads of nftables and of legacy iptables; `None` means immediately.
    next_read: [Option<Instant>; 2],
    /// Whether the rules or `access` have changed since the last reconciliation.
    has_changed: bool,
    /// When to verify or repeat the last rule edits, and the number of attempts so far.
    next_retry: Option<(Instant, u32)>,
    own_zone: OwnZone,
    site_policy: SitePolicy,
    warnings: Warnings,
    /// The failures that have been logged since the last change.
    logged_errors: Vec<String>,
}

impl Reconciler {
    pub(super) fn new(access: Access, state: Option<&Path>) -> Self {
        Self { state_dir: state.map(Path::to_owned), ..Self::default() }.with_access(access)
    }

    pub(super) fn with_access(self, access: Access) -> Self {
        Self { access, has_changed: true, ..self }
    }

    pub(super) fn poll(&mut self, now: Instant) {
        self.read_rules(now);
        let has_changed = std::mem::take(&mut self.has_changed);
        let attempts = match self.next_retry {
            _ if has_changed => Some(0),
            Some((due, attempts)) if due <= now => Some(attempts),
            _ => None,
        };
        if let Some(attempts) = attempts {
            self.next_retry = None;
            if self.edit_rules() {
                self.next_retry = (attempts < MAX_EDIT_RETRIES)
                    .then(|| (now + POLL_INTERVAL * (1 << attempts), attempts + 1));
                self.next_read = [None; 2];
                self.read_rules(now);
                // If the edits changed the ruleset, evaluate it in the next poll, after it has been
                // read again.
                if self.has_changed {
                    return;
                }
            }
        }
        if attempts.is_some() || !self.warnings.is_log_current() {
            self.warnings.update(&self.ruleset, &self.access, &self.setup);
        }
    }

    /// Edits heddle's allow rules to match `access`. Returns whether any edit was attempted.
    fn edit_rules(&mut self) -> bool {
        let device = &self.access.device;
        let desired_rules = |version| self.access.allow_rules(&self.setup, version);
        let edit_table = |table| {
            Ok(iptables::reconcile(table, device, self.setup.last_drop_is_policy, desired_rules)?)
        };
        let isolate = |table| Ok(docker_isolation::reconcile(table, device, desired_rules)?);
        let tables = self.ruleset.tables.iter();
        let mut results: Vec<_> =
            tables.clone().map(isolate).chain(tables.map(edit_table)).collect();
        let zones = self.access.zones(&self.setup);
        let state_dir = self.state_dir.as_deref();
        results.push(firewalld::reconcile(&self.ruleset, &zones, &mut self.own_zone, state_dir));
        let tables =
            Vec::from_iter(self.ruleset.tables.iter().filter(|table| table.is_firewalld()));
        let links = self.setup.site_links.iter().filter(|link| zones.contains_key(&link.device));
        let subnets = links.flat_map(|link| link.subnets.iter().copied());
        results.push(self.site_policy.reconcile(&tables, subnets, state_dir));
        let was_attempted = results.iter().any(|result| !matches!(result, Ok(false)));
        for error in results.into_iter().filter_map(Result::err) {
            self.log_failure("cannot update the allow rules", &error);
        }
        was_attempted
    }

    fn read_rules(&mut self, now: Instant) {
        for (index, interval) in [Duration::ZERO, LEGACY_POLL_INTERVAL].into_iter().enumerate() {
            if self.next_read[index].is_some_and(|due| now < due) {
                continue;
            }
            let start = Instant::now();
            let is_legacy = index == 1;
            let tables = if is_legacy {
                read::legacy_tables().map(Some).map_err(Error::from)
            } else {
                self.changed_nft_tables()
            };
            match tables {
                Ok(Some(tables)) => self.replace_tables(is_legacy, tables),
                Ok(None) => {}
                Err(error) => self.log_failure("cannot read the host's rules", &error),
            }
            // Pause for 20 times the read's duration, so that a large, constantly changing ruleset
            // costs at most 5 % of a core.
            let backoff = (start.elapsed() * 20).min(MAX_BACKOFF);
            self.next_read[index] = Some(now + backoff.max(interval));
        }
    }

    fn changed_nft_tables(&mut self) -> Result<Option<Vec<Table>>, Error> {
        // After an error the connection is not reused, as part of a dump may still be queued.
        let mut nftables = self.nftables.take().map_or_else(Nftables::open, Ok)?;
        let generation = Some(nftables.generation()?);
        let read = || read::nft_tables(&mut nftables, &self.access.device);
        let tables = (generation != self.nft_generation).then(read).transpose()?;
        self.nftables = Some(nftables);
        self.nft_generation = generation;
        Ok(tables)
    }

    /// Replaces the cached legacy iptables tables, or else the nftables ones. nftables tables come
    /// first in the ruleset.
    fn replace_tables(&mut self, is_legacy: bool, tables: Vec<Table>) {
        let current_tables = &mut self.ruleset.tables;
        let legacy_start =
            current_tables.partition_point(|table| table.backend != Some(Backend::Legacy));
        let backend_range =
            if is_legacy { legacy_start..current_tables.len() } else { 0..legacy_start };
        if current_tables[backend_range.clone()] != tables {
            current_tables.splice(backend_range, tables);
            self.has_changed = true;
            self.docker_bridges = Some(self.ruleset.docker_bridges());
            self.logged_errors.clear();
        }
    }

    fn log_failure(&mut self, action: &str, error: &Error) {
        let message = format!("firewall: {action}: {error}");
        if !self.logged_errors.contains(&message) {
            tracing::warn!("{message}");
            self.logged_errors.push(message);
        }
    }
}

const POLL_INTERVAL: Duration = Duration::from_secs(1);
const LEGACY_POLL_INTERVAL: Duration = Duration::from_secs(5);
const MAX_BACKOFF: Duration = Duration::from_secs(10);
/// A rule edit that had no effect is retried this many times, after 1, 2, 4 … seconds, and then
/// only when the rules change.
const MAX_EDIT_RETRIES: u32 = 7;
