//! Periodic work for the peers whose addresses can change: those behind NAT, and those with a host
//! name.

use std::collections::BTreeMap;
use std::time::Instant;

use config::PeerAddress;
use switch::SwitchError;
use switch::plane::sum;

use super::{ClusterHooks, LocalState};
use crate::Error;

impl LocalState {
    /// Sends keepalives, renews the keys of peers that stay silent, and applies new addresses.
    pub(crate) fn maintain_peers(
        &mut self,
        cluster: &mut impl ClusterHooks,
    ) -> Result<(), SwitchError> {
        self.keys.expire_previous_sas(&mut self.switch)?;
        let state_dir = self.host().state.clone();
        if self.keys.follow_replacement(&state_dir, &self.switch) {
            self.update_key_peers();
        }
        for peer in self.switch.maintain_tunnels()? {
            self.keys.thread.rekey(peer);
        }
        let names = self.activity_by_host_name();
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

    /// For each name, a number that grows while its peers are known to be at their addresses.
    fn activity_by_host_name(&self) -> BTreeMap<String, u64> {
        let mut names = BTreeMap::new();
        for peer in self.model().dynamic_peers() {
            let PeerAddress::Name(name) = &peer.spec.address else { continue };
            let counters = self.switch.plane.tunnel_counters(peer.id);
            *names.entry(name.clone()).or_default() += counters
                .map_or(0, |counters| sum(counters, |worker| worker.rx_packets.read()))
                + self.switch.tunnels.quiet_seconds(peer.id);
        }
        names
    }
}
