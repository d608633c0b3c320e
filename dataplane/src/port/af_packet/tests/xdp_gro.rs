//! GRO on a device with an XDP program, as a packet socket sees it.

use netdev::ethtool;
use netdev::testing::{Bpffs, wait_until};
use netdev::xdp::{Mode, Program};

use super::*;

const SEGMENT_LEN: u16 = 1000;
const SEGMENT_COUNT: usize = 31;
const HEADERS_LEN: usize = 14 + 20 + 20;

/// This matters because coalesced packets would be too long for AF_XDP. In skb mode the device
/// still reports `rx-gro`, but the kernel does not coalesce.
#[test]
fn xdp_program_in_skb_mode_disables_gro() {
    netdev::require_root!();
    let (mut veth, bpffs) = (Veth::new(), Bpffs::mount());
    // Without offloads, the sender's kernel segments in software.
    veth.container.run(|| ethtool::set_offloads("eth0", false)).unwrap();
    veth.switch.run(|| ethtool::set_features("near", &[("rx-gro", true)])).unwrap();
    assert!(frames_received(&mut veth) < SEGMENT_COUNT, "coalesced without a program");

    let mut program =
        veth.switch.run(|| Program::load_with_rules(&bpffs.pins, veth.near_ifindex)).unwrap();
    veth.switch.run(|| program.attach(Some(Mode::Skb))).unwrap();
    assert_eq!(frames_received(&mut veth), SEGMENT_COUNT);
    assert_eq!(veth.switch.run(|| ethtool::active("near", &["rx-gro"])).unwrap(), ["rx-gro"]);

    veth.switch.run(|| program.detach()).unwrap();
    assert!(frames_received(&mut veth) < SEGMENT_COUNT, "coalesced again");
}

/// Sends a GSO packet, and returns the number of frames in which it arrives.
fn frames_received(veth: &mut Veth) -> usize {
    let (payload_len, mut lengths) = (SEGMENT_COUNT * usize::from(SEGMENT_LEN), Vec::new());
    let (frame, offload) = gso_packet(payload_len, SEGMENT_LEN);
    veth.send(&frame, offload);
    wait_until("all bytes have arrived", || {
        lengths.extend(veth.drain().iter().map(|(frame, _)| frame.len() - HEADERS_LEN));
        lengths.iter().sum::<usize>() >= payload_len
    });
    lengths.len()
}
