//! Maps between container names and the generated names of their network endpoints.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use config::{ContainerNames, container};
use model::access::Member;
use model::objects::Model;
use serde::{Deserialize, Serialize};

/// A container's attachment to a network: an endpoint that the Docker or CNI plugin has created.
#[derive(Debug)]
pub(crate) struct ContainerEndpoint<'m> {
    pub(crate) endpoint: &'m str,
    pub(crate) network: &'m str,
    container: String,
    engine_names: Option<&'m ContainerNames>,
    /// The engine's name for the network, or else heddle's.
    engine_network: &'m str,
}

/// A unique display name for each container endpoint: the container's name, or `CONTAINER.NETWORK`
/// if that is ambiguous. An endpoint for which both are ambiguous gets no label.
#[derive(Debug, Default, Serialize, Deserialize, schemars::JsonSchema)]
pub struct Labels {
    /// By the endpoint's name.
    endpoints: BTreeMap<String, String>,
    /// Docker's name for each network, by heddle's.
    networks: BTreeMap<String, String>,
}

impl Labels {
    /// The labels of this host's endpoints.
    pub fn of(model: &Model) -> Self {
        Self::assign_labels(model, local_attachments(model).collect())
    }

    /// The labels of the endpoints of all hosts.
    pub fn with_remotes(model: &Model) -> Self {
        let mut labels = Self::assign_labels(model, all_attachments(model).collect());
        // Local endpoints keep the labels that `Self::of` gives them, even if a container on
        // another host has the same name.
        labels.endpoints.extend(Self::of(model).endpoints);
        labels
    }

    /// Gives a network a label, unless another network has it.
    pub fn add_network(&mut self, network: &str, label: &str) {
        if self.find_network(label).is_none() {
            self.networks.insert(network.to_owned(), label.to_owned());
        }
    }

    /// The network with a label.
    pub fn find_network(&self, label: &str) -> Option<&String> {
        self.networks.iter().find(|(_, other)| *other == label).map(|(network, _)| network)
    }

    /// The endpoint with a label.
    pub fn find_endpoint(&self, label: &str) -> Option<&String> {
        self.endpoints.iter().find(|(_, other)| *other == label).map(|(endpoint, _)| endpoint)
    }

    /// The labels of the form `CONTAINER.NETWORK` of one container.
    pub fn attachments_of(&self, container: &str) -> impl Iterator<Item = &str> {
        let prefix = format!("{container}.");
        self.endpoints.values().map(String::as_str).filter(move |label| label.starts_with(&prefix))
    }

    /// Replaces the name of each endpoint and network in `text` by its label.
    pub fn replace(&self, text: &str) -> String {
        base::display_names::replace(text, |word| {
            self.endpoints.get(word).or_else(|| self.networks.get(word))
        })
    }

    /// Like [`Labels::replace`], for networks only.
    pub fn replace_networks(&self, text: &str) -> String {
        base::display_names::replace(text, |word| self.networks.get(word))
    }

    fn assign_labels(model: &Model, attachments: Vec<ContainerEndpoint<'_>>) -> Self {
        let mut name_counts = HashMap::<String, usize>::new();
        for name in attachments.iter().flat_map(ContainerEndpoint::names) {
            *name_counts.entry(name).or_default() += 1;
        }
        let is_unique =
            |name: &String| name_counts[name] == 1 && !is_port_or_service_name(model, name);
        let label_entry = |attachment: &ContainerEndpoint<'_>| {
            Some((attachment.endpoint.to_owned(), attachment.names().into_iter().find(is_unique)?))
        };
        Self {
            endpoints: attachments.iter().filter_map(label_entry).collect(),
            networks: BTreeMap::new(),
        }
    }
}

impl<'m> ContainerEndpoint<'m> {
    fn new(
        model: &'m Model,
        member: &Member<'m>,
        endpoint: &'m str,
        network: &'m str,
    ) -> Option<Self> {
        let engine_network =
            model.container(endpoint).and_then(|container| container.network.as_deref());
        Some(Self {
            endpoint,
            network,
            container: member.display_name()?,
            engine_names: member.names(),
            engine_network: engine_network.unwrap_or(network),
        })
    }

    fn names(&self) -> [String; 2] {
        [self.container.clone(), format!("{}.{}", self.container, self.engine_network)]
    }
}

/// The endpoints of the container `name`, or else of that Compose service, local ones first. Empty
/// if a port or one of heddle's services has that name, since those take precedence.
pub(crate) fn find_endpoints<'m>(model: &'m Model, name: &str) -> Vec<ContainerEndpoint<'m>> {
    if is_port_or_service_name(model, name) {
        return Vec::new();
    }
    // Kubernetes pods are also matched by their alias, in which a long `NAMESPACE/POD` name is
    // shortened.
    let alias =
        name.split_once('/').and_then(|(namespace, pod)| container::pod_alias(namespace, pod));
    let has_name = |attachment: &ContainerEndpoint<'_>| {
        let pod_name = container::name(attachment.endpoint, alias.as_slice());
        attachment.names().iter().any(|label| label == name || Some(label) == pod_name.as_ref())
            || name == format!("{}.{}", attachment.container, attachment.network)
            || model.container(attachment.endpoint).is_some_and(|found| found.names.name == name)
    };
    let attachments: Vec<_> = all_attachments(model).filter(has_name).collect();
    if attachments.is_empty() { service_endpoints(model, name) } else { attachments }
}

/// The endpoints of a Compose service. Empty if several projects have a service with this name.
fn service_endpoints<'m>(model: &'m Model, service: &str) -> Vec<ContainerEndpoint<'m>> {
    let mut attachments = Vec::new();
    let mut projects = BTreeSet::new();
    for attachment in all_attachments(model) {
        if let Some(names) = attachment.engine_names
            && names.service.as_deref() == Some(service)
        {
            projects.insert(&names.project);
            attachments.push(attachment);
        }
    }
    if projects.len() == 1 { attachments } else { Vec::new() }
}

/// The port of the container `name` if it has exactly one on this host, or else `name`.
pub(crate) fn port_name<'m>(model: &'m Model, name: &'m str) -> &'m str {
    match local_ports(model, name)[..] {
        [only] => only,
        _ => name,
    }
}

/// The ports on this host of the container or Compose service `name`.
pub fn local_ports<'m>(model: &'m Model, name: &str) -> Vec<&'m str> {
    let endpoints = find_endpoints(model, name).into_iter().map(|attachment| attachment.endpoint);
    endpoints.filter(|endpoint| model.port(endpoint).is_some()).collect()
}

fn is_port_or_service_name(model: &Model, name: &str) -> bool {
    model.port(name).is_some() || model.services.contains_key(name)
}

fn local_attachments(model: &Model) -> impl Iterator<Item = ContainerEndpoint<'_>> {
    model.members().filter_map(|endpoint| {
        ContainerEndpoint::new(
            model,
            &Member::of_endpoint(model, endpoint),
            &endpoint.spec.name,
            &endpoint.spec.network,
        )
    })
}

fn all_attachments(model: &Model) -> impl Iterator<Item = ContainerEndpoint<'_>> {
    let remotes = model.remotes.values().filter_map(|remote| {
        ContainerEndpoint::new(
            model,
            &Member::remote(model, remote),
            remote.spec.name.as_ref()?,
            &remote.spec.network,
        )
    });
    local_attachments(model).chain(remotes)
}
