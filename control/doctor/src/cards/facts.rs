//! Reads the settings of a card, and the layout of the CPUs, that decide a card's packet rate.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

use netdev::ethtool;
use switch::cores::{numa_node, parse_cpu_list};

pub(super) type Cpus = BTreeSet<usize>;

/// A setting's value, and the driver's limit.
#[derive(Debug, Clone, Copy)]
pub(super) struct Limited {
    pub(super) current: u32,
    pub(super) maximum: u32,
}

/// A physical or emulated card. What its driver does not report is `None`.
#[derive(Debug, Clone, Default)]
pub(super) struct Card {
    pub(super) name: String,
    pub(super) queues: Option<Limited>,
    pub(super) ring: Option<Limited>,
    /// Whether the receive hash has the UDP ports, for IPv4 and for IPv6.
    pub(super) hashes_ports: [Option<bool>; 2],
    pub(super) uses_pause_frames: Option<bool>,
    pub(super) node: Option<u32>,
    /// The CPUs that handle each interrupt.
    pub(super) interrupts: BTreeMap<u32, Cpus>,
}

#[derive(Debug, Clone, Default)]
pub(super) struct Machine {
    pub(super) online: Cpus,
    pub(super) nodes: BTreeMap<u32, Cpus>,
    /// The hardware threads of each CPU's core.
    pub(super) siblings: BTreeMap<usize, Cpus>,
    /// The CPUs that irqbalance leaves alone, if it runs.
    pub(super) irqbalance: Option<Cpus>,
}

impl Card {
    /// The card with this name, or those below a bond, a bridge or a VLAN device.
    pub(super) fn read_all(name: &str) -> Vec<Self> {
        let directory = Path::new("/sys/class/net").join(name);
        if directory.join("device").exists() {
            return vec![Self::read(name, &directory)];
        }
        let lower = |entry: String| Some(Self::read_all(entry.strip_prefix("lower_")?));
        entries(&directory).filter_map(lower).flatten().collect()
    }

    fn read(name: &str, directory: &Path) -> Self {
        let limited = |setting: Result<Option<ethtool::Setting>, _>| {
            setting.ok().flatten().map(|it| Limited { current: it.current, maximum: it.maximum })
        };
        // A virtio device's interrupts are those of its PCI parent.
        let is_virtio = fs::read_link(directory.join("device/subsystem"))
            .is_ok_and(|bus| bus.ends_with("virtio"));
        let interrupts = entries(&directory.join(if is_virtio {
            "device/../msi_irqs"
        } else {
            "device/msi_irqs"
        }));
        let with_cpus = |number: String| {
            let cpus =
                |file| read_cpus(format!("/proc/irq/{number}/{file}")).filter(|it| !it.is_empty());
            Some((
                number.parse().ok()?,
                cpus("effective_affinity_list").or_else(|| cpus("smp_affinity_list"))?,
            ))
        };
        Self {
            name: name.to_owned(),
            queues: limited(ethtool::combined_queues(name)),
            ring: limited(ethtool::receive_ring(name)),
            hashes_ports: [true, false]
                .map(|is_ipv4| ethtool::hashes_udp_ports(name, is_ipv4).ok().flatten()),
            uses_pause_frames: ethtool::uses_pause_frames(name).ok().flatten(),
            node: numa_node(directory),
            interrupts: interrupts.filter_map(with_cpus).collect(),
        }
    }
}

impl Machine {
    pub(super) fn read() -> Self {
        let system = Path::new("/sys/devices/system");
        let online = read_cpus(system.join("cpu/online")).unwrap_or_default();
        let node = |name: String| {
            Some((
                name.strip_prefix("node")?.parse().ok()?,
                read_cpus(system.join("node").join(name).join("cpulist"))?,
            ))
        };
        let siblings = |cpu: &usize| {
            Some((
                *cpu,
                read_cpus(system.join(format!("cpu/cpu{cpu}/topology/thread_siblings_list")))?,
            ))
        };
        Self {
            nodes: entries(&system.join("node")).filter_map(node).collect(),
            siblings: online.iter().filter_map(siblings).collect(),
            irqbalance: irqbalance_bans(),
            online,
        }
    }
}

fn irqbalance_bans() -> Option<Cpus> {
    let is_irqbalance =
        |path: &PathBuf| fs::read(path.join("comm")).is_ok_and(|it| it == b"irqbalance\n");
    let process =
        entries(Path::new("/proc")).map(|pid| Path::new("/proc").join(pid)).find(is_irqbalance)?;
    let environment = fs::read(process.join("environ")).unwrap_or_default();
    let environment = String::from_utf8_lossy(&environment);
    let list =
        environment.split('\0').find_map(|entry| entry.strip_prefix("IRQBALANCE_BANNED_CPULIST="));
    Some(parse_cpu_list(list.unwrap_or_default()).collect())
}

fn entries(directory: &Path) -> impl Iterator<Item = String> + use<> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    entries.filter_map(|entry| entry.file_name().into_string().ok())
}

fn read_cpus(path: impl AsRef<Path>) -> Option<Cpus> {
    Some(parse_cpu_list(&fs::read_to_string(path).ok()?).collect())
}
