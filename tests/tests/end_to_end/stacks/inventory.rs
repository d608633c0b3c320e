//! What the swarm has chosen for a stack: the hosts and addresses of tasks, VIPs, subnets and port
//! numbers. These differ between runs, so results are compared by service and slot.

use ipnet::Ipv4Net;
use tests::prelude::*;

use super::engine_api::{self as engine, fetch};
use super::layout::host_name;
use super::stack::{Driver, EndpointMode, Port, PublishMode, Service, Stack, qualified};
use super::step::MANAGER;
use super::swarm::Swarm;

#[derive(Debug, Default, PartialEq)]
pub(super) struct Inventory {
    pub(super) members: Vec<Member>,
    /// By network.
    pub(super) subnets: BTreeMap<String, Ipv4Net>,
    pub(super) vips: Vec<Vip>,
    /// By service. Every port has its number.
    pub(super) ingress_ports: BTreeMap<String, Vec<Port>>,
}

/// A running task or attached container.
#[derive(Debug, PartialEq)]
pub(super) struct Member {
    /// `SERVICE.SLOT`, `SERVICE.HOST` in a global service, or the name of an attached container.
    pub(super) name: String,
    /// The name of the service or of the attached container.
    pub(super) owner: String,
    pub(super) host: usize,
    pub(super) container_id: String,
    pub(super) netns: PathBuf,
    /// By network.
    pub(super) addresses: BTreeMap<String, Ipv4Addr>,
    /// Every port has its number.
    pub(super) host_ports: Vec<Port>,
}

#[derive(Debug, PartialEq)]
pub(super) struct Vip {
    pub(super) service: String,
    pub(super) network: String,
    pub(super) address: Ipv4Addr,
}

/// A container that runs on a host.
struct Running {
    host: usize,
    summary: engine::ContainerSummary,
    details: engine::ContainerDetails,
}

/// The state of one [`Inventory::take`].
struct Reader<'a> {
    swarm: &'a Swarm,
    stack: &'a Stack,
    networks: Vec<engine::Network>,
    /// The containers that no member accounts for yet.
    running: Vec<Running>,
    inventory: Inventory,
}

impl Inventory {
    /// Fails with the reason unless the swarm runs exactly the stack's current tasks and
    /// containers.
    pub(super) fn take(swarm: &Swarm, stack: &Stack) -> Result<Self, String> {
        let manager = &swarm.hosts[MANAGER];
        let services: Vec<engine::Service> = fetch(manager, "/services")?;
        let tasks: Vec<engine::Task> = fetch(manager, "/tasks")?;
        let mut current = Vec::new();
        for service in &stack.services {
            let found = services.iter().find(|found| found.spec.name == qualified(&service.name));
            let found = found.ok_or(format!("{} does not exist", service.name))?;
            let count = service.replicas.unwrap_or(swarm.hosts.len());
            current.push((service, found, current_tasks(found, &tasks, count)?));
        }
        let mut reader = Reader {
            swarm,
            stack,
            networks: fetch(manager, "/networks")?,
            running: running_containers(swarm)?,
            inventory: Self::default(),
        };
        reader.add_subnets()?;
        for (service, found, tasks) in current {
            reader.add_endpoint(service, &found.endpoint)?;
            tasks.into_iter().try_for_each(|task| reader.add_task(service, task))?;
        }
        reader.add_attached_containers()?;
        reader.finish()
    }

    /// The tasks of a service, or an attached container.
    pub(super) fn members_of(&self, owner: &str) -> impl Iterator<Item = &Member> {
        self.members.iter().filter(move |member| member.owner == owner)
    }
}

impl Reader<'_> {
    fn add_subnets(&mut self) -> Result<(), String> {
        for network in &self.stack.networks {
            let config = self.network(&network.name)?.ipam.config.iter().flatten().next();
            let subnet = config.ok_or(format!("{} has no subnet", network.name))?.subnet;
            self.inventory.subnets.insert(network.name.clone(), subnet);
        }
        Ok(())
    }

    fn add_endpoint(
        &mut self,
        service: &Service,
        endpoint: &engine::Endpoint,
    ) -> Result<(), String> {
        let name = &service.name;
        if service.endpoint_mode == EndpointMode::Vip {
            for network in service.attachments.iter().map(|attachment| &attachment.network) {
                let id = &self.network(network)?.id;
                let vip = endpoint.virtual_ips.iter().find(|vip| vip.network_id == *id);
                let vip = vip
                    .and_then(|vip| vip.addr)
                    .ok_or(format!("{name} has no VIP in {network}"))?;
                let vip =
                    Vip { service: name.clone(), network: network.clone(), address: vip.addr() };
                self.inventory.vips.push(vip);
            }
        }
        let assigned = endpoint.ports.iter().map(|port| Port {
            published: port.published_port,
            target: port.target_port,
            protocol: port.protocol,
            mode: port.publish_mode,
        });
        let ports = with_numbers(&service.ports, PublishMode::Ingress, &Vec::from_iter(assigned));
        let ports = ports.ok_or(format!("a port of {name} has no number"))?;
        self.inventory.ingress_ports.insert(name.clone(), ports);
        Ok(())
    }

    fn add_task(&mut self, service: &Service, task: &engine::Task) -> Result<(), String> {
        let id = task.status.container_status.as_ref().map(|status| &status.id);
        let container = self.claim(&service.name, |running| Some(&running.summary.id) == id)?;
        let slot = task.slot.map_or(host_name(container.host), |slot| slot.to_string());
        self.add_member(format!("{}.{slot}", service.name), &service.name, &container)
    }

    fn add_attached_containers(&mut self) -> Result<(), String> {
        for attached in &self.stack.containers {
            let name = &attached.name;
            let container = self.claim(name, |running| running.details.name[1..] == *name)?;
            self.add_member(name.clone(), name, &container)?;
        }
        Ok(())
    }

    fn add_member(&mut self, name: String, owner: &str, container: &Running) -> Result<(), String> {
        let machine = &self.swarm.hosts[container.host];
        let settings = &container.details.network_settings;
        let mut addresses = BTreeMap::new();
        for network in &self.stack.networks {
            if let Some(endpoint) = settings.networks.get(&qualified(&network.name)) {
                let address =
                    endpoint.address.parse().map_err(|_| format!("{name} has no address"))?;
                addresses.insert(network.name.clone(), address);
            }
        }
        let ports = self.stack.host_ports_of(owner);
        let mut assigned = ports_by_engine(&container.summary);
        if self.swarm.driver == Driver::Heddle && ports.iter().any(|port| port.published.is_none())
        {
            assigned.extend(ports_by_heddle(machine, &addresses));
        }
        let host_ports = with_numbers(&ports, PublishMode::Host, &assigned);
        let host_ports = host_ports.ok_or(format!("a port of {name} has no number"))?;
        self.inventory.members.push(Member {
            name,
            owner: owner.to_owned(),
            host: container.host,
            container_id: container.summary.id.clone(),
            // `/var/run` is an absolute link.
            netns: machine.path_via_proc(settings.sandbox_key.trim_start_matches("/var")),
            addresses,
            host_ports,
        });
        Ok(())
    }

    fn finish(mut self) -> Result<Inventory, String> {
        if let Some(container) = self.running.first() {
            return Err(format!("{} still runs", container.details.name));
        }
        self.inventory.members.sort_by(|left, right| left.name.cmp(&right.name));
        Ok(self.inventory)
    }

    fn network(&self, name: &str) -> Result<&engine::Network, String> {
        let network = self.networks.iter().find(|network| network.name == qualified(name));
        network.ok_or(format!("{name} does not exist"))
    }

    fn claim(
        &mut self,
        owner: &str,
        matches: impl Fn(&Running) -> bool,
    ) -> Result<Running, String> {
        let index = self.running.iter().position(matches);
        Ok(self.running.swap_remove(index.ok_or(format!("a container of {owner} does not run"))?))
    }
}

/// The tasks of a service, if `count` of them run its current specification.
fn current_tasks<'a>(
    service: &engine::Service,
    tasks: &'a [engine::Task],
    count: usize,
) -> Result<Vec<&'a engine::Task>, String> {
    let tasks = tasks.iter().filter(|task| task.service_id == service.id);
    let is_current = |task: &&engine::Task| {
        task.desired_state == "running"
            && task.status.state == "running"
            && task.spec == service.spec.task_template
    };
    let current: Vec<_> = tasks.clone().filter(is_current).collect();
    let name = &service.spec.name;
    if current.len() != count {
        let errors: BTreeSet<_> = tasks.filter_map(|task| task.status.err.as_ref()).collect();
        return Err(format!("{name} has {} of {count} tasks; errors: {errors:?}", current.len()));
    }
    match service.update_status.as_ref().and_then(|status| status.state.as_deref()) {
        Some("updating") => Err(format!("{name} is being updated")),
        _ => Ok(current),
    }
}

fn running_containers(swarm: &Swarm) -> Result<Vec<Running>, String> {
    let mut running = Vec::new();
    for (host, machine) in swarm.hosts.iter().enumerate() {
        for summary in fetch::<Vec<engine::ContainerSummary>>(machine, "/containers/json")? {
            let details = fetch(machine, &format!("/containers/{}/json", summary.id))?;
            running.push(Running { host, summary, details });
        }
    }
    Ok(running)
}

/// The ports of one mode, each with its own number or with one from `assigned`.
fn with_numbers(ports: &[Port], mode: PublishMode, assigned: &[Port]) -> Option<Vec<Port>> {
    let with_number = |port: &Port| {
        let is_chosen = |other: &&Port| other.has_target_of(port) && !ports.contains(other);
        port.published.map(|_| *port).or_else(|| assigned.iter().find(is_chosen).copied())
    };
    ports.iter().filter(|port| port.mode == mode).map(with_number).collect()
}

fn ports_by_engine(container: &engine::ContainerSummary) -> Vec<Port> {
    let ports = container.ports.iter().flatten();
    let port = |port: &engine::ContainerPort| Port {
        published: port.public_port,
        target: port.private_port,
        protocol: port.protocol,
        mode: PublishMode::Host,
    };
    ports.filter(|port| port.address.is_some_and(|ip| ip.is_ipv4())).map(port).collect()
}

/// The ports that heddle publishes for a container with these addresses. The engine cannot report
/// those of a plugin.
fn ports_by_heddle(machine: &Machine, addresses: &BTreeMap<String, Ipv4Addr>) -> Vec<Port> {
    let view = machine.run("heddle show services --json");
    let view: api::show::services::View = serde_json::from_str(&view).unwrap();
    let port = |listener: &api::show::services::Listener| {
        let mut backends = listener.backends.iter().filter_map(|backend| backend.address);
        let backend =
            backends.find(|backend| addresses.values().any(|own| backend.ip() == *own))?;
        Some(Port {
            published: Some(listener.address.filter(SocketAddr::is_ipv4)?.port()),
            target: backend.port(),
            protocol: serde_json::from_value(json!(listener.protocol)).ok()?,
            mode: PublishMode::Host,
        })
    };
    let listeners = view.services.iter();
    listeners
        .filter(|listener| listener.published.as_deref() == Some("host"))
        .filter_map(port)
        .collect()
}
