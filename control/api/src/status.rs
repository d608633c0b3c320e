//! `/v1/status`: a summary of this host, with the names that users know.

use std::collections::{BTreeMap, BTreeSet};

use cluster::Liveness;
use config::PeerAddress;
use config::container::{CNI_PREFIX, PODMAN_PREFIX};
use daemon::{Daemon, FloatingReport};
use dataplane::wire::{esp, vxlan};
use diagnostics::containers::Labels;
use doctor::Check;
use model::Skipped;
use model::access::Member;
use model::objects::Model;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::doctor::daemon_setup;
use crate::show::services::Listener;
use crate::sites::{self, SiteStatus};
use crate::{dhcp_checks, lan_checks, names, port_checks, show};

/// The body of `/v1/status`.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct Status {
    /// This host's name.
    pub host: String,
    /// The daemon's version.
    pub version: String,
    /// The age of the daemon's process.
    pub uptime_seconds: u64,
    /// The address and the device by which other hosts reach this one.
    pub underlay: Option<String>,
    /// Whether `heddle drain` or a swarm has taken this host out of service.
    #[serde(default)]
    pub drained: bool,
    /// The configuration file, compared with what runs.
    #[serde(default)]
    pub file: daemon::reload::FileStatus,
    /// The cluster.
    pub cluster: show::cluster::View,
    /// The runtimes other than Docker that have containers here. `heddle status` adds Docker.
    pub engines: Vec<String>,
    /// The networks.
    pub networks: Vec<show::networks::Network>,
    /// The static peers with negotiated keys. Those that are up come last.
    #[serde(default)]
    pub sites: Vec<SiteStatus>,
    /// The LAN ports, and the other ports of kind `device` that have no `mac`, `address` or
    /// `netns`.
    #[serde(default)]
    pub cards: Vec<CardStatus>,
    /// The containers, guests and other endpoints of this host, without its cards.
    pub containers: Vec<ContainerStatus>,
    /// The services, without the published ports of single containers.
    pub services: Vec<ServiceStatus>,
    /// The floating addresses.
    #[serde(default)]
    pub floating: Vec<FloatingStatus>,
    /// The virtual IP addresses with `failover_hosts`.
    #[serde(default)]
    pub failover: Vec<FloatingStatus>,
    /// What does not work. `heddle status` adds those checks of `heddle doctor` that send no
    /// probes.
    pub problems: Vec<Check>,
}

/// One address whose holder is elected.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct FloatingStatus {
    /// The address.
    pub address: std::net::IpAddr,
    /// The services whose ports answer there.
    pub services: Vec<String>,
    /// The name of the host that holds it.
    pub holder: Option<String>,
}

/// One port that is a card of the host.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct CardStatus {
    /// The port's name.
    pub name: String,
    /// Its network.
    pub network: String,
    /// The device's name.
    pub device: String,
}

/// One endpoint.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct ContainerStatus {
    /// Its container's name, or else its own.
    pub name: String,
    /// The name that `heddle show` prints and commands take. For a container in several networks,
    /// it is `CONTAINER.NETWORK`.
    #[serde(default)]
    pub port: Option<String>,
    /// Its network.
    pub network: String,
    /// Its first address.
    pub address: Option<std::net::IpAddr>,
    /// The host's ports that lead only to it, such as `8080/tcp`.
    pub published: BTreeSet<String>,
    /// The number of its access rules and its network's; null if everything is allowed.
    pub rules: Option<usize>,
    /// Whether the rules deny nothing.
    pub is_audit: bool,
    /// Whether it is a virtual machine.
    #[serde(default)]
    pub is_guest: bool,
    /// Whether it has `kind = "host"`.
    #[serde(default)]
    pub is_host: bool,
}

/// One service.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct ServiceStatus {
    /// Its name.
    pub name: String,
    /// Its network.
    pub network: String,
    /// Its first virtual IP address.
    pub address: Option<std::net::IpAddr>,
    /// Its published ports.
    pub published: BTreeSet<String>,
    /// The number of its backends.
    pub backends: usize,
    /// Those of them that get new connections.
    pub ready: usize,
    /// Whether this host holds its virtual IP addresses; null if it has no failover.
    #[serde(default)]
    pub holds_vips: Option<bool>,
}

impl Status {
    pub(crate) fn of(daemon: &Daemon) -> Self {
        let model = daemon.switch().inventory.objects();
        let names = names::local(daemon);
        let mut networks = show::networks::View::of(daemon).networks;
        networks.retain(|network| !show::is_internal(&network.name));
        for network in &mut networks {
            network.name = names.replace(&network.name);
        }
        networks.sort_by(|a, b| a.name.cmp(&b.name));
        let (services, published) = services(daemon, &names);
        let (sites, problems) = sites::report(daemon);
        let mut status = Self {
            host: daemon.host_name().unwrap_or_default(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            uptime_seconds: daemon.switch().plane.uptime().as_secs(),
            underlay: model
                .underlay
                .as_ref()
                .filter(|underlay| !underlay.address.is_unspecified())
                .map(|underlay| format!("{} on {}", underlay.address, underlay.spec.device)),
            cluster: show::cluster::View::of(daemon),
            engines: engines(model),
            networks,
            sites,
            cards: cards(model, &names),
            containers: containers(model, &names, published),
            services,
            floating: Vec::new(),
            failover: failover(daemon, &names),
            drained: daemon.is_drained(),
            file: daemon.file_status(),
            problems,
        };
        for FloatingReport { address, services, holder, problem, .. } in daemon.floating_reports() {
            let check = Check::new("floating address", address.to_string());
            status.problems.extend(problem.map(|problem| check.fail(problem.cause, problem.fix)));
            let services = services.iter().map(|name| names.replace(name)).collect();
            status.floating.push(FloatingStatus { address, services, holder });
        }
        for (service, address) in daemon.ports_without_floating() {
            let cause = format!("publishes a port on {address}, which is not its floating address");
            let fix = "add the address to its `floating`, or to its label `heddle.floating`";
            status.problems.push(Check::new("service", names.replace(service)).fail(cause, fix));
        }
        status.problems.extend(crate::reload::file_checks(&status.file));
        status.find_problems(daemon);
        for check in &mut status.problems {
            check.rename(|text| names.replace(text));
        }
        status
    }

    fn find_problems(&mut self, daemon: &Daemon) {
        for member in self.cluster.members.iter().filter(|member| member.state == Liveness::Dead) {
            self.problems.push(
                Check::new("host", &member.name)
                    .fail("does not respond", "run `heddle doctor` here and there"),
            );
        }
        let behind_nat = daemon.cluster().members_behind_nat();
        let members = self.cluster.members.iter().filter(|it| behind_nat.contains(&it.host));
        self.problems.extend(members.map(|member| nat_problem(daemon, member)));
        for (peer, avoidance) in daemon.switch().inventory.objects().avoided_peers() {
            if let Some(reason) = show::peers::blocked_tunnels(avoidance) {
                let check = Check::new("tunnel", &peer.spec.name);
                self.problems.push(check.fail(reason, "run `heddle doctor` here and there"));
            }
        }
        for peer in daemon.switch().inventory.objects().peers.values() {
            self.problems.extend(address_problem(daemon, peer));
        }
        self.problems.extend(port_checks::site_tunnels(daemon.switch()));
        for problem in daemon.switch().problems() {
            let check = Check::new(problem.kind, problem.name);
            self.problems.push(check.fail(problem.problem, problem.fix));
        }
        for peer in show::keys::View::of(daemon).peers {
            if let Some(failure) = peer.failure {
                self.problems.push(
                    Check::new("keys", peer.name)
                        .fail(failure, "run `heddle doctor` here and there"),
                );
            }
        }
        // The daemon checks the devices, because the client may be in another network namespace.
        let mut checks = doctor::check_devices(&daemon_setup(daemon));
        checks.extend(port_checks::endpoints(daemon.switch()));
        checks.extend(lan_checks::address_conflicts(daemon.switch().inventory.objects()));
        checks.extend(lan_checks::services(daemon));
        checks.extend(daemon.switch().services.unchecked_backends().into_iter().map(|(service, peer)| {
            let cause = format!(
                "its backends on {peer} count as up, since that host reports no health check"
            );
            let fix =
                "run a current heddle with the same service there, or give them `check = false`";
            Check::new("service", service).warn(cause, fix)
        }));
        checks.extend(lan_checks::unrouted_lans(daemon.switch()));
        checks.extend(lan_checks::full_table(daemon.switch()));
        checks.extend(dhcp_checks::all(daemon));
        checks.extend(port_checks::oversized(daemon.switch()));
        checks.extend(port_checks::unlisted(daemon.switch()));
        checks.extend(skipped_objects(daemon));
        self.problems.extend(checks.into_iter().filter(Check::is_problem));
        for service in
            self.services.iter().filter(|service| service.ready == 0 && service.backends > 0)
        {
            self.problems.push(
                Check::new("service", &service.name)
                    .fail("no backend is up", "see `heddle show services`"),
            );
        }
    }
}

/// By endpoint name.
type PublishedPorts = BTreeMap<String, BTreeSet<String>>;

/// The objects that conflict with others. One that the file overrides is no fault.
fn skipped_objects(daemon: &Daemon) -> impl Iterator<Item = Check> {
    daemon.skipped_objects().iter().filter_map(|skipped| {
        let (name, cause) = match skipped {
            Skipped::Clash { name, problem } => (&**name, problem.to_string()),
            Skipped::Unallocated { object, reason } => (object.name(), reason.clone()),
            _ => return None,
        };
        Some(Check::new("skipped", name).fail(cause, "correct or remove it, or the other object"))
    })
}

fn nat_problem(daemon: &Daemon, member: &show::cluster::Member) -> Check {
    let configuration = daemon.configuration();
    let (cluster, keys) = (member.address.port(), configuration.encryption.port);
    let vxlan = configuration.underlay.as_ref().map_or(vxlan::PORT, |it| it.vxlan_port);
    Check::new("host", &member.name).fail(
        format!("is behind NAT, and accepts no connection at {}, so its tunnels carry nothing", member.address),
        format!(
            "forward TCP ports {cluster} and {keys} and UDP ports {cluster}, {vxlan} and {} to it, and set \
             its `underlay.advertise` to the public address",
            esp::UDP_PORT
        ),
    )
}

/// Reports a peer whose address is not known, or whose host name no longer resolves.
fn address_problem(daemon: &Daemon, peer: &model::objects::Peer) -> Option<Check> {
    let switch = daemon.switch();
    let config = peer.is_dynamic().then_some(&peer.spec)?;
    let is_known = switch.peer_paths().address(peer).is_some();
    let check = Check::new("peer", &config.name);
    let PeerAddress::Name(name) = &config.address else {
        let fix = "start heddle there, and allow the key exchange's TCP port on this host";
        return (!is_known).then(|| check.fail("has no address, and has not connected", fix));
    };
    let fix = "correct its `address`, or the name's records";
    match daemon.lookup_error(name) {
        Some(error) if is_known => {
            Some(check.warn(
                format!("`{name}` does not resolve, so its last address is used: {error}"),
                fix,
            ))
        }
        Some(error) => Some(check.fail(format!("`{name}` does not resolve: {error}"), fix)),
        None => (!is_known).then(|| {
            check.fail(
                format!("`{name}` has no unused address of the underlay's IP version yet"),
                fix,
            )
        }),
    }
}

fn failover(daemon: &Daemon, names: &Labels) -> Vec<FloatingStatus> {
    let services = daemon.switch().inventory.objects().services.values();
    let mut rows = BTreeMap::new();
    for service in services.filter(|service| !service.spec.failover_hosts().is_empty()) {
        for &address in &service.vips {
            let holder = daemon.vip_holder(service).cloned();
            let row = FloatingStatus { address, services: Vec::new(), holder };
            rows.entry(address).or_insert(row).services.push(names.replace(&service.spec.name));
        }
    }
    rows.into_values().collect()
}

fn engines(model: &Model) -> Vec<String> {
    let engines = [(PODMAN_PREFIX, "Podman"), (CNI_PREFIX, "a CNI runtime")].into_iter();
    let in_use =
        engines.filter(|(prefix, _)| model.endpoints.keys().any(|name| name.starts_with(prefix)));
    in_use.map(|(_, engine)| engine.to_owned()).collect()
}

fn cards(model: &Model, names: &Labels) -> Vec<CardStatus> {
    let cards = model.members().filter(|endpoint| model.is_card(endpoint));
    let to_status = |spec: &config::PortConfig| CardStatus {
        name: spec.name.clone(),
        network: names.replace(&spec.network),
        device: spec.device.name().unwrap_or_default().to_owned(),
    };
    cards.map(|endpoint| to_status(&endpoint.spec)).collect()
}

fn containers(
    model: &Model,
    names: &Labels,
    mut published: PublishedPorts,
) -> Vec<ContainerStatus> {
    let mut containers = Vec::new();
    let endpoints = model.members().filter(|endpoint| !model.is_card(endpoint));
    for endpoint in endpoints.filter(|endpoint| !show::is_internal(&endpoint.spec.name)) {
        let policy = model.effective_policy(endpoint);
        containers.push(ContainerStatus {
            name: Member::of_endpoint(model, endpoint)
                .display_name()
                .unwrap_or_else(|| endpoint.spec.name.clone()),
            port: Some(names.replace(&endpoint.spec.name)),
            network: names.replace(&endpoint.spec.network),
            address: endpoint.addresses.first().map(ipnet::IpNet::addr),
            published: published.remove(&endpoint.spec.name).unwrap_or_default(),
            rules: policy.has_rules().then(|| policy.rules().count()),
            is_audit: policy.is_audit(),
            is_guest: model.guest(&endpoint.spec.name).is_some(),
            is_host: endpoint.spec.is_host(),
        });
    }
    containers.sort_by(|a, b| (&a.name, &a.network).cmp(&(&b.name, &b.network)));
    containers
}

fn services(daemon: &Daemon, names: &Labels) -> (Vec<ServiceStatus>, PublishedPorts) {
    let model = daemon.switch().inventory.objects();
    let mut services = Vec::new();
    let mut container_ports = PublishedPorts::new();
    for service in model.services.values() {
        let listeners =
            show::services::View::of_services(daemon.switch(), [service].into_iter()).services;
        let published = listeners.iter().filter_map(published_ports).collect::<BTreeSet<_>>();
        let backends = || listeners.iter().flat_map(|listener| &listener.backends);
        if service.spec.is_container_port() {
            for target in service.targets() {
                if let Some(endpoint) =
                    model.address_owner(service.segment, target).and_then(|owner| owner.endpoint)
                {
                    container_ports
                        .entry(endpoint.spec.name.clone())
                        .or_default()
                        .extend(published.clone());
                }
            }
            continue;
        }
        let ready = backends().filter(|backend| backend.is_serving());
        let failover = service.spec.failover.as_ref();
        services.push(ServiceStatus {
            name: names.replace(&service.spec.name),
            network: names.replace(&service.spec.network),
            address: service.vips.first().copied(),
            published,
            backends: BTreeSet::from_iter(backends().map(|backend| &backend.backend)).len(),
            ready: BTreeSet::from_iter(ready.map(|backend| &backend.backend)).len(),
            holds_vips: failover.map(|_| model.held_vips(service).next().is_some()),
        });
    }
    (services, container_ports)
}

fn published_ports(listener: &Listener) -> Option<String> {
    let address = listener.address.filter(|_| listener.published.is_some())?;
    Some(format!("{}/{}", listener.with_range(address).rsplit(':').next()?, listener.protocol))
}
