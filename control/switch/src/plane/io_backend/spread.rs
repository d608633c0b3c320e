//! The assignment of AF_XDP receive queues to workers, for any number of either.
//!
//! Queues are dealt out round-robin. A worker serves all of its queues as one port, and transmits
//! by the first. A worker without a queue hands its packets to one that has.

use dataplane::device::ethtool::Queues;
use dataplane::engine::Placement;
use dataplane::ids::WorkerId;
use dataplane::port::af_xdp::AfXdp;
use dataplane::port::bundle::Bundle;
use dataplane::port::shared::Shared;
use dataplane::port::{Port, af_packet, udp};

use super::{BackendReason, IoBackend, OpenRequest, Opened};

/// How many workers serve queues: queue `n` belongs to worker `n % owners`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Spread {
    pub(super) owners: usize,
}

/// The sockets of one port.
#[derive(Default)]
pub(super) struct Sockets {
    pub(super) spread: Spread,
    /// The queues of all its devices, in order.
    pub(super) queues: Vec<AfXdp>,
    /// One per worker, where queues are on lower devices: the kernel picks the bond's member and
    /// adds the VLAN tag.
    pub(super) senders: Vec<af_packet::Queue>,
    /// Receives broadcast and multicast on a parent, which the XDP program leaves to the kernel.
    pub(super) groups: Option<af_packet::Queue>,
    /// By worker, if the XDP program takes only ESP, which workers have to handle anyway. Clear VXLAN
    /// is then offloaded through the kernel's VXLAN device, as it is without AF_XDP.
    pub(super) clear: Vec<Box<dyn Port>>,
}

impl Spread {
    /// For a device whose AF_XDP sockets transmit too. A socket transmits by the queue with the
    /// number of its receive queue, so each owner's first queue has to exist in both directions.
    pub(super) fn direct(queues: Queues, workers: usize) -> Self {
        let both = usize::try_from(queues.receive.min(queues.send)).unwrap_or(usize::MAX);
        Self { owners: both.min(workers).max(1) }
    }

    /// The worker that serves a queue.
    pub(super) fn owner(self, queue: usize) -> usize {
        queue % self.owners
    }
}

impl Sockets {
    /// Closes the queues from this one on, which no worker serves yet.
    pub(super) fn close_from(&mut self, first: usize, request: &OpenRequest<'_>) {
        for (number, queue) in (first..).zip(self.queues.split_off(first)) {
            request.workers[self.spread.owner(number)].close(Box::new(queue));
        }
    }

    /// Joins each worker's sockets. A worker without any has its `clear` queue closed, and the TAP stops using that.
    pub(super) fn finish(
        self,
        workers: usize,
        mut devices: Vec<IoBackend>,
        why: BackendReason,
    ) -> Opened {
        let Self { spread, queues, senders, mut groups, clear } = self;
        let backend =
            if senders.is_empty() { devices.remove(0) } else { IoBackend::Lower { devices, why } };
        let mut members: Vec<Vec<Box<dyn Port>>> = (0..workers).map(|_| Vec::new()).collect();
        for (own, sender) in members.iter_mut().zip(senders) {
            own.push(Box::new(sender));
        }
        for (number, queue) in queues.into_iter().enumerate() {
            members[spread.owner(number)].push(Box::new(queue));
        }
        let mut clear = clear.into_iter();
        let place = |(worker, mut own): (usize, Vec<Box<dyn Port>>)| {
            let raw = match (own.len(), groups.take()) {
                (0, _) => {
                    return Placement::At(WorkerId(
                        u8::try_from(spread.owner(worker)).unwrap_or(0),
                    ));
                }
                (1, None) => own.remove(0),
                (_, None) => Box::new(Bundle::new(own)),
                (_, Some(groups)) => Box::new(Shared::new(Bundle::new(own), groups)),
            };
            Placement::Here(clear.next().into_iter().fold(raw, udp::beside))
        };
        Opened { placements: members.into_iter().enumerate().map(place).collect(), backend }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_queue_has_an_owner_that_can_transmit() {
        for (receive, send, workers, owners) in [
            (5, 5, 2, vec![0, 1, 0, 1, 0]),
            (2, 8, 4, vec![0, 1]),
            (4, 2, 4, vec![0, 1, 0, 1]),
            (3, 1, 2, vec![0, 0, 0]),
        ] {
            let spread = Spread::direct(Queues { receive, send }, workers);
            assert_eq!((0..owners.len()).map(|n| spread.owner(n)).collect::<Vec<_>>(), owners);
        }
    }
}
