//! A Compose file whose last YAML document has suggested rules.
//!
//! Compose merges the documents of a file in order. heddle owns the document that begins with
//! [`MARKER`], and writes it anew each time. The other documents are the user's, and are copied
//! without being parsed.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::Path;

use diagnostics::connections::{HEADING, NOTE_PREFIX, comment_of};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::compose::Project;

const MARKER: &str = "--- # heddle policy suggest";
const MARKER_ADVICE: &str = " rewrites the rest. Edit its rules, and put all else above.";
const BYTE_ORDER_MARK: char = '\u{feff}';

#[derive(Debug, Default)]
pub(super) struct OverrideFile {
    users_text: String,
    /// An empty line stands for each line before it, so that errors have the file's line numbers.
    suggestion: Option<String>,
}

/// The keys that heddle writes. Any other would be lost, so it is an error.
#[derive(Debug, Default, Deserialize, Serialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct SuggestedRules {
    services: BTreeMap<String, Service>,
    networks: BTreeMap<String, Network>,
}

#[derive(Debug, Default, Deserialize, Serialize)]
#[serde(default, deny_unknown_fields)]
struct Service {
    networks: BTreeMap<String, Attachment>,
}

#[derive(Debug, Default, Deserialize, Serialize)]
#[serde(default, deny_unknown_fields)]
struct Attachment {
    driver_opts: BTreeMap<AttachmentOption, Value>,
}

#[derive(Debug, Default, Deserialize, Serialize)]
#[serde(default, deny_unknown_fields)]
struct Network {
    #[serde(skip_serializing_if = "Option::is_none")]
    driver: Option<String>,
    driver_opts: BTreeMap<NetworkOption, Value>,
}

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord, Deserialize, Serialize)]
#[serde(rename_all = "snake_case")]
enum AttachmentOption {
    Acl,
    AclAudit,
    DnsFilter,
}

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord, Deserialize, Serialize)]
#[serde(rename_all = "snake_case")]
enum NetworkOption {
    Acl,
    DnsFilter,
}

/// What [`SuggestedRules::prune`] has removed.
#[derive(Debug, Default, PartialEq)]
pub(super) struct Pruned {
    pub(super) services: BTreeSet<String>,
    /// Each service with a network that it has left.
    pub(super) attachments: Vec<(String, String)>,
}

impl OverrideFile {
    /// A file that does not exist is empty.
    pub(super) fn read(path: &Path) -> io::Result<Self> {
        match fs::read_to_string(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Self::default()),
            text => Ok(Self::split(&text?)),
        }
    }

    pub(super) const fn has_suggestion(&self) -> bool {
        self.suggestion.is_some()
    }

    /// The text without the suggestion; `None` if it has nothing but comments.
    pub(super) fn users_part(&self) -> Option<&str> {
        let is_content = |line: &str| {
            let line = line.trim_start_matches(BYTE_ORDER_MARK).trim_start_matches("---").trim();
            !line.is_empty() && !line.starts_with('#')
        };
        self.users_text.lines().any(is_content).then_some(&self.users_text)
    }

    /// Fails if the user has put other keys into the suggestion.
    pub(super) fn suggested_rules(&self) -> Result<SuggestedRules, String> {
        let rules: Result<Option<_>, _> =
            serde_saphyr::from_str(self.suggestion.as_deref().unwrap_or_default());
        rules.map(Option::unwrap_or_default).map_err(|error| {
            format!(
                "{}. heddle rewrites the part of this file that has its rules, so put your own keys \
                 above that, before a line `{MARKER}`",
                error.without_snippet()
            )
        })
    }

    /// The file as Compose should read it if `rules` were its suggestion.
    pub(super) fn with_rules(&self, rules: &SuggestedRules) -> String {
        format!("{}\n---\n{}\n", self.users_part().unwrap_or_default(), serde_json::json!(rules))
    }

    /// The user's comments in the suggestion that `new` lacks, each with the rest of its line.
    pub(super) fn displaced_comments(&self, new: &str) -> Vec<String> {
        let kept = BTreeSet::from_iter(new.lines().filter_map(comment_of));
        let is_displaced = |comment: &str| {
            !kept.contains(comment)
                && !comment.starts_with(HEADING)
                && !comment.starts_with(NOTE_PREFIX)
        };
        let lines = self.suggestion.iter().flat_map(|text| text.lines()).map(str::trim);
        lines
            .filter(|line| !line.starts_with(MARKER) && comment_of(line).is_some_and(is_displaced))
            .map(|line| if line.starts_with('#') { line.to_owned() } else { format!("# {line}") })
            .collect()
    }

    /// Writes over the file and truncates it afterwards. Its owner and links stay, and so does the
    /// user's part if the disk is full.
    pub(super) fn write(&self, path: &Path, suggestion: &str) -> io::Result<()> {
        let text = self.text_with(suggestion);
        let mut file = File::options().write(true).create(true).truncate(false).open(path)?;
        file.write_all(text.as_bytes())?;
        file.set_len(text.len() as u64)
    }

    fn text_with(&self, suggestion: &str) -> String {
        let mut text = self.users_text.clone();
        if !text.is_empty() && !text.ends_with('\n') {
            text.push('\n');
        }
        text.extend(self.displaced_comments(suggestion).into_iter().map(|line| line + "\n"));
        format!("{text}{MARKER}{MARKER_ADVICE}\n{suggestion}")
    }

    /// YAML allows `---` at the start of a line only between documents. A suggestion that a shell
    /// has redirected into the file has only its heading.
    fn split(text: &str) -> Self {
        let lines = Vec::from_iter(text.split_inclusive('\n'));
        let mut documents = Vec::from_iter(lines.chunk_by(|_, next| !next.starts_with("---")));
        let index = documents.iter().rposition(|lines| {
            let first = lines[0].trim_start_matches(BYTE_ORDER_MARK);
            first.starts_with(MARKER) || first.starts_with(HEADING)
        });
        let suggestion = index.map(|index| {
            let padding = "\n".repeat(documents[..index].iter().map(|lines| lines.len()).sum());
            padding + documents.remove(index).concat().trim_start_matches(BYTE_ORDER_MARK)
        });
        Self { users_text: documents.concat().concat(), suggestion }
    }
}

impl SuggestedRules {
    /// Removes the rules for what the project no longer has without them. Compose would refuse
    /// such a service, and would connect a service to such a network again.
    pub(super) fn prune(&mut self, project: &Project) -> Pruned {
        let mut pruned = Pruned::default();
        self.services.retain(|name, service| {
            let Some(declared) = project.services.get(name) else {
                pruned.services.insert(name.clone());
                return false;
            };
            let left =
                service.networks.extract_if(.., |key, _| !declared.networks.contains_key(key));
            pruned.attachments.extend(left.map(|(network, _)| (name.clone(), network)));
            !service.networks.is_empty()
        });
        self.networks.retain(|key, _| project.networks.contains_key(key));
        pruned
    }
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

    fn rules(acl: &str) -> String {
        format!("{HEADING}x\n{NOTE_PREFIX}{acl}\nservices:\n{}", service("api", "a", acl))
    }

    #[test]
    fn the_users_part_stays_byte_for_byte() {
        for users_text in [
            "",
            "# only a comment\n",
            "\u{feff}# ours\r\nservices:\r\n\tapi: {cpu_shares: 67}  \r\n\r\n",
            "---\nx-a: &a |\n  --- # heddle policy suggest\n...\n--- # second\nx-b: *a\n",
        ] {
            let first = OverrideFile::split(users_text).text_with(&rules("allow any"));
            let second = OverrideFile::split(&first).text_with(&rules("deny any"));
            assert_eq!(
                second,
                format!("{users_text}{MARKER}{MARKER_ADVICE}\n{}", rules("deny any"))
            );
        }
    }

    #[test]
    fn a_later_document_of_the_user_and_comments_among_the_rules_move_up() {
        let edited = rules("deny any").replace("  api:\n", "  # ours\n  api: # too\n");
        let file = OverrideFile::split(&format!("{MARKER}\n{edited}---\nx: 1"));
        let text = file.text_with(&rules("deny any"));
        assert!(text.starts_with(&format!("---\nx: 1\n# ours\n# api: # too\n{MARKER}")), "{text}");
        assert_eq!(OverrideFile::split(&text).text_with(&rules("deny any")), text);
    }

    #[test]
    fn a_key_that_would_be_lost_is_refused_with_its_line() {
        for (old, new, key) in [
            ("    networks:", "    cpu_shares: 67\n    networks:", "cpu_shares"),
            ("acl: deny any", "ifname: eth7", "ifname"),
        ] {
            let text = format!("x: 1\n{MARKER}\n{}", rules("deny any").replace(old, new));
            let line = text.lines().position(|line| line.contains(key)).unwrap() + 1;
            let error = OverrideFile::split(&text).suggested_rules().unwrap_err();
            assert!(error.contains(key) && error.contains(&format!("line {line}")), "{error}");
        }
    }

    #[test]
    fn pruning_removes_only_what_the_project_has_lost() {
        let project = json!({
            "name": "shop",
            "services": { "api": { "networks": { "a": null } }, "db": { "networks": { "a": null } } },
            "networks": { "a": { "name": "shop_a" } },
        });
        let [api, db] = [("api", "a"), ("db", "b")].map(|(it, net)| service(it, net, "deny any"));
        let admin = "  admin: { networks: { a: { driver_opts: { dns_filter: true } } } }\n";
        let [a, b] = ["a", "b"].map(|name| format!("  {name}:\n    driver: heddle\n"));
        let text = format!("{HEADING}x\nservices:\n{admin}{api}{db}networks:\n{a}{b}");
        let file = OverrideFile::split(&text);
        assert_eq!(file.users_part(), None);
        let mut rules = file.suggested_rules().unwrap();
        let pruned = rules.prune(&from_value(project).unwrap());
        let expected = json!({
            "services": { "api": { "networks": { "a": { "driver_opts": { "acl": "deny any" } } } } },
            "networks": { "a": { "driver": "heddle", "driver_opts": {} } },
        });
        assert_eq!(json!(rules), expected);
        let attachments = vec![("db".to_owned(), "b".to_owned())];
        assert_eq!(pruned, Pruned { services: ["admin".to_owned()].into(), attachments });
    }
}
