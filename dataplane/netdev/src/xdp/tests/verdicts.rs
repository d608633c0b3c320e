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
    ENDPOINT_MAC, Extension, HOST, LOCAL_ADDRESSES, Network, Payload, Shape, Transport as Upper,
    any_frame,
};
use super::oracle::{Oracle, Outcome};

/// Values of `enum xdp_action` (`linux/bpf.h`).
const DROP: u32 = 1;
const PASS: u32 = 2;

/// The rule program, loaded but never attached.
struct Loaded {
    program: Program,
    _scene: Fixture,
}

impl Loaded {
    fn new() -> Self {
        let fixture = Fixture::new();
        let pins = fixture.pins();
        let program = fixture.run(|| Program::load_with_rules(&pins, fixture.index).unwrap());
        Self { program, _scene: fixture }
    }

    fn with(rules: &[Rule]) -> Self {
        let mut loaded = Self::new();
        loaded.program.set_rules(rules.iter().copied()).unwrap();
        loaded
    }

    /// Runs the program, and checks that its counters agree with its action.
    fn classify(&mut self, frame: &[u8]) -> Outcome {
        let before = self.program.counters().unwrap();
        let options = TestRunOptions { data_in: Some(frame), ..TestRunOptions::default() };
        let result = self.program.xdp().unwrap().test_run(options).unwrap().return_value;
        let after = self.program.counters().unwrap();
        let grown = [
            after.taken - before.taken,
            after.passed - before.passed,
            after.unserved - before.unserved,
            after.malformed - before.malformed,
            after.fragments - before.fragments,
        ];
        match (result, grown) {
            (DROP, [0, 0, 1, 0, 0]) => Outcome::Redirected,
            (PASS, [0, 1, 0, 0, 0]) => Outcome::Passed,
            (PASS, [0, 1, 0, 1, 0]) => Outcome::Malformed,
            (PASS, [0, 1, 0, 0, 1]) => Outcome::Fragmented,
            other => panic!("answer and counters {other:?} of {frame:02x?}"),
        }
    }

    /// Backdates the recorded first fragments.
    fn age_fragments(&mut self, seconds: i64) {
        let map = MapData::from_pin(self.program.pins.file("fragments")).unwrap();
        let mut map = HashMap::<_, [u8; 40], u64>::try_from(Map::LruHashMap(map)).unwrap();
        let now = clock_gettime(ClockId::Monotonic);
        let then = u64::try_from((now.tv_sec - seconds).max(0) * 1_000_000_000).unwrap();
        let keys: Vec<_> = map.keys().map(Result::unwrap).collect();
        assert!(!keys.is_empty());
        keys.iter().for_each(|key| map.insert(key, then, 0).unwrap());
    }

    fn redirects(&mut self, shape: &Shape) -> bool {
        self.classify(&shape.bytes()) == Outcome::Redirected
    }
}

fn ports(family: usize, transport: Transport, first: u16, last: u16) -> Rule {
    Rule::Ports {
        address: LOCAL_ADDRESSES[family],
        transport,
        ports: PortRange::new(first, last).unwrap(),
    }
}

fn vxlan(family: usize, port: u16, vni: u32) -> Rule {
    Rule::Vxlan { address: LOCAL_ADDRESSES[family], port, vni: Vni::new(vni).unwrap() }
}

fn esp(family: usize) -> Rule {
    Rule::Esp { address: LOCAL_ADDRESSES[family], spis: SpiPrefix::new(0xd000_0000, 4).unwrap() }
}

fn to_vni(family: usize, vni: u32) -> Shape {
    Shape::udp(family, 4789, Payload::Vxlan { flags: 8, vni })
}

#[test]
fn a_vlan_rule_restricts_the_others_and_removes_the_tag() {
    let mut loaded = Loaded::with(&[vxlan(0, 4789, 7), Rule::Vlan(Vid::new(257).unwrap())]);
    let tagged = |frame: &[u8], tag: [u8; 4]| [&frame[..12], &tag, &frame[12..]].concat();
    let (ours, other) = (to_vni(0, 7).bytes(), to_vni(0, 8).bytes());
    let mut run = |frame: &[u8]| {
        let mut out = vec![0; 2048];
        let options = TestRunOptions {
            data_in: Some(frame),
            data_out: Some(&mut out),
            ..TestRunOptions::default()
        };
        let result = loaded.program.xdp().unwrap().test_run(options).unwrap();
        out.truncate(result.data_size_out.try_into().unwrap());
        (result.return_value, out)
    };
    // With priority 5.
    assert_eq!(run(&tagged(&ours, [0x81, 0, 0xa1, 1])), (DROP, ours.clone()));
    let (customer, service) = (|low| [0x81, 0, 1, low], [0x88, 0xa8, 1, 1]);
    for frame in
        [tagged(&other, customer(1)), tagged(&ours, customer(2)), tagged(&ours, service), ours]
    {
        assert_eq!(run(&frame), (PASS, frame.clone()));
    }
}

#[test]
fn program_and_oracle_agree_on_any_frame_under_any_rules() {
    let pool = vec![
        Rule::Station(ENDPOINT_MAC),
        Rule::Station(MacAddr([2, 0, 0, 0, 0, 7])),
        ports(0, Transport::Udp, 53, 53),
        ports(0, Transport::Tcp, 2040, 2060),
        ports(1, Transport::Tcp, 2040, 2060),
        ports(1, Transport::Udp, 1, 65535),
        vxlan(0, 4789, 7),
        vxlan(0, 4789, 8),
        vxlan(0, 4500, 7),
        vxlan(1, 4789, 7),
        esp(0),
        esp(1),
    ];
    let max_rules = pool.len();
    let cases = (subsequence(pool, 0..=max_rules), vec(any_frame(), 1..17));
    let state = RefCell::new((Loaded::new(), Oracle::default()));
    let config = Config { cases: 2_000, failure_persistence: None, ..Config::default() };
    let seen = RefCell::new([0; 4]);
    let outcome = TestRunner::new(config).run(&cases, |(rules, frames)| {
        let (loaded, oracle) = &mut *state.borrow_mut();
        loaded.program.set_rules(rules.iter().copied()).unwrap();
        oracle.rules = rules;
        for frame in frames {
            let expected = oracle.classify(&frame);
            seen.borrow_mut()[expected as usize] += 1;
            prop_assert_eq!(loaded.classify(&frame), expected, "{:02x?}", frame);
        }
        Ok(())
    });
    outcome.unwrap();
    let seen = seen.into_inner();
    // Fragmented tunnel packets are rare here, and have their own test.
    assert!(
        seen[..3].iter().all(|count| *count > 500),
        "passed, redirected and malformed: {seen:?}"
    );
}

#[test]
fn mac_rule_matches_in_any_vlan_but_not_broadcast() {
    let mut loaded = Loaded::with(&[Rule::Station(ENDPOINT_MAC)]);
    for tags in [vec![], vec![(0x8100, 42)], vec![(0x88a8, 7), (0x8100, 42), (0x8100, 1)]] {
        let to = |destination| Shape { destination, tags: tags.clone(), ..to_vni(0, 7) };
        assert!(loaded.redirects(&to(ENDPOINT_MAC)));
        assert!(!loaded.redirects(&to(HOST)) && !loaded.redirects(&to(MacAddr::BROADCAST)));
    }
    let arp =
        Shape { destination: ENDPOINT_MAC, network: Network::Other(ethernet::ARP), ..to_vni(0, 7) };
    assert!(loaded.redirects(&arp));
}

#[test]
fn port_range_is_inclusive() {
    let rules = [0, 1].map(|family| ports(family, Transport::Tcp, 2047, 2049));
    let mut loaded = Loaded::with(&rules);
    for family in [0, 1] {
        for port in 2040..2060 {
            let tcp = loaded.redirects(&Shape::of(family, Upper::Tcp { port }));
            assert_eq!(tcp, (2047..=2049).contains(&port), "{port}");
            assert!(!loaded.redirects(&Shape::udp(family, port, Payload::Bytes(vec![]))));
        }
        let elsewhere = Network::Ipv4 {
            destination: 2,
            option_words: 0,
            fragment: 0,
            id: 0,
            transport: Upper::Tcp { port: 2048 },
        };
        assert!(!loaded.redirects(&Shape { network: elsewhere, ..to_vni(0, 7) }));
    }
}

#[test]
fn vxlan_rule_matches_only_its_port_and_vni() {
    let mut loaded = Loaded::with(&[vxlan(0, 4789, 7), vxlan(1, 4789, 7)]);
    for family in [0, 1] {
        assert!(loaded.redirects(&to_vni(family, 7)));
        assert!(!loaded.redirects(&to_vni(family, 8)), "a foreign VNI");
        assert!(!loaded.redirects(&Shape::udp(family, 8472, Payload::Vxlan { flags: 8, vni: 7 })));
        let no_vni = Payload::Vxlan { flags: 0, vni: 7 };
        assert!(!loaded.redirects(&Shape::udp(family, 4789, no_vni)));
        let tagged = |control| Shape { tags: vec![(ethernet::VLAN, control)], ..to_vni(family, 7) };
        assert!(loaded.redirects(&tagged(0xa000)), "a priority tag");
        assert!(!loaded.redirects(&tagged(42)), "the address in another VLAN");
    }
}

#[test]
fn ike_and_foreign_spis_pass_to_the_kernel() {
    let mut loaded = Loaded::with(&[esp(0), esp(1)]);
    for family in [0, 1] {
        for (spi, ours) in [(0xd000_0001, true), (0xdfff_ffff, true), (0xc000_0001, false)] {
            assert_eq!(loaded.redirects(&Shape::of(family, Upper::Esp { spi })), ours);
            assert_eq!(loaded.redirects(&Shape::udp(family, 4500, Payload::Spi(spi))), ours);
            assert!(!loaded.redirects(&Shape::udp(family, 4501, Payload::Spi(spi))));
        }
        assert!(
            !loaded.redirects(&Shape::udp(family, 4500, Payload::Spi(0))),
            "the non-ESP marker"
        );
        let keepalive = Shape::udp(family, 4500, Payload::Bytes(vec![0xff]));
        assert!(!loaded.redirects(&Shape { padding: 18, ..keepalive }), "padding is not an SPI");
    }
}

#[test]
fn ip_options_and_extension_headers_are_skipped() {
    let mut loaded = Loaded::with(&[vxlan(0, 4789, 7), vxlan(1, 4789, 7)]);
    for option_words in 0..=10 {
        let mut shape = to_vni(0, 7);
        let Network::Ipv4 { option_words: words, .. } = &mut shape.network else { unreachable!() };
        *words = option_words;
        assert!(loaded.redirects(&shape), "{option_words}");
    }
    let options = |length| Extension::Options { kind: protocol::DESTINATION_OPTIONS, length };
    let mut after = |extensions: Vec<Extension>| {
        let mut shape = to_vni(1, 7);
        let Network::Ipv6 { extensions: headers, .. } = &mut shape.network else { unreachable!() };
        *headers = extensions;
        loaded.redirects(&shape)
    };
    assert!(after(vec![options(0), Extension::Routing { segments_left: 0 }, options(3)]));
    assert!(
        !after(vec![Extension::Routing { segments_left: 1 }]),
        "the host is not the final destination"
    );
    assert!(after(vec![Extension::Fragment { offset_more: 0, id: 1 }]), "an atomic fragment");
    assert!(after((0..4).map(options).collect()) && !after((0..5).map(options).collect()));
    let mut both: Vec<_> = (0..4).map(options).collect();
    both.push(Extension::Fragment { offset_more: 0, id: 1 });
    both.extend((0..4).map(options));
    assert!(after(both));
}

#[test]
fn later_fragments_get_the_verdict_of_the_first() {
    let udp = |family| ports(family, Transport::Udp, 67, 67);
    let mut loaded = Loaded::with(&[udp(0), udp(1)]);
    let to_port = |family, port| Shape::udp(family, port, Payload::Vxlan { flags: 0, vni: 0 });
    for family in [0, 1] {
        let [ours, theirs] = [67, 68].map(|port| fragment(to_port(family, port), true));
        // A later fragment's payload must not be read as a header.
        let later = [67, 68].map(|port| fragment(to_port(family, port), false));
        assert!(
            !later.iter().any(|later| loaded.redirects(later)),
            "the first fragment is unknown"
        );
        assert!(loaded.redirects(&ours));
        assert!(later.iter().all(|later| loaded.redirects(later)));
        loaded.age_fragments(31);
        assert!(
            !later.iter().any(|later| loaded.redirects(later)),
            "the first fragment has expired"
        );
        assert!(loaded.redirects(&ours) && loaded.redirects(&later[0]));
        assert!(!loaded.redirects(&theirs), "a reused identification");
        assert!(!later.iter().any(|later| loaded.redirects(later)));
    }
}

#[test]
fn fragmented_vxlan_is_passed_and_counted() {
    let mut loaded = Loaded::with(&[vxlan(0, 4789, 7), vxlan(1, 4789, 7)]);
    for family in [0, 1] {
        let first = |vni| fragment(to_vni(family, vni), true).bytes();
        assert_eq!(loaded.classify(&first(7)), Outcome::Fragmented);
        assert_eq!(loaded.classify(&first(8)), Outcome::Passed);
        assert!(!loaded.redirects(&fragment(to_vni(family, 7), false)));
    }
}

fn fragment(mut shape: Shape, first: bool) -> Shape {
    match &mut shape.network {
        Network::Ipv4 { fragment, .. } => *fragment = if first { 0x2000 } else { 0x0010 },
        Network::Ipv6 { extensions, .. } => {
            let offset_more = if first { 1 } else { 0x80 };
            extensions.push(Extension::Fragment { offset_more, id: 5 });
        }
        Network::Other(_) => unreachable!(),
    }
    shape
}

#[test]
fn multi_buffer_frame_is_classified_by_its_first_buffer() {
    let mut loaded = Loaded::with(&[vxlan(0, 4789, 7)]);
    let long = |vni| {
        let mut frame = to_vni(0, vni).bytes();
        frame.resize(9014, 0);
        frame
    };
    assert_eq!(loaded.classify(&long(7)), Outcome::Redirected);
    assert_eq!(loaded.classify(&long(8)), Outcome::Passed);
}
