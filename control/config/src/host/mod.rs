//! The `[host]` table: process-wide settings.

pub(crate) mod cluster;
pub(crate) mod outside;
pub(crate) mod seed;

use std::net::SocketAddr;
use std::path::PathBuf;

use crate::document::values::{
    self, AUTO, BOOLEAN, DURATION, NAME, PATH, SIZE, SOCKET_ADDRESS, ValueError,
};
use crate::document::{Fields, Format, Node, Value, choice, keys, list};
use crate::schema::shape::Shape;
use crate::units::{Interval, Size};

/// The minimum memory budget, which holds the smallest packet arena and its tables.
pub const MEMORY_FLOOR: Size = Size(64 << 20);
/// Maximum number of workers: a [`WorkerId`](dataplane::ids::WorkerId) has eight bits.
const MAX_WORKERS: usize = 255;

/// The keys of `[host]`, with all defaults filled in.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HostConfig {
    /// This host's name as other hosts see it; `None` is the kernel's host name.
    pub name: Option<String>,
    /// The worker threads and their cores.
    pub workers: Workers,
    /// The directory of the persistent state.
    pub state: PathBuf,
    /// The API's Unix socket.
    pub api: PathBuf,
    /// Users with read-only API access.
    pub viewers: Vec<String>,
    /// The listen address of the Prometheus endpoint; `None` disables it.
    pub metrics: Option<SocketAddr>,
    /// The budget for packet arenas and tables.
    pub memory: Size,
    /// The name of the private network namespace that holds heddle's ends of veth pairs.
    pub netns: String,
    /// The socket of the Docker network driver; `None` disables it.
    pub docker: Option<PathBuf>,
    /// The socket of the Docker Engine whose swarm services heddle serves, if any.
    pub swarm: Option<PathBuf>,
    /// Whether heddle installs its plugin in the Docker Engine at `swarm`, and forms its cluster
    /// from the swarm's nodes.
    pub swarm_setup: bool,
    /// Whether the kernel forwards established flows.
    pub offload: Offload,
    /// The implementation of ESP's ciphers.
    pub crypto: Crypto,
    /// Whether new veth endpoints send TCP in GSO packets above 64 KiB.
    pub big_tcp: bool,
    /// Whether the containers of Docker's driver resolve the names of other hosts without `--dns`.
    pub cluster_dns: bool,
    /// Whether the subnets that a swarm chose are in the host's main routing table.
    pub route_swarm_subnets: bool,
    /// Whether an unconditional last `DROP` or `REJECT` in `FORWARD` counts as its policy.
    pub last_drop_is_policy: bool,
    /// Whether an outgoing connection that no access rule allows is rejected instead of dropped.
    pub reject_outgoing: bool,
    /// Whether a guest may use the IPv6 addresses that it forms from the prefixes of its LAN.
    pub learn_guest_addresses: bool,
    /// Whether static peers may use each of the host's addresses for encrypted networks.
    pub answer_any_address: bool,
    /// The interval of the keepalives to a static peer through NAT.
    pub keepalive: Interval,
    /// Whether gateway addresses and VIPs on a LAN are probed for before they are taken.
    pub probe_addresses: bool,
    /// Whether a worker polls for a moment before it sleeps.
    pub busy_poll: bool,
    /// Whether nothing else runs on the workers' cores, so that they poll while there is traffic.
    pub dedicated_cores: bool,
}

/// Whether flows are offloaded to the kernel.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Offload {
    /// Flows are offloaded wherever the kernel and the ports allow it.
    #[default]
    Auto,
    /// Workers forward every packet.
    Off,
}

/// The implementation of ESP's ciphers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Crypto {
    /// The fastest that the host has.
    Auto,
    /// AWS-LC.
    AwsLc,
    /// Intel's IPsec library for AES-GCM.
    IpsecMb,
}

/// The cores that workers are pinned to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Workers {
    /// heddle chooses among the cores in its affinity mask.
    Auto,
    /// One worker on each of these cores.
    Cores(Vec<usize>),
}

keys! {
    pub(crate) const HOST: "[host]";
    struct HostKeys for host: HostConfig;

    /// This host's name as other hosts see it. Defaults to the kernel's host name.
    name: String = NAME, restart: host.name;
    /// Packet worker threads: [chosen automatically](devices.md#queues-and-workers), or one pinned
    /// to each listed core.
    workers: Workers = WORKERS_FORMAT, default: "auto", restart: host.workers;
    /// Directory for persistent state: allocations and objects created at run time.
    state: PathBuf = PATH, default: "/var/lib/heddle", restart: host.state;
    /// Path of the [API](operations.md#api-access)'s Unix socket.
    api: PathBuf = PATH, default: "/run/heddle/heddle.sock", restart: host.api;
    /// Users with read-only API access, like members of the group `heddle-view`.
    viewers: String = list(&NAME), default: [];
    /// Listen address for [Prometheus metrics](observability.md#metrics).
    metrics: Option<SocketAddr> = METRICS_FORMAT, default: "127.0.0.1:9477", restart: host.metrics;
    /// Memory budget for packet buffers and learned MAC addresses, at least 64MiB. It also sizes
    /// [conntrack](operations.md#conntrack). On a host or in a cgroup with less than 2 GiB, the
    /// default is [about a quarter of that](devices.md#memory).
    memory: Size = MEMORY_FORMAT, default: "512MiB", restart: host.memory;
    /// Name of the private network namespace that holds heddle's ends of veth pairs. Must differ
    /// between heddle instances on a host.
    netns: String = NAME, default: "heddle", restart: host.netns;
    /// Socket of the [Docker network driver](docker.md) plugin, normally
    /// /run/docker/plugins/heddle.sock. If unset, the plugin is disabled.
    docker: PathBuf = PATH, restart: host.docker;
    /// Socket of Docker Engine, normally /run/docker.sock. On a swarm manager, heddle serves the
    /// virtual IPs and published ports of the [swarm services](docker.md#swarm-mode) on its
    /// networks.
    swarm: PathBuf = PATH, restart: host.swarm;
    /// Install the plugin heddle:swarm in that engine, and [form the
    /// cluster](docker.md#the-cluster-of-a-swarm) from the nodes of its swarm.
    swarm_setup: bool = BOOLEAN, default: false, restart: host.swarm_setup;
    /// Let the containers of the driver `heddle` [resolve the names of other
    /// hosts](docker.md#dns-and-services) without `--dns`.
    cluster_dns: bool = BOOLEAN, default: true;
    /// Route the subnets that a swarm chose, as all others. Otherwise the host [keeps its own
    /// routes](egress-nat.md#subnets-that-a-swarm-chose) to those addresses.
    route_swarm_subnets: bool = BOOLEAN, default: false;
    /// Treat an unconditional last `DROP` or `REJECT` in the iptables chain `FORWARD` as [its
    /// policy](firewalls.md#iptables-docker-and-ufw). `heddle setup` writes it.
    last_drop_is_policy: bool = BOOLEAN, default: false;
    /// [Reject](policy.md#rejecting) an outgoing connection that no access rule matches, or only
    /// `deny any`, so that it fails at once.
    reject_outgoing: bool = BOOLEAN, default: true;
    /// Let anti-spoofing [learn the IPv6 addresses](guests.md#addresses-from-a-lans-router) that a
    /// guest forms from the prefixes of its LAN's router.
    learn_guest_addresses: bool = BOOLEAN, default: true;
    /// Answer encrypted static peers [at each of the host's addresses](encryption.md#a-servers-addresses),
    /// unless `underlay.address` is set.
    answer_any_address: bool = BOOLEAN, default: true;
    /// Interval of the [keepalives](encryption.md#peers-behind-nat) through NAT, from 2s to 5m.
    /// Most NATs keep a UDP mapping for 30 s or more.
    keepalive: Interval = KEEPALIVE_FORMAT, default: "25s";
    /// [Probe](vlans.md#address-conflicts) for a gateway address or VIP on a LAN before taking it.
    /// Set it to false where a cloud answers all ARP requests.
    probe_addresses: bool = BOOLEAN, default: true;
    /// Let a worker poll for up to 0.2 ms after a packet before it sleeps, which saves wake-ups and
    /// costs CPU time.
    busy_poll: bool = BOOLEAN, default: true;
    /// The workers have [their cores to themselves](devices.md#queues-and-workers), and poll a port
    /// until it has been idle for a second. That lowers the latency, and takes the whole core.
    dedicated_cores: bool = BOOLEAN, default: false;
    /// [The library for AES-GCM](encryption.md#cipher-libraries) in ESP. auto is Intel's IPsec
    /// library where that is installed, and otherwise AWS-LC.
    crypto: Crypto = CRYPTO_FORMAT, default: "auto", restart: host.crypto;
    /// Whether [the kernel forwards established flows](offload.md). With off, workers forward
    /// every packet.
    offload: Offload = choice!("auto" => Offload::Auto, "off" => Offload::Off), default: "auto",
        restart: host.offload;
    /// Whether new veth endpoints send TCP in GSO packets of up to 192 KiB. That is faster between
    /// local endpoints, and slower towards peers and cards without [BIG TCP](offload.md#big-tcp).
    big_tcp: bool = BOOLEAN, default: false, restart: host.big_tcp;
}

const CRYPTO_FORMAT: Format<Crypto> =
    choice!("auto" => Crypto::Auto, "aws-lc" => Crypto::AwsLc, "ipsec-mb" => Crypto::IpsecMb);

const WORKERS_FORMAT: Format<Workers> =
    Format::new(Shape::AnyOf(&[AUTO, Shape::List(&Shape::Integer(0, 65_535))]), parse_workers);

const METRICS_FORMAT: Format<Option<SocketAddr>> =
    Format::new(Shape::AnyOf(&[Shape::Keywords(&["off"]), SOCKET_ADDRESS]), |node| {
        if node.as_str() == Some("off") {
            return Ok(None);
        }
        let expected = "an address with a port such as \"127.0.0.1:9477\", or \"off\"";
        let address: SocketAddr = values::parse(node, expected)?;
        if address.port() == 0 {
            return Err(ValueError::bad_value(expected, "specify a non-zero port"));
        }
        Ok(Some(address))
    });

const MEMORY_FORMAT: Format<Size> = Format::new(SIZE, |node| {
    let size: Size = values::parse(node, "a size such as \"512MiB\"")?;
    if size < MEMORY_FLOOR {
        let expected = format!("at least {MEMORY_FLOOR}");
        return Err(ValueError::bad_value(expected, "give heddle more memory"));
    }
    Ok(size)
});

impl Default for HostConfig {
    fn default() -> Self {
        Fields::read_defaults(&HOST, Self::read)
    }
}

const KEEPALIVE_FORMAT: Format<Interval> = Format::new(DURATION, |node| {
    let range = Interval::from_secs(2)..=Interval::from_secs(300);
    values::parse_duration(node, "a duration such as \"25s\"", range)
});

impl HostConfig {
    /// The keys, such as `host.memory`, whose values in `new` take effect only after a restart.
    pub fn keys_needing_restart(&self, new: &Self) -> Vec<String> {
        HostKeys::needing_restart(self, new).iter().map(|key| format!("host.{key}")).collect()
    }

    /// Whether a key, such as `memory`, takes effect only after a restart.
    pub fn needs_restart(key: &str) -> bool {
        HOST.keys.iter().any(|spec| spec.name == key && spec.needs_restart)
    }

    pub(crate) fn read(fields: &mut Fields<'_>) -> Self {
        let host = Self {
            name: fields.explicit(HostKeys::name),
            workers: fields.get(HostKeys::workers),
            state: fields.get(HostKeys::state),
            api: fields.get(HostKeys::api),
            viewers: fields.list(HostKeys::viewers),
            metrics: fields.get(HostKeys::metrics),
            memory: fields.get(HostKeys::memory),
            netns: fields.get(HostKeys::netns),
            docker: fields.explicit(HostKeys::docker),
            swarm: fields.explicit(HostKeys::swarm),
            swarm_setup: fields.get(HostKeys::swarm_setup),
            offload: fields.get(HostKeys::offload),
            crypto: fields.get(HostKeys::crypto),
            big_tcp: fields.get(HostKeys::big_tcp),
            cluster_dns: fields.get(HostKeys::cluster_dns),
            route_swarm_subnets: fields.get(HostKeys::route_swarm_subnets),
            last_drop_is_policy: fields.get(HostKeys::last_drop_is_policy),
            reject_outgoing: fields.get(HostKeys::reject_outgoing),
            learn_guest_addresses: fields.get(HostKeys::learn_guest_addresses),
            answer_any_address: fields.get(HostKeys::answer_any_address),
            keepalive: fields.get(HostKeys::keepalive),
            probe_addresses: fields.get(HostKeys::probe_addresses),
            busy_poll: fields.get(HostKeys::busy_poll),
            dedicated_cores: fields.get(HostKeys::dedicated_cores),
        };
        if host.dedicated_cores && !host.busy_poll {
            fields.conflict("dedicated_cores", true, "false, or no such key, without `busy_poll`");
        }
        if host.swarm_setup && !fields.has("swarm") {
            fields.forbid(&["swarm_setup"], "without `swarm`", "with `swarm`, the engine's socket");
        }
        host
    }

    /// Lowers the default of `memory` to a quarter of `limit` bytes. It rounds up, because the
    /// kernel reports a little less than a host has.
    pub(crate) fn fit_default_memory(&mut self, limit: u64) {
        let quarter = (limit / 4).next_multiple_of(32 << 20);
        self.memory = Size(quarter.max(MEMORY_FLOOR.0).min(self.memory.0));
    }
}

fn parse_workers(node: &Node) -> Result<Workers, ValueError> {
    let expected = "\"auto\" or a list of different cores such as [2, 3]";
    let bad_value = |advice: &str| ValueError::bad_value(expected, advice);
    match &node.value {
        Value::Text(text) if text == "auto" => Ok(Workers::Auto),
        Value::Text(_) => Err(bad_value("")),
        Value::List(items) if items.is_empty() => Err(bad_value("list at least one core")),
        Value::List(items) if items.len() > MAX_WORKERS => {
            Err(bad_value("at most 255 workers are supported"))
        }
        Value::List(items) => {
            let mut cores = Vec::with_capacity(items.len());
            for item in items {
                let core = values::parse_integer(item, 0..=65_535, Some)
                    .map_err(|_| bad_value("a core is a number from 0 to 65535"))?;
                if cores.contains(&core) {
                    return Err(bad_value(&format!("list core {core} only once")));
                }
                cores.push(core);
            }
            Ok(Workers::Cores(cores))
        }
        _ => Err(ValueError::wrong_type(expected)),
    }
}
