//! The assignment of AF_XDP receive queues to workers, for any number of either.
//!
//! Queues are assigned round-robin. A worker serves all of its queues as one port, and transmits on
//! the first. A worker without a queue hands its packets to one that has a queue.

use dataplane::engine::Placement;
use dataplane::ids::WorkerId;
use dataplane::port::af_xdp::AfXdp;
use dataplane::port::bundle::Bundle;
use dataplane::port::shared::Shared;
use dataplane::port::{Port, af_packet, udp};
use netdev::ethtool::Queues;

use super::{BackendReason, IoBackend, OpenRequest, OpenedBackend};

#[derive(Default)]
pub(super) struct Sockets {
    /// How many workers serve queues: queue `n` belongs to worker `n % owners`.
    pub(super) worker_count: usize,
    /// The AF_XDP queues of all the port's devices, in order.
    pub(super) queues: Vec<AfXdp>,
    /// One packet socket per worker for transmitting, if the queues are on lower devices: the
    /// kernel then picks the bond member and adds the VLAN tag.
    pub(super) tx_sockets: Vec<af_packet::Queue>,
    /// A packet socket for broadcast and multicast frames on a parent device, which the XDP program
    /// passes to the kernel.
    pub(super) multicast_socket: Option<af_packet::Queue>,
    /// Each worker's queue for unencrypted VXLAN, if the XDP program redirects only ESP and leaves
    /// VXLAN to the kernel's VXLAN device, where it can be offloaded.
    pub(super) vxlan_queues: Vec<Box<dyn Port>>,
}

/// How many workers serve a device whose AF_XDP sockets also transmit. A socket transmits on the TX
/// queue with the same number as its RX queue, so each worker's first queue must exist in both
/// directions.
pub(super) fn duplex_worker_count(queues: Queues, workers: usize) -> usize {
    (queues.receive.min(queues.send) as usize).min(workers).max(1)
}

impl Sockets {
    pub(super) fn next_worker(&self) -> usize {
        self.queues.len() % self.worker_count
    }

    /// Closes the queues from index `first` on, which are not attached to a worker yet.
    pub(super) fn close_from(&mut self, first: usize, request: &OpenRequest<'_>) {
        for (number, queue) in (first..).zip(self.queues.split_off(first)) {
            request.workers[number % self.worker_count].close(Box::new(queue));
        }
    }

    /// Combines each worker's sockets into one port queue. If a worker has no sockets, its queue of
    /// the VXLAN slow-path TAP is closed, so that the kernel stops using it.
    pub(super) fn into_placements(
        self,
        workers: usize,
        mut devices: Vec<IoBackend>,
        why: BackendReason,
    ) -> OpenedBackend {
        let Self { worker_count, queues, tx_sockets, mut multicast_socket, vxlan_queues } = self;
        let backend = if tx_sockets.is_empty() {
            devices.remove(0)
        } else {
            IoBackend::Lower { devices, why }
        };
        let mut by_worker: Vec<Vec<Box<dyn Port>>> = (0..workers).map(|_| Vec::new()).collect();
        for (sockets, sender) in by_worker.iter_mut().zip(tx_sockets) {
            sockets.push(Box::new(sender));
        }
        for (number, queue) in queues.into_iter().enumerate() {
            by_worker[number % worker_count].push(Box::new(queue));
        }
        let mut vxlan_queues = vxlan_queues.into_iter();
        let to_placement = |(worker, mut sockets): (usize, Vec<Box<dyn Port>>)| {
            let xdp_port = match (sockets.len(), multicast_socket.take()) {
                (0, _) => {
                    return Placement::At(WorkerId(
                        u8::try_from(worker % worker_count).unwrap_or(0),
                    ));
                }
                (1, None) => sockets.remove(0),
                (_, None) => Box::new(Bundle::new(sockets)),
                (_, Some(groups)) => Box::new(Shared::new(Bundle::new(sockets), groups)),
            };
            Placement::Here(vxlan_queues.next().into_iter().fold(xdp_port, udp::beside))
        };
        OpenedBackend {
            placements: by_worker.into_iter().enumerate().map(to_placement).collect(),
            backend,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_rx_queue_is_assigned_to_a_worker_with_a_tx_queue() {
        for (receive, send, workers, owners) in [
            (5, 5, 2, vec![0, 1, 0, 1, 0]),
            (2, 8, 4, vec![0, 1]),
            (4, 2, 4, vec![0, 1, 0, 1]),
            (3, 1, 2, vec![0, 0, 0]),
        ] {
            let count = duplex_worker_count(Queues { receive, send }, workers);
            assert_eq!((0..owners.len()).map(|n| n % count).collect::<Vec<_>>(), owners);
        }
    }
}
