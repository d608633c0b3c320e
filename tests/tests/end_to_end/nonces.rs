//! ESP's IVs and sequence numbers across restarts, and recovery from a restored memory snapshot.

use netdev::xdp::{BPFFS_TABLES_DIR, TABLES};
use rustix::fs::{CWD, Mode, mkfifoat};
use tests::prelude::*;

use crate::secure::{outbound_spis, start};

const ESP_PORT: u16 = 4500;

/// An ESP packet, from its SPI to its ICV.
struct Esp(Vec<u8>);

impl Esp {
    fn spi_and_iv(&self) -> Vec<u8> {
        [&self.0[..4], &self.0[8..16]].concat()
    }
}

/// Pings between the two containers, and returns what the other host sends to `host` in UDP.
fn record_esp(testbed: &Testbed<Overlay>, host: usize) -> Vec<Esp> {
    let listener = Listener::open(testbed.host(host).netns()).unwrap();
    testbed.assert_pings_both_ways();
    let IpAddr::V4(address) = testbed.host_address(host) else { panic!("not IPv4") };
    let is_esp = |frame: &Vec<u8>| {
        frame.get(30..34) == Some(&address.octets())
            && frame[23] == 17
            && frame[36..38] == ESP_PORT.to_be_bytes()
    };
    let frames = listener.frames().unwrap().into_iter().filter(is_esp);
    let packets = Vec::from_iter(frames.map(|frame| Esp(frame[42..].to_vec())));
    assert!(packets.len() >= 6, "{}", packets.len());
    packets
}

/// Sends recorded packets to the first host again, and waits until it has dropped them all.
fn assert_replay_is_dropped(testbed: &Testbed<Overlay>, packets: &[Esp]) {
    let drops = || testbed.on(0).drops("replayed") + testbed.on(0).drops("too_old");
    let expected = drops() + packets.len() as u64;
    let socket = testbed.host(1).bind_udp("0.0.0.0:0");
    for Esp(packet) in packets {
        socket.send_to(packet, (testbed.host_address(0), ESP_PORT)).unwrap();
    }
    wait_until("all recorded packets are dropped", || drops() == expected);
}

fn start_negotiated() -> Testbed<Overlay> {
    let testbed = Testbed::start(overlay_pair(V4, "udp").encrypted());
    testbed.wait_for_encryption();
    testbed
}

/// Each reply waits for its request, so no two share a batch.
#[test]
fn each_batch_of_a_negotiated_sa_has_other_random_bits_in_its_ivs() {
    let packets = record_esp(&start_negotiated(), 0);
    let prefixes = BTreeSet::from_iter(packets.iter().map(|Esp(packet)| &packet[8..12]));
    assert!(prefixes.len() >= 2, "{prefixes:x?}");
}

/// A restored host repeats its sequence numbers, which its peer cannot tell from a replay.
#[test]
fn repeated_sequence_numbers_make_the_receiver_negotiate_new_keys() {
    let testbed = start_negotiated();
    let old_spis = outbound_spis(&testbed, 1);
    let packets = record_esp(&testbed, 0);
    wait_until("the sender has new keys", || {
        assert_replay_is_dropped(&testbed, &packets);
        outbound_spis(&testbed, 1).is_disjoint(&old_spis)
    });
    testbed.assert_pings_both_ways();
}

test_cases! {
    sas_that_the_peer_has_lost_are_replaced_with_keepalives: check_lost_sas("udp", "", "@th,64,32"),
    sas_that_the_peer_has_lost_are_replaced_without_keepalives:
        check_lost_sas("af_xdp", "\n[encryption]\nudp_encap = \"never\"\n", "esp spi"),
}

/// A restored host may have SAs that its peer has replaced since. A router drops their packets.
fn check_lost_sas(io: &str, toml: &str, spi_field: &str) {
    let testbed = Testbed::start(overlay_pair(V4, io).routed().encrypted().with_toml(toml));
    testbed.wait_for_encryption();
    let spis = [0, 1].map(|host| Vec::from_iter(outbound_spis(&testbed, host))).concat().join(", ");
    testbed.wire().router(0).unwrap().drop_packets("forward", &format!("{spi_field} {{ {spis} }}"));
    assert_eq!(testbed.pings_lost([0, 1], V4, 56), 3);
    wait_within("pings pass again", 4 * TIMEOUT, || testbed.pings_lost([0, 1], V4, 56) == 0);
}

/// In heddle's mount namespace, a pipe takes the place of the kernel's log.
#[test]
fn the_kernels_notice_of_a_restore_ends_all_sas_at_once() {
    let mut testbed = start_negotiated();
    let path = testbed.directory().join("kmsg");
    mkfifoat(CWD, &path, Mode::RWXU).unwrap();
    let mut kernel_log = fs::File::options().read(true).write(true).open(&path).unwrap();
    let script = format!(
        "exec unshare --mount --propagation slave \
         sh -c 'mount --bind {} /dev/kmsg && exec \"$@\"' sh {} \"$@\"",
        path.display(),
        heddle().display()
    );
    let program = write_script(&testbed.directory().join("with-kmsg"), &script);
    testbed.stop(0, Exit::Stopped);
    testbed.launch_program(0, &program);
    testbed.wait_for_keys();
    testbed.wait_for_ping([0, 1]);
    let all_spis = || {
        BTreeSet::from_iter(testbed.on(0).rows("sas").into_iter().map(|sa| sa["spi"].to_string()))
    };
    let old_spis = all_spis();
    kernel_log
        .write_all(b"5,257,67,-;random: crng reseeded due to virtual machine fork\n")
        .unwrap();
    let first_new_spis = eventually("the host has new SAs", || {
        Some(all_spis()).filter(|spis| !spis.is_subset(&old_spis))
    });
    assert!(first_new_spis.is_disjoint(&old_spis), "{first_new_spis:?} {old_spis:?}");
    testbed.wait_for_ping([0, 1]);
}

#[test]
fn static_sas_continue_after_an_upgrade_a_crash_a_stop_and_a_reboot() {
    let mut testbed = start(V4, "udp");
    let restarts: [fn(&mut Testbed<Overlay>); 5] = [
        |testbed| testbed.restart(0, Exit::Killed),
        |testbed| _ = testbed.upgrade(0),
        |testbed| testbed.restart(0, Exit::Killed),
        |testbed| testbed.restart(0, Exit::Stopped),
        |testbed| reboot(testbed, Exit::Stopped),
    ];
    let mut sent = record_esp(&testbed, 1);
    for restart in restarts {
        let received = record_esp(&testbed, 0);
        restart(&mut testbed);
        assert_replay_is_dropped(&testbed, &received);
        sent.extend(record_esp(&testbed, 1));
    }
    reboot(&mut testbed, Exit::Killed);
    sent.extend(record_esp(&testbed, 1));
    testbed.on(1).assert_no_drops(&["replayed", "too_old", "bad_icv"]);
    assert_eq!(BTreeSet::from_iter(sent.iter().map(Esp::spi_and_iv)).len(), sent.len());
}

#[test]
fn static_sas_send_nothing_until_their_ivs_are_stored() {
    let mut testbed = start(V4, "udp");
    testbed.stop(0, Exit::Stopped);
    let state = testbed.directory().join(format!("{}.state", testbed.host(0).name()));
    let obstacle = state.join("static-sas-1.json.new");
    fs::create_dir(&obstacle).unwrap();
    testbed.launch(0);
    let problems = || testbed.on(0).show("status")["problems"].to_string();
    assert_contains(&problems(), "cannot write static-sas-1.json");
    assert_eq!(testbed.pings_lost([0, 1], V4, 56), 3);
    testbed.on(0).wait_for_drops("sequence_exhausted", 1);
    fs::remove_dir(&obstacle).unwrap();
    testbed.wait_for_ping([0, 1]);
    assert!(!problems().contains("static-sas"), "{}", problems());
}

/// Restarts the first host's heddle without the shared memory that it has left.
fn reboot(testbed: &mut Testbed<Overlay>, exit: Exit) {
    testbed.stop(0, exit);
    let directories =
        [TABLES, BPFFS_TABLES_DIR].map(|base| Path::new(base).join(testbed.host(0).own_netns()));
    assert!(directories.map(fs::remove_dir_all).iter().any(Result::is_ok));
    testbed.launch(0);
}
