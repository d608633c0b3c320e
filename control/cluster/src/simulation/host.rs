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
use rand::Rng;
use rand::seq::SliceRandom;
use serde_json::json;
use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};
use tokio::sync::{oneshot, watch};
use tokio::task::spawn_local;
use tokio::time::{Instant, sleep, timeout};

use super::invariants::InvariantChecker;
use super::linearizability::Calls;
use super::world::World;
use super::{FAULT_PERIOD, MANAGERS, NETWORKS, REPLY_TIMEOUT, member};
use crate::HostId;
use crate::ipam::allocator::{AllocRequest, Grant, NetworkDefinition, SubnetRequest};
use crate::ipam_client::client::{AllocClient, AllocTransport, GrantError, GrantSender};
use crate::ipam_client::grants::{AddressBlock, GrantStore, HeldGrants};
use crate::ipam_client::local_pool::{self, PendingGrant, PendingReleases};
use crate::raft::manager::Manager;
use crate::raft::types::Random;
use crate::raft::view::View;
use crate::rpc::failover::try_each;
use crate::rpc::transport::RpcError;
use crate::state::{RaftOperation, Reply, Request};

/// From one look after what is missing to the next.
const TICK: Duration = Duration::from_secs(1);
/// For how long programs run, and a host has no power, at most.
const LIFE: u64 = 12_000;
const DOWN: u64 = 2_000;
/// Maximum requests to the managers for one container.
const MAX_REQUESTS_PER_CONTAINER: usize = 8;

/// What a host is, whether or not its programs run.
#[derive(Clone)]
pub(super) struct Host {
    pub(super) id: HostId,
    pub(super) world: Rc<World>,
    pub(super) referee: Rc<InvariantChecker>,
    pub(super) calls: Rc<Calls>,
    /// What it knows of the cluster, which is on its disk as well.
    pub(super) known: Rc<RefCell<Known>>,
}

/// Networks of the cluster, by their names.
#[derive(Default)]
pub(super) struct Known {
    revision: u64,
    networks: BTreeMap<String, NetworkDefinition>,
}

impl Host {
    /// Has its programs run until nothing goes wrong any more, from one start to the next.
    pub(super) async fn live(self) {
        loop {
            let daemon = spawn_local(self.clone().run());
            let life = Duration::from_millis(Random.gen_range(0..LIFE));
            let left = FAULT_PERIOD.checked_sub(self.world.age() + life);
            if left.is_none() {
                return daemon.await.unwrap();
            }
            sleep(life).await;
            if Random.r#gen() {
                // Its last write is not done.
                self.world.fill(self.id);
                sleep(Duration::from_millis(Random.gen_range(0..500))).await;
            }
            self.world.kill(self.id);
            daemon.abort();
            let ended = daemon.await;
            assert!(ended.is_err_and(|error| error.is_cancelled()), "{} has failed", self.id);
            sleep(Duration::from_millis(Random.gen_range(0..DOWN))).await;
        }
    }

    /// One start, until it can't write any more, or everything has come to an end.
    async fn run(self) {
        loop {
            while self.world.disk(self.id).is_full() {
                sleep(TICK).await;
            }
            let disk = self.world.disk(self.id);
            let book = Rc::new(GrantStore::open(disk.clone()).expect("what was synced is there"));
            let store = match Store::open_on(disk.clone()) {
                Ok(store) => store,
                Err(error) => {
                    assert!(disk.is_full(), "what was synced is there: {error}");
                    continue;
                }
            };
            let (asks, asked) = unbounded_channel();
            let daemon = Daemon::new(self.clone(), store, (book.watch(), asks));
            let way = Wire::new(self.clone());
            let supply = AllocClient::new(way, (book, Rc::default()), asked);
            tokio::select! {
                biased;
                () = supply.run(self.id) => unreachable!("somebody may ask"),
                is_over = daemon.live() => if is_over { return },
            }
        }
    }
}

/// The running programs, as far as addresses and ports go.
struct Daemon {
    host: Host,
    store: RefCell<Store>,
    held: watch::Receiver<HeldGrants>,
    asks: UnboundedSender<(AllocRequest, GrantSender)>,
    ipam: RefCell<Ipam>,
    returned: RefCell<PendingReleases>,
    /// Whether it can't write any more, and has to begin anew.
    has_failed: Cell<bool>,
}

impl Daemon {
    fn new(
        host: Host,
        store: Store,
        (held, asks): (watch::Receiver<HeldGrants>, UnboundedSender<(AllocRequest, GrantSender)>),
    ) -> Self {
        let leases = store.load().expect("what was synced is there").leases;
        host.referee.start(host.id, held.clone(), &leases);
        let mut ipam = Ipam::restore(ipam::QUARANTINE, leases, host.world.age());
        for network in host.known.borrow().networks.values() {
            ipam.set_network(&settings(network));
        }
        let (store, ipam) = (RefCell::new(store), RefCell::new(ipam));
        let (returned, has_failed) = Default::default();
        Self { host, store, held, asks, ipam, returned, has_failed }
    }

    /// Answers whether that was all.
    async fn live(self) -> bool {
        tokio::join!(self.serve(), self.attend());
        let Host { id, world, .. } = &self.host;
        let mut is_heard = false;
        while !self.has_failed.get() {
            // Whoever is answered here has heard everything before.
            is_heard =
                is_heard || self.ask(AllocRequest::Attend { networks: [].into() }).await.is_ok();
            if is_heard && world.given_to(*id) == Some(sorted(self.held.borrow().clone())) {
                return true;
            }
            sleep(TICK).await;
        }
        false
    }

    fn is_over(&self) -> bool {
        self.has_failed.get() || self.host.world.age() >= FAULT_PERIOD
    }

    /// Does what people want.
    async fn serve(&self) {
        while !self.is_over() {
            let network = NETWORKS.choose(&mut Random).unwrap().to_string();
            let (protocol, service) = (6, "web".to_owned());
            match Random.gen_range(0..20) {
                0 => {
                    let prefix = "10.0.9.0/26".parse().unwrap();
                    let small = SubnetRequest::Given { prefix, range: None, kept: Vec::new() };
                    let subnets =
                        Some(vec![if network == "db" { small } else { SubnetRequest::V4 }]);
                    let (vni, settings) = (None, String::new());
                    let _ = self
                        .ask(AllocRequest::CreateNetwork { name: network, subnets, vni, settings })
                        .await;
                }
                1 => self.remove(network).await,
                2 => {
                    let address = IpAddr::from([10, 0, 9, Random.gen_range(0..64)]);
                    self.start("db", Some(address)).await;
                }
                3..=9 => self.start(&network, None).await,
                10..=16 => self.stop(),
                17 => {
                    let port = Random.r#gen::<bool>().then(|| Random.gen_range(8_000..8_003));
                    let _ = self
                        .ask(AllocRequest::Publish {
                            protocol,
                            port,
                            service,
                            network: "web".to_owned(),
                        })
                        .await;
                }
                _ => {
                    let port = self.held.borrow().ports.choose(&mut Random).map(|own| own.port);
                    if let Some(port) = port {
                        let _ = self.ask(AllocRequest::Unpublish { protocol, port, service }).await;
                    }
                }
            }
            sleep(Duration::from_millis(Random.gen_range(0..500))).await;
        }
    }

    /// Sees to it that there is what containers need, and not much more.
    async fn attend(&self) {
        while !self.is_over() {
            let wishes = self.wishes().into_iter();
            let answers: Vec<_> = wishes.map(|ask| (self.wait(), self.send(ask))).collect();
            for (waiting, answer) in answers {
                let _ = self.hear(waiting, answer).await;
            }
            if let Some(view) = self.host.world.view_for(self.host.id).await {
                self.follow(view);
            }
            sleep(TICK).await;
        }
    }

    /// Has the networks that the cluster has.
    fn follow(&self, view: View) {
        let mut known = self.host.known.borrow_mut();
        if view.revision <= known.revision {
            return;
        }
        let networks = view.networks.into_iter().map(|network| (network.name.clone(), network));
        let new = Known { revision: view.revision, networks: networks.collect() };
        // One of the same name may have come in its place, with another number alone.
        let is_gone = |old: &&NetworkDefinition| {
            new.networks.get(&old.name).is_none_or(|new| new.subnets != old.subnets)
        };
        let gone: Vec<_> =
            known.networks.values().filter(is_gone).map(|old| old.name.clone()).collect();
        let mut ipam = self.ipam.borrow_mut();
        let is_used =
            |name: &&String| ipam.leases_of(name).any(|(_, lease)| lease.rests_until.is_none());
        if let Some(name) = gone.iter().find(is_used) {
            // A manager who is behind may be between the two, and the daemon keeps a network that is in use.
            let is_there = |manager: Manager| {
                manager.machine().view().networks.iter().any(|one| one.name == *name)
            };
            assert!(
                self.host.world.agreed().is_none_or(is_there),
                "{} has containers in {name}, which is gone",
                self.host.id
            );
            return;
        }
        *known = new;
        let mut records: Vec<_> = gone.iter().flat_map(|name| ipam.remove_network(name)).collect();
        for network in known.networks.values() {
            records.extend(ipam.set_network(&settings(network)));
        }
        self.write(&records);
    }

    /// As in the daemon.
    fn wishes(&self) -> Vec<AllocRequest> {
        self.choose();
        let (ipam, mut returned) = (self.ipam.borrow(), self.returned.borrow_mut());
        let mut own: BTreeMap<String, Vec<AddressBlock>> = BTreeMap::new();
        for slice in returned.left_of(self.held.borrow().slices.clone()) {
            own.entry(slice.network.clone()).or_default().push(slice);
        }
        let (mut asks, mut idle) = (Vec::new(), Vec::new());
        for (name, own) in own {
            if ipam.leases_of(&name).any(|(_, lease)| lease.rests_until.is_none()) {
                let (missing, more) =
                    local_pool::rebalance(&ipam, &name, &own, self.host.world.age());
                asks.extend(missing);
                idle.extend(more);
            } else {
                idle.extend(own);
            }
        }
        idle.retain(|_| !returned.is_awaited());
        let now = Instant::now().into_std();
        asks.extend(idle.into_iter().map(|slice| returned.put(slice, now)));
        asks
    }

    fn choose(&self) {
        let held = self.held.borrow();
        let choice = self.returned.borrow_mut().choice(&held.slices, Instant::now().into_std());
        self.ipam.borrow_mut().choose_from(choice);
    }

    /// Starts a container, perhaps with an address that it names.
    async fn start(&self, network: &str, named: Option<IpAddr>) {
        let wanted: Vec<_> = named.into_iter().collect();
        for _ in 0..MAX_REQUESTS_PER_CONTAINER {
            self.choose();
            let Some(definition) = self.host.known.borrow().networks.get(network).cloned() else {
                return;
            };
            let own = self.returned.borrow().left_of(self.held.borrow().slices.clone());
            let now = self.host.world.age();
            let how = (&wanted[..], named.is_none());
            let missing = local_pool::missing(&self.ipam.borrow(), (&definition, &own), how, now);
            let Some(ask) = missing else {
                let owner = format!("{network}-{}", Random.r#gen::<u32>());
                let mut next = self.ipam.borrow().clone();
                let given = match named {
                    Some(address) => next.claim(network, address, &owner, now),
                    None => next.allocate(network, Family::V4, &owner, now),
                };
                if let Ok((_, record)) = given {
                    self.go_on(next, record);
                }
                return;
            };
            if self.ask(ask).await.is_err() {
                return;
            }
        }
    }

    /// Does without a network, unless there are containers, and has managers do so.
    async fn remove(&self, name: String) {
        if self.ipam.borrow().leases_of(&name).any(|(_, lease)| lease.rests_until.is_none()) {
            return;
        }
        let own = self.returned.borrow().left_of(self.held.borrow().slices.clone());
        for slice in own.into_iter().filter(|slice| slice.network == name) {
            let ask = self.returned.borrow_mut().put(slice, Instant::now().into_std());
            let _ = self.ask(ask).await;
        }
        let _ = self.ask(AllocRequest::RemoveNetwork { name }).await;
    }

    /// Stops any container.
    fn stop(&self) {
        let mut next = self.ipam.borrow().clone();
        let held: Vec<_> =
            next.leases().filter(|(.., lease)| lease.rests_until.is_none()).collect();
        let Some((network, address, lease)) = held.choose(&mut Random) else { return };
        let (network, owner) = (network.to_string(), lease.owner.clone());
        let record = next.release(&network, *address, &owner, self.host.world.age()).unwrap();
        self.go_on(next, record);
    }

    /// A container has an address, or no longer does, as soon as that is on the disk.
    fn go_on(&self, next: Ipam, record: Record) {
        let Host { id, referee, known, .. } = &self.host;
        referee.begin(*id, &record);
        if self.write(std::slice::from_ref(&record)) {
            self.ipam.replace(next);
            referee.end(*id, known.borrow().networks[&record.network].vni);
        }
    }

    fn write(&self, records: &[Record]) -> bool {
        let is_written = records.is_empty() || self.store.borrow_mut().write(records, &[]).is_ok();
        self.has_failed.set(self.has_failed.get() || !is_written);
        is_written
    }

    fn send(&self, ask: AllocRequest) -> oneshot::Receiver<Result<Grant, GrantError>> {
        let (answered, answer) = oneshot::channel();
        self.asks.send((ask, answered)).unwrap();
        answer
    }

    fn wait(&self) -> PendingGrant {
        self.returned.borrow().wait(Instant::now().into_std())
    }

    async fn ask(&self, ask: AllocRequest) -> Result<(), GrantError> {
        self.hear(self.wait(), self.send(ask)).await
    }

    async fn hear(
        &self,
        waiting: PendingGrant,
        answer: oneshot::Receiver<Result<Grant, GrantError>>,
    ) -> Result<(), GrantError> {
        let grant = answer.await.unwrap()?;
        self.host.referee.check();
        if let Grant::Addresses { network, first, last } = grant {
            self.returned.borrow_mut().take(&AddressBlock { network, first, last }, &waiting);
        }
        Ok(())
    }
}

/// The same, whenever it was given.
pub(super) fn sorted(mut held: HeldGrants) -> HeldGrants {
    held.slices.sort_unstable();
    held.ports.sort_unstable();
    held
}

fn settings(NetworkDefinition { name, vni, subnets, .. }: &NetworkDefinition) -> config::Network {
    let body = json!({ "name": name, "driver": "overlay", "vni": vni, "subnets": subnets });
    config::Network::from_json(body).unwrap()
}

/// A host's way to managers.
struct Wire {
    host: Host,
    /// Where it thinks that they are.
    managers: watch::Receiver<Vec<SocketAddr>>,
}

impl Wire {
    fn new(host: Host) -> Self {
        let mut managers: Vec<_> = (1..=MANAGERS).map(|id| member(id).address).collect();
        managers.shuffle(&mut Random);
        Self { host, managers: watch::Sender::new(managers).subscribe() }
    }

    /// Has one of them put a request into the log, and answers its place there.
    async fn ask(&self, at: SocketAddr, request: &Request) -> Result<(u64, Reply), RpcError> {
        let to = (1..=MANAGERS).find(|id| member(*id).address == at).map(HostId).unwrap();
        let Host { id, world, referee, .. } = &self.host;
        let newest = referee.newest.get();
        let submitted = world.submit((*id, to), RaftOperation::Serve(request.clone()));
        match timeout(REPLY_TIMEOUT, submitted).await {
            Ok(Ok(Ok((place, reply)))) => {
                assert!(place > newest, "{place} is older than {newest}");
                referee.newest.set(place.max(referee.newest.get()));
                referee.history.borrow_mut().heard.push((world.age(), *id, place));
                Ok((place, reply))
            }
            Ok(Ok(Err(leader))) => Err(RpcError::Elsewhere(leader.map(|id| member(id.0).address))),
            _ => Err(RpcError::Silent(at)),
        }
    }
}

impl AllocTransport for Wire {
    async fn request(&self, request: &Request) -> Result<Reply, RpcError> {
        self.host.calls.begin(request);
        let asked = try_each(&self.managers, async |at| self.ask(at, request).await);
        let ((place, reply), _) = asked.await?;
        self.host.calls.end(request, place, &reply);
        Ok(reply)
    }
}
