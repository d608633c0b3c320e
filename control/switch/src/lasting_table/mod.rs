//! nftables tables that protect the host also while heddle is down. Such a table stays when the
//! process ends, is restored when another program has flushed it, and is loaded at boot.

pub(crate) mod boot_script;

use std::error::Error;
use std::path::Path;

use base::hash::fnv1a;
use netdev::netlink::nftables::{Chain, Nftables, Set, Table};

use boot_script::BootScript;

/// What a [`LastingTable`] is built from.
pub(crate) trait Contents: PartialEq {
    /// The name of its section in the boot script. The table is named `heddle-KIND-HASH`.
    const KIND: &'static str;
    /// Whether the `arp` family gets a copy of the `inet` table.
    const FILTERS_ARP: bool;

    /// The table's chain, and the sets that its rules use.
    fn chain(&self) -> (Chain, Vec<(String, Set)>);
    /// The commands for `nft` that create the table at boot.
    fn boot_commands(&self, table: &str) -> String;
}

#[derive(Debug)]
pub(crate) struct LastingTable<C> {
    name: String,
    boot_script: BootScript,
    nftables: Option<Nftables>,
    /// The contents of the last update; `None` if it has removed the table.
    applied: Option<C>,
    /// Whether the kernel may have another table, such as that of a previous process.
    is_outdated: bool,
    rule_count: usize,
    /// The generation of the ruleset in which the table was last checked.
    generation: Option<u32>,
    error: Option<String>,
}

/// The number that tells an instance's tables and tc filters from those of others.
pub(crate) fn instance_hash(instance: &str) -> u32 {
    u32::try_from(fnv1a(instance.bytes()) >> 34).unwrap_or_default()
}

impl<C: Contents> LastingTable<C> {
    pub(crate) fn new(instance: &str, state: &Path) -> Self {
        Self {
            name: format!("heddle-{}-{:08x}", C::KIND, instance_hash(instance)),
            boot_script: BootScript::new(state, C::KIND),
            nftables: None,
            applied: None,
            is_outdated: true,
            rule_count: 0,
            generation: None,
            error: None,
        }
    }

    /// Installs the table, or removes it if there are no `contents`. It also restores a table that
    /// another program has flushed.
    pub(crate) fn apply(&mut self, contents: Option<C>) {
        if self.applied == contents && !self.is_lost() {
            return;
        }
        let result = match &contents {
            Some(contents) => self.install(contents),
            None => self.remove(),
        };
        let error = result.err().map(|error| error.to_string());
        if let Some(error) = error.as_ref().filter(|_| error != self.error) {
            tracing::warn!(table = self.name, error, "cannot update the nftables table");
        }
        (self.applied, self.is_outdated, self.error) = (contents, false, error);
    }

    /// Whether the kernel may lack the table of the last update, or have another one.
    pub(crate) fn is_lost(&mut self) -> bool {
        self.is_outdated = self.is_outdated || self.applied.is_some() && self.was_flushed();
        self.is_outdated
    }

    /// Makes the next [`Self::apply`] repeat an update that has failed.
    pub(crate) const fn retry(&mut self) {
        self.is_outdated |= self.error.is_some();
    }

    /// Why the last update has failed, if it has.
    pub(crate) fn error(&self) -> Option<&str> {
        self.error.as_deref()
    }

    fn was_flushed(&mut self) -> bool {
        let Some(nftables) = &mut self.nftables else { return false };
        let generation = nftables.generation().ok();
        std::mem::replace(&mut self.generation, generation) != generation
            && nftables.rules(Some(&self.name)).is_ok_and(|rules| rules.len() != self.rule_count)
    }

    fn install(&mut self, contents: &C) -> Result<(), Box<dyn Error>> {
        let (chain, sets) = contents.chain();
        let table = Table { name: self.name.clone(), chains: vec![chain], ..Table::default() };
        self.rule_count = table.rule_count();
        let script_result = self.boot_script.set(Some(contents.boot_commands(&self.name)));
        let nftables = self.nftables.take().map_or_else(Nftables::open, Ok)?;
        let nftables = self.nftables.insert(nftables);
        nftables.replace_with(&table, &sets)?;
        if C::FILTERS_ARP {
            nftables.replace_arp(&table, &sets)?;
        }
        Ok(script_result?)
    }

    fn remove(&mut self) -> Result<(), Box<dyn Error>> {
        if self.nftables.is_none() && !self.boot_script.exists() {
            return Ok(());
        }
        let mut nftables = self.nftables.take().map_or_else(Nftables::open, Ok)?;
        nftables.remove(&self.name)?;
        if C::FILTERS_ARP {
            nftables.remove_arp(&self.name)?;
        }
        Ok(self.boot_script.set(None)?)
    }
}
