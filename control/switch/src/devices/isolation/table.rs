//! The nftables tables that drop IP and ARP packets from the ports' devices by name, also from
//! those that do not exist yet.

use std::collections::BTreeSet;
use std::path::Path;

use netdev::netlink::nftables::{Action, Chain, ChainKind, Hook, Key, Rule, Set};

use crate::lasting_table::boot_script::{PORTS_SECTION, table_commands};
use crate::lasting_table::{Contents, LastingTable};

const SET_NAME: &str = "devices";
const CHAIN_NAME: &str = "prerouting";
/// Ahead of reassembly and conntrack (`NF_IP_PRI_RAW_BEFORE_DEFRAG`).
const PRIORITY: i32 = -450;

#[derive(Debug)]
pub(super) struct NameTable {
    table: LastingTable<Names>,
    /// The devices that the host has used while this process ran. The boot script leaves them out:
    /// a shutdown removes their addresses, and the host needs them again at the next boot.
    were_shared: BTreeSet<String>,
}

/// The names of the devices to isolate.
#[derive(Debug, PartialEq, Eq)]
struct Names {
    now: Vec<String>,
    at_boot: Vec<String>,
}

impl NameTable {
    pub(super) fn new(instance: &str, state: &Path) -> Self {
        Self { table: LastingTable::new(instance, state), were_shared: BTreeSet::new() }
    }

    pub(super) fn note_shared<'a>(&mut self, devices: impl Iterator<Item = &'a str>) {
        self.were_shared.extend(devices.map(str::to_owned));
    }

    /// Installs the table for `devices`, or removes it if there are none.
    pub(super) fn apply<'a>(&mut self, devices: impl Iterator<Item = &'a str>) {
        let now = Vec::from_iter(devices.map(str::to_owned));
        let at_boot = now.iter().filter(|name| !self.were_shared.contains(*name));
        let at_boot = at_boot.cloned().collect();
        self.table.apply((!now.is_empty()).then_some(Names { now, at_boot }));
    }
}

impl Contents for Names {
    const KIND: &'static str = PORTS_SECTION;
    const FILTERS_ARP: bool = true;

    fn chain(&self) -> (Chain, Vec<(String, Set)>) {
        let chain = Chain {
            name: CHAIN_NAME,
            kind: ChainKind::Filter,
            hook: Hook::Prerouting,
            priority: PRIORITY,
            rules: vec![Rule::new([], Action::Drop).if_in(Key::Input, SET_NAME)],
        };
        (chain, vec![(SET_NAME.to_owned(), Set::Devices(self.now.clone()))])
    }

    fn boot_commands(&self, table: &str) -> String {
        let mut names = Vec::new();
        for device in &self.at_boot {
            // nft's strings cannot contain a quote, and give the other two a meaning.
            if device.contains(['"', '*', '\\']) {
                tracing::warn!(
                    device,
                    "nft cannot name this device, so only heddle's start isolates it"
                );
            } else {
                names.push(format!("\"{device}\""));
            }
        }
        if names.is_empty() {
            return String::new();
        }
        let rules = [format!("iifname {{ {} }} drop", names.join(", "))];
        let tables = [("inet", "prerouting"), ("arp", "input")].map(|(family, hook)| {
            table_commands(&format!("{family} {table}"), CHAIN_NAME, (hook, PRIORITY), &rules)
        });
        tables.concat()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_that_nft_would_interpret_are_left_out() {
        let script = |devices: &[&str]| {
            let at_boot = devices.iter().copied().map(str::to_owned).collect();
            Names { now: Vec::new(), at_boot }.boot_commands("t")
        };
        let text = script(&["eth1", "a\";flush", "eth*", "b;c"]);
        assert_eq!(text.matches(r#"iifname { "eth1", "b;c" } drop"#).count(), 2, "{text}");
        assert_eq!(script(&["eth*"]), "");
    }
}
