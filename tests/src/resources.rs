//! The system resources of a heddle process, for detecting leaks.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

use aya::maps::loaded_maps;
use aya::programs::loaded_programs;
use netdev::netlink::Netlink;
use netdev::netns::Netns;
use netdev::xdp;

use crate::{Namespace, Testbed};

/// A snapshot of all resources except memory. Two equal snapshots mean that nothing leaked between
/// them.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Resources {
    /// The number of open file descriptors of each type.
    pub descriptors: BTreeMap<String, usize>,
    /// The number of threads.
    pub threads: usize,
    /// The devices in the host's namespace, heddle's private one and the containers'.
    pub devices: BTreeSet<String>,
    /// heddle's directories on the BPF file system.
    pub bpf_pins: BTreeSet<String>,
}

/// BPF objects, by their ids.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct BpfObjects {
    /// Program IDs.
    pub programs: BTreeSet<u32>,
    /// Map IDs.
    pub maps: BTreeSet<u32>,
}

/// Memory of a process, in bytes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Memory {
    /// Private resident memory (`RssAnon`).
    pub anon_bytes: u64,
    /// Shared resident memory (`RssShmem`): packet buffers and the MAC table.
    pub shared_bytes: u64,
}

impl Resources {
    /// Takes a snapshot of a testbed's heddle, which includes the devices of `other_namespaces`.
    pub fn of(testbed: &mut Testbed, other_namespaces: &[&str]) -> Self {
        let pid = testbed.switch().pid();
        let private_netns = testbed.host().own_netns();
        let ports =
            testbed.plan().ports().map(|port| testbed.container(port).netns_name().to_owned());
        let mut netns_names: Vec<String> = ports.collect();
        netns_names.push(testbed.host().netns_name().to_owned());
        netns_names.extend(other_namespaces.iter().map(|&name| name.to_owned()));
        // heddle's private namespace may not exist, because heddle creates it on demand.
        netns_names.extend(Netns::open(&private_netns).is_ok().then(|| private_netns.clone()));
        Self {
            descriptors: count_descriptors(pid),
            threads: entry_names(format!("/proc/{pid}/task")).len(),
            devices: netns_names.iter().flat_map(|name| devices(name)).collect(),
            bpf_pins: entry_names(Path::new(xdp::MOUNT_POINT).join(xdp::OURS).join(private_netns)),
        }
    }
}

impl BpfObjects {
    /// Records the BPF objects that a process holds through a file descriptor or a BPF link, and
    /// the maps that those programs use.
    pub fn record(&mut self, pid: u32) {
        for file in fs::read_dir(format!("/proc/{pid}/fdinfo")).expect("the process").flatten() {
            // The descriptor may have been closed meanwhile.
            let fdinfo = fs::read_to_string(file.path()).unwrap_or_default();
            let parse_id = |key: &str| -> Option<u32> {
                fdinfo.lines().find_map(|line| line.strip_prefix(key)?.trim().parse().ok())
            };
            self.programs.extend(parse_id("prog_id:"));
            self.maps.extend(parse_id("map_id:"));
        }
        let programs =
            loaded_programs().flatten().filter(|program| self.programs.contains(&program.id()));
        self.maps.extend(programs.filter_map(|program| program.map_ids().ok()?).flatten());
    }

    /// How many of the recorded BPF programs and maps are still loaded in the kernel.
    pub fn loaded_counts(&self) -> (usize, usize) {
        let programs =
            loaded_programs().flatten().filter(|program| self.programs.contains(&program.id()));
        let maps = loaded_maps().flatten().filter(|map| self.maps.contains(&map.id()));
        (programs.count(), maps.count())
    }
}

impl Memory {
    /// Reads the current usage of a process.
    pub fn of(pid: u32) -> Self {
        let status = fs::read_to_string(format!("/proc/{pid}/status")).expect("the process");
        let field_bytes = |name: &str| -> u64 {
            let line = status.lines().find_map(|line| line.strip_prefix(name));
            let value = line.expect("a field of /proc/PID/status").trim().trim_end_matches(" kB");
            value.parse::<u64>().expect("a number") << 10
        };
        Self { anon_bytes: field_bytes("RssAnon:"), shared_bytes: field_bytes("RssShmem:") }
    }
}

/// Counts the open file descriptors of a process by their target, without inode numbers.
fn count_descriptors(pid: u32) -> BTreeMap<String, usize> {
    let mut counts = BTreeMap::new();
    for file in fs::read_dir(format!("/proc/{pid}/fd")).expect("the process").flatten() {
        // A descriptor that was closed meanwhile has no target.
        let Ok(target) = fs::read_link(file.path()) else { continue };
        let target = target.to_string_lossy();
        let kind = target.split_once(":[").map_or(&*target, |(kind, _)| kind);
        *counts.entry(kind.to_owned()).or_default() += 1;
    }
    counts
}

fn devices(netns: &str) -> Vec<String> {
    let links = Netns::open(netns).unwrap().with_netlink(Netlink::links);
    links.iter().map(|link| format!("{netns}: {} {}", link.index, link.name)).collect()
}

fn entry_names(directory: impl AsRef<Path>) -> BTreeSet<String> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    entries.map(|entry| entry.file_name().to_string_lossy().into_owned()).collect()
}
