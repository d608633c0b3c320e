//! Writes suggested rules as a Compose file.

use std::fmt::{self, Formatter, Write};

use config::container::is_engine_name;
use config::policy::AccessRule;

use super::needs::Needs;
use super::{Deployment, Services};

pub(super) struct File<'a> {
    pub(super) project: &'a str,
    pub(super) services: &'a Services<'a>,
    pub(super) deployment: &'a Deployment,
    pub(super) unseen_services: &'a [String],
    pub(super) is_audit: bool,
}

impl fmt::Display for File<'_> {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        writeln!(
            f,
            "# Access rules for what heddle has seen project {} do.",
            quoted(self.project)
        )?;
        if self.deployment.services.is_none() {
            writeln!(f, "# Its file was not read. A service that is missing here gets no rules.")?;
        }
        for service in self.unseen_services {
            writeln!(f, "# Service {} was not observed, and gets no rules.", quoted(service))?;
        }
        if self.deployment.is_stack {
            writeln!(
                f,
                "# Copy these keys into the stack file. `docker stack deploy` ignores a second file's"
            )?;
            writeln!(f, "# rules for a service's network that has keys in the first.")?;
        }
        writeln!(f, "services:")?;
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
                "      {}: # replace this if your file has another key for the network",
                key(network)
            )?,
        }
        writeln!(f, "        driver_opts:")?;
        for note in &needs.notes {
            writeln!(f, "          # {note}")?;
        }
        for wildcard in needs.wildcards() {
            writeln!(
                f,
                "          # {wildcard} would stand for several of these names, and for all others below it"
            )?;
        }
        write_acl(f, "          ", &needs.rules())?;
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
            if !network.existing.rules.is_empty() || !self.is_audit && self.has_all_services(name) {
                writeln!(f, "    driver_opts:")?;
                write_acl(f, "      ", &network.existing.rules)?;
                if let Some(filters_dns) = network.existing.filters_dns {
                    writeln!(f, "      dns_filter: \"{filters_dns}\"")?;
                }
            }
        }
        Ok(())
    }

    /// Whether each of the file's services in a network gets rules there.
    fn has_all_services(&self, network: &str) -> bool {
        let has_rules = |service: &str| {
            self.services.get(service).is_some_and(|networks| networks.contains_key(network))
        };
        self.deployment.services.as_ref().is_some_and(|services| {
            services.iter().all(|(name, networks)| !networks.contains(network) || has_rules(name))
        })
    }

    fn key_of<'n>(&'n self, network: &'n str) -> Option<&'n str> {
        let known = self.deployment.networks.get(network).and_then(|found| found.key.as_deref());
        known.or_else(|| network.strip_prefix(self.project)?.strip_prefix('_'))
    }
}

/// Without rules, it denies everything.
fn write_acl(f: &mut impl Write, indent: &str, rules: &[AccessRule]) -> fmt::Result {
    match rules {
        [] => writeln!(f, "{indent}acl: deny any"),
        [rule] if rule.is_unconditional() => writeln!(f, "{indent}acl: {rule}"),
        _ => {
            writeln!(f, "{indent}acl: |")?;
            rules.iter().try_for_each(|rule| writeln!(f, "{indent}  {rule}"))
        }
    }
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
    let escape = |c: char| match c {
        '"' | '\\' => format!("\\{c}"),
        ' '..='~' => c.to_string(),
        _ => format!("\\U{:08x}", u32::from(c)),
    };
    format!("\"{}\"", String::from_iter(text.chars().map(escape)))
}
