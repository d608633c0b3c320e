//! What each event may cost each kind of traffic. The manual shows this table.

use tests::prelude::*;

use super::event::Event::{self, *};
use super::probe::Probe;
use super::route::Class;
use Cost::*;

/// Peers do not declare a host dead that is silent for less than this.
const UNNOTICED_SILENCE: Duration = Duration::from_secs(2);

const MANUAL_PATH: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/reference/operations.md");
const START_MARKER: &str = "<!-- generated: lifecycle -->\n";
const END_MARKER: &str = "<!-- end -->";

/// The most that an event may cost. Each class includes the ones before it, and none depends on the
/// machine's speed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Cost {
    /// No packet is lost, and requests get their replies while the event lasts.
    Nothing,
    /// No packet is lost, but replies may come only afterwards.
    Delay,
    /// Packets may be lost. No connection is reset, refused or moved to another backend.
    Loss,
    /// Requests may fail with an error.
    Errors,
}

/// The columns of the table.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Traffic {
    EstablishedLocal,
    EstablishedOverlay,
    NewLocal,
    NewOverlay,
    NewFromPeerToService,
    Encrypted,
    GatewayDns,
    LoopbackDns,
}

#[derive(Debug)]
pub(super) struct Row {
    title: &'static str,
    events: &'static [Event],
    /// Whether the row holds only for an event that ends within [`UNNOTICED_SILENCE`].
    is_brief: bool,
    /// In the order of [`Traffic`].
    costs: [Cost; Traffic::HEADINGS.len()],
}

/// The first row that matches applies.
const TABLE: &[Row] = &[
    row("reload", &[Reload], [Nothing; 8]),
    row(
        "upgrade, also a slow or failed one",
        &[Upgrade, SlowUpgrade, KilledUpgrade, RefusedUpgrade],
        [Nothing; 8],
    ),
    row(
        "restart or crash",
        &[Restart, Crash],
        [Nothing, Nothing, Delay, Delay, Delay, Loss, Delay, Delay],
    )
    .brief(),
    row(
        "a longer restart or crash; `SIGSTOP` until `SIGCONT`",
        &[Restart, Crash, CrashAndLateStart, Suspension],
        [Nothing, Nothing, Delay, Loss, Errors, Loss, Delay, Delay],
    ),
    row(
        "restart with another number of workers",
        &[RestartWithOtherWorkers],
        [Nothing, Nothing, Loss, Loss, Errors, Loss, Delay, Delay],
    ),
    row(
        "stop of any length, and a start",
        &[Stop, LongStop],
        [Nothing, Nothing, Loss, Loss, Errors, Loss, Loss, Errors],
    ),
];

const fn row(title: &'static str, events: &'static [Event], costs: [Cost; 8]) -> Row {
    Row { title, events, is_brief: false, costs }
}

impl Row {
    /// The row for an event that has lasted for `duration`.
    pub(super) fn of(event: Event, duration: Duration) -> &'static Self {
        let applies = |row: &&Self| {
            row.events.contains(&event) && (!row.is_brief || duration <= UNNOTICED_SILENCE)
        };
        TABLE.iter().find(applies).unwrap_or_else(|| panic!("no row for {event:?}"))
    }

    pub(super) fn cost(&self, probe: &Probe) -> Cost {
        self.costs[Traffic::of(probe) as usize]
    }

    const fn brief(self) -> Self {
        Self { is_brief: true, ..self }
    }

    fn markdown(&self) -> String {
        let limit = format!(", within {} s", UNNOTICED_SILENCE.as_secs());
        let limit = if self.is_brief { &*limit } else { "" };
        let costs = self.costs.map(|cost| format!("{cost:?}").to_lowercase());
        format!("| {}{limit} | {} |\n", self.title, costs.join(" | "))
    }
}

impl Traffic {
    const HEADINGS: [&str; 8] = [
        "established, local",
        "established, overlay",
        "new, local",
        "new, overlay",
        "new, from a peer to a VIP",
        "encrypted overlay",
        "DNS at the gateway",
        "DNS at 127.0.0.11",
    ];

    fn of(probe: &Probe) -> Self {
        let is_established = probe.kind.is_established();
        match probe.route.class {
            Class::Blocked | Class::Isolated => unreachable!("{probe} never passes"),
            Class::GatewayDns(_) => Self::GatewayDns,
            Class::LoopbackDns(_) => Self::LoopbackDns,
            Class::Encrypted => Self::Encrypted,
            Class::Local if is_established => Self::EstablishedLocal,
            Class::Overlay | Class::PeerToService if is_established => Self::EstablishedOverlay,
            Class::Local => Self::NewLocal,
            Class::Overlay => Self::NewOverlay,
            Class::PeerToService => Self::NewFromPeerToService,
        }
    }
}

#[test]
fn the_table_of_the_manual_is_current() {
    let committed_page = fs::read_to_string(MANUAL_PATH).unwrap();
    let (before, rest) = committed_page.split_once(START_MARKER).expect(START_MARKER);
    let (_, after) = rest.split_once(END_MARKER).expect(END_MARKER);
    let page = format!("{before}{START_MARKER}\n{}\n{END_MARKER}{after}", markdown());
    if std::env::var_os("HEDDLE_BLESS").is_some() {
        return fs::write(MANUAL_PATH, page).unwrap();
    }
    assert!(page == committed_page, "{MANUAL_PATH} is outdated: run this test with HEDDLE_BLESS=1");
}

fn markdown() -> String {
    let head = format!("| event | {} |\n", Traffic::HEADINGS.join(" | "));
    let rule = format!("|{}\n", "---|".repeat(Traffic::HEADINGS.len() + 1));
    [head, rule].into_iter().chain(TABLE.iter().map(Row::markdown)).collect()
}
