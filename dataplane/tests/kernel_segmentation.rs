//! Software GSO against the kernel's, byte for byte.
//!
//! A TAP without offloads makes the kernel segment in software: a GSO packet sent into it by a
//! packet socket, with a virtio-net header, is read from its file as segments. Needs root; runs in
//! a temporary network namespace.
#![allow(unsafe_code)]

mod packets;
mod wire_end;

use std::fs::{File, OpenOptions};
use std::io::{ErrorKind, Read};
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::fs::OpenOptionsExt;
use std::time::{Duration, Instant};
use std::{io, mem};

use dataplane::offload::Offload;
use dataplane::wire::gro::Run;
use dataplane::wire::gso::{Finish, Segmentation};
use dataplane::wire::vnet;
use proptest::strategy::{Strategy, ValueTree};
use proptest::test_runner::TestRunner;
use zerocopy::IntoBytes;

use packets::{GsoSpec, SOURCE_MAC, any_spec};
use wire_end::{in_a_namespace, packet_socket};

const CASES: usize = 257;

const TIMEOUT: Duration = Duration::from_secs(10);

/// A TAP without offloads and a packet socket that sends into it.
struct SegmentingTap {
    tap: File,
    socket: OwnedFd,
}

#[test]
fn software_gso_matches_the_kernel() {
    in_a_namespace(|| {
        let mut tap = SegmentingTap::new().unwrap();
        let mut runner = TestRunner::deterministic();
        for case in 0..CASES {
            let spec = kernel_spec(&mut runner);
            let (frame, offload) = spec.build();
            let header = vnet::Header::from_offload(offload, &frame);
            tap.send(&header, &frame).unwrap();
            for (index, segment) in segment_all(&frame, offload).iter().enumerate() {
                let kernel_segment = tap.receive().unwrap();
                assert_eq!(&kernel_segment, segment, "segment {index} of case {case}, {spec:?}");
            }
            assert_eq!(tap.try_receive().unwrap(), None, "an extra segment, case {case}");
        }
    });
}

#[test]
fn kernel_segments_a_coalesced_packet_into_the_originals() {
    in_a_namespace(|| {
        let mut tap = SegmentingTap::new().unwrap();
        let mut runner = TestRunner::deterministic();
        let mut coalesced = 0;
        for case in 0..CASES {
            let spec = kernel_spec(&mut runner);
            let (frame, offload) = spec.build();
            let segments = segment_all(&frame, offload);
            let Some((packet, offload, count)) = coalesce(&segments) else { continue };
            coalesced += 1;
            tap.send(&vnet::Header::from_offload(offload, &packet), &packet).unwrap();
            for (index, segment) in segments[..count].iter().enumerate() {
                let kernel_segment = tap.receive().unwrap();
                assert_eq!(&kernel_segment, segment, "segment {index} of case {case}, {spec:?}");
            }
        }
        assert!(coalesced > CASES / 3, "{coalesced} cases had a run");
    });
}

/// Linux 7 raises smaller TCP segment sizes to this (`TCP_MIN_GSO_SIZE` in include/net/tcp.h).
const MIN_GSO_SIZE: u16 = 8;

/// A random packet description that the kernel accepts: it drops a GSO packet with only one
/// segment.
fn kernel_spec(runner: &mut TestRunner) -> GsoSpec {
    let spec = any_spec().new_tree(runner).unwrap().current();
    let gso_size = if spec.udp { spec.gso_size } else { spec.gso_size.max(MIN_GSO_SIZE) };
    let payload = spec.payload.max(usize::from(gso_size) + 1);
    GsoSpec { payload, gso_size, ..spec }
}

/// All segments of a GSO packet, with complete checksums.
fn segment_all(frame: &[u8], offload: Offload) -> Vec<Vec<u8>> {
    let plan = Segmentation::plan(frame, offload).unwrap();
    let segment = |index| {
        let mut slot = vec![0; plan.segment_len()];
        let (length, _) = plan.write(index, frame, &mut slot, Finish::Complete).unwrap();
        slot.truncate(length);
        slot
    };
    (0..plan.count()).map(segment).collect()
}

/// Coalesces the first run, and returns its GSO packet and segment count if it has several
/// segments.
fn coalesce(segments: &[Vec<u8>]) -> Option<(Vec<u8>, Offload, usize)> {
    let (first, rest) = segments.split_first()?;
    let mut run = Run::start(first, Offload::PLAIN)?;
    let mut packet = first.clone();
    let mut count = 1;
    for segment in rest {
        let Some(payload) = run.accept(segment, Offload::PLAIN) else { break };
        packet.extend_from_slice(&segment[payload]);
        count += 1;
    }
    let offload = run.finish(&mut packet);
    offload.is_super().then_some((packet, offload, count))
}

impl SegmentingTap {
    fn new() -> io::Result<Self> {
        let tap = OpenOptions::new()
            .read(true)
            .write(true)
            .custom_flags(libc::O_NONBLOCK)
            .open("/dev/net/tun")?;
        let mut request = interface_request(libc::IFF_TAP | libc::IFF_NO_PI);
        interface_ioctl(&tap, libc::TUNSETIFF, &mut request)?;
        let socket = packet_socket("cut0")?;
        let mut request = interface_request(libc::IFF_UP);
        interface_ioctl(&socket, libc::SIOCSIFFLAGS, &mut request)?;
        Ok(Self { tap, socket })
    }

    fn send(&self, header: &vnet::Header, frame: &[u8]) -> io::Result<()> {
        let packet = [header.as_bytes(), frame].concat();
        let sent = rustix::net::send(&self.socket, &packet, rustix::net::SendFlags::empty())?;
        assert_eq!(sent, packet.len());
        Ok(())
    }

    fn receive(&mut self) -> io::Result<Vec<u8>> {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            if let Some(frame) = self.try_receive()? {
                return Ok(frame);
            }
            let remaining = deadline.checked_duration_since(Instant::now());
            let timeout =
                remaining.ok_or(ErrorKind::TimedOut)?.try_into().map_err(io::Error::other)?;
            let mut poll_fds =
                [rustix::event::PollFd::new(&self.tap, rustix::event::PollFlags::IN)];
            rustix::event::poll(&mut poll_fds, Some(&timeout))?;
        }
    }

    /// The next queued test frame, skipping the namespace's own traffic.
    fn try_receive(&mut self) -> io::Result<Option<Vec<u8>>> {
        let mut frame = vec![0; 1 << 17];
        loop {
            match self.tap.read(&mut frame) {
                Ok(length) if frame[6..12] == SOURCE_MAC => {
                    frame.truncate(length);
                    return Ok(Some(frame));
                }
                Ok(_) => {}
                Err(error) if error.kind() == ErrorKind::WouldBlock => return Ok(None),
                Err(error) => return Err(error),
            }
        }
    }
}

/// An `ifreq` for the test's interface.
fn interface_request(flags: i32) -> libc::ifreq {
    // SAFETY: all zeroes are valid for this plain C struct.
    let mut request: libc::ifreq = unsafe { mem::zeroed() };
    for (to, from) in request.ifr_name.iter_mut().zip(*b"cut0") {
        *to = from.cast_signed();
    }
    request.ifr_ifru.ifru_flags = flags.try_into().unwrap();
    request
}

fn interface_ioctl(fd: &impl AsFd, number: u64, request: &mut libc::ifreq) -> io::Result<()> {
    // SAFETY: these requests take an `ifreq`, which outlives the call.
    let result = unsafe { libc::ioctl(fd.as_fd().as_raw_fd(), number, request) };
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}
