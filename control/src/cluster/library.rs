//! What hosts say of themselves, as far as this one has heard it, and how they hear of it from each other.
//!
//! Whoever asks is answered at once if there is something that he does not know, and otherwise as soon as there is. An
//! answer goes up to an edition of this host's library, and the next one begins there: what has been said is not said again.
//! Every few seconds, and after an interruption, both compare which editions of sheets they have instead: nothing is missed
//! for longer, whatever was lost before. What a host has said counts until it says something else, or is no longer in that
//! network.

mod talk;

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::rc::Rc;
use std::time::Duration;

use rustls::pki_types::CertificateDer;
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;
use tokio::time::{Instant, timeout};

use super::HostId;
use super::presence::Present;
use super::records::{Own, Said};
use super::relays::Whose;
use super::sheet::{Edition, Part, Pen, Sheet, Source, Unsound};
use crate::switch::since_epoch;

pub(super) use talk::{Way, listen};

/// Octets of memory for what one host says, which are never fewer than on the wire: some ten thousand endpoints.
const MOST: usize = 32 << 20;
/// Octets of an answer, unless one sheet alone has more: the rest comes with the next one.
const PAGE: usize = 4 << 20;
/// Octets of an answer at most, with what there is besides its records.
pub(super) const MOST_ANSWERED: usize = MOST + 2 * PAGE;
/// Editions of a sheet that are remembered. Whoever has heard of none of them hears all of it.
const EDITIONS: usize = 32;
/// How long a sheet is kept that does not count: managers may not have said yet who is in its network.
const GRACE: Duration = Duration::from_secs(60);
/// How long it takes at most until two hosts compare what they have.
const REVIEW: Duration = Duration::from_secs(10);

/// What is asked: what is new in some networks.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Question {
    /// Since this edition of the other host's library. Otherwise, besides what is there.
    pub(super) known: Option<Edition>,
    pub(super) networks: BTreeMap<u32, Asked>,
}

/// What is asked about a network.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Asked {
    whose: Whose,
    /// Which editions of sheets are there.
    sheets: BTreeMap<HostId, Edition>,
}

/// What is new.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Answer {
    /// Up to which edition of the library, if nothing was left out.
    pub(super) edition: Option<Edition>,
    /// In the order of their sources.
    pub(super) sheets: Vec<Part>,
}

/// All sheets that a host has: its own, and those of others in its networks.
#[derive(Debug)]
pub(super) struct Library {
    authority: CertificateDer<'static>,
    shelves: RefCell<Shelves>,
    /// Wakes those who wait for what this host says.
    own_news: Notify,
    /// Wakes those who wait for what any host says.
    all_news: Notify,
}

#[derive(Debug)]
struct Shelves {
    pen: Pen,
    /// The last one of anything here.
    edition: Edition,
    sheets: BTreeMap<Source, Filed>,
    around: Around,
    /// Those that were too much to take up.
    cut: BTreeSet<Source>,
}

/// In which networks this host is, and who else.
#[derive(Debug)]
struct Around {
    own: HostId,
    /// What this host has said last.
    said: Rc<Own>,
    /// Who is in its networks, as far as managers have said it.
    present: Option<Present>,
}

/// A sheet that is here.
#[derive(Debug)]
struct Filed {
    sheet: Sheet,
    /// Which editions were the last ones, each since an edition of the library.
    editions: VecDeque<(u64, Edition)>,
    /// Whether its host is in that network.
    counts: bool,
    /// When its host has changed it last, but for the time on the wire.
    changed: Instant,
    /// When it came here, or began or ceased to count.
    heard: Instant,
}

impl Library {
    /// With nothing in it. `start` is higher than that of every earlier one.
    pub(super) fn new(
        own: HostId,
        authority: CertificateDer<'static>,
        pen: Pen,
        start: u64,
    ) -> Self {
        let (edition, around) =
            (Edition { start, number: 0 }, Around { own, said: Rc::default(), present: None });
        let (sheets, cut, own_news, all_news) = Default::default();
        let shelves = RefCell::new(Shelves { pen, edition, sheets, around, cut });
        Self { authority, shelves, own_news, all_news }
    }

    /// Says this of this host from now on. Answers whose records count otherwise now, since its networks are others.
    pub(super) fn publish(&self, own: impl Into<Rc<Own>>) -> BTreeSet<HostId> {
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
    pub(super) fn seal_by(&self, pen: Pen) {
        self.shelves.borrow_mut().pen = pen;
        self.write();
    }

    /// Takes up who is in this host's networks. Answers whose records count otherwise now.
    pub(super) fn follow(&self, present: Option<Present>) -> BTreeSet<HostId> {
        let mut shelves = self.shelves.borrow_mut();
        if shelves.around.present == present {
            return BTreeSet::new();
        }
        let before = std::mem::replace(&mut shelves.around.present, present);
        self.wake();
        let others = shelves.arrange();
        // What a host had when it left a network is not what it has if it comes back.
        let Shelves { sheets, around, .. } = &mut *shelves;
        let is_listed = |present: &Option<Present>, Source { host, vni }| {
            Some(present.as_ref()?.get(&vni)?.contains(&host))
        };
        sheets.retain(|&source, _| {
            [&before, &around.present].map(|present| is_listed(present, source))
                != [Some(true), Some(false)]
        });
        others
    }

    /// All that a host says, as far as it counts.
    pub(super) fn said(&self, host: HostId) -> Said {
        let shelves = self.shelves.borrow();
        let is_cut = shelves.cut.range(all_of(host)).next().is_some();
        let mut said = Said { is_cut, ..Said::default() };
        for (source, filed) in shelves.of(host).filter(|(_, filed)| filed.counts) {
            filed.sheet.items().for_each(|item| said.put(source.vni, item));
        }
        said
    }

    /// Answers a question as soon as there is something to say; `None` if there is nothing for a while.
    pub(super) async fn answer(&self, asker: HostId, question: &Question) -> Option<Answer> {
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
        timeout(REVIEW, find).await.ok()
    }

    /// Answers a question if there is something to say.
    pub(super) fn find(&self, asker: HostId, question: &Question) -> Option<Answer> {
        self.shelves.borrow().answer(asker, question)
    }

    /// Takes up a part of a sheet. Answers whether its host says something else now.
    pub(super) fn take(&self, part: Part) -> Result<bool, Unsound> {
        let is_new = self.shelves.borrow_mut().take(&self.authority, part)?;
        if is_new {
            self.all_news.notify_waiters();
        }
        Ok(is_new)
    }

    fn write(&self) {
        match self.shelves.borrow_mut().write() {
            Ok(true) => self.wake(),
            Ok(false) => {}
            Err(error) => tracing::error!(%error, "others don't hear what this host has"),
        }
    }

    fn wake(&self) {
        self.own_news.notify_waiters();
        self.all_news.notify_waiters();
    }
}

impl Question {
    fn is_for_all(&self) -> bool {
        self.networks.values().any(|asked| asked.whose == Whose::All)
    }
}

impl Around {
    /// Whether a host is in a network with this one, or may be.
    fn counts(&self, Source { host, vni }: Source) -> bool {
        let is_there = |present: &Present| match present.get(&vni) {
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
            |present: &Present| present.get(&vni).is_some_and(|hosts| hosts.contains(&host));
        self.present.as_ref().is_none_or(others)
    }
}

/// Wherever a host may say something.
fn all_of(host: HostId) -> std::ops::RangeInclusive<Source> {
    Source { host, vni: 0 }..=Source { host, vni: u32::MAX }
}

impl Shelves {
    fn of(&self, host: HostId) -> impl Iterator<Item = (&Source, &Filed)> {
        self.sheets.range(all_of(host))
    }

    /// Finds which sheets count by now. Answers whose of others do that did not, or the other way round.
    fn arrange(&mut self) -> BTreeSet<HostId> {
        let next = self.edition.number + 1;
        let mut hosts = BTreeSet::new();
        self.sheets.retain(|source, filed| {
            let counts = self.around.counts(*source);
            if counts != std::mem::replace(&mut filed.counts, counts) {
                hosts.insert(source.host);
                filed.heard = Instant::now();
                // Nobody has been told of it while it did not count.
                filed.editions = [(next, filed.sheet.edition)].into();
            }
            counts || filed.heard.elapsed() < GRACE
        });
        self.cut.retain(|source| self.around.counts(*source));
        if !hosts.is_empty() {
            self.edition.number = next;
        }
        hosts.remove(&self.around.own);
        hosts
    }

    /// Has a sheet of this host for each of its networks, and for those that it has just left. Answers whether something
    /// in them is new.
    fn write(&mut self) -> Result<bool, Unsound> {
        let host = self.around.own;
        let mut all = self.around.said.by_network();
        let left: Vec<_> = self.of(host).map(|(source, _)| source.vni).collect();
        left.into_iter().for_each(|vni| _ = all.entry(vni).or_default());
        let next = Edition { number: self.edition.number + 1, ..self.edition };
        let none = Sheet::default();
        for (vni, items) in all {
            let source = Source { host, vni };
            let sheet = self.sheets.get(&source).map_or(&none, |filed| &filed.sheet);
            if let Some(sheet) = sheet.next(source, next, items, &self.pen)? {
                self.edition = next;
                self.file(source, sheet);
            }
        }
        Ok(self.edition == next)
    }

    /// Has another edition of a sheet, which is new in this one of the library.
    fn file(&mut self, source: Source, sheet: Sheet) -> &mut Filed {
        let now = Instant::now();
        let counts = self.around.counts(source);
        let editions = self.sheets.remove(&source).map(|filed| filed.editions);
        let mut editions = editions.unwrap_or_default();
        editions.truncate(EDITIONS - 1);
        editions.push_front((self.edition.number, sheet.edition));
        let filed = Filed { sheet, editions, counts, changed: now, heard: now };
        self.sheets.entry(source).or_insert(filed)
    }

    /// What somebody does not know.
    fn answer(&self, asker: HostId, question: &Question) -> Option<Answer> {
        let own = self.around.own;
        let known = question.known.filter(|known| known.start == self.edition.start);
        let may_hear = |vni: &u32| self.around.may_hear(asker, *vni);
        let hears_all = question.networks.keys().all(may_hear);
        let mut answer = Answer { edition: hears_all.then_some(self.edition), sheets: Vec::new() };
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
                Whose::Own => false,
                Whose::All => source.host != asker && filed.counts,
            };
            let has = match known {
                Some(known) => filed.at(known.number),
                None => asked.sheets.get(&source.host).copied(),
            };
            if !is_asked || has >= Some(filed.sheet.edition) || !may_hear(&source.vni) {
                continue;
            }
            if octets > PAGE {
                answer.edition = None;
                break;
            }
            let mut part = filed.sheet.part(*source, has);
            part.age = has.map(|_| filed.changed.elapsed());
            octets += part.size();
            answer.sheets.push(part);
        }
        (!answer.sheets.is_empty()).then_some(answer)
    }

    /// Takes up a part of a sheet. Answers whether its host says something else now.
    fn take(&mut self, authority: &CertificateDer<'_>, part: Part) -> Result<bool, Unsound> {
        let (source, none) = (part.source, Sheet::default());
        let known = self.sheets.get(&source).map_or(&none, |filed| &filed.sheet);
        let is_here = self.around.said.networks.contains(&source.vni);
        if source.host == self.around.own || !is_here || known.edition >= part.edition {
            return Ok(false);
        }
        let changed = part.age.and_then(|age| Instant::now().checked_sub(age));
        let sheet = known.with(part, authority, since_epoch())?;
        let counts = self.around.counts(source);
        if !counts {
            self.sheets.retain(|_, filed| filed.counts || filed.heard.elapsed() < GRACE);
        }
        let size = |(other, filed): (&Source, &Filed)| {
            if *other == source { 0 } else { filed.sheet.size }
        };
        let others: usize = if counts {
            self.of(source.host).map(size).sum()
        } else {
            // All that does not count has as much room as one host.
            self.sheets.iter().filter(|(_, filed)| !filed.counts).map(size).sum()
        };
        if others + sheet.size > MOST {
            self.cut.extend(counts.then_some(source));
            return Err(Unsound::Long);
        }
        self.cut.remove(&source);
        self.edition.number += 1;
        let filed = self.file(source, sheet);
        filed.changed = changed.unwrap_or(filed.heard);
        Ok(true)
    }
}

impl Filed {
    /// Which edition of it was there in one of the library, as far as that is remembered.
    fn at(&self, number: u64) -> Option<Edition> {
        self.editions.iter().find(|(since, _)| *since <= number).map(|(_, edition)| *edition)
    }
}

#[cfg(test)]
mod tests;
