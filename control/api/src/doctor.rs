//! `/v1/doctor`: what `heddle doctor` needs from a running daemon.

use std::collections::HashMap;

use base::state_files::CLOSED_NETWORKS;
use cluster::Liveness;
use cluster::state::version::outdated_members;
use config::Configuration;
use daemon::Daemon;
use doctor::Purpose;
use doctor::{Check, Device, Setup, SpoofingEndpoint};
use protocols::path_probe::{PathResult, TICK};
use protocols::pmtu::State;
use serde::{Deserialize, Serialize};
use switch::Switch;

use super::Api;
use super::response::{ApiResponse, Reply};
use crate::{port_checks, show};

/// The body of the response to `GET /v1/doctor`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct DoctorInput {
    /// What heddle needs from its host.
    #[serde(flatten)]
    pub setup: Setup,
    /// The endpoints whose packets anti-spoofing drops.
    #[serde(default)]
    pub spoofing: Vec<SpoofingEndpoint>,
    /// The services and swarm tasks that heddle cannot serve.
    #[serde(default)]
    pub unserved: Vec<Check>,
    /// Warnings about loops, about devices whose frames pass no ACL, and about an underlay that is
    /// not on the swarm's data path. Also endpoints that do not work, ports that drop nearly
    /// everything, and offload that could not start.
    #[serde(default)]
    pub device_warnings: Vec<Check>,
    /// The CPU of each worker; null if it is not pinned.
    #[serde(default)]
    pub worker_cpus: Vec<Option<usize>>,
    /// The installation of Docker's plugin, with `host.swarm_setup`.
    #[serde(default)]
    pub plugin: doctor::PluginSetup,
}

/// The body of the response to `POST /v1/doctor`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct ProbedPaths {
    /// At most one cleartext and one encrypted path per peer.
    pub paths: Vec<PathResult>,
}

impl Api {
    /// Handles `GET /v1/doctor`: returns the devices, ports, networks and peers that
    /// `heddle doctor` checks.
    pub(crate) async fn doctor_input(&self) -> Reply {
        let mut setup = daemon_setup(&self.daemon.borrow());
        let spoofing = self.daemon.borrow().switch().spoofing.findings().map(Into::into).collect();
        let mut unserved = self.swarm_problems.borrow().clone();
        unserved.extend(self.daemon.borrow().ignored_services().map(check_ignored_service));
        let device_warnings = device_warnings(&self.daemon.borrow());
        let worker_cpus = self.daemon.borrow().switch().cores().to_vec();
        let plugin = self.plugin_setup.borrow().clone();
        let netns = self.daemon.borrow().host_config().netns.clone();
        // Finding the process that has bound a port scans all of /proc, so only one request does it
        // at a time.
        let _guard = self.health_check_lock.lock().await;
        let port_conflict_scan = tokio::task::spawn_blocking(move || {
            doctor::find_conflicts(&mut setup.ports, &netns);
            DoctorInput { setup, spoofing, unserved, device_warnings, worker_cpus, plugin }
        });
        port_conflict_scan.await.map(ApiResponse::ok).map_err(ApiResponse::internal)
    }

    /// Probes the paths to all peers, which takes up to three seconds.
    pub(crate) async fn probe_paths(&self) -> ApiResponse {
        let _guard = self.probe_lock.lock().await;
        self.daemon.borrow_mut().start_path_probes();
        loop {
            let results = self.daemon.borrow_mut().tick_path_probes();
            if let Some(paths) = results {
                return ApiResponse::ok(ProbedPaths { paths });
            }
            tokio::time::sleep(TICK).await;
        }
    }
}

fn check_ignored_service((service, cause): (&str, &str)) -> Check {
    Check::new("service", service).fail(
        format!("ignored on this host: {cause}"),
        "change or remove this service, or the object that the cause names",
    )
}

fn device_warnings(daemon: &Daemon) -> Vec<Check> {
    let exposed_ports = daemon.switch().exposed_ports();
    let ports = exposed_ports
        .map(|(port, exposure)| Check::new("isolation", port).warn(exposure, exposure.advice()));
    let underlay = daemon.underlay_override();
    let underlay =
        underlay.map(|found| Check::new("swarm", "data path").warn(found.problem, found.fix));
    let loops = daemon.switch().lans.loops().iter().map(|(port, other)| {
        Check::new("loop", port).warn(
            format!("it forms a loop with `{other}`, so it is blocked"),
            "remove one of the two links, bond them, or run STP on the switch",
        )
    });
    let bridges = doctor::check_bridge_acls(daemon.switch().inventory.objects());
    let gaps = daemon.switch().confinement_gaps().into_iter();
    let gaps = gaps.map(|gap| Check::new("acl", gap.container).warn(gap.problem, gap.fix));
    let model = daemon.switch().inventory.objects();
    let links = model::check::link_warnings(model, &daemon.configuration().sas).into_iter();
    let links = links.map(|link| Check::new(link.kind, link.name).warn(link.problem, link.fix));
    let warnings = ports.chain(underlay).chain(links).chain(loops).chain(bridges).chain(gaps);
    let invalid = daemon.invalid_objects().into_iter();
    let invalid =
        invalid.map(|object| Check::new(object.kind, object.name).fail(object.problem, object.fix));
    port_checks::all(daemon.switch())
        .chain(invalid)
        .chain(upgrade_checks(daemon))
        .chain(warnings)
        .collect()
}

/// What a start from migrated state leaves for the user to do.
fn upgrade_checks(daemon: &Daemon) -> impl Iterator<Item = Check> {
    let networks = daemon.switch().inventory.objects().networks.values();
    let closed = networks.filter(|network| network.is_closed).map(|network| {
        let file = daemon.configuration().host.state.join(CLOSED_NETWORKS.name);
        let outside = &daemon.configuration().outside;
        let device = outside.host_tap_name(&network.spec.name);
        Check::new("network", &network.spec.name).fail(
            format!(
                "it has no egress and no published ports, because rules for {} do not match its \
                 new device {device}",
                outside.device
            ),
            format!(
                "adapt the host's firewall as docs/reference/upgrading.md says, then delete {} and \
                 run `heddle reload`",
                file.display()
            ),
        )
    });
    let outdated = outdated_members(&daemon.cluster_view().members).into_iter().map(|name| {
        Check::new("host", name).fail(
            "it holds the cluster at a protocol version before that of heddle 0.6.0",
            "start this version on that host, or remove it with `heddle cluster rm`",
        )
    });
    closed.chain(outdated)
}

pub(crate) fn daemon_setup(daemon: &Daemon) -> Setup {
    let switch = daemon.switch();
    let cluster = show::cluster::View::of(daemon);
    let ports = show::ports::View::of(switch).ports.into_iter();
    let devices = ports.filter_map(host_device).collect();
    // `[host]` changes need a restart, so report the settings from start-up. Networks, endpoints
    // and peers come from the live model.
    let file = daemon.configuration();
    let mut config = Configuration::default();
    config.host = daemon.host_config().clone();
    config.outside = file.outside.clone();
    config.encryption = file.encryption;
    config.cluster = file.cluster.clone();
    config.sas = file.sas.clone();
    let mut setup = Setup::running(&config, switch, devices, cluster.host.is_some());
    setup.note_unrouted(|subnet| switch.host_network.conflict(&subnet.network, subnet.prefix));
    let members: HashMap<_, _> =
        cluster.members.iter().map(|member| (&member.name, member)).collect();
    let key_states = show::keys::View::of(daemon).peers.into_iter();
    let mut key_failures: HashMap<_, _> =
        key_states.map(|peer| (peer.name, peer.failure)).collect();
    // `setup.peers` was built from the model's peers, so both iterate in the same order.
    for (peer, model_peer) in setup.peers.iter_mut().zip(switch.inventory.objects().peers.values())
    {
        let status = show::peers::peer_status(switch, model_peer);
        let member = members.get(&peer.name);
        peer.cluster = member.map(|member| member.address);
        peer.is_alive = member.map(|member| member.state == Liveness::Alive);
        peer.key_failure = key_failures.remove(&peer.name).flatten();
        peer.path_mtu =
            status.path.filter(|path| path.state == State::Complete).map(|path| path.mtu);
        peer.unreachable = status.reason;
        let paths = switch.peer_paths();
        peer.address = paths.address(model_peer).unwrap_or(peer.address);
        let is_passive =
            paths.negotiated_path(model_peer.id).is_some_and(|path| path.path().is_passive);
        peer.key_exchange = peer.key_exchange.filter(|_| !is_passive);
    }
    for port in setup.ports.iter_mut().filter(|port| port.taken_by.is_none()) {
        port.is_required &= accepts_new_flows(switch, port.purpose);
    }
    setup
}

/// Whether other hosts start flows to a port. An encrypted network uses no VXLAN port, and a host
/// behind NAT gets only replies.
fn accepts_new_flows(switch: &Switch, purpose: Purpose) -> bool {
    let model = switch.inventory.objects();
    let is_connected_to = |peer: &model::objects::Peer| {
        let path = switch.peer_paths().negotiated_path(peer.id).map(|path| path.path());
        path.is_none_or(|path| !path.is_behind_nat || path.is_peer_behind_nat)
    };
    match purpose {
        Purpose::Vxlan => {
            model.networks.values().any(|it| it.vni.is_some() && !it.spec.is_encrypted())
        }
        Purpose::Esp | Purpose::KeyExchange => {
            model.peers.is_empty() || model.peers.values().any(|peer| is_connected_to(peer))
        }
        _ => true,
    }
}

/// The device of a port, if it is an existing host device rather than one that heddle created.
fn host_device(port: show::ports::Port) -> Option<Device> {
    let show::ports::Port { name, kind, io, device, netns, reason, .. } = port;
    let is_host_device = matches!(&*kind, "underlay" | "uplink" | "device") && netns.is_none();
    is_host_device.then(|| Device { name: device.unwrap_or(name), kind, io, problem: reason })
}
