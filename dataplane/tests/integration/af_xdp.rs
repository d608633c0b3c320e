//! Kernel traffic across two AF_XDP ports on veths.

use std::iter::repeat_with;
use std::net::UdpSocket;
use std::sync::Arc;

use dataplane::drops;
use dataplane::memory::Ledger;
use dataplane::port::ReceiveStatus;
use dataplane::port::af_xdp::{AfXdp, Error, Meter, Mode, Peer, Queue, Settings, Umem};
use dataplane::time::Nanos;
use dataplane::worker::{Handle, Worker};
use netdev::link_socket::LinkSocket;
use netdev::testing::{Bpffs, TempNetns, addresses, wait_until};
use netdev::xdp::Program;
use rustix::io::Errno;

use crate::fixture::{
    CrossConnect, Endpoint, POOL_SIZES, check_echo, free_frames, pool, start_worker,
};

/// Two endpoints with XDP programs, and a worker. The field order is the required drop order.
struct Fixture {
    worker: Handle<CrossConnect>,
    programs: [Program; 2],
    /// The handles to the kernel's socket statistics, for the ports that were opened last.
    stats_handles: Vec<Arc<Meter>>,
    endpoints: [Endpoint; 2],
    umem: Umem,
    switch: TempNetns,
    _bpffs: Bpffs,
}

impl Fixture {
    /// Creates both veths, up and with this MTU, but no ports yet.
    fn new(mtu: u32) -> Self {
        let (switch, bpffs, pool) = (TempNetns::create(), Bpffs::mount(), pool());
        let endpoints = Endpoint::pair(&switch);
        let programs = endpoints.each_ref().map(|side| {
            let mut program =
                switch.run(|| Program::load(&bpffs.pins, side.switch_ifindex)).unwrap();
            switch.run(|| program.attach(None)).unwrap();
            side.set_up(&switch, mtu);
            program
        });
        let ledger = Arc::new(Ledger::new(Arc::clone(pool.arena())));
        let (umem, worker) = (switch.run(|| Umem::register(ledger)).unwrap(), start_worker(pool));
        Self { worker, programs, stats_handles: Vec::new(), endpoints, umem, switch, _bpffs: bpffs }
    }

    /// Opens an AF_XDP port on each veth, and attaches it to the worker.
    fn open_ports(&mut self, open: fn(&Umem, Settings) -> Result<AfXdp, Error>) {
        self.stats_handles.clear();
        for (side, program) in self.endpoints.iter().zip(&mut self.programs) {
            let mut queue = None;
            // Retry, because the kernel releases a device queue only some time after its last
            // socket was closed.
            wait_until("the port opens", || {
                let result = self.switch.run(|| open(&self.umem, port_settings(side)));
                !queue.insert(result).as_ref().is_err_and(Error::is_busy)
            });
            let queue = queue.unwrap().unwrap();
            assert_eq!(queue.mode(), Mode::Copy);
            self.stats_handles.push(Arc::clone(queue.meter()));
            program.insert_socket(0, queue.socket()).unwrap();
            side.attach(&self.worker, queue);
        }
    }

    /// Polls the first port until its status is not `More`, since the kernel sends frames at any
    /// time. Discards the frames.
    fn poll(&self) -> ReceiveStatus {
        let (port, mut batch) = (self.endpoints[0].port, Vec::new());
        let command = move |worker: &mut Worker<CrossConnect>| {
            let receive = || worker.engine().receive(port, &mut batch, 256, Nanos::default());
            let status =
                repeat_with(receive).find(|status| *status != ReceiveStatus::More).unwrap();
            batch.into_iter().for_each(|packet| worker.engine().pool().give(packet.into_frame()));
            status
        };
        self.worker.ask(command).unwrap()
    }

    /// Closes the ports. Checks that the kernel reported no invalid descriptors, and that all
    /// frames are free.
    fn close_ports(&self) {
        self.endpoints.iter().for_each(|side| self.worker.detach(side.port).unwrap());
        for stats in self.stats_handles.iter().map(|meter| meter.read()) {
            assert_eq!((stats.tx_invalid, stats.foreign, stats.quarantined), (0, 0, 0));
        }
        assert_eq!(free_frames(&self.worker), POOL_SIZES);
    }

    /// Checks that the worker's port counters balance: frames received = frames transmitted +
    /// drops.
    fn assert_frames_conserved(&self) {
        let ports = self.endpoints.each_ref().map(|side| &side.counters);
        let rx_total: u64 = ports.iter().map(|port| port.rx_packets.read()).sum();
        let sent_or_dropped: u64 =
            ports.iter().map(|port| port.tx_packets.read() + port.drops.total()).sum();
        assert_eq!(rx_total, sent_or_dropped);
        assert!(rx_total > 0);
    }
}

fn port_settings(side: &Endpoint) -> Settings {
    let queue = Queue { device: side.switch_ifindex, number: 0 };
    Settings { port: side.port, queue, frames: 257, peer: Peer::Veth }
}

fn check_tcp(mtu: u32, open: fn(&Umem, Settings) -> Result<AfXdp, Error>) {
    let mut fixture = Fixture::new(mtu);
    fixture.open_ports(open);
    addresses(2).into_iter().for_each(|to| check_echo(&fixture.endpoints, to));
    // Every redirected frame was received by a port, or dropped by the kernel.
    for (index, Endpoint { counters, .. }) in fixture.endpoints.iter().enumerate() {
        wait_until("the drops are counted", || {
            // The port reads the kernel's drop counter only periodically.
            let counted_drops = counters.drops.of(drops::QUEUE_FULL).read();
            let lost = fixture.stats_handles[index].read().lost() - counted_drops;
            fixture.programs[index].counters().unwrap().taken == counters.rx_packets.read() + lost
        });
    }
    fixture.close_ports();
    fixture.assert_frames_conserved();
}

#[test]
fn tcp_is_forwarded_at_mtu_1500() {
    netdev::require_root!();
    check_tcp(1500, AfXdp::open);
}

#[test]
fn tcp_is_forwarded_in_jumbo_frames() {
    netdev::require_root!();
    check_tcp(9000, AfXdp::open);
}

/// Unlike the shared UMEM, a per-device UMEM has aligned chunks and no transmit metadata.
#[test]
fn tcp_is_forwarded_with_a_per_device_umem_in_copy_mode() {
    netdev::require_root!();
    check_tcp(9000, |umem, settings| Ok(AfXdp::open_native(umem.ledger(), &[settings])?.remove(0)));
}

#[test]
fn reopening_ports_under_traffic_leaks_no_frames() {
    netdev::require_root!();
    let mut fixture = Fixture::new(9000);
    let socket =
        fixture.endpoints[0].container.run(|| UdpSocket::bind((addresses(1)[0], 0))).unwrap();
    socket.set_broadcast(true).unwrap();
    let reopen_ports = || {
        for _ in 0..7 {
            fixture.open_ports(AfXdp::open);
            let tx_before = fixture.endpoints[1].counters.tx_packets.read();
            wait_until("frames are forwarded", || {
                fixture.endpoints[1].counters.tx_packets.read() > tx_before + 257
            });
            fixture.close_ports();
        }
    };
    std::thread::scope(|scope| {
        let thread = scope.spawn(reopen_ports);
        // Alternate between frames that need one UMEM buffer and frames that need three.
        for length in [67, 8900].into_iter().cycle().take_while(|_| !thread.is_finished()) {
            // A full socket buffer is harmless here.
            let _ = socket.send_to(&[7; 8900][..length], ("10.67.0.255", 9));
        }
    });
    fixture.assert_frames_conserved();
}

#[test]
fn frames_are_padded_to_the_17_bytes_that_intels_cards_need() {
    netdev::require_root!();
    let mut fixture = Fixture::new(1500);
    fixture.open_ports(AfXdp::open);
    let [sender, receiver] = fixture.endpoints.each_ref().map(|side| {
        side.container.run(|| LinkSocket::open(side.container_ifindex, 0x88b5)).unwrap()
    });
    let frame = [&[0xff; 6][..], &[2; 6], &[0x88, 0xb5], &[7; 4]].concat();
    for length in (14..=18).rev() {
        sender.send(&frame[..length]).unwrap();
        let mut expected = frame[..length].to_vec();
        expected.resize(length.max(17), 0);
        let mut arrived = None;
        wait_until("the frame arrives", || {
            arrived = receiver.receive(&mut [0; 64]).map(<[u8]>::to_vec);
            arrived.is_some()
        });
        assert_eq!(arrived, Some(expected));
    }
    fixture.close_ports();
}

/// Sends 134 frames for each 17 that the first port reads, and then reads the rest. Returns how
/// many of them arrived, and the fewest free small buffers. Checks that the pool gets all back.
fn overload(fixture: &Fixture, rounds: usize) -> (usize, usize) {
    let side = &fixture.endpoints[0];
    let sender = side.container.run(|| LinkSocket::open(side.container_ifindex, 0x88b5)).unwrap();
    let frame = [&[0xff; 6][..], &[2; 6], &[0x88, 0xb5], &[7; 46]].concat();
    let port = side.port;
    let command = move |worker: &mut Worker<CrossConnect>| {
        let (engine, mut batch) = (worker.engine(), Vec::new());
        engine.receive(port, &mut batch, 0, Nanos::default());
        let free_before = engine.pool().free().0;
        let (mut arrived, mut fewest_free) = (0, free_before);
        for round in 0.. {
            if round < rounds {
                (0..134).for_each(|_| sender.send(&frame).unwrap());
            }
            let status = engine.receive(port, &mut batch, 17, Nanos::default());
            arrived += batch.iter().filter(|packet| packet.data() == frame).count();
            batch.drain(..).for_each(|packet| engine.pool().give(packet.into_frame()));
            fewest_free = fewest_free.min(engine.pool().free().0);
            if round >= rounds && status != ReceiveStatus::More {
                break;
            }
        }
        assert!(engine.pool().free().0 >= free_before);
        (arrived, fewest_free)
    };
    fixture.worker.ask(command).unwrap()
}

#[test]
fn burst_borrows_only_spare_buffers_and_returns_them() {
    netdev::require_root!();
    let mut fixture = Fixture::new(1500);
    fixture.open_ports(AfXdp::open);
    assert_eq!(overload(&fixture, 17).0, 17 * 134);
    let (arrived, fewest_free) = overload(&fixture, 41);
    assert!(arrived < 41 * 134 && fewest_free >= POOL_SIZES.0 / 4, "{arrived}, {fewest_free}");
    fixture.close_ports();
}

#[test]
fn port_recovers_after_its_device_was_down() {
    netdev::require_root!();
    let mut fixture = Fixture::new(1500);
    fixture.open_ports(AfXdp::open);
    fixture.switch.netlink().set_down(fixture.endpoints[0].switch_ifindex).unwrap();
    assert_eq!(fixture.poll(), ReceiveStatus::Empty);
    fixture.switch.netlink().set_up(fixture.endpoints[0].switch_ifindex).unwrap();
    check_echo(&fixture.endpoints, addresses(2)[0]);
    fixture.close_ports();
}

#[test]
fn deleted_device_is_reported_gone_and_its_frames_are_reclaimed() {
    netdev::require_root!();
    let mut fixture = Fixture::new(1500);
    fixture.open_ports(AfXdp::open);
    check_echo(&fixture.endpoints, addresses(2)[1]);
    fixture.switch.netlink().delete(fixture.endpoints[0].switch_ifindex).unwrap();
    wait_until("the device is reported gone", || fixture.poll() == ReceiveStatus::Gone);
    fixture.close_ports();
}

#[test]
fn binding_a_busy_or_missing_queue_fails() {
    netdev::require_root!();
    let mut fixture = Fixture::new(1500);
    fixture.open_ports(AfXdp::open);
    let mut settings = port_settings(&fixture.endpoints[0]);
    let error = fixture.switch.run(|| AfXdp::open(&fixture.umem, settings)).unwrap_err();
    assert_eq!((error.source, error.step), (Errno::BUSY, "bind"));
    settings.queue.number = 4711;
    let error = fixture.switch.run(|| AfXdp::open(&fixture.umem, settings)).unwrap_err();
    let (device, errno) = (settings.queue.device, error.source);
    let expected = format!("AF_XDP on queue 4711 of device {device}: bind: {errno}");
    assert_eq!(error.to_string(), expected);
    fixture.close_ports();
}
