//! Generates a stack and the steps that change it. Docker accepts every step, and can schedule
//! every task on two hosts.

use std::ops::Range;

use tests::prelude::*;

use super::stack::{
    AttachedContainer, Attachment, EndpointMode, Network, PROTOCOLS, Port, Protocol, PublishMode,
    Service, Stack, TARGETS,
};
use super::step::{Change, Step};

/// Services and containers share these, within a network and across networks.
pub(super) const ALIASES: [&str; 3] = ["db", "cache", "queue"];
/// The service that every stack has: it has an ingress port, a health check and start-first
/// updates.
const FRONT: &str = "front";
const FIRST_PUBLISHED: u16 = 8080;
/// A port in host mode allows one task per host.
const MAX_REPLICAS_IN_HOST_MODE: usize = 2;

/// The life of one stack, from its deployment to its removal.
#[derive(Debug, PartialEq)]
pub(super) struct Scenario {
    pub(super) steps: Vec<Step>,
    /// The numbers that any of the steps publishes.
    pub(super) published: Range<u16>,
}

struct Generator {
    random: Random,
    steps: Vec<Step>,
    /// The stack after `steps`.
    stack: Stack,
    next_published: u16,
    service_count: usize,
    has_rules: bool,
}

impl Scenario {
    pub(super) fn generate(random: Random, has_rules: bool) -> Self {
        let mut generator = Generator {
            random,
            steps: Vec::new(),
            stack: Stack::default(),
            next_published: FIRST_PUBLISHED,
            service_count: 0,
            has_rules,
        };
        generator.add_steps();
        Self { steps: generator.steps, published: FIRST_PUBLISHED..generator.next_published }
    }
}

impl Generator {
    fn add_steps(&mut self) {
        let file = self.file();
        let containers = self.containers(&file.networks);
        self.deploy(&file, &containers);
        let count = self.between(3, 4);
        let front_update = self.random.below(count);
        for index in 0..count {
            if index == front_update {
                let front = self.stack.service(FRONT).unwrap().clone();
                let change = self.network_change(&front).unwrap_or(Change::Force);
                self.push(Step::Update(front.name, change));
            } else if self.one_in(8) {
                self.push(Step::Remove);
                self.deploy(&file, &containers);
            } else if self.one_in(4) {
                let edited = self.edited_file();
                self.push(Step::Deploy(edited));
            } else {
                let update = self.update();
                self.push(update);
            }
        }
        self.push(Step::Remove);
    }

    /// Attaching is a step of its own, because it can time out while an engine is still creating
    /// the network for a task.
    fn deploy(&mut self, file: &Stack, containers: &[AttachedContainer]) {
        self.push(Step::Deploy(file.clone()));
        if !containers.is_empty() {
            self.push(Step::Attach(containers.to_vec()));
        }
    }

    fn push(&mut self, step: Step) {
        self.stack = step.apply(&self.stack);
        self.steps.push(step);
    }

    fn file(&mut self) -> Stack {
        let networks: Vec<_> =
            (1..=self.between(1, 5)).map(|number| self.network(number)).collect();
        let mut services = vec![self.front(&networks)];
        for _ in 0..self.between(1, 3) {
            services.push(self.service(&networks));
        }
        // `docker stack deploy` creates only the networks that a service uses.
        for network in &networks {
            if !services.iter().any(|service| service.is_in(&network.name)) {
                let index = self.random.below(services.len());
                services[index].attachments.push(self.attachment(network));
            }
        }
        Stack { networks, services, ..Stack::default() }
    }

    /// The current stack with a service added, removed, or moved to other networks and ports.
    fn edited_file(&mut self) -> Stack {
        let mut file = self.stack.clone();
        let index = self.random.below(file.services.len());
        match self.random.below(3) {
            0 => file.services.push(self.service(&file.networks)),
            1 if file.services[index].name != FRONT => drop(file.services.remove(index)),
            _ => {
                let service = &mut file.services[index];
                service.attachments = self.attachments(&file.networks);
                service.ports.truncate(1);
                self.add_ports(service);
            }
        }
        file
    }

    fn network(&mut self, number: usize) -> Network {
        let is_internal = self.one_in(3);
        Network {
            name: format!("net{number}"),
            is_internal,
            // Rules close `docker_gwbridge`, so a task with rules needs another default route.
            has_rules: self.has_rules && !is_internal,
            is_attachable: self.one_in(2),
            is_encrypted: self.one_in(4),
            subnet: self.one_in(4).then(|| format!("10.77.{number}.0/24").parse().unwrap()),
        }
    }

    fn front(&mut self, networks: &[Network]) -> Service {
        let port = Port {
            published: Some(self.published_number()),
            target: TARGETS[0],
            protocol: Protocol::Tcp,
            mode: PublishMode::Ingress,
        };
        let mut front = Service {
            name: FRONT.to_owned(),
            replicas: self.replicas(),
            endpoint_mode: EndpointMode::Vip,
            attachments: self.attachments(networks),
            ports: vec![port],
            has_health_check: true,
            is_start_first: true,
        };
        self.add_ports(&mut front);
        front
    }

    fn service(&mut self, networks: &[Network]) -> Service {
        self.service_count += 1;
        let mut service = Service {
            name: format!("svc{}", self.service_count),
            replicas: self.replicas(),
            endpoint_mode: if self.one_in(3) { EndpointMode::Dnsrr } else { EndpointMode::Vip },
            attachments: self.attachments(networks),
            ports: Vec::new(),
            has_health_check: self.one_in(3),
            is_start_first: self.one_in(4),
        };
        self.add_ports(&mut service);
        service
    }

    fn replicas(&mut self) -> Option<usize> {
        self.random.choose(&[None, Some(1), Some(2)])
    }

    /// None, or one on each of two hosts. Both publish the same port, if any.
    fn containers(&mut self, networks: &[Network]) -> Vec<AttachedContainer> {
        let attachable: Vec<_> = networks.iter().filter(|network| network.is_attachable).collect();
        if attachable.is_empty() {
            return Vec::new();
        }
        let ports = Vec::from_iter(self.one_in(2).then(|| self.port(PublishMode::Host)));
        let container = |host| {
            let network = self.random.choose(&attachable);
            let attachment = self.attachment(network);
            AttachedContainer { name: format!("box{host}"), host, attachment, ports: ports.clone() }
        };
        (0..2).map(container).collect()
    }

    /// At least one of the networks, in random order.
    fn attachments(&mut self, networks: &[Network]) -> Vec<Attachment> {
        let mut remaining: Vec<_> = networks.iter().collect();
        let count = self.between(1, networks.len());
        let attach = |_| {
            let network = remaining.swap_remove(self.random.below(remaining.len()));
            self.attachment(network)
        };
        (0..count).map(attach).collect()
    }

    fn attachment(&mut self, network: &Network) -> Attachment {
        let alias = self.one_in(3).then(|| self.random.choose(&ALIASES).to_owned());
        Attachment { network: network.name.clone(), aliases: Vec::from_iter(alias) }
    }

    fn add_ports(&mut self, service: &mut Service) {
        for _ in 0..self.between(0, 2) {
            let port = self.further_port(service);
            service.ports.extend(port);
        }
    }

    /// A port that the service can add, if there is one. Every third shares its target with an
    /// existing port.
    fn further_port(&mut self, service: &Service) -> Option<Port> {
        if !service.ports.is_empty() && self.one_in(3) {
            let twin = self.random.choose(&service.ports);
            return Some(Port { published: Some(self.published_number()), ..twin });
        }
        let mut modes = Vec::new();
        if service.endpoint_mode == EndpointMode::Vip {
            modes.push(PublishMode::Ingress);
        }
        // With start-first updates, the new task would wait forever for the old task's port.
        if !service.is_start_first && service.replicas <= Some(MAX_REPLICAS_IN_HOST_MODE) {
            modes.push(PublishMode::Host);
        }
        let mode = self.any_of(&modes)?;
        let port = self.port(mode);
        (!service.ports.contains(&port)).then_some(port)
    }

    fn port(&mut self, mode: PublishMode) -> Port {
        Port {
            published: (!self.one_in(4)).then(|| self.published_number()),
            target: self.random.choose(&TARGETS),
            protocol: self.random.choose(&PROTOCOLS),
            mode,
        }
    }

    fn published_number(&mut self) -> u16 {
        self.next_published += 1;
        self.next_published - 1
    }

    fn update(&mut self) -> Step {
        loop {
            let service = self.any_of(&self.stack.services.clone()).unwrap();
            if let Some(change) = self.change(&service) {
                return Step::Update(service.name, change);
            }
        }
    }

    /// A change of a random kind, unless the service does not allow that kind.
    fn change(&mut self, service: &Service) -> Option<Change> {
        match self.random.below(8) {
            0 | 1 => self.scale(service),
            2 | 3 => self.network_change(service),
            4 => self.further_port(service).map(Change::AddPort),
            5 if service.name != FRONT => self.any_of(&service.ports).map(Change::RemovePort),
            6 if !service.publishes(PublishMode::Ingress) => {
                Some(Change::EndpointMode(match service.endpoint_mode {
                    EndpointMode::Vip => EndpointMode::Dnsrr,
                    EndpointMode::Dnsrr => EndpointMode::Vip,
                }))
            }
            7 => Some(Change::Force),
            _ => None,
        }
    }

    fn scale(&mut self, service: &Service) -> Option<Change> {
        let fewest = usize::from(service.name == FRONT);
        let most = if service.publishes(PublishMode::Host) { MAX_REPLICAS_IN_HOST_MODE } else { 3 };
        let replicas = self.between(fewest, most);
        (service.replicas? != replicas).then_some(Change::Scale(replicas))
    }

    /// Adds or removes a network. `None` if the stack has only one.
    fn network_change(&mut self, service: &Service) -> Option<Change> {
        let mut networks = self.stack.networks.clone();
        if service.attachments.len() == 1 {
            networks.retain(|network| !service.is_in(&network.name));
        }
        let network = self.any_of(&networks)?;
        Some(if service.is_in(&network.name) {
            Change::RemoveNetwork(network.name)
        } else {
            Change::AddNetwork(self.attachment(&network))
        })
    }

    fn any_of<T: Clone>(&mut self, choices: &[T]) -> Option<T> {
        choices.get(self.random.below(choices.len().max(1))).cloned()
    }

    fn between(&mut self, least: usize, most: usize) -> usize {
        least + self.random.below(most - least + 1)
    }

    fn one_in(&mut self, count: usize) -> bool {
        self.random.below(count) == 0
    }
}

#[test]
fn a_hundred_stacks_have_every_feature() {
    let scenarios = (0..100).map(|seed| Scenario::generate(Random::new(seed), false));
    let steps: Vec<_> = scenarios.flat_map(|scenario| scenario.steps).collect();
    let mut files = Vec::new();
    let mut attached: Vec<&AttachedContainer> = Vec::new();
    let mut changes = std::collections::HashSet::new();
    for step in &steps {
        match step {
            Step::Deploy(file) => files.push(file),
            Step::Update(_, change) => changes.extend([std::mem::discriminant(change)]),
            Step::Attach(containers) => attached.extend(containers),
            Step::Remove => {}
        }
    }
    assert_eq!(changes.len(), 7, "every kind of change");
    assert!(attached.iter().any(|container| !container.ports.is_empty()));

    let services: Vec<_> = files.iter().flat_map(|file| &file.services).collect();
    let network_counts: BTreeSet<_> =
        services.iter().map(|service| service.attachments.len()).collect();
    assert_eq!(network_counts, BTreeSet::from([1, 2, 3, 4, 5]));
    assert!(services.iter().any(|service| service.endpoint_mode == EndpointMode::Dnsrr));
    assert!(
        services
            .iter()
            .any(|service| service.replicas.is_none() && service.publishes(PublishMode::Host))
    );
    assert!(services.iter().any(
        |service| matches!(&service.ports[..], [first, second, ..] if first.has_target_of(second))
    ));

    let ports = services.iter().flat_map(|service| &service.ports);
    let kinds: BTreeSet<_> = ports
        .map(|port| (port.protocol, port.mode == PublishMode::Host, port.published.is_some()))
        .collect();
    assert_eq!(kinds.len(), 8, "both protocols in both modes, with and without a number");
}
