//! Tests of certificate renewal, and of what a member's certificate does not authorize.

use std::cell::OnceCell;
use std::sync::Arc;

use base::clock::since_epoch;
use base::tls::TlsEndpoint;

use super::*;
use crate::node::credentials::NodeCredentials;
use crate::node::lifecycle::certified;
use crate::pki::certificate::{Authority, HostClaims, LIFETIME, der};
use crate::pki::verifiers::AcceptAnyClient;
use crate::raft::log_store::LogStore;
use crate::raft::state_machine::StateMachine;
use crate::rpc::client::RpcClient;
use crate::rpc::paths::ALLOCATE_PATH;
use crate::rpc::transport::{PROTOCOL, RpcError};
use crate::state::{Reply, Request, Session};

/// A manager, and what a worker has left that does not run.
fn manager_and_worker(cluster: u8) -> (Host, TempDir) {
    let [manager, worker] = [1, 2].map(Host::start);
    manager.found(cluster);
    worker.join(cluster, manager.token(Role::Worker), &manager).unwrap();
    (manager, worker.directory)
}

fn card(directory: &TempDir) -> NodeCredentials {
    NodeCredentials::load(directory.path()).unwrap().unwrap()
}

/// As a copy of a manager's journal has it, once that has a snapshot.
fn authority(manager: &Host) -> Option<Authority> {
    let [own, copy] = ["managers.redb", "copy"].map(|name| manager.directory.path().join(name));
    std::fs::copy(own, &copy).unwrap();
    StateMachine::new(LogStore::open(&copy).ok()?).ok()?.state().roster.authority().cloned()
}

/// Whatever the worker's own clock said when it joined.
#[test]
fn a_certificate_is_renewed_when_half_of_its_time_is_over() {
    let (mut manager, directory) = manager_and_worker(21);
    let issuer = OnceCell::new();
    manager.waits("a snapshot", |host| authority(host).is_some_and(|one| issuer.set(one).is_ok()));
    let mut old = card(&directory);
    let pass = HostClaims { host: old.admission.host, role: Role::Worker };
    let (shown, then) =
        (der(&old.admission.certificate).unwrap(), since_epoch() - LIFETIME * 2 / 3);
    old.admission.certificate = issuer.get().unwrap().issue(&shown, pass, then).unwrap();
    NodeCredentials::new(old.admission, old.listen, old.sponsor).store(directory.path()).unwrap();
    let lasts = |host: &Host| {
        let own = card(&host.directory).admission;
        let [shown, authority] = [own.certificate, own.authority].map(|pem| der(&pem).unwrap());
        HostClaims::of(&shown, &authority, since_epoch() + LIFETIME / 2).is_ok()
    };
    Host::on(2, directory).waits("another certificate", lasts);
}

#[test]
fn managers_keep_nothing_of_a_member_who_asks_for_too_much() {
    let (mut manager, directory) = manager_and_worker(22);
    let (own, identity) = (card(&directory).admission, Identity::open(directory.path()).unwrap());
    let side = TlsEndpoint::new(certified(&own, &identity).unwrap(), PROTOCOL);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let ask = |asks| {
        let mut line = RpcClient::new(
            manager.own(22).address,
            side.client(Arc::new(AcceptAnyClient)).unwrap(),
        );
        let session = Session { generation: 67, start: 0 };
        let request = Request { host: own.host, session, serial: 1, asks };
        tokio::task::LocalSet::new().block_on(&runtime, line.ask::<Reply>(ALLOCATE_PATH, &request))
    };
    let publish = |network| AllocRequest::Publish {
        protocol: 6,
        port: None,
        service: "web".to_owned(),
        network,
    };
    for asks in [
        vec![publish("x".repeat(1 << 20))],
        vec![AllocRequest::Attend { networks: (0..100_000).collect() }],
        vec![AllocRequest::Review; 2],
        vec![lease(); 67],
    ] {
        assert!(
            matches!(ask(asks), Err(RpcError::Refused(why)) if why.contains("cluster's limits"))
        );
    }
    ask(vec![publish("web".to_owned())]).unwrap();
    manager.sees("that alone", |view| view.publishing.iter().eq(["web"]));
    let own = manager.ask(publish("x".repeat(67)));
    assert!(matches!(own, Err(GrantError::Refused(AllocError::TooMuch))), "{own:?}");
}
