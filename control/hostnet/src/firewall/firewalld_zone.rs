//! heddle's own zone in firewalld, for devices that lead to other machines.
//!
//! A Linux bridge or a WireGuard device is in the default zone, which does not forward. Like
//! libvirt's zone, this one forwards everything, and rejects input with its last rule. At run time
//! it also gets what the default zone opens, so the same ports of the host are reachable.

use std::collections::BTreeSet;
use std::fmt::Display;
use std::fs;
use std::path::Path;

use super::Error;
use super::program::{Program, ProgramError};
use super::ruleset::Table;

pub(super) const NAME: &str = "heddle";

/// What heddle remembers of its zone.
#[derive(Debug, Default)]
pub(super) struct OwnZone {
    /// firewalld's tables when the zones were last compared.
    compared_tables: Vec<Table>,
    /// The default zone's entries at that time.
    copied: Entries,
    /// Whether this process has reloaded firewalld. A zone that does not load must not cause a loop.
    has_reloaded: bool,
}

/// A zone's entries, each as the noun of its `firewall-cmd` options and its value.
type Entries = BTreeSet<(&'static str, String)>;

impl OwnZone {
    /// Creates the zone if it is missing, and repeats the default zone's changes in it. Returns
    /// whether anything had to change.
    pub(super) fn reconcile(
        &mut self,
        tables: &[&Table],
        state: Option<&Path>,
    ) -> Result<bool, Error> {
        if self.compared_tables.iter().eq(tables.iter().copied()) {
            return Ok(false);
        }
        let zone = format!("--zone={NAME}");
        let current = query(&[&zone, "--list-all"])?;
        if let Some(state) = state.filter(|_| current.is_none() && !self.has_reloaded) {
            create_permanent(("zone", NAME), DEFINITION, state)?;
            self.has_reloaded = true;
        }
        let current = parse_entries(&current.unwrap_or_default());
        let desired = parse_entries(&query(&["--list-all"])?.unwrap_or_default());
        let mut outdated = &(&self.copied - &desired) & &current;
        if !outdated.is_empty() {
            let permanent = query(&["--permanent", &zone, "--list-all"])?.unwrap_or_default();
            outdated = &outdated - &parse_entries(&permanent);
        }
        let missing = &desired - &current;
        for (verb, entries) in [("remove", &outdated), ("add", &missing)] {
            for (_, noun) in LISTS {
                let entries = entries.iter().filter(|(other, _)| *other == noun);
                change(NAME, &format!("--{verb}-{noun}"), entries.map(|(_, value)| value))?;
            }
        }
        self.copied = desired;
        self.compared_tables = tables.iter().copied().cloned().collect();
        Ok(!outdated.is_empty() || !missing.is_empty())
    }
}

/// firewalld creates zones and policies only in its permanent configuration, so this reloads it.
pub(super) fn create_permanent(
    (kind, name): (&str, &str),
    definition: &str,
    state: &Path,
) -> Result<(), Error> {
    let program = Program::find(PROGRAM)?;
    let path = state.join(format!("{name}.xml"));
    let file_error = |source| Error::Marker { path: path.clone(), source };
    fs::write(&path, definition).map_err(file_error)?;
    let option = format!("--new-{kind}-from-file={}", path.display());
    let result = program.run(&["--permanent", &option]);
    fs::remove_file(&path).map_err(file_error)?;
    match result {
        Err(error) if error.exit_code() == Some(EXIT_NAME_CONFLICT) => {}
        result => _ = result?,
    }
    program.run(&["--reload"])?;
    tracing::info!("firewall: firewalld {kind} {name} created, and firewalld reloaded");
    Ok(())
}

/// The output of `firewall-cmd`; `None` if the zone or policy in `arguments` does not exist.
pub(super) fn query(arguments: &[&str]) -> Result<Option<String>, ProgramError> {
    match Program::find(PROGRAM)?.run(arguments) {
        Err(error)
            if matches!(error.exit_code(), Some(EXIT_INVALID_ZONE | EXIT_INVALID_POLICY)) =>
        {
            Ok(None)
        }
        result => result.map(Some),
    }
}

/// Changes a zone's run-time configuration with one command, which repeats `option` for each value.
pub(super) fn change(
    zone: &str,
    option: &str,
    values: impl IntoIterator<Item = impl Display>,
) -> Result<(), ProgramError> {
    change_object(&format!("--zone={zone}"), option, values)
}

/// Like [`change`], for the zone or policy that the option `object` selects.
pub(super) fn change_object(
    object: &str,
    option: &str,
    values: impl IntoIterator<Item = impl Display>,
) -> Result<(), ProgramError> {
    let options = Vec::from_iter(values.into_iter().map(|value| format!("{option}={value}")));
    if options.is_empty() {
        return Ok(());
    }
    let program = Program::find(PROGRAM)?;
    let arguments = Vec::from_iter([object].into_iter().chain(options.iter().map(String::as_str)));
    program.run(&arguments)?;
    tracing::info!(
        command = program.command_line(&arguments),
        "firewall: firewalld's rules changed"
    );
    Ok(())
}

/// Reads the output of `firewall-cmd --list-all`.
fn parse_entries(listing: &str) -> Entries {
    let mut entries = Entries::new();
    for line in listing.lines().map(str::trim) {
        if line.starts_with("rule ") {
            entries.insert((RICH_RULE, line.to_owned()));
        } else if let Some((label, values)) = line.split_once(':')
            && let Some((_, noun)) = LISTS.into_iter().find(|(other, _)| *other == label)
        {
            entries.extend(values.split_whitespace().map(|value| (noun, value.to_owned())));
        }
    }
    entries
}

const PROGRAM: &str = "firewall-cmd";
const RICH_RULE: &str = "rich-rule";
/// The labels in a zone's listing, with the nouns of their options. Rich rules are added first,
/// because they may restrict the others.
const LISTS: [(&str, &str); 5] = [
    ("rich rules", RICH_RULE),
    ("services", "service"),
    ("ports", "port"),
    ("protocols", "protocol"),
    ("source-ports", "source-port"),
];
/// The target applies to input and to forwarded packets, and the rule only to input.
const DEFINITION: &str = r#"<?xml version="1.0" encoding="utf-8"?>
<zone target="ACCEPT">
  <short>heddle</short>
  <description>LANs, guests and linked sites behind heddle. Their traffic is forwarded. They reach the ports of the host that this zone or the default zone opens.</description>
  <protocol value="icmp"/>
  <protocol value="ipv6-icmp"/>
  <rule priority="32767"><reject/></rule>
</zone>
"#;
/// Exit codes of `firewall-cmd`.
const EXIT_NAME_CONFLICT: i32 = 26;
const EXIT_INVALID_ZONE: i32 = 112;
const EXIT_INVALID_POLICY: i32 = 140;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_listing_gives_what_a_zone_opens_and_not_its_bindings() {
        let rule = r#"rule family="ipv6" source address="2001:db8::/32" reject"#;
        let listing = format!(
            "public (active)\n  target: default\n  interfaces: eth0\n  sources: 192.0.2.0/24\n  \
             services: dhcpv6-client ssh\n  ports: 67/tcp\n  protocols: \n  forward-ports: \n\
             \tport=80:proto=tcp:toport=8080:toaddr=\n  rich rules: \n\t{rule}\n"
        );
        let expected = [
            ("service", "dhcpv6-client"),
            ("service", "ssh"),
            ("port", "67/tcp"),
            (RICH_RULE, rule),
        ];
        let expected = expected.map(|(noun, value)| (noun, value.to_owned()));
        assert_eq!(parse_entries(&listing), expected.into());
    }
}
