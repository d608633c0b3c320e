//! Software GSO against the kernel's, byte for byte.
//!
//! A TAP without offloads makes the kernel segment in software: a GSO packet sent into it by a
//! packet socket, with a virtio-net header, is read from its file as segments. Needs root; runs in
//! a temporary network namespace.

use std::fs::File;
use std::io::{ErrorKind, Read};
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::OpenOptionsExt;

use dataplane::offload::Offload;
use dataplane::wire::gso::{Finish, Segmentation};
use dataplane::wire::vnet;
use netdev::netlink::Netlink;
use netdev::testing::wait_until;
use proptest::strategy::{Strategy, ValueTree};
use proptest::test_runner::TestRunner;
use zerocopy::IntoBytes;

use crate::packets::{GsoSpec, OffloadedFrame, SOURCE_MAC, any_spec, coalesce};
use crate::wire_end::{in_a_namespace, packet_socket};

const CASES: usize = 257;

/// A TAP without offloads and a packet socket that sends into it.
struct SegmentingTap {
    tap: File,
    socket: OwnedFd,
}

#[test]
fn software_gso_matches_the_kernel() {
    netdev::require_root!();
    in_a_namespace(|| {
        let mut tap = SegmentingTap::new();
        for spec in kernel_specs() {
            tap.assert_segments(&spec.build(), &spec.segments(Finish::Complete), &spec);
        }
    });
}

#[test]
fn kernel_segments_a_coalesced_packet_into_the_originals() {
    netdev::require_root!();
    in_a_namespace(|| {
        let (mut tap, mut coalesced) = (SegmentingTap::new(), 0);
        for spec in kernel_specs() {
            let mut segments = spec.segments(Finish::Complete);
            segments.iter_mut().for_each(|(_, offload)| *offload = Offload::PLAIN);
            let packet @ (frame, offload) = &coalesce(&segments)[0];
            if offload.is_super() {
                coalesced += 1;
                let count = Segmentation::plan(frame, *offload).unwrap().count();
                tap.assert_segments(packet, &segments[..count], &spec);
            }
        }
        assert!(coalesced > CASES / 3, "{coalesced} cases had a run");
    });
}

/// Linux 7 raises smaller TCP segment sizes to this (`TCP_MIN_GSO_SIZE` in include/net/tcp.h).
const MIN_GSO_SIZE: u16 = 8;

/// Random GSO packet descriptions, restricted to those that the kernel accepts: it drops GSO
/// packets with only one segment.
fn kernel_specs() -> impl Iterator<Item = GsoSpec> {
    let mut runner = TestRunner::deterministic();
    (0..CASES).map(move |_| {
        let spec = any_spec().new_tree(&mut runner).unwrap().current();
        let gso_size = if spec.udp { spec.gso_size } else { spec.gso_size.max(MIN_GSO_SIZE) };
        GsoSpec { payload_len: spec.payload_len.max(usize::from(gso_size) + 1), gso_size, ..spec }
    })
}

impl SegmentingTap {
    fn new() -> Self {
        let mut options = File::options();
        options.read(true).write(true).custom_flags(libc::O_NONBLOCK);
        let tap = options.open("/dev/net/tun").unwrap();
        // SAFETY: all zeroes are valid for this plain C struct.
        let mut request: libc::ifreq = unsafe { std::mem::zeroed() };
        request.ifr_name[..4]
            .copy_from_slice(&b"tap0".map(|byte| libc::c_char::from_ne_bytes([byte])));
        request.ifr_ifru.ifru_flags = (libc::IFF_TAP | libc::IFF_NO_PI).try_into().unwrap();
        // SAFETY: this request takes an `ifreq`, which outlives the call.
        assert_eq!(unsafe { libc::ioctl(tap.as_raw_fd(), libc::TUNSETIFF, &raw mut request) }, 0);
        let (socket, mut netlink) = (packet_socket("tap0").unwrap(), Netlink::open().unwrap());
        let index = netlink.link("tap0").unwrap().unwrap().index;
        netlink.set_up(index).unwrap();
        Self { tap, socket }
    }

    /// Sends a GSO packet, and checks that the kernel makes exactly these segments of it.
    fn assert_segments(
        &mut self,
        (frame, offload): &OffloadedFrame,
        expected: &[OffloadedFrame],
        spec: &GsoSpec,
    ) {
        let bytes = [vnet::Header::from_offload(*offload, frame).as_bytes(), frame].concat();
        assert_eq!(rustix::io::write(&self.socket, &bytes), Ok(bytes.len()));
        let mut segments = Vec::new();
        wait_until("all segments have arrived", || {
            segments.extend(std::iter::from_fn(|| self.try_receive()));
            segments.len() >= expected.len()
        });
        assert_eq!(segments.len(), expected.len(), "{spec:?}");
        for (index, (segment, (expected, _))) in segments.iter().zip(expected).enumerate() {
            assert_eq!(segment, expected, "segment {index} of {spec:?}");
        }
    }

    /// The next queued test frame, skipping the namespace's own traffic.
    fn try_receive(&mut self) -> Option<Vec<u8>> {
        let mut frame = vec![0; 1 << 17];
        loop {
            match self.tap.read(&mut frame) {
                Ok(length) if frame[6..12] == SOURCE_MAC => return Some(frame[..length].to_vec()),
                Ok(_) => {}
                Err(error) if error.kind() == ErrorKind::WouldBlock => return None,
                Err(error) => panic!("{error}"),
            }
        }
    }
}
