//! Creates the daemon's parts, at a cold start or from the state of a hot restart.
//!
//! Both pass one readiness gate. Workers receive no packet until everything that this host knows is
//! in effect: its devices, tables, DNS names, firewall rules and any keys that are ready. Meanwhile
//! packets wait in the kernel, or the old process forwards them. The gate waits for no other
//! program, and at most a second for the keys of other hosts.

use std::path::Path;

use ::keys::Identity;
use base::descriptors::FdList;
use config::{Configuration, Crypto};
use dataplane::aead::Implementation;
use model::store::Store;
use switch::Switch;
use switch::plane::remove_strays;
use switch::sa::end::SaEnd;
use switch::sa::static_keys::StaticSa;

use crate::cluster::ClusterSync;
use crate::handoff::HandoffState;
use crate::keys::{KeyExchange, PreviousSas};
use crate::reconcile::LocalState;
use crate::reload::Rollback;
use crate::{Daemon, Error};

impl Daemon {
    /// Starts the switch from the configuration file at `path` and the stored state.
    /// It fails if the file is invalid, its objects cannot be allocated, the state cannot be read,
    /// or the data plane cannot start.
    pub fn start(path: &Path) -> Result<Self, Error> {
        let mut daemon = Self::start_from(path, HandoffState::default(), &mut FdList::default())?;
        daemon.cluster.resync(&mut daemon.local);
        daemon.follow_drain();
        daemon.maintain_lans().map_err(Error::Switch)?;
        daemon.open_gate()?;
        daemon.local.clean_private_namespaces();
        daemon.adopt_objects();
        for invalid in daemon.invalid_objects() {
            tracing::warn!("{invalid}");
        }
        Ok(daemon)
    }

    /// Starts the daemon from the old process's state in a hot restart, with the workers paused.
    /// Also returns the inherited SAs in their original order. An SA cannot encrypt until it is
    /// given the old process's sequence number.
    pub fn start_from_handoff(
        path: &Path,
        mut state: HandoffState,
        files: &mut FdList,
    ) -> Result<(Self, Vec<Option<SaEnd>>), Error> {
        let sas = std::mem::take(&mut state.associations);
        let liveness = std::mem::take(&mut state.liveness);
        let mut daemon = Self::start_from(path, state, files)?;
        daemon.follow_drain();
        let sa_ends = daemon.state_transfer().import_sas(&sas)?;
        daemon.local.switch.import_liveness(&liveness);
        daemon.open_gate()?;
        daemon.prepare_notices();
        Ok((daemon, sa_ends))
    }

    /// Lets the workers receive packets. In a hot restart they begin once the old process has
    /// paused.
    fn open_gate(&mut self) -> Result<(), Error> {
        self.maintain_floating();
        self.cluster.await_records(&mut self.local);
        self.local.keys.install_early_sas(&mut self.local.switch).map_err(Error::Switch)?;
        self.local.switch.open_gate().map_err(Error::Switch)
    }

    /// Creates the daemon and applies its initial configuration, but not yet the cluster view. The
    /// gate stays closed.
    pub(crate) fn start_from(
        path: &Path,
        inherited: HandoffState,
        files: &mut FdList,
    ) -> Result<Self, Error> {
        let (rollback, mut config) = Rollback::load(load_config(path)?)?;
        if let Some(settings) = inherited.settings {
            settings.apply_to(&mut config.host);
        }
        select_ciphers(config.host.crypto);
        let is_first_start = !Store::exists_in(&config.host.state);
        let mut store = Store::open(&config.host.state)?;
        if is_first_start {
            switch::init_lan_state(&config.host.state);
        }
        let mut stored = store.load()?;
        let plane = inherited.plane.map(|plane| (plane, files));
        let is_cold_start = plane.is_none();
        if !is_cold_start {
            store.hold();
        }
        crate::stored::migrate(&config, &stored, is_cold_start)?;
        let mut switch = Switch::launch(&config, plane).map_err(Error::Switch)?;
        switch.close_gate();
        let workers = switch.cores().len();
        switch.static_sas = StaticSa::load_all(&config, workers)?;
        crate::reload::apply_host_keys(&mut switch, &config.host).map_err(Error::Switch)?;
        if config.host.docker.is_some() && config.host.swarm.is_some() {
            switch.plane.dns_server().access().lock().expect_descriptions();
        }
        let has_rebooted = is_cold_start && crate::boot::has_changed(&config.host.state);
        if has_rebooted {
            crate::boot::discard_states(&config.host.state);
        }
        if is_cold_start {
            crate::attachments::remove_dead(
                &mut store,
                &mut stored,
                has_rebooted,
                switch.instance(),
            );
        }
        switch.restore_path_mtus(&inherited.mtus);
        switch.restore_paths(inherited.paths);
        switch.inherit_health(&config.host.state, &inherited.failing);
        let identity = Identity::open(&config.host.state)?;
        let mut keys = KeyExchange::start(&identity, workers, inherited.keys, &config.host.state)?;
        // In a hot restart, the old process would receive the packets of new SAs.
        if is_cold_start {
            keys.previous_sas = PreviousSas::claim(switch.plane.descriptor_store());
            keys.negotiate_early();
        }
        let mut cluster =
            ClusterSync::start(identity, &config.host, inherited.view, !is_cold_start)?;
        // Removing leftover TAPs is safe: their alias names this state directory, which the open
        // store locks against other daemons.
        if is_cold_start && let Err(error) = remove_strays(switch.instance()) {
            tracing::warn!(%error, "cannot remove stale devices of an earlier run");
        }
        let state_dir = config.host.state.clone();
        let mut local = LocalState::new(config, store, &mut stored, switch, keys)?;
        if has_rebooted && let Err(error) = crate::cluster::tasks::withdraw_all(&mut local) {
            tracing::warn!(%error, "cannot withdraw the swarm tasks of the last boot");
        }
        if is_cold_start {
            crate::boot::record(&state_dir);
        }
        local.peer_names.resolved = inherited.resolved_names;
        cluster.import_records(&mut local, inherited.remote_records, inherited.services);
        if is_cold_start {
            cluster.load_record_cache(&mut local);
        }
        cluster.hold_unknown_names(&local);
        cluster.mark_member_peers(&mut local);
        local.restore(&mut cluster.state, stored, inherited.ids)?;
        cluster.on_objects_replaced(&local);
        local.switch.restore_failing_backends(&inherited.failing).map_err(Error::Switch)?;
        rollback.store_or_log();
        let config_path = path.to_owned();
        let path_probes = Default::default();
        Ok(Self {
            config_path,
            local,
            cluster,
            guests: Default::default(),
            failover: crate::failover::Failover::restore(&state_dir)?,
            floating: crate::floating::Floating::restore(&state_dir),
            drain: crate::drain::Drain::restore(&state_dir)?,
            path_probes,
            rollback,
            logged_override: None,
            has_handed_over: false,
            network_names: Default::default(),
        })
    }
}

/// Loads the file. Its flaws stop only a host's first start. On a host that has run before, they
/// may have come with an upgrade, and must not take down the objects that have none.
fn load_config(path: &Path) -> Result<Configuration, Error> {
    let file = Configuration::load_with_flaws(path)?;
    if !Store::exists_in(&file.config.host.state) {
        return Ok(file.refusing_flaws()?);
    }
    for problem in file.flaws.iter().flat_map(|report| &report.problems) {
        let line = problem.place.as_ref().map(|place| place.line);
        tracing::error!(file = %path.display(), line, "{problem}");
    }
    Ok(file.config)
}

fn select_ciphers(crypto: Crypto) {
    match crypto {
        Crypto::Auto => Implementation::fastest().choose(),
        Crypto::AwsLc => Implementation::AwsLc.choose(),
        Crypto::IpsecMb if Implementation::IpsecMb.is_usable() => Implementation::IpsecMb.choose(),
        Crypto::IpsecMb => tracing::warn!(
            "`crypto = \"ipsec-mb\"` has no effect: no tested version of libIPSec_MB is installed, \
             the processor lacks AES-NI or AVX, or the self-test failed"
        ),
    }
    tracing::info!(implementation = %Implementation::chosen(), "ESP ciphers selected");
}
