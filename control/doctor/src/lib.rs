//! The checks of `heddle doctor`. They run in the command's process and change nothing on the host.
//!
//! Their input is a [`Setup`], which comes from the running daemon or from a configuration file.
//!
//! | module | contents |
//! |---|---|
//! | `setup`, `report` | the input and the output |
//! | `kernel` | privileges and kernel features |
//! | `host` | devices, IP forwarding, subnets and the cipher library |
//! | `cards` | the settings that can limit a card's packet rate |
//! | `firewall`, `ports`, `resolvers` | foreign firewall rules, port conflicts, upstream DNS servers |
//! | `peers`, `probes` | the paths to peers; the probes that need no daemon |
//! | `spoofing`, `docker_networks` | endpoints whose packets anti-spoofing drops; separate Docker networks with one subnet |
//! | `swarm_networks` | a swarm's networks that heddle does not serve, and the host's routes to the others |
//! | `traefik` | containers whose port Traefik cannot find |
//! | `node` | free disk space, and the input of `docker` and `membership`: the engine and its swarm, the cluster |
//!
//! This crate is internal to heddle, and its items can change in any version.
#![forbid(unsafe_code)]

mod cards;
mod docker;
mod docker_networks;
mod firewall;
mod host;
mod kernel;
mod membership;
mod node;
mod peers;
mod ports;
mod probes;
mod report;
mod resolvers;
mod setup;
mod spoofing;
mod swarm_networks;
mod traefik;

use std::io;
use std::time::Duration;

use protocols::path_probe::{Path, PathResult};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

pub use cards::{Pollers, check_cards, check_used_cards};
pub use docker::PluginSetup;
pub use docker_networks::check_docker_networks;
pub use host::check_devices;
pub use node::Node;
pub use ports::{Port, Purpose, find_conflicts};
pub use report::{Check, Report, Status};
pub use setup::{Device, Network, Peer, Setup, Unrouted, assumed_configuration, plan_first_start};
pub use spoofing::SpoofingEndpoint;
pub use swarm_networks::check_swarm_networks;

/// The timeout of each TCP connection attempt and DNS query. They all run concurrently.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);

/// The state of heddle on the host.
#[derive(Debug)]
pub enum Daemon {
    /// The daemon is running. Holds the results of its probes to peers, or the reason why there are
    /// none.
    Running(Result<Vec<PathResult>, String>),
    /// The daemon is not running. Holds the tunnel paths that `heddle doctor` has to probe itself.
    Stopped(Vec<Path>),
    /// heddle may be running, but its API is not usable.
    Inaccessible,
}

impl Daemon {
    fn is_running(&self) -> bool {
        matches!(self, Self::Running(_))
    }
}

/// Runs all checks in the calling thread's network namespace. Fails if the async runtime cannot
/// start.
pub fn run(setup: &Setup, daemon: &Daemon) -> io::Result<Vec<Check>> {
    // Probing takes a few sockets per peer, so the open file limit is raised. If a socket still
    // cannot be opened, its check is skipped.
    let maximum = getrlimit(Resource::Nofile).maximum;
    let _ = setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum });
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let (resolvers, peers) = runtime
        .block_on(async { tokio::join!(resolvers::check(setup), peers::check(setup, daemon)) });
    let selinux = Vec::from_iter(kernel::check_selinux("/sys/fs/selinux/enforce".as_ref()));
    Ok([run_without_probes(setup, daemon), selinux, resolvers, peers].concat())
}

/// Runs the checks that send no packets.
pub fn run_without_probes(setup: &Setup, daemon: &Daemon) -> Vec<Check> {
    let ports = match daemon {
        Daemon::Inaccessible => {
            vec![Check::new("port", "all").skip("heddle's own sockets are known only by its API")]
        }
        _ => ports::check(&setup.ports),
    };
    let check_groups = [
        kernel::check(setup, daemon),
        host::check_devices(setup),
        host::check_forwarding(setup, daemon),
        firewall::check(setup, daemon),
        ports,
        host::check_subnets(setup),
        Vec::from_iter(host::check_cipher_library(setup)),
    ];
    check_groups.concat()
}

/// Spawns all `tasks` concurrently, and returns a future that yields their results in order.
fn join_all<T: Send + 'static>(
    tasks: impl Iterator<Item = impl Future<Output = T> + Send + 'static>,
) -> impl Future<Output = Vec<T>> {
    let handles: Vec<_> = tasks.map(tokio::spawn).collect();
    async {
        let mut results = Vec::new();
        for handle in handles {
            let result = handle.await;
            results.push(result.unwrap_or_else(|e| std::panic::resume_unwind(e.into_panic())));
        }
        results
    }
}

/// A warning for each network whose ACL does not hold between the devices of its named bridge.
pub fn check_bridge_acls(model: &model::objects::Model) -> impl Iterator<Item = Check> {
    let fix = "attach those devices as ports of kind `guest` or `device` instead";
    model::check::bridge_acl_warnings(model)
        .map(move |(network, warning)| Check::new("acl", network).warn(warning, fix))
}
