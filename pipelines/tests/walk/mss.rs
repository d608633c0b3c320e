//! TCP MSS clamping through a tunnel, checked by etherparse.

use etherparse::TcpHeader;
use etherparse::TcpOptionElement::{MaximumSegmentSize, Noop, SelectiveAcknowledgementPermitted};
use proptest::prelude::*;

use crate::prelude::*;

fn syn(from: u8, to: u8, is_v6: bool, change: impl FnOnce(&mut TcpHeader)) -> Vec<u8> {
    let mut header = TcpHeader::new(67, 257, 1, 512);
    header.syn = true;
    change(&mut header);
    let builder = ip_headers([from, to].map(mac), [from, to].map(|port| ip_of(port, is_v6)));
    build(|frame| builder.tcp_header(header).write(frame, &[]))
}

fn with_mss(mss: u16) -> impl FnOnce(&mut TcpHeader) {
    let options = [Noop, MaximumSegmentSize(mss), SelectiveAcknowledgementPermitted];
    move |header| header.set_options(&options).unwrap()
}

/// The TCP header of a frame, after checking its checksum.
fn tcp_header(frame: &[u8]) -> TcpHeader {
    parse_checked(frame).transport.unwrap().tcp().unwrap()
}

fn mss_of(frame: &[u8]) -> Option<u16> {
    tcp_header(frame).options_iterator().find_map(|option| match option {
        Ok(MaximumSegmentSize(mss)) => Some(mss),
        _ => None,
    })
}

fn inner_tx_frame(bench: &mut Bench, frame: &[u8]) -> Vec<u8> {
    bench.send(0, frame).only(UNDERLAY.0)[50..].to_vec()
}

#[test]
fn mss_is_clamped_to_the_tunnel_mtu() {
    let mut bench = Bench::with(overlay_over_v4);
    for (is_v6, limit) in [(false, 1_410), (true, 1_390)] {
        for mss in [1_460, limit + 1, limit, 536, 0] {
            for ack in [false, true] {
                let frame = syn(0, 70, is_v6, |header| {
                    with_mss(mss)(header);
                    header.ack = ack;
                });
                assert_eq!(mss_of(&inner_tx_frame(&mut bench, &frame)), Some(mss.min(limit)));
            }
        }
    }
}

#[test]
fn mss_from_a_peer_is_clamped_to_the_smaller_mtu_of_both_ports() {
    for (mtu, limit) in [(1_500, 1_410), (1_400, 1_360)] {
        let mut bench = Bench::with(overlay_over_v4).and(|tables| tables.set_mtu(1, mtu));
        let frame = syn(70, 1, false, with_mss(8_960));
        assert_eq!(mss_of(&bench.receive_from_peer(&frame).only(1)), Some(limit));
    }
}

#[test]
fn mss_is_unchanged_without_syn_or_tunnel() {
    let mut bench = Bench::with(overlay_over_v4);
    let local_syn = syn(0, 1, false, with_mss(8_960));
    assert_eq!(bench.send(0, &local_syn).only(1), local_syn);
    let clear_syn: fn(&mut TcpHeader) = |header| header.syn = false;
    for change in [clear_syn, |header| header.set_options(&[]).unwrap()] {
        let frame = syn(0, 70, false, |header| {
            with_mss(8_960)(header);
            change(header);
        });
        assert_eq!(inner_tx_frame(&mut bench, &frame), frame);
    }
}

#[test]
fn clamping_keeps_a_partial_checksum_valid() {
    let mut bench = Bench::with(overlay_over_v4);
    let (frame, offload) = with_partial_checksum(syn(1, 70, false, with_mss(1_460)), 16);
    let sent = bench.send_with(1, &frame, offload).only(UNDERLAY.0);
    assert_eq!(sent[50..], syn(1, 70, false, with_mss(1_410)));
}

#[test]
fn trace_shows_the_clamped_mss() {
    let frame = syn(0, 70, false, with_mss(1_460));
    Bench::with(overlay_over_v4).assert_traced(0, &frame, TraceEvent::Clamped(1_410));
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(257))]

    /// For any options, each MSS that etherparse finds is lowered, nothing else changes, and the
    /// checksum stays valid.
    #[test]
    fn clamping_handles_arbitrary_tcp_options(
        words in prop::collection::vec(any_option_word(), 0..=10),
        mtu in 68u16..2_000,
        corruption in 0usize..8,
    ) {
        let mut bench = Bench::with(overlay_over_v4);
        bench.change(|tables| TUNNELS.into_iter().for_each(|port| tables.set_mtu(port.0, mtu.max(150))));
        let options: Vec<u8> = words.concat();
        let mut frame = syn(0, 70, false, |header| header.set_options_raw(&options).unwrap());
        // In some cases, set a TCP data offset that points beyond the packet.
        if corruption == 0 {
            frame[46] = 0xf0;
        }
        let sent_inner = inner_tx_frame(&mut bench, &frame);
        prop_assert_eq!(sent_inner.len(), frame.len());
        if corruption == 0 {
            if options.len() < 40 {
                prop_assert_eq!(sent_inner, frame);
            }
            return Ok(());
        }
        // The sender's port has an MTU of 1,500 bytes.
        let max_mss = mtu.clamp(150, 1_500) - 40;
        let options_of = |frame: &[u8]| -> Vec<_> { tcp_header(frame).options_iterator().collect() };
        let (before, after) = (options_of(&frame), options_of(&sent_inner));
        let options_parse = before.iter().all(Result::is_ok);
        prop_assert_eq!(before.len(), after.len());
        for (before, after) in before.into_iter().zip(after) {
            match (before, after) {
                (Ok(MaximumSegmentSize(old)), Ok(MaximumSegmentSize(new))) => {
                    // The MSS may stay unchanged if etherparse finds the options malformed.
                    prop_assert!(new == old.min(max_mss) || !options_parse && new == old);
                }
                (before, after) => prop_assert_eq!(before, after),
            }
        }
    }
}

fn any_option_word() -> impl Strategy<Value = [u8; 4]> {
    prop_oneof![
        any::<u16>().prop_map(|mss| [2, 4, mss.to_be_bytes()[0], mss.to_be_bytes()[1]]),
        Just([1, 1, 4, 2]),
        Just([1, 3, 3, 7]),
        Just([1, 2, 4, 255]),
        [0u8..6, 0u8..6, 0u8..6, 0u8..6],
    ]
}
