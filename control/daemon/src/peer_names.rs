//! Resolves the host names of peers with the system's resolver, on a thread that starts with the
//! first name. A failed lookup leaves a name's last addresses in use.

use std::collections::BTreeMap;
use std::net::{IpAddr, ToSocketAddrs};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::{Duration, Instant};
use std::{io, thread};

use base::privileges::{SandboxProfile, confine};
use model::ResolvedNames;

/// The time between lookups of a name while nothing arrives from its peer.
const SILENT_INTERVAL: Duration = Duration::from_secs(5);
/// The time between lookups otherwise.
const INTERVAL: Duration = Duration::from_secs(60);
const MAX_ADDRESSES: usize = 16;

type Answer = (String, io::Result<Vec<IpAddr>>);

#[derive(Default)]
pub(crate) struct PeerNames {
    pub(crate) resolved: ResolvedNames,
    lookups: BTreeMap<String, Lookup>,
    resolver: Option<(Sender<String>, Receiver<Answer>)>,
}

#[derive(Default)]
struct Lookup {
    started_at: Option<Instant>,
    is_running: bool,
    /// The packets from the name's peers at the last call of [`PeerNames::poll`].
    rx_packets: u64,
    last_rx: Option<Instant>,
    error: Option<String>,
}

impl PeerNames {
    /// Takes the answers, and starts the lookups that are due. `names` has the number of packets
    /// that have arrived from each name's peers. Returns whether any addresses have changed.
    pub(crate) fn poll(&mut self, names: &BTreeMap<String, u64>, now: Instant) -> bool {
        let answers =
            Vec::from_iter(self.resolver.iter().flat_map(|(_, answers)| answers.try_iter()));
        let mut has_changed = false;
        for (name, result) in answers {
            has_changed |= self.record(name, result);
        }
        self.lookups.retain(|name, lookup| names.contains_key(name) || lookup.is_running);
        self.resolved.retain(|name, _| names.contains_key(name));
        for (name, rx_packets) in names {
            if self.lookups.entry(name.clone()).or_default().begin_if_due(*rx_packets, now)
                && let Err(error) = self.request(name)
            {
                self.record(name.clone(), Err(error));
            }
        }
        has_changed
    }

    /// Why the last lookup of a name has failed, if it has.
    pub(crate) fn error(&self, name: &str) -> Option<&str> {
        self.lookups.get(name)?.error.as_deref()
    }

    fn request(&mut self, name: &str) -> io::Result<()> {
        let (requests, _) = match &self.resolver {
            Some(resolver) => resolver,
            None => self.resolver.insert(start_resolver()?),
        };
        requests.send(name.to_owned()).map_err(io::Error::other)
    }

    /// Returns whether the name's addresses have changed.
    fn record(&mut self, name: String, result: io::Result<Vec<IpAddr>>) -> bool {
        let lookup = self.lookups.entry(name.clone()).or_default();
        lookup.is_running = false;
        let old_error =
            std::mem::replace(&mut lookup.error, result.as_ref().err().map(ToString::to_string));
        match result {
            Ok(addresses) if self.resolved.get(&name) == Some(&addresses) => false,
            Ok(addresses) => {
                tracing::info!(name, ?addresses, "resolved a peer's host name");
                self.resolved.insert(name, addresses);
                true
            }
            Err(error) => {
                if old_error.is_none() {
                    tracing::warn!(name, %error, "cannot resolve a peer's host name");
                }
                false
            }
        }
    }
}

impl Lookup {
    fn begin_if_due(&mut self, rx_packets: u64, now: Instant) -> bool {
        if std::mem::replace(&mut self.rx_packets, rx_packets) != rx_packets {
            self.last_rx = Some(now);
        }
        let is_older = |time: Option<Instant>, age| time.is_none_or(|time| time + age <= now);
        let interval =
            if is_older(self.last_rx, SILENT_INTERVAL) { SILENT_INTERVAL } else { INTERVAL };
        let is_due = !self.is_running && is_older(self.started_at, interval);
        if is_due {
            self.started_at = Some(now);
            self.is_running = true;
        }
        is_due
    }
}

/// The thread is never joined, because a lookup cannot be cancelled.
fn start_resolver() -> io::Result<(Sender<String>, Receiver<Answer>)> {
    let (requests, names) = channel::<String>();
    let (answer_sender, answers) = channel();
    thread::Builder::new().name("resolver".to_owned()).spawn(move || {
        confine(SandboxProfile::Record);
        for name in names {
            let result = resolve(&name);
            // This fails only after the daemon has ended.
            let _ = answer_sender.send((name, result));
        }
    })?;
    Ok((requests, answers))
}

/// A name's usable addresses. They are sorted, so that a server's rotation of them is no change.
fn resolve(name: &str) -> io::Result<Vec<IpAddr>> {
    let addresses = (name, 0).to_socket_addrs()?.map(|address| address.ip().to_canonical());
    let mut addresses = Vec::from_iter(addresses.filter(|address| is_usable(*address)));
    addresses.sort_unstable();
    addresses.dedup();
    addresses.truncate(MAX_ADDRESSES);
    if addresses.is_empty() {
        return Err(io::Error::other("it has no address that another host can have"));
    }
    Ok(addresses)
}

fn is_usable(address: IpAddr) -> bool {
    let is_link_scoped = match address {
        IpAddr::V4(address) => address.is_broadcast(),
        IpAddr::V6(address) => address.is_unicast_link_local(),
    };
    !(is_link_scoped || address.is_unspecified() || address.is_loopback() || address.is_multicast())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_is_looked_up_more_often_while_its_peer_is_silent() {
        let (mut lookup, start) = (Lookup::default(), Instant::now());
        let is_due = |second: &u64| {
            let is_due =
                lookup.begin_if_due((*second).min(70), start + Duration::from_secs(*second));
            lookup.is_running = false;
            is_due
        };
        assert_eq!(Vec::from_iter((0..=85).filter(is_due)), [0, 60, 75, 80, 85]);
    }

    #[test]
    fn a_failed_lookup_keeps_the_last_addresses() {
        let mut names = PeerNames::default();
        let addresses = vec![IpAddr::from([192, 0, 2, 12])];
        assert!(names.record("b".to_owned(), Ok(addresses.clone())));
        assert!(!names.record("b".to_owned(), Err(io::Error::other("no server"))));
        assert_eq!((names.error("b"), &names.resolved["b"]), (Some("no server"), &addresses));
        assert!(!names.record("b".to_owned(), Ok(addresses)));
        assert_eq!(names.error("b"), None);
    }
}
