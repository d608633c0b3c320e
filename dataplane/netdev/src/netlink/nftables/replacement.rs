//! Replaces a table while packets pass it.
//!
//! One transaction that deletes and creates the table is not atomic for packets:
//!
//! - `nf_tables_commit` activates the new rules before it publishes the elements of interval sets
//!   (`nft_set_commit_update`), as in Linux 6.18.44. Until then, a new set is empty.
//! - A deleted map loses its elements at once, also for packets that are still in the old rules.
//! - A packet can pass a new base chain before the commit and the old one after it, so that both
//!   are empty.
//!
//! Therefore base chains are kept, and rules change in a transaction of their own: after the one
//! that creates their sets, and before the one that deletes the previous sets. Sets cannot be
//! renamed, so the new rules are first installed with copies that have other names.
//!
//! No RCU grace period separates the transactions. A CPU that stalls within the old rules until
//! their sets are deleted can therefore still miss a map's element.

use rustix::io::Errno;

use super::super::netfilter::{Message, text, u32_attr};
use super::super::{Context, Error};
use super::listing::Contents;
use super::{DELETE_CHAIN, DELETE_RULES, DELETE_SET, NEW_TABLE, Nftables, Set, Table};

/// How often a replacement is attempted if the table changes between its transactions.
const ATTEMPTS: usize = 3;
/// The errors that such a change causes, for example `nft flush ruleset`.
const CONFLICTS: [Errno; 3] = [Errno::NOENT, Errno::EXIST, Errno::BUSY];

/// One attempt to replace a table.
struct Replacement<'a> {
    nftables: &'a mut Nftables,
    family: u8,
    table: &'a Table,
    sets: &'a [(String, Set)],
    /// What the kernel has in the table.
    installed: Contents,
}

impl Nftables {
    pub(super) fn replace_in(
        &mut self,
        family: u8,
        table: &Table,
        sets: &[(String, Set)],
    ) -> Result<(), Error> {
        let sets = table.sets_with(sets);
        let mut attempt = || {
            let installed = self.contents(family, &table.name)?;
            Replacement { nftables: self, family, table, sets: &sets, installed }.run()
        };
        for _ in 1..ATTEMPTS {
            match attempt() {
                Err(error) if CONFLICTS.iter().any(|errno| error.has_errno(*errno)) => {}
                result => return result,
            }
        }
        attempt()
    }
}

impl Replacement<'_> {
    fn run(mut self) -> Result<(), Error> {
        let suffix = self.unused_suffix();
        let mut deletions = self.install(&suffix, Vec::new())?;
        if !suffix.is_empty() {
            deletions = self.install("", deletions)?;
        }
        self.commit(deletions)
    }

    /// The first suffix, beginning with none, that no installed set has. A new rule then cannot
    /// refer to an old set.
    fn unused_suffix(&self) -> String {
        let mut suffix = String::new();
        while self.installed.sets.iter().any(|name| name.ends_with(&suffix)) {
            suffix.push_str("-new");
        }
        suffix
    }

    /// Commits `deletions` and the sets, whose names get `suffix`, and then the rules. Returns the
    /// messages that delete what the previous rules have left.
    fn install(&mut self, suffix: &str, deletions: Vec<Message>) -> Result<Vec<Message>, Error> {
        // Clearing the flags activates a table that another program has made dormant.
        let mut preparation = vec![self.message(NEW_TABLE, &[u32_attr(2, 0)])];
        preparation.extend(deletions);
        preparation.extend(self.table.set_messages(self.family, self.sets, suffix));
        self.commit(preparation)?;
        if let Err(error) = self.commit(self.rule_messages(suffix)) {
            // The first error is the one to report, and the next replacement deletes what is left.
            _ = self.undo_preparation(suffix);
            return Err(error);
        }
        let chains = self.table.chains.iter();
        let chains = chains.map(|chain| (chain.name.to_owned(), Some(chain.hook_spec())));
        let current = Contents { chains: chains.collect(), sets: self.set_names(suffix).collect() };
        let previous = std::mem::replace(&mut self.installed, current);
        // Sets come first, because a verdict map can refer to a chain.
        let sets = previous.sets.iter().map(|name| self.delete_set(name));
        let chains =
            previous.chains.keys().filter(|name| !self.installed.chains.contains_key(*name));
        Ok(sets.chain(chains.map(|name| self.delete_chain(name))).collect())
    }

    /// The messages that replace all rules. A chain is created again only if its type, hook or
    /// priority differs.
    fn rule_messages(&self, set_suffix: &str) -> Vec<Message> {
        let mut messages = vec![self.message(DELETE_RULES, &[])];
        for chain in &self.table.chains {
            let installed = self.installed.chains.get(chain.name);
            if installed.is_some_and(|spec| *spec != Some(chain.hook_spec())) {
                messages.push(self.delete_chain(chain.name));
            }
        }
        messages.extend(self.table.chain_messages(self.family, set_suffix));
        messages
    }

    fn undo_preparation(&mut self, suffix: &str) -> Result<(), Error> {
        if self.installed.chains.is_empty() && self.installed.sets.is_empty() {
            return self.nftables.remove_from(self.family, &self.table.name);
        }
        self.commit(self.set_names(suffix).map(|name| self.delete_set(&name)).collect())
    }

    fn commit(&mut self, messages: Vec<Message>) -> Result<(), Error> {
        if messages.is_empty() {
            return Ok(());
        }
        let context = Context { operation: "create nftables table", device: &self.table.name };
        self.nftables.commit(context, messages)
    }

    fn set_names(&self, suffix: &str) -> impl Iterator<Item = String> {
        self.sets.iter().map(move |(name, _)| format!("{name}{suffix}"))
    }

    fn delete_set(&self, name: &str) -> Message {
        self.message(DELETE_SET, &[text(2, name)])
    }

    fn delete_chain(&self, name: &str) -> Message {
        self.message(DELETE_CHAIN, &[text(3, name)])
    }

    fn message(&self, kind: u16, attributes: &[Vec<u8>]) -> Message {
        self.table.message(self.family, kind, attributes)
    }
}
