//! The replica store: this host's copy of all record sets in its networks, and the server side of
//! record sync (anti-entropy). It lives on the cluster thread.
//!
//! A sync request is a long poll that returns as soon as there is something new. Each response ends
//! at a version of this store and the next starts there, so nothing is sent twice. Every few
//! seconds, and after an interruption, the hosts compare the versions of all record sets instead,
//! which bounds how long a loss lasts. A host's records are valid until it replaces them or leaves
//! the network.

mod sync_session;

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::rc::Rc;
use std::time::Duration;

use base::clock::since_epoch;
use serde::{Deserialize, Serialize};
use serde_json::value::to_raw_value;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout};

use super::relays::RecordScope;
use super::signed_set::{
    Items, RecordSet, RecordSetError, RecordSigner, SetDelta, SetVersion, Source,
};
use super::{LocalRecords, Records, RemoteRecords};
use crate::HostId;
use crate::pki::trust::ClusterTrust;
use crate::rpc::limits::{MAX_BYTES_PER_HOST, PAGE_BYTES};
use crate::state::network_members::{MembershipEpochs, NetworkPeers};

pub(crate) use sync_session::{SyncTransport, sync_from};

/// How many versions of a record set are remembered. A host that has none of them receives the
/// whole set.
const VERSION_HISTORY: usize = 32;
/// How long a record set is kept that is not in effect: the managers may not have reported its
/// network's hosts yet.
const INACTIVE_SET_TTL: Duration = Duration::from_secs(60);
/// The time between two full comparisons of versions with a host, in small networks and in the largest.
const ANTI_ENTROPY_INTERVAL: Duration = Duration::from_secs(10);
const MAX_ANTI_ENTROPY_INTERVAL: Duration = Duration::from_secs(600);
/// The TCP keepalive time of a sync connection, whose requests may wait for minutes.
pub(crate) const SYNC_KEEPALIVE: Duration = Duration::from_secs(15);

/// A request for changes in some networks.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct SyncRequest {
    /// Since this edition of the other host's library. Otherwise, besides what is there.
    pub(crate) known: Option<SetVersion>,
    pub(crate) networks: BTreeMap<u32, NetworkQuery>,
    /// How long to wait for a change. Earlier releases ignore it, and wait for [`ANTI_ENTROPY_INTERVAL`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    wait: Option<Duration>,
}

/// The part of a sync request for one network.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct NetworkQuery {
    whose: RecordScope,
    /// Which editions of sheets are there.
    sheets: BTreeMap<HostId, SetVersion>,
}

/// The changes that the requesting host lacks.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct SyncResponse {
    /// Up to which edition of the library, if nothing was left out.
    pub(crate) edition: Option<SetVersion>,
    /// In the order of their sources.
    pub(crate) sheets: Vec<SetDelta>,
}

/// All record sets on a host: its own, and those of other hosts in its networks.
#[derive(Debug)]
pub(crate) struct ReplicaStore {
    trust: ClusterTrust,
    shelves: RefCell<StoreState>,
    /// What was last read of each host.
    read: RefCell<BTreeMap<HostId, DecodedRecords>>,
    /// Wakes those who wait for what this host says.
    own_news: Notify,
    /// Wakes those who wait for what any host says.
    all_news: Notify,
}

/// The record sets, with the signer and the store's version.
#[derive(Debug)]
struct StoreState {
    pen: RecordSigner,
    /// The last one of anything here.
    edition: SetVersion,
    sheets: BTreeMap<Source, StoredSet>,
    /// What is on this host's own.
    written: Records,
    around: SyncScope,
    /// Those that were too much to take up.
    cut: BTreeSet<Source>,
}

/// A host's record sets by network, and the records decoded from them.
#[derive(Debug, Default)]
struct DecodedRecords {
    sheets: BTreeMap<u32, RecordSet>,
    records: Records,
    /// Whether others are missing.
    is_partial: bool,
}

/// The networks that this host is in, and the other hosts in them.
#[derive(Debug)]
struct SyncScope {
    own: HostId,
    /// What this host has said last.
    said: Rc<LocalRecords>,
    /// Who is in its networks, as far as managers have said it.
    present: Option<NetworkPeers>,
    stays: MembershipEpochs,
    /// Whose sheets are not passed on: who has just begun could not tell that they count no more.
    dead: BTreeSet<HostId>,
}

/// A record set in the store.
#[derive(Debug)]
struct StoredSet {
    sheet: RecordSet,
    /// At most so many octets of memory are taken by it.
    size: usize,
    /// The number of its host's stay.
    stay: u64,
    /// Which editions were the last ones, each since an edition of the library.
    editions: VecDeque<(u64, SetVersion)>,
    /// Whether its host is in that network, and has been since it wrote this.
    counts: bool,
    /// When it came here, or began or ceased to count.
    heard: Instant,
}

impl ReplicaStore {
    /// With nothing in it. `start` is higher than that of every earlier one.
    pub(crate) fn new(
        own: HostId,
        trust: impl Into<ClusterTrust>,
        pen: RecordSigner,
        start: u64,
    ) -> Self {
        let (said, present, stays, dead) = Default::default();
        let (edition, around) =
            (SetVersion { start, number: 0 }, SyncScope { own, said, present, stays, dead });
        let (sheets, written, cut, read, own_news, all_news) = Default::default();
        let shelves = RefCell::new(StoreState { pen, edition, sheets, written, around, cut });
        Self { trust: trust.into(), shelves, read, own_news, all_news }
    }

    /// Says this of this host from now on. Answers whose records count otherwise now, since its networks are others.
    pub(crate) fn publish(&self, own: impl Into<Rc<LocalRecords>>) -> BTreeSet<HostId> {
        let mut shelves = self.shelves.borrow_mut();
        let before = std::mem::replace(&mut shelves.around.said, own.into());
        let is_same = before.networks == shelves.around.said.networks;
        let others = if is_same { BTreeSet::new() } else { shelves.arrange() };
        drop(shelves);
        if !is_same {
            self.wake();
        }
        self.write();
        others
    }

    /// Seals by another certificate from now on.
    pub(crate) fn seal_by(&self, pen: RecordSigner) {
        self.shelves.borrow_mut().pen = pen;
        self.write();
    }

    /// Takes up who is in this host's networks. Answers whose records count otherwise now.
    pub(crate) fn follow(
        &self,
        present: Option<NetworkPeers>,
        stays: MembershipEpochs,
    ) -> BTreeSet<HostId> {
        let mut shelves = self.shelves.borrow_mut();
        if (&shelves.around.present, &shelves.around.stays) == (&present, &stays) {
            return BTreeSet::new();
        }
        (shelves.around.present, shelves.around.stays) = (present, stays);
        let mut others = shelves.arrange();
        drop(shelves);
        // They may have left where they are awaited.
        others.extend(
            self.read.borrow().iter().filter(|(_, read)| read.is_partial).map(|(host, _)| host),
        );
        self.wake();
        self.write();
        others
    }

    /// Takes up whether another host is dead.
    pub(crate) fn mourn(&self, host: HostId, is_dead: bool) {
        let StoreState { around, sheets, edition, .. } = &mut *self.shelves.borrow_mut();
        if is_dead {
            around.dead.insert(host);
        } else if around.dead.remove(&host) {
            edition.number += 1;
            // Some have not been told of them meanwhile.
            for (_, filed) in sheets.range_mut(all_of(host)) {
                filed.editions = [(edition.number, filed.sheet.edition)].into();
            }
            self.all_news.notify_waiters();
        }
    }

    /// All that a host says, as far as it counts. Only what has changed since the last time is read.
    pub(crate) fn said(&self, host: HostId) -> RemoteRecords {
        let (shelves, mut read) = (self.shelves.borrow(), self.read.borrow_mut());
        let DecodedRecords { sheets: before, mut records, .. } =
            read.remove(&host).unwrap_or_default();
        let sheets = shelves.of(host).filter(|(_, filed)| filed.counts);
        let sheets: BTreeMap<_, _> =
            sheets.map(|(source, filed)| (source.vni, filed.sheet.clone())).collect();
        let none = RecordSet::default();
        for &vni in before.keys().chain(sheets.keys()).collect::<BTreeSet<_>>() {
            let [old, new] = [&before, &sheets].map(|sheets| sheets.get(&vni).unwrap_or(&none));
            new.changes(old, |key, text| records.read((key, vni), text));
        }
        let is_awaited =
            |source| shelves.around.is_near(source) && !shelves.sheets.contains_key(&source);
        let networks = shelves.around.said.networks.iter().copied();
        let awaited: BTreeSet<_> =
            networks.filter(|&vni| is_awaited(Source { host, vni })).collect();
        let is_partial = !awaited.is_empty();
        if is_partial || !sheets.is_empty() {
            read.insert(host, DecodedRecords { sheets, records: records.clone(), is_partial });
        }
        let is_cut = shelves.cut.range(all_of(host)).next().is_some();
        RemoteRecords { records, awaited, is_cut, hold: None }
    }

    /// Answers a question as soon as there is something to say; `None` if there is nothing for a while.
    pub(crate) async fn answer(
        &self,
        asker: HostId,
        question: &SyncRequest,
    ) -> Option<SyncResponse> {
        let news = if question.is_for_all() { &self.all_news } else { &self.own_news };
        let find = async {
            loop {
                // It hears of all that comes from here on.
                let news = news.notified();
                if let Some(answer) = self.find(asker, question) {
                    return answer;
                }
                news.await;
            }
        };
        timeout(question.wait(), find).await.ok()
    }

    /// The number of other hosts in this host's largest network.
    fn peer_count(&self) -> usize {
        let shelves = self.shelves.borrow();
        let networks = shelves.around.present.iter().flat_map(|present| present.values());
        networks.map(BTreeSet::len).max().unwrap_or_default()
    }

    /// Answers a question if there is something to say.
    pub(crate) fn find(&self, asker: HostId, question: &SyncRequest) -> Option<SyncResponse> {
        self.shelves.borrow().answer(asker, question)
    }

    /// Takes up a part of a sheet. Answers whether its host says something else now.
    pub(crate) fn take(&self, part: SetDelta) -> Result<bool, RecordSetError> {
        let is_new = self.shelves.borrow_mut().take(&self.trust, part)?;
        if is_new {
            self.all_news.notify_waiters();
        }
        Ok(is_new)
    }

    fn write(&self) {
        match self.shelves.borrow_mut().write() {
            Ok(true) => self.wake(),
            Ok(false) => {}
            Err(error) => {
                tracing::error!(%error, "cannot publish this host's records to the cluster")
            }
        }
    }

    fn wake(&self) {
        self.own_news.notify_waiters();
        self.all_news.notify_waiters();
    }
}

impl SyncRequest {
    fn wait(&self) -> Duration {
        self.wait.unwrap_or_default().clamp(ANTI_ENTROPY_INTERVAL, MAX_ANTI_ENTROPY_INTERVAL)
    }

    fn is_for_all(&self) -> bool {
        self.networks.values().any(|asked| asked.whose == RecordScope::All)
    }
}

impl SyncScope {
    /// Whether a sheet is of a host in a network with this one, and of its present stay there.
    fn counts(&self, source: Source, stay: u64) -> bool {
        self.is_near(source) && stay >= self.stays.of(source.host, source.vni)
    }

    /// Whether a host is in a network with this one, or may be.
    fn is_near(&self, Source { host, vni }: Source) -> bool {
        let is_there = |present: &NetworkPeers| match present.get(&vni) {
            Some(others) => others.contains(&host),
            // Managers have yet to say who is there: somebody who is near.
            None => present.values().any(|others| others.contains(&host)),
        };
        let is_there = host == self.own || self.present.as_ref().is_none_or(is_there);
        self.said.networks.contains(&vni) && is_there
    }

    /// Whether a host may hear what is said in a network.
    fn may_hear(&self, host: HostId, vni: u32) -> bool {
        let others =
            |present: &NetworkPeers| present.get(&vni).is_some_and(|hosts| hosts.contains(&host));
        self.present.as_ref().is_none_or(others)
    }
}

/// Wherever a host may say something.
fn all_of(host: HostId) -> std::ops::RangeInclusive<Source> {
    Source { host, vni: 0 }..=Source { host, vni: u32::MAX }
}

impl StoreState {
    fn of(&self, host: HostId) -> impl Iterator<Item = (&Source, &StoredSet)> {
        self.sheets.range(all_of(host))
    }

    /// Finds which sheets count by now. Answers whose of others do that did not, or the other way round.
    fn arrange(&mut self) -> BTreeSet<HostId> {
        let next = self.edition.number + 1;
        let mut hosts = BTreeSet::new();
        self.sheets.retain(|source, filed| {
            let counts = self.around.counts(*source, filed.stay);
            if counts != std::mem::replace(&mut filed.counts, counts) {
                hosts.insert(source.host);
                filed.heard = Instant::now();
                // Nobody has been told of it while it did not count.
                filed.editions = [(next, filed.sheet.edition)].into();
            }
            counts || filed.heard.elapsed() < INACTIVE_SET_TTL
        });
        self.cut.retain(|source| self.around.is_near(*source));
        if !hosts.is_empty() {
            self.edition.number = next;
        }
        hosts.remove(&self.around.own);
        hosts
    }

    /// Has a sheet of this host for each of its networks, and for those that it has just left. Answers whether something
    /// in them is new.
    fn write(&mut self) -> Result<bool, RecordSetError> {
        let (host, none) = (self.around.own, RecordSet::default());
        let next = SetVersion { number: self.edition.number + 1, ..self.edition };
        let mut sheets = Vec::new();
        for (vni, items) in self.unwritten()? {
            let source = Source { host, vni };
            let sheet = self.sheets.get(&source).map_or(&none, |filed| &filed.sheet);
            let sheet = sheet.next(source, next, items, (&self.pen, self.around.stays.own))?;
            sheets.extend(sheet.map(|sheet| (source, sheet)));
        }
        self.written = self.around.said.records.clone();
        for (source, sheet) in sheets {
            self.edition = next;
            self.file(source, sheet);
        }
        Ok(self.edition == next)
    }

    /// What is not on each of these sheets yet, if only that it is nothing.
    fn unwritten(&self) -> Result<BTreeMap<u32, Items>, RecordSetError> {
        let LocalRecords { records, networks } = &*self.around.said;
        let there: BTreeSet<_> = self.of(self.around.own).map(|(source, _)| source.vni).collect();
        let mut all: BTreeMap<_, _> =
            networks.union(&there).map(|vni| (*vni, Items::new())).collect();
        let changes = records.changes(&self.written);
        // On a new sheet there is nothing yet of what was said before.
        let is_new = !networks.is_subset(&there);
        let first =
            records.iter().take_while(|_| is_new).filter(|item| !there.contains(&item.vni()));
        for (item, is_there) in changes.chain(first.map(|item| (item, true))) {
            if let Some(items) = all.get_mut(&item.vni()) {
                items.insert(item.key(), is_there.then(|| to_raw_value(item)).transpose()?);
            }
        }
        Ok(all)
    }

    /// Has another edition of a sheet, which is new in this one of the library.
    fn file(&mut self, source: Source, sheet: RecordSet) {
        let (size, stay, heard) = (sheet.size(), sheet.stay(), Instant::now());
        let counts = self.around.counts(source, stay);
        // Nobody has been told of it while it did not count.
        let editions =
            self.sheets.remove(&source).filter(|filed| filed.counts).map(|filed| filed.editions);
        let mut editions = editions.unwrap_or_default();
        editions.truncate(VERSION_HISTORY - 1);
        editions.push_front((self.edition.number, sheet.edition));
        self.sheets.insert(source, StoredSet { sheet, size, stay, editions, counts, heard });
    }

    /// What somebody does not know.
    fn answer(&self, asker: HostId, question: &SyncRequest) -> Option<SyncResponse> {
        let own = self.around.own;
        let known = question.known.filter(|known| known.start == self.edition.start);
        let may_hear = |vni: &u32| self.around.may_hear(asker, *vni);
        let hears_all = question.networks.keys().all(may_hear);
        let mut answer =
            SyncResponse { edition: hears_all.then_some(self.edition), sheets: Vec::new() };
        let all = if question.is_for_all() {
            self.sheets.range(..)
        } else {
            self.sheets.range(all_of(own))
        };
        let mut octets = 0;
        for (source, filed) in all {
            let Some(asked) = question.networks.get(&source.vni) else { continue };
            let is_asked = match asked.whose {
                _ if source.host == own => true,
                RecordScope::Own => false,
                RecordScope::All => {
                    source.host != asker && filed.counts && !self.around.dead.contains(&source.host)
                }
            };
            let has = match known {
                Some(known) => filed.at(known.number),
                None => asked.sheets.get(&source.host).copied(),
            };
            if !is_asked || has >= Some(filed.sheet.edition) || !may_hear(&source.vni) {
                continue;
            }
            if octets > PAGE_BYTES {
                answer.edition = None;
                break;
            }
            let part = filed.sheet.part(*source, has);
            octets += part.size();
            answer.sheets.push(part);
        }
        (!answer.sheets.is_empty()).then_some(answer)
    }

    /// Takes up a part of a sheet. Answers whether its host says something else now.
    fn take(&mut self, trust: &ClusterTrust, part: SetDelta) -> Result<bool, RecordSetError> {
        let (source, none) = (part.source, RecordSet::default());
        let known = self.sheets.get(&source).map_or(&none, |filed| &filed.sheet);
        let is_here = self.around.said.networks.contains(&source.vni);
        if source.host == self.around.own || !is_here || known.edition >= part.edition {
            return Ok(false);
        }
        let sheet = known.with(part, trust, since_epoch())?;
        let counts = self.around.counts(source, sheet.stay());
        if !counts {
            self.sheets.retain(|_, filed| filed.counts || filed.heard.elapsed() < INACTIVE_SET_TTL);
        }
        let size = |(other, filed): (&Source, &StoredSet)| {
            if *other == source { 0 } else { filed.size }
        };
        let others: usize = if counts {
            self.of(source.host).map(size).sum()
        } else {
            // All that does not count has as much room as one host.
            self.sheets.iter().filter(|(_, filed)| !filed.counts).map(size).sum()
        };
        if others + sheet.size() > MAX_BYTES_PER_HOST {
            self.cut.extend(counts.then_some(source));
            return Err(RecordSetError::Long);
        }
        self.cut.remove(&source);
        self.edition.number += 1;
        self.file(source, sheet);
        Ok(true)
    }
}

impl StoredSet {
    /// Which edition of it was there in one of the library, as far as that is remembered.
    fn at(&self, number: u64) -> Option<SetVersion> {
        self.editions.iter().find(|(since, _)| *since <= number).map(|(_, edition)| *edition)
    }
}

#[cfg(test)]
mod tests;
