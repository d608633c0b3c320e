use super::*;
use crate::Role;
use crate::ipam::allocator::{Grant, SubnetRequest};
use crate::state::members::{Change, Member};
use crate::state::version::{CREATORS_VERSION, required_version};
use crate::state::view::View;
use crate::state::{RaftOperation, Reply, State};
use crate::testing::{self, apply, publish};

const MANAGER: HostId = HostId(1);
const WORKER: HostId = HostId(2);

/// The replicated state of a test cluster with one manager, one worker and the network `web`.
struct Cluster {
    state: State,
    serial: u64,
}

impl Cluster {
    fn new() -> Self {
        Self::at_version(CATALOG_VERSION)
    }

    fn at_version(version: u32) -> Self {
        let mut cluster = Self { state: State::default(), serial: 0 };
        for (number, role) in [(1, Role::Manager), (2, Role::Worker)] {
            let member = Member { version, ..testing::member(number, role) };
            apply(&mut cluster.state, RaftOperation::Change(Change::Admit(member)));
        }
        cluster.allocate(MANAGER, testing::create_network("web")).unwrap();
        cluster
    }

    fn allocate(&mut self, host: HostId, op: AllocRequest) -> Result<Grant, AllocError> {
        assert!(op.is_bounded());
        self.serial += 1;
        let RaftOperation::Serve(request) = testing::alloc_command(host, self.serial, op) else {
            unreachable!()
        };
        let operation = self.state.operation_for(request)?;
        match apply(&mut self.state, operation) {
            Reply::Done { mut answers, .. } => answers.remove(0),
            other => panic!("{other:?}"),
        }
    }

    /// Repeats a worker's operation until it exceeds the share of `resource`, and checks that a
    /// manager may still make it. Returns how many succeeded.
    fn fill_share(&mut self, resource: &str, op: impl Fn(u16) -> AllocRequest) -> u16 {
        let refusal = |number| Some((number, self.allocate(WORKER, op(number)).err()?));
        let (count, error) = (0..=u16::MAX).find_map(refusal).unwrap();
        assert_eq!(error, AllocError::OverShare(resource.to_owned()));
        self.allocate(MANAGER, op(count)).unwrap();
        count
    }

    fn remove_service(&mut self, name: &str) {
        let removal = CatalogChange::RemoveService { name: name.into(), expected: self.revision() };
        self.allocate(MANAGER, removal.into_request()).unwrap();
    }

    fn entries(&self) -> Vec<CatalogEntry> {
        self.state.definitions().iter().filter_map(CatalogEntry::of).collect()
    }

    fn revision(&self) -> u64 {
        match &self.entries()[..] {
            [CatalogEntry::Service(service)] => service.revision,
            other => panic!("{other:?}"),
        }
    }
}

fn put_service(name: &str, ports: &[u16], expected: Option<u64>) -> AllocRequest {
    let (name, network) = (name.to_owned(), "web".to_owned());
    let ports = ports.iter().map(|port| (6, *port)).collect();
    // The managers must ignore this claim.
    let creator = Some(WORKER);
    let service =
        ServiceDefinition { name, network, ports, creator, ..ServiceDefinition::default() };
    CatalogChange::PutService { service, expected }.into_request()
}

#[test]
fn cluster_service_keeps_its_published_port_after_its_creator_is_removed() {
    let mut cluster = Cluster::new();
    cluster.allocate(WORKER, publish(Some(8080), "front", "web")).unwrap();
    cluster.allocate(WORKER, put_service("front", &[8080], None)).unwrap();
    apply(&mut cluster.state, RaftOperation::Change(Change::Dismiss(WORKER)));
    let result = cluster.allocate(MANAGER, publish(Some(8080), "other", "web"));
    std::assert_matches!(result, Err(AllocError::PortTaken { .. }));
    let remove_web = || AllocRequest::RemoveNetwork { name: "web".to_owned() };
    std::assert_matches!(cluster.allocate(MANAGER, remove_web()), Err(AllocError::InUse { .. }));

    cluster.remove_service("front");
    assert!(cluster.entries().is_empty() && cluster.state.allocations.publishing().is_empty());
    cluster.allocate(MANAGER, remove_web()).unwrap();
}

#[test]
fn recovery_from_a_backup_keeps_service_changes_made_after_the_backup() {
    let mut cluster = Cluster::new();
    cluster.allocate(MANAGER, put_service("old", &[8080, 8081], None)).unwrap();
    let backup = cluster.state.clone();
    cluster.remove_service("old");
    cluster.allocate(WORKER, put_service("new", &[9090], None)).unwrap();
    let (networks, revision) = (cluster.state.definitions(), cluster.revision());
    let members = cluster.state.roster.members().clone();
    let view = View { revision: 67, members, networks, ..View::default() };

    cluster.state = backup;
    cluster.state.catch_up_with(&view);
    assert_eq!(cluster.state.definitions(), view.networks);
    let result = cluster.allocate(WORKER, publish(Some(9090), "other", "web"));
    std::assert_matches!(result, Err(AllocError::PortTaken { .. }));
    cluster.allocate(WORKER, publish(Some(8081), "other", "web")).unwrap();
    cluster.allocate(MANAGER, put_service("new", &[9090], Some(revision))).unwrap();
    assert!(cluster.revision() > revision);
}

#[test]
fn a_refused_service_change_leaves_the_state_unchanged() {
    let mut cluster = Cluster::new();
    cluster.allocate(WORKER, publish(Some(9090), "other", "web")).unwrap();
    cluster.allocate(MANAGER, put_service("front", &[8080], None)).unwrap();
    let (initial, before) = (cluster.revision(), cluster.state.allocations.clone());
    assert_eq!(cluster.allocate(WORKER, put_service("front", &[], None)), Err(AllocError::NotHeld));
    assert!(cluster.allocate(WORKER, put_service("front", &[8081, 9090], Some(initial))).is_err());
    assert_eq!((cluster.revision(), &cluster.state.allocations), (initial, &before));

    cluster.allocate(WORKER, put_service("front", &[8081], Some(initial))).unwrap();
    let stale_request = put_service("front", &[], Some(initial));
    assert_eq!(cluster.allocate(MANAGER, stale_request), Err(AllocError::NotHeld));
    cluster.allocate(WORKER, publish(Some(8080), "other", "web")).unwrap();
}

#[test]
fn only_a_manager_may_associate_a_cluster_member_with_a_docker_swarm_node() {
    let mut cluster = Cluster::new();
    let node = SwarmObject::new("swarm".to_owned(), "node".to_owned());
    let bind_request = |host| CatalogChange::BindNode { host, node: node.clone() }.into_request();
    assert!(cluster.allocate(WORKER, bind_request(WORKER)).is_err());
    assert!(cluster.allocate(MANAGER, bind_request(HostId(67))).is_err());
    cluster.allocate(MANAGER, bind_request(WORKER)).unwrap();
    assert_eq!(cluster.entries(), [CatalogEntry::Node(WORKER, node.clone())]);
    apply(&mut cluster.state, RaftOperation::Change(Change::Dismiss(WORKER)));
    assert_eq!(cluster.entries(), []);
}

#[test]
fn cluster_wide_services_require_protocol_version_2() {
    let command = testing::alloc_command(WORKER, 1, put_service("a", &[], None));
    assert_eq!(required_version(&command), 2);
}

#[test]
fn settings_require_protocol_version_3_and_survive_a_recovery() {
    let mut cluster = Cluster::new();
    let mut recovered = cluster.state.clone();
    let settings = ClusterSettings { managers_only: true };
    let request = CatalogChange::Configure(settings).into_request();
    assert_eq!(required_version(&testing::alloc_command(MANAGER, 1, request.clone())), 3);
    cluster.allocate(MANAGER, request).unwrap();
    let members = cluster.state.roster.members().clone();
    let networks = cluster.state.definitions();
    let view = View { revision: 67, members, networks, ..View::default() };
    assert!(view.settings().managers_only);
    recovered.catch_up_with(&view);
    assert_eq!(recovered.definitions(), view.networks);
}

#[test]
fn service_definitions_beyond_the_total_size_limit_are_refused() {
    let mut cluster = Cluster::new();
    let put_large = |number: usize| {
        let (name, network, body) = (format!("s{number}"), "web".to_owned(), "\"".repeat(100_000));
        let service = ServiceDefinition { name, network, body, ..ServiceDefinition::default() };
        CatalogChange::PutService { service, expected: None }.into_request()
    };
    let error = (0..257).find_map(|number| cluster.allocate(MANAGER, put_large(number)).err());
    assert_eq!(error, Some(AllocError::TooMuch));
    assert!(to_json(&cluster.state.definitions()).len() <= MAX_TOTAL_BYTES);
}

#[test]
fn the_state_machine_refuses_a_workers_change_of_a_managers_objects() {
    let mut cluster = Cluster::at_version(CREATORS_VERSION);
    let removal = AllocRequest::RemoveNetwork { name: "web".to_owned() };
    assert_eq!(cluster.allocate(WORKER, removal), Err(AllocError::NotHeld));
    cluster.allocate(MANAGER, put_service("front", &[], None)).unwrap();
    let update = put_service("front", &[], Some(cluster.revision()));
    assert_eq!(cluster.allocate(WORKER, update), Err(AllocError::NotHeld));
}

#[test]
fn a_worker_takes_over_only_its_own_published_ports() {
    let mut cluster = Cluster::at_version(CREATORS_VERSION);
    cluster.allocate(MANAGER, publish(Some(8080), "front", "web")).unwrap();
    cluster.allocate(WORKER, publish(Some(8081), "front", "web")).unwrap();
    let result = cluster.allocate(WORKER, put_service("front", &[8080], None));
    std::assert_matches!(result, Err(AllocError::PortTaken { host: MANAGER, .. }));
    cluster.allocate(WORKER, put_service("front", &[8081], None)).unwrap();
}

#[test]
fn creators_are_stored_only_at_protocol_6_and_survive_a_recovery() {
    for (version, count) in [(CREATORS_VERSION - 1, 0), (CREATORS_VERSION, 2)] {
        let mut cluster = Cluster::at_version(version);
        let mut recovered = cluster.state.clone();
        cluster.allocate(WORKER, testing::create_network("own")).unwrap();
        cluster.allocate(WORKER, put_service("front", &[], None)).unwrap();
        assert_eq!(to_json(&cluster.state).matches("creator").count(), count);

        let members = cluster.state.roster.members().clone();
        let view = View {
            revision: 67,
            members,
            networks: cluster.state.definitions(),
            ..View::default()
        };
        recovered.catch_up_with(&view);
        assert_eq!(recovered.definitions(), view.networks);
    }
}

#[test]
fn a_worker_gets_half_of_each_limit() {
    let new_cluster = || Cluster::at_version(CREATORS_VERSION);
    let network = |number, prefix: &str, settings_bytes| {
        testing::create_network_in(&format!("n{number}"), prefix, "x".repeat(settings_bytes))
    };
    let count = new_cluster().fill_share("networks", |number| network(number, "fd00::/64", 0));
    assert_eq!(count, 2048);
    let large = |number| network(number, "fd00::/64", 16 << 10);
    assert_eq!(new_cluster().fill_share("space for network settings", large), 256);
    for (prefix, count) in [("0.0.0.0/0", 0), ("10.0.0.0/8", 0), ("10.64.0.0/12", 8)] {
        let wide = |number| network(number, prefix, 0);
        assert_eq!(new_cluster().fill_share("subnets in 10.0.0.0/8", wide), count);
    }
    let automatic = |_| publish(None, "front", "web");
    assert_eq!(new_cluster().fill_share("automatic ports", automatic), 1384);
    for (resource, first, step, count) in
        [("automatic ports", 30_000, 100, 13), ("published ports", 0, 10_000, 3)]
    {
        let service = |number: u16| {
            let ports = Vec::from_iter((first + number * step..).take(step.into()));
            put_service(&format!("s{number}"), &ports, None)
        };
        assert_eq!(new_cluster().fill_share(resource, service), count);
    }
    let large = |number| {
        let (name, network, body) = (format!("s{number}"), "web".into(), "x".repeat(250 << 10));
        let service = ServiceDefinition { name, network, body, ..ServiceDefinition::default() };
        CatalogChange::PutService { service, expected: None }.into_request()
    };
    assert_eq!(new_cluster().fill_share("space for service definitions", large), 24);
}

#[test]
fn a_worker_gets_half_of_the_address_blocks() {
    let mut cluster = Cluster::at_version(CREATORS_VERSION);
    let network = |number: u16| {
        let kept = (1..=256).map(|last| IpAddr::from([0xfd00, 0, 0, 0, 0, 0, 0, last])).collect();
        let subnet =
            SubnetRequest::Given { prefix: "fd00::/64".parse().unwrap(), range: None, kept };
        let (name, subnets) = (format!("n{number}"), Some(vec![subnet]));
        AllocRequest::CreateNetwork { name, subnets, vni: None, settings: String::new() }
    };
    assert_eq!(cluster.fill_share("address blocks", network), 1021);
    let lease = || AllocRequest::Lease { network: "web".to_owned(), v6: false };
    std::assert_matches!(cluster.allocate(WORKER, lease()), Err(AllocError::OverShare(_)));
    cluster.allocate(MANAGER, lease()).unwrap();
}

#[test]
fn workers_leave_an_eighth_to_the_managers_in_every_protocol_and_old_logs_replay() {
    let network = |number| {
        testing::create_network_in(&format!("n{number}"), "fd00::/64", "x".repeat(16 << 10))
    };
    let mut cluster = Cluster::at_version(CREATORS_VERSION - 1);
    assert_eq!(cluster.fill_share("space for network settings", network), 448);
    let logged = testing::alloc_command(WORKER, cluster.serial + 1, network(449));
    apply(&mut cluster.state, logged);
    assert!(cluster.state.allocations.has_network("n449"));
}
