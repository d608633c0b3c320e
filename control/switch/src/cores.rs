//! The number of workers, and the CPU that each is pinned to.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use config::{Configuration, Workers};
use dataplane::worker::WorkerError;
use rustix::thread::{CpuSet, sched_getaffinity};

use crate::plane::Plane;
use crate::underlay_choice::choose;

/// The minimum CPU count at which workers are pinned. With fewer CPUs, containers would have to
/// compete with a pinned worker for its CPU.
const MIN_CPUS_TO_PIN: usize = 4;
const MAX_AUTO_WORKERS: usize = 8;

/// The number of workers for this configuration on this host.
pub fn count_workers(config: &Configuration) -> usize {
    choose_cpus(config).len()
}

/// The CPU of each worker; `None` leaves the choice to the scheduler.
pub fn choose_cpus(config: &Configuration) -> Vec<Option<usize>> {
    if let Workers::Cores(cores) = &config.host.workers {
        return cores.iter().copied().map(Some).collect();
    }
    // The affinity mask reflects the cpuset; `available_parallelism` also reflects a CPU quota.
    let cpu_count = std::thread::available_parallelism().map_or(1, usize::from);
    let underlay =
        config.underlay.as_ref().map(|underlay| choose(underlay, &config.host.state, None, None));
    let underlay = underlay.iter().filter_map(config::Underlay::named_device);
    let parents = config.networks.iter().filter_map(|network| network.parent.as_ref());
    let mut devices = underlay.chain(parents.map(|parent| &*parent.device));
    let sysfs = Path::new("/sys");
    let nic_node = devices.find_map(|device| numa_node(&sysfs.join("class/net").join(device)));
    choose_automatically(sysfs, cpu_count, &allowed_cpus(), nic_node)
}

/// The CPU that each worker is pinned to now. The kernel refuses a `requested` one outside the
/// cpuset, and unpins a worker whose CPU leaves it.
pub(crate) fn pinned_cpus(
    plane: &Plane,
    requested: &[Option<usize>],
) -> Result<Vec<Option<usize>>, WorkerError> {
    let mut cpus = Vec::new();
    for (worker, requested) in plane.workers().iter().zip(requested) {
        let allowed = worker.ask(|_| allowed_cpus())?;
        cpus.push(requested.filter(|cpu| allowed == [*cpu]));
    }
    Ok(cpus)
}

pub(crate) fn warn_of_unpinned(
    plane: &Plane,
    requested: &[Option<usize>],
) -> Result<(), WorkerError> {
    let pinned = pinned_cpus(plane, requested)?;
    let refused: Vec<_> = requested.iter().filter(|cpu| !pinned.contains(cpu)).flatten().collect();
    if !refused.is_empty() {
        tracing::warn!(
            "cannot pin workers to the CPUs {refused:?}, which are absent, offline or outside the cpuset, so they \
             run unpinned; choose `host.workers` from {:?}",
            allowed_cpus()
        );
    }
    Ok(())
}

/// The CPUs on which the calling thread may run.
fn allowed_cpus() -> Vec<usize> {
    let set = sched_getaffinity(None).unwrap_or_default();
    (0..CpuSet::MAX_CPU).filter(|&cpu| set.is_set(cpu)).collect()
}

/// Chooses one worker per two CPUs, which leaves the rest to the containers. Each worker gets its
/// own performance core, on NUMA node `node` if `allowed` has CPUs there, so fewer cores mean fewer
/// workers. It takes the highest cores, since kernel housekeeping prefers the lowest.
fn choose_automatically(
    sysfs: &Path,
    cpu_count: usize,
    allowed: &[usize],
    node: Option<u32>,
) -> Vec<Option<usize>> {
    let count = (cpu_count / 2).clamp(1, MAX_AUTO_WORKERS);
    if cpu_count < MIN_CPUS_TO_PIN || allowed.is_empty() {
        return vec![None; count];
    }
    let cpu_dir = |cpu| sysfs.join(format!("devices/system/cpu/cpu{cpu}"));
    let is_on_node =
        |&cpu: &usize| node.is_some_and(|n| cpu_dir(cpu).join(format!("node{n}")).exists());
    let allowed = performance_cpus(sysfs, allowed);
    let any_is_local = allowed.iter().any(is_on_node);
    let mut cores = BTreeSet::new();
    let is_first_of_core = |&cpu: &usize| {
        let siblings = fs::read_to_string(cpu_dir(cpu).join("topology/thread_siblings_list"));
        siblings.map_or(true, |siblings| cores.insert(siblings))
    };
    let candidates = allowed.iter().copied().filter(|cpu| !any_is_local || is_on_node(cpu));
    let candidates: Vec<_> = candidates.filter(is_first_of_core).collect();
    candidates[candidates.len().saturating_sub(count)..].iter().copied().map(Some).collect()
}

/// Those of `allowed` that are not efficiency cores; all of them if they are alike.
fn performance_cpus(sysfs: &Path, allowed: &[usize]) -> Vec<usize> {
    // Intel's hybrid processors list their efficiency cores at the PMU. Others have a capacity for
    // each CPU, relative to 1024.
    let atom_cpus = fs::read_to_string(sysfs.join("devices/cpu_atom/cpus")).unwrap_or_default();
    let capacity = |cpu: &usize| -> u32 {
        if parse_cpu_list(&atom_cpus).any(|atom| atom == *cpu) {
            return 0;
        }
        let text =
            fs::read_to_string(sysfs.join(format!("devices/system/cpu/cpu{cpu}/cpu_capacity")));
        text.ok().and_then(|text| text.trim().parse().ok()).unwrap_or(1024)
    };
    // Performance cores differ a little in their highest frequency.
    let threshold = allowed.iter().map(capacity).max().unwrap_or_default() * 3 / 4;
    allowed.iter().copied().filter(|cpu| capacity(cpu) >= threshold).collect()
}

/// The CPUs of a list such as `0-3,8`.
pub fn parse_cpu_list(list: &str) -> impl Iterator<Item = usize> {
    let parse_range = |text: &str| {
        let (first, last) = text.split_once('-').unwrap_or((text, text));
        Some(first.parse().ok()?..=last.parse::<u16>().ok()?.into())
    };
    list.trim().split(',').filter_map(parse_range).flatten()
}

/// The NUMA node of the network device at this sysfs path. A bond, bridge or VLAN device uses the
/// first node found among its lower devices.
pub fn numa_node(device: &Path) -> Option<u32> {
    // sysfs reports -1 if there is no NUMA node. For a virtio device, the node is that of its
    // parent PCI device.
    let read_node = |file: &str| fs::read_to_string(device.join(file)).ok()?.trim().parse().ok();
    read_node("device/numa_node").or_else(|| read_node("device/../numa_node")).or_else(|| {
        let entries = fs::read_dir(device).ok()?.flatten();
        let uses_lower_devices =
            |entry: &fs::DirEntry| entry.file_name().to_string_lossy().starts_with("lower_");
        let lower_devices: BTreeSet<_> =
            entries.filter(uses_lower_devices).map(|entry| entry.path()).collect();
        lower_devices.iter().find_map(|path| numa_node(path))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn write(path: &Path, text: &str) {
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, text).unwrap();
    }

    #[test]
    fn workers_get_distinct_physical_cores_on_the_nic_numa_node() {
        // Build a fake sysfs with two NUMA nodes of four cores each. CPUs n and n + 8 are
        // hyperthreads of one core.
        let sysfs = tempfile::tempdir().unwrap();
        for cpu in 0..16 {
            let directory = sysfs.path().join(format!("devices/system/cpu/cpu{cpu}"));
            let (core, siblings) = (cpu % 8, directory.join("topology/thread_siblings_list"));
            write(&siblings, &format!("{core},{}", core + 8));
            write(&directory.join(format!("node{}", core / 4)), "");
        }
        let all_cpus: Vec<_> = (0..16).collect();
        let pinned_cpus = |cpu_count, allowed: &[usize], node| -> Option<Vec<usize>> {
            choose_automatically(sysfs.path(), cpu_count, allowed, node).into_iter().collect()
        };
        assert_eq!(pinned_cpus(16, &all_cpus, None), Some((0..8).collect()));
        assert_eq!(pinned_cpus(16, &all_cpus, Some(0)), Some(vec![0, 1, 2, 3]));
        assert_eq!(pinned_cpus(4, &all_cpus, Some(0)), Some(vec![2, 3]), "a quota of four CPUs");
        assert_eq!(pinned_cpus(4, &[4, 5, 12, 13], Some(0)), Some(vec![4, 5]), "a remote cpuset");
        assert_eq!(choose_automatically(sysfs.path(), 3, &[0, 1, 2], Some(0)), [None]);
    }

    #[test]
    fn workers_avoid_efficiency_cores_unless_the_cpuset_has_no_others() {
        let [intel, arm] = [(); 2].map(|()| tempfile::tempdir().unwrap());
        write(&intel.path().join("devices/cpu_atom/cpus"), "3-6,7\n");
        for (cpu, capacity) in [1024, 870, 870, 446, 446, 446, 446, 446].into_iter().enumerate() {
            let file = arm.path().join(format!("devices/system/cpu/cpu{cpu}/cpu_capacity"));
            write(&file, &format!("{capacity}\n"));
        }
        for sysfs in [intel.path(), arm.path()] {
            let choose =
                |allowed: &[usize]| choose_automatically(sysfs, allowed.len(), allowed, None);
            assert_eq!(choose(&[0, 1, 2, 3, 4, 5, 6, 7]), [0, 1, 2].map(Some));
            assert_eq!(choose(&[4, 5, 6, 7]), [6, 7].map(Some));
        }
    }

    #[test]
    fn bond_uses_the_numa_node_of_its_members() {
        let bond = tempfile::tempdir().unwrap();
        write(&bond.path().join("lower_eth0/device/numa_node"), "-1\n");
        assert_eq!(numa_node(bond.path()), None);
        write(&bond.path().join("lower_eth1/device/numa_node"), "1\n");
        assert_eq!(numa_node(bond.path()), Some(1));
    }
}
