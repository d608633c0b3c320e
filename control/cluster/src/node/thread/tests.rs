//! Tests with several hosts on loopback, each with its own cluster thread and state directory.

mod certificates;
mod flooding;
mod moved;
mod restart;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use config::CLUSTER_PORT;
use tempfile::TempDir;

use super::*;
use crate::HostId;
use crate::ipam::allocator::AllocError;
use crate::records::{EndpointRecord, Item};

/// The timeout of any step. It allows for an election.
const TEST_TIMEOUT: Duration = Duration::from_secs(60);

struct Host {
    number: u8,
    directory: TempDir,
    thread: Thread,
    news: UnboundedReceiver<ClusterEvent>,
    known: View,
    records: BTreeMap<HostId, Vec<EndpointRecord>>,
    services: BTreeMap<HostId, Vec<Item>>,
    liveness: BTreeMap<HostId, Liveness>,
    refused: u64,
}

impl Host {
    fn start(number: u8) -> Self {
        Self::on(number, tempfile::tempdir().unwrap())
    }

    fn on(number: u8, directory: TempDir) -> Self {
        let identity = Identity::open(directory.path()).unwrap();
        let (thread, news, known) = Thread::start(identity, directory.path().to_owned()).unwrap();
        let known = known.unwrap_or_default();
        let (records, services, liveness, refused) = Default::default();
        Self { number, directory, thread, news, known, records, services, liveness, refused }
    }

    fn restart(self) -> Self {
        drop(self.thread);
        Self::on(self.number, self.directory)
    }

    /// In the network of these tests.
    fn own(&self, cluster: u8) -> NodeInfo {
        let address = IpAddr::from([127, 79, cluster, self.number]);
        let name = format!("host-{}", self.number);
        let address = SocketAddr::new(address, CLUSTER_PORT);
        NodeInfo { name, listen: address, address, underlay: vec![address.ip()] }
    }

    fn order(&self, order: AdminCommand) -> Result<AdminReply, Error> {
        self.thread.order(order).blocking_recv().unwrap()
    }

    fn found(&self, cluster: u8) {
        self.order(AdminCommand::Found(self.own(cluster))).unwrap();
    }

    fn token(&self, role: Role) -> Token {
        match self.order(AdminCommand::Token(role, false)).unwrap() {
            AdminReply::Token(token) => token,
            other => panic!("{other:?}"),
        }
    }

    fn join(&self, cluster: u8, token: Token, by: &Self) -> Result<AdminReply, Error> {
        let manager = Seed::Address(by.own(cluster).address);
        self.order(AdminCommand::Join(self.own(cluster), token, vec![manager]))
    }

    /// Waits until this host knows something of the cluster.
    fn sees(&mut self, what: &str, is_so: impl Fn(&View) -> bool) {
        self.waits(what, |host| is_so(&host.known));
    }

    fn waits(&mut self, what: &str, is_so: impl Fn(&Self) -> bool) {
        let started = Instant::now();
        while !is_so(self) {
            assert!(
                started.elapsed() < TEST_TIMEOUT,
                "{what}: {:#?} {:?}",
                self.known,
                self.records
            );
            match self.news.try_recv() {
                Ok(ClusterEvent::Cluster(view)) => self.known = view,
                Ok(ClusterEvent::Said(host, said)) => {
                    self.records.insert(host, said.records.endpoints().cloned().collect());
                    let others =
                        said.records.iter().filter(|item| !matches!(item, Item::Endpoint(_)));
                    self.services.insert(host, others.cloned().collect());
                }
                Ok(ClusterEvent::Liveness(host, liveness)) => {
                    _ = self.liveness.insert(host, liveness)
                }
                Ok(ClusterEvent::Refused(count)) => self.refused = count,
                Err(_) => std::thread::sleep(Duration::from_millis(5)),
            }
        }
    }
}

fn names(view: &View) -> BTreeSet<&str> {
    view.members.values().map(|member| &*member.name).collect()
}

fn decide(hosts: &[u64]) -> impl Fn(&View) -> bool {
    let hosts: BTreeSet<_> = hosts.iter().copied().map(HostId).collect();
    move |view| view.deciding == hosts
}

#[test]
fn hosts_join_and_go_on_without_their_first_manager() {
    let [mut first, mut second, mut third, fourth] = [1, 2, 3, 4].map(Host::start);
    first.found(1);
    second.join(1, first.token(Role::Worker), &first).unwrap();
    for host in [&mut first, &mut second] {
        host.sees("two hosts", |view| names(view) == BTreeSet::from(["host-1", "host-2"]));
    }
    third.join(1, first.token(Role::Manager), &first).unwrap();
    second.order(AdminCommand::Appoint("host-2".to_owned(), Role::Manager)).unwrap_err();
    first.order(AdminCommand::Appoint("host-2".to_owned(), Role::Manager)).unwrap();
    for host in [&mut first, &mut second, &mut third] {
        host.sees("three managers", decide(&[1, 2, 3]));
    }
    let (directory, token) = (first.directory, second.token(Role::Worker));
    drop(first.thread);
    // The others first have to find out that nobody leads them.
    let started = Instant::now();
    while let Err(error) = fourth.join(1, token.clone(), &second) {
        assert!(started.elapsed() < TEST_TIMEOUT, "{error}");
    }
    let mut first = Host::on(1, directory);
    assert_eq!(names(&first.known).len(), 3, "what it knew before");
    first.sees("all hosts", |view| names(view).len() == 4);
    first.order(AdminCommand::Leave(false)).unwrap_err();
    second.order(AdminCommand::Appoint("host-1".to_owned(), Role::Worker)).unwrap();
    first.sees("two managers", decide(&[2, 3]));
    first.order(AdminCommand::Leave(false)).unwrap();
    first.sees("nothing", |view| view.members.is_empty());
    second
        .sees("three hosts", |view| names(view) == BTreeSet::from(["host-2", "host-3", "host-4"]));
    let mut first = first.restart();
    assert!(first.known.members.is_empty());
    let back = first.join(1, second.token(Role::Worker), &third);
    assert!(back.is_ok(), "{back:?}");
    first.sees("its new number", |view| view.members.contains_key(&HostId(5)));
}

#[test]
fn nobody_joins_without_the_token_of_this_cluster() {
    let [first, other, guest] = [1, 2, 3].map(Host::start);
    first.found(2);
    other.found(3);
    let refused = |refused: Result<AdminReply, Error>| refused.unwrap_err().to_string();
    let foreign = refused(guest.join(2, other.token(Role::Worker), &first));
    assert!(foreign.contains("certificate"), "{foreign}");
    let known = first.token(Role::Worker);
    let guessed = Token { secret: other.token(Role::Worker).secret, ..known.clone() };
    let unknown = refused(guest.join(2, guessed, &first));
    assert!(unknown.contains("invalid join token"), "{unknown}");
    first.order(AdminCommand::Token(Role::Worker, true)).unwrap();
    assert!(refused(guest.join(2, known, &first)).contains("invalid join token"));
    guest.join(2, first.token(Role::Worker), &first).unwrap();
    assert!(refused(guest.order(AdminCommand::Found(guest.own(2)))).contains("already"));
    let secret = refused(guest.order(AdminCommand::Token(Role::Manager, false)));
    assert!(secret.contains("only managers"), "{secret}");
    let (late, begun) = (Host::start(4), Instant::now());
    let worker = refused(late.join(2, first.token(Role::Worker), &guest));
    assert!(worker.contains("is a worker") && begun.elapsed() < TEST_TIMEOUT / 6, "{worker}");
}

#[test]
fn a_host_that_is_taken_out_knows_it() {
    let [mut first, mut second] = [1, 2].map(Host::start);
    first.found(4);
    second.join(4, first.token(Role::Worker), &first).unwrap();
    second.sees("both", |view| view.members.len() == 2);
    first.sees("both", |view| view.members.len() == 2);
    first.order(AdminCommand::Dismiss("host-2".to_owned())).unwrap();
    second.sees("nothing", |view| view.members.is_empty());
    assert!(matches!(second.order(AdminCommand::Leave(false)), Err(Error::Alone)));
    first.sees("nobody else", |view| view.members.len() == 1);
    assert!(matches!(
        first.order(AdminCommand::Dismiss("host-2".to_owned())),
        Err(Error::NoHost(_))
    ));
    first.order(AdminCommand::Leave(false)).unwrap();
    first.found(4);
}

fn records(vni: u32, count: u8) -> Vec<EndpointRecord> {
    let record = |number: u8| EndpointRecord {
        vni,
        name: format!("{vni}-{number}"),
        aliases: Vec::new(),
        addresses: vec![format!("10.0.{}.{number}/24", vni % 256).parse().unwrap()],
        mac: format!("02:42:0a:00:00:{number:02x}"),
    };
    let mut all: Vec<_> = (0..count).map(record).collect();
    all.sort_by(|one, other| one.name.cmp(&other.name));
    all
}

fn own(networks: &[u32], records: Vec<EndpointRecord>) -> records::LocalRecords {
    let records = records.into_iter().map(Item::Endpoint).chain(said(networks)).collect();
    records::LocalRecords { records, networks: networks.iter().copied().collect() }
}

/// A service in each network, with a backend that fails.
fn said(networks: &[u32]) -> Vec<Item> {
    let own = networks.iter().map(|&vni| {
        let body = serde_json::json!({ "name": format!("in-{vni}") });
        records::Service { vni, body }
    });
    let failing = networks.iter().map(|&vni| {
        let (service, backend) = (format!("in-{vni}"), "web".to_owned());
        records::FailingBackend { vni, service, backend }
    });
    failing.map(Item::Failing).chain(own.map(Item::Service)).collect()
}

#[test]
fn hosts_hear_of_what_is_in_their_own_networks_alone() {
    let [first, mut second, mut third] = [1, 2, 3].map(Host::start);
    let all = [records(5000, 67), records(6000, 3)].concat();
    first.thread.tell(own(&[5000, 6000], all));
    second.thread.tell(own(&[5000], Vec::new()));
    third.thread.tell(own(&[7000], Vec::new()));
    first.found(5);
    let token = first.token(Role::Worker);
    for host in [&mut second, &mut third] {
        host.join(5, token.clone(), &first).unwrap();
    }
    let of_first = |host: &Host| host.records.get(&HostId(1)).cloned();
    second.waits("its network", |host| of_first(host) == Some(records(5000, 67)));
    second.waits("services there", |host| host.services.get(&HostId(1)) == Some(&said(&[5000])));
    third.sees("who is there", |view| view.members.len() == 3);
    assert!(third.records.is_empty() && third.services.is_empty(), "they share no network");
    first.thread.tell(own(&[5000, 6000], records(6000, 1)));
    second.waits("that they are gone", |host| of_first(host) == Some(Vec::new()));
    third.thread.tell(own(&[7000, 6000], records(6000, 1)));
    third.waits("a new network", |host| of_first(host) == Some(records(6000, 1)));
    let mut first = first.restart();
    first.thread.tell(own(&[6000], records(6000, 2)));
    third.waits("what it says since then", |host| of_first(host) == Some(records(6000, 2)));
    first.waits("others", |host| host.records.get(&HostId(3)) == Some(&records(6000, 1)));
}

fn create(name: &str) -> AllocRequest {
    AllocRequest::CreateNetwork {
        name: name.to_owned(),
        subnets: None,
        vni: None,
        settings: String::new(),
    }
}

fn lease() -> AllocRequest {
    AllocRequest::Lease { network: "web".to_owned(), v6: false }
}

impl Host {
    fn ask(&self, ask: AllocRequest) -> Result<Grant, GrantError> {
        self.thread.ask(ask).blocking_recv().unwrap()
    }
}

#[test]
fn a_pool_is_seen_to_run_out_and_named_when_it_has() {
    let first = Host::start(1);
    first.found(18);
    let pool = Pool { base: "172.30.0.0/23".parse().unwrap(), length: 24 };
    first.order(AdminCommand::Configure(vec![pool])).unwrap();
    let taken = || {
        let Ok(AdminReply::Usage(all)) = first.order(AdminCommand::Usage) else {
            panic!("no usage")
        };
        all.iter().take(4).map(|one| (one.taken, one.all)).collect::<Vec<_>>()
    };
    let Ok(Grant::Network(made)) = first.ask(create("web")) else { panic!("no network") };
    assert!(pool.base.contains(&made.subnets[0]));
    let (service, network) = ("web".to_owned(), made.name);
    first.ask(AllocRequest::Publish { protocol: 6, port: None, service, network }).unwrap();
    assert_eq!(taken(), [(1, 2), (1, (1 << 24) - 4096), (1, 2768), (0, 2768)]);
    first.ask(create("db")).unwrap();
    let refused = first.ask(create("more")).unwrap_err().to_string();
    assert!(refused.contains("172.30.0.0/23"), "{refused}");
}

#[test]
fn managers_give_each_address_to_one_host() {
    let [mut first, mut second] = [1, 2].map(Host::start);
    assert!(matches!(first.ask(lease()), Err(GrantError::Unanswered(_))), "it is in no cluster");
    first.found(8);
    second.join(8, first.token(Role::Worker), &first).unwrap();
    let Ok(Grant::Network(made)) = second.ask(create("web")) else { panic!("no network") };
    assert!(matches!(first.ask(create("web")), Err(GrantError::Refused(AllocError::Exists(_)))));
    for host in [&mut first, &mut second] {
        host.sees("the network", |view| view.networks == [made.clone()]);
        host.ask(lease()).unwrap();
    }
    let (own, mut others) = (first.thread.held().slices, second.thread.held().slices);
    assert_eq!((own.len(), others.len()), (1, 1));
    assert!(!own[0].contains(others[0].first) && !others[0].contains(own[0].first));
    let taken = AllocRequest::Claim { network: "web".to_owned(), address: own[0].last };
    assert!(matches!(second.ask(taken), Err(GrantError::Refused(AllocError::Taken { .. }))));
    second.ask(lease()).unwrap();
    let returned =
        AllocRequest::Return { network: "web".to_owned(), first: others.remove(0).first };
    second.ask(returned).unwrap();
    let left = second.thread.held().slices;
    assert_eq!(left.len(), 1);
    // A manager that is alone decides nothing.
    drop(first.thread);
    let mut second = second.restart();
    assert_eq!(second.thread.held().slices, left);
    let nobody = second.ask(lease()).unwrap_err().to_string();
    assert!(nobody.contains("cannot connect"), "{nobody}");
    second.order(AdminCommand::Leave(true)).unwrap();
    second.sees("nothing", |view| view.members.is_empty());
    assert!(second.thread.held().slices.is_empty());
}

#[test]
fn a_host_that_stops_is_soon_dead_and_heard_again_when_it_is_back() {
    let [mut first, mut second, third] = [1, 2, 3].map(Host::start);
    let networks: &[u32] = &[5000];
    second.thread.tell(own(networks, Vec::new()));
    third.thread.tell(own(networks, records(5000, 3)));
    first.found(6);
    for host in [&second, &third] {
        host.join(6, first.token(Role::Worker), &first).unwrap();
    }
    let is = |liveness| move |host: &Host| host.liveness.get(&HostId(3)) == Some(&liveness);
    let all = [&mut first, &mut second];
    for host in all {
        host.waits("that it is alive", is(Liveness::Alive));
    }
    first.order(AdminCommand::RotateKeys).unwrap();
    second.waits("its records", |host| host.records.contains_key(&HostId(3)));
    second.records.clear();
    let Host { directory, thread, .. } = third;
    let stopped = Instant::now();
    drop(thread);
    for host in [&mut first, &mut second] {
        host.waits("that it is dead", is(Liveness::Dead));
        println!("figure: known to be dead after {:.2?}", stopped.elapsed());
    }
    let back = Instant::now();
    let mut third = Host::on(3, directory);
    third.thread.tell(own(networks, records(5000, 2)));
    for host in [&mut first, &mut second] {
        host.waits("that it is back", is(Liveness::Alive));
        println!("figure: known to be back after {:.2?}", back.elapsed());
    }
    let news = Some(records(5000, 2));
    second.waits("what it says now", |host| host.records.get(&HostId(3)).cloned() == news);
    third.waits("the others", |host| host.liveness.values().eq([&Liveness::Alive; 2]));
    // Nobody hears what the cluster has not sealed. What came before this host knew the keys is counted, too.
    let before = third.refused;
    let stranger = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
    for length in [0, 1, 17, 67, 1_400] {
        stranger.send_to(&vec![1; length], third.own(6).address).unwrap();
    }
    third.waits("that it was refused", |host| host.refused >= before + 5);
}
