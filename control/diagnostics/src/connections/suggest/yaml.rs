//! Writes suggested rules as a Compose file.

use std::collections::BTreeMap;
use std::fmt::{self, Formatter, Write};

use config::container::is_engine_name;
use config::policy::AccessRule;

use super::needs::Needs;
use super::{Deployment, Services, acl_text};

/// The start of the file's first line.
pub const HEADING: &str = "# Access rules for what heddle has seen project ";
/// The start of the file's other comments, which tells them from those of its user.
pub const NOTE_PREFIX: &str = "# heddle: ";

pub(super) struct File<'a> {
    pub(super) project: &'a str,
    pub(super) services: &'a Services<'a>,
    pub(super) deployment: &'a Deployment,
    pub(super) unseen_services: &'a [String],
    pub(super) openings: &'a BTreeMap<String, Vec<String>>,
    pub(super) is_audit: bool,
}

impl fmt::Display for File<'_> {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        writeln!(f, "{HEADING}{} do.", quoted(self.project))?;
        if self.deployment.services.is_none() {
            writeln!(f, "{NOTE_PREFIX}Its file was not read. A missing service gets no rules.")?;
        }
        for service in self.unseen_services {
            let service = quoted(service);
            writeln!(f, "{NOTE_PREFIX}Service {service} was not observed, and gets no rules.")?;
        }
        for (service, openings) in self.openings {
            for opening in openings {
                writeln!(f, "{NOTE_PREFIX}Still open for {}: {}.", key(service), escaped(opening))?;
            }
        }
        if self.deployment.is_stack {
            writeln!(
                f,
                "{NOTE_PREFIX}Copy these keys into the stack file. `docker stack deploy` ignores a\n\
                 {NOTE_PREFIX}second file's rules for a service's network that has keys in the first."
            )?;
        }
        writeln!(f, "services:{}", if self.services.is_empty() { " {}" } else { "" })?;
        for (service, networks) in self.services {
            writeln!(f, "  {}:\n    networks:", key(service))?;
            for (network, needs) in networks {
                self.write_attachment(f, network, needs)?;
            }
        }
        let mut networks = String::new();
        self.write_networks(&mut networks)?;
        // In a stack's second file, an entry would replace the network's name, subnet and options.
        let prefix = if self.deployment.is_stack { "# " } else { "" };
        networks.lines().try_for_each(|line| writeln!(f, "{prefix}{line}"))
    }
}

impl File<'_> {
    fn write_attachment(&self, f: &mut Formatter<'_>, network: &str, needs: &Needs) -> fmt::Result {
        match self.key_of(network) {
            Some(name) => writeln!(f, "      {}:", key(name))?,
            None => writeln!(
                f,
                "      {}: {NOTE_PREFIX}replace this if your file has another key for the network",
                key(network)
            )?,
        }
        writeln!(f, "        driver_opts:")?;
        for note in needs.notes() {
            writeln!(f, "          {NOTE_PREFIX}{note}")?;
        }
        for wildcard in needs.wildcards() {
            writeln!(
                f,
                "          {NOTE_PREFIX}{wildcard} would stand for several of these names, and for all others below it"
            )?;
        }
        write_acl(f, "          ", &needs.rules(), &needs.existing.text)?;
        if let Some(filters_dns) = needs.filters_dns {
            writeln!(f, "          dns_filter: \"{filters_dns}\"")?;
        }
        if self.is_audit {
            writeln!(f, "          acl_audit: \"true\"")?;
        }
        Ok(())
    }

    /// Writes the project's own networks. With another driver, the rules would be ignored.
    fn write_networks(&self, f: &mut impl Write) -> fmt::Result {
        let mut heading = Some("networks:\n");
        for (name, network) in &self.deployment.networks {
            let is_used =
                self.services.values().any(|networks| networks.contains_key(name.as_str()));
            let (true, Some(own_key), Some(driver)) = (is_used, self.key_of(name), &network.driver)
            else {
                continue;
            };
            let heading = heading.take().unwrap_or_default();
            writeln!(f, "{heading}  {}:\n    driver: {}", key(own_key), key(driver))?;
            let is_complete = self.deployment.has_all_services(self.services, name);
            if !network.existing.rules.is_empty() || !self.is_audit && is_complete {
                let mut rules = network.existing.rules.clone();
                rules.retain(|rule| !self.deployment.names_removed_service(self.project, rule));
                writeln!(f, "    driver_opts:")?;
                write_acl(f, "      ", &rules, &network.existing.text)?;
                if let Some(filters_dns) = network.existing.filters_dns {
                    writeln!(f, "      dns_filter: \"{filters_dns}\"")?;
                }
            }
        }
        Ok(())
    }

    fn key_of<'n>(&'n self, network: &'n str) -> Option<&'n str> {
        let known = self.deployment.networks.get(network).and_then(|found| found.key.as_deref());
        known.or_else(|| network.strip_prefix(self.project)?.strip_prefix('_'))
    }
}

/// Without rules, it denies everything. `old_text` is the value that it replaces.
fn write_acl(
    f: &mut impl Write,
    indent: &str,
    rules: &[AccessRule],
    old_text: &str,
) -> fmt::Result {
    let mut new = Vec::from_iter(rules.iter().map(ToString::to_string));
    new.extend(rules.is_empty().then(|| "deny any".to_owned()));
    let lines = acl_text::merge(old_text, &new);
    if lines == new && lines.len() == 1 && rules.iter().all(AccessRule::is_unconditional) {
        return writeln!(f, "{indent}acl: {}", lines[0]);
    }
    writeln!(f, "{indent}acl: |")?;
    lines.iter().try_for_each(|line| writeln!(f, "{}", format!("{indent}  {line}").trim_end()))
}

/// A YAML key that is read as this string.
fn key(name: &str) -> String {
    let is_keyword = ["y", "n", "yes", "no", "on", "off", "true", "false", "null"]
        .iter()
        .any(|word| word.eq_ignore_ascii_case(name));
    let is_plain = is_engine_name(name)
        && name.starts_with(|first: char| first.is_ascii_alphabetic())
        && !is_keyword;
    if is_plain { name.to_owned() } else { quoted(name) }
}

/// A YAML string of printable ASCII characters.
pub(super) fn quoted(text: &str) -> String {
    format!("\"{}\"", escaped(text))
}

fn escaped(text: &str) -> String {
    let escape = |c: char| match c {
        '"' | '\\' => format!("\\{c}"),
        ' '..='~' => c.to_string(),
        _ => format!("\\U{:08x}", u32::from(c)),
    };
    text.chars().map(escape).collect()
}
