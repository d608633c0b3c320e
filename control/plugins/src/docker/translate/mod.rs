//! The translation of a swarm's services and tasks into heddle's services. It is a pure function.
//!
//! A swarm service becomes one heddle service in each heddle network that it or one of its live
//! tasks has. The pair of the two IDs identifies that service. Its name and its published ports
//! stay as they are while it exists, so no update resets a connection.
//!
//! These are the fields of swarmkit's `api/specs.proto` and `api/objects.proto` that affect a
//! service's traffic:
//!
//! | field | use |
//! |---|---|
//! | `TaskSpec.networks`, `ServiceSpec.networks`, `Task.networks` | the networks, and the tasks' addresses |
//! | `NetworkAttachmentConfig.aliases`, `ContainerSpec.hostname`, `hosts`, `dns_config` | the engine's DNS serves them on any driver |
//! | `NetworkAttachmentConfig.driver_attachment_opts`, `addresses` | the engine passes them to `CreateEndpoint` |
//! | `Endpoint.virtual_ips`, which follow from `EndpointSpec.mode` | `vip`, or `mode = "dnsrr"` |
//! | `Endpoint.ports`, which follow from `EndpointSpec.ports` | [`listeners`]. Those of `mode=host` count only for floating addresses: the engine passes them to `ProgramExternalConnectivity`, and its ingress network serves those of SCTP |
//! | `ContainerSpec.stop_grace_period` | `drain` |
//! | `ContainerSpec.healthcheck`, `stop_signal` | each task's node reports its state: [`tasks`](super::tasks) |
//! | `Task.desired_state` | a task that the swarm is about to stop drains |
//! | `ServiceSpec.annotations` | the name, and [`labels`] |
//! | `ServiceSpec.mode`, `update`, `rollback`, `TaskSpec.placement`, `restart` | they only decide which tasks exist |

mod labels;
mod listeners;
mod placement;
mod task_errors;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use client::objects::{BackendSpec, ServiceSpec};
use config::service::Listener;

pub(super) use labels::{LABEL_KEYS, SWARM_KEYS};

use super::driver::object_name;
use super::engine_objects::Network;
use super::problems::Problems;
use super::swarm_api::{Definition, Services, SwarmService};
use super::swarm_objects::{Service, Task};
use labels::Labels;
use placement::{HeddleNetwork, Placement};

/// How much longer than its grace period a task keeps its connections. The swarm waits 2 s before
/// the stop signal, and the engine may be slow.
const DRAIN_MARGIN: Duration = Duration::from_secs(20);
/// The default of `drain`.
const MIN_DRAIN: Duration = Duration::from_secs(30);
/// The `drain` of tasks whose grace period is unlimited.
const MAX_DRAIN: Duration = Duration::from_secs(365 * 24 * 3600);

/// A swarm's objects, as one of its managers lists them.
#[derive(Default)]
pub(super) struct SwarmObjects {
    pub(super) services: Vec<Service>,
    pub(super) networks: Vec<Network>,
    pub(super) tasks: Vec<Task>,
}

impl SwarmObjects {
    pub(super) fn has_heddle_network(&self) -> bool {
        self.networks.iter().any(|network| HeddleNetwork::of(network).is_some())
    }
}

/// What the translation needs to know of heddle.
#[derive(Default)]
pub(super) struct Context {
    /// The services as they are defined now.
    pub(super) definitions: Vec<Definition>,
    /// Whether a published port can be in several networks, which needs a cluster.
    pub(super) has_shared_ports: bool,
    /// The IDs of the nodes whose hosts announce their own tasks as backends.
    pub(super) announcing_nodes: BTreeSet<String>,
}

#[derive(Default)]
pub(super) struct Translation {
    pub(super) services: Services,
    /// The name in the swarm of each of `services`.
    pub(super) swarm_names: BTreeMap<String, String>,
    pub(super) problems: Problems,
}

pub(super) fn translate(swarm: &SwarmObjects, context: &Context) -> Translation {
    let index = Index::new(swarm, context);
    let mut translation = Translation::default();
    for service in &swarm.services {
        if let Some(name) = &service.spec.name {
            translation.add_service(&index, service, name);
        }
    }
    translation
}

/// The inputs by their IDs.
struct Index<'a> {
    context: &'a Context,
    /// `None` for the networks of other drivers.
    networks: BTreeMap<&'a str, Option<HeddleNetwork<'a>>>,
    tasks: BTreeMap<&'a str, Vec<&'a Task>>,
    definitions: BTreeMap<&'a str, Vec<&'a Definition>>,
    /// The addresses that the swarm has allocated, each with its network's ID.
    allocated: BTreeSet<(&'a str, IpAddr)>,
}

impl<'a> Index<'a> {
    fn new(swarm: &'a SwarmObjects, context: &'a Context) -> Self {
        let networks = swarm.networks.iter();
        let networks = networks.map(|network| (&*network.id, HeddleNetwork::of(network))).collect();
        let mut tasks = BTreeMap::<_, Vec<_>>::new();
        for task in &swarm.tasks {
            tasks.entry(&*task.service).or_default().push(task);
        }
        let mut definitions = BTreeMap::<_, Vec<_>>::new();
        for definition in &context.definitions {
            definitions.entry(&*definition.id).or_default().push(definition);
        }
        let live_tasks = swarm.tasks.iter().filter(|task| task.is_live());
        let vips = swarm.services.iter().flat_map(Service::vips);
        let allocated = live_tasks.flat_map(Task::addresses).chain(vips).collect();
        Self { context, networks, tasks, definitions, allocated }
    }

    fn heddle_networks(&self, ids: impl Iterator<Item = &'a str>) -> BTreeSet<HeddleNetwork<'a>> {
        ids.filter_map(|id| *self.networks.get(id)?).collect()
    }
}

/// One swarm service with everything that belongs to it.
struct Source<'a> {
    service: &'a Service,
    live_tasks: Vec<&'a Task>,
    definitions: &'a [&'a Definition],
}

impl Translation {
    fn add_service<'a>(&mut self, index: &'a Index<'a>, service: &'a Service, name: &str) {
        let tasks = index.tasks.get(&*service.id).map_or(&[][..], Vec::as_slice);
        let source = Source {
            service,
            live_tasks: tasks.iter().copied().filter(|task| task.is_live()).collect(),
            definitions: index.definitions.get(&*service.id).map_or(&[][..], Vec::as_slice),
        };
        // Docker lists no swarm networks while the swarm has no leader.
        if service.network_ids().any(|id| !index.networks.contains_key(id)) {
            let cause = "Docker does not list one of its networks";
            let fix = "check the swarm's managers with `docker node ls`";
            return self.keep_unchanged(&source, name, cause, fix);
        }
        let placement = Placement::of(index, &source);
        labels::report_ignored(service, name, !placement.networks.is_empty(), &mut self.problems);
        if placement.networks.is_empty() {
            return;
        }
        task_errors::report(name, tasks, &mut self.problems);
        let labels = match Labels::of(service) {
            Ok(labels) => labels,
            Err(error) => {
                let fix = format!("correct it with `docker service update --label-add … {name}`");
                return self.keep_unchanged(&source, name, &error.to_string(), &fix);
            }
        };
        let mut is_name_taken = placement.networks.iter().any(|network| {
            source.definition_in(*network).is_some_and(|definition| definition.name == name)
        });
        let mut has_floating = false;
        for &network in &placement.networks {
            let heddle_name = match source.definition_in(network) {
                Some(definition) => definition.name.clone(),
                None if !is_name_taken && config::is_name(name) => {
                    is_name_taken = true;
                    name.to_owned()
                }
                None => format!("{}-{}", object_name(&service.id), network.short_id()),
            };
            let vip = source.vip_in(index, network);
            let mut options = labels.keys.clone();
            let is_publishing = |protocol| placement.publishes(network, protocol);
            let ports = source.listeners(&labels, is_publishing);
            // The addresses belong to the networks through which the ports are published.
            if ports.iter().all(|port| port.published.is_none()) {
                options.remove("floating");
            }
            has_floating |= options.contains_key("floating");
            options.insert("ports".to_owned(), ports.into_iter().map(Listener::to_json).collect());
            if let Some(drain) = source.drain_time() {
                options.entry("drain").or_insert_with(|| format!("{}s", drain.as_secs()).into());
            }
            let mut spec = ServiceSpec {
                name: heddle_name.clone(),
                network: network.name.to_owned(),
                mode: vip.is_empty().then_some("dnsrr"),
                vip,
                ports: Vec::new(),
                backends: source.listed_backends(index.context, network),
                options,
            };
            spec.backends.extend(labels.backups.iter().cloned().map(BackendSpec::Keys));
            if let Some(cause) = drop_invalid_floating(&mut spec) {
                let fix = format!("correct it with `docker service update --label-add … {name}`");
                self.problems.add_service(
                    name,
                    &format!("it has no floating address: {cause}"),
                    &fix,
                );
            }
            self.swarm_names.insert(heddle_name.clone(), name.to_owned());
            self.services.insert(heddle_name, Some(SwarmService { id: service.id.clone(), spec }));
        }
        if labels.keys.contains_key("floating") && !has_floating {
            let cause = "it has no floating address, because it publishes no port";
            self.problems.add_service(name, cause, "publish one, or set the label `heddle.port`");
        }
    }

    /// Keeps the definitions of a service that cannot be translated, and reports why.
    fn keep_unchanged(&mut self, source: &Source<'_>, name: &str, cause: &str, fix: &str) {
        let defined_names = source.definitions.iter().map(|definition| &*definition.name);
        // A service that a single host owns has no known definition after a restart.
        for name in defined_names.chain([name]) {
            self.services.entry(name.to_owned()).or_insert(None);
        }
        self.problems.add_service(name, cause, fix);
    }
}

/// Removes the floating addresses from a service that is invalid with them, so that its name and
/// its other ports still work. Returns the error.
fn drop_invalid_floating(spec: &mut ServiceSpec) -> Option<String> {
    spec.options.get("floating")?;
    let problems = config::ServiceConfig::from_json(serde_json::json!(spec)).err()?;
    spec.options.remove("floating");
    Some(base::join_errors(&problems))
}

impl<'a> Source<'a> {
    fn definition_in(&self, network: HeddleNetwork<'_>) -> Option<&'a Definition> {
        self.definitions.iter().copied().find(|definition| definition.network == network.name)
    }

    /// The swarm releases a VIP when an update removes its network, but the engines resolve to it
    /// until the last task there has stopped. So it stays, unless the swarm has allocated it again.
    fn vip_in(&self, index: &Index<'_>, network: HeddleNetwork<'_>) -> Vec<IpAddr> {
        // The allocator updates the VIPs some time after the spec.
        let listed = self.service.vips().find(|(id, _)| *id == network.id).map(|(_, vip)| vip);
        if listed.is_some() || self.service.network_ids().any(|id| id == network.id) {
            return Vec::from_iter(listed);
        }
        let old_vips = self.definition_in(network).into_iter().flat_map(|old| &old.vips);
        old_vips.copied().filter(|vip| !index.allocated.contains(&(network.id, *vip))).collect()
    }

    /// The listeners in a network. `is_publishing` says whether the published ports of a protocol
    /// go through it.
    fn listeners(&self, labels: &Labels, is_publishing: impl Fn(u8) -> bool) -> Vec<Listener> {
        let ports = self.service.endpoint.ports.as_deref().unwrap_or_default();
        let mut published = self.definitions.iter().map(|definition| &definition.published[..]);
        let published = published.find(|ports| !ports.is_empty()).unwrap_or_default();
        let ports_of = |protocol| if is_publishing(protocol) { ports } else { &[] };
        let mut all = listeners::for_all_ports(ports_of, published);
        if let Some(listed) = &labels.ports {
            let published = listed.iter().copied().filter(|it| is_publishing(it.protocol));
            let others = config::ServiceConfig::distinct_listeners(listed)
                .filter(|listener| !is_publishing(listener.protocol))
                .map(|listener| Listener { published: None, ..*listener });
            let of_docker = std::mem::replace(&mut all, published.chain(others).collect());
            // Beside a floating address, the label adds to Docker's published ports.
            let is_kept = |it: &Listener| it.published.is_some() && !labels.floating.is_empty();
            for listener in of_docker.into_iter().filter(is_kept) {
                listeners::add_published(&mut all, listener);
            }
        }
        listeners::publish_host_mode_ports(&mut all, ports_of, &labels.floating);
        all
    }

    /// A drain time that outlasts the grace period of every task; `None` if the default does.
    fn drain_time(&self) -> Option<Duration> {
        let task_specs = self.live_tasks.iter().map(|task| &task.spec);
        let specs = task_specs.chain([&self.service.spec.task_template]);
        let grace_period = specs.map(|spec| spec.grace_period()).max()?;
        let drain = grace_period.saturating_add(DRAIN_MARGIN).min(MAX_DRAIN);
        (drain > MIN_DRAIN).then_some(drain)
    }

    /// The running tasks that a definition lists: those that are about to be stopped, and those
    /// that their host does not announce.
    fn listed_backends(&self, context: &Context, network: HeddleNetwork<'_>) -> Vec<BackendSpec> {
        let mut backends = BTreeMap::new();
        for task in self.live_tasks.iter().filter(|task| task.is_running()) {
            if task.is_wanted() && context.announcing_nodes.contains(&task.node) {
                continue;
            }
            let state = if task.is_wanted() { "active" } else { "draining" };
            let address = task.addresses().find(|(id, _)| *id == network.id);
            backends.extend(address.map(|(_, address)| (address, state)));
        }
        let backends = backends.into_iter().take(config::service::MAX_BACKENDS);
        backends.map(|(address, state)| BackendSpec::Address { address, state }).collect()
    }
}
