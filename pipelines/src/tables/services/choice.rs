//! Chooses the backend of a new connection.

use std::sync::atomic::Ordering;

use dataplane::ids::MacAddr;

use super::{Algorithm, Backend, RoundRobin, Service};
use crate::packet::address::Socket;

impl Service {
    /// The backends to try for a new connection to `listener`, in order of preference. A draining
    /// backend is included if the ingress host has selected it (`remote_choice`), since that host
    /// may not know of the drain yet. With affinity, an external client gets the same backend on
    /// every host. The hash must match `dataplane/xdp/services.h`.
    pub(crate) fn backend_order(
        &self,
        [client, listener]: [Socket; 2],
        last: Option<Socket>,
        is_external: bool,
        remote_choice: Option<MacAddr>,
    ) -> impl Iterator<Item = &Backend> {
        let has_affinity = self.settings.affinity.is_some();
        let flow_hash = if has_affinity {
            Socket { port: 0, ..client }.stable_hash()
        } else {
            // Include the listener, so that connections from one source port to several hosts
            // spread over backends instead of clashing.
            client.stable_hash() ^ listener.stable_hash()
        };
        let hashed_index = || self.maglev.as_ref().map_or(0, |ring| ring.pick(flow_hash));
        let first_index =
            last.and_then(|last| self.affine_index(last)).unwrap_or_else(|| {
                match self.settings.algorithm {
                    Algorithm::Maglev => hashed_index(),
                    Algorithm::RoundRobin => self
                        .round_robin
                        .as_ref()
                        .and_then(RoundRobin::next)
                        .unwrap_or_else(hashed_index),
                    Algorithm::LeastConnections if has_affinity && is_external => hashed_index(),
                    Algorithm::LeastConnections => self.least_loaded().unwrap_or_else(hashed_index),
                }
            });
        let (before, rest) =
            self.backends.split_at(first_index.checked_rem(self.backends.len()).unwrap_or(0));
        let backends = rest.iter().chain(before);
        backends.filter(move |backend| backend.weight > 0 || Some(backend.mac) == remote_choice)
    }

    /// Whether the choice of a backend depends on no count of connections.
    #[inline(always)]
    pub(crate) fn chooses_by_hash(&self) -> bool {
        self.settings.algorithm == Algorithm::Maglev
    }

    /// The index of the backend that a client has `last` used, at any port of the service.
    pub(crate) fn affine_index(&self, last: Socket) -> Option<usize> {
        let has_address = |backend: &Backend| backend.socket.address == last.address;
        self.backend_index(last).or_else(|| self.backends.iter().position(has_address))
    }

    /// The backend with the fewest connections relative to its weight.
    fn least_loaded(&self) -> Option<usize> {
        let loads = self.conn_counts.iter().map(|load| u64::from(load.load(Ordering::Relaxed)));
        let backend_loads = (0..).zip(self.backends.iter().zip(loads));
        let candidates = backend_loads.filter(|(_, (backend, _))| backend.weight > 0);
        // Fixed point with 16 fraction bits, so that weights matter from the first connection on.
        let weighted_load = |load: u64, weight: u16| ((load + 1) << 16) / u64::from(weight);
        candidates
            .min_by_key(|(_, (backend, load))| weighted_load(*load, backend.weight))
            .map(|(n, _)| n)
    }

    pub(crate) fn count_connection(&self, backend: Socket) {
        if self.settings.algorithm == Algorithm::LeastConnections
            && let Some(index) = self.backend_index(backend)
        {
            self.conn_counts[index].fetch_add(1, Ordering::Relaxed);
        }
    }
}
