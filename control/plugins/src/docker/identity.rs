//! Decides which names and labels a container has. They come from its operator or orchestrator,
//! never from its image.
//!
//! Docker Engine merges an image's labels into the container's, and does not record their source. A
//! label that equals the image's therefore counts only if a network alias or an orchestrator
//! confirms it.

use std::collections::{BTreeMap, BTreeSet};

use config::ContainerNames;
use config::container::{MAX_LABELS, is_engine_name, label_alias};

use super::engine_objects::{ContainerDetails, ContainerEndpoint};
use super::options::ALIASES_OPTION;

pub(super) type Labels = BTreeMap<String, String>;

/// The names and labels of a container in one network.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Identity {
    /// The DNS names, starting with the container's name. Names that heddle does not allow are left
    /// out.
    pub(super) aliases: Vec<String>,
    pub(super) selectors: Vec<String>,
}

/// What tells a container's own labels from those of its image.
#[derive(Clone, Copy)]
pub(super) enum Evidence<'a> {
    ImageLabels(&'a Labels),
    /// The image is gone, so only the selectors that the endpoint already has are known to be the
    /// container's own.
    EarlierSelectors(&'a [String]),
}

/// A program that creates containers, and overrides some of the image's labels.
struct Orchestrator {
    /// If a container has one of these labels as its own, this program created it.
    markers: &'static [&'static str],
    /// The labels that it sets on each of its containers.
    labels: &'static [&'static str],
}

/// A container's labels, and the evidence of their source.
struct LabelSources<'a> {
    labels: &'a Labels,
    evidence: Evidence<'a>,
}

impl Identity {
    pub(super) fn new(
        container: &ContainerDetails,
        endpoint: &ContainerEndpoint,
        evidence: Evidence<'_>,
    ) -> Self {
        let sources = LabelSources { labels: container.config.labels(), evidence };
        let network_aliases = Vec::from_iter(endpoint.aliases.iter().flatten().map(String::as_str));
        let mut names = vec![container.name.trim_start_matches('/')];
        names.extend(&network_aliases);
        if sources.is_one_off(&network_aliases) {
            return Self { aliases: valid_names(names), selectors: Vec::new() };
        }
        let options = endpoint.driver_opts.as_ref();
        names.extend(split_names(options.and_then(|options| options.get(ALIASES_OPTION))));
        let given_aliases = &names[1..];
        let mut labels = sources.labels.clone();
        labels.retain(|key, value| {
            sources.is_own(key)
                || sources.is_set_by_orchestrator(key)
                || given_aliases.contains(&value.as_str())
        });
        if sources.labels.contains_key(ALIASES_LABEL) && !labels.contains_key(ALIASES_LABEL) {
            tracing::warn!(
                container = names[0],
                "ignoring the label {ALIASES_LABEL}, which may come from the image; use --network-alias"
            );
        }
        names.extend(split_names(labels.get(ALIASES_LABEL)));
        let selectors = labels.iter().take(MAX_LABELS).map(|(key, value)| label_alias(key, value));
        Self { aliases: valid_names(names), selectors: selectors.collect() }
    }
}

/// The names by which access rules select a container. `None` if it claims a project, and nothing
/// can confirm or refute that.
pub(super) fn names(
    container: &ContainerDetails,
    evidence: Evidence<'_>,
) -> Option<ContainerNames> {
    let sources = LabelSources { labels: container.config.labels(), evidence };
    let label = |key| sources.labels.get(key).filter(|value| is_engine_name(value));
    let is_confirmed = |key| sources.is_own(key) || sources.is_set_by_orchestrator(key);
    let lacks_image = matches!(evidence, Evidence::EarlierSelectors(_));
    let mut names = ContainerNames {
        name: container.name.trim_start_matches('/').to_owned(),
        ..ContainerNames::default()
    };
    // An image cannot choose its container's name, which the orchestrators derive from these
    // labels.
    let has_task_name = label(SWARM_TASK).is_some_and(|id| {
        id.len() == super::tasks::ID_LEN && names.name.ends_with(&format!(".{id}"))
    });
    if let Some(service) = label(SWARM_SERVICE).filter(|_| has_task_name) {
        let in_stack = label(STACK)
            .and_then(|stack| Some((stack, service.strip_prefix(stack)?.strip_prefix('_')?)));
        // A stack overrides its image's label, so an image can claim one only for a service outside
        // any stack.
        let in_stack = in_stack.filter(|(_, name)| !name.is_empty());
        names.project = in_stack.map(|(stack, _)| stack.clone());
        names.service = Some(in_stack.map_or(service.as_str(), |(_, name)| name).to_owned());
    } else if let Some((project, service)) = label(COMPOSE_PROJECT).zip(label(COMPOSE_SERVICE)) {
        let has_compose_name = names.name.starts_with(&format!("{project}-{service}-"));
        if is_confirmed(COMPOSE_PROJECT) && is_confirmed(COMPOSE_SERVICE)
            || lacks_image && has_compose_name
        {
            names.project = Some(project.clone());
            names.service = Some(service.clone());
        } else if lacks_image {
            return None;
        }
    }
    Some(names)
}

/// The selectors of a container's labels, other than the `confirmed` ones.
pub(super) fn unconfirmed_labels(
    container: &ContainerDetails,
    confirmed: &[String],
) -> Vec<String> {
    let selectors = container.config.labels().iter().map(|(key, value)| label_alias(key, value));
    selectors.filter(|selector| !confirmed.contains(selector)).take(MAX_LABELS).collect()
}

impl LabelSources<'_> {
    /// Whether the container has this label, and not from its image.
    fn is_own(&self, key: &str) -> bool {
        self.labels.get(key).is_some_and(|value| match self.evidence {
            Evidence::ImageLabels(image) => image.get(key) != Some(value),
            Evidence::EarlierSelectors(selectors) => selectors.contains(&label_alias(key, value)),
        })
    }

    fn is_set_by_orchestrator(&self, key: &str) -> bool {
        let mut setters = ORCHESTRATORS.iter().filter(|program| program.labels.contains(&key));
        setters.any(|program| program.markers.iter().any(|marker| self.is_own(marker)))
    }

    /// Whether this is a container of `compose run` without `--use-aliases`. It has the labels and
    /// driver options of its Compose service, but must not get that service's clients. If the image
    /// is gone, the label is believed, since it can only exclude.
    fn is_one_off(&self, network_aliases: &[&str]) -> bool {
        let label = |key| self.labels.get(key).map(String::as_str);
        label(COMPOSE_ONE_OFF) == Some("True")
            && label(COMPOSE_SERVICE).is_none_or(|service| !network_aliases.contains(&service))
            && (matches!(self.evidence, Evidence::EarlierSelectors(_))
                || self.is_own(COMPOSE_ONE_OFF)
                || self.is_set_by_orchestrator(COMPOSE_ONE_OFF))
    }
}

fn split_names(list: Option<&String>) -> impl Iterator<Item = &str> {
    list.into_iter().flat_map(|list| list.split(',')).map(str::trim)
}

fn valid_names(names: Vec<&str>) -> Vec<String> {
    let mut seen_names = BTreeSet::new();
    let names = names.into_iter().filter(|name| config::is_name(name) && seen_names.insert(*name));
    names.map(str::to_owned).collect()
}

/// Whether a container is a swarm's task. An image can set the label, but not the name.
pub(super) fn is_task(container: &ContainerDetails) -> bool {
    let id = container.config.labels().get(SWARM_TASK);
    id.is_some_and(|id| id.len() == super::tasks::ID_LEN && container.name.ends_with(id))
}

/// The container label that lists additional DNS aliases, separated by commas.
const ALIASES_LABEL: &str = "heddle.aliases";
const COMPOSE_PROJECT: &str = "com.docker.compose.project";
const SWARM_SERVICE: &str = "com.docker.swarm.service.name";
const SWARM_TASK: &str = "com.docker.swarm.task.id";
const STACK: &str = "com.docker.stack.namespace";

const COMPOSE_ONE_OFF: &str = "com.docker.compose.oneoff";
const COMPOSE_SERVICE: &str = "com.docker.compose.service";

/// Compose writes its project, service and version into the images that it builds, and
/// `docker commit` copies every label. A marker differs from the image's even then: it is the
/// image's own digest, a hash of the configuration, or a random ID.
const ORCHESTRATORS: [Orchestrator; 2] = [
    Orchestrator {
        markers: &[
            "com.docker.compose.config-hash",
            "com.docker.compose.image",
            "com.docker.compose.slug",
        ],
        labels: &[
            "com.docker.compose.config-hash",
            "com.docker.compose.container-number",
            COMPOSE_ONE_OFF,
            COMPOSE_PROJECT,
            "com.docker.compose.project.config_files",
            "com.docker.compose.project.working_dir",
            COMPOSE_SERVICE,
            "com.docker.compose.version",
        ],
    },
    Orchestrator {
        markers: &[SWARM_TASK],
        labels: &["com.docker.swarm.node.id", "com.docker.swarm.service.id", SWARM_SERVICE],
    },
];

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    const BUILT_BY_COMPOSE: &str = "+project=shop +service=api";

    /// Parses `KEY=VALUE` words. A leading `+` stands for the prefix of Compose's labels.
    fn labels(text: &str) -> Labels {
        let pairs = text.split_whitespace().map(|pair| pair.split_once('=').unwrap());
        pairs.map(|(key, value)| (key.replace('+', "com.docker.compose."), value.into())).collect()
    }

    /// The identity of the container `c`, whose endpoint has the driver option `aliases=opt`.
    fn identity(merged_labels: &str, aliases: &[&str], evidence: Evidence<'_>) -> Identity {
        let container = json!({
            "Name": "/c", "Image": "sha256:0", "Config": { "Labels": labels(merged_labels) },
            "NetworkSettings": { "Networks": {} },
        });
        let container = serde_json::from_value(container).unwrap();
        let endpoint = json!({ "Aliases": aliases, "DriverOpts": { "aliases": "opt" } });
        Identity::new(&container, &serde_json::from_value(endpoint).unwrap(), evidence)
    }

    fn run(image: &str, given_labels: &str, aliases: &[&str]) -> Identity {
        identity(&format!("{image} {given_labels}"), aliases, Evidence::ImageLabels(&labels(image)))
    }

    fn expected(aliases: &[&str], counted_labels: &str) -> Identity {
        let counted_labels = labels(counted_labels);
        let selectors = counted_labels.iter().map(|(key, value)| label_alias(key, value));
        let aliases = aliases.iter().map(ToString::to_string);
        Identity { aliases: aliases.collect(), selectors: selectors.collect() }
    }

    #[test]
    fn project_and_service_come_only_from_an_orchestrator() {
        let names_of = |name: &str, image: Option<&str>, given: &str| {
            let merged = labels(&format!("{} {given}", image.unwrap_or_default()));
            let container = json!({ "Name": name, "Image": "", "Config": { "Labels": merged }, "NetworkSettings": { "Networks": {} } });
            let image = image.map(labels);
            let evidence =
                image.as_ref().map_or(Evidence::EarlierSelectors(&[]), Evidence::ImageLabels);
            let names = names(&serde_json::from_value(container).unwrap(), evidence)?;
            Some(format!(
                "{}/{}",
                names.project.unwrap_or_default(),
                names.service.unwrap_or_default()
            ))
        };
        assert_eq!(names_of("/c", Some(BUILT_BY_COMPOSE), "").unwrap(), "/");
        assert_eq!(names_of("/c", Some(BUILT_BY_COMPOSE), "+config-hash=1").unwrap(), "shop/api");
        assert_eq!(names_of("/shop-api-1", None, BUILT_BY_COMPOSE).unwrap(), "shop/api");
        assert_eq!(names_of("/c", None, BUILT_BY_COMPOSE), None);
        let id = "t".repeat(25);
        let task = format!("{SWARM_TASK}={id} {SWARM_SERVICE}=blog_db {STACK}=blog");
        assert_eq!(
            names_of(&format!("/blog_db.1.{id}"), Some(BUILT_BY_COMPOSE), &task).unwrap(),
            "blog/db"
        );
        assert_eq!(names_of("/c", Some(&task), "").unwrap(), "/");
    }

    #[test]
    fn label_of_the_image_counts_only_if_an_alias_confirms_it() {
        let image = "heddle.aliases=db,updates.test app=web role=c +oneoff=True";
        assert_eq!(run(image, "", &[]), expected(&["c", "opt"], ""));
        assert_eq!(run(image, "", &["web"]), expected(&["c", "web", "opt"], "app=web"));
        let given = "heddle.aliases=blue,c app=shop tier=1";
        assert_eq!(run(image, given, &[]), expected(&["c", "opt", "blue"], given));
    }

    #[test]
    fn labels_that_compose_built_into_an_image_count_only_under_compose() {
        let image = format!("{BUILT_BY_COMPOSE} +other=x");
        assert_eq!(run(&image, "", &[]), expected(&["c", "opt"], ""));
        assert_eq!(run(&image, "", &["api"]), expected(&["c", "api", "opt"], "+service=api"));
        let given = format!("{BUILT_BY_COMPOSE} +config-hash=1 +oneoff=False");
        assert_eq!(run(&image, &given, &["api"]), expected(&["c", "api", "opt"], &given));
    }

    #[test]
    fn committed_copy_has_only_the_labels_that_its_orchestrator_sets() {
        let compose = format!("{BUILT_BY_COMPOSE} +config-hash=1");
        let swarm = "com.docker.swarm.service.name=api";
        let image = format!("{compose} +image=1 {swarm} com.docker.swarm.task.id=1 app=web");
        assert_eq!(run(&image, "", &[]), expected(&["c", "opt"], ""));
        for given in [format!("{compose} +image=2"), format!("{swarm} com.docker.swarm.task.id=2")]
        {
            assert_eq!(run(&image, &given, &[]), expected(&["c", "opt"], &given));
        }
    }

    #[test]
    fn one_off_container_joins_its_service_only_with_the_service_alias() {
        let given = format!("{BUILT_BY_COMPOSE} +oneoff=True +slug=2 heddle.aliases=blue app=web");
        for image in ["", BUILT_BY_COMPOSE, "+oneoff=True +slug=1"] {
            assert_eq!(run(image, &given, &[]), expected(&["c"], ""), "{image}");
            let member = expected(&["c", "api", "opt", "blue"], &given);
            assert_eq!(run(image, &given, &["api"]), member, "{image}");
        }
        assert_eq!(identity(&given, &[], Evidence::EarlierSelectors(&[])), expected(&["c"], ""));
    }

    #[test]
    fn container_whose_image_is_gone_keeps_its_labels_and_gains_none() {
        let earlier = run("role=db", "heddle.aliases=blue app=web", &[]);
        let merged = "role=db heddle.aliases=blue app=web";
        assert_eq!(identity(merged, &[], Evidence::EarlierSelectors(&earlier.selectors)), earlier);
        let without_evidence = identity(merged, &[], Evidence::EarlierSelectors(&[]));
        assert_eq!(without_evidence, expected(&["c", "opt"], ""));
    }
}
