//! `heddle export`: the running configuration as one file, with a table for each object that a
//! command has created. A file with such a table adopts its object.

pub(crate) mod table;

use std::collections::{BTreeMap, BTreeSet};

use config::container::{CNI_PREFIX, PODMAN_PREFIX, has_generated_name};
use config::{Configuration, ServiceConfig};
use derive_more::Display;
use model::{Origin, Skipped, Stored};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::{Daemon, Kind, kind};

/// The first line of the comments that end an export. The next export replaces them.
const NOTES_HEADING: &str = "# Not in this file, says `heddle export`:\n";
/// The plugins' tables of records, in which the key `network` marks a network as theirs.
const OWNER_TABLES: [(&str, Restorer); 2] =
    [("heddle.cni", Restorer::Cni), ("heddle.podman", Restorer::Podman)];
/// The order in which a file's objects are read.
const KINDS: [Kind; 5] = [Kind::Peer, Kind::Network, Kind::Service, Kind::Endpoint, Kind::Remote];

/// The body of `/v1/export`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Export {
    /// A configuration file: the running one, the objects that commands have created, and comments
    /// on what a file cannot restore.
    pub toml: String,
    /// The number of objects that only those comments have.
    pub omitted: usize,
    /// The services whose health checks send a payload or a query string, which may be a secret.
    pub secrets: Vec<String>,
    /// Why the file would be refused, or what loading it here would interrupt.
    pub problems: Vec<String>,
}

/// What restores an object that a file cannot have.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Display)]
enum Restorer {
    #[display("The cluster has these. `heddle cluster backup` saves them, on a manager")]
    Cluster,
    #[display("Docker restores these, from its own networks, containers and services")]
    Docker,
    #[display("Podman restores these, when it starts its containers")]
    Podman,
    #[display("The CNI runtime restores these, when it starts its containers")]
    Cni,
}

/// The parts of an export.
#[derive(Default)]
struct Parts {
    tables: Vec<String>,
    /// The networks and peers that have a table.
    defined: BTreeSet<(Kind, String)>,
    /// The names of the objects, by what restores them.
    foreign: BTreeMap<Restorer, BTreeMap<Kind, BTreeSet<String>>>,
    /// The tables that would be errors, each with the reason.
    unusable: Vec<(String, String)>,
}

impl Daemon {
    /// Exports the running configuration. Nothing changes.
    pub fn export(&self) -> Export {
        let parts = self.export_parts();
        let mut toml = without_notes(self.local.config().text()).trim_end().to_owned() + "\n";
        toml.extend(parts.tables.iter().flat_map(|table| ["\n", table]));
        toml +=
            &parts.notes(self.local.model().peers.values().any(|it| it.spec.fingerprint.is_some()));
        let foreign = parts.foreign.values().flat_map(BTreeMap::values).map(BTreeSet::len);
        let services =
            self.local.model().services.values().filter(|service| {
                service.origin != Origin::Cluster && may_have_secret(&service.spec)
            });
        Export {
            omitted: foreign.sum::<usize>() + parts.unusable.len(),
            secrets: services.map(|service| service.spec.name.clone()).collect(),
            problems: self.problems_of_export(&toml),
            toml,
        }
    }

    /// Deletes the stored objects that the file defines exactly as an export does, so that they end
    /// with their tables. Nothing happens while a reload can still be rolled back.
    pub(crate) fn adopt_objects(&mut self) {
        let has_overridden = self.local.skipped_objects().iter().any(Skipped::is_overridden);
        if !has_overridden || self.rollback.seconds_left().is_some() {
            return;
        }
        let adopted = table::adopted(self.local.config(), self.local.model(), self.local.objects());
        match self.local.forget_overridden(&adopted) {
            Ok(()) if adopted.is_empty() => {}
            Ok(()) => {
                tracing::info!(count = adopted.len(), "the file has adopted run-time objects")
            }
            Err(error) => {
                tracing::warn!(%error, "cannot delete the objects that the file has adopted")
            }
        }
    }

    fn export_parts(&self) -> Parts {
        let file = self.local.config();
        let mut parts = Parts::default();
        parts.defined.extend(file.networks.iter().map(|it| (Kind::Network, it.name.clone())));
        parts.defined.extend(file.peers.iter().map(|it| (Kind::Peer, it.name.clone())));
        for kind in KINDS {
            let objects = self.local.objects().from(&(kind, String::new()));
            for ((_, key), object) in objects.take_while(|((other, _), _)| *other == kind) {
                if !kind::is_cluster_key(key) {
                    self.add_to_export(&mut parts, kind, object);
                }
            }
        }
        for (kind, name, is_of_swarm) in self.cluster.shared().definitions() {
            let restorer = if is_of_swarm { Restorer::Docker } else { Restorer::Cluster };
            if !parts.defined.contains(&(kind, name.to_owned())) {
                parts.add_foreign(restorer, kind, self.user_name(name));
            }
        }
        parts
    }

    fn add_to_export(&self, parts: &mut Parts, kind: Kind, object: &Stored) {
        let (model, name) = (self.local.model(), object.name());
        // The cluster's networks are listed with those that this host has not joined.
        if kind == Kind::Network && self.cluster.shared().owns_network(model, name) {
            return;
        }
        if let Some(restorer) = self.restorer(kind, object) {
            return parts.add_foreign(restorer, kind, self.user_name(name));
        }
        let text = table::schema(kind).to_toml(table::with_allocations(model, object));
        let reason = match kind::origin_of(model, object) {
            Some(Origin::File) => return,
            None => "is skipped: see `heddle status`".to_owned(),
            Some(_) if let Some(key) = table::api_key(object) => {
                format!("also has `{key}`, which only the API takes")
            }
            Some(_) => match parts.missing_reference(object) {
                Some((kind, name)) => {
                    format!("needs the {kind} {}: create it again after that", self.user_name(name))
                }
                None => {
                    parts.defined.insert((kind, name.to_owned()));
                    return parts.tables.push(text);
                }
            },
        };
        parts.unusable.push((format!("The {kind} {name} {reason}."), text));
    }

    fn restorer(&self, kind: Kind, object: &Stored) -> Option<Restorer> {
        let name = object.name();
        let mut records = self.local.plugin_data().in_network(name);
        let owner = records.find_map(|(id, _)| {
            OWNER_TABLES.iter().find(|(table, _)| id.table == *table && id.key == "network")
        });
        let is_generated = has_generated_name(name);
        match kind {
            Kind::Peer => self.cluster.owns_peer(name).then_some(Restorer::Cluster),
            Kind::Network if let Some((_, restorer)) = owner => Some(*restorer),
            _ if is_generated && name.starts_with(CNI_PREFIX) => Some(Restorer::Cni),
            _ if is_generated && name.starts_with(PODMAN_PREFIX) => Some(Restorer::Podman),
            _ => (is_generated || object.body()["swarm"].is_string()).then_some(Restorer::Docker),
        }
    }

    /// The engine's name for a network or a container, if that is known.
    fn user_name(&self, name: &str) -> String {
        let endpoint = self.local.model().endpoints.get(name);
        let container = endpoint.and_then(|it| config::container::name(name, &it.spec.aliases));
        let name = container.as_ref().or(self.network_names.get(name)).map_or(name, String::as_str);
        name.escape_debug().to_string()
    }

    fn problems_of_export(&self, text: &str) -> Vec<String> {
        let file = Configuration::load_text(text, "the export").and_then(|it| it.refusing_flaws());
        let changes = match file.map_err(Into::into).and_then(|file| self.plan_reload(file)) {
            Ok(planned) => self.report(&planned).changes,
            Err(error) => return vec![error.to_string()],
        };
        let problems = changes.iter().flat_map(|change| {
            let costs = change.costs.iter();
            costs.map(|cost| format!("{} {}: {}", change.kind, change.name, cost.detail))
        });
        problems.collect()
    }
}

impl Parts {
    fn add_foreign(&mut self, restorer: Restorer, kind: Kind, name: String) {
        self.foreign.entry(restorer).or_default().entry(kind).or_default().insert(name);
    }

    /// The first network or peer that an object needs, and that has no table.
    fn missing_reference<'o>(&self, object: &'o Stored) -> Option<(Kind, &'o str)> {
        kind::REFERENCES.into_iter().find_map(|(kind, key)| {
            let name = object.body()[key].as_str()?;
            (!self.defined.contains(&(kind, name.to_owned()))).then_some((kind, name))
        })
    }

    fn notes(&self, has_identity: bool) -> String {
        let mut lines = Vec::new();
        if has_identity {
            lines.push(String::new());
            lines.push(
                "This host's identity is in its state directory. Without that, a new machine"
                    .into(),
            );
            lines.push("has another fingerprint, which its peers need.".into());
        }
        for (restorer, objects) in &self.foreign {
            lines.extend([String::new(), format!("{restorer}:")]);
            lines.extend(objects.iter().flat_map(|(kind, names)| {
                names.iter().map(move |name| format!("  {kind} {name}"))
            }));
        }
        for (reason, table) in &self.unusable {
            lines.extend([String::new(), reason.clone()]);
            lines.extend(table.lines().map(|line| format!("  {line}")));
        }
        let comments = lines.iter().map(|line| format!("# {line}").trim_end().to_owned() + "\n");
        match String::from_iter(comments) {
            comments if comments.is_empty() => comments,
            comments => format!("\n{NOTES_HEADING}{comments}"),
        }
    }
}

/// A file's text without the comments of an earlier export.
fn without_notes(text: &str) -> String {
    let Some((before, after)) = text.split_once(&format!("\n{NOTES_HEADING}")) else {
        return text.to_owned();
    };
    let rest = after.split_inclusive('\n').skip_while(|line| line.starts_with('#'));
    std::iter::once(before).chain(rest).collect()
}

fn may_have_secret(service: &ServiceConfig) -> bool {
    service.health.as_ref().is_some_and(|health| {
        health.request.is_some() || health.path.as_ref().is_some_and(|path| path.contains('?'))
    })
}
