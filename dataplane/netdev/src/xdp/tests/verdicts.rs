//! The compiled program's verdicts, run in the kernel without a device (BPF_PROG_TEST_RUN): each
//! kind of rule alone, and all of them against the oracle.

use std::cell::RefCell;

use aya::maps::{HashMap, Map, MapData};
use aya::programs::{TestRun, TestRunOptions};
use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::subsequence;
use proptest::test_runner::{Config, TestRunner};
use rustix::time::{ClockId, clock_gettime};
use wire::ids::{MacAddr, Vni};
use wire::vlan::Vid;
use wire::{ethernet, protocol};

use super::super::*;
use super::Fixture;
use super::frames::{
    ENDPOINT_MAC, Extension, FrameSpec, HOST_MAC, LOCAL_ADDRESSES, Network, Payload,
    Transport as Upper, any_frame,
};
use super::oracle::{Oracle, Outcome};

/// Values of `enum xdp_action` (`linux/bpf.h`).
const XDP_DROP: u32 = 1;
const XDP_PASS: u32 = 2;

/// The rule program, loaded but never attached.
struct Classifier {
    program: Program,
    _fixture: Fixture,
}

impl Classifier {
    fn with_rules(rules: &[Rule]) -> Self {
        let fixture = Fixture::new();
        let pins = fixture.pins();
        let mut program = fixture.run(|| Program::load_with_rules(&pins, fixture.ifindex).unwrap());
        program.set_rules(rules.iter().copied()).unwrap();
        Self { program, _fixture: fixture }
    }

    /// Runs the program, and checks that its counters agree with its action.
    fn classify(&mut self, frame: &[u8]) -> Outcome {
        let before = self.program.counters().unwrap();
        let options = TestRunOptions { data_in: Some(frame), ..TestRunOptions::default() };
        let action = self.program.loaded_xdp().unwrap().test_run(options).unwrap().return_value;
        let after = self.program.counters().unwrap();
        let deltas = [
            after.taken - before.taken,
            after.passed - before.passed,
            after.unserved - before.unserved,
            after.malformed - before.malformed,
            after.fragments - before.fragments,
        ];
        match (action, deltas) {
            (XDP_DROP, [0, 0, 1, 0, 0]) => Outcome::Redirected,
            (XDP_PASS, [0, 1, 0, 0, 0]) => Outcome::Passed,
            (XDP_PASS, [0, 1, 0, 1, 0]) => Outcome::Malformed,
            (XDP_PASS, [0, 1, 0, 0, 1]) => Outcome::Fragmented,
            other => panic!("answer and counters {other:?} of {frame:02x?}"),
        }
    }

    /// Moves the timestamps of the recorded first fragments `seconds` into the past.
    fn age_fragments(&mut self, seconds: i64) {
        let map = MapData::from_pin(self.program.pins.pin_path("fragments")).unwrap();
        let mut map = HashMap::<_, [u8; 40], u64>::try_from(Map::LruHashMap(map)).unwrap();
        let now = clock_gettime(ClockId::Monotonic);
        let timestamp = u64::try_from((now.tv_sec - seconds).max(0) * 1_000_000_000).unwrap();
        let keys: Vec<_> = map.keys().map(Result::unwrap).collect();
        assert!(!keys.is_empty());
        keys.iter().for_each(|key| map.insert(key, &timestamp, 0).unwrap());
    }

    fn redirects(&mut self, spec: &FrameSpec) -> bool {
        self.classify(&spec.encode()) == Outcome::Redirected
    }
}

fn port_rule(family: usize, transport: Transport, first: u16, last: u16) -> Rule {
    let ports = PortRange::new(first, last).unwrap();
    Rule::Ports { address: LOCAL_ADDRESSES[family], transport, ports }
}

fn vxlan_rule(family: usize, port: u16, vni: u32) -> Rule {
    Rule::Vxlan { address: LOCAL_ADDRESSES[family], port, vni: Vni::new(vni).unwrap() }
}

fn esp_rule(family: usize) -> Rule {
    Rule::Esp { address: LOCAL_ADDRESSES[family], spis: SpiPrefix::new(0xd000_0000, 4).unwrap() }
}

fn vxlan_frame(family: usize, vni: u32) -> FrameSpec {
    FrameSpec::udp(family, 4789, Payload::Vxlan { flags: 8, vni })
}

#[test]
fn vlan_rule_limits_matching_to_its_vlan_and_strips_the_tag() {
    crate::require_root!();
    let vlan_rule = Rule::Vlan(Vid::new(257).unwrap());
    let mut xdp = Classifier::with_rules(&[vxlan_rule(0, 4789, 7), vlan_rule]);
    let insert_tag = |frame: &[u8], tag: [u8; 4]| [&frame[..12], &tag, &frame[12..]].concat();
    let (right_vni, wrong_vni) = (vxlan_frame(0, 7).encode(), vxlan_frame(0, 8).encode());
    let mut run_program = |frame: &[u8]| {
        let mut output = vec![0; 2048];
        let (data_in, data_out) = (Some(frame), Some(&mut output[..]));
        let options = TestRunOptions { data_in, data_out, ..TestRunOptions::default() };
        let result = xdp.program.loaded_xdp().unwrap().test_run(options).unwrap();
        output.truncate(result.data_size_out.try_into().unwrap());
        (result.return_value, output)
    };
    // This VLAN tag has the rule's VLAN ID and priority 5.
    let tagged = insert_tag(&right_vni, [0x81, 0, 0xa1, 1]);
    assert_eq!(run_program(&tagged), (XDP_DROP, right_vni.clone()));
    let (customer, service) = (|low| [0x81, 0, 1, low], [0x88, 0xa8, 1, 1]);
    let wrong_tags = [customer(2), service].map(|tag| insert_tag(&right_vni, tag));
    for frame in wrong_tags.into_iter().chain([insert_tag(&wrong_vni, customer(1)), right_vni]) {
        assert_eq!(run_program(&frame), (XDP_PASS, frame.clone()));
    }
}

#[test]
fn xdp_program_matches_the_reference_model_for_random_frames_and_rules() {
    crate::require_root!();
    let rule_pool = vec![
        Rule::Mac(ENDPOINT_MAC),
        Rule::Mac(MacAddr([2, 0, 0, 0, 0, 7])),
        port_rule(0, Transport::Udp, 53, 53),
        port_rule(0, Transport::Tcp, 2040, 2060),
        port_rule(1, Transport::Tcp, 2040, 2060),
        port_rule(1, Transport::Udp, 1, 65535),
        vxlan_rule(0, 4789, 7),
        vxlan_rule(0, 4789, 8),
        vxlan_rule(0, 4500, 7),
        vxlan_rule(1, 4789, 7),
        esp_rule(0),
        esp_rule(1),
    ];
    let max_rules = rule_pool.len();
    let cases = (subsequence(rule_pool, 0..=max_rules), vec(any_frame(), 1..17));
    let classifiers = RefCell::new((Classifier::with_rules(&[]), Oracle::default()));
    let config = Config { cases: 2_000, failure_persistence: None, ..Config::default() };
    let outcome_counts = RefCell::new([0; 4]);
    let test_result = TestRunner::new(config).run(&cases, |(rules, frames)| {
        let (xdp, oracle) = &mut *classifiers.borrow_mut();
        xdp.program.set_rules(rules.iter().copied()).unwrap();
        oracle.rules = rules;
        for frame in frames {
            let expected = oracle.classify(&frame);
            outcome_counts.borrow_mut()[expected as usize] += 1;
            prop_assert_eq!(xdp.classify(&frame), expected, "{:02x?}", frame);
        }
        Ok(())
    });
    test_result.unwrap();
    // Fragmented tunnel packets need no minimum count: the generator rarely makes them, and they
    // have their own test.
    let [counts @ .., _fragmented] = outcome_counts.into_inner();
    assert!(counts.iter().all(|count| *count > 500), "passed, redirected, malformed: {counts:?}");
}

#[test]
fn mac_rule_matches_in_any_vlan_but_not_broadcast() {
    crate::require_root!();
    let mut xdp = Classifier::with_rules(&[Rule::Mac(ENDPOINT_MAC)]);
    for tags in [vec![], vec![(0x8100, 42)], vec![(0x88a8, 7), (0x8100, 42), (0x8100, 1)]] {
        let to = |destination| FrameSpec { destination, tags: tags.clone(), ..vxlan_frame(0, 7) };
        assert!(xdp.redirects(&to(ENDPOINT_MAC)));
        assert!(!xdp.redirects(&to(HOST_MAC)) && !xdp.redirects(&to(MacAddr::BROADCAST)));
    }
    let network = Network::Other(ethernet::ARP);
    assert!(xdp.redirects(&FrameSpec { destination: ENDPOINT_MAC, network, ..vxlan_frame(0, 7) }));
}

#[test]
fn port_range_is_inclusive() {
    crate::require_root!();
    let rules = [0, 1].map(|family| port_rule(family, Transport::Tcp, 2047, 2049));
    let mut xdp = Classifier::with_rules(&rules);
    for family in [0, 1] {
        for port in 2040..2060 {
            let is_redirected = xdp.redirects(&FrameSpec::with_l4(family, Upper::Tcp { port }));
            assert_eq!(is_redirected, (2047..=2049).contains(&port), "{port}");
            assert!(!xdp.redirects(&FrameSpec::udp(family, port, Payload::Bytes(vec![]))));
        }
        let transport = Upper::Tcp { port: 2048 };
        let other_host =
            Network::Ipv4 { destination: 2, option_words: 0, fragment: 0, id: 0, transport };
        assert!(!xdp.redirects(&FrameSpec { network: other_host, ..vxlan_frame(0, 7) }));
    }
}

#[test]
fn vxlan_rule_matches_only_its_port_and_vni() {
    crate::require_root!();
    let mut xdp = Classifier::with_rules(&[vxlan_rule(0, 4789, 7), vxlan_rule(1, 4789, 7)]);
    for family in [0, 1] {
        assert!(xdp.redirects(&vxlan_frame(family, 7)));
        assert!(!xdp.redirects(&vxlan_frame(family, 8)), "a foreign VNI");
        assert!(!xdp.redirects(&FrameSpec::udp(family, 8472, Payload::Vxlan { flags: 8, vni: 7 })));
        let no_vni = Payload::Vxlan { flags: 0, vni: 7 };
        assert!(!xdp.redirects(&FrameSpec::udp(family, 4789, no_vni)));
        let tagged_frame =
            |control| FrameSpec { tags: vec![(ethernet::VLAN, control)], ..vxlan_frame(family, 7) };
        assert!(xdp.redirects(&tagged_frame(0xa000)), "a priority tag");
        assert!(!xdp.redirects(&tagged_frame(42)), "the address in another VLAN");
    }
}

#[test]
fn ike_and_foreign_spis_pass_to_the_kernel() {
    crate::require_root!();
    let mut xdp = Classifier::with_rules(&[esp_rule(0), esp_rule(1)]);
    for family in [0, 1] {
        for (spi, is_ours) in [(0xd000_0001, true), (0xdfff_ffff, true), (0xc000_0001, false)] {
            assert_eq!(xdp.redirects(&FrameSpec::with_l4(family, Upper::Esp { spi })), is_ours);
            assert_eq!(xdp.redirects(&FrameSpec::udp(family, 4500, Payload::Spi(spi))), is_ours);
            assert!(!xdp.redirects(&FrameSpec::udp(family, 4501, Payload::Spi(spi))));
        }
        let ike = FrameSpec::udp(family, 4500, Payload::Spi(0));
        assert!(!xdp.redirects(&ike), "the non-ESP marker");
        let keepalive = FrameSpec::udp(family, 4500, Payload::Bytes(vec![0xff]));
        assert!(!xdp.redirects(&FrameSpec { padding: 18, ..keepalive }), "padding is not an SPI");
    }
}

#[test]
fn ip_options_and_extension_headers_are_skipped() {
    crate::require_root!();
    let mut xdp = Classifier::with_rules(&[vxlan_rule(0, 4789, 7), vxlan_rule(1, 4789, 7)]);
    for option_words in 0..=10 {
        let mut spec = vxlan_frame(0, 7);
        let Network::Ipv4 { option_words: words, .. } = &mut spec.network else { unreachable!() };
        *words = option_words;
        assert!(xdp.redirects(&spec), "{option_words}");
    }
    let options = |length| Extension::Options { kind: protocol::DESTINATION_OPTIONS, length };
    let mut matches = |extensions: Vec<Extension>| {
        let mut spec = vxlan_frame(1, 7);
        let Network::Ipv6 { extensions: headers, .. } = &mut spec.network else { unreachable!() };
        *headers = extensions;
        xdp.redirects(&spec)
    };
    assert!(matches(vec![options(0), Extension::Routing { segments_left: 0 }, options(3)]));
    assert!(!matches(vec![Extension::Routing { segments_left: 1 }]), "not the final destination");
    assert!(matches(vec![Extension::Fragment { offset_more: 0, id: 1 }]), "an atomic fragment");
    assert!(matches((0..4).map(options).collect()) && !matches((0..5).map(options).collect()));
    let atomic_fragment = Extension::Fragment { offset_more: 0, id: 1 };
    let chain = (0..4).map(options).chain([atomic_fragment]).chain((0..4).map(options));
    assert!(matches(chain.collect()));
}

#[test]
fn later_fragments_get_the_verdict_of_the_first() {
    crate::require_root!();
    let udp_rule = |family| port_rule(family, Transport::Udp, 67, 67);
    let mut xdp = Classifier::with_rules(&[udp_rule(0), udp_rule(1)]);
    for family in [0, 1] {
        let datagram_to = |port| FrameSpec::udp(family, port, Payload::Vxlan { flags: 0, vni: 0 });
        let [bound_port, other_port] = [67, 68].map(|port| as_fragment(datagram_to(port), true));
        // A later fragment's payload must not be read as a header.
        let later = [67, 68].map(|port| as_fragment(datagram_to(port), false));
        assert!(!later.iter().any(|later| xdp.redirects(later)), "the first fragment is unknown");
        assert!(xdp.redirects(&bound_port));
        assert!(later.iter().all(|later| xdp.redirects(later)));
        xdp.age_fragments(31);
        assert!(!later.iter().any(|later| xdp.redirects(later)), "the first fragment has expired");
        assert!(xdp.redirects(&bound_port) && xdp.redirects(&later[0]));
        assert!(!xdp.redirects(&other_port), "a reused identification");
        assert!(!later.iter().any(|later| xdp.redirects(later)));
    }
}

#[test]
fn fragmented_vxlan_passes_to_the_kernel_and_is_counted() {
    crate::require_root!();
    let mut xdp = Classifier::with_rules(&[vxlan_rule(0, 4789, 7), vxlan_rule(1, 4789, 7)]);
    for family in [0, 1] {
        let first_fragment = |vni| as_fragment(vxlan_frame(family, vni), true).encode();
        assert_eq!(xdp.classify(&first_fragment(7)), Outcome::Fragmented);
        assert_eq!(xdp.classify(&first_fragment(8)), Outcome::Passed);
        assert!(!xdp.redirects(&as_fragment(vxlan_frame(family, 7), false)));
    }
}

fn as_fragment(mut spec: FrameSpec, is_first: bool) -> FrameSpec {
    match &mut spec.network {
        Network::Ipv4 { fragment, .. } => *fragment = if is_first { 0x2000 } else { 0x0010 },
        Network::Ipv6 { extensions, .. } => {
            let offset_more = if is_first { 1 } else { 0x80 };
            extensions.push(Extension::Fragment { offset_more, id: 5 });
        }
        Network::Other(_) => unreachable!(),
    }
    spec
}

#[test]
fn multi_buffer_frame_is_classified_by_its_first_buffer() {
    crate::require_root!();
    let mut xdp = Classifier::with_rules(&[vxlan_rule(0, 4789, 7)]);
    for (vni, expected) in [(7, Outcome::Redirected), (8, Outcome::Passed)] {
        let mut frame = vxlan_frame(0, vni).encode();
        frame.resize(9014, 0);
        assert_eq!(xdp.classify(&frame), expected);
    }
}
