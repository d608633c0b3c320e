//! Reloading the configuration file, with notifications to systemd.

use base::systemd::tell_systemd;
use config::Config;
use model::Change;
use model::check::unresolved_references;
use sd_notify::NotifyState;
use serde::{Deserialize, Serialize};
use switch::sa::static_keys::StaticSa;

use crate::{Daemon, Error};

/// Takes up the changed configuration file, and tells systemd meanwhile.
///
/// # Errors
///
/// [`enum@Error`]; a file that is wrong changes nothing.
pub fn reload(daemon: &mut Daemon) -> Result<Reloaded, Error> {
    if let Ok(now) = NotifyState::monotonic_usec_now() {
        tell_systemd(&[NotifyState::Reloading, now]);
    }
    let reloaded = daemon.reload();
    tell_systemd(&[NotifyState::Ready]);
    reloaded
}

/// The result of reloading the configuration file.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct Reloaded {
    /// Number of networks, endpoints, peers, remotes and services that were added.
    pub added: usize,
    /// Number of objects that were modified in place, keeping their devices or identity.
    pub changed: usize,
    /// Number of objects that were removed.
    pub removed: usize,
    /// One message for each object created at run time that is inactive with the new file.
    pub left_out: Vec<String>,
    /// Keys of `[host]` whose new values take effect after a restart.
    pub needs_restart: Vec<String>,
    /// One message for each device or name that the file refers to and that does not exist yet.
    #[serde(default)]
    pub waiting: Vec<String>,
}

impl Daemon {
    /// Takes up the changed configuration file.
    ///
    /// # Errors
    ///
    /// [`enum@Error`]; a file that is wrong changes nothing.
    pub fn reload(&mut self) -> Result<Reloaded, Error> {
        let (config, routings) = Config::load_with_routing(&self.path)?;
        let before = std::mem::replace(&mut self.routings, routings);
        self.apply_file(config).inspect_err(|_| self.routings = before)
    }

    fn apply_file(&mut self, config: Config) -> Result<Reloaded, Error> {
        let manual = StaticSa::load(&config, self.switch.cores().len())?;
        let stored = self.stored_beside(&config);
        let objects = stored.values().cloned().collect();
        let (plan, census, skipped) =
            self.plan_around(&config, objects, |object| self.is_unplaced(object))?;
        let reloaded = Reloaded {
            left_out: skipped.iter().map(ToString::to_string).collect(),
            needs_restart: self.host.keys_needing_restart(&config.host),
            ..count_changes(&plan.changes)
        };
        let before = std::mem::replace(&mut self.switch.manual, manual);
        self.switch.host_network.settings = config.outside.clone();
        if let Err(error) = self.carry_out(plan, &[]) {
            self.switch.host_network.settings = self.config.outside.clone();
            self.switch.manual = before;
            return Err(error);
        }
        self.switch.renew_way_out();
        let done = self.switch.leave_shared_link(true).and_then(|()| self.switch.secure());
        self.followed(done)?;
        (self.config, self.census, self.skipped) = (config, census, skipped);
        self.keep_stored(stored);
        self.follow_again();
        self.follow_sharing();
        self.warn_of_skipped();
        self.warn_of_mistakes();
        for key in &reloaded.needs_restart {
            tracing::warn!(key, "the new value takes effect after a restart");
        }
        let Reloaded { added, changed, removed, .. } = reloaded;
        tracing::info!(added, changed, removed, "reloaded");
        let ports = self.switch.ports.iter().filter_map(|(_, port)| {
            port.reason()
                .map(|reason| format!("{} is waiting for its device: {reason}", port.name()))
        });
        let waiting = ports.chain(unresolved_references(self.switch.inventory.model())).collect();
        Ok(Reloaded { waiting, ..reloaded })
    }
}

fn count_changes(changes: &[Change]) -> Reloaded {
    let mut reloaded = Reloaded::default();
    for change in changes.iter().filter(|change| !change.is_of_host_port()) {
        match change {
            Change::NetworkAdded(_)
            | Change::EndpointAdded(_)
            | Change::PeerAdded(_)
            | Change::RemoteAdded(_)
            | Change::ServiceAdded(_) => reloaded.added += 1,
            Change::NetworkRemoved(_)
            | Change::EndpointRemoved(_)
            | Change::PeerRemoved(_)
            | Change::RemoteRemoved(_)
            | Change::ServiceRemoved(_) => reloaded.removed += 1,
            Change::NetworkChanged { .. }
            | Change::EndpointChanged { .. }
            | Change::PeerChanged { .. }
            | Change::RemoteChanged { .. }
            | Change::ServiceChanged { .. } => reloaded.changed += 1,
            Change::UnderlayAdded(_)
            | Change::UnderlayRemoved(_)
            | Change::UnderlayChanged { .. } => {}
            // They come and go with their networks.
            Change::UplinkAdded(_) | Change::UplinkRemoved(_) | Change::UplinkChanged { .. } => {}
        }
    }
    reloaded
}
