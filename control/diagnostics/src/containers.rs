//! Maps between container names and the generated names of their network endpoints.

use std::collections::HashMap;

use config::container;
use model::Model;

/// A container's attachment to a network: an endpoint that the Docker or CNI plug-in has created.
#[derive(Debug)]
pub(crate) struct ContainerEndpoint<'m> {
    pub(crate) endpoint: &'m str,
    pub(crate) network: &'m str,
    container: String,
}

/// A unique display name for each container endpoint: the container's name, or `CONTAINER.NETWORK` if that is ambiguous.
/// An endpoint for which both are ambiguous gets no label.
#[derive(Debug, Default)]
pub struct Labels {
    by_endpoint: HashMap<String, String>,
}

impl Labels {
    /// The labels of this host's endpoints.
    pub fn of(model: &Model) -> Self {
        Self::assign_labels(model, local_attachments(model).collect())
    }

    /// The labels of the endpoints of all hosts.
    pub fn with_remotes(model: &Model) -> Self {
        let mut labels = Self::assign_labels(model, all_attachments(model).collect());
        // Local endpoints keep the labels that `Self::of` gives them, even if a container on another host has the same name.
        labels.by_endpoint.extend(Self::of(model).by_endpoint);
        labels
    }

    /// Replaces each endpoint name in `text` by its label, also within the service names of published ports (`ENDPOINT-INDEX`).
    pub fn replace(&self, text: &str) -> String {
        let is_separator = |letter: char| !letter.is_ascii_alphanumeric() && letter != '-';
        let mut relabelled = String::with_capacity(text.len());
        for piece in text.split_inclusive(is_separator) {
            let word = piece.trim_end_matches(is_separator);
            let candidates = [Some(word), word.rsplit_once('-').map(|(endpoint, _)| endpoint)];
            match candidates.iter().find_map(|name| self.by_endpoint.get_key_value((*name)?)) {
                Some((endpoint, label)) => relabelled.extend([label, &piece[endpoint.len()..]]),
                None => relabelled.push_str(piece),
            }
        }
        relabelled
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
        Self { by_endpoint: attachments.iter().filter_map(label_entry).collect() }
    }
}

impl<'m> ContainerEndpoint<'m> {
    fn new(endpoint: &'m str, network: &'m str, aliases: &[String]) -> Option<Self> {
        Some(Self { endpoint, network, container: container::name(endpoint, aliases)? })
    }

    fn names(&self) -> [String; 2] {
        [self.container.clone(), format!("{}.{}", self.container, self.network)]
    }
}

/// The endpoints of the container `name`, local ones first. Empty if a port or a service has that name, since those take precedence.
pub(crate) fn find_endpoints<'m>(model: &'m Model, name: &str) -> Vec<ContainerEndpoint<'m>> {
    if is_port_or_service_name(model, name) {
        return Vec::new();
    }
    // Kubernetes pods are also matched by their alias, in which a long `NAMESPACE/POD` name is shortened.
    let alias =
        name.split_once('/').and_then(|(namespace, pod)| container::pod_alias(namespace, pod));
    let has_name = |attachment: &ContainerEndpoint<'_>| {
        let pod_name = container::name(attachment.endpoint, alias.as_slice());
        attachment.names().iter().any(|label| label == name || Some(label) == pod_name.as_ref())
    };
    all_attachments(model).filter(has_name).collect()
}

fn is_port_or_service_name(model: &Model, name: &str) -> bool {
    model.port(name).is_some() || model.services.contains_key(name)
}

fn local_attachments(model: &Model) -> impl Iterator<Item = ContainerEndpoint<'_>> {
    let specs = model.members().map(|endpoint| &endpoint.spec);
    specs.filter_map(|spec| ContainerEndpoint::new(&spec.name, &spec.network, &spec.aliases))
}

fn all_attachments(model: &Model) -> impl Iterator<Item = ContainerEndpoint<'_>> {
    let remotes = model.remotes.values().map(|remote| &remote.spec);
    let remotes = remotes.filter_map(|spec| {
        ContainerEndpoint::new(spec.name.as_ref()?, &spec.network, &spec.aliases)
    });
    local_attachments(model).chain(remotes)
}
