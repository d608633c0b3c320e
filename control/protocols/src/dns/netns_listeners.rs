//! DNS listeners at 127.0.0.11, one per container namespace that has a heddle port. The DNS thread
//! opens and closes them as containers come and go.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::net::IpAddr;
use std::time::{Duration, Instant};

use base::descriptor_store::{DescriptorStore, Key, Kind};
use base::privileges::PrivilegedHelper;
use config::container::PODMAN_PREFIX;
use config::service::BackendTarget;
use dataplane::ids::SegmentId;
use mio::Registry;
use model::{Change, Endpoint};
use netdev::netns::{self, Identity, Netns, identity_of};

use super::netns_sockets::{NetnsSockets, OpenError};
use super::zone::Zones;

/// The interval between scans for container namespaces while an expected namespace is missing.
const SCAN_INTERVAL: Duration = Duration::from_millis(250);
const IDLE_SCAN_INTERVAL: Duration = Duration::from_secs(2);
/// The pause after a scan is this multiple of the scan's duration, up to [`MAX_SCAN_PAUSE`].
const SCAN_IDLE_FACTOR: u32 = 100;
const MAX_SCAN_PAUSE: Duration = Duration::from_secs(2);
const BIND_RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// The maximum number of namespaces in which one scan opens sockets, so that scanning does not delay queries.
const MAX_OPENS_PER_SCAN: usize = 32;

/// The namespaces that should have a DNS listener, and those that have one.
#[derive(Default)]
pub(super) struct NetnsListeners {
    /// For each namespace name or path, its endpoints and the network of each.
    endpoints_by_netns: BTreeMap<String, BTreeMap<String, SegmentId>>,
    ids_by_netns: HashMap<Identity, usize>,
    /// The listeners by ID. IDs are never reused.
    listeners_by_id: HashMap<usize, NetnsListener>,
    last_id: usize,
    /// When opening the sockets last failed, for each namespace where it did.
    failed_at: HashMap<Identity, Duration>,
    next_scan: Duration,
    store: DescriptorStore,
    /// Whether another process reads the sockets that come from the store.
    is_paused: bool,
}

pub(super) struct NetnsListener {
    pub(super) netns: Identity,
    pub(super) sockets: NetnsSockets,
    /// The networks whose names the container can resolve.
    pub(super) scope: Vec<SegmentId>,
    /// Whether another process reads the sockets.
    pub(super) is_paused: bool,
}

impl NetnsListeners {
    pub(super) fn new(store: DescriptorStore) -> Self {
        Self { store, ..Self::default() }
    }

    pub(super) fn apply(&mut self, change: &Change) {
        match change {
            _ if change.affects_host_port() => return,
            Change::EndpointAdded(endpoint) => self.add_endpoint(endpoint),
            Change::EndpointRemoved(endpoint) => self.remove_endpoint(endpoint),
            Change::EndpointChanged { old, new } => {
                self.remove_endpoint(old);
                self.add_endpoint(new);
            }
            Change::NetworkChanged { .. } => {}
            _ => return,
        }
        self.next_scan = Duration::ZERO;
    }

    /// The time of the next scan; `None` without containers.
    pub(super) fn next_deadline(&self) -> Option<Duration> {
        (!self.endpoints_by_netns.is_empty() || !self.listeners_by_id.is_empty())
            .then_some(self.next_scan)
    }

    pub(super) fn len(&self) -> usize {
        self.listeners_by_id.len()
    }

    pub(super) fn find(&self, number: usize) -> Option<&NetnsListener> {
        self.listeners_by_id.get(&number)
    }

    pub(super) fn number_of(&self, netns: Identity) -> Option<usize> {
        self.ids_by_netns.get(&netns).copied()
    }

    pub(super) const fn is_paused(&self) -> bool {
        self.is_paused
    }

    /// The networks whose names a client of a gateway can resolve. Besides the gateway's network, a Podman container gets all its other
    /// networks, because its resolver treats the first gateway's NXDOMAIN as final. That requires anti-spoofing, without which the source
    /// address does not identify the container.
    pub(super) fn gateway_scope(
        &self,
        zones: &Zones,
        segment: SegmentId,
        client: IpAddr,
    ) -> Vec<SegmentId> {
        let endpoints_in_netns = || {
            zones.network(segment).filter(|network| network.spec.anti_spoof)?;
            let client_endpoint =
                zones.model().resident(segment, &BackendTarget::Address(client, None))?;
            let spec = &client_endpoint.endpoint?.spec;
            let netns = spec.device.netns().filter(|_| spec.name.starts_with(PODMAN_PREFIX))?;
            self.endpoints_by_netns.get(&netns.to_string())
        };
        let other_segments = endpoints_in_netns().into_iter().flat_map(BTreeMap::values).copied();
        [segment].into_iter().chain(other_segments.filter(|id| *id != segment)).collect()
    }

    /// Opens listeners in new containers. Closes the listeners of removed containers, because an open socket keeps its namespace alive.
    pub(super) fn scan(
        &mut self,
        helper: &PrivilegedHelper,
        zones: &Zones,
        registry: &Registry,
        now: Duration,
    ) {
        let started_at = Instant::now();
        let paths: Vec<String> = self.endpoints_by_netns.keys().cloned().collect();
        let netns_ids = helper.ask(move || netns_identities(&paths)).unwrap_or_default();
        let all_netns_exist = netns_ids.iter().all(Result::is_ok);
        let namespaces = self.existing_namespaces(netns_ids, zones);
        for (id, number) in self.ids_by_netns.extract_if(|id, _| !namespaces.contains_key(id)) {
            self.store.remove(&store_key(id));
            if let Some(mut listener) = self.listeners_by_id.remove(&number) {
                listener.sockets.deregister(registry);
            }
        }
        self.failed_at
            .retain(|id, since| namespaces.contains_key(id) && now < *since + BIND_RETRY_INTERVAL);
        let mut opened_count = 0;
        for (id, (netns, scope)) in namespaces {
            if let Some(listener) =
                self.ids_by_netns.get(&id).and_then(|n| self.listeners_by_id.get_mut(n))
            {
                listener.scope = scope;
            } else if let Some(sockets) = self.claim_sockets(id) {
                self.add(
                    NetnsListener { netns: id, sockets, scope, is_paused: self.is_paused },
                    registry,
                );
            } else if opened_count < MAX_OPENS_PER_SCAN
                && let Some(sockets) = self.open_sockets(helper, id, netns, now)
            {
                opened_count += 1;
                self.add(NetnsListener { netns: id, sockets, scope, is_paused: false }, registry);
            }
        }
        let pause = pause_after_scan(started_at.elapsed());
        self.next_scan = match opened_count {
            MAX_OPENS_PER_SCAN => Duration::ZERO,
            0 if all_netns_exist => now + IDLE_SCAN_INTERVAL.max(pause),
            _ => now + SCAN_INTERVAL.max(pause),
        };
    }

    /// Whether a scan is needed to apply a change, or to open more listeners.
    pub(super) fn is_behind(&self) -> bool {
        self.next_deadline() == Some(Duration::ZERO)
    }

    /// Closes the sockets that an earlier process had in namespaces without a listener.
    pub(super) fn remove_unclaimed(&self) {
        self.store.remove_unclaimed(Kind::Dns);
    }

    /// Leaves the queries in all current sockets to the other process of a hot restart, or reads them again. Returns the listeners' IDs.
    pub(super) fn set_paused(&mut self, is_paused: bool) -> impl Iterator<Item = usize> {
        self.is_paused = is_paused;
        self.listeners_by_id.values_mut().for_each(|listener| listener.is_paused = is_paused);
        self.listeners_by_id.keys().copied()
    }

    fn add(&mut self, mut listener: NetnsListener, registry: &Registry) {
        self.last_id += 1;
        listener.sockets.register(registry, self.last_id);
        self.ids_by_netns.insert(listener.netns, self.last_id);
        self.listeners_by_id.insert(self.last_id, listener);
    }

    fn claim_sockets(&self, id: Identity) -> Option<NetnsSockets> {
        NetnsSockets::from_descriptors(self.store.claim(&store_key(id))?)
    }

    /// Opens and stores the sockets of a namespace, through the privileged helper, unless that has failed recently.
    fn open_sockets(
        &mut self,
        helper: &PrivilegedHelper,
        id: Identity,
        netns: String,
        now: Duration,
    ) -> Option<NetnsSockets> {
        if self.failed_at.contains_key(&id) {
            return None;
        }
        let path = netns.clone();
        let open = || -> Result<_, OpenError> {
            let sockets = helper.ask(move || NetnsSockets::open(&Netns::open(path)?))??;
            self.store.insert(&store_key(id), &sockets.descriptors())?;
            Ok(sockets)
        };
        let result = open();
        if let Err(error) = &result {
            tracing::debug!(netns, %error, "cannot listen for DNS queries at 127.0.0.11");
            self.failed_at.insert(id, now);
        }
        result.ok()
    }

    /// The container namespaces that exist now, each with its name or path and its networks. It excludes heddle's own namespace, and those
    /// with a network that has `dns.loopback = false`.
    fn existing_namespaces(
        &self,
        identities: Vec<Result<Option<Identity>, netns::Error>>,
        zones: &Zones,
    ) -> HashMap<Identity, (String, Vec<SegmentId>)> {
        let mut namespaces: HashMap<Identity, (String, Vec<SegmentId>)> = HashMap::new();
        let mut disabled_ids = HashSet::new();
        for ((path, endpoints), id) in self.endpoints_by_netns.iter().zip(identities) {
            let Ok(Some(id)) = id else { continue };
            let (_, scope) = namespaces.entry(id).or_insert_with(|| (path.clone(), Vec::new()));
            for segment in endpoints.values() {
                let Some(network) = zones.network(*segment) else { continue };
                if !network.spec.dns.loopback {
                    disabled_ids.insert(id);
                }
                if !scope.contains(segment) {
                    scope.push(*segment);
                }
            }
        }
        namespaces.retain(|id, (_, scope)| !scope.is_empty() && !disabled_ids.contains(id));
        let network_name =
            |segment: &SegmentId| zones.network(*segment).map(|network| &network.spec.name);
        namespaces.values_mut().for_each(|(_, scope)| scope.sort_by_key(network_name));
        namespaces
    }

    fn add_endpoint(&mut self, endpoint: &Endpoint) {
        // Skip devices that a container engine manages, because the engine runs its own resolver at 127.0.0.11.
        let device = &endpoint.spec.device;
        if let Some(netns) = device.netns().filter(|_| !device.is_an_engines()) {
            let endpoints = self.endpoints_by_netns.entry(netns.to_string()).or_default();
            endpoints.insert(endpoint.spec.name.clone(), endpoint.segment);
        }
    }

    fn remove_endpoint(&mut self, endpoint: &Endpoint) {
        let Some(netns) = endpoint.spec.device.netns().map(ToString::to_string) else { return };
        let Some(endpoints) = self.endpoints_by_netns.get_mut(&netns) else { return };
        endpoints.remove(&endpoint.spec.name);
        if endpoints.is_empty() {
            self.endpoints_by_netns.remove(&netns);
        }
    }
}

/// The key of a namespace's sockets. They keep the namespace alive, so no other one can get its inode number.
fn store_key(Identity { device, inode }: Identity) -> Key {
    Key::new(Kind::Dns, &format!("{device} {inode}"))
}

/// The identity of each namespace; `None` for heddle's own.
fn netns_identities(paths: &[String]) -> Vec<Result<Option<Identity>, netns::Error>> {
    let host_netns = identity_of("/proc/self/ns/net").ok();
    let exclude_host_netns = |id| (Some(id) != host_netns).then_some(id);
    paths.iter().map(|path| identity_of(path).map(exclude_host_netns)).collect()
}

fn pause_after_scan(scan: Duration) -> Duration {
    scan.saturating_mul(SCAN_IDLE_FACTOR).min(MAX_SCAN_PAUSE)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pause_between_namespace_scans_is_capped_after_a_slow_scan() {
        let pauses = [2, 20_000].map(Duration::from_millis).map(pause_after_scan);
        assert_eq!(pauses, [Duration::from_millis(200), MAX_SCAN_PAUSE]);
    }
}
