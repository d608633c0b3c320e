//! How often strangers may connect: each time costs a handshake, and perhaps a question to the other managers.
//!
//! Addresses share a few turnstiles by their hashes, so that one who floods keeps few others out, and all together have a
//! limit too. Each is the generic cell rate algorithm (ITU-T I.371, annex A).

use std::net::IpAddr;
use std::time::Duration;

use tokio::time::Instant;

use crate::model::fnv1a;

const COUNT: usize = 32;
/// From one connection to the next by the same one, in the long run.
pub(super) const PACE: Duration = Duration::from_millis(100);
/// Connections that pass it at once.
pub(super) const BURST: u32 = 64;

/// When each of them has come to rest.
#[derive(Debug)]
pub(super) struct Turnstiles([Instant; COUNT]);

impl Turnstiles {
    pub(super) fn new(now: Instant) -> Self {
        Self([now; COUNT])
    }

    /// Whether somebody may connect now.
    pub(super) fn admit(&mut self, from: IpAddr, now: Instant) -> bool {
        let rests = self.of(from);
        let next = now.max(*rests) + PACE;
        let is_admitted = next <= now + BURST * PACE;
        if is_admitted {
            *rests = next;
        }
        is_admitted
    }

    /// Does not count one who was admitted, and has turned out to be a member.
    pub(super) fn pardon(&mut self, from: IpAddr) {
        let rests = self.of(from);
        *rests = rests.checked_sub(PACE).unwrap_or(*rests);
    }

    /// Whoever has one address of IPv6 may have all of its link.
    fn of(&mut self, from: IpAddr) -> &mut Instant {
        let hash = match from.to_canonical() {
            IpAddr::V4(from) => fnv1a(from.octets().into_iter()),
            IpAddr::V6(from) => fnv1a(from.octets().into_iter().take(8)),
        };
        &mut self.0[usize::from(hash.to_le_bytes()[0]) % COUNT]
    }
}
