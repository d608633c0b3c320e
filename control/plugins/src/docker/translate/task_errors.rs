//! Finds the tasks that do not run because of heddle, by the errors that the swarm has recorded for
//! them.

use std::collections::BTreeMap;

use crate::docker::problems::Problems;
use crate::docker::swarm_objects::Task;

/// The engine quotes the plugin method that has failed.
const DRIVER_METHODS: [&str; 2] = ["NetworkDriver.", "IpamDriver."];
/// The scheduler's and the engine's words for a node without the plugin.
const MISSING_PLUGIN: [&str; 2] = ["missing plugin", "plugin \"heddle"];

/// Reports the service `name` if the latest error of one of its replicas is heddle's, and the
/// replica has not started since.
pub(super) fn report(name: &str, tasks: &[&Task], problems: &mut Problems) {
    let mut latest_by_replica = BTreeMap::new();
    let mut tasks = tasks.to_vec();
    tasks.sort_by_key(|task| (task.is_running() && task.is_wanted(), task.version.index));
    for task in tasks {
        // A global service has a replica for each node.
        let node = if task.slot == 0 { &*task.node } else { "" };
        let has_started = ["running", "complete"].contains(&&*task.status.state);
        if has_started || !task.status.err.is_empty() {
            latest_by_replica.insert((task.slot, node), task);
        }
    }
    for Task { status, node, .. } in latest_by_replica.into_values() {
        let mentions = |words: [&str; 2]| words.iter().any(|word| status.err.contains(word));
        let fix = if mentions(MISSING_PLUGIN) {
            "run `heddle setup` and start heddle on each node that may run it; the swarm notices \
             that within 20 s"
                .to_owned()
        } else if mentions(DRIVER_METHODS) {
            format!("remove that cause; `heddle doctor` on the node {node} may name it")
        } else {
            continue;
        };
        let cause = format!("a task does not start: {}", status.err);
        return problems.add_service(name, &cause, &fix);
    }
}
