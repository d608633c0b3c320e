//! Tests with several hosts on loopback, each with its own cluster thread and state directory.

mod flooding;
mod forged_views;
mod moved;
mod permissions;
mod stored_state;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::Path;
use std::time::Instant;

use config::CLUSTER_PORT;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tempfile::TempDir;

use super::*;
use crate::ipam::allocator::{AllocError, Pool};
use crate::ipam::catalog::{CatalogEntry, SwarmObject};
use crate::node::status::MemberRpc;
use crate::pki::token::Token;
use crate::records::{EndpointRecord, Item, Records};
use crate::rpc::RpcError;
use crate::testing::{create_network as create, publish, run_local};
use crate::{HostId, Role};

/// The timeout of each test step, long enough for a Raft election.
const TEST_TIMEOUT: Duration = Duration::from_secs(60);

struct Host {
    number: u8,
    directory: TempDir,
    thread: Thread,
    events: UnboundedReceiver<ClusterEvent>,
    view: View,
    records: BTreeMap<HostId, Records>,
    liveness: BTreeMap<HostId, Liveness>,
    rejected: u64,
}

impl Host {
    fn start(number: u8) -> Self {
        Self::start_in(number, tempfile::tempdir().unwrap())
    }

    fn start_in(number: u8, directory: TempDir) -> Self {
        let identity = Identity::open(directory.path()).unwrap();
        let (thread, events, view) = Thread::start(identity, directory.path().to_owned()).unwrap();
        let view = view.unwrap_or_default();
        let (records, liveness, rejected) = Default::default();
        Self { number, directory, thread, events, view, records, liveness, rejected }
    }

    fn restart(self) -> Self {
        Self::start_in(self.number, self.stop())
    }

    /// This host's name and loopback address. The number `cluster` keeps the addresses of
    /// concurrent tests apart.
    fn node_info(&self, cluster: u8) -> NodeInfo {
        let address = IpAddr::from([127, 79, cluster, self.number]);
        let name = format!("host-{}", self.number);
        let address = SocketAddr::new(address, CLUSTER_PORT);
        NodeInfo { name, listen: address, address, underlay: vec![address.ip()] }
    }

    fn execute(&self, command: AdminCommand) -> Result<AdminReply, Error> {
        self.thread.order(command).blocking_recv().unwrap()
    }

    fn allocate(&self, request: AllocRequest) -> Result<Grant, GrantError> {
        self.thread.ask(request).blocking_recv().unwrap()
    }

    fn publish(&self, networks: &[u32], endpoints: Vec<EndpointRecord>) {
        let records = endpoints.into_iter().map(Item::Endpoint).chain(service_records(networks));
        let networks = networks.iter().copied().collect();
        self.thread.tell(records::LocalRecords { records: records.collect(), networks });
    }

    fn init(&self, cluster: u8) {
        self.execute(AdminCommand::Found(self.node_info(cluster))).unwrap();
    }

    fn token(&self, role: Role) -> Token {
        let reply = self.execute(AdminCommand::Token(role, false)).unwrap();
        let AdminReply::Token(token) = reply else { panic!("{reply:?}") };
        token
    }

    fn join(&self, cluster: u8, token: Token, manager: &Self) -> Result<AdminReply, Error> {
        let manager = Seed::Address(manager.node_info(cluster).address);
        self.execute(AdminCommand::Join(self.node_info(cluster), token, vec![manager]))
    }

    fn stop(self) -> TempDir {
        self.directory
    }

    fn wait_for_members(&mut self, count: usize) {
        self.wait_for_view(&format!("{count} members"), |view| view.members.len() == count);
    }

    /// Waits until this host's copy of the endpoint records of host `of` equals `expected`.
    fn wait_for_records(&mut self, of: u64, expected: &[EndpointRecord]) {
        self.wait_until(&format!("{} records of host {of}", expected.len()), |host| {
            host.records.get(&HostId(of)).is_some_and(|records| records.endpoints().eq(expected))
        });
    }

    fn wait_for_liveness(&mut self, of: u64, expected: Liveness) {
        self.wait_until(expected.name(), |host| host.liveness.get(&HostId(of)) == Some(&expected));
    }

    fn wait_for_view(&mut self, description: &str, condition: impl Fn(&View) -> bool) {
        self.wait_until(description, |host| condition(&host.view));
    }

    fn wait_until(&mut self, description: &str, condition: impl Fn(&Self) -> bool) {
        let started = Instant::now();
        while !condition(self) {
            let Self { view, records, .. } = &self;
            assert!(started.elapsed() < TEST_TIMEOUT, "{description}: {view:#?} {records:?}");
            match self.events.try_recv() {
                Ok(ClusterEvent::Cluster(view)) => self.view = view,
                Ok(ClusterEvent::Said(host, remote)) => {
                    _ = self.records.insert(host, remote.records)
                }
                Ok(ClusterEvent::Liveness(host, state)) => _ = self.liveness.insert(host, state),
                Ok(ClusterEvent::Refused(count)) => self.rejected = count,
                Err(_) => std::thread::sleep(Duration::from_millis(5)),
            }
        }
    }
}

/// Forms a test cluster of one manager and `N - 1` workers. The number `cluster` selects their
/// loopback addresses.
fn form_cluster<const N: usize>(cluster: u8) -> [Host; N] {
    let hosts: [Host; N] =
        std::array::from_fn(|index| Host::start(u8::try_from(index + 1).unwrap()));
    hosts[0].init(cluster);
    for worker in &hosts[1..] {
        worker.join(cluster, hosts[0].token(Role::Worker), &hosts[0]).unwrap();
    }
    hosts
}

/// Sends a request to a manager, with the credentials in a stopped host's state directory.
fn call_as_member<T: DeserializeOwned>(
    directory: &Path,
    manager: SocketAddr,
    path: &str,
    body: &impl Serialize,
) -> Result<T, RpcError> {
    let credentials = NodeCredentials::load(directory).unwrap().unwrap();
    let member_rpc = credentials.member_rpc(&Identity::open(directory).unwrap()).unwrap();
    let member_rpc = MemberRpc { timeout: TEST_TIMEOUT, ..member_rpc };
    run_local(member_rpc.call(None, manager, path, body))
}

fn has_members(numbers: &[u8]) -> impl Fn(&View) -> bool {
    let names: BTreeSet<_> = numbers.iter().map(|number| format!("host-{number}")).collect();
    move |view| names == view.members.values().map(|member| member.name.clone()).collect()
}

fn assert_fails_with<T: std::fmt::Debug>(result: Result<T, impl ToString>, reason: &str) {
    let error = result.unwrap_err().to_string();
    assert!(error.contains(reason), "{error}");
}

fn has_voters(hosts: &[u64]) -> impl Fn(&View) -> bool {
    let hosts: BTreeSet<_> = hosts.iter().copied().map(HostId).collect();
    move |view| view.deciding == hosts
}

#[test]
fn cluster_survives_the_loss_and_removal_of_its_first_manager() {
    let [mut first, mut second, mut third, fourth] = [1, 2, 3, 4].map(Host::start);
    first.init(1);
    second.join(1, first.token(Role::Worker), &first).unwrap();
    for host in [&mut first, &mut second] {
        host.wait_for_view("two hosts", has_members(&[1, 2]));
    }
    third.join(1, first.token(Role::Manager), &first).unwrap();
    second.execute(AdminCommand::Appoint("host-2".to_owned(), Role::Manager)).unwrap_err();
    first.execute(AdminCommand::Appoint("host-2".to_owned(), Role::Manager)).unwrap();
    for host in [&mut first, &mut second, &mut third] {
        host.wait_for_view("three managers", has_voters(&[1, 2, 3]));
    }
    let (directory, token) = (first.directory, second.token(Role::Worker));
    drop(first.thread);
    // The remaining managers first have to elect a leader.
    let started = Instant::now();
    while let Err(error) = fourth.join(1, token.clone(), &second) {
        assert!(started.elapsed() < TEST_TIMEOUT, "{error}");
    }
    let mut first = Host::start_in(1, directory);
    assert_eq!(first.view.members.len(), 3, "the stored view");
    first.wait_for_members(4);
    first.execute(AdminCommand::Leave(false)).unwrap_err();
    second.execute(AdminCommand::Appoint("host-1".to_owned(), Role::Worker)).unwrap();
    first.wait_for_view("two managers", has_voters(&[2, 3]));
    first.execute(AdminCommand::Leave(false)).unwrap();
    first.wait_for_members(0);
    second.wait_for_view("three hosts", has_members(&[2, 3, 4]));
    let mut first = first.restart();
    assert!(first.view.members.is_empty());
    first.join(1, second.token(Role::Worker), &third).unwrap();
    first.wait_for_view("its new number", |view| view.members.contains_key(&HostId(5)));
}

#[test]
fn join_is_refused_with_a_revoked_guessed_or_foreign_token() {
    let [first, other, joiner] = [1, 2, 3].map(Host::start);
    first.init(2);
    other.init(3);
    assert_fails_with(joiner.join(2, other.token(Role::Worker), &first), "certificate");
    let old_token = first.token(Role::Worker);
    let guessed_token = Token { secret: other.token(Role::Worker).secret, ..old_token.clone() };
    assert_fails_with(joiner.join(2, guessed_token, &first), "invalid join token");
    first.execute(AdminCommand::Token(Role::Worker, true)).unwrap();
    assert_fails_with(joiner.join(2, old_token, &first), "invalid join token");
    joiner.join(2, first.token(Role::Worker), &first).unwrap();
    assert_fails_with(joiner.execute(AdminCommand::Found(joiner.node_info(2))), "already");
    assert_fails_with(joiner.execute(AdminCommand::Token(Role::Manager, false)), "only managers");
    let (late, started) = (Host::start(4), Instant::now());
    assert_fails_with(late.join(2, first.token(Role::Worker), &joiner), "is a worker");
    assert!(started.elapsed() < TEST_TIMEOUT / 6);
}

#[test]
fn join_token_for_a_docker_swarm_node_is_valid_for_that_node_only() {
    let ([mut first], joiner) = (form_cluster(41), Host::start(2));
    let node = SwarmObject::new("swarm".to_owned(), "node2".to_owned());
    let token = first.token(Role::Worker).for_node(&node).unwrap();
    for (from, to) in [("node2", "node3"), ("-swarm-node2", "")] {
        let altered_token = token.to_string().replace(from, to).parse().unwrap();
        assert_fails_with(joiner.join(41, altered_token, &first), "invalid join token");
    }
    joiner.join(41, token.clone(), &first).unwrap();
    let binding = CatalogEntry::Node(HostId(2), node).to_pseudo_network();
    first.wait_for_view("the binding", |view| view.networks.contains(&binding));
    assert_eq!(first.view.members[&HostId(2)].role, Role::Worker);
    first.execute(AdminCommand::Token(Role::Worker, true)).unwrap();
    assert_fails_with(Host::start(3).join(41, token, &first), "invalid join token");
}

#[test]
fn reinstalled_swarm_node_replaces_its_old_member_entry_only_if_the_old_host_is_down() {
    let [mut first, mut old, new] = [1, 2, 2].map(Host::start);
    first.init(42);
    let node = SwarmObject::new("swarm".to_owned(), "node2".to_owned());
    let token = first.token(Role::Worker).for_node(&node).unwrap();
    old.join(42, token.clone(), &first).unwrap();
    first.wait_for_liveness(2, Liveness::Alive);
    old.wait_for_members(2);
    let seeds = vec![Seed::Address(first.node_info(42).address)];
    let result = new.execute(AdminCommand::Join(new.node_info(43), token.clone(), seeds));
    assert_fails_with(result, "already named");
    old.stop();
    new.join(42, token, &first).unwrap();
    first.wait_for_view("the new member", |view| view.members.keys().eq(&[HostId(1), HostId(3)]));
}

#[test]
fn removed_host_leaves_the_cluster() {
    let [mut first, mut second] = form_cluster(4);
    second.wait_for_members(2);
    first.wait_for_members(2);
    first.execute(AdminCommand::Dismiss("host-2".to_owned())).unwrap();
    second.wait_for_members(0);
    std::assert_matches!(second.execute(AdminCommand::Leave(false)), Err(Error::Alone));
    first.wait_for_members(1);
    let result = first.execute(AdminCommand::Dismiss("host-2".to_owned()));
    std::assert_matches!(result, Err(Error::NoHost(_)));
    first.execute(AdminCommand::Leave(false)).unwrap();
    first.init(4);
}

fn endpoints_in(vni: u32, count: u32) -> Vec<EndpointRecord> {
    let record = |number| crate::testing::record(vni, format!("{vni}-{number}"), number);
    let mut endpoints: Vec<_> = (0..count).map(record).collect();
    endpoints.sort_by(|a, b| a.name.cmp(&b.name));
    endpoints
}

/// Builds a service record and a failing-backend record for each network.
fn service_records(networks: &[u32]) -> Vec<Item> {
    let records_in = |&vni: &u32| {
        let (service, backend) = (format!("in-{vni}"), "web".to_owned());
        let body = serde_json::json!({ "name": service });
        let failing = records::FailingBackend { vni, service, backend };
        [Item::Failing(failing), Item::Service(records::Service { vni, body })]
    };
    networks.iter().flat_map(records_in).collect()
}

#[test]
fn hosts_receive_records_only_for_their_own_networks() {
    let [first, mut second, mut third] = [1, 2, 3].map(Host::start);
    let endpoints = [endpoints_in(5000, 67), endpoints_in(6000, 3)].concat();
    first.publish(&[5000, 6000], endpoints);
    second.publish(&[5000], Vec::new());
    third.publish(&[7000], Vec::new());
    first.init(5);
    let token = first.token(Role::Worker);
    for host in [&mut second, &mut third] {
        host.join(5, token.clone(), &first).unwrap();
    }
    second.wait_for_records(1, &endpoints_in(5000, 67));
    let items = second.records[&HostId(1)].iter();
    assert!(items.filter(|item| !matches!(item, Item::Endpoint(_))).eq(&service_records(&[5000])));
    third.wait_for_members(3);
    assert!(third.records.is_empty(), "they share no network");
    first.publish(&[5000, 6000], endpoints_in(6000, 1));
    second.wait_for_records(1, &[]);
    third.publish(&[7000, 6000], endpoints_in(6000, 1));
    third.wait_for_records(1, &endpoints_in(6000, 1));
    let mut first = first.restart();
    first.publish(&[6000], endpoints_in(6000, 2));
    third.wait_for_records(1, &endpoints_in(6000, 2));
    first.wait_for_records(3, &endpoints_in(6000, 1));
}

fn lease_request() -> AllocRequest {
    AllocRequest::Lease { network: "web".to_owned(), v6: false }
}

#[test]
fn subnet_pool_usage_is_reported_and_the_exhaustion_error_names_the_pool() {
    let [first] = form_cluster(18);
    let pool = Pool { base: "172.30.0.0/23".parse().unwrap(), length: 24 };
    first.execute(AdminCommand::Configure(vec![pool])).unwrap();
    let used_counts = || {
        let reply = first.execute(AdminCommand::Usage).unwrap();
        let AdminReply::Usage(usages) = reply else { panic!("{reply:?}") };
        usages.iter().take(4).map(|usage| (usage.taken, usage.all)).collect::<Vec<_>>()
    };
    let Ok(Grant::Network(created)) = first.allocate(create("web")) else { panic!("no network") };
    assert!(pool.base.contains(&created.subnets[0]));
    first.allocate(publish(None, "web", &created.name)).unwrap();
    assert_eq!(used_counts(), [(1, 2), (1, (1 << 24) - 4096), (1, 2768), (0, 2768)]);
    first.allocate(create("db")).unwrap();
    assert_fails_with(first.allocate(create("more")), "172.30.0.0/23");
}

#[test]
fn managers_never_grant_the_same_ip_address_to_two_hosts() {
    let standalone_result = Host::start(3).allocate(lease_request());
    std::assert_matches!(standalone_result, Err(GrantError::Unanswered(_)));
    let [mut first, mut second] = form_cluster(8);
    let Ok(Grant::Network(created)) = second.allocate(create("web")) else { panic!("no network") };
    let result = first.allocate(create("web"));
    std::assert_matches!(result, Err(GrantError::Refused(AllocError::Exists(_))));
    let creator = CatalogEntry::Creator(created.name.clone(), HostId(2)).to_pseudo_network();
    let definitions = [creator, created];
    for host in [&mut first, &mut second] {
        host.wait_for_view("the network", |view| view.networks == definitions);
        host.allocate(lease_request()).unwrap();
    }
    let (blocks, mut peer_blocks) = (first.thread.held().slices, second.thread.held().slices);
    assert_eq!((blocks.len(), peer_blocks.len()), (1, 1));
    assert!(!blocks[0].contains(peer_blocks[0].first) && !peer_blocks[0].contains(blocks[0].first));
    let claim = AllocRequest::Claim { network: "web".to_owned(), address: blocks[0].last };
    std::assert_matches!(
        second.allocate(claim),
        Err(GrantError::Refused(AllocError::Taken { .. }))
    );
    second.allocate(lease_request()).unwrap();
    let release =
        AllocRequest::Return { network: "web".to_owned(), first: peer_blocks.remove(0).first };
    second.allocate(release).unwrap();
    let remaining_blocks = second.thread.held().slices;
    assert_eq!(remaining_blocks.len(), 1);
    // Once the only manager has stopped, existing grants remain and new requests fail.
    drop(first.thread);
    let mut second = second.restart();
    assert_eq!(second.thread.held().slices, remaining_blocks);
    assert_fails_with(second.allocate(lease_request()), "cannot connect");
    second.execute(AdminCommand::Leave(true)).unwrap();
    second.wait_for_members(0);
    assert!(second.thread.held().slices.is_empty());
}

#[test]
fn stopped_host_is_declared_dead_and_resyncs_after_restart() {
    let [mut first, mut second, third] = form_cluster(6);
    let networks: &[u32] = &[5000];
    second.publish(networks, Vec::new());
    third.publish(networks, endpoints_in(5000, 3));
    for host in [&mut first, &mut second] {
        host.wait_for_liveness(3, Liveness::Alive);
    }
    first.execute(AdminCommand::RotateKeys).unwrap();
    second.wait_until("its records", |host| host.records.contains_key(&HostId(3)));
    second.records.clear();
    let stopped_at = Instant::now();
    let directory = third.stop();
    for host in [&mut first, &mut second] {
        host.wait_for_liveness(3, Liveness::Dead);
        println!("figure: known to be dead after {:.2?}", stopped_at.elapsed());
    }
    let restarted_at = Instant::now();
    let mut third = Host::start_in(3, directory);
    third.publish(networks, endpoints_in(5000, 2));
    for host in [&mut first, &mut second] {
        host.wait_for_liveness(3, Liveness::Alive);
        println!("figure: known to be back after {:.2?}", restarted_at.elapsed());
    }
    second.wait_for_records(3, &endpoints_in(5000, 2));
    third.wait_until("the others", |host| host.liveness.values().eq([&Liveness::Alive; 2]));
    // Unauthenticated datagrams are rejected. The counter also includes datagrams that arrived
    // before this host had the gossip keys.
    let rejected_before = third.rejected;
    let non_member_socket = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
    for length in [0, 1, 17, 67, 1_400] {
        non_member_socket.send_to(&vec![1; length], third.node_info(6).address).unwrap();
    }
    third.wait_until("the rejected datagrams", |host| host.rejected >= rejected_before + 5);
}
