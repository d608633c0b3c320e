//! Injects frames at the kernel's end of a device, and compares the counters of both ends.

use std::os::fd::OwnedFd;
use std::time::{Duration, Instant};

use dataplane::drops::{self, Reason};
use dataplane::ids::PortId;
use dataplane::wire::vnet::Header;
use rustix::io::Errno;
use rustix::net::SendFlags;
use tests::hostile::{Generator, InputFrame, TestSwitch};
use zerocopy::IntoBytes;

use super::backends::{Backend, KernelCounters};
use super::wire_end::packet_socket;

/// The switch port under test. Most generated frames have its endpoint's addresses as their source.
pub(crate) const PORT: PortId = PortId(0);

const DELIVERY_TIMEOUT: Duration = Duration::from_secs(10);

/// The outcome of writing frames at the kernel's end.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct WriteCounts {
    /// Frames that the kernel accepted, or dropped and counted.
    pub(crate) sent: u64,
    /// Frames for which `send` failed.
    pub(crate) refused: u64,
    pub(crate) uncounted_drops: u64,
}

/// A device, the switch at one end of it, and a frame generator at the other.
pub(crate) struct Harness<E> {
    socket: OwnedFd,
    pub(crate) backend: E,
    switch: TestSwitch,
    generator: Generator,
    uncounted_drops: u64,
    /// The frames that were sent only to make the port read the kernel's drop counter.
    extra_frames: u64,
}

impl<E: Backend> Harness<E> {
    pub(crate) fn new() -> Self {
        let (mut switch, generator) = (TestSwitch::create(), Generator::new(257));
        let (backend, port) = E::open(&mut switch);
        let socket = packet_socket(E::INJECTION_DEVICE).unwrap();
        switch.attach_device(PORT, port);
        Self { socket, backend, switch, generator, uncounted_drops: 0, extra_frames: 0 }
    }

    /// Writes `frames` frames at the kernel's end of the device, in bursts of varying length. For
    /// the opposite direction, injects the same number at another switch port, addressed to the
    /// device.
    pub(crate) fn write(&mut self, frames: usize, change: impl Fn(&mut Header)) -> WriteCounts {
        let mut written = WriteCounts::default();
        let mut remaining = frames;
        while remaining > 0 {
            let burst = remaining.min(1 + remaining % E::MAX_BURST);
            for _ in 0..burst {
                let mut input = self.generator.next_frame();
                change(&mut input.header);
                let bytes = [input.header.as_bytes(), &input.frame].concat();
                match rustix::net::send(&self.socket, &bytes, SendFlags::DONTWAIT) {
                    Ok(_) | Err(Errno::NOBUFS) => {
                        written.sent += 1;
                        written.uncounted_drops += u64::from(E::is_dropped_uncounted(&input.frame));
                    }
                    Err(_) => written.refused += 1,
                }
            }
            self.switch.poll();
            for _ in 0..burst {
                self.switch.inject(&[addressed_to_device(self.generator.next_frame())]);
            }
            remaining -= burst;
        }
        self.uncounted_drops += written.uncounted_drops;
        self.read_all();
        written
    }

    /// Polls until heddle has read every frame that the kernel queued for it.
    fn read_all(&mut self) {
        let deadline = Instant::now() + DELIVERY_TIMEOUT;
        while self.kernel().queued
            != self.frames_read() + self.backend.dropped_after_queue() + self.uncounted_drops
        {
            assert!(Instant::now() < deadline, "{:?}, {} read", self.kernel(), self.frames_read());
            if E::SAMPLES_DROPS {
                // An empty virtio-net header, and a frame of zeros.
                rustix::net::send(&self.socket, &[0; 10 + 60], SendFlags::DONTWAIT).unwrap();
                self.extra_frames += 1;
            }
            self.switch.poll();
        }
    }

    /// Asserts that the kernel has counted each of `written` non-GSO frames as queued or dropped.
    pub(crate) fn assert_all_counted(&self, written: u64) {
        let kernel = self.kernel();
        let sent_frames = written + self.extra_frames;
        assert_eq!(kernel.queued + kernel.dropped_before_queue, sent_frames, "{kernel:?}");
    }

    pub(crate) fn check_accounting(&mut self, written: u64) -> KernelCounters {
        self.read_all();
        let kernel = self.kernel();
        self.switch.detach_device();
        assert_eq!(self.switch.check_accounting(), Ok(()));
        let transmitted = self.switch.counters(PORT).tx_packets.read();
        assert!(kernel.queued + kernel.dropped_before_queue >= written, "{kernel:?} of {written}");
        // The port merges packets of one flow by GRO, so the kernel counts fewer.
        let is_plausible = kernel.rx_accepted <= transmitted || E::SEGMENTS_GSO;
        assert!(is_plausible, "{kernel:?}, {transmitted} transmitted");
        assert!(transmitted > 1_000, "{transmitted}");
        kernel
    }

    pub(crate) fn drop_count(&self, reason: Reason) -> u64 {
        self.switch.counters(PORT).drops.of(reason).read()
    }

    fn kernel(&self) -> KernelCounters {
        self.backend.kernel_counters()
    }

    /// The number of frames that the port has read. Its `rx_packets` counter also includes ring
    /// overflows, which are subtracted.
    fn frames_read(&self) -> u64 {
        let counters = self.switch.counters(PORT);
        let overflows =
            counters.drops.of(drops::QUEUE_FULL).read().min(self.backend.dropped_after_queue());
        counters.rx_packets.read() - overflows
    }
}

/// Redirects a frame so that it enters at a port without anti-spoofing and is addressed to the
/// endpoint on the device under test.
fn addressed_to_device(mut input: InputFrame) -> InputFrame {
    if let Some(destination) = input.frame.get_mut(..6) {
        destination.copy_from_slice(&[2, 0, 0, 0, 9, 0]);
    }
    InputFrame { port: PortId(2), ..input }
}
