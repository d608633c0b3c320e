//! The daemon's part of a hot restart: exports its state in the old process, and imports it in the
//! new one. The protocol is described in [`crate::hot_restart`].

use std::collections::HashMap;
use std::iter;

use base::descriptors::FdList;
use cluster::raft::view::View;
use cluster::state::gossip_keys::GossipKeyring;
use keys::{Batch, Command, Direction, Identity};
use switch::sa::end::SaEnd;
use switch::sa::handoff::HandoffSa;
use tokio::sync::mpsc::UnboundedReceiver;

use crate::Error;
use crate::cluster::ClusterSync;
use crate::handoff::{FixedSettings, HandoffState};
use crate::keys::keying_spec;
use crate::reconcile::LocalState;

/// Exports or imports the local and the cluster state during a hot restart.
pub(crate) struct StateTransfer<'a> {
    pub(crate) local: &'a mut LocalState,
    pub(crate) cluster: &'a mut ClusterSync,
}

impl StateTransfer<'_> {
    pub(crate) fn export(
        self,
        sa_batches: &mut UnboundedReceiver<Batch>,
        files: &mut FdList,
    ) -> Result<(HandoffState, Vec<SaEnd>), super::Error> {
        let Self { local, cluster } = self;
        let keys = local.keys.stop();
        // The key exchange thread has stopped, so the queued batches are its last SA changes. They
        // are applied before the export.
        let queued_batches = iter::from_fn(|| sa_batches.try_recv().ok()).collect();
        local.switch.install_negotiated_sas(queued_batches).map_err(Error::Switch)?;
        // The new process would keep these, since they are in no saved state of the key exchange.
        local.keys.previous_sas.remove(&mut local.switch).map_err(Error::Switch)?;
        // The new process starts its own cluster thread, and takes over gossip at the commit.
        cluster.state.thread.end_except_gossip();
        local.close_store();
        local.switch.host_network.flush_conntrack();
        let switch = &local.switch;
        let associations = switch.peer_paths().all_sas().map(|(peer, is_static, sa, end)| {
            let first_iv = end.first_iv_for_downgrade();
            (HandoffSa::of(peer, is_static, first_iv, end.direction(), sa), end)
        });
        let (associations, sa_ends) = associations.unzip();
        let (remote_records, services) = cluster.export_records(local);
        let peers = local.model().peers.values();
        let state = HandoffState {
            has_one_set_of_defaults: true,
            settings: Some(FixedSettings::from_host(local.host())),
            ids: Some(switch.inventory.export_ids()),
            plane: Some(switch.plane.export_handoff(&switch.ports, switch.cores(), files)?),
            keys,
            associations,
            mtus: switch.peer_paths().mtus().iter().map(|(peer, mtu)| (peer.0, *mtu)).collect(),
            paths: switch
                .peer_paths()
                .negotiated_paths()
                .iter()
                .map(|(peer, path)| (peer.0, *path))
                .collect(),
            liveness: peers.map(|it| (it.id.0, switch.peer_paths().liveness(it.id))).collect(),
            resolved_names: local.peer_names.resolved.clone(),
            failing: switch.failing(),
            view: Some(View { ring: GossipKeyring::default(), ..cluster.shared().view.clone() }),
            remote_records,
            services,
            sends_commit: true,
            keeps_gossip: true,
            ..HandoffState::default()
        };
        Ok((state, sa_ends))
    }

    pub(crate) fn roll_back(self) -> Result<(), Error> {
        let Self { local, cluster } = self;
        let state_dir = local.host().state.clone();
        let identity = Identity::open(&state_dir)?;
        local.keys.restart(&identity, local.switch.cores().len(), &state_dir)?;
        local.update_key_peers();
        cluster.restart_thread(local, identity)?;
        local.switch.reapply_host_rules();
        Ok(())
    }

    /// Installs the old process's SAs. Returns one entry per element of `sas`: the installed SA, or
    /// `None` if none has the same key.
    pub(crate) fn import_sas(self, sas: &[HandoffSa]) -> Result<Vec<Option<SaEnd>>, Error> {
        // Only peers that still share an encrypted network keep their negotiated SAs.
        let peers = keying_spec(self.local.config(), self.local.model(), &self.local.switch).peers;
        self.local.switch.retain_paths(&peers);
        let batches = peers.into_iter().map(|peer| {
            let negotiated_sas = sas.iter().filter(|sa| sa.peer == peer.id.port.0 && !sa.is_given);
            Batch::inherited(peer.id, negotiated_sas.filter_map(install_command).collect())
        });
        self.local.switch.install_negotiated_sas(batches.collect()).map_err(Error::Switch)?;

        let installed_sas =
            self.local.switch.peer_paths().all_sas().map(|(peer, is_static, sa, end)| {
                ((peer.0, is_static, end.direction(), sa.spi), (sa, end))
            });
        let installed_sas: HashMap<_, _> = installed_sas.collect();
        let matching_sa = |old: &HandoffSa| {
            let sa = old.sa()?;
            let (new, end) =
                installed_sas.get(&(old.peer, old.is_given, old.direction(), sa.spi))?;
            (new.material.bytes() == sa.material.bytes()).then(|| end.clone())
        };
        let sa_ends: Vec<_> = sas.iter().map(matching_sa).collect();
        for end in sa_ends.iter().flatten().filter(|end| end.direction() == Direction::Outbound) {
            // The SA must not encrypt until it has the old process's sequence number.
            let _ = end.export_and_disable();
        }
        Ok(sa_ends)
    }

    pub(crate) fn finish_takeover(self) -> Result<(), Error> {
        let store_result = self.local.finish_takeover()?;
        self.cluster.resync(self.local);
        store_result
    }
}

fn install_command(inherited: &HandoffSa) -> Option<Command> {
    let sa = inherited.sa()?;
    Some(match inherited.direction() {
        Direction::Inbound => Command::InstallInbound(sa),
        Direction::Outbound => Command::InstallOutbound(sa),
    })
}
