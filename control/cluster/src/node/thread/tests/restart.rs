//! Tests of what a manager reads from its Raft log after a restart.

use openraft::StorageHelper;
use openraft::storage::RaftLogStorage;

use super::*;
use crate::raft::log_store::LogStore;
use crate::raft::manager::FILE_NAME;
use crate::raft::state_machine::StateMachine;

#[test]
fn a_manager_resumes_its_committed_state_but_not_its_leadership() {
    let [mut manager] = form_cluster(31);
    let path = manager.directory.path().join(FILE_NAME);
    let copy_path = manager.directory.path().join("copy");
    manager.wait_until("a snapshot", |_| {
        std::fs::copy(&path, &copy_path).unwrap();
        LogStore::open(&copy_path).is_ok_and(|log| log.snapshot().is_some())
    });
    manager.allocate(create("web")).unwrap();
    drop(manager.thread);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async {
        let mut log = LogStore::open(&path).unwrap();
        let mut machine = StateMachine::new(log.clone()).unwrap();
        assert!(machine.view().networks.is_empty(), "the snapshot is older");
        StorageHelper::new(&mut log, &mut machine).get_initial_state().await.unwrap();
        assert_eq!(machine.view().networks.len(), 1);

        let leader_vote = log.read_vote().await.unwrap().unwrap();
        log.resign(HostId(1)).unwrap();
        let vote = log.read_vote().await.unwrap().unwrap();
        assert!(leader_vote.is_committed() && !vote.is_committed());
        assert_eq!(vote.leader_id, leader_vote.leader_id);
    });
}
