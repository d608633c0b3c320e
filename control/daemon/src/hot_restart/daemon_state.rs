//! The daemon's part of a hot restart: exports its state in the old process, and imports it in the
//! new one. The protocol is described in [`crate::hot_restart`].

use std::collections::HashMap;
use std::iter;
use std::path::Path;

use base::descriptors::FdList;
use cluster::ClusterEvent;
use cluster::raft::view::View;
use cluster::state::gossip_keys::GossipKeyring;
use keys::{Batch, Command, Direction, Identity, PeerId};
use switch::plane::remove_forgotten;
use switch::sa::end::SaEnd;
use switch::sa::handoff::HandoffSa;
use tokio::sync::mpsc::UnboundedReceiver;

use crate::hot_restart::{self, FixedSettings, HandoffState};
use crate::keys::KeyExchange;
use crate::{Daemon, Error};

impl Daemon {
    /// All that the next heddle needs but the sockets at which this one is asked, with copies of descriptors, and the ends of security associations whose progress
    /// it gets last. What one process alone can have open is closed, until [`stay`](Self::stay).
    ///
    /// # Errors
    ///
    /// [`enum@hot_restart::Error`]. The caller must then call `stay` as well.
    pub fn bequeath(
        &mut self,
        agreements: &mut UnboundedReceiver<Batch>,
        files: &mut FdList,
    ) -> Result<(HandoffState, Vec<SaEnd>), hot_restart::Error> {
        let keys = self.keys.save();
        // What was agreed on before counts, and nothing else comes.
        let agreed = iter::from_fn(|| agreements.try_recv().ok()).collect();
        self.agree(agreed).map_err(Error::Switch)?;
        self.cluster.pause();
        self.store.close();
        let switch = &self.switch;
        let associations = switch.ways().ends().map(|(peer, is_given, sa, end)| {
            let first_iv = if let SaEnd::Outbound(end) = &end { end.first_iv() } else { 0 };
            (HandoffSa::of(peer, is_given, first_iv, end.direction(), sa), end)
        });
        let (associations, ends) = associations.unzip();
        let plane = switch.plane.bequeath(&switch.ports, switch.cores(), files)?;
        let estate = HandoffState {
            settings: Some(FixedSettings::of(&self.host)),
            register: Some(switch.inventory.register()),
            plane: Some(plane),
            keys,
            associations,
            mtus: switch.ways().mtus().iter().map(|(peer, mtu)| (peer.0, *mtu)).collect(),
            failing: switch.failing(),
            known: Some(View { ring: GossipKeyring::default(), ..self.known_of_cluster().clone() }),
            said: self.heard(),
            services: self.cluster.services_of_others(),
            ..HandoffState::default()
        };
        Ok((estate, ends))
    }

    /// Goes on after all, where nobody has taken over.
    ///
    /// # Errors
    ///
    /// Those of [`start`](Self::start) for keys and cluster.
    pub fn stay(&mut self) -> Result<(), Error> {
        let identity = Identity::open(&self.host.state)?;
        let saved = self.keys.saved();
        self.keys = KeyExchange::start(&identity, self.switch.cores().len(), saved)?;
        self.follow_sharing();
        let (thread, news, known) = cluster::Thread::start(identity, self.host.state.clone())?;
        self.cluster.resume(thread, news);
        // Managers say again what is new, but nobody that this host has been taken out of its cluster meanwhile.
        let known = known.map(|_| self.known_of_cluster().clone());
        self.follow_cluster([ClusterEvent::Cluster(known.unwrap_or_default())]);
        self.introduce();
        self.switch.renew_way_out();
        Ok(())
    }

    /// Begins with what another heddle leaves, which goes on meanwhile: the workers rest. Answers the ends of its
    /// security associations, in their order: none seals before it is told how far the other one has come.
    ///
    /// # Errors
    ///
    /// As [`start`](Self::start).
    pub fn succeed(
        path: &Path,
        mut estate: HandoffState,
        files: &mut FdList,
    ) -> Result<(Self, Vec<Option<SaEnd>>), Error> {
        let associations = std::mem::take(&mut estate.associations);
        let mut daemon = Self::begin(path, estate, &associations, files)?;
        daemon.agree(daemon.inherited(&associations)).map_err(Error::Switch)?;
        let ends = daemon.ends_of(&associations);
        for end in ends.iter().flatten().filter(|end| end.direction() == Direction::Outbound) {
            // It has the numbers of the other one's, and no count yet.
            let _ = end.give_away();
        }
        Ok((daemon, ends))
    }

    /// Takes up what the heddle before had for itself, and removes what nobody wants any more: the one that counts is this
    /// one now, and the other one has ended.
    ///
    /// # Errors
    ///
    /// The first thing that did not go; the rest is done.
    pub fn settle_in(&mut self) -> Result<(), Error> {
        let stored = self.store.release();
        let settled = self.switch.settle_in();
        self.clear_stale(&self.switch.inventory.model().clone());
        self.sweep();
        self.followed(settled)?;
        self.follow_again();
        Ok(stored?)
    }

    /// Removes what earlier runs have left in heddle's own namespaces and nobody wants any more.
    pub(crate) fn sweep(&mut self) {
        let endpoints = &self.switch.inventory.model().endpoints;
        let is_known = |name: &str| endpoints.contains_key(name);
        if let Err(error) = remove_forgotten(self.switch.instance(), is_known) {
            tracing::warn!(%error, "cannot remove stale devices of an earlier run");
        }
        if let Err(error) = self.switch.plane.backstage_mut().sweep() {
            tracing::warn!(%error, "cannot clean up heddle's private network namespace");
        }
    }

    /// What the heddle before has agreed on with those who still share an encrypted network with this host.
    fn inherited(&self, associations: &[HandoffSa]) -> Vec<Batch> {
        let batches = self.sharing().map(|peer: PeerId| {
            let own = associations.iter().filter(|one| one.peer == peer.port.0 && !one.is_given);
            let commands = own.filter_map(|association| {
                let sa = association.sa()?;
                Some(match association.direction() {
                    Direction::Inbound => Command::InstallInbound(sa),
                    Direction::Outbound => Command::InstallOutbound(sa),
                })
            });
            Batch::inherited(peer, commands.collect())
        });
        batches.collect()
    }

    /// The own end of each association that the heddle before has had, where it is made of the same secret.
    fn ends_of(&self, associations: &[HandoffSa]) -> Vec<Option<SaEnd>> {
        let own = self.switch.ways().ends();
        let own = own.map(|(peer, is_given, sa, end)| {
            ((peer.0, is_given, end.direction(), sa.spi), (sa, end))
        });
        let own: HashMap<_, _> = own.collect();
        let end = |association: &HandoffSa| {
            let sa = association.sa()?;
            let HandoffSa { peer, is_given, .. } = *association;
            let (found, end) = own.get(&(peer, is_given, association.direction(), sa.spi))?;
            (found.material.bytes() == sa.material.bytes()).then(|| end.clone())
        };
        associations.iter().map(end).collect()
    }
}
