//! Reloading the configuration file, with notifications to systemd.

use base::systemd::tell_systemd;
use base::unix_socket::access::AllowedClients;
use base::unix_socket::grant_read_only_access;
use config::{Configuration, HostConfig};
use model::check::unresolved_references;
use model::objects::Change;
use sd_notify::NotifyState;
use serde::{Deserialize, Serialize};
use switch::{Switch, SwitchError};

use crate::{Daemon, Error};

/// Reloads the configuration file, and notifies systemd before and after. An invalid file
/// changes nothing.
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

/// Applies the keys of `[host]` that need no restart.
pub(crate) fn apply_host_keys(switch: &mut Switch, host: &HostConfig) -> Result<(), SwitchError> {
    switch.host_network.last_drop_is_policy = host.last_drop_is_policy;
    switch.set_probe_addresses(host.probe_addresses);
    switch.set_keepalive_interval(host.keepalive.duration());
    switch.host_network.routes_swarm_subnets = host.route_swarm_subnets;
    switch.set_cluster_dns(host.cluster_dns)?;
    switch.set_reject_outgoing(host.reject_outgoing)?;
    switch.set_busy_poll(host.busy_poll)?;
    switch.set_dedicated_cores(host.dedicated_cores)
}

impl Daemon {
    /// Reloads the configuration file. An invalid file changes nothing.
    pub fn reload(&mut self) -> Result<Reloaded, Error> {
        let file = Configuration::load(&self.config_path)?;
        self.check_floating_of_file(&file)?;
        let (host, key_exchange_port) = (file.host.clone(), file.encryption.port);
        let Self { local, cluster, .. } = self;
        let objects = cluster.objects_to_keep(local, &file);
        let (changes, skipped) = local.apply_config(&mut cluster.state, file, objects)?;
        grant_read_only_access(&AllowedClients::of_host(&host.viewers), &local.host().api);
        let result = apply_host_keys(&mut local.switch, &host);
        local.exit_on_error(result)?;
        local.switch.set_key_exchange_port(key_exchange_port);
        // A start leaves the host's routes and rules to its first plan.
        local.switch.route_swarm_subnets(host.route_swarm_subnets);
        let reloaded = Reloaded {
            left_out: skipped.iter().map(ToString::to_string).collect(),
            needs_restart: local.host().keys_needing_restart(&host),
            ..count_changes(&changes)
        };
        cluster.on_objects_replaced(local);
        cluster.resync(local);
        local.update_key_peers();
        local.log_skipped_objects();
        local.log_config_warnings();
        for key in &reloaded.needs_restart {
            tracing::warn!(key, "the new value takes effect after a restart");
        }
        let Reloaded { added, changed, removed, .. } = reloaded;
        tracing::info!(added, changed, removed, "reloaded");
        let ports = local.switch.ports.iter().filter_map(|(_, port)| {
            Some(format!("{} is waiting for its device: {}", port.name(), port.reason()?))
        });
        let pending_notes = ports.chain(unresolved_references(local.model())).collect();
        Ok(Reloaded { waiting: pending_notes, ..reloaded })
    }
}

fn count_changes(changes: &[Change]) -> Reloaded {
    let mut counts = Reloaded::default();
    for change in changes.iter().filter(|change| !change.affects_host_port()) {
        match change {
            Change::NetworkAdded(_)
            | Change::EndpointAdded(_)
            | Change::PeerAdded(_)
            | Change::RemoteAdded(_)
            | Change::ServiceAdded(_) => counts.added += 1,
            Change::NetworkRemoved(_)
            | Change::EndpointRemoved(_)
            | Change::PeerRemoved(_)
            | Change::RemoteRemoved(_)
            | Change::ServiceRemoved(_) => counts.removed += 1,
            Change::NetworkChanged { .. }
            | Change::EndpointChanged { .. }
            | Change::PeerChanged { .. }
            | Change::RemoteChanged { .. }
            | Change::ServiceChanged { .. } => counts.changed += 1,
            // The underlay is not counted, and uplinks are added and removed with their networks.
            _ => {}
        }
    }
    counts
}
