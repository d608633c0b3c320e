//! The life cycle of an attachment: attached, left behind, adopted, replaced, swept, detached.

use aya::maps::{HashMap, MapData, MapInfo};
use rustix::net::sockopt::set_xdp_rx_ring_size;
use rustix::net::{AddressFamily, SocketType, socket};
use wire::ids::MacAddr;

use super::super::*;
use super::Fixture;
use crate::netlink::Netlink;
use crate::testing::wait_until;

const MAC_RULE: Rule = Rule::Mac(MacAddr([2, 0, 0, 0, 0, 1]));
const OTHER_MAC_RULE: Rule = Rule::Mac(MacAddr([2, 0, 0, 0, 0, 2]));

fn with_fixture(test: impl FnOnce(&Fixture, Pins) + Send) {
    let fixture = Fixture::new();
    fixture.run(|| test(&fixture, fixture.pins()));
}

fn load_and_attach(pins: &Pins, index: u32) -> (Program, Attached) {
    let mut program = Program::load(pins, index).unwrap();
    let attached = program.attach(None).unwrap();
    (program, attached)
}

/// Flaps the peer's link, so that it sends IPv6 neighbour discovery.
fn trigger_traffic() {
    let mut netlink = Netlink::open().unwrap();
    let peer = netlink.expect_link("b0").index;
    netlink.set_down(peer).unwrap();
    netlink.set_up(peer).unwrap();
}

#[track_caller]
fn wait_for_counters(program: &Program, is_done: impl Fn(Counters) -> bool) {
    wait_until("the frames are counted", || is_done(program.counters().unwrap()));
}

#[test]
fn detach_removes_the_program_and_its_pins() {
    crate::require_root!();
    with_fixture(|fixture, pins| {
        for mode in [None, Some(Mode::Skb), Some(Mode::Driver)] {
            let mut program = Program::load(&pins, fixture.ifindex).unwrap();
            let attached = program.attach(mode).unwrap();
            let mode = mode.unwrap_or(Mode::Driver);
            assert_eq!(attached, Attached { mode, adoption: Adoption::New });
            assert_eq!(fixture.attached_program().unwrap().mode, mode);
            assert_eq!(fixture.pin_names(), ["counters", "link", "sockets"]);
            program.detach().unwrap();
            assert_eq!(fixture.attached_program(), None);
            assert!(fixture.pin_names().is_empty());
        }
    });
}

#[test]
fn removal_from_another_namespace_detaches_and_unpins_the_program() {
    crate::require_root!();
    let fixture = Fixture::new();
    let pins = fixture.pins();
    let (program, _) = fixture.run(|| load_and_attach(&pins, fixture.ifindex));
    // Use `abandon`, because this thread is outside the device's namespace, where `detach` could
    // not verify that the program is gone.
    program.abandon().unwrap();
    assert!(fixture.pin_names().is_empty());
    wait_until("the program is detached", || fixture.attached_program().is_none());
    pins.close().unwrap();
}

#[test]
fn dropping_an_unattached_program_removes_its_pins() {
    crate::require_root!();
    with_fixture(|fixture, pins| {
        drop(Program::load_with_rules(&pins, fixture.ifindex).unwrap());
        assert!(fixture.pin_names().is_empty());
    });
}

#[test]
fn frames_are_redirected_to_the_af_xdp_socket_or_dropped_without_one() {
    crate::require_root!();
    with_fixture(|fixture, pins| {
        let (mut program, _) = load_and_attach(&pins, fixture.ifindex);
        trigger_traffic();
        wait_for_counters(&program, |counters| counters.unserved > 0);
        let xdp_socket = socket(AddressFamily::XDP, SocketType::RAW, None).unwrap();
        // Linux 7 rejects a socket without an RX ring.
        set_xdp_rx_ring_size(&xdp_socket, 64).unwrap();
        program.insert_socket(0, &xdp_socket).unwrap();
        trigger_traffic();
        wait_for_counters(&program, |counters| counters.taken > 0);
        program.remove_socket(0).unwrap();
        program.remove_socket(0).unwrap();
        let no_socket_drops = program.counters().unwrap().unserved;
        trigger_traffic();
        wait_for_counters(&program, |counters| counters.unserved > no_socket_drops);
        assert_eq!(program.counters().unwrap().passed, 0);
        let udp = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
        let error = program.insert_socket(0, &udp).unwrap_err().to_string();
        assert!(error.contains("program of a0: `bpf_map_update_elem` failed"), "{error}");
        assert!(program.insert_socket(256, &xdp_socket).is_err());
        program.detach().unwrap();
    });
}

#[test]
fn pinned_program_drops_frames_after_exit_and_is_reused_at_restart() {
    crate::require_root!();
    with_fixture(|fixture, pins| {
        let (old_program, _) = load_and_attach(&pins, fixture.ifindex);
        trigger_traffic();
        wait_for_counters(&old_program, |counters| counters.unserved > 0);
        let old_counters = old_program.counters().unwrap();
        let attachment = fixture.attached_program().unwrap();
        // Closes the descriptors, as a process exit does.
        drop(old_program);
        trigger_traffic();
        assert_eq!(fixture.attached_program(), Some(attachment));
        let (new_program, attached) = load_and_attach(&pins, fixture.ifindex);
        assert_eq!(attached, Attached { mode: Mode::Driver, adoption: Adoption::Kept });
        assert_eq!(fixture.attached_program(), Some(attachment));
        wait_for_counters(&new_program, |counters| counters.unserved > old_counters.unserved);
        assert_eq!(new_program.counters().unwrap().passed, 0, "the host saw none");
        new_program.detach().unwrap();
        assert_eq!(fixture.attached_program(), None);
    });
}

#[test]
fn attaching_a_different_program_replaces_the_old_one_and_keeps_the_maps() {
    crate::require_root!();
    with_fixture(|fixture, pins| {
        let (old_program, _) = load_and_attach(&pins, fixture.ifindex);
        trigger_traffic();
        wait_for_counters(&old_program, |counters| counters.unserved > 0);
        let old_unserved = old_program.counters().unwrap().unserved;
        let old_attachment = fixture.attached_program().unwrap();
        drop(old_program);
        let mut new_program = Program::load_with_rules(&pins, fixture.ifindex).unwrap();
        assert_eq!(new_program.attach(None).unwrap().adoption, Adoption::Replaced);
        assert_ne!(fixture.attached_program().unwrap().program, old_attachment.program);
        assert!(new_program.counters().unwrap().unserved >= old_unserved, "the same counters");
        assert_eq!(fixture.pin_names().len(), 9);
        drop(new_program);
        // Replacing the rule-matching program with the redirect-all one unpins the rule maps.
        let (last_program, attached) = load_and_attach(&pins, fixture.ifindex);
        assert_eq!(attached.adoption, Adoption::Replaced);
        assert_eq!(fixture.pin_names(), ["counters", "link", "sockets"]);
        last_program.detach().unwrap();
    });
}

#[test]
fn pinned_map_with_another_layout_is_recreated() {
    crate::require_root!();
    with_fixture(|fixture, pins| {
        let mut old_program = Program::load_with_rules(&pins, fixture.ifindex).unwrap();
        old_program.set_rules([MAC_RULE]).unwrap();
        old_program.attach(None).unwrap();
        let map_pin = old_program.pins.pin_path("stations");
        drop(old_program);
        std::fs::remove_file(&map_pin).unwrap();
        HashMap::<MapData, u32, u32>::create(3, 0).unwrap().pin(&map_pin).unwrap();
        let mut new_program = Program::load_with_rules(&pins, fixture.ifindex).unwrap();
        new_program.set_rules([MAC_RULE]).unwrap();
        // The program is replaced although its instructions are the same, because its maps differ.
        assert_eq!(new_program.attach(None).unwrap().adoption, Adoption::Replaced);
        assert_eq!(MapInfo::from_pin(&map_pin).unwrap().max_entries(), 8192);
        new_program.detach().unwrap();
    });
}

#[test]
fn rules_of_the_previous_process_apply_until_rules_are_changed() {
    crate::require_root!();
    with_fixture(|fixture, pins| {
        let mut old_program = Program::load_with_rules(&pins, fixture.ifindex).unwrap();
        old_program.set_rules([MAC_RULE]).unwrap();
        old_program.add_rule(OTHER_MAC_RULE).unwrap();
        old_program.attach(None).unwrap();
        drop(old_program);
        let mut new_program = Program::load_with_rules(&pins, fixture.ifindex).unwrap();
        assert_eq!(new_program.attach(None).unwrap().adoption, Adoption::Kept);
        let macs_in_map = |program: &Program| {
            let map = MapData::from_pin(program.pins.pin_path("stations")).unwrap();
            let map = HashMap::<_, [u8; 8], u32>::try_from(aya::maps::Map::HashMap(map)).unwrap();
            map.keys().count()
        };
        assert_eq!((macs_in_map(&new_program), new_program.rules().len()), (2, 0));
        new_program.set_rules([MAC_RULE, OTHER_MAC_RULE]).unwrap();
        new_program.remove_rule(&MAC_RULE).unwrap();
        assert_eq!((macs_in_map(&new_program), new_program.rules().len()), (1, 1));
        let error = new_program.add_rule(Rule::Mac(MacAddr::BROADCAST)).unwrap_err().to_string();
        assert!(error.starts_with("cannot set the XDP rules of a0: ff:ff:ff"), "{error}");
        assert_eq!(macs_in_map(&new_program), 1);
        new_program.detach().unwrap();
    });
}

#[test]
fn maps_have_room_for_two_full_rule_sets_during_an_update() {
    crate::require_root!();
    with_fixture(|fixture, pins| {
        let mut program = Program::load_with_rules(&pins, fixture.ifindex).unwrap();
        let mac_rules = |from| (from..).take(MAX_MACS).map(MacAddr::from_u64).map(Rule::Mac);
        program.set_rules(mac_rules(0)).unwrap();
        program.set_rules(mac_rules(1 << 20)).unwrap();
        let capacity = MapInfo::from_pin(program.pins.pin_path("stations")).unwrap().max_entries();
        assert_eq!(usize::try_from(capacity).unwrap(), 2 * MAX_MACS);
    });
}

#[test]
fn attach_errors_identify_another_heddle_or_a_foreign_xdp_program() {
    crate::require_root!();
    with_fixture(|fixture, pins| {
        let (old_program, _) = load_and_attach(&pins, fixture.ifindex);
        let error = Program::load(&pins, fixture.ifindex).unwrap_err();
        assert!(error.to_string().starts_with("another heddle runs on a0"), "{error}");
        assert!(old_program.counters().is_ok() && fixture.attached_program().is_some());
        // To a heddle instance with another pin directory, the attached program is a foreign one.
        let other_fixture = Fixture::new();
        let mut other_instance = Program::load(&other_fixture.pins(), fixture.ifindex).unwrap();
        let program_id = fixture.attached_program().unwrap().program;
        let error = other_instance.attach(None).unwrap_err();
        let expected =
            format!("a0 has an XDP program already: number {program_id}, called `heddle_all`");
        assert!(error.to_string().starts_with(&expected), "{error}");
        old_program.detach().unwrap();
        other_instance.attach(None).unwrap();
        other_instance.detach().unwrap();
    });
}

#[test]
fn cleanup_removes_only_unlocked_bpf_pins() {
    crate::require_root!();
    with_fixture(|fixture, pins| {
        let (orphan, _) = load_and_attach(&pins, fixture.ifindex);
        Netlink::open().unwrap().delete(fixture.ifindex).unwrap();
        let index = Netlink::open().unwrap().add_running_pair();
        let (live_program, _) = load_and_attach(&pins, index);
        assert!(pins.sweep().unwrap().is_empty(), "both are held");
        drop(orphan);
        let removed_dirs = pins.sweep().unwrap();
        assert_eq!(removed_dirs.len(), 1);
        assert!(removed_dirs[0].starts_with(&format!("{}@", fixture.ifindex)), "{removed_dirs:?}");
        assert_eq!(fixture.pin_names(), ["counters", "link", "sockets"]);
        live_program.detach().unwrap();
    });
}

#[test]
fn locked_bpf_pins_of_a_previous_process_survive_cleanup() {
    crate::require_root!();
    with_fixture(|fixture, pins| {
        assert!(InheritedPins::hold(&pins, fixture.ifindex).unwrap().is_none());
        drop(load_and_attach(&pins, fixture.ifindex));
        let attachment = fixture.attached_program();
        let pin_lock = InheritedPins::hold(&pins, fixture.ifindex).unwrap().unwrap();
        assert!(pins.sweep().unwrap().is_empty());
        assert_eq!(fixture.attached_program(), attachment);
        let error = Program::load(&pins, fixture.ifindex).unwrap_err();
        assert!(matches!(error, Error::InUse { .. }), "{error}");
        drop(pin_lock);
        let (program, attached) = load_and_attach(&pins, fixture.ifindex);
        assert_eq!(attached.adoption, Adoption::Kept);
        drop(program);
        InheritedPins::hold(&pins, fixture.ifindex).unwrap().unwrap().remove().unwrap();
        assert!(fixture.pin_names().is_empty());
    });
}

#[test]
fn detach_succeeds_after_the_device_is_deleted() {
    crate::require_root!();
    with_fixture(|fixture, pins| {
        let (program, _) = load_and_attach(&pins, fixture.ifindex);
        Netlink::open().unwrap().delete(fixture.ifindex).unwrap();
        program.detach().unwrap();
        assert!(fixture.pin_names().is_empty());
        let error = Program::load(&pins, fixture.ifindex).unwrap_err();
        std::assert_matches!(error, Error::NoDevice(index) if index == fixture.ifindex);
    });
}

#[test]
fn loopback_falls_back_to_skb_mode_and_the_catch_all_program_rejects_rules() {
    crate::require_root!();
    with_fixture(|_, pins| {
        let (mut program, attached) = load_and_attach(&pins, 1);
        assert_eq!(attached, Attached { mode: Mode::Skb, adoption: Adoption::New });
        let error = program.set_rules([MAC_RULE]).unwrap_err();
        std::assert_matches!(error, Error::TakesEverything { device } if device == "lo");
        program.detach().unwrap();
        let mut program = Program::load(&pins, 1).unwrap();
        let error = program.attach(Some(Mode::Driver)).unwrap_err();
        assert!(error.to_string().starts_with("cannot attach to lo in driver mode"), "{error}");
    });
}

#[test]
fn attach_from_another_namespace_fails() {
    crate::require_root!();
    let (fixture, other_fixture) = (Fixture::new(), Fixture::new());
    let pins = fixture.pins();
    let mut program = fixture.run(|| Program::load(&pins, fixture.ifindex).unwrap());
    let error = other_fixture.run(|| program.attach(None).unwrap_err());
    assert!(matches!(error, Error::OtherNamespace { .. }), "{error}");
}
