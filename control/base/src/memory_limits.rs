//! How much memory this process may use: the host's, and the limits of its cgroup and of that
//! cgroup's ancestors (Linux's `admin-guide/cgroup-v2.rst` and `cgroup-v1/memory.rst`).
//!
//! A limit that cannot be read is ignored, such as that of a cgroup above a container's own.

use std::fs;
use std::path::{Path, PathBuf};

const CGROUP_MOUNT: &str = "/sys/fs/cgroup";

/// A limit on memory, in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Limit {
    /// The whole size.
    pub total: u64,
    /// The part that is unused, or that the kernel can reclaim.
    pub available: u64,
}

/// The host's memory.
pub fn host() -> Option<Limit> {
    parse_meminfo(&fs::read_to_string("/proc/meminfo").ok()?)
}

/// The limits of this process's cgroup and its ancestors.
pub fn cgroups() -> Vec<Limit> {
    let membership = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    cgroups_at(Path::new(CGROUP_MOUNT), &membership)
}

/// The lowest of all limits, in bytes.
pub fn lowest() -> Option<u64> {
    host().into_iter().chain(cgroups()).map(|limit| limit.total).min()
}

fn parse_meminfo(text: &str) -> Option<Limit> {
    let bytes = |key| Some(field(text, key)? << 10);
    let total = bytes("MemTotal:")?;
    let available = bytes("MemAvailable:")? + bytes("SwapFree:").unwrap_or(0);
    Some(Limit { total, available: available.min(total) })
}

/// `membership` has a line `ID:CONTROLLERS:PATH` for each hierarchy. That of version 2 has no
/// controllers.
fn cgroups_at(mount: &Path, membership: &str) -> Vec<Limit> {
    let path_of = |controller: &str| {
        membership.lines().find_map(|line| {
            let (controllers, path) = line.split_once(':')?.1.split_once(':')?;
            controllers.split(',').any(|name| name == controller).then_some(path)
        })
    };
    match (path_of("memory"), path_of("")) {
        (Some(path), _) => directories(&mount.join("memory"), path).filter_map(read_v1).collect(),
        (None, Some(path)) => directories(mount, path).filter_map(read_v2).collect(),
        (None, None) => Vec::new(),
    }
}

/// The directories of the cgroup `path` and its ancestors. A container may have only a subtree at
/// `mount`, so this uses the longest suffix of the path that exists.
fn directories(mount: &Path, path: &str) -> impl Iterator<Item = PathBuf> + use<> {
    let names: Vec<_> = path.split('/').filter(|name| !name.is_empty()).collect();
    let suffixes = (0..=names.len()).map(|start| mount.join(names[start..].join("/")));
    // With `..`, the process is outside its cgroup namespace, so none of its cgroups is visible.
    let own = suffixes.filter(|_| !names.contains(&"..")).find(|directory| directory.is_dir());
    let ancestors = own.iter().flat_map(|own| own.ancestors());
    let visible = ancestors.take_while(|directory| directory.starts_with(mount));
    Vec::from_iter(visible.map(Path::to_owned)).into_iter()
}

fn read_v1(directory: PathBuf) -> Option<Limit> {
    let stat = fs::read_to_string(directory.join("memory.stat")).ok()?;
    let total = field(&stat, "hierarchical_memory_limit")?;
    let usage = read_number(&directory.join("memory.usage_in_bytes"))?;
    Some(cgroup_limit(total, usage, &stat, &["total_active_file", "total_inactive_file"]))
}

/// `memory.high` counts as a limit: above it, the kernel throttles a cgroup from which it cannot
/// reclaim.
fn read_v2(directory: PathBuf) -> Option<Limit> {
    let limits = ["memory.max", "memory.high"].map(|file| read_number(&directory.join(file)));
    let total = limits.into_iter().flatten().min()?;
    let usage = read_number(&directory.join("memory.current"))?;
    let stat = fs::read_to_string(directory.join("memory.stat")).ok()?;
    Some(cgroup_limit(total, usage, &stat, &["active_file", "inactive_file", "slab_reclaimable"]))
}

fn cgroup_limit(total: u64, usage: u64, stat: &str, reclaimable_keys: &[&str]) -> Limit {
    let reclaimable: u64 = reclaimable_keys.iter().filter_map(|key| field(stat, key)).sum();
    Limit { total, available: total.saturating_sub(usage.saturating_sub(reclaimable)) }
}

/// `None` also for `max`, which means no limit.
fn read_number(file: &Path) -> Option<u64> {
    fs::read_to_string(file).ok()?.trim().parse().ok()
}

/// The number on the line that begins with the word `key`.
fn field(text: &str, key: &str) -> Option<u64> {
    text.lines().find_map(|line| {
        let mut words = line.split_whitespace();
        words.next().filter(|word| *word == key)?;
        words.next()?.parse().ok()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn write(directory: &Path, files: &[(&str, &str)]) {
        fs::create_dir_all(directory).unwrap();
        for (name, text) in files {
            fs::write(directory.join(name), text).unwrap();
        }
    }

    #[test]
    fn free_swap_counts_as_available_up_to_the_size_of_the_memory() {
        let meminfo =
            |swap| format!("MemTotal:  500 kB\nMemAvailable:  67 kB\nSwapFree: {swap} kB\n");
        let limit = |kib: u64| Some(Limit { total: 500 << 10, available: kib << 10 });
        assert_eq!(parse_meminfo(&meminfo(100)), limit(167));
        assert_eq!(parse_meminfo(&meminfo(9000)), limit(500));
        assert!(host().is_some_and(|host| host.available > 0));
    }

    #[test]
    fn version_2_has_a_limit_for_each_ancestor_with_max_or_high() {
        let mount = tempfile::tempdir().unwrap();
        let stat = "file 90\ninactive_file 20\nactive_file 10\nslab_reclaimable 3\n";
        for (path, max, high) in
            [("a", "1000\n", "max\n"), ("a/b", "max\n", "max\n"), ("a/b/c:d", "900\n", "500\n")]
        {
            let limits = [("memory.max", max), ("memory.high", high)];
            write(&mount.path().join(path), &limits);
            write(&mount.path().join(path), &[("memory.current", "100\n"), ("memory.stat", stat)]);
        }
        let limits = [Limit { total: 500, available: 433 }, Limit { total: 1000, available: 933 }];
        assert_eq!(cgroups_at(mount.path(), "1:name=systemd:/\n0::/a/b/c:d\n"), limits);
        assert_eq!(cgroups_at(mount.path(), "0::/container/a/b\n"), limits[1..]);
        assert_eq!(cgroups_at(mount.path(), "0::/../a\n"), []);
        assert_eq!(cgroups_at(mount.path(), ""), []);
    }

    #[test]
    fn version_1_has_the_inherited_limit_in_a_container() {
        let mount = tempfile::tempdir().unwrap();
        let stat = "hierarchical_memory_limit 500\ntotal_inactive_file 20\ntotal_active_file 13\n";
        let files = [("memory.usage_in_bytes", "100\n"), ("memory.stat", stat)];
        write(&mount.path().join("memory"), &files);
        let limits = cgroups_at(mount.path(), "4:cpu,memory:/docker/67\n0::/\n");
        assert_eq!(limits, [Limit { total: 500, available: 433 }]);
    }
}
