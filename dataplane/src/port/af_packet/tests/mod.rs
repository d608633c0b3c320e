//! Packet sockets against real devices: veth pairs in namespaces of their own. Needs root.

mod fanout;
mod frames;
mod lifetime;
mod xdp_gro;

use netdev::testing::TempNetns;
use zerocopy::IntoBytes;

use super::Queue;
use super::socket::{self, Options};
use crate::counters::PortCounters;
use crate::ids::{MacAddr, PortId};
use crate::memory::{Packet, Pool};
use crate::offload::Offload;
use crate::port::{Port, ReceiveStatus, Refused};
use crate::test_packets::{gso_packet, pool};
use crate::time::Nanos;
use crate::wire::vnet::Header;

const UNICAST_MAC: MacAddr = MacAddr([0x02, 0x42, 0x0a, 0, 9, 0x41]);

/// A veth pair with packet sockets: `near` is in the switch's namespace, and `far` in a
/// container's.
struct Veth {
    switch: TempNetns,
    container: TempNetns,
    near_ifindex: u32,
    far_ifindex: u32,
    queues: Vec<Queue>,
    far_queue: Queue,
    receiver: Receiver,
}

impl Veth {
    fn new() -> Self {
        Self::with_options(Options::default())
    }

    /// Creates the veth pair, with `options` for the switch's sockets. IPv6 is disabled, so that
    /// the kernel sends no frames itself.
    fn with_options(options: Options) -> Self {
        let (switch, container) = (TempNetns::create(), TempNetns::create());
        let [near_ifindex, far_ifindex] = switch.add_veth("near", &container);
        for (namespace, name, index) in
            [(&switch, "near", near_ifindex), (&container, "eth0", far_ifindex)]
        {
            let path = format!("/proc/sys/net/ipv6/conf/{name}/disable_ipv6");
            namespace.run(|| std::fs::write(path, "1")).unwrap();
            namespace.netlink().set_up(index).unwrap();
        }
        let queues = open_queues(&switch, near_ifindex, options);
        let far_queue = open_queues(&container, far_ifindex, Options::default()).remove(0);
        let receiver =
            Receiver { pool: pool(4096, 67), counters: PortCounters::default(), batch: Vec::new() };
        let veth =
            Self { switch, container, near_ifindex, far_ifindex, queues, far_queue, receiver };
        veth.wait_until_running();
        veth
    }

    fn wait_until_running(&self) {
        self.switch.wait_until_running(self.near_ifindex);
        self.container.wait_until_running(self.far_ifindex);
    }

    fn send(&self, frame: &[u8], offload: Offload) {
        send(&self.far_queue, frame, offload);
    }

    /// Transmits a frame on the first queue of the switch's end of the veth.
    fn transmit(&mut self, frame: &[u8], offload: Offload) -> Refused {
        let mut packet = Packet::holding(&mut self.receiver.pool, PortId(3), frame).unwrap();
        packet.offload = offload;
        self.queues[0].transmit(&mut self.receiver.pool, &mut vec![packet])
    }

    /// Receives all pending frames from all queues of the switch's end of the veth.
    fn drain(&mut self) -> Vec<(Vec<u8>, Offload)> {
        self.queues.iter_mut().flat_map(|queue| self.receiver.drain(queue)).collect()
    }
}

struct Receiver {
    pool: Pool,
    counters: PortCounters,
    batch: Vec<Packet>,
}

impl Receiver {
    /// Polls a queue until its status is not `More`, as a worker does.
    fn poll(&mut self, queue: &mut Queue) -> ReceiveStatus {
        let receive =
            || queue.receive(&mut self.pool, &mut self.batch, 67, Nanos(0), &self.counters);
        std::iter::repeat_with(receive).find(|status| *status != ReceiveStatus::More).unwrap()
    }

    fn drain(&mut self, queue: &mut Queue) -> Vec<(Vec<u8>, Offload)> {
        self.poll(queue);
        let frames =
            self.batch.iter().map(|packet| (packet.data().to_vec(), packet.offload)).collect();
        self.batch.drain(..).for_each(|packet| self.pool.give(packet.into_frame()));
        frames
    }
}

impl Drop for Receiver {
    fn drop(&mut self) {
        assert_eq!(self.pool.free(), (4096, 67), "slots are lost");
    }
}

/// Writes a frame directly to a queue's socket, bypassing the port's transmit path.
fn send(queue: &Queue, frame: &[u8], offload: Offload) {
    let bytes = [Header::from_offload(offload, frame).as_bytes(), frame].concat();
    assert_eq!(rustix::io::write(&queue.socket, &bytes), Ok(bytes.len()));
}

fn open_queues(namespace: &TempNetns, index: u32, options: Options) -> Vec<Queue> {
    let sockets = namespace.run(|| socket::open(index, &options)).unwrap();
    sockets.into_iter().map(|socket| Queue::new(PortId(3), socket)).collect()
}

/// Builds a 60-byte frame whose payload is `mark`, with the local experimental ethertype (IEEE 802,
/// 9.2.4).
fn frame(destination: MacAddr, mark: u8) -> Vec<u8> {
    [&destination.0[..], &[2; 6], &[0x88, 0xb5], &[mark; 46]].concat()
}

/// Inserts VLAN tags, each an ethertype and a control word.
fn with_tags(frame: &[u8], tags: &[(u16, u16)]) -> Vec<u8> {
    let tags = tags.iter().flat_map(|&(ethertype, control)| [ethertype, control]);
    [&frame[..12], &Vec::from_iter(tags.flat_map(u16::to_be_bytes)), &frame[12..]].concat()
}
