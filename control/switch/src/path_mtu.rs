//! Starts and stops the path MTU prober as the underlay changes, and gives it the peers.

use std::net::IpAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Instant;

use model::{Model, Underlay};
use protocols::pmtu::{Options, Prober, Timing};

use crate::plane::{Plane, sum};

/// Holds the path MTU prober while the underlay has an address.
#[derive(Default)]
pub(crate) struct PmtuTracker {
    sounding: Option<(Ends, Rc<Prober>)>,
    /// The bytes sent to all peers, and when that number last changed.
    traffic: (u64, Option<Instant>),
}

/// This host's address on the underlay, and the UDP port of VXLAN.
type Ends = (IpAddr, u16);

impl PmtuTracker {
    /// Takes up from where paths lead, and to whom.
    pub(crate) fn follow(&mut self, model: &Model) {
        let is_there = |underlay: &&Arc<Underlay>| !underlay.address.is_unspecified();
        let Some(underlay) = model.underlay.as_ref().filter(is_there) else {
            self.sounding = None;
            return;
        };
        self.begin(underlay);
        if let Some((_, prober)) = &self.sounding {
            prober.set_mtu(underlay.mtu.bytes());
            for peer in model.peers.values() {
                prober.insert(peer.id, peer.spec.address);
            }
        }
    }

    /// Tells the prober which paths are in use. To be called about once a second.
    pub(crate) fn note_traffic(&mut self, model: &Model, plane: &Plane) {
        let mut total = 0;
        for peer in model.peers.values() {
            let Some(counters) = plane.tunnel_counters(peer.id) else { continue };
            let sent_bytes = sum(counters, |own| own.tx_bytes.read());
            self.prober().inspect(|prober| prober.note_traffic(peer.id, sent_bytes));
            total += sent_bytes;
        }
        if total != self.traffic.0 {
            self.traffic = (total, Some(Instant::now()));
        }
    }

    pub(crate) fn last_traffic(&self) -> Option<Instant> {
        self.traffic.1
    }

    /// Who sounds at the moment.
    pub(crate) fn prober(&self) -> Option<&Rc<Prober>> {
        self.sounding.as_ref().map(|(_, prober)| prober)
    }

    /// Sounds from where this underlay begins. Without sockets for it, paths are taken to carry what
    /// the device does.
    fn begin(&mut self, underlay: &Underlay) {
        let ends = (underlay.address, underlay.spec.vxlan_port);
        if self.sounding.as_ref().is_some_and(|(before, _)| *before == ends) {
            return;
        }
        let (address, port) = ends;
        let options =
            Options { address, port, mtu: underlay.mtu.bytes(), timing: Timing::default() };
        // The system had random numbers when the switch was started.
        let random = || super::random().unwrap_or_default();
        let prober = Prober::open(options, random);
        let prober = prober.inspect_err(|error| {
            tracing::warn!(%error, "cannot start path MTU discovery");
        });
        self.sounding = prober.ok().map(|prober| (ends, Rc::new(prober)));
    }
}
