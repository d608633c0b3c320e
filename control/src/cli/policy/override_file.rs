//! Puts suggested rules into a Compose file that may have other content.
//!
//! Compose merges the YAML documents of a file in order, so the rules are its last document. A later
//! suggestion edits that document, and keeps what its user has added.

use std::collections::BTreeSet;
use std::fmt;

use diagnostics::connections::{HEADING, NOTE_PREFIX};

use super::acl_text;
use super::compose::Project;
use super::outline::{Entry, Mapping, Value, is_content};

const MARKER: &str = "--- # heddle policy suggest";
const OVERRIDDEN_MARKER: &str = "--- # The suggested rules below override each `acl` here.";
/// The keys that make an entry of `services` a service by itself.
const DEFINING_KEYS: [&str; 4] = ["image", "build", "extends", "provider"];

#[derive(Debug, Default)]
pub(super) struct OverrideFile {
    documents: Vec<Document>,
}

#[derive(Debug, Clone)]
enum Document {
    /// The user's own, or a suggestion that is no longer a block mapping.
    Text(String),
    Suggestion(Mapping),
}

/// What [`OverrideFile::prune`] has removed.
#[derive(Debug, Default, PartialEq)]
pub(super) struct Pruned {
    pub(super) services: BTreeSet<String>,
    /// Each service with a network that it has left.
    pub(super) attachments: Vec<(String, String)>,
}

impl OverrideFile {
    pub(super) fn parse(text: &str) -> Self {
        let lines = Vec::from_iter(text.split_inclusive('\n'));
        let documents = lines.chunk_by(|_, next| !next.starts_with("---"));
        Self { documents: documents.map(Document::parse).collect() }
    }

    pub(super) fn has_suggestion(&self) -> bool {
        self.documents.iter().any(|document| matches!(document, Document::Suggestion(_)))
    }

    /// The text without the suggestions; `None` if nothing but comments remains.
    pub(super) fn users_part(&self) -> Option<String> {
        let texts = self.documents.iter().filter_map(|document| match document {
            Document::Text(text) => Some(text.as_str()),
            Document::Suggestion(_) => None,
        });
        let has_keys =
            |text: &&str| text.lines().any(|it| is_content(it.trim_start_matches("---")));
        Some(String::from_iter(texts.filter(has_keys))).filter(|text| !text.is_empty())
    }

    /// Removes the suggestions for what the project no longer has without them. Compose would
    /// refuse such a service, and would connect a service to such a network again.
    pub(super) fn prune(&mut self, project: &Project) -> Pruned {
        let mut pruned = Pruned::default();
        for suggestion in self.suggestions() {
            let is_own = |network: &&Entry| !network.has_only(&["driver", "driver_opts"]);
            let networks = suggestion.mapping("networks").into_iter().flat_map(|it| &it.entries);
            let mut kept =
                BTreeSet::from_iter(networks.filter(is_own).map(|it| it.key().to_owned()));
            if let Some(services) = suggestion.mapping("services") {
                services.retain(|service| prune_service(service, project, &mut kept, &mut pruned));
            }
            if let Some(networks) = suggestion.mapping("networks") {
                networks.retain(|it| {
                    project.networks.contains_key(it.key()) || kept.contains(it.key())
                });
            }
        }
        pruned
    }

    /// Puts suggested rules into the last suggestion. Returns false if an edit of that has a form
    /// that cannot be changed, so that the rules had to be appended.
    pub(super) fn update(&mut self, rules: &str) -> bool {
        self.suggestions().for_each(end_audit);
        let Some(new) = Mapping::parse(&Vec::from_iter(rules.lines())) else { return false };
        let is_suggestion = |document: &Document| matches!(document, Document::Suggestion(_));
        let last = self.documents.iter().rposition(is_suggestion);
        let merged = last.and_then(|index| {
            let Document::Suggestion(mut old) = self.documents[index].clone() else { return None };
            merge(&mut old, new.clone())?;
            self.documents.remove(index);
            Some(old)
        });
        let is_merged = merged.is_some() || last.is_none();
        self.documents.push(Document::Suggestion(merged.unwrap_or(new)));
        is_merged
    }

    fn suggestions(&mut self) -> impl Iterator<Item = &mut Mapping> {
        self.documents.iter_mut().filter_map(|document| match document {
            Document::Suggestion(mapping) => Some(mapping),
            Document::Text(_) => None,
        })
    }
}

impl fmt::Display for OverrideFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (index, document) in self.documents.iter().enumerate() {
            let marker = if index + 1 == self.documents.len() { MARKER } else { OVERRIDDEN_MARKER };
            match document {
                Document::Text(text) if text.ends_with('\n') => f.write_str(text)?,
                Document::Text(text) => writeln!(f, "{text}")?,
                Document::Suggestion(mapping) => write!(f, "{marker}\n{mapping}")?,
            }
        }
        Ok(())
    }
}

impl Document {
    /// A suggestion that a shell has redirected into the file has only its heading.
    fn parse(lines: &[&str]) -> Self {
        let is_marker =
            |line: &&str| line.starts_with(MARKER) || line.starts_with(OVERRIDDEN_MARKER);
        let is_suggestion =
            lines.first().is_some_and(|it| is_marker(it) || it.starts_with(HEADING));
        let is_generated = |line: &&str| {
            let text = line.trim();
            is_marker(line)
                || text == "---"
                || text.starts_with(HEADING)
                || text.starts_with(NOTE_PREFIX)
        };
        let own_lines = lines.iter().map(|line| line.trim_end()).filter(|it| !is_generated(it));
        let mapping = is_suggestion.then(|| Mapping::parse(&Vec::from_iter(own_lines))).flatten();
        mapping.map_or_else(|| Self::Text(lines.concat()), Self::Suggestion)
    }
}

/// Returns whether the service stays. `kept_networks` are those that stay in any case, and gets the
/// service's.
fn prune_service(
    service: &mut Entry,
    project: &Project,
    kept_networks: &mut BTreeSet<String>,
    pruned: &mut Pruned,
) -> bool {
    let name = service.key().to_owned();
    let declared = project.services.get(&name);
    if declared.is_none() && !DEFINING_KEYS.iter().any(|key| service.has_key(key)) {
        pruned.services.insert(name);
        return false;
    }
    let Some(keys) = service.mapping() else { return true };
    let Some(attachments) = keys.mapping("networks") else { return true };
    let own_networks = kept_networks.clone();
    attachments.retain(|attachment| {
        let network = attachment.key().to_owned();
        let has_left = declared.is_some_and(|declared| !declared.networks.contains_key(&network))
            && attachment.has_only(&["driver_opts"])
            && (project.networks.contains_key(&network) || !own_networks.contains(&network));
        if has_left {
            pruned.attachments.push((name.clone(), network));
        } else if declared.is_none_or(|declared| !declared.networks.contains_key(&network)) {
            kept_networks.insert(network);
        }
        !has_left
    });
    keys.retain(|entry| entry.key() != "networks" || !entry.has_only(&[]));
    !keys.entries.is_empty()
}

fn end_audit(suggestion: &mut Mapping) {
    let services = suggestion.mapping("services").into_iter().flat_map(|it| &mut it.entries);
    let networks = services.filter_map(|service| service.mapping()?.mapping("networks"));
    for attachment in networks.flat_map(|networks| &mut networks.entries) {
        if let Some(options) = attachment.mapping().and_then(|keys| keys.mapping("driver_opts")) {
            options.retain(|option| option.key() != "acl_audit");
        }
    }
}

/// Gives `old` the keys and values of `new`. `None` if one of them is within a flow collection.
fn merge(old: &mut Mapping, new: Mapping) -> Option<()> {
    for entry in new.entries {
        let is_acl = entry.key() == "acl";
        let Some(existing) = old.entry(entry.key()) else {
            old.entries.push(entry);
            continue;
        };
        existing.comments.splice(..0, entry.comments);
        match (&mut existing.value, entry.value) {
            (Value::Mapping(old), Value::Mapping(new)) => merge(old, new)?,
            (Value::Text(first, lines), new) if first.is_empty() && lines.is_empty() => {
                existing.value = new;
            }
            (Value::Text(first, lines), Value::Text(new_first, new_lines)) if is_acl => {
                let new = acl_text::lines_of(&new_first, &new_lines);
                let merged = acl_text::merge(&acl_text::lines_of(first, lines), &new);
                existing.value = if merged == new {
                    Value::Text(new_first, new_lines)
                } else {
                    let indent = |line: &String| format!("  {line}").trim_end().to_owned();
                    Value::Text("|".to_owned(), merged.iter().map(indent).collect())
                };
            }
            (Value::Text(..), new @ Value::Text(..)) => existing.value = new,
            _ => return None,
        }
    }
    Some(())
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    /// The lines of a service with these rules in one network.
    fn service(name: &str, network: &str, acl: &str) -> String {
        format!(
            "  {name}:\n    networks:\n      {network}:\n        driver_opts:\n          acl: {acl}\n"
        )
    }

    fn updated(text: &str, rules: &str) -> (String, bool) {
        let mut file = OverrideFile::parse(text);
        let is_merged = file.update(rules);
        (file.to_string(), is_merged)
    }

    #[test]
    fn a_second_suggestion_keeps_the_users_text_and_replaces_its_own_comments() {
        let block = |rules: &[&str]| format!("|\n            {}", rules.join("\n            "));
        let rules = |note, acl: &str| {
            format!("{NOTE_PREFIX}{note}\nservices:\n{}", service("api", "a", acl))
        };
        let (first, _) = updated("x: 1\r\n", &rules("old", &block(&["allow tcp to db port 1"])));
        let edited = first
            .replace("to db port 1", "to db:1 # orders")
            .replace("  api:\n", "  # ours\n  api: # too\n    cpu_shares: 67\n")
            + "          acl_audit: \"true\"\n";
        let second = rules("new", &block(&["allow tcp to db port 1", "allow udp to db"]));
        let expected = edited
            .replace("old", "new")
            .replace("          acl_audit: \"true\"\n", "            allow udp to db\n");
        assert_eq!(updated(&edited, &second), (expected.clone(), true));
        assert_eq!(updated(&expected, &second).0, expected);
    }

    #[test]
    fn a_suggestion_in_flow_style_is_kept_and_overridden() {
        let old = "services:\n  api: { networks: { a: { aliases: [b] } } }\n";
        let rules = format!("services:\n{}", service("api", "a", "deny any"));
        let expected = format!("{OVERRIDDEN_MARKER}\n{old}{MARKER}\n{rules}");
        assert_eq!(updated(&format!("{MARKER}, checksum 0\n{old}"), &rules), (expected, false));
    }

    #[test]
    fn pruning_removes_only_what_the_project_has_lost() {
        let project = json!({
            "name": "shop",
            "services": { "api": { "networks": { "a": null } }, "db": { "networks": { "a": null } } },
            "networks": { "a": { "name": "shop_a" } },
        });
        let [api, db, admin] = [("api", "a"), ("db", "b"), ("admin", "a")]
            .map(|(name, network)| service(name, network, "deny any"));
        let own = "  debug:\n    image: busybox\n";
        let [a, b] = ["a", "b"].map(|name| format!("  {name}:\n    driver: heddle\n"));
        let text = format!("{HEADING}x\nservices:\n{admin}{api}{db}{own}networks:\n{a}{b}");
        let mut file = OverrideFile::parse(&text);
        assert_eq!(file.users_part(), None);
        let pruned = file.prune(&from_value(project).unwrap());
        assert_eq!(file.to_string(), format!("{MARKER}\nservices:\n{api}{own}networks:\n{a}"));
        let attachments = vec![("db".to_owned(), "b".to_owned())];
        assert_eq!(pruned, Pruned { services: ["admin".to_owned()].into(), attachments });
    }
}
