//! The steps of an operator: their commands, and their effect on the stack.

use super::stack::{
    AttachedContainer, Attachment, Driver, EndpointMode, IMAGE, Port, PublishMode, STACK, Service,
    Stack, qualified,
};
use super::yaml;

#[derive(Debug, Clone, PartialEq)]
pub(super) enum Step {
    Deploy(Stack),
    /// Starts containers on attachable networks.
    Attach(Vec<AttachedContainer>),
    /// Changes the service with this name.
    Update(String, Change),
    /// Removes the attached containers and the stack.
    Remove,
}

#[derive(Debug, Clone, PartialEq)]
pub(super) enum Change {
    Scale(usize),
    Force,
    AddNetwork(Attachment),
    RemoveNetwork(String),
    AddPort(Port),
    RemovePort(Port),
    EndpointMode(EndpointMode),
}

/// A shell command line, and the host that runs it.
pub(super) type HostCommand = (usize, String);

/// The host that created the swarm.
pub(super) const MANAGER: usize = 0;

impl Step {
    /// The stack after this step.
    pub(super) fn apply(&self, before: &Stack) -> Stack {
        let mut after = match self {
            Self::Deploy(file) => {
                let mut stack = file.clone();
                stack.services.iter_mut().for_each(add_name_as_alias);
                stack
            }
            Self::Attach(containers) => Stack { containers: containers.clone(), ..before.clone() },
            Self::Update(service, change) => {
                let mut stack = before.clone();
                change.apply(stack.service_mut(service));
                stack
            }
            Self::Remove => Stack::default(),
        };
        for new in &after.services {
            if let Some(old) = before.service(&new.name) {
                after.undefined_names.extend(names_undefined_by_update(old, new));
            }
        }
        after
    }

    pub(super) fn commands(&self, before: &Stack, driver: Driver) -> Vec<HostCommand> {
        match self {
            Self::Deploy(file) => {
                let deploy = format!(
                    "docker stack deploy --detach --prune --resolve-image never -c - {STACK} <<'END'\n{}END",
                    yaml::render(file, driver)
                );
                vec![(MANAGER, deploy)]
            }
            Self::Attach(containers) => containers.iter().map(run_command).collect(),
            Self::Update(service, change) => vec![(MANAGER, change.command(&qualified(service)))],
            Self::Remove => {
                let remove =
                    |old: &AttachedContainer| (old.host, format!("docker rm --force {}", old.name));
                let remove_stack = (MANAGER, format!("docker stack rm {STACK}"));
                before.containers.iter().map(remove).chain([remove_stack]).collect()
            }
        }
    }

    /// Whether the published ports of a service must serve every request during this step.
    pub(super) fn keeps_serving(&self, service: &Service) -> bool {
        let Self::Update(name, change) = self else { return false };
        if *name != service.name {
            return true;
        }
        // Without a health check, a task gets clients before it listens.
        service.has_health_check
            && match change {
                Change::Scale(replicas) => *replicas > 0,
                Change::Force | Change::AddNetwork(_) | Change::RemoveNetwork(_) => {
                    service.is_start_first
                }
                Change::AddPort(_) | Change::RemovePort(_) | Change::EndpointMode(_) => false,
            }
    }
}

impl Change {
    fn apply(&self, service: &mut Service) {
        match self {
            Self::Scale(replicas) => service.replicas = Some(*replicas),
            Self::Force => {}
            Self::AddNetwork(attachment) => service.attachments.push(attachment.clone()),
            Self::RemoveNetwork(name) => service.attachments.retain(|old| old.network != *name),
            Self::AddPort(port) => service.ports.push(*port),
            Self::RemovePort(port) => service.ports.retain(|old| !old.has_target_of(port)),
            Self::EndpointMode(mode) => service.endpoint_mode = *mode,
        }
    }

    fn command(&self, service: &str) -> String {
        let flag = match self {
            Self::Scale(count) => {
                return format!("docker service scale --detach {service}={count}");
            }
            Self::Force => "--force".to_owned(),
            Self::AddNetwork(attachment) => format!("--network-add {}", network_flag(attachment)),
            Self::RemoveNetwork(name) => format!("--network-rm {}", qualified(name)),
            Self::AddPort(port) => format!("--publish-add {}", publish_flag(port)),
            Self::RemovePort(port) => format!("--publish-rm {}", publish_flag(port)),
            Self::EndpointMode(mode) => format!("--endpoint-mode {mode}"),
        };
        format!("docker service update --detach --no-resolve-image {flag} {service}")
    }
}

/// `docker stack deploy` makes a service's name in the file an alias in each of its networks.
/// `--network-add` does not.
fn add_name_as_alias(service: &mut Service) {
    for attachment in &mut service.attachments {
        if !attachment.aliases.contains(&service.name) {
            attachment.aliases.push(service.name.clone());
        }
    }
}

/// An engine adds the names of a VIP with a service's first task in a network, and removes them
/// with its last. It counts tasks with other ingress ports separately (libnetwork's
/// `addServiceBinding`). So where old and new tasks overlap, some updates lose names or keep old
/// ones.
fn names_undefined_by_update(old: &Service, new: &Service) -> Vec<String> {
    if old.endpoint_mode == EndpointMode::Dnsrr && new.endpoint_mode == EndpointMode::Dnsrr {
        return Vec::new();
    }
    let ingress_ports = |service: &Service| -> Vec<Port> {
        service.ports.iter().copied().filter(|port| port.mode == PublishMode::Ingress).collect()
    };
    let attachments = old.attachments.iter().chain(&new.attachments);
    if old.endpoint_mode != new.endpoint_mode || ingress_ports(old) != ingress_ports(new) {
        let aliases = attachments.flat_map(|attachment| attachment.aliases.clone());
        return aliases.chain([qualified(&new.name)]).collect();
    }
    let mut names = Vec::new();
    for one in attachments.clone() {
        for other in attachments.clone().filter(|other| other.network == one.network) {
            names
                .extend(one.aliases.iter().filter(|alias| !other.aliases.contains(alias)).cloned());
        }
    }
    names
}

fn run_command(container: &AttachedContainer) -> HostCommand {
    let mut line = format!("docker run --detach --name {}", container.name);
    line += &format!(" --network {}", network_flag(&container.attachment));
    for Port { published, target, protocol, .. } in &container.ports {
        let published = published.map(|number| format!("{number}:")).unwrap_or_default();
        line += &format!(" --publish {published}{target}/{protocol}");
    }
    (container.host, format!("{line} {IMAGE}"))
}

fn network_flag(attachment: &Attachment) -> String {
    let aliases = attachment.aliases.iter().map(|alias| format!(",alias={alias}"));
    format!("name={}{}", qualified(&attachment.network), String::from_iter(aliases))
}

fn publish_flag(port: &Port) -> String {
    let Port { published, target, protocol, mode } = port;
    let published = published.map(|number| format!("published={number},")).unwrap_or_default();
    format!("{published}target={target},protocol={protocol},mode={mode}")
}
