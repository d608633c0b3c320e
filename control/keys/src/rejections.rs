//! The incoming handshakes that have lately failed over a fingerprint. For a host that never
//! connects to its peer, they are the only sign of a changed key.

use std::collections::VecDeque;
use std::net::IpAddr;
use std::time::Duration;

use config::Fingerprint;

const MAX_SOURCES: usize = 64;
/// More than twice the longest delay between a peer's attempts.
const LIFETIME: Duration = Duration::from_secs(70);

/// Why an incoming handshake has failed. Nothing in it is authenticated.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Rejection {
    /// The client has offered a certificate with this unknown fingerprint.
    Offered(Fingerprint),
    /// The client has refused this host's certificate.
    Refused,
}

/// The last rejection of each source, with its time, oldest first.
#[derive(Debug, Default)]
pub(crate) struct Rejections(VecDeque<(IpAddr, Rejection, Duration)>);

impl Rejections {
    pub(crate) fn record(&mut self, source: IpAddr, rejection: Rejection, now: Duration) {
        self.forget(source);
        if self.0.len() == MAX_SOURCES {
            self.0.pop_front();
        }
        self.0.push_back((source, rejection, now));
    }

    pub(crate) fn forget(&mut self, source: IpAddr) {
        self.0.retain(|(other, ..)| *other != source);
    }

    pub(crate) fn recent(&self, now: Duration) -> Vec<(IpAddr, Rejection)> {
        let recent = self.0.iter().filter(|(.., time)| now < *time + LIFETIME);
        recent.map(|&(source, rejection, _)| (source, rejection)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejections_are_bounded_in_number_and_age() {
        let mut rejections = Rejections::default();
        for last in (0..67).chain([66]) {
            rejections.record([192, 0, 2, last].into(), Rejection::Refused, Duration::ZERO);
        }
        let recent = rejections.recent(Duration::ZERO);
        assert_eq!((recent.len(), recent[0].0), (MAX_SOURCES, [192, 0, 2, 3].into()));
        assert_eq!(rejections.recent(LIFETIME), []);
    }
}
