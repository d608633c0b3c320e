//! Tests that read or alter a state directory: certificate renewal, a restart from the Raft log,
//! and requests with a stopped member's credentials.

use base::clock::since_epoch;
use openraft::RaftLogReader;
use openraft::StorageHelper;

use super::*;
use crate::pki::certificate::{HostClaims, LIFETIME, der};
use crate::raft::log_store::LogStore;
use crate::raft::manager::FILE_NAME;
use crate::raft::state_machine::StateMachine;
use crate::rpc::paths::ALLOCATE_PATH;
use crate::state::{Reply, Request, Session, State};

fn load_credentials(directory: &TempDir) -> NodeCredentials {
    NodeCredentials::load(directory.path()).unwrap().unwrap()
}

/// Waits until a manager's log has a snapshot, and returns the state in it.
fn wait_for_snapshot(manager: &mut Host) -> State {
    let [log, copy] = [FILE_NAME, "copy"].map(|name| manager.directory.path().join(name));
    manager.wait_until("a snapshot", |_| {
        std::fs::copy(&log, &copy).unwrap();
        LogStore::open(&copy).is_ok_and(|log| log.snapshot().is_some())
    });
    StateMachine::new(LogStore::open(&copy).unwrap()).unwrap().state().clone()
}

#[test]
fn restarted_manager_keeps_its_committed_state_but_must_be_reelected_as_leader() {
    let [mut manager] = form_cluster(31);
    wait_for_snapshot(&mut manager);
    manager.allocate(create("web")).unwrap();
    let directory = manager.stop();
    run_local(async {
        let mut log = LogStore::open(&directory.path().join(FILE_NAME)).unwrap();
        let mut machine = StateMachine::new(log.clone()).unwrap();
        assert!(machine.view().networks.is_empty(), "the snapshot is older");
        StorageHelper::new(&mut log, &mut machine).get_initial_state().await.unwrap();
        assert_eq!(machine.view().networks.len(), 1);

        let leader_vote = log.read_vote().await.unwrap().unwrap();
        log.reset_leader_vote(HostId(1)).unwrap();
        let vote = log.read_vote().await.unwrap().unwrap();
        assert!(leader_vote.is_committed() && !vote.is_committed());
        assert_eq!(vote.leader_id, leader_vote.leader_id);
    });
}

/// Renewal depends on the issue time in the certificate, not on the worker's clock when it joined.
#[test]
fn certificate_is_renewed_after_half_its_lifetime() {
    let [mut manager, worker] = form_cluster(21);
    let directory = worker.stop();
    let issuer = wait_for_snapshot(&mut manager).roster.authority().unwrap().clone();
    let mut creds = load_credentials(&directory);
    let claims = HostClaims { host: creds.admission.host, role: Role::Worker };
    let old_cert = der(&creds.admission.certificate).unwrap();
    let issued_at = since_epoch() - LIFETIME * 2 / 3;
    creds.admission.certificate = issuer.issue(&old_cert, claims, issued_at).unwrap();
    let aged_creds = NodeCredentials::new(creds.admission, creds.listen, creds.join_address);
    aged_creds.store(directory.path()).unwrap();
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
    let send_batch = |requests| {
        let session = Session { generation: 67, start: 0 };
        let request = Request {
            host: load_credentials(&directory).admission.host,
            session,
            serial: 1,
            requests,
        };
        call_as_member::<Reply>(directory.path(), address, ALLOCATE_PATH, &request)
    };
    for requests in [
        vec![publish(None, "web", &"x".repeat(1 << 20))],
        vec![AllocRequest::Attend { networks: (0..100_000).collect() }],
        vec![AllocRequest::Review; 2],
        vec![lease_request(); 67],
    ] {
        let Err(RpcError::Refused(reason)) = send_batch(requests) else {
            panic!("it was not refused")
        };
        assert!(reason.contains("cluster's limits"), "{reason}");
    }
    send_batch(vec![publish(None, "web", "web")]).unwrap();
    manager.wait_for_view("only the valid request", |view| view.publishing.iter().eq(["web"]));
    let result = manager.allocate(publish(None, "web", &"x".repeat(67)));
    std::assert_matches!(result, Err(GrantError::Refused(AllocError::TooMuch)));
}
