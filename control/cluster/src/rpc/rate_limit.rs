//! The RPC server's rate limit on new connections from non-members. Each costs a TLS handshake and
//! possibly a query to the other managers.
//!
//! Source addresses are hashed into a few buckets, so one flooding source locks out few others and
//! the total is limited too. Each bucket uses the generic cell rate algorithm (GCRA; ITU-T I.371,
//! annex A).

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use base::hash::fnv1a;
use tokio::time::Instant;

use crate::HostId;

const BUCKETS: usize = 32;
/// The sustained interval between connections in one bucket.
pub(crate) const EMISSION_INTERVAL: Duration = Duration::from_millis(100);
/// Connections that pass it at once.
pub(crate) const BURST: u32 = 64;

/// The rate limiter, with all its buckets.
#[derive(Debug)]
pub(crate) struct ConnectionLimiter {
    /// When each one has come to rest.
    rest: [Instant; BUCKETS],
    /// Where members last came from, which need not be where they listen. They are not held up there.
    members: BTreeMap<HostId, IpAddr>,
}

impl ConnectionLimiter {
    pub(crate) fn new(now: Instant) -> Self {
        Self { rest: [now; BUCKETS], members: BTreeMap::new() }
    }

    /// Whether somebody may connect now.
    pub(crate) fn admit(&mut self, from: IpAddr, now: Instant) -> bool {
        if self.members.values().any(|at| *at == from) {
            return true;
        }
        let rests = self.of(from);
        let next = now.max(*rests) + EMISSION_INTERVAL;
        let is_admitted = next <= now + BURST * EMISSION_INTERVAL;
        if is_admitted {
            *rests = next;
        }
        is_admitted
    }

    /// Notes that one who was admitted has turned out to be a member, who does not count.
    pub(crate) fn pardon(&mut self, host: HostId, from: IpAddr) {
        if self.members.insert(host, from) != Some(from) {
            let rests = self.of(from);
            *rests = rests.checked_sub(EMISSION_INTERVAL).unwrap_or(*rests);
        }
    }

    /// Whoever has one address of IPv6 may have all of its link.
    fn of(&mut self, from: IpAddr) -> &mut Instant {
        let hash = match from.to_canonical() {
            IpAddr::V4(from) => fnv1a(from.octets().into_iter()),
            IpAddr::V6(from) => fnv1a(from.octets().into_iter().take(8)),
        };
        &mut self.rest[usize::from(hash.to_le_bytes()[0]) % BUCKETS]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flood_keeps_no_member_out_who_has_been_here() {
        let [member, stranger] = ["2001:db8::1", "2001:db8::2"].map(|text| text.parse().unwrap());
        let now = Instant::now();
        let mut turnstiles = ConnectionLimiter::new(now);
        assert!(turnstiles.admit(member, now));
        turnstiles.pardon(HostId(1), member);
        let admitted = (0..1_000).filter(|_| turnstiles.admit(stranger, now)).count();
        assert_eq!(admitted, BURST as usize);
        assert!(
            turnstiles.admit(member, now) && turnstiles.admit(stranger, now + EMISSION_INTERVAL)
        );
    }
}
