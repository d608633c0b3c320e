//! A guest moves between hosts with anti-spoofing on.

use super::*;

const MOVER: u8 = 10;
const DENIED_PORT: u16 = 7001;

/// Three hosts with one fixed guest each, and a guest on the first that may move to the second.
fn start<'a>(
    testbed: &'a Testbed<()>,
    fabric: Fabric,
    flags: &str,
) -> (Hosts<'a>, StandIn, [StandIn; 3]) {
    let hosts = Hosts::with_network(testbed, fabric, 3, &format!("{SUBNET} {flags}"));
    let mover = hosts.add_guest(0, MOVER);
    let fixed = [0, 1, 2].map(|host: u8| hosts.add_guest(host.into(), 11 + host));
    if fabric == Fabric::StaticOverlay {
        for (owner, number) in [(0, MOVER), (0, 11), (1, 12), (2, 13)] {
            (0..3)
                .filter(|host| *host != owner)
                .for_each(|host| hosts.add_remote(host, number, owner));
        }
    }
    let acl = [format!("deny tcp from any port {DENIED_PORT}"), "allow any".to_owned()];
    hosts.on(0).update("endpoints", "vm10", &json!({ "acl": acl })).unwrap();
    serve(&*mover, DENIED_PORT, 0);
    hosts.prepare_move("vm10", 0, 1).unwrap();
    (hosts, mover, fixed)
}

fn connections_and_rules_move_with_the_guest(fabric: Fabric, flags: &str) {
    let testbed = Testbed::empty();
    let (mut hosts, mut mover, fixed) = start(&testbed, fabric, flags);
    let mut streams = Vec::new();
    for (guest, number) in fixed.iter().zip(11..) {
        streams.push(open_when_reachable(guest, (address(MOVER), ECHO_PORT)));
        streams.push(open_when_reachable(&mover, (address(number), ECHO_PORT)));
    }
    let mut check = || {
        for guest in &fixed {
            guest.wait_for_pings(address(MOVER));
            assert!(!guest.can_connect((address(MOVER), DENIED_PORT), Duration::from_millis(100)));
        }
        (0..20).for_each(|_| streams.iter_mut().for_each(round_trip));
    };
    check();
    for host in [1, 0, 1] {
        println!("to host {host}");
        mover.migrate(&hosts.hosts[host]).unwrap();
        check();
        hosts.on(1 - host).wait_for_text("ports", "standby");
    }
    for host in 0..3 {
        hosts.restart(host);
        check();
    }
    hosts.on(0).run("endpoint rm vm10");
    if fabric == Fabric::StaticOverlay {
        hosts.add_remote(0, MOVER, 1);
    }
    check();
    if fabric != Fabric::Lan {
        for guest in &fixed {
            assert_eq!(guest.exec("dig +short @10.0.9.1 vm10").trim(), "10.0.9.10");
        }
        assert_contains(
            &hosts.on(0).error_of("guest create new --network vms --address 10.0.9.10"),
            "10.0.9.10",
        );
    }
}

/// A guest announces the addresses of one that may move to its host, and sends that host's notice
/// to the others.
fn guest_cannot_take_anothers_addresses(fabric: Fabric) {
    let testbed = Testbed::empty();
    let (hosts, _mover, mut fixed) = start(&testbed, fabric, "");
    fixed.iter().for_each(|guest| guest.wait_for_pings(address(MOVER)));
    let tap = fixed[1].attach(&hosts.hosts[1], 1).unwrap();
    let notice = protocols::guest::notice::Notice::Location {
        mac: mac(MOVER).0,
        age: Duration::ZERO,
        arrived: Duration::ZERO,
        previous: None,
    };
    let mut frame = notice.frame(0);
    frame[6..12].copy_from_slice(&mac(12).0);
    tap.send(&frame).unwrap();
    tap.announce(mac(MOVER)).unwrap();
    hosts.on(1).wait_for_drops("spoofed_mac", 1);
    Tap::open(&hosts.hosts[1], "hdv-vm10").unwrap().announce(mac(11)).unwrap();
    fixed.iter().for_each(|guest| guest.wait_for_pings(address(MOVER)));
    for host in &hosts.hosts {
        assert!(!testbed.log_of(host).contains("guest has"));
    }
}

fn guest_moves_while_its_old_host_is_down(fabric: Fabric) {
    let testbed = Testbed::empty();
    let (mut hosts, mut mover, fixed) = start(&testbed, fabric, "");
    fixed.iter().for_each(|guest| guest.wait_for_pings(address(MOVER)));
    hosts.kill(0);
    mover.migrate(&hosts.hosts[1]).unwrap();
    fixed[1..].iter().for_each(|guest| guest.wait_for_pings(address(MOVER)));
    hosts.site.start_heddle(0).unwrap();
    fixed.iter().for_each(|guest| guest.wait_for_pings(address(MOVER)));
}

macro_rules! on_each_fabric {
    ($($module:ident: $fabric:ident),*) => {$(
        mod $module {
            use super::Fabric;

            #[test]
            fn connections_and_rules_move_with_the_guest() {
                super::connections_and_rules_move_with_the_guest(Fabric::$fabric, "");
            }

            #[test]
            fn guest_cannot_take_anothers_addresses() {
                super::guest_cannot_take_anothers_addresses(Fabric::$fabric);
            }

            #[test]
            fn guest_moves_while_its_old_host_is_down() {
                super::guest_moves_while_its_old_host_is_down(Fabric::$fabric);
            }
        }
    )*};
}

on_each_fabric!(lan: Lan, static_overlay: StaticOverlay, cluster: Cluster);

#[test]
fn connections_and_rules_move_in_an_encrypted_network() {
    connections_and_rules_move_with_the_guest(Fabric::Cluster, "--encrypted");
}

#[test]
fn delayed_notice_of_an_earlier_arrival_does_not_undo_a_move() {
    let testbed = Testbed::empty();
    let (hosts, mut mover, fixed) = start(&testbed, Fabric::Lan, "");
    let mut at_first_host = Raw::open(&hosts.hosts[0], "eth0");
    let frames = [1, 0].map(|host| {
        wait_until("the guest has moved", || {
            mover.migrate(&hosts.hosts[host]).unwrap();
            fixed.iter().all(|guest| guest.can_ping(address(MOVER)))
        });
        at_first_host.take_queued(&[])
    });
    let sender = Raw::open(&hosts.lan, "port0");
    let is_notice =
        |frame: &&raw::Frame| frame.0.starts_with(&pipelines::bridge::lan::NOTICE_GROUP.0);
    let notices = Vec::from_iter(frames[0].iter().filter(is_notice));
    assert!(!notices.is_empty());
    thread::sleep(Duration::from_millis(300));
    notices.iter().for_each(|(frame, offload)| sender.send(frame, *offload));
    // The notices of another guest's move follow those through the same queue.
    let departures = |guest: &str| {
        let log = testbed.log_of(&hosts.hosts[0]);
        log.lines().filter(|line| line.contains("guest has left") && line.contains(guest)).count()
    };
    let [mut other, ..] = fixed;
    hosts.prepare_move("vm11", 0, 1).unwrap();
    other.migrate(&hosts.hosts[1]).unwrap();
    wait_until("the other guest has left", || departures("vm11") == 1);
    assert_eq!(departures("vm10"), 1);
}

#[test]
fn delayed_notice_does_not_mislead_a_third_host() {
    let testbed = Testbed::empty();
    let (hosts, mut mover, fixed) = start(&testbed, Fabric::StaticOverlay, "");
    let mut at_third_host = Raw::open(&hosts.hosts[2], "eth0");
    let frames = [1, 0].map(|host| {
        wait_until("the guest has moved", || {
            mover.migrate(&hosts.hosts[host]).unwrap();
            fixed.iter().all(|guest| guest.can_ping(address(MOVER)))
        });
        at_third_host.take_queued(&[])
    });
    let is_notice = |frame: &&raw::Frame| frame.0.windows(10).any(|text| text == b"\"location\"");
    let notices = Vec::from_iter(frames[0].iter().filter(is_notice));
    assert!(!notices.is_empty());
    let sender = Raw::open(&hosts.lan, "port2");
    notices.iter().for_each(|(frame, offload)| sender.send(frame, *offload));
    // The notices of another guest's move follow those through the same queue.
    let moves = |number| {
        let log = testbed.log_of(&hosts.hosts[2]);
        let mac = mac(number).to_string();
        log.lines().filter(|line| line.contains("remote has moved") && line.contains(&mac)).count()
    };
    let [_, mut other, _] = fixed;
    hosts.prepare_move("vm12", 1, 0).unwrap();
    other.migrate(&hosts.hosts[0]).unwrap();
    wait_until("the other guest has moved", || moves(12) == 1);
    assert_eq!(moves(MOVER), 2);
}

/// During a live migration, both hypervisors have their TAP open.
#[test]
fn open_tap_on_the_old_host_does_not_undo_a_first_move() {
    let testbed = Testbed::empty();
    let mut hosts = Hosts::with_network(&testbed, Fabric::Lan, 2, SUBNET);
    hosts.create_port(0, MOVER, "--network vms");
    hosts.prepare_move("vm10", 0, 1).unwrap();
    hosts.kill(0);
    let taps = [0, 1].map(|host| Tap::open(&hosts.hosts[host], "hdv-vm10").unwrap());
    taps[1].announce(mac(MOVER)).unwrap();
    // By then, the notices of the new host are seconds apart.
    thread::sleep(Duration::from_secs(5));
    hosts.site.start_heddle(0).unwrap();
    hosts.on(0).wait_for_text("ports", "standby");
    assert!(!testbed.log_of(&hosts.hosts[1]).contains("guest has left"));
}

#[test]
fn guest_of_two_configuration_files_stays_moved_after_a_reload() {
    let testbed = Testbed::empty();
    let mut hosts = Hosts::start(&testbed, Fabric::StaticOverlay, 2);
    for (host, role) in ["movable", "standby"].into_iter().enumerate() {
        let path = testbed.directory().join(hosts.hosts[host].name()).with_extension("toml");
        let tables = format!(
            "[[network]]\nname = 'vms'\ndriver = 'overlay'\nvni = 5000\nsubnets = ['10.0.9.0/24']\npeers = ['{}']\n\
             [[port]]\nname = 'vm10'\nnetwork = 'vms'\nkind = 'guest'\naddress = '10.0.9.10'\nmac = '{}'\n{role} = true\n",
            hosts.hosts[1 - host].name(),
            mac(MOVER),
        );
        fs::write(&path, fs::read_to_string(&path).unwrap() + &tables).unwrap();
        let summary =
            hosts.hosts[host].stdout(Command::new(heddle()).args(["check", "--config"]).arg(&path));
        assert_contains(&summary, "hdv-vm10");
        hosts.on(host).run("reload");
    }
    let (client, mut mover) = (hosts.add_guest(0, 11), hosts.boot(0, MOVER));
    hosts.add_remote(1, 11, 0);
    add_addresses(&mover, "eth0", &[address(MOVER)]);
    client.wait_for_pings(address(MOVER));
    mover.migrate(&hosts.hosts[1]).unwrap();
    client.wait_for_pings(address(MOVER));
    for switch in hosts.site.switches.iter_mut().flatten() {
        switch.reload_and_wait().unwrap();
        client.assert_pings(address(MOVER), 56);
    }
}
