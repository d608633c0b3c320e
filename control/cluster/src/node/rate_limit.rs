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

const BUCKET_COUNT: usize = 32;
/// The GCRA emission interval: each bucket admits one connection per interval on average.
pub(crate) const EMISSION_INTERVAL: Duration = Duration::from_millis(100);
pub(crate) const MAX_BURST: u32 = 64;

#[derive(Debug)]
pub(crate) struct ConnectionLimiter {
    /// The theoretical arrival time (TAT) of each bucket, as in the generic cell rate algorithm.
    gcra_tats: [Instant; BUCKET_COUNT],
    /// The last source address of each member, which may differ from its listen address. These
    /// addresses are not rate-limited.
    member_addresses: BTreeMap<HostId, IpAddr>,
}

impl ConnectionLimiter {
    pub(crate) fn new(now: Instant) -> Self {
        Self { gcra_tats: [now; BUCKET_COUNT], member_addresses: BTreeMap::new() }
    }

    pub(crate) fn admit(&mut self, from: IpAddr, now: Instant) -> bool {
        if self.member_addresses.values().any(|address| *address == from) {
            return true;
        }
        let arrival_time = self.bucket_of(from);
        let next_arrival = now.max(*arrival_time) + EMISSION_INTERVAL;
        let is_admitted = next_arrival <= now + MAX_BURST * EMISSION_INTERVAL;
        if is_admitted {
            *arrival_time = next_arrival;
        }
        is_admitted
    }

    /// Exempts `from` from the rate limit once a connection from it has authenticated as member
    /// `host`, and refunds that connection.
    pub(crate) fn exempt(&mut self, host: HostId, from: IpAddr) {
        if self.member_addresses.insert(host, from) != Some(from) {
            let arrival_time = self.bucket_of(from);
            *arrival_time = arrival_time.checked_sub(EMISSION_INTERVAL).unwrap_or(*arrival_time);
        }
    }

    /// The bucket of an address. IPv6 addresses count by /64, since one client may own a whole
    /// prefix.
    fn bucket_of(&mut self, from: IpAddr) -> &mut Instant {
        let hash = match from.to_canonical() {
            IpAddr::V4(from) => fnv1a(from.octets().into_iter()),
            IpAddr::V6(from) => fnv1a(from.octets().into_iter().take(8)),
        };
        &mut self.gcra_tats[usize::from(hash.to_le_bytes()[0]) % BUCKET_COUNT]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn known_member_is_exempt_from_the_connection_rate_limit() {
        let [member, flooder] = ["2001:db8::1", "2001:db8::2"].map(|text| text.parse().unwrap());
        let now = Instant::now();
        let mut limiter = ConnectionLimiter::new(now);
        assert!(limiter.admit(member, now));
        limiter.exempt(HostId(1), member);
        let admitted_count = (0..1_000).filter(|_| limiter.admit(flooder, now)).count();
        assert_eq!(admitted_count, MAX_BURST as usize);
        assert!(limiter.admit(member, now) && limiter.admit(flooder, now + EMISSION_INTERVAL));
    }
}
