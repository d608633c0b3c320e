//! Which networks stay on the shared link, `heddle-out`, after an upgrade from release 147231e or
//! 713f164.
//!
//! The administrator's rules for that device stop matching when a network gets a device of its own,
//! and heddle cannot know all such rules. So networks leave the shared link only on request, and
//! until then new networks use it too.

use std::collections::BTreeSet;

use config::Outside;

use super::Host;
use crate::firewall::{MappedPort, shared_link_rules};
use crate::record::SharedLink;

impl Host {
    /// The networks that reach the host through the shared link, not a device of their own.
    pub fn shared_networks(&self) -> &BTreeSet<String> {
        &self.record.shared.networks
    }

    /// Whether there are networks that wait for [`Host::leave_shared_link`], or new ones would.
    pub fn awaits_migration(&self) -> bool {
        self.record.shared != SharedLink::default()
    }

    /// Whether a previous process has left a `host.json`, as all do since version 0.2.0. Call it
    /// before [`Host::inherit_networks`].
    pub const fn has_record(&self) -> bool {
        !self.has_no_record
    }

    /// Sets the networks that a previous process routed through the shared link. Used only if that
    /// process left no `host.json`.
    pub fn inherit_networks(&mut self, networks: BTreeSet<String>) {
        if std::mem::take(&mut self.has_no_record) && !networks.is_empty() {
            self.record.shared = SharedLink::with_all(networks);
            self.save_record();
        }
    }

    /// Puts new networks on the shared link, if the host still uses it for all networks.
    pub fn add_networks<'a>(&mut self, networks: impl Iterator<Item = &'a str>) {
        let shared = &mut self.record.shared;
        if !shared.takes_new_networks {
            return;
        }
        let count = shared.networks.len();
        shared.networks.extend(networks.map(str::to_owned));
        if shared.networks.len() > count {
            self.save_record();
        }
    }

    /// Records a network's removal.
    pub fn forget_network(&mut self, network: &str) {
        if self.record.shared.networks.remove(network) {
            self.save_record();
        }
    }

    /// Gives all networks devices of their own from now on, and returns those that were on the
    /// shared link.
    ///
    /// # Errors
    ///
    /// If `host.json` cannot be written. Nothing has changed then.
    pub fn leave_shared_link(&mut self) -> std::io::Result<BTreeSet<String>> {
        let shared = std::mem::take(&mut self.record.shared);
        match self.save_state() {
            Ok(()) => Ok(shared.networks),
            Err(error) => {
                self.record.shared = shared;
                Err(error)
            }
        }
    }

    /// Calls [`Host::leave_shared_link`] if `is_requested`. Returns whether networks have moved.
    #[deprecated(since = "0.4.0", note = "use `leave_shared_link`")]
    pub fn migrate_shared_networks(
        &mut self,
        _outside: &Outside,
        _ports: &[MappedPort],
        is_requested: bool,
    ) -> bool {
        is_requested && self.leave_shared_link().is_ok_and(|moved| !moved.is_empty())
    }

    /// Logs the networks that are on the shared link, and the firewall rules that are known to
    /// depend on it.
    pub fn warn_of_shared_link(&self, outside: &Outside, ports: &[MappedPort]) {
        let device = outside.device_name();
        match shared_link_rules(&device, &outside.device_prefix(), ports) {
            Ok(rules) => rules.iter().for_each(|rule| tracing::warn!("firewall: {rule}")),
            Err(error) => tracing::warn!(%error, "firewall: cannot list the rules for {device}"),
        }
        let networks = Vec::from_iter(self.shared_networks().iter().map(String::as_str));
        tracing::warn!(
            networks = networks.join(", "),
            "networks stay on {device} until you run `heddle migrate-networks`; `heddle doctor` says what to check first"
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn open_with(record: &str) -> (tempfile::TempDir, Host) {
        let directory = tempfile::tempdir().unwrap();
        std::fs::write(directory.path().join("host.json"), record).unwrap();
        let host = Host::open(directory.path());
        (directory, host)
    }

    fn shared(host: &Host) -> Vec<&str> {
        host.shared_networks().iter().map(String::as_str).collect()
    }

    #[test]
    fn after_version_0_2_old_and_new_networks_use_the_shared_link_until_they_are_migrated() {
        let (directory, mut host) = open_with(r#"{"routed": {"10.0.9.0/24": "old"}}"#);
        host.add_networks(["new"].into_iter());
        host.forget_network("old");
        let mut host = Host::open(directory.path());
        host.add_networks(["newer"].into_iter());
        assert_eq!(shared(&host), ["new", "newer"]);

        assert_eq!(host.leave_shared_link().unwrap().len(), 2);
        let mut host = Host::open(directory.path());
        host.inherit_networks(["new".to_owned()].into());
        host.add_networks(["newest"].into_iter());
        assert!(!host.awaits_migration());
    }

    #[test]
    fn after_version_0_3_only_the_networks_that_it_left_use_the_shared_link() {
        let (_directory, mut host) =
            open_with(r#"{"routed": {"10.0.8.0/24": "moved"}, "shared": ["left"]}"#);
        host.add_networks(["moved", "left", "new"].into_iter());
        assert_eq!(shared(&host), ["left"]);
    }

    #[test]
    fn networks_stay_if_the_migration_cannot_be_stored() {
        let (directory, mut host) = open_with(r#"{"shared": ["left"]}"#);
        let path = directory.path().join("host.json");
        std::fs::remove_file(&path).unwrap();
        std::fs::create_dir(&path).unwrap();
        assert!(host.leave_shared_link().is_err());
        assert_eq!(shared(&host), ["left"]);
    }
}
