//! Periodic work for the peers whose addresses can change: those behind NAT, and those with a host
//! name.

use std::collections::BTreeMap;
use std::time::Instant;

use config::PeerAddress;
use switch::SwitchError;

use super::{ClusterHooks, LocalState};
use crate::Error;

/// The rounds without a packet after which a peer may have moved.
const SILENT_ROUNDS: u32 = 5;

impl LocalState {
    /// Renews the keys of peers that stay silent, and applies new addresses.
    pub(crate) fn maintain_peers(
        &mut self,
        cluster: &mut impl ClusterHooks,
    ) -> Result<(), SwitchError> {
        self.keys.expire_previous_sas(&mut self.switch)?;
        let state_dir = self.host().state.clone();
        if self.keys.follow_replacement(&state_dir, &self.switch) {
            self.update_key_peers();
        }
        for peer in self.switch.tunnels.take_stale_peers() {
            self.keys.thread.rekey(peer);
        }
        let names = self.silence_by_host_name();
        let has_default_route = self.model().default_routes_of_peers().next().is_some();
        self.peer_names.needs_bypass = has_default_route;
        if self.peer_names.poll(&names, Instant::now()) {
            match self.replan(cluster) {
                Err(Error::Switch(error)) => return Err(error),
                Err(error) => {
                    tracing::error!(%error, "cannot apply the address of a peer's host name")
                }
                Ok(()) => {}
            }
        }
        // The key exchange accepts connections from the addresses that tunnels have followed.
        let mut paths = self.switch.peer_paths().negotiated_paths().values();
        if paths.any(|path| path.destination().is_some())
            || self.model().dynamic_peers().next().is_some()
        {
            self.update_key_peers();
        }
        Ok(())
    }

    /// For each name, whether all its peers are silent.
    fn silence_by_host_name(&self) -> BTreeMap<String, bool> {
        let mut names = BTreeMap::new();
        for peer in self.model().dynamic_peers() {
            let PeerAddress::Name(name) = &peer.spec.address else { continue };
            let liveness = self.switch.peer_paths().liveness(peer.id);
            *names.entry(name.clone()).or_insert(true) &= liveness.is_missing_for(SILENT_ROUNDS);
        }
        names
    }
}
