//! With `workers = "auto"` and four or more cores, each worker is pinned to its own core.

use std::collections::BTreeSet;

use crate::rig::{Guest, Heddle, Lan};

cases! { |guest|
    pinned: run_pinned(guest, "", &[0, 1, 2, 3]),
    /// heddle's CPU affinity mask excludes all cores of the NIC's NUMA node.
    pinned_in_affinity: run_pinned(guest, "taskset 0x0f", &[0, 1, 2, 3]),
}

pub(crate) fn pinned_on_node(guest: &Guest) {
    assert_eq!(guest.host().run("cat /sys/class/net/eth0/device/numa_node"), "1");
    run_pinned(guest, "", &[4, 5, 6, 7]);
}

/// heddle runs in a cpuset with two cores of each NUMA node.
pub(crate) fn pinned_in_cpuset(guest: &Guest) {
    guest.host().run(
        "cd /sys/fs/cgroup; echo +cpuset >cgroup.subtree_control
         mkdir heddle; echo 1,2,5,7 >heddle/cpuset.cpus",
    );
    let cgroup_wrapper = r#"dash -ec 'echo $$ >/sys/fs/cgroup/heddle/cgroup.procs; exec "$@"' -"#;
    run_pinned(guest, cgroup_wrapper, &[5, 7]);
    guest.host().wait_for("rmdir /sys/fs/cgroup/heddle");
}

fn run_pinned(guest: &Guest, command: &str, allowed_cores: &[usize]) {
    let lan = Lan::new(guest).with_af_xdp().bring_up();
    let heddle =
        Heddle::start_with_wrapper(guest, &(lan.overlay_toml() + &lan.service_toml()), command);
    let workers = heddle.workers();
    assert!(workers.len() >= 2, "{workers:?}");
    let mut cores = BTreeSet::new();
    for worker in &workers {
        let core = worker.core.unwrap_or_else(|| panic!("a worker is not pinned: {workers:?}"));
        assert!(allowed_cores.contains(&core), "cores outside of {allowed_cores:?}: {workers:?}");
        assert!(cores.insert(core), "workers share a core: {workers:?}");
        assert_eq!(heddle.cpu_affinity(&format!("worker-{}", worker.worker)), core.to_string());
    }
    lan.check_published_and_overlay(&heddle);
    lan.check_mode(&heddle);
    heddle.stop();
}
