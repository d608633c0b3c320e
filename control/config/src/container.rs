//! Container names, stored as endpoint aliases, and the encoding of container labels as selectors.
//! The container plugins name an endpoint after an ID and put the container's name in its first
//! alias, so that the name is stored and replicated with the endpoint.

use base::hash::fnv1a;

use crate::document::values::{MAX_NAME_LEN, is_name};

/// The prefix of the names of Podman's endpoints.
pub const PODMAN_PREFIX: &str = "podman-";
/// The prefix of the names of the CNI plugin's endpoints.
pub const CNI_PREFIX: &str = "cni-";
/// The prefix of the names of the endpoints that hold an address for Docker until it creates its
/// own.
pub const RESERVATION_PREFIX: &str = "docker-holds-";
/// The maximum number of a container's labels that become selectors, and of its unconfirmed ones.
/// The first in key order are used.
pub const MAX_LABELS: usize = 256;
const PLUGIN_PREFIXES: [&str; 3] = [CNI_PREFIX, "docker-", PODMAN_PREFIX];
/// The minimum number of hexadecimal digits at the end of an endpoint name that a plugin generated.
const MIN_HEX_ID_LEN: usize = 12;
/// The suffix of a Kubernetes pod's DNS alias. Without it, `NAME.NAMESPACE` could shadow a public
/// domain.
const POD_SUFFIX: &str = ".pod";
/// How many characters at the end of a pod's name survive truncation, because they distinguish
/// replicas.
const POD_NAME_KEPT_SUFFIX_LEN: usize = 8;
/// The suffix of a selector, which encodes a container label. It cannot collide with a host name,
/// since those have no underscore.
const LABEL_SUFFIX: &str = "._label";

/// Encodes a container label as the selector `VALUE.KEY._label`, by which services select
/// containers. A hash replaces the label if that form is ambiguous or not a valid name. The
/// encoding must be the same in every version.
pub fn label_alias(key: &str, value: &str) -> String {
    let alias = format!("{value}.{key}{LABEL_SUFFIX}");
    if is_name(&alias) && !value.contains('.') {
        return alias;
    }
    format!("{:016x}{LABEL_SUFFIX}", fnv1a(format!("{key}={value}").bytes()))
}

/// Whether a name is a selector. In files, in the cluster's records and in API requests,
/// selectors can be among the aliases. They are never served in DNS or shown to read-only
/// clients, and are replicated only while a service selects them.
pub fn is_label(alias: &str) -> bool {
    alias.ends_with(LABEL_SUFFIX)
}

/// The DNS alias of a pod: `NAME.NAMESPACE.pod`. If it is too long, the middle of the name and the
/// end of a long namespace are cut.
pub fn pod_alias(namespace: &str, name: &str) -> Option<String> {
    let mut alias = format!("{name}.{namespace}{POD_SUFFIX}");
    if alias.len() > MAX_NAME_LEN {
        let namespace = namespace.get(..MAX_NAME_LEN / 2).unwrap_or(namespace);
        let (head, tail) =
            name.split_at_checked(name.len().saturating_sub(POD_NAME_KEPT_SUFFIX_LEN))?;
        let alias_suffix = format!("{tail}.{namespace}{POD_SUFFIX}");
        let head = head.get(..MAX_NAME_LEN.checked_sub(alias_suffix.len())?).unwrap_or(head);
        alias = format!("{head}{alias_suffix}");
    }
    Some(alias).filter(|alias| is_name(alias))
}

/// Whether the CNI or the Podman plugin has created an endpoint. Such an endpoint ends with its
/// network namespace.
pub fn is_attachment(endpoint: &str) -> bool {
    is_generated(endpoint, &[CNI_PREFIX, PODMAN_PREFIX])
}

/// Whether Docker's driver has created an endpoint or a network. The engine describes a container
/// only after it has started.
pub fn is_of_docker(endpoint: &str) -> bool {
    is_generated(endpoint, &["docker-"])
}

/// Whether `text` can be the name of a container, a project or a service.
pub fn is_engine_name(text: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"_.-".contains(&byte);
    (1..=255).contains(&text.len()) && text.bytes().all(is_allowed)
}

/// Whether a plugin has named an endpoint, or the service of one of its published ports.
pub fn has_generated_name(object: &str) -> bool {
    let stem = object.rsplit_once('-').map_or(object, |(stem, _)| stem);
    is_generated(object, &PLUGIN_PREFIXES) || is_generated(stem, &PLUGIN_PREFIXES)
}

fn is_generated(endpoint: &str, prefixes: &[&str]) -> bool {
    let id = endpoint.rsplit('-').next().unwrap_or_default();
    prefixes.iter().any(|prefix| endpoint.starts_with(prefix))
        && id.len() >= MIN_HEX_ID_LEN
        && id.bytes().all(|byte| byte.is_ascii_hexdigit())
}

/// A runtime's name as that of a heddle object: one that is too long is cut, and ends in its hash.
pub fn shortened(name: &str) -> String {
    if name.len() <= MAX_NAME_LEN {
        return name.to_owned();
    }
    let hash = format!("-{:016x}", fnv1a(name.bytes()));
    name.chars().take(MAX_NAME_LEN - hash.len()).chain(hash.chars()).collect()
}

/// The container name that a plugin has stored in an endpoint's aliases, or `NAMESPACE/NAME` for a
/// pod. `None` for other endpoints.
pub fn name(endpoint: &str, aliases: &[String]) -> Option<String> {
    let alias = aliases
        .first()
        .filter(|alias| is_generated(endpoint, &PLUGIN_PREFIXES) && !is_label(alias))?;
    let pod = alias.strip_suffix(POD_SUFFIX).and_then(|pod| pod.rsplit_once('.'));
    Some(pod.map_or_else(|| alias.clone(), |(name, namespace)| format!("{namespace}/{name}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn different_labels_have_different_valid_aliases() {
        assert_eq!(label_alias("a.b", "c"), "c.a.b._label");
        assert_eq!(label_alias("b", "c.a"), "79a58310db3b1084._label");
        let long_value = "v".repeat(67);
        for (key, value) in
            [("app", ""), ("", "web"), ("kubernetes.io/os", "linux"), ("app", &long_value)]
        {
            let alias = label_alias(key, value);
            assert!(is_name(&alias) && is_label(&alias), "{alias}");
            assert_ne!(alias, label_alias(key, &format!("{value}x")));
        }
    }

    #[test]
    fn truncated_pod_alias_keeps_the_namespace_and_both_ends_of_the_pod_name() {
        let pod_name =
            |namespace, pod| name("cni-a-0123456789abcdef", &[pod_alias(namespace, pod)?]);
        assert_eq!(pod_name("shop", "web.v2-0").unwrap(), "shop/web.v2-0");
        let long_name = "kube-prometheus-stack-kube-state-metrics-7b6f9c8d4f-x2x9z";
        let expected = "monitoring/kube-prometheus-stack-kube-state-metrics4f-x2x9z";
        assert_eq!(pod_name("monitoring", long_name).unwrap(), expected);
        let namespace = "n".repeat(63);
        assert_eq!(pod_name(&namespace, "db").unwrap(), format!("{}/db", &namespace[..31]));
        assert_eq!(pod_name("shop", &"é".repeat(67)), None);
        assert_eq!(name("docker-registry", &["registry".to_owned()]), None);
    }
}
