//! The client side of record sync: a loop that long-polls one other host and applies its responses
//! to the replica store.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::sync::{oneshot, watch};
use tokio::task::yield_now;
use tokio::time::{Instant, sleep, timeout};

use super::super::HostId;
use super::super::desk::RECORDS;
use super::super::envoy::{PATIENCE, PAUSE};
use super::super::line::Line;
use super::super::records::Said;
use super::super::relays::{Wanted, Whose};
use super::super::sheet::{Edition, Part, Source, Unsound};
use super::{Answer, Asked, Library, Question, REVIEW};

/// The estimated time to parse one byte of a response.
const READING: Duration = Duration::from_nanos(10);
/// The shortest delay between a response and the next request.
const BREATH: Duration = Duration::from_millis(5);

/// Carries sync requests to another host.
pub(in crate::cluster) trait Way {
    /// What it answers, if it does.
    async fn question(&mut self, question: &Question) -> Option<Option<Answer>>;
}

impl Way for Line {
    async fn question(&mut self, question: &Question) -> Option<Option<Answer>> {
        timeout(REVIEW + PATIENCE, self.ask(RECORDS, question)).await.ok()?.ok()
    }
}

/// The progress of sync with one host.
#[derive(Debug, Default)]
pub(super) struct Talk {
    /// What it knows all about, if nothing was interrupted or left out since.
    pub(super) known: Option<Edition>,
    /// What did not fit to what was known, and editions that did not fit as a whole.
    pub(super) doubts: BTreeMap<Source, Option<Edition>>,
    /// How long it took to take up the last answer.
    spent: Duration,
}

impl Talk {
    /// What to ask another host for. What is in doubt is asked for as a whole, or not until there is something newer.
    pub(super) fn question(&self, library: &Library, host: HostId, networks: &Wanted) -> Question {
        let ask =
            |(vni, whose): (&u32, &Whose)| (*vni, Asked { whose: *whose, sheets: BTreeMap::new() });
        let mut networks: BTreeMap<_, _> = networks.iter().map(ask).collect();
        if self.known.is_none() {
            let shelves = library.shelves.borrow();
            let there =
                shelves.sheets.iter().map(|(source, filed)| (source, Some(filed.sheet.edition)));
            for (source, edition) in
                there.chain(self.doubts.iter().map(|(source, edition)| (source, *edition)))
            {
                let Some(asked) = networks.get_mut(&source.vni) else { continue };
                match edition {
                    Some(edition) if asked.whose == Whose::All || source.host == host => {
                        asked.sheets.insert(source.host, edition);
                    }
                    _ => _ = asked.sheets.remove(&source.host),
                }
            }
        }
        Question { known: self.known, networks }
    }

    /// Takes up what the other host has answered. Who says something else is told at once, since nobody may wait for the rest.
    pub(super) async fn take(
        &mut self,
        library: &Library,
        answer: Answer,
        mut tell: impl FnMut(HostId),
    ) {
        let mut last = None;
        let octets: usize = answer.sheets.iter().map(Part::size).sum();
        let reading = READING * u32::try_from(octets).unwrap_or(u32::MAX);
        (self.known, self.spent) = (answer.edition, reading);
        for part in answer.sheets {
            let Part { source, edition, is_whole, .. } = part;
            if last.replace(source) >= Some(source) {
                break;
            }
            let begun = Instant::now();
            self.doubts.remove(&source);
            match library.take(part) {
                Ok(true) => tell(source.host),
                Ok(false) => {}
                Err(error) => {
                    tracing::debug!(?source, %error, "record set update rejected");
                    self.known = None;
                    self.doubts.insert(source, is_whole.then_some(edition));
                    // Of any other, nobody knows whose it is.
                    if matches!(error, Unsound::Long) {
                        tell(source.host);
                    }
                }
            }
            self.spent += begun.elapsed();
            yield_now().await;
        }
    }
}

/// Asks a host for what is wanted of it, and tells what becomes known by that. It is asked for more when that counts here,
/// so that nobody has this host remember more and more.
pub(in crate::cluster) async fn listen(
    host: HostId,
    mut way: impl Way,
    library: &Library,
    mut wanted: watch::Receiver<Wanted>,
    mut tell: impl FnMut(HostId, Said),
) {
    let (mut talk, mut compared) = (Talk::default(), Instant::now());
    loop {
        if compared.elapsed() >= REVIEW {
            (talk, compared) = (Talk::default(), Instant::now());
        }
        if wanted.has_changed().unwrap_or_default() {
            talk.known = None;
        }
        let networks = wanted.borrow_and_update().clone();
        let question = talk.question(library, host, &networks);
        let answer = tokio::select! {
            // So that a simulation repeats itself.
            biased;
            answer = way.question(&question) => answer,
            _ = wanted.changed() => {
                talk.known = None;
                continue;
            }
        };
        let Some(answer) = answer else {
            talk.known = None;
            sleep(PAUSE).await;
            continue;
        };
        let Some(answer) = answer else {
            sleep(BREATH).await;
            continue;
        };
        let mut holds = Vec::new();
        let tell = |host| {
            let (hold, counts) = oneshot::channel();
            tell(host, Said { hold: Some(hold), ..library.said(host) });
            holds.push(counts);
        };
        talk.take(library, answer, tell).await;
        for counts in holds {
            // It is never sent anything.
            let _ = counts.await;
        }
        // So that nobody keeps this host busy.
        sleep(BREATH.max(3 * talk.spent)).await;
    }
}
