//! Packet sockets against real devices: veth pairs in namespaces of their own. Needs root.

mod fanout;
mod frames;
mod lifetime;
mod xdp_gro;

use std::time::{Duration, Instant};

use netdev::netlink::Netlink;
use netdev::netns::Netns;

use super::Queue;
use super::socket::{self, Options, Socket};
use crate::counters::PortCounters;
use crate::ids::PortId;
use crate::memory::{Arena, Geometry, Packet, Pool};
use crate::offload::Offload;
use crate::port::{Port, ReceiveStatus};
use crate::test_netns::Guard;
use crate::time::Nanos;
use crate::wire::vnet::Header;

const TIMEOUT: Duration = Duration::from_secs(20);

/// A veth pair: `near` is in the switch's namespace, and `far` in a container's.
struct Veth {
    switch: Guard,
    container: Guard,
    near: u32,
    far: u32,
}

impl Veth {
    /// A pair that is up, with IPv6 disabled so that the kernels send nothing.
    fn quiet() -> Self {
        let (switch, container) = (Guard::new(), Guard::new());
        let near = switch.netns.run(|| add_veth("near", "far", &container.netns)).unwrap();
        let far = container.netns.run(|| index_of("far")).unwrap();
        let veth = Self { switch, container, near, far };
        for (guard, name, index) in veth.ends() {
            let bring_up = || {
                let path = format!("/proc/sys/net/ipv6/conf/{name}/disable_ipv6");
                std::fs::write(path, "1").unwrap();
                Netlink::open().unwrap().set_up(index).unwrap();
            };
            guard.netns.run(bring_up).unwrap();
        }
        veth.wait_until_running();
        veth
    }

    fn ends(&self) -> [(&Guard, &'static str, u32); 2] {
        [(&self.switch, "near", self.near), (&self.container, "far", self.far)]
    }

    fn wait_until_running(&self) {
        for (guard, _, index) in self.ends() {
            until(|| guard.netns.run(|| is_running(index)).unwrap());
        }
    }

    /// Opens queues on the switch's end.
    fn near(&self, options: Options) -> Vec<Queue> {
        queues(&self.switch.netns, self.near, options)
    }

    /// A queue on the far end: it sends and receives as a container would.
    fn far(&self) -> Queue {
        queues(&self.container.netns, self.far, Options::default()).remove(0)
    }

    /// A raw socket on the container's end, for injecting frames.
    fn sender(&self) -> Socket {
        let open = || socket::open(self.far, &Options::default()).unwrap().remove(0);
        self.container.netns.run(open).unwrap()
    }
}

struct Receiver {
    pool: Pool,
    counters: PortCounters,
    batch: Vec<Packet>,
}

impl Receiver {
    fn new() -> Self {
        let geometry = Geometry { owners: 1, small: 4096, runs: 67 };
        let pool = Arena::create(geometry).unwrap().remove(0);
        Self { pool, counters: PortCounters::default(), batch: Vec::new() }
    }

    fn poll(&mut self, queue: &mut Queue) -> ReceiveStatus {
        queue.receive(&mut self.pool, &mut self.batch, 67, Nanos(0), &self.counters)
    }

    fn drain(&mut self, queue: &mut Queue) -> Vec<(Vec<u8>, Offload)> {
        while self.poll(queue) == ReceiveStatus::More {}
        let Self { pool, batch, .. } = self;
        let take = |packet: Packet| {
            let contents = (packet.data().to_vec(), packet.offload);
            pool.give(packet.into_frame());
            contents
        };
        batch.drain(..).map(take).collect()
    }
}

impl Drop for Receiver {
    fn drop(&mut self) {
        assert_eq!(self.pool.free(), (4096, 67), "slots are lost");
    }
}

fn send(socket: &Socket, frame: &[u8], offload: Offload) {
    use zerocopy::IntoBytes;
    let header = Header::from_offload(offload, frame);
    let bytes = [header.as_bytes(), frame].concat();
    assert_eq!(rustix::io::write(socket, &bytes), Ok(bytes.len()));
}

fn queues(netns: &Netns, index: u32, options: Options) -> Vec<Queue> {
    let sockets = netns.run(|| socket::open(index, &options).unwrap()).unwrap();
    sockets.into_iter().map(|socket| Queue::new(PortId(3), socket)).collect()
}

/// Creates a veth pair, and returns the index of its local end.
fn add_veth(near: &str, far: &str, container: &Netns) -> u32 {
    Netlink::open().unwrap().add_veth(near, far, 1, Some(container)).unwrap();
    index_of(near)
}

fn index_of(device: &str) -> u32 {
    Netlink::open().unwrap().link(device).unwrap().unwrap().index
}

fn is_running(index: u32) -> bool {
    Netlink::open().unwrap().link_at(index).unwrap().unwrap().running
}

fn until(mut condition: impl FnMut() -> bool) {
    let deadline = Instant::now() + TIMEOUT;
    while !condition() {
        assert!(Instant::now() < deadline, "nothing happened for {TIMEOUT:?}");
        std::thread::yield_now();
    }
}
