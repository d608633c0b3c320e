//! A worker that forwards everything between two ports, and containers that send TCP through it.

use std::io::{self, Read, Write};
use std::net::{IpAddr, Shutdown, TcpListener, TcpStream};
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Instant;

use dataplane::counters::PortCounters;
use dataplane::engine::{Placement, Rings};
use dataplane::ids::{PortId, SegmentId, WorkerId};
use dataplane::memory::{Arena, Geometry, Packet, Pool};
use dataplane::pipeline::{Egress, Pipeline, Step, Trace, Verdict};
use dataplane::port::Port;
use dataplane::worker::{Handle, Policy, WorkerSlot};
use netdev::testing::{TIMEOUT, TempNetns};

/// The numbers of small and of large buffers in a [`pool`].
pub(crate) const POOL_SIZES: (usize, usize) = (4099, 257);

/// A test pipeline that forwards every packet between ports 0 and 1.
#[derive(Default)]
pub(crate) struct CrossConnect {
    /// If set, all packets are passed to this worker instead of being forwarded.
    pub(crate) handoff_to: Option<WorkerId>,
    /// If tracing is on, the number of traced packets at egress.
    pub(crate) traced_packets: Option<usize>,
    /// The length of the longest packet at egress.
    pub(crate) max_len: usize,
}

impl CrossConnect {
    pub(crate) fn start(self, slot: WorkerSlot, pool: Pool, rings: Rings) -> Handle<Self> {
        Handle::start(slot, self, pool, rings, Policy::default(), Instant::now()).unwrap()
    }
}

impl Pipeline for CrossConnect {
    fn tracing(&self) -> bool {
        self.traced_packets.is_some()
    }

    fn decide<T: Trace>(&mut self, part: &mut [Packet], verdicts: &mut Vec<Verdict>) {
        for packet in part {
            let egress = Egress { port: PortId(1 - packet.in_port.0), segment: SegmentId(1) };
            verdicts.push(self.handoff_to.map_or(Verdict::Forward(egress), Verdict::Handoff));
        }
    }

    fn emit<T: Trace>(&mut self, _egress: Egress, packet: &mut Packet) -> Step {
        self.max_len = self.max_len.max(packet.len());
        self.traced_packets = self.traced_packets.map(|count| count + usize::from(T::ON));
        ControlFlow::Continue(())
    }
}

pub(crate) fn pool() -> Pool {
    let (small, runs) = POOL_SIZES;
    Arena::create(Geometry { owners: 1, small, runs }).unwrap().remove(0)
}

pub(crate) fn start_worker(pool: Pool) -> Handle<CrossConnect> {
    CrossConnect::default().start(WorkerSlot::new(WorkerId(0)).unwrap(), pool, Rings::default())
}

pub(crate) fn free_frames(worker: &Handle<CrossConnect>) -> (usize, usize) {
    worker.ask(|worker| worker.engine().pool().free()).unwrap()
}

/// A container that is connected through a veth. Its [addresses](netdev::testing::addresses) are
/// those of host number `port + 1`.
pub(crate) struct Endpoint {
    pub(crate) port: PortId,
    pub(crate) container: TempNetns,
    /// The index of the veth's end in the switch's namespace.
    pub(crate) switch_ifindex: u32,
    pub(crate) container_ifindex: u32,
    pub(crate) counters: Arc<PortCounters>,
}

impl Endpoint {
    /// Creates the endpoints for ports 0 and 1. Only the switch's end of each veth is up.
    pub(crate) fn pair(switch: &TempNetns) -> [Self; 2] {
        [0, 1].map(PortId).map(|port| {
            let container = TempNetns::create();
            let [switch_ifindex, container_ifindex] =
                switch.add_veth(&format!("side{port}"), &container);
            switch.netlink().set_up(switch_ifindex).unwrap();
            Self { port, container, switch_ifindex, container_ifindex, counters: Arc::default() }
        })
    }

    pub(crate) fn set_up(&self, switch: &TempNetns, mtu: u32) {
        switch.netlink().set_mtu(self.switch_ifindex, mtu).unwrap();
        self.container.netlink().set_mtu(self.container_ifindex, mtu).unwrap();
        self.container.bring_up(self.container_ifindex, (self.port.0 + 1).try_into().unwrap());
        switch.wait_until_running(self.switch_ifindex);
        self.container.wait_until_running(self.container_ifindex);
    }

    pub(crate) fn attach(&self, worker: &Handle<CrossConnect>, queue: impl Port + 'static) {
        worker.attach(self.port, Placement::Here(Box::new(queue)), self.counters.clone()).unwrap();
    }
}

/// Sends a TCP stream that spans many windows and has an odd length to the server at `to`, and
/// checks that it is echoed back intact.
pub(crate) fn check_echo([client, server]: &[Endpoint; 2], to: IpAddr) {
    let with_timeouts = |stream: TcpStream| {
        stream.set_read_timeout(Some(TIMEOUT)).unwrap();
        stream.set_write_timeout(Some(TIMEOUT)).unwrap();
        stream
    };
    let listener = server.container.run(|| TcpListener::bind((to, 0))).unwrap();
    let connect = || TcpStream::connect_timeout(&listener.local_addr().unwrap(), TIMEOUT);
    let client = with_timeouts(client.container.run(connect).unwrap());
    let server = with_timeouts(listener.accept().unwrap().0);
    let (data, mut echo) = (Vec::from_iter(0..=250).repeat(100_263), Vec::new());
    std::thread::scope(|scope| {
        scope.spawn(move || io::copy(&mut &server, &mut &server).unwrap());
        scope.spawn(|| (&client).read_to_end(&mut echo).unwrap());
        (&client).write_all(&data).unwrap();
        client.shutdown(Shutdown::Write).unwrap();
    });
    assert!(echo == data, "{} bytes came back, not as they were sent", echo.len());
}
