//! A simulated host that starts containers. It requests, stores and assigns addresses with the
//! daemon's own code, and can crash or lose power at any moment.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::rc::Rc;
use std::time::Duration;

use config::Family;
use model::ipam::{self, Ipam, Record};
use model::store::Store;
use rand::RngExt;
use rand::seq::{IndexedRandom, SliceRandom};
use serde_json::json;
use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};
use tokio::sync::{oneshot, watch};
use tokio::task::spawn_local;
use tokio::time::{Instant, sleep, timeout};

use super::world::World;
use super::{FAULT_PERIOD, MANAGER_COUNT, NETWORKS, REPLY_TIMEOUT, member};
use crate::ipam::allocator::{AllocRequest, Grant, NetworkDefinition};
use crate::ipam_client::client::{AllocClient, AllocTransport, GrantError, Operation};
use crate::ipam_client::grants::GrantStore;
use crate::ipam_client::local_pool::{self, PendingReleases};
use crate::raft::manager::Manager;
use crate::raft::types::Random;
use crate::raft::view::View;
use crate::rpc::RpcError;
use crate::rpc::failover::try_each_manager;
use crate::state::{RaftOperation, Reply, Request};
use crate::testing::{create_network, create_network_in, publish};
use crate::{AddressBlock, HeldGrants, HostId};

const POOL_REFILL_INTERVAL: Duration = Duration::from_secs(1);
const MAX_UPTIME_MS: u64 = 12_000;
const MAX_DOWNTIME_MS: u64 = 2_000;
const MAX_REQUESTS_PER_CONTAINER: usize = 8;

/// The state of a simulated host that survives restarts of its daemon.
#[derive(Clone)]
pub(super) struct Host {
    pub(super) id: HostId,
    pub(super) world: Rc<World>,
    /// The host's cached network definitions, which survive a restart as if stored on disk.
    pub(super) view_cache: Rc<RefCell<KnownNetworks>>,
}

#[derive(Default)]
pub(super) struct KnownNetworks {
    revision: u64,
    networks: BTreeMap<String, NetworkDefinition>,
}

impl Host {
    /// Runs the daemon, and kills and restarts it until the fault period ends.
    pub(super) async fn run_with_faults(self) {
        loop {
            let daemon = spawn_local(self.clone().run());
            let uptime = Duration::from_millis(Random.random_range(0..MAX_UPTIME_MS));
            if self.world.elapsed() + uptime > FAULT_PERIOD {
                return daemon.await.unwrap();
            }
            sleep(uptime).await;
            self.world.prepare_crash(self.id).await;
            self.world.crash_disk(self.id);
            daemon.abort();
            let result = daemon.await;
            assert!(result.is_err_and(|error| error.is_cancelled()), "{} has failed", self.id);
            sleep(Duration::from_millis(Random.random_range(0..MAX_DOWNTIME_MS))).await;
        }
    }

    /// Runs the daemon until it has converged, and restarts it after a failed write.
    async fn run(self) {
        loop {
            while self.world.disk(self.id).is_full() {
                sleep(POOL_REFILL_INTERVAL).await;
            }
            let disk = self.world.disk(self.id);
            let grants = Rc::new(GrantStore::open(disk.clone()).expect("what was synced is there"));
            let store = Store::open_on(disk.clone());
            let assert_disk_full =
                |error: &_| assert!(disk.is_full(), "what was synced is there: {error}");
            let Ok(store) = store.inspect_err(assert_disk_full) else { continue };
            let (requests, receiver) = unbounded_channel();
            let daemon = Daemon::new(self.clone(), store, &grants, requests);
            let mut managers: Vec<_> = (1..=MANAGER_COUNT).map(|id| member(id).address).collect();
            managers.shuffle(&mut Random);
            let transport =
                SimulatedTransport { host: self.clone(), managers: watch::Sender::new(managers) };
            let client = AllocClient::new(transport, grants, Rc::default(), receiver);
            tokio::select! {
                biased;
                () = client.run(self.id) => unreachable!("the daemon holds a sender"),
                has_converged = daemon.run_with_faults() => if has_converged { return },
            }
        }
    }
}

/// A simulated daemon, reduced to the parts that allocate addresses and ports.
struct Daemon {
    host: Host,
    store: RefCell<Store>,
    grants: watch::Receiver<HeldGrants>,
    requests: UnboundedSender<Operation>,
    ipam: RefCell<Ipam>,
    releases: RefCell<PendingReleases>,
    has_failed: Cell<bool>,
}

impl Daemon {
    fn new(host: Host, store: Store, grants: &GrantStore, ops: UnboundedSender<Operation>) -> Self {
        let leases = store.load().expect("what was synced is there").leases;
        host.world.checker.borrow_mut().check_restart(host.id, grants, &leases);
        let mut ipam = Ipam::restore(ipam::QUARANTINE, leases, host.world.elapsed());
        for network in host.view_cache.borrow().networks.values() {
            ipam.configure_network(&network_config(network));
        }
        let (store, ipam) = (RefCell::new(store), RefCell::new(ipam));
        let (releases, has_failed) = Default::default();
        Self { host, store, grants: grants.watch(), requests: ops, ipam, releases, has_failed }
    }

    /// Runs the workload. Returns true once the daemon has converged with the managers, and false
    /// after a failed disk write.
    async fn run_with_faults(self) -> bool {
        tokio::join!(self.run_workload(), self.maintain_pool());
        let Host { id, world, .. } = &self.host;
        let mut is_drained = false;
        while !self.has_failed.get() {
            // Operations are applied in order, so the reply to this request proves that all earlier
            // ones are complete.
            is_drained = is_drained
                || self.request_grant(AllocRequest::Attend { networks: [].into() }).await.is_ok();
            if is_drained && world.grants_of(*id) == Some(sort_grants(self.grants.borrow().clone()))
            {
                return true;
            }
            sleep(POOL_REFILL_INTERVAL).await;
        }
        false
    }

    fn should_stop(&self) -> bool {
        self.has_failed.get() || self.host.world.elapsed() >= FAULT_PERIOD
    }

    async fn run_workload(&self) {
        while !self.should_stop() {
            if let Some(op) = self.random_action().await {
                let _ = self.request_grant(op).await;
            }
            sleep(Duration::from_millis(Random.random_range(0..500))).await;
        }
    }

    /// Performs a random action: starts or stops a container, removes a network, or returns an
    /// allocation request for the caller to send.
    async fn random_action(&self) -> Option<AllocRequest> {
        let name = NETWORKS.choose(&mut Random)?.to_string();
        let (protocol, service) = (6, "web".to_owned());
        match Random.random_range(0..20) {
            0 if name == "db" => return Some(create_network_in("db", "10.0.9.0/26", "".into())),
            0 => return Some(create_network(&name)),
            1 => self.remove_network(name).await,
            2 => {
                self.start_container("db", Some([10, 0, 9, Random.random_range(0..64)].into()))
                    .await
            }
            3..=9 => self.start_container(&name, None).await,
            10..=16 => self.stop_container(),
            17 => {
                let port = Random.random::<bool>().then(|| Random.random_range(8_000..8_003));
                return Some(publish(port, "web", "web"));
            }
            _ => {
                let port = self.grants.borrow().ports.choose(&mut Random)?.port;
                return Some(AllocRequest::Unpublish { protocol, port, service });
            }
        }
        None
    }

    async fn maintain_pool(&self) {
        while !self.should_stop() {
            let replies: Vec<_> =
                self.rebalance().into_iter().map(|op| self.request_grant(op)).collect();
            for reply in replies {
                let _ = reply.await;
            }
            if let Some(view) = self.host.world.view_for(self.host.id).await {
                self.apply_view(view);
            }
            sleep(POOL_REFILL_INTERVAL).await;
        }
    }

    fn apply_view(&self, view: View) {
        let mut cached = self.host.view_cache.borrow_mut();
        if view.revision <= cached.revision {
            return;
        }
        let networks = view.networks.into_iter().map(|network| (network.name.clone(), network));
        let latest = KnownNetworks { revision: view.revision, networks: networks.collect() };
        // The VNI is not compared: a network that was recreated with the same name and subnets
        // counts as unchanged.
        let is_deleted = |old: &&NetworkDefinition| {
            latest.networks.get(&old.name).is_none_or(|new| new.subnets != old.subnets)
        };
        let deleted_nets: Vec<_> =
            cached.networks.values().filter(is_deleted).map(|old| old.name.clone()).collect();
        let mut ipam = self.ipam.borrow_mut();
        if let Some(name) = deleted_nets.iter().find(|name| has_containers(&ipam, name)) {
            // A lagging manager may report the network's removal but not yet its recreation. The
            // real daemon also keeps a network that is in use.
            let has_network = |manager: Manager| {
                manager.machine.view().networks.iter().any(|network| network.name == *name)
            };
            let Host { id, world, .. } = &self.host;
            let must_keep = world.converged_manager().is_none_or(has_network);
            assert!(must_keep, "{id} has containers in {name}, which is gone");
            return;
        }
        *cached = latest;
        let mut records: Vec<_> =
            deleted_nets.iter().flat_map(|name| ipam.remove_network(name)).collect();
        for network in cached.networks.values() {
            records.extend(ipam.configure_network(&network_config(network)));
        }
        self.store_records(&records);
    }

    /// The requests that rebalance the local pool, as in the daemon.
    fn rebalance(&self) -> Vec<AllocRequest> {
        self.update_assignable_blocks();
        let (ipam, mut releases) = (self.ipam.borrow(), self.releases.borrow_mut());
        let mut by_network: BTreeMap<String, Vec<AddressBlock>> = BTreeMap::new();
        for block in releases.left_of(self.grants.borrow().slices.clone()) {
            by_network.entry(block.network.clone()).or_default().push(block);
        }
        let (mut requests, mut idle) = (Vec::new(), Vec::new());
        for (name, blocks) in by_network {
            if has_containers(&ipam, &name) {
                let (missing, surplus) =
                    local_pool::rebalance(&ipam, &name, &blocks, self.host.world.elapsed());
                requests.extend(missing);
                idle.extend(surplus);
            } else {
                idle.extend(blocks);
            }
        }
        idle.retain(|_| !releases.is_awaited());
        let now = Instant::now().into_std();
        requests.extend(idle.into_iter().map(|block| releases.put(block, now)));
        requests
    }

    fn update_assignable_blocks(&self) {
        let held = self.grants.borrow();
        let assignable_blocks =
            self.releases.borrow_mut().choice(&held.slices, Instant::now().into_std());
        self.ipam.borrow_mut().set_local_blocks(assignable_blocks);
    }

    async fn start_container(&self, network: &str, requested: Option<IpAddr>) {
        for _ in 0..MAX_REQUESTS_PER_CONTAINER {
            self.update_assignable_blocks();
            let definition = self.host.view_cache.borrow().networks.get(network).cloned();
            let Some(definition) = definition else { return };
            let blocks = self.releases.borrow().left_of(self.grants.borrow().slices.clone());
            let now = self.host.world.elapsed();
            let wanted_ips = (requested.as_slice(), requested.is_none());
            let op =
                local_pool::missing(&self.ipam.borrow(), (&definition, &blocks), wanted_ips, now);
            let Some(op) = op else {
                let owner = format!("{network}-{}", Random.random::<u32>());
                let mut ipam = self.ipam.borrow().clone();
                let result = match requested {
                    Some(address) => ipam.claim(network, address, &owner, now),
                    None => ipam.allocate(network, Family::V4, &owner, now),
                };
                if let Ok((_, record)) = result {
                    self.commit(ipam, record);
                }
                return;
            };
            if self.request_grant(op).await.is_err() {
                return;
            }
        }
    }

    /// Releases a network's blocks and requests its removal, unless it has local containers.
    async fn remove_network(&self, name: String) {
        if has_containers(&self.ipam.borrow(), &name) {
            return;
        }
        let blocks = self.releases.borrow().left_of(self.grants.borrow().slices.clone());
        for block in blocks.into_iter().filter(|block| block.network == name) {
            let op = self.releases.borrow_mut().put(block, Instant::now().into_std());
            let _ = self.request_grant(op).await;
        }
        let _ = self.request_grant(AllocRequest::RemoveNetwork { name }).await;
    }

    fn stop_container(&self) {
        let mut ipam = self.ipam.borrow().clone();
        let active_leases: Vec<_> =
            ipam.leases().filter(|(.., lease)| lease.rests_until.is_none()).collect();
        let Some((network, address, lease)) = active_leases.choose(&mut Random) else { return };
        let (network, owner) = (network.to_string(), lease.owner.clone());
        let record = ipam.release(&network, *address, &owner, self.host.world.elapsed()).unwrap();
        self.commit(ipam, record);
    }

    /// Writes an address lease or release to disk and, if that succeeds, makes `ipam` the current
    /// state.
    fn commit(&self, ipam: Ipam, record: Record) {
        let Host { id, world, view_cache } = &self.host;
        world.checker.borrow_mut().pending_writes.insert(*id, record.clone());
        if self.store_records(std::slice::from_ref(&record)) {
            self.ipam.replace(ipam);
            let vni = view_cache.borrow().networks[&record.network].vni;
            world.checker.borrow_mut().finish_write(*id, vni, world.elapsed());
        }
    }

    fn store_records(&self, records: &[Record]) -> bool {
        let is_written = records.is_empty() || self.store.borrow_mut().write(records, &[]).is_ok();
        self.has_failed.set(self.has_failed.get() || !is_written);
        is_written
    }

    /// Sends a request at once, and returns the future that handles its reply.
    fn request_grant(&self, op: AllocRequest) -> impl Future<Output = Result<(), GrantError>> {
        let pending_grant = self.releases.borrow().wait(Instant::now().into_std());
        let (reply_to, reply) = oneshot::channel();
        self.requests.send((op, reply_to)).unwrap();
        async move {
            let grant = reply.await.unwrap()?;
            self.host.world.checker.borrow().assert_no_conflicts();
            if let Grant::Addresses { network, first, last } = grant {
                self.releases
                    .borrow_mut()
                    .take(&AddressBlock { network, first, last }, &pending_grant);
            }
            Ok(())
        }
    }
}

fn has_containers(ipam: &Ipam, network: &str) -> bool {
    ipam.leases_of(network).any(|(_, lease)| lease.rests_until.is_none())
}

/// Sorts grants, so that they compare equal in any order.
pub(super) fn sort_grants(mut held: HeldGrants) -> HeldGrants {
    held.slices.sort_unstable();
    held.ports.sort_unstable();
    held
}

fn network_config(network: &NetworkDefinition) -> config::NetworkConfig {
    let NetworkDefinition { name, vni, subnets, .. } = network;
    let body = json!({ "name": name, "driver": "overlay", "vni": vni, "subnets": subnets });
    config::NetworkConfig::from_json(body).unwrap()
}

struct SimulatedTransport {
    host: Host,
    /// The managers' addresses, in random order.
    managers: watch::Sender<Vec<SocketAddr>>,
}

impl SimulatedTransport {
    /// Submits a request to one manager, and returns its log index with the reply.
    async fn submit(&self, addr: SocketAddr, request: &Request) -> Result<(u64, Reply), RpcError> {
        let to = (1..=MANAGER_COUNT).find(|id| member(*id).address == addr).map(HostId).unwrap();
        let Host { id, world, .. } = &self.host;
        let newest_index = world.checker.borrow().newest_index;
        let submission = world.submit((*id, to), RaftOperation::Serve(request.clone()));
        match timeout(REPLY_TIMEOUT, submission).await {
            Ok(Ok(Ok((index, reply)))) => {
                assert!(index > newest_index, "{index} is older than {newest_index}");
                let mut checker = world.checker.borrow_mut();
                checker.newest_index = checker.newest_index.max(index);
                checker.history.replies.push((world.elapsed(), *id, index));
                Ok((index, reply))
            }
            Ok(Ok(Err(leader))) => Err(RpcError::Elsewhere(leader.map(|id| member(id.0).address))),
            _ => Err(RpcError::Silent(addr)),
        }
    }
}

impl AllocTransport for SimulatedTransport {
    async fn request(&self, request: &Request) -> Result<Reply, RpcError> {
        let world = &self.host.world;
        world.calls.borrow_mut().record_start(world, request);
        let attempts =
            try_each_manager(&self.managers, async |addr| self.submit(addr, request).await);
        let ((index, reply), _) = attempts.await?;
        world.calls.borrow_mut().end(world, request, index, &reply);
        Ok(reply)
    }
}
