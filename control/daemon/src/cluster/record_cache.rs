//! `cluster-records.json`: the last known endpoints and services of other hosts. A host that starts
//! while others are down continues with them. The file is a cache, and may be deleted.

use std::time::{Duration, Instant};
use std::{fs, io};

use base::files::write_private;
use cluster::records::{Item, Records};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::tasks::TASK_TABLE;
use super::unreachable::Silence;
use crate::Daemon;
use crate::hot_restart::HandoffRecords;

/// When the file has to be written.
#[derive(Debug, Default)]
pub(super) struct RecordCache {
    pub(super) is_outdated: bool,
    not_before: Option<Instant>,
}

#[derive(Serialize, Deserialize)]
struct Contents {
    hosts: Vec<HandoffRecords>,
    /// The services of the cluster and of other hosts that were in force.
    services: Vec<Value>,
}

impl Daemon {
    /// Adds the cached records to the objects of the first plan.
    pub(crate) fn load_record_cache(&mut self) {
        self.cluster.cache.is_outdated = true;
        if self.cluster.known.members.is_empty() {
            return;
        }
        let text = fs::read(self.host.state.join(FILE_NAME));
        match text.and_then(|text| Ok(serde_json::from_slice(&text)?)) {
            Ok(Contents { hosts, services }) => {
                hosts.iter().for_each(|one| self.begin_grace(one.host, Silence::Unconfirmed));
                self.hear_again(hosts, services);
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => tracing::warn!(%error, "ignoring {FILE_NAME}, which cannot be read"),
        }
    }

    /// Writes the file if it is outdated, and was not written recently.
    pub(super) fn store_record_cache(&mut self, now: Instant) {
        let cache = &mut self.cluster.cache;
        if !cache.is_outdated || cache.not_before.is_some_and(|earliest| now < earliest) {
            return;
        }
        let begun = Instant::now();
        let written = self.write_record_cache();
        let not_before = Some(now + MIN_INTERVAL.max(begun.elapsed() * INTERVAL_FACTOR));
        self.cluster.cache = RecordCache { is_outdated: written.is_err(), not_before };
        if let Err(error) = written {
            self.warn_once(format!("cannot write {FILE_NAME}: {error}"));
        }
    }

    fn write_record_cache(&self) -> io::Result<()> {
        if self.cluster.said.is_empty() && self.cluster.catalog.services.is_empty() {
            return match fs::remove_file(self.host.state.join(FILE_NAME)) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
                removed => removed,
            };
        }
        // Plugin data is only valid while its host is alive.
        let is_cached = |item: &&Item| !matches!(item, Item::Data(own) if own.table != TASK_TABLE);
        let hosts = self.cluster.said.iter().map(|(&host, all)| {
            let records: Records = all.iter().filter(is_cached).cloned().collect();
            let mut cached = HandoffRecords::new(host, &records);
            cached.remotes = self.remotes_of(host);
            cached
        });
        let services = self.cluster.services_of_others();
        let text = serde_json::to_string(&Contents { hosts: hosts.collect(), services })?;
        write_private(&self.host.state, FILE_NAME, &text)
    }
}

const FILE_NAME: &str = "cluster-records.json";
const MIN_INTERVAL: Duration = Duration::from_secs(5);
/// Writing takes at most a fiftieth of the control thread's time.
const INTERVAL_FACTOR: u32 = 50;
