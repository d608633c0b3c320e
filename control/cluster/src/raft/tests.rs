//! Tests of two managers with a large log or state and a slow link between them, in virtual time.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use openraft::BasicNode;
use redb::backends::InMemoryBackend;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::task::spawn_local;
use tokio::time::{sleep, timeout};

use super::log_store::LogStore;
use super::manager::{MAX_LOG_BYTES, Manager, SNAPSHOT_INTERVAL};
use super::snapshot_transfer::{CHUNK_BYTES, CHUNK_PATH};
use super::transport::RaftLink;
use crate::ipam::allocator::AllocRequest;
use crate::ipam::catalog::{CatalogChange, CatalogEntry, SERVICE_PREFIX, ServiceDefinition};
use crate::rpc::RpcError;
use crate::state::members::{Change, Member};
use crate::state::version::VERSION;
use crate::state::{RaftOperation, Reply};
use crate::testing::{self, AUTHORITY, run_paused};
use crate::{HostId, Role};

/// 1 Mbit/s.
const SLOW_BYTES_PER_SECOND: u32 = 125_000;
const BODY_BYTES: usize = 30_000;
const LARGE_STATE_SERVICES: usize = 33;

#[derive(Default)]
struct Network {
    managers: RefCell<BTreeMap<HostId, Manager>>,
    is_slow: Cell<bool>,
    /// The response to every third chunk is lost.
    chunk_count: Cell<usize>,
    largest_request_bytes: Cell<usize>,
}

struct Link(Rc<Network>, HostId);

impl RaftLink for Link {
    async fn call<T: DeserializeOwned>(
        &mut self,
        path: &'static str,
        body: &impl Serialize,
    ) -> Result<T, RpcError> {
        let Self(network, target) = self;
        let manager = network.managers.borrow().get(target).cloned();
        let manager = manager.ok_or(RpcError::Elsewhere(None))?;
        let body = serde_json::to_vec(body)?;
        network.largest_request_bytes.update(|largest| largest.max(body.len()));
        if network.is_slow.get() {
            sleep(Duration::from_secs(body.len() as u64) / SLOW_BYTES_PER_SECOND).await;
        }
        let response = manager.handle_rpc(path, &body).await.unwrap()?;
        if path == CHUNK_PATH {
            network.chunk_count.update(|count| count + 1);
            if network.chunk_count.get().is_multiple_of(3) {
                return Err(RpcError::Elsewhere(None));
            }
        }
        Ok(serde_json::from_slice(&response)?)
    }
}

struct Cluster {
    network: Rc<Network>,
    leader: Manager,
    serial: u64,
}

impl Cluster {
    async fn new() -> Self {
        let network = Rc::default();
        let leader = start_manager(&network, HostId(1)).await;
        let member = manager_entry(1);
        let address = member.address;
        let authority = AUTHORITY.clone();
        let found = Change::Found { authority, member, secrets: BTreeMap::new() };
        leader.initialize(address, found).await.unwrap();
        let mut cluster = Self { network, leader, serial: 0 };
        cluster.allocate(testing::create_network("web")).await;
        cluster
    }

    async fn allocate(&mut self, request: AllocRequest) {
        self.serial += 1;
        let reply = self.leader.propose(testing::alloc_command(HostId(1), self.serial, request));
        let Reply::Done { mut answers, .. } = reply.await.unwrap() else { panic!("no result") };
        answers.remove(0).unwrap();
    }

    /// Creates or replaces a large service, ten times per second.
    async fn put_service(&mut self, number: usize) {
        let name = format!("s{number}");
        let expected = self.revision_of(&name);
        // Chunks must not split a character.
        let body = "€".repeat(BODY_BYTES / 3);
        let service = ServiceDefinition { name, network: "web".into(), body, ..Default::default() };
        self.allocate(CatalogChange::PutService { service, expected }.into_request()).await;
        sleep(Duration::from_millis(100)).await;
    }

    fn revision_of(&self, service: &str) -> Option<u64> {
        let view = self.leader.machine.latest_view();
        let name = format!("{SERVICE_PREFIX}{service}");
        match CatalogEntry::of(view.networks.iter().find(|entry| entry.name == name)?)? {
            CatalogEntry::Service(service) => Some(service.revision),
            _ => None,
        }
    }

    async fn admit_second_manager(&self) {
        let admit = RaftOperation::Change(Change::Admit(manager_entry(2)));
        self.leader.propose(admit).await.unwrap();
    }

    async fn assert_second_manager_catches_up(&self) {
        let follower = start_manager(&self.network, HostId(2)).await;
        let wait = follower.raft.wait(None);
        let vote = wait.voter_ids([HostId(1), HostId(2)], "the new manager votes");
        timeout(Duration::from_secs(600), vote).await.expect("it never catches up").unwrap();
        sleep(Duration::from_secs(5)).await;
        assert!(*follower.machine.state() == *self.leader.machine.state());
    }

    /// Makes the state four chunks large, and drops the log that produced it.
    async fn make_large_snapshot(&mut self) {
        for number in 0..LARGE_STATE_SERVICES {
            self.put_service(number).await;
        }
        self.leader.compact_log(0).await;
        sleep(Duration::from_secs(1)).await;
        assert!(self.leader.machine.log.bytes() < BODY_BYTES);
    }
}

fn manager_entry(number: u16) -> Member {
    Member { version: VERSION, ..testing::member(number, Role::Manager) }
}

async fn start_manager(network: &Rc<Network>, host: HostId) -> Manager {
    let log = LogStore::open_on(InMemoryBackend::new()).unwrap();
    let links = Rc::clone(network);
    let connect = move |target, _: &BasicNode| Link(Rc::clone(&links), target);
    let manager = Manager::start(host, log, connect.clone(), SNAPSHOT_INTERVAL).await.unwrap();
    spawn_local(manager.clone().run_timers(connect));
    spawn_local(manager.clone().reconcile_voters());
    spawn_local(manager.clone().limit_log_size());
    network.managers.borrow_mut().insert(host, manager.clone());
    manager
}

#[test]
fn new_manager_receives_a_large_log_over_a_slow_link() {
    run_paused(async {
        let mut cluster = Cluster::new().await;
        for _ in 0..67 {
            cluster.put_service(0).await;
        }
        cluster.network.is_slow.set(true);
        cluster.admit_second_manager().await;
        cluster.assert_second_manager_catches_up().await;
    });
}

#[test]
fn new_manager_receives_a_large_snapshot_over_a_slow_link_that_loses_responses() {
    run_paused(async {
        let mut cluster = Cluster::new().await;
        cluster.make_large_snapshot().await;
        cluster.network.is_slow.set(true);
        cluster.admit_second_manager().await;
        cluster.assert_second_manager_catches_up().await;
        assert!(cluster.network.chunk_count.get() > 3);
        assert!(cluster.network.largest_request_bytes.get() < 2 * CHUNK_BYTES);
    });
}

#[test]
fn log_stays_within_its_size_limit_while_a_manager_is_down() {
    run_paused(async {
        let mut cluster = Cluster::new().await;
        cluster.admit_second_manager().await;
        for _ in 0..2 * MAX_LOG_BYTES / BODY_BYTES {
            cluster.put_service(0).await;
            let bytes = cluster.leader.machine.log.bytes();
            assert!(bytes < MAX_LOG_BYTES + MAX_LOG_BYTES / 8, "{bytes}");
        }
        cluster.assert_second_manager_catches_up().await;
    });
}
