//! A worker changes only the networks and services that it has created. Protocol 6 records their
//! creators. An object without one, such as any that is older, belongs to the managers.
//!
//! [`permissions`](super::permissions) checks the creator before a request enters the log, in every
//! protocol version. The state machine checks it again, since an object can be replaced in between.

use std::net::IpAddr;

use super::catalog::CatalogChange;
use super::version::CREATORS_VERSION;
use super::{RaftOperation, Request, State};
use crate::ipam::allocator::{AllocError, AllocRequest, AllocResult};
use crate::{HostId, Role};

/// What an operation does to the network or service with this name.
enum Effect {
    CreatesNetwork(String),
    ChangesNetwork(String),
    CreatesService(String),
    ChangesService(String),
}

impl Effect {
    fn of(op: &AllocRequest) -> Option<Self> {
        Some(match (CatalogChange::from_request(op), op) {
            (Some(CatalogChange::PutService { service, expected }), _) => match expected {
                None => Self::CreatesService(service.name),
                Some(_) => Self::ChangesService(service.name),
            },
            (Some(CatalogChange::RemoveService { name, .. }), _) => Self::ChangesService(name),
            (Some(CatalogChange::UpdateNetwork { name, .. }), _) => Self::ChangesNetwork(name),
            (None, AllocRequest::RemoveNetwork { name }) => Self::ChangesNetwork(name.clone()),
            (None, AllocRequest::CreateNetwork { name, .. }) => Self::CreatesNetwork(name.clone()),
            _ => return None,
        })
    }
}

impl State {
    /// The command for a member's request. Only a request that concerns a creator gets the newer
    /// command, because the cluster admits no older worker after that.
    pub(crate) fn operation_for(&self, request: Request) -> RaftOperation {
        let role = self.roster.members().get(&request.host).map(|member| member.role);
        if role == Some(Role::Worker)
            && request.asks.iter().any(|op| Effect::of(op).is_some())
            && self.roster.lacks(CREATORS_VERSION).is_none()
        {
            RaftOperation::ServeWorker(request)
        } else {
            RaftOperation::Serve(request)
        }
    }

    pub(super) fn allocate_for_worker(
        &mut self,
        host: HostId,
        op: AllocRequest,
        underlay: &[IpAddr],
    ) -> AllocResult {
        let effect = Effect::of(&op);
        if effect.as_ref().is_some_and(|effect| self.is_of_another_host(effect, host)) {
            return Err(AllocError::NotHeld);
        }
        if let Some(CatalogChange::PutService { service, .. }) = CatalogChange::from_request(&op) {
            self.allocations.check_no_takeover(&service, host)?;
        }
        let grant = self.allocate(host, op, underlay)?;
        match effect {
            Some(Effect::CreatesNetwork(name)) => {
                _ = self.catalog.network_creators.insert(name, host)
            }
            Some(Effect::CreatesService(name)) => {
                self.catalog
                    .services
                    .entry(name)
                    .and_modify(|service| service.creator = Some(host));
            }
            _ => {}
        }
        Ok(grant)
    }

    /// Whether the operation changes an existing object that `host` has not created.
    fn is_of_another_host(&self, effect: &Effect, host: HostId) -> bool {
        match effect {
            Effect::ChangesNetwork(name) => {
                self.allocations.has_network(name)
                    && self.catalog.network_creators.get(name) != Some(&host)
            }
            Effect::ChangesService(name) => {
                self.catalog.services.get(name).is_some_and(|service| service.creator != Some(host))
            }
            Effect::CreatesNetwork(_) | Effect::CreatesService(_) => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::Reply;
    use crate::state::catalog::ServiceDefinition;
    use crate::state::members::{Change, Member};
    use crate::state::view::View;
    use crate::testing::{alloc_command, apply, create_network, member, publish};

    const MANAGER: HostId = HostId(1);
    const WORKER: HostId = HostId(2);

    struct Cluster {
        state: State,
        serial: u64,
    }

    impl Cluster {
        /// A manager with the network `web`, and a worker.
        fn new(version: u32) -> Self {
            let mut cluster = Self { state: State::default(), serial: 0 };
            for member in [member(1, Role::Manager), member(2, Role::Worker)] {
                cluster.state.apply_change(Change::Admit(Member { version, ..member })).unwrap();
            }
            cluster.request(MANAGER, create_network("web")).unwrap();
            cluster
        }

        fn request(&mut self, host: HostId, op: AllocRequest) -> AllocResult {
            self.serial += 1;
            let RaftOperation::Serve(request) = alloc_command(host, self.serial, op) else {
                unreachable!()
            };
            let operation = self.state.operation_for(request);
            let Reply::Done { mut answers, .. } = apply(&mut self.state, operation) else {
                unreachable!()
            };
            answers.remove(0)
        }
    }

    fn put_service(ports: &[(u8, u16)], expected: Option<u64>) -> AllocRequest {
        let (name, network, ports) = ("front".to_owned(), "web".to_owned(), ports.to_vec());
        let creator = Some(WORKER);
        let service = ServiceDefinition { name, network, ports, creator, ..Default::default() };
        CatalogChange::PutService { service, expected }.to_request()
    }

    #[test]
    fn the_state_machine_refuses_a_workers_change_of_a_managers_objects() {
        let mut cluster = Cluster::new(CREATORS_VERSION);
        let removal = AllocRequest::RemoveNetwork { name: "web".to_owned() };
        assert_eq!(cluster.request(WORKER, removal), Err(AllocError::NotHeld));
        cluster.request(MANAGER, put_service(&[], None)).unwrap();
        let update = put_service(&[], Some(cluster.state.revision));
        assert_eq!(cluster.request(WORKER, update), Err(AllocError::NotHeld));
    }

    #[test]
    fn a_worker_takes_over_only_its_own_published_ports() {
        let mut cluster = Cluster::new(CREATORS_VERSION);
        cluster.request(MANAGER, publish(Some(8080), "front", "web")).unwrap();
        cluster.request(WORKER, publish(Some(8081), "front", "web")).unwrap();
        let result = cluster.request(WORKER, put_service(&[(6, 8080)], None));
        assert!(matches!(result, Err(AllocError::PortTaken { host: MANAGER, .. })), "{result:?}");
        cluster.request(WORKER, put_service(&[(6, 8081)], None)).unwrap();
    }

    #[test]
    fn creators_are_stored_only_at_protocol_6_and_survive_a_recovery() {
        for (version, has_creators) in [(CREATORS_VERSION - 1, false), (CREATORS_VERSION, true)] {
            let mut cluster = Cluster::new(version);
            let mut recovered = cluster.state.clone();
            cluster.request(WORKER, create_network("own")).unwrap();
            cluster.request(WORKER, put_service(&[], None)).unwrap();
            let State { catalog, roster, .. } = &cluster.state;
            let json = serde_json::to_string(catalog).unwrap();
            assert_eq!(json.matches("creator").count(), 2 * usize::from(has_creators), "{json}");

            let (members, networks) = (roster.members().clone(), cluster.state.definitions());
            recovered.catch_up_with(&View { revision: 67, members, networks, ..View::default() });
            assert_eq!(recovered.catalog, *catalog);
        }
    }
}
