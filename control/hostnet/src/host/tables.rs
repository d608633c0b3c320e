//! Keeps heddle's nftables tables installed, and IP forwarding on while it is needed.

use config::Firewall;
use netdev::netlink::{self, nftables::Nftables};

use super::{Error, Host, IP_VERSIONS};
use crate::forwarding;
use crate::ruleset::{self, TableWithSets};

impl Host {
    /// Whether the tables are complete and forwarding is on. Marks damaged tables for replacement.
    pub(super) fn verify_kernel(&mut self) -> bool {
        let mut is_intact = IP_VERSIONS
            .into_iter()
            .all(|is_v4| !self.needs_forwarding(is_v4) || !forwarding::is_disabled(is_v4));
        let Some(nftables) = &mut self.nftables else { return is_intact };
        let generation = nftables.generation().ok();
        if std::mem::replace(&mut self.nft_generation, generation) == generation {
            return is_intact;
        }
        for (name, TableWithSets { table, .. }) in &mut self.tables {
            if nftables.rules(Some(name)).is_ok_and(|rules| rules.len() != table.rule_count()) {
                tracing::warn!(table = name, "another program changed heddle's nftables table");
                table.chains.clear();
                is_intact = false;
            }
        }
        is_intact
    }

    /// The number of nftables transactions that heddle has committed for the tables.
    pub(super) fn own_commits(&self) -> u32 {
        self.nftables.as_ref().map_or(0, Nftables::commits)
    }

    /// Whether only heddle has committed nftables transactions since [`Self::verify_kernel`] last
    /// checked the tables. `commits_then` is [`Self::own_commits`] at that time.
    pub(super) fn was_only_writer(&mut self, commits_then: u32) -> bool {
        let commits = self.own_commits().wrapping_sub(commits_then);
        let expected = self.nft_generation.and_then(|generation| generation.checked_add(commits));
        let current = self.nftables().and_then(Nftables::generation);
        let was_only_writer = current.is_ok_and(|current| Some(current) == expected);
        if was_only_writer {
            self.nft_generation = expected;
        }
        was_only_writer
    }

    pub(super) fn configure_kernel(&mut self) {
        let result = self.try_configure_kernel();
        self.log_result("set up NAT and IP forwarding", result);
    }

    /// Applies the nftables tables and forwarding sysctls. Forwarding is disabled before, and
    /// enabled after, the tables change, so it is never on without the table that restricts it.
    fn try_configure_kernel(&mut self) -> Result<(), Error> {
        let old_record = self.record.clone();
        if self.tables.is_empty() {
            // Account for the tables that an earlier process may have installed.
            let guard_name = old_record.guarded.as_ref().map(|device| format!("{device}-guard"));
            let table_names =
                guard_name.into_iter().chain(self.setup.as_ref().map(|setup| setup.device.clone()));
            let names = table_names.map(|name| config::nft_identifier(&name));
            self.tables.extend(names.map(|name| (name, TableWithSets::default())));
        }
        let mut versions_to_enable = Vec::new();
        for is_v4 in IP_VERSIONS {
            if self.needs_forwarding(is_v4) && forwarding::is_disabled(is_v4) {
                versions_to_enable.push(is_v4);
                self.record.previous.extend(forwarding::save_sysctls(is_v4)?);
            } else if self.has_enabled_forwarding(is_v4) && !self.needs_forwarding(is_v4) {
                self.disable_forwarding(is_v4)?;
            }
        }
        let forwarded_versions: Vec<_> =
            IP_VERSIONS.into_iter().filter(|is_v4| self.has_enabled_forwarding(*is_v4)).collect();
        let device = match &self.setup {
            Some(setup) if setup.forward_other => None,
            Some(setup) => Some(setup.device.clone()),
            None => old_record.guarded.clone(),
        };
        self.record.guarded = device.filter(|_| !forwarded_versions.is_empty());
        if self.record != old_record {
            self.save_state().inspect_err(|_| self.record = old_record.clone())?;
        }
        let setup = self.setup.as_ref().filter(|setup| setup.firewall != Firewall::Off);
        let nat = setup.map(ruleset::nat_table);
        let no_setup = crate::HostSetup::default();
        let guard_table = |device: &String| {
            ruleset::guard_table(
                device,
                &forwarded_versions,
                self.setup.as_ref().unwrap_or(&no_setup),
                &self.docker_bridges,
            )
        };
        let guard_table = self.record.guarded.as_ref().map(guard_table);
        let mut tables: Vec<_> = guard_table.into_iter().chain(nat).collect();
        if let Some((setup, first)) = setup.zip(tables.first_mut()) {
            first.add_network_filter(setup);
        }
        self.install_tables(tables)?;
        for is_v4 in versions_to_enable {
            forwarding::enable(is_v4, &self.record.previous)?;
        }
        Ok(())
    }

    /// Whether heddle has to keep forwarding of an IP version on.
    fn needs_forwarding(&self, is_v4: bool) -> bool {
        self.setup
            .as_ref()
            .is_some_and(|setup| setup.firewall != Firewall::Off && setup.needs_forwarding(is_v4))
    }

    fn has_enabled_forwarding(&self, is_v4: bool) -> bool {
        self.record.previous.contains_key(forwarding::sysctl_path(is_v4))
    }

    fn disable_forwarding(&mut self, is_v4: bool) -> Result<(), Error> {
        let own_names: Vec<_> = self.tables.keys().cloned().collect();
        match forwarding::foreign_nat_table(self.nftables()?, &own_names, is_v4) {
            Some(table) if !forwarding::is_disabled(is_v4) => {
                let sysctl = forwarding::sysctl_path(is_v4);
                tracing::info!(
                    sysctl,
                    table,
                    "IP forwarding stays on for another program's NAT rules"
                );
            }
            _ => forwarding::restore(is_v4, &mut self.record.previous)?,
        }
        Ok(())
    }

    /// Installs `tables`, and removes heddle's other tables.
    fn install_tables(&mut self, tables: Vec<TableWithSets>) -> Result<(), Error> {
        let is_desired = |name: &&String| tables.iter().any(|rules| rules.table.name == **name);
        let obsolete_tables: Vec<_> =
            self.tables.keys().filter(|name| !is_desired(name)).cloned().collect();
        for rules in tables {
            let table = &rules.table;
            let installed = self.tables.get(&rules.table.name);
            if installed != Some(&rules) {
                let is_new = installed.is_none_or(|installed| installed.table.chains.is_empty());
                self.nftables()?.replace_with(table, &rules.sets)?;
                if is_new {
                    tracing::info!("nftables table `inet {}` installed", table.name);
                }
                self.cleanup.for_rules.queued.rules = true;
                self.tables.insert(table.name.clone(), rules);
            }
        }
        for name in obsolete_tables {
            let nftables = self.nftables()?;
            if nftables.rules(Some(&name)).is_ok_and(|rules| !rules.is_empty()) {
                nftables.remove(&name)?;
                tracing::info!("nftables table `inet {name}` removed");
            }
            self.tables.remove(&name);
        }
        Ok(())
    }

    fn nftables(&mut self) -> Result<&mut Nftables, netlink::Error> {
        let nftables = self.nftables.take().map_or_else(Nftables::open, Ok)?;
        Ok(self.nftables.insert(nftables))
    }
}

pub(super) fn remove_table(device: &str) {
    match Nftables::open().and_then(|mut nftables| nftables.remove(device)) {
        Ok(()) => tracing::info!("nftables table `inet {device}` removed"),
        Err(error) => tracing::warn!(%error, "cannot remove the nftables table `inet {device}`"),
    }
}
