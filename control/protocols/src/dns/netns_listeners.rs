//! DNS listeners at 127.0.0.11, one per container namespace that has a heddle port. The DNS thread
//! opens and closes them as containers come and go.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::time::{Duration, Instant};

use base::privileges::PrivilegedHelper;
use dataplane::device::netns::{self, Identity, Netns, identity_of};
use dataplane::ids::SegmentId;
use model::{Change, Endpoint};

use super::netns_sockets::{NetnsSockets, OpenError};
use super::zone::Zones;

/// How often namespaces are scanned while one is missing, and otherwise.
const SCAN_INTERVAL: Duration = Duration::from_millis(250);
const IDLE_SCAN_INTERVAL: Duration = Duration::from_secs(1);
/// The pause after a scan is this multiple of the scan's duration, up to [`MAX_SCAN_PAUSE`].
const SCAN_IDLE_FACTOR: u32 = 100;
const MAX_SCAN_PAUSE: Duration = Duration::from_secs(2);
/// Wait before retrying a namespace in which binding failed.
const BIND_RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// Namespaces entered per scan, so that queries are not starved.
const MAX_OPENS_PER_SCAN: usize = 32;

/// The namespaces that should have a DNS listener, and those that have one.
#[derive(Default)]
pub(super) struct NetnsListeners {
    /// The endpoints in each namespace, by its name or path, with their networks.
    wanted: BTreeMap<String, BTreeMap<String, SegmentId>>,
    served: HashMap<Identity, usize>,
    /// Where it did not go, and when.
    refused: HashMap<Identity, Duration>,
    due: Duration,
}

/// The DNS sockets in one container's namespace.
pub(super) struct NetnsListener {
    pub(super) sockets: NetnsSockets,
    /// The networks whose names are known there.
    pub(super) scope: Vec<SegmentId>,
}

impl NetnsListeners {
    /// Takes up which endpoints there are.
    pub(super) fn follow(&mut self, change: &Change) {
        match change {
            _ if change.is_of_host_port() => return,
            Change::EndpointAdded(endpoint) => self.add(endpoint),
            Change::EndpointRemoved(endpoint) => self.remove(endpoint),
            Change::EndpointChanged { old, new } => {
                self.remove(old);
                self.add(new);
            }
            Change::NetworkChanged { .. } => {}
            _ => return,
        }
        self.due = Duration::ZERO;
    }

    /// When containers are to be looked for next; never without any.
    pub(super) fn due(&self) -> Option<Duration> {
        (!self.wanted.is_empty() || !self.served.is_empty()).then_some(self.due)
    }

    /// Serves containers that are there, and lets go of those that are gone: as long as it holds a socket inside,
    /// a namespace lives on. `open` are the served ones, by numbers that `number` gives.
    pub(super) fn look(
        &mut self,
        porter: &PrivilegedHelper,
        zones: &Zones,
        open: &mut HashMap<usize, NetnsListener>,
        mut number: impl FnMut() -> usize,
        now: Duration,
    ) -> Vec<usize> {
        let began = Instant::now();
        let places: Vec<String> = self.wanted.keys().cloned().collect();
        let found = porter.ask(move || identities(&places)).unwrap_or_default();
        let is_complete = found.iter().all(Result::is_ok);
        let there = self.there(found, zones);
        let gone: HashSet<usize> = self
            .served
            .iter()
            .filter(|(id, _)| !there.contains_key(id))
            .map(|(_, home)| *home)
            .collect();
        self.served.retain(|_, home| !gone.contains(home));
        open.retain(|home, _| !gone.contains(home));
        self.refused
            .retain(|id, since| there.contains_key(id) && now < *since + BIND_RETRY_INTERVAL);
        let mut new = Vec::new();
        for (id, (place, scope)) in there {
            if let Some(home) = self.served.get(&id).and_then(|home| open.get_mut(home)) {
                home.scope = scope;
            } else if new.len() < MAX_OPENS_PER_SCAN && !self.refused.contains_key(&id) {
                match NetnsListener::open(porter, &place, scope) {
                    Ok(home) => {
                        let number = number();
                        self.served.insert(id, number);
                        open.insert(number, home);
                        new.push(number);
                    }
                    Err(error) => {
                        tracing::debug!(
                            netns = place,
                            %error,
                            "cannot listen for DNS queries at 127.0.0.11"
                        );
                        self.refused.insert(id, now);
                    }
                }
            }
        }
        let wait = match new.len() {
            MAX_OPENS_PER_SCAN => Duration::ZERO,
            0 if is_complete => IDLE_SCAN_INTERVAL,
            _ => SCAN_INTERVAL,
        };
        self.due = now + wait.max(pause_after(began.elapsed()));
        new
    }

    /// The namespaces that exist, each with a name or path of it and the networks that are in it. heddle's own is
    /// none of them, nor one with a network that wants no names there.
    fn there(
        &self,
        identities: Vec<Result<Option<Identity>, netns::Error>>,
        zones: &Zones,
    ) -> HashMap<Identity, (String, Vec<SegmentId>)> {
        let mut there: HashMap<Identity, (String, Vec<SegmentId>)> = HashMap::new();
        let mut unwanted = HashSet::new();
        for ((place, endpoints), id) in self.wanted.iter().zip(identities) {
            let Ok(Some(id)) = id else { continue };
            let (_, scope) = there.entry(id).or_insert_with(|| (place.clone(), Vec::new()));
            for segment in endpoints.values() {
                let Some(network) = zones.network(*segment) else { continue };
                if !network.spec.dns.loopback {
                    unwanted.insert(id);
                }
                if !scope.contains(segment) {
                    scope.push(*segment);
                }
            }
        }
        there.retain(|id, (_, scope)| !scope.is_empty() && !unwanted.contains(id));
        let name = |segment: &SegmentId| zones.network(*segment).map(|network| &network.spec.name);
        there.values_mut().for_each(|(_, scope)| scope.sort_by_key(name));
        there
    }

    fn add(&mut self, endpoint: &Endpoint) {
        // Engines answer there themselves.
        let device = &endpoint.spec.device;
        if let Some(netns) = device.netns().filter(|_| !device.is_an_engines()) {
            let endpoints = self.wanted.entry(netns.to_string()).or_default();
            endpoints.insert(endpoint.spec.name.clone(), endpoint.segment);
        }
    }

    fn remove(&mut self, endpoint: &Endpoint) {
        let netns = endpoint.spec.device.netns().map(ToString::to_string);
        let Some((netns, endpoints)) =
            netns.and_then(|n| Some((n.clone(), self.wanted.get_mut(&n)?)))
        else {
            return;
        };
        endpoints.remove(&endpoint.spec.name);
        if endpoints.is_empty() {
            self.wanted.remove(&netns);
        }
    }
}

impl NetnsListener {
    /// Has sockets opened inside a namespace. They stay there.
    fn open(
        porter: &PrivilegedHelper,
        place: &str,
        scope: Vec<SegmentId>,
    ) -> Result<Self, OpenError> {
        let place = place.to_owned();
        let sockets = porter.ask(move || NetnsSockets::open(&Netns::open(place)?))??;
        Ok(Self { sockets, scope })
    }
}

/// Which namespaces these are; `None` for heddle's own.
fn identities(places: &[String]) -> Vec<Result<Option<Identity>, netns::Error>> {
    let own = identity_of("/proc/self/ns/net").ok();
    places
        .iter()
        .map(|place| identity_of(place).map(|id| Some(id).filter(|id| Some(*id) != own)))
        .collect()
}

/// The pause after a scan of this duration.
fn pause_after(scan: Duration) -> Duration {
    scan.saturating_mul(SCAN_IDLE_FACTOR).min(MAX_SCAN_PAUSE)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stalled_scan_does_not_suspend_scanning() {
        let pauses = [2, 20_000].map(Duration::from_millis).map(pause_after);
        assert_eq!(pauses, [Duration::from_millis(200), MAX_SCAN_PAUSE]);
    }
}
