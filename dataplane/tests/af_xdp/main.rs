//! Kernel traffic across two AF_XDP ports on veths. Needs root; runs in temporary namespaces.

mod fixture;

use std::io::{Read, Write};
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use dataplane::counters::PortCounters;
use dataplane::drops;
use dataplane::port::ReceiveStatus;
use dataplane::port::af_xdp::{AfXdp, Queue, Settings};
use netdev::netlink::Netlink;
use rustix::io::Errno;

use fixture::{ALL_FRAMES, Fixture, Namespace, TIMEOUT, v4, v6, wait_for};

/// The length of one stream: many windows, and an odd number of bytes.
const STREAM_LEN: usize = 251 * 100_263;

/// Sends `STREAM_LEN` known bytes from the first container to the second, and checks the echo.
fn stream(fixture: &Fixture, to: IpAddr) {
    let [client, server] = &fixture.sides[..] else { unreachable!("two sides") };
    let listener = server.container.run(|| TcpListener::bind((to, 0)).unwrap());
    let address = listener.local_addr().unwrap();
    std::thread::scope(|threads| {
        threads.spawn(move || echo_back(&listener));
        let stream = client.container.run(|| connect(address));
        let mut reader = stream.try_clone().unwrap();
        threads.spawn(move || check_echo(&mut reader));
        (&stream).write_all(&test_data()).unwrap();
        stream.shutdown(std::net::Shutdown::Write).unwrap();
    });
}

fn connect(address: SocketAddr) -> TcpStream {
    let stream = TcpStream::connect_timeout(&address, TIMEOUT).unwrap();
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    stream.set_write_timeout(Some(TIMEOUT)).unwrap();
    stream
}

fn echo_back(listener: &TcpListener) {
    let (mut stream, _) = listener.accept().unwrap();
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    stream.set_write_timeout(Some(TIMEOUT)).unwrap();
    let mut buffer = vec![0; 1 << 16];
    loop {
        match stream.read(&mut buffer).unwrap() {
            0 => break,
            length => stream.write_all(&buffer[..length]).unwrap(),
        }
    }
}

fn check_echo(reader: &mut TcpStream) {
    let mut echoed = Vec::with_capacity(STREAM_LEN);
    reader.read_to_end(&mut echoed).unwrap();
    assert!(echoed == test_data(), "{} bytes came back, not as they were sent", echoed.len());
}

fn test_data() -> Vec<u8> {
    Vec::from_iter(0..=250).repeat(STREAM_LEN / 251)
}

/// Frames in = frames out + counted drops, at the worker's side of the ports.
fn assert_frames_conserved(counters: [&PortCounters; 2]) {
    let received: u64 = counters.iter().map(|c| c.rx_packets.read()).sum();
    let sent: u64 = counters.iter().map(|c| c.tx_packets.read()).sum();
    let dropped: u64 = counters.iter().map(|c| c.drops.total()).sum();
    assert_eq!(received, sent + dropped);
    assert!(received > 0);
}

/// Checks that the kernel reported no invalid descriptors, and that all frames are free.
fn assert_all_frames_free(fixture: &Fixture) {
    for side in &fixture.sides {
        let stats = side.meter.as_ref().unwrap().read();
        assert_eq!((stats.tx_invalid, stats.foreign, stats.quarantined), (0, 0, 0));
    }
    assert_eq!(fixture.free(), ALL_FRAMES);
}

/// Checks that every redirected frame was received by a port or counted as a kernel drop.
fn assert_drops_counted(fixture: &Fixture) {
    for side in &fixture.sides {
        wait_for(|| {
            // The port reads the kernel's drop counter only periodically.
            let counted = side.counters.drops.of(drops::QUEUE_FULL).read();
            let lost = side.meter.as_ref().unwrap().read().lost() - counted;
            (side.redirected() == side.counters.rx_packets.read() + lost).then_some(())
        });
    }
}

fn check_tcp(mtu: u32) {
    let mut fixture = Fixture::new(mtu);
    fixture.open();
    for to in [v4(2), v6(2)] {
        stream(&fixture, to);
    }
    assert_drops_counted(&fixture);
    fixture.close();
    assert_frames_conserved([&fixture.sides[0].counters, &fixture.sides[1].counters]);
    assert_all_frames_free(&fixture);
}

#[test]
fn tcp_is_forwarded_at_mtu_1500() {
    check_tcp(1500);
}

#[test]
fn tcp_is_forwarded_in_jumbo_frames() {
    check_tcp(9000);
}

/// A device's own UMEM registration has aligned chunks and no metadata.
#[test]
fn tcp_is_forwarded_with_a_per_device_umem_in_copy_mode() {
    let mut fixture = Fixture::new(9000);
    fixture.open_with(|_, ledger, settings| {
        AfXdp::open_native(ledger, &[settings]).map(|mut ports| ports.remove(0))
    });
    for to in [v4(2), v6(2)] {
        stream(&fixture, to);
    }
    fixture.close();
    assert_frames_conserved([&fixture.sides[0].counters, &fixture.sides[1].counters]);
    assert_all_frames_free(&fixture);
}

#[test]
fn reopening_ports_under_traffic_leaks_no_frames() {
    let mut fixture = Fixture::new(9000);
    let flood = Flood::start(&fixture.sides[0].container);
    for _ in 0..7 {
        fixture.open();
        let old_count = fixture.sides[1].counters.tx_packets.read();
        wait_for(|| (fixture.sides[1].counters.tx_packets.read() > old_count + 257).then_some(()));
        fixture.close();
        assert_all_frames_free(&fixture);
    }
    drop(flood);
    assert_frames_conserved([&fixture.sides[0].counters, &fixture.sides[1].counters]);
}

#[test]
fn port_recovers_after_its_device_was_down() {
    let mut fixture = Fixture::new(1500);
    fixture.open();
    let device = fixture.sides[0].device;
    fixture.switch.run(|| Netlink::open().unwrap().set_down(device).unwrap());
    assert_eq!(fixture.poll(0), ReceiveStatus::Empty);
    fixture.switch.run(|| Netlink::open().unwrap().set_up(device).unwrap());
    stream(&fixture, v4(2));
    fixture.close();
    assert_all_frames_free(&fixture);
}

#[test]
fn deleted_device_is_reported_gone_and_its_frames_are_reclaimed() {
    let mut fixture = Fixture::new(1500);
    fixture.open();
    stream(&fixture, v6(2));
    let device = fixture.sides[0].device;
    fixture.switch.run(|| Netlink::open().unwrap().delete(device).unwrap());
    wait_for(|| (fixture.poll(0) == ReceiveStatus::Gone).then_some(()));
    fixture.close();
    assert_all_frames_free(&fixture);
}

#[test]
fn binding_a_busy_or_missing_queue_fails() {
    let mut fixture = Fixture::new(1500);
    fixture.open();
    let (umem, settings) = (&fixture.umem, fixture.settings(0));
    let busy_error = fixture.switch.run(|| AfXdp::open(umem, settings)).unwrap_err();
    assert_eq!((busy_error.source, busy_error.step), (Errno::BUSY, "bind"));
    let missing_queue = Queue { number: 4711, ..settings.queue };
    let settings = Settings { queue: missing_queue, ..settings };
    let error = fixture.switch.run(|| AfXdp::open(umem, settings)).unwrap_err();
    assert_eq!(
        error.to_string(),
        format!("AF_XDP on queue 4711 of device {}: bind: {}", missing_queue.device, error.source)
    );
    fixture.close();
    assert_all_frames_free(&fixture);
}

/// Sends broadcast datagrams from a container until dropped.
struct Flood {
    stop: Arc<AtomicBool>,
    thread: Option<std::thread::JoinHandle<()>>,
}

impl Flood {
    fn start(container: &Namespace) -> Self {
        let socket = container.run(|| UdpSocket::bind((v4(1), 0)).unwrap());
        socket.set_broadcast(true).unwrap();
        let stop = Arc::new(AtomicBool::new(false));
        let stopped = Arc::clone(&stop);
        let thread = std::thread::spawn(move || {
            // Frames of one and of three buffers.
            let payload = [7; 8900];
            for length in [67, 8900].into_iter().cycle() {
                if stopped.load(Ordering::Relaxed) {
                    break;
                }
                // A full socket buffer is harmless here.
                let _ = socket.send_to(&payload[..length], ("10.67.0.255", 9));
            }
        });
        Self { stop, thread: Some(thread) }
    }
}

impl Drop for Flood {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        let _ = self.thread.take().map(std::thread::JoinHandle::join);
    }
}
