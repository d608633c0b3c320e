//! A stack: the contents of its file, and the containers that are attached to its networks.

use std::collections::BTreeSet;

use derive_more::Display;
use ipnet::Ipv4Net;

/// The name of every stack.
pub(super) const STACK: &str = "app";
pub(super) const IMAGE: &str = "server";
/// The ports at which `server.c` listens.
pub(super) const TARGETS: [u16; 2] = [80, 81];
pub(super) const PROTOCOLS: [Protocol; 2] = [Protocol::Tcp, Protocol::Udp];

#[derive(Debug, Clone, Copy, PartialEq, Eq, Display)]
pub(super) enum Driver {
    #[display("overlay")]
    Overlay,
    #[display("heddle:swarm")]
    Heddle,
}

#[derive(Debug, Clone, Default, PartialEq)]
pub(super) struct Stack {
    pub(super) networks: Vec<Network>,
    pub(super) services: Vec<Service>,
    pub(super) containers: Vec<AttachedContainer>,
    /// The names whose records depend on the order of the engines' events, with any driver.
    pub(super) undefined_names: BTreeSet<String>,
}

#[derive(Debug, Clone, PartialEq)]
pub(super) struct Network {
    pub(super) name: String,
    pub(super) is_internal: bool,
    pub(super) is_attachable: bool,
    pub(super) is_encrypted: bool,
    /// Whether the file gives each service the rule `allow any` in it.
    pub(super) has_rules: bool,
    /// `None` if the swarm chooses the subnet.
    pub(super) subnet: Option<Ipv4Net>,
}

#[derive(Debug, Clone, PartialEq)]
pub(super) struct Service {
    pub(super) name: String,
    /// `None` for a global service.
    pub(super) replicas: Option<usize>,
    pub(super) endpoint_mode: EndpointMode,
    pub(super) attachments: Vec<Attachment>,
    pub(super) ports: Vec<Port>,
    pub(super) has_health_check: bool,
    pub(super) is_start_first: bool,
}

/// A container of `docker run` on an attachable network.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct AttachedContainer {
    pub(super) name: String,
    pub(super) host: usize,
    pub(super) attachment: Attachment,
    /// Ports in host mode.
    pub(super) ports: Vec<Port>,
}

#[derive(Debug, Clone, PartialEq)]
pub(super) struct Attachment {
    pub(super) network: String,
    pub(super) aliases: Vec<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Display)]
pub(super) enum EndpointMode {
    #[display("vip")]
    Vip,
    #[display("dnsrr")]
    Dnsrr,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Port {
    /// `None` if Docker chooses the number.
    pub(super) published: Option<u16>,
    pub(super) target: u16,
    pub(super) protocol: Protocol,
    pub(super) mode: PublishMode,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Display, serde::Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Protocol {
    #[display("tcp")]
    Tcp,
    #[display("udp")]
    Udp,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Display, serde::Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum PublishMode {
    #[display("ingress")]
    Ingress,
    #[display("host")]
    Host,
}

/// The name by which Docker knows a network or a service of the stack.
pub(super) fn qualified(name: &str) -> String {
    format!("{STACK}_{name}")
}

impl Stack {
    pub(super) fn network(&self, name: &str) -> &Network {
        self.networks.iter().find(|network| network.name == name).expect(name)
    }

    pub(super) fn service(&self, name: &str) -> Option<&Service> {
        self.services.iter().find(|service| service.name == name)
    }

    /// The networks of a service or an attached container.
    pub(super) fn attachments_of(&self, owner: &str) -> &[Attachment] {
        match self.service(owner) {
            Some(service) => &service.attachments,
            None => std::slice::from_ref(&self.container(owner).attachment),
        }
    }

    /// Whether Docker gives the containers of a service, or an attached container, a default route.
    /// It does if one of their networks is not internal, and a service with an ingress port is also
    /// in the network `ingress`.
    pub(super) fn has_gateway(&self, owner: &str) -> bool {
        let is_external = |attachment: &Attachment| !self.network(&attachment.network).is_internal;
        self.attachments_of(owner).iter().any(is_external)
            || self.service(owner).is_some_and(|service| service.publishes(PublishMode::Ingress))
    }

    /// The ports in host mode that Docker publishes for each container of a service, or for an
    /// attached container.
    pub(super) fn host_ports_of(&self, owner: &str) -> Vec<Port> {
        if !self.has_gateway(owner) {
            return Vec::new();
        }
        let Some(service) = self.service(owner) else {
            return self.container(owner).ports.clone();
        };
        // A task gets only the last port of each target (`containerConfig.portBindings`), and the
        // `docker` command sorts ports by number.
        let is_replaced = |port: &Port| {
            service
                .ports
                .iter()
                .any(|other| other.has_target_of(port) && other.published > port.published)
        };
        let ports = service.ports.iter().copied();
        ports.filter(|port| port.mode == PublishMode::Host && !is_replaced(port)).collect()
    }

    pub(super) fn service_mut(&mut self, name: &str) -> &mut Service {
        self.services.iter_mut().find(|service| service.name == name).expect(name)
    }

    fn container(&self, name: &str) -> &AttachedContainer {
        self.containers.iter().find(|container| container.name == name).expect(name)
    }
}

impl Service {
    pub(super) fn is_in(&self, network: &str) -> bool {
        self.attachments.iter().any(|attachment| attachment.network == network)
    }

    pub(super) fn publishes(&self, mode: PublishMode) -> bool {
        self.ports.iter().any(|port| port.mode == mode)
    }
}

impl Port {
    /// Whether two ports differ at most in their published numbers. `--publish-rm` removes all such
    /// ports.
    pub(super) fn has_target_of(&self, other: &Self) -> bool {
        Self { published: other.published, ..*self } == *other
    }
}
