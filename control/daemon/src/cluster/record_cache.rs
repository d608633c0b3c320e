//! `cluster-records.json`: the last known endpoints and services of other hosts. A host that starts
//! while others are down continues with them. The file is a cache, and may be deleted.

use std::time::{Duration, Instant};
use std::{fs, io};

use base::files::write_private;
use cluster::records::{Item, Records};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::ClusterSync;
use super::endpoints::remotes_of;
use super::unreachable::GraceReason;
use crate::handoff::HandoffRecords;
use crate::reconcile::LocalState;
use crate::reconcile::records::TASK_TABLE;

/// The write schedule of the cache file.
#[derive(Debug, Default)]
pub(super) struct RecordCache {
    is_outdated: bool,
    not_before: Option<Instant>,
}

impl RecordCache {
    pub(super) fn invalidate(&mut self) {
        self.is_outdated = true;
    }
}

#[derive(Serialize, Deserialize)]
struct CacheFile {
    hosts: Vec<HandoffRecords>,
    /// The applied services of the cluster and of other hosts.
    services: Vec<Value>,
}

impl ClusterSync {
    /// Adds the cached records to the objects of the first plan.
    pub(crate) fn load_record_cache(&mut self, local: &mut LocalState) {
        self.record_cache.is_outdated = true;
        if self.shared.view.members.is_empty() {
            return;
        }
        let text = fs::read(local.host().state.join(FILE_NAME));
        match text.and_then(|text| Ok(serde_json::from_slice(&text)?)) {
            Ok(CacheFile { hosts, services }) => {
                hosts
                    .iter()
                    .for_each(|cached| self.begin_grace(cached.host, GraceReason::Unconfirmed));
                self.import_records(local, hosts, services);
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => tracing::warn!(%error, "ignoring {FILE_NAME}, which cannot be read"),
        }
    }

    /// Writes the file if it is outdated, and was not written recently.
    pub(super) fn store_record_cache(&mut self, local: &LocalState, now: Instant) {
        let cache = &mut self.record_cache;
        if !cache.is_outdated || cache.not_before.is_some_and(|earliest| now < earliest) {
            return;
        }
        let started = Instant::now();
        let result = self.write_record_cache(local);
        let not_before = Some(now + MIN_INTERVAL.max(started.elapsed() * INTERVAL_FACTOR));
        self.record_cache = RecordCache { is_outdated: result.is_err(), not_before };
        if let Err(error) = result {
            self.warnings.warn(format!("cannot write {FILE_NAME}: {error}"));
        }
    }

    fn write_record_cache(&self, local: &LocalState) -> io::Result<()> {
        if self.remote_records.is_empty() && self.shared.catalog.services.is_empty() {
            return match fs::remove_file(local.host().state.join(FILE_NAME)) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
                removed => removed,
            };
        }
        // Plugin data is only valid while its host is alive.
        let is_cached =
            |item: &&Item| !matches!(item, Item::Data(record) if record.table != TASK_TABLE);
        let hosts = self.remote_records.iter().map(|(&host, records)| {
            let records: Records = records.iter().filter(is_cached).cloned().collect();
            let mut cached = HandoffRecords::new(host, &records);
            cached.remotes = remotes_of(local, host);
            cached
        });
        let services = self.services.applied_bodies();
        let text = serde_json::to_string(&CacheFile { hosts: hosts.collect(), services })?;
        write_private(&local.host().state, FILE_NAME, &text)
    }
}

const FILE_NAME: &str = "cluster-records.json";
const MIN_INTERVAL: Duration = Duration::from_secs(5);
/// Writing takes at most a fiftieth of the control thread's time.
const INTERVAL_FACTOR: u32 = 50;
