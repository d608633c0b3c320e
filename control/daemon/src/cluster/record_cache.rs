//! `cluster-records.json`: the last known endpoints and services of other hosts. A host that starts
//! while others are down continues with them. The file is a cache, and may be deleted.

use std::io;
use std::time::{Duration, Instant};

use base::state_files::CLUSTER_RECORDS;
use cluster::records::Item;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::ClusterSync;
use super::endpoints::remotes_of;
use super::hosts::GraceReason;
use super::identities::{IDENTITY_TABLE, LABEL_TABLE};
use crate::handoff::HandoffRecords;
use crate::reconcile::LocalState;
use crate::reconcile::records::TASK_TABLE;

/// Tracks when the cache file must next be written.
#[derive(Debug, Default)]
pub(super) struct RecordCache {
    pub(super) is_outdated: bool,
    earliest_write: Option<Instant>,
}

#[derive(Serialize, Deserialize)]
struct CacheFile {
    hosts: Vec<HandoffRecords>,
    /// The JSON bodies of the applied services that the cluster or other hosts own.
    services: Vec<Value>,
}

impl ClusterSync {
    /// Loads the cached records of other hosts, so that they are part of the initial configuration.
    pub(crate) fn load_record_cache(&mut self, local: &mut LocalState) {
        self.record_cache.is_outdated = true;
        if self.state.shared.view.members.is_empty() {
            return;
        }
        match CLUSTER_RECORDS.load(&local.host().state).flatten() {
            Some(CacheFile { hosts, services }) => {
                for cached in &hosts {
                    self.state.hosts.begin_grace(cached.host, GraceReason::Unconfirmed);
                }
                self.services.force_resolve();
                self.import_records(local, hosts, services);
            }
            None => local.switch.keep_host_rules(),
        }
    }

    /// Writes the cache file now if it is outdated.
    pub(crate) fn flush_record_cache(&mut self, local: &LocalState) {
        self.record_cache.earliest_write = None;
        self.update_record_cache(local, Instant::now());
    }

    /// Writes the cache file if it is outdated, and was not written recently.
    pub(super) fn update_record_cache(&mut self, local: &LocalState, now: Instant) {
        let RecordCache { is_outdated, earliest_write } = self.record_cache;
        if !is_outdated || earliest_write.is_some_and(|earliest| now < earliest) {
            return;
        }
        let started = Instant::now();
        let result = self.write_record_cache(local);
        let write_interval = MIN_WRITE_INTERVAL.max(started.elapsed() * WRITE_TIME_FACTOR);
        self.record_cache = RecordCache {
            is_outdated: result.is_err(),
            earliest_write: Some(now + write_interval),
        };
        if let Err(error) = result {
            self.state.warnings.warn(format!("cannot write {}: {error}", CLUSTER_RECORDS.name));
        }
    }

    fn write_record_cache(&self, local: &LocalState) -> io::Result<()> {
        if self.state.hosts.records.is_empty() && self.shared().catalog.services.is_empty() {
            return CLUSTER_RECORDS.remove(&local.host().state);
        }
        // Plugin data other than swarm tasks and what access rules need is not cached: it is valid
        // only while the host that published it is alive.
        let is_cacheable = |item: &&Item| !matches!(item, Item::Data(record) if ![TASK_TABLE, IDENTITY_TABLE, LABEL_TABLE].contains(&&*record.table));
        let hosts = self.state.hosts.records.iter().map(|(&host, records)| {
            let items = records.iter().filter(is_cacheable);
            HandoffRecords::new(host, items, remotes_of(local, host), false)
        });
        let services = self.services.applied_bodies();
        CLUSTER_RECORDS.store(&local.host().state, &CacheFile { hosts: hosts.collect(), services })
    }
}

const MIN_WRITE_INTERVAL: Duration = Duration::from_secs(5);
/// The minimum interval between cache writes, as a multiple of the last write's duration. It limits
/// writing to 2 % of the control thread's time.
const WRITE_TIME_FACTOR: u32 = 50;
