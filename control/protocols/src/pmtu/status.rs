//! Path MTU state and counters, as `show peers` and the API report them.

use serde::{Deserialize, Serialize};

/// State of path MTU discovery for one peer.
#[derive(
    Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema,
)]
#[serde(rename_all = "snake_case")]
pub enum State {
    /// No result yet: the first probes are in flight.
    #[default]
    Base,
    /// The reported MTU is confirmed; larger sizes are being probed.
    Searching,
    /// The reported MTU is confirmed and is the largest size that passes.
    Complete,
    /// The peer answers, but even probes of the base MTU are lost.
    Error,
    /// The peer does not answer echo requests. The reported MTU is the device's, one from an ICMP
    /// error, or the last known value.
    Unanswered,
}

/// Probe and ICMP error counters for one peer.
#[derive(
    Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema,
)]
pub struct Counts {
    /// Probes sent.
    pub sent: u64,
    /// Probes answered.
    pub answered: u64,
    /// Probes lost, mostly because they exceeded the path MTU.
    pub lost: u64,
    /// ICMP "packet too big" errors that were accepted.
    pub too_big: u64,
    /// ICMP "packet too big" errors that were rejected: implausible MTU, or no matching packet.
    pub unbelieved: u64,
    /// Other ICMP "destination unreachable" errors.
    pub unreachable: u64,
}

/// Current path MTU status of one peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct Status {
    /// The path MTU in bytes, IP header included.
    pub mtu: u16,
    /// State of the discovery.
    pub state: State,
    /// Time since the MTU was last confirmed, in milliseconds.
    pub confirmed_ms: Option<u64>,
    /// The smoothed round-trip time, in microseconds.
    pub round_trip_us: Option<u64>,
    /// Probe and ICMP error counters.
    #[serde(flatten)]
    pub counts: Counts,
}

/// Received ICMP messages that belong to no path.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ignored {
    /// Echo replies for another process, of the wrong size, or too late.
    pub(crate) replies: u64,
    /// Errors about packets that were not sent from here to a peer.
    pub(crate) quotes: u64,
    /// Packets that were truncated, corrupt, or of another type.
    pub(crate) damaged: u64,
}
