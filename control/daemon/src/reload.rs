//! Reloads of the configuration file: their preview, their application and their rollback.
//!
//! All three make one plan and one [report](Reloaded) of it, so a preview cannot differ from the
//! reload that follows.

mod changes;
mod costs;
mod file_status;
mod refusals;
mod report;
mod rollback;

use std::time::Duration;

use base::systemd::tell_systemd;
use base::unix_socket::access::AllowedClients;
use base::unix_socket::grant_read_only_access;
use config::{Configuration, HostConfig};
use model::Skipped;
use model::check::unresolved_references;
use sd_notify::NotifyState;
use switch::{Switch, SwitchError};

use crate::export::table::adopted;
use crate::reconcile::FilePlan;
use crate::{Daemon, Error, kind};
pub use file_status::{FileState, FileStatus};
pub use report::{Action, Cost, CostKind, ObjectChange, ObjectKind, Reloaded};
pub(crate) use rollback::Rollback;

/// The longest time that a reload can await its confirmation.
pub const MAX_CONFIRM_TIMEOUT: Duration = Duration::from_hours(24);

/// Calls `reload`, and notifies systemd before and after.
pub(crate) fn notifying_systemd<T>(reload: impl FnOnce() -> T) -> T {
    if let Ok(now) = NotifyState::monotonic_usec_now() {
        tell_systemd(&[NotifyState::Reloading, now]);
    }
    let result = reload();
    tell_systemd(&[NotifyState::Ready]);
    result
}

/// Applies the keys of `[host]` that need no restart.
pub(crate) fn apply_host_keys(switch: &mut Switch, host: &HostConfig) -> Result<(), SwitchError> {
    switch.host_network.last_drop_is_policy = host.last_drop_is_policy;
    switch.lans.set_probe_addresses(host.probe_addresses);
    switch.tunnels.set_keepalive_interval(host.keepalive.duration());
    switch.host_network.routes_swarm_subnets = host.route_swarm_subnets;
    switch.set_cluster_dns(host.cluster_dns)?;
    switch.set_reject_outgoing(host.reject_outgoing)?;
    switch.set_busy_poll(host.busy_poll)?;
    switch.set_dedicated_cores(host.dedicated_cores)
}

impl Daemon {
    /// What [`Self::reload`] would do, or why it would fail. Nothing changes.
    pub fn preview_reload(&self) -> Result<Reloaded, Error> {
        let planned = self.plan_reload(Configuration::load(&self.config_path)?)?;
        let waiting = unresolved_references(planned.model());
        let confirm_seconds = self.rollback.seconds_left();
        Ok(Reloaded { waiting, confirm_seconds, ..self.report(&planned) })
    }

    /// Reloads the configuration file. An invalid file changes nothing.
    pub fn reload(&mut self) -> Result<Reloaded, Error> {
        self.reload_with(None)
    }

    /// Like [`Self::reload`]. With a `timeout`, the previous configuration returns unless
    /// [`Self::confirm_reload`] is called within that time. Without, a running timer goes on.
    pub fn reload_with(&mut self, timeout: Option<Duration>) -> Result<Reloaded, Error> {
        let file = Configuration::load(&self.config_path)?;
        self.rollback.check_state_directory(&file, timeout)?;
        let planned = self.plan_reload(file)?;
        // The timer is stored first, so that no crash leaves the new file without it.
        let replaced = self.rollback.arm(&self.local, &planned, timeout)?;
        let is_trial = replaced.is_some();
        let result = self.apply_file(planned);
        match (&result, replaced) {
            // The change is stored, and the next start applies it.
            (Ok(_) | Err(Error::Switch(_)), Some(_)) => {}
            (Err(_), Some(replaced)) => self.rollback.reset_to(replaced),
            (Err(_), None) => {}
            (Ok(_), None) => {
                self.rollback.forget_or_log();
                self.local.prune_backend_states();
                self.adopt_objects();
            }
        }
        let confirm_seconds = is_trial.then(|| self.rollback.seconds_left().unwrap_or(0));
        let reloaded = Reloaded { confirm_seconds, ..result? };
        let Reloaded { added, changed, removed, .. } = reloaded;
        tracing::info!(added, changed, removed, confirm_seconds, "reloaded");
        Ok(reloaded)
    }

    /// Plans a new version of the file, unless that is refused.
    pub(crate) fn plan_reload(&self, file: Configuration) -> Result<FilePlan, Error> {
        self.check_floating_of_file(&file)?;
        let objects = self.cluster.objects_to_keep(&self.local, &file);
        let planned = self.local.plan_file(&self.cluster.state, file, objects)?;
        self.refuse_disconnections(&planned)?;
        refusals::refuse_new_engine_devices(self.local.model(), planned.model())?;
        self.refuse_lan_subnets(&planned.file.peers, planned.model())?;
        Ok(planned)
    }

    pub(crate) fn report(&self, planned: &FilePlan) -> Reloaded {
        let adopted = adopted(&planned.file, planned.model(), self.local.objects());
        let is_adopted =
            |it: &Skipped| kind::overridden(it).is_some_and(|id| adopted.contains(&id));
        let left_out = planned.skipped().iter().filter(|skipped| !is_adopted(skipped));
        Reloaded {
            left_out: left_out.map(ToString::to_string).collect(),
            needs_restart: self.local.host().keys_needing_restart(&planned.file.host),
            ..Reloaded::of(changes::between(&self.local, planned))
        }
    }

    fn apply_file(&mut self, planned: FilePlan) -> Result<Reloaded, Error> {
        let reloaded = self.report(&planned);
        let (host, key_exchange_port) = (planned.file.host.clone(), planned.file.encryption.port);
        let Self { local, cluster, .. } = self;
        local.apply_file(&mut cluster.state, planned)?;
        grant_read_only_access(&AllowedClients::of_host(&host.viewers), &local.host().api);
        let result = apply_host_keys(&mut local.switch, &host);
        local.exit_on_error(result)?;
        local.switch.tunnels.set_key_exchange_port(key_exchange_port);
        // A start leaves the host's routes and rules to its first plan.
        local.switch.route_swarm_subnets(host.route_swarm_subnets);
        cluster.on_objects_replaced(local);
        cluster.resync(local);
        local.update_key_peers();
        local.log_skipped_objects();
        local.log_config_warnings();
        for key in &reloaded.needs_restart {
            tracing::warn!(key, "the new value takes effect after a restart");
        }
        let ports = local.switch.ports.iter().filter_map(|(_, port)| {
            Some(format!("{} is waiting for its device: {}", port.name(), port.reason()?))
        });
        let waiting = ports.chain(unresolved_references(local.model())).collect();
        Ok(Reloaded { waiting, ..reloaded })
    }
}
