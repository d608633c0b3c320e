//! The underlay's sockets for ESP in UDP. They are opened with the first encrypted network, without
//! disturbing the VXLAN sockets, and kept until the underlay is reopened.

use std::fmt;
use std::time::Instant;

use super::port::RETRY_INTERVAL;

/// The state of the ESP sockets of an underlay that uses UDP sockets.
#[derive(Debug)]
pub enum Sockets {
    /// No encrypted network has needed them yet.
    Unwanted,
    /// The sockets are open.
    Open,
    /// Opening the sockets failed.
    Refused {
        /// The error text.
        reason: String,
        /// The time of the last attempt.
        tried: Instant,
    },
}

impl Sockets {
    pub(super) fn should_open(&self) -> bool {
        match self {
            Self::Unwanted => true,
            Self::Open => false,
            Self::Refused { tried, .. } => tried.elapsed() >= RETRY_INTERVAL,
        }
    }
}

/// The suffix of the I/O column in `show ports`.
impl fmt::Display for Sockets {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Unwanted | Self::Open => Ok(()),
            Self::Refused { reason, .. } => write!(f, ", encrypted networks unavailable: {reason}"),
        }
    }
}
