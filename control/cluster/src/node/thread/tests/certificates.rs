//! Tests of certificate renewal, and of what a member's certificate does not authorize.

use std::cell::OnceCell;

use base::clock::since_epoch;

use super::*;
use crate::pki::certificate::{Authority, HostClaims, LIFETIME, der};
use crate::raft::log_store::LogStore;
use crate::raft::state_machine::StateMachine;
use crate::rpc::paths::ALLOCATE_PATH;
use crate::state::{Reply, Request, Session};

fn load_credentials(directory: &TempDir) -> NodeCredentials {
    NodeCredentials::load(directory.path()).unwrap().unwrap()
}

/// Reads the CA from a copy of the manager's log; `None` until that has a snapshot.
fn authority(manager: &Host) -> Option<Authority> {
    let [log, copy] = ["managers.redb", "copy"].map(|name| manager.directory.path().join(name));
    std::fs::copy(log, &copy).unwrap();
    StateMachine::new(LogStore::open(&copy).ok()?).ok()?.state().roster.authority().cloned()
}

/// The worker's own clock at the time of joining does not matter.
#[test]
fn certificate_is_renewed_after_half_its_lifetime() {
    let [mut manager, worker] = form_cluster(21);
    let directory = worker.stop();
    let issuer = OnceCell::new();
    manager
        .wait_until("a snapshot", |host| authority(host).is_some_and(|ca| issuer.set(ca).is_ok()));
    let mut old = load_credentials(&directory);
    let claims = HostClaims { host: old.admission.host, role: Role::Worker };
    let (presented, issued_at) =
        (der(&old.admission.certificate).unwrap(), since_epoch() - LIFETIME * 2 / 3);
    old.admission.certificate = issuer.get().unwrap().issue(&presented, claims, issued_at).unwrap();
    NodeCredentials::new(old.admission, old.listen, old.sponsor).store(directory.path()).unwrap();
    let is_renewed = |host: &Host| {
        let admission = load_credentials(&host.directory).admission;
        let [presented, authority] =
            [admission.certificate, admission.authority].map(|pem| der(&pem).unwrap());
        HostClaims::of(&presented, &authority, since_epoch() + LIFETIME / 2).is_ok()
    };
    Host::start_in(2, directory).wait_until("another certificate", is_renewed);
}

#[test]
fn managers_reject_oversized_allocation_requests() {
    let [mut manager, worker] = form_cluster(22);
    let directory = worker.stop();
    let address = manager.node_info(22).address;
    let ask = |asks| {
        let session = Session { generation: 67, start: 0 };
        let request =
            Request { host: load_credentials(&directory).admission.host, session, serial: 1, asks };
        call_as_member::<Reply>(directory.path(), address, ALLOCATE_PATH, &request)
    };
    for asks in [
        vec![publish(None, "web", &"x".repeat(1 << 20))],
        vec![AllocRequest::Attend { networks: (0..100_000).collect() }],
        vec![AllocRequest::Review; 2],
        vec![lease(); 67],
    ] {
        let result = ask(asks);
        assert!(matches!(result, Err(RpcError::Refused(why)) if why.contains("cluster's limits")));
    }
    ask(vec![publish(None, "web", "web")]).unwrap();
    manager.wait_for_view("only the valid request", |view| view.publishing.iter().eq(["web"]));
    let result = manager.allocate(publish(None, "web", &"x".repeat(67)));
    assert!(matches!(result, Err(GrantError::Refused(AllocError::TooMuch))), "{result:?}");
}
