//! Tests with a worker whose stored view is not the one that the managers have issued.

use super::*;
use crate::ipam::allocator::NetworkDefinition;
use crate::node::maintenance::{Backup, MaintenanceError};
use crate::rpc::paths::VIEW_PATH;
use crate::state::view::{Revision, Update};

/// Restarts a worker with a view of a far higher revision, in which the other workers are missing
/// and all networks are replaced.
fn forge_view(worker: Host) -> Host {
    let (number, directory) = (worker.number, worker.stop());
    let mut credentials = NodeCredentials::load(directory.path()).unwrap().unwrap();
    let (host, view) = (credentials.admission.host, &mut credentials.view);
    view.revision += 1 << 20;
    view.members.retain(|id, member| *id == host || member.role == Role::Manager);
    let (name, subnets, settings) = ("forged".to_owned(), Vec::new(), String::new());
    view.networks = vec![NetworkDefinition { name, vni: 67, subnets, settings }];
    credentials.store(directory.path()).unwrap();
    let worker = Host::start_in(number, directory);
    // The worker answers other hosts once it has handled this request.
    worker.thread.health().blocking_recv().unwrap();
    worker
}

fn has_networks(names: &[&str]) -> impl Fn(&View) -> bool {
    move |view| view.networks.iter().map(|network| &network.name).eq(names)
}

fn recover(host: &Host, cluster: u8, backup: Option<Backup>) -> Result<(), MaintenanceError> {
    let result = host.thread.recover(host.node_info(cluster), Vec::new(), backup);
    result.blocking_recv().unwrap().map(drop)
}

#[test]
fn recovery_adopts_the_newest_view_that_the_managers_have_issued() {
    let [manager, mut honest, mut forger] = form_cluster(211);
    let backup = Some(manager.thread.backup().blocking_recv().unwrap().unwrap());
    let mut successor = Host::start(4);
    manager.allocate(create("later")).unwrap();
    for worker in [&mut honest, &mut forger] {
        worker.wait_for_view("the network", has_networks(&["later"]));
    }
    assert_fails_with(recover(&successor, 211, backup.clone()), "`host-1` is its leader");
    manager.stop();
    let _forger = forge_view(forger);
    recover(&successor, 211, backup).unwrap();
    successor.wait_for_view("all members", has_members(&[1, 2, 3, 4]));
    assert!(has_networks(&["later"])(&successor.view), "{:?}", successor.view);
}

/// A manager and its worker. The manager's state directory is from before a CA rotation.
fn roll_back_a_ca_rotation(cluster: u8) -> [Host; 2] {
    let [mut manager, mut worker] = form_cluster(cluster);
    manager.wait_for_members(2);
    let (directory, copy) = (manager.stop(), tempfile::tempdir().unwrap());
    for file in std::fs::read_dir(directory.path()).unwrap().map(Result::unwrap) {
        std::fs::copy(file.path(), copy.path().join(file.file_name())).unwrap();
    }
    let manager = Host::start_in(1, directory);
    manager.thread.rotate_ca().blocking_recv().unwrap().unwrap();
    manager.allocate(create("later")).unwrap();
    worker.wait_for_view("the network", has_networks(&["later"]));
    manager.stop();
    [Host::start_in(1, copy), worker]
}

#[test]
fn recovery_refuses_a_state_from_before_a_ca_rotation() {
    let [manager, _worker] = roll_back_a_ca_rotation(212);
    assert_fails_with(recover(&manager, 212, None), "another CA");
}

#[test]
fn forged_revision_stops_no_leader_and_no_start_of_a_sole_manager() {
    let [manager, mut worker] = form_cluster(213);
    worker.wait_for_members(2);
    let forger = forge_view(worker);
    let (directory, address) = (forger.directory.path(), manager.node_info(213).address);
    let revision = Revision { general: forger.view.revision, ..Revision::default() };
    let poll = call_as_member::<Option<Update>>(directory, address, VIEW_PATH, &revision);
    std::assert_matches!(poll, Err(RpcError::Elsewhere(None)));
    manager.allocate(create("web")).unwrap();
    manager.restart().allocate(create("db")).unwrap();
}

#[test]
fn rollback_is_detected_across_a_ca_rotation() {
    let [mut manager, _worker] = roll_back_a_ca_rotation(214);
    manager.wait_until("the rollback is detected", |host| {
        let problem = host.thread.health().blocking_recv().unwrap().problem;
        problem.is_some_and(|problem| problem.contains("rolled back"))
    });
}
