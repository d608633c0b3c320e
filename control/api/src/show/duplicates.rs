//! `show duplicates`: MAC addresses recently seen on more than one port (moves and damping).

use dataplane::time::Tick;
use pipelines::tables::duplicates::Outcome;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use switch::Switch;
use switch::duplicates::Row;

use super::table::{Table, or_dash, seconds_cell};

/// The body of `/v1/duplicates`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct View {
    /// The duplicates, sorted by network and MAC address.
    pub duplicates: Vec<Duplicate>,
    /// Events not recorded because too many occurred at once.
    pub missed: u64,
}

/// A MAC address seen on a port other than its own.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
pub struct Duplicate {
    /// The network's name.
    pub network: String,
    /// The MAC address.
    pub mac: String,
    /// The port on which the address is configured, is held or was last seen; `gateway` for
    /// heddle's own address. Null if no endpoint of the network has it.
    pub belongs: Option<String>,
    /// The name of the port where it was seen.
    pub seen_at: String,
    /// The action taken.
    pub state: State,
    /// Frames that moved the address or were dropped.
    pub count: u64,
    /// Seconds since the last such frame.
    pub age: u32,
    /// Remaining hold-down time, in seconds.
    pub held: Option<u32>,
}

/// The action taken for a duplicate MAC address.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema,
)]
#[serde(rename_all = "snake_case")]
pub enum State {
    /// The address moved to the new port.
    Moved,
    /// The address moved too often. Frames from the new port are dropped during the hold-down.
    Damped,
    /// The address is configured on another port, or on none. Frames from this port are dropped.
    Misplaced,
}

impl View {
    /// Builds the view from the switch's current state.
    pub fn of(switch: &Switch) -> Self {
        let now = switch.plane.now().tick();
        let mut duplicates: Vec<_> =
            switch.lans.duplicates().rows().map(|row| Duplicate::from_row(row, now)).collect();
        duplicates.sort();
        let missed = switch.plane.duplicates().map(|events| events.missed()).sum();
        Self { duplicates, missed }
    }

    /// Formats the view for the terminal.
    pub fn text(&self) -> String {
        let table = Table::builder(&self.duplicates, "no duplicate MAC addresses")
            .left("network", |row| &row.network)
            .left("mac", |row| &row.mac)
            .left("home port", |row| or_dash(row.belongs.as_ref()))
            .left("seen on", |row| &row.seen_at)
            .left("state", |row| match row.state {
                State::Moved => "moved",
                State::Damped => "damped",
                State::Misplaced => "misplaced",
            })
            .right("count", |row| row.count)
            .right("age", |row| seconds_cell(Some(row.age)))
            .right("hold-down", |row| seconds_cell(row.held))
            .build();
        match self.missed {
            0 => table.to_string(),
            missed => format!("{table}and {missed} events not recorded (too many at once)\n"),
        }
    }
}

impl Duplicate {
    fn from_row(row: &Row, now: Tick) -> Self {
        let (state, held) = match row.outcome {
            Outcome::Moved => (State::Moved, None),
            Outcome::Damped(until) => (State::Damped, Some(now.age(until)).filter(|&s| s > 0)),
            Outcome::Misplaced => (State::Misplaced, None),
        };
        Self {
            network: row.network.clone(),
            mac: row.key.mac().to_string(),
            belongs: row.belongs.as_ref().map(|port| port.name().to_owned()),
            seen_at: row.seen_at.name().to_owned(),
            state,
            count: row.count,
            age: row.last.age(now),
            held,
        }
    }
}
