//! Seeded small internets. WireGuard with a hub and a fitting MTU joins every site whose UDP reaches
//! the server, so heddle must too. Whatever other programs do to a host, no cleartext may reach the
//! internet.

use tests::prelude::*;

use super::features::{Equipment, Features};
use super::interference::{Daemon, Interference};
use super::internet::{Internet, Line, Nat, SERVER};

/// Interference doubles the time of a layout.
const LAYOUTS_WITH_INTERFERENCE: u64 = 4;

#[test]
fn routed_sites_reach_each_other_through_faults() {
    run_layouts(true);
}

#[test]
fn bridged_sites_reach_each_other_through_faults() {
    run_layouts(false);
}

#[test]
fn a_star_has_every_feature_at_once() {
    let mut internet = Internet::build(&[Line::PUBLIC, Line::NAT], true);
    let (office, server) = (Some(1), Some(SERVER));
    let features = Features {
        has_second_hub: true,
        default_routes: office,
        firewalld: server,
        network: server,
    };
    let equipment = features.start(&mut internet);
    check_all_pairs(&internet, &equipment, false);
    internet.assert_no_cleartext();
}

fn run_layouts(is_routed: bool) {
    let first_seed: u64 = env_number("HEDDLE_SEED", 67);
    for seed in first_seed..first_seed + env_number("HEDDLE_LAYOUTS", short_or_full(1, 12)) {
        let random = &mut Random::new(2 * seed + u64::from(is_routed));
        let lines = generate_lines(random);
        let filters_icmp = random.choose(&[false, true]);
        let features =
            if is_routed { Features::generate(random, lines.len()) } else { Features::default() };
        println!("seed {seed}: ICMP filtered: {filters_icmp}, {lines:?}, {features:?}");
        let mut internet = Internet::build(&lines, is_routed);
        if filters_icmp {
            internet.filter_icmp();
        }
        let equipment = features.start(&mut internet);
        check_all_pairs(&internet, &equipment, filters_icmp);
        let office = 1 + random.below(lines.len() - 1);
        apply_fault(&mut internet, office, random);
        check_all_pairs(&internet, &equipment, filters_icmp);
        if seed - first_seed < LAYOUTS_WITH_INTERFERENCE {
            interfere(&mut internet, office, random);
            equipment.check(&internet);
        }
        if is_routed {
            check_foreign_source(&internet, office);
        }
        internet.sites[office].host.drop_packets("output", "udp dport 4500");
        wait_within("`status` names the blocked tunnel", CONVERGENCE_TIMEOUT, || {
            !internet.can_connect(office, SERVER) && internet.problems(office).contains("one way")
        });
        internet.assert_no_cleartext();
    }
}

fn generate_lines(random: &mut Random) -> Vec<Line> {
    let mut lines = vec![Line { mtu: random.choose(&[1500, 1500, 1460]), ..Line::PUBLIC }];
    for _ in 0..=random.below(4) {
        let previous = lines[lines.len() - 1];
        let mtu = random.choose(&[1500, 1492, 1420, 1400]);
        let nat = random.choose(&[Nat::None, Nat::KeepsPorts, Nat::RandomPorts, Nat::Shared]);
        let line = Line { nat, mtu, server_address: random.below(3) };
        lines.push(match (nat, previous.nat) {
            (Nat::Shared, Nat::None | Nat::Shared) => Line { nat: Nat::KeepsPorts, ..line },
            (Nat::Shared, _) => Line { mtu: previous.mtu, ..line },
            _ => line,
        });
    }
    lines
}

fn check_all_pairs(internet: &Internet, equipment: &Equipment, filters_icmp: bool) {
    let sites = &internet.sites;
    let loses_fragments = |site: usize| {
        let Line { mtu, server_address, .. } = sites[site].line;
        !internet.is_routed
            && filters_icmp
            && server_address == 2
            && mtu.min(sites[SERVER].line.mtu) < 1500
    };
    for from in 1..sites.len() {
        for to in (0..from).filter(|to| internet.are_linked(from, *to)) {
            internet.check_tcp(from, to);
            match [from, to].into_iter().find(|site| loses_fragments(*site)) {
                Some(site) => internet.wait_for_problem(site, "sends no ICMPv6 errors"),
                None => internet.check_full_size_udp(from, to),
            }
        }
    }
    equipment.check(internet);
}

fn apply_fault(internet: &mut Internet, office: usize, random: &mut Random) {
    let (n, site) = (office + 1, &internet.sites[office]);
    let has_own_nat = matches!(site.line.nat, Nat::KeepsPorts | Nat::RandomPorts);
    let fault = random.choose(&["address", "address", "server", "office", "upgrade"]);
    println!("fault: {fault}, site {office}");
    match fault {
        "address" if has_own_nat => {
            site.router.sh(&format!(
                "ip -4 address flush dev wan; ip address add 198.18.{n}.77/24 dev wan; ip route add default via 198.18.{n}.1"
            ));
        }
        "address" | "server" => internet.start(SERVER, &internet.star_config(SERVER)),
        "office" => internet.start(office, &internet.star_config(office)),
        _ => [SERVER, office].into_iter().for_each(|site| internet.upgrade(site)),
    }
}

/// Each kind of interference meets the office or the server once, in a random order.
fn interfere(internet: &mut Internet, office: usize, random: &mut Random) {
    let mut kinds = Interference::ALL.to_vec();
    kinds.retain(|kind| internet.is_routed || kind.concerns_bridged_sites());
    while !kinds.is_empty() {
        let kind = kinds.swap_remove(random.below(kinds.len()));
        let is_for_office = kind == Interference::DefaultRouteIntoLink;
        let site = if is_for_office { office } else { random.choose(&[office, office, SERVER]) };
        let last = if kind.needs_link() { Daemon::Killed } else { Daemon::AfterBoot };
        let states = [Daemon::Running, Daemon::Running, Daemon::Stopped, Daemon::Killed, last];
        let daemon = random.choose(&states);
        // The offices take seconds to notice that the server has restarted.
        let daemon = if site == SERVER { short_or_full(Daemon::Running, daemon) } else { daemon };
        internet.interfere(site, daemon, kind);
    }
}

fn check_foreign_source(internet: &Internet, office: usize) {
    let (host, server) = (&internet.sites[office].host, &internet.sites[SERVER].client);
    let drops = server.drops("unlisted_source");
    host.sh("ip address add 192.168.9.9/32 dev lo");
    host.bind_udp("192.168.9.9:0").send_to(b"?", (internet.addresses(SERVER)[0], 7)).unwrap();
    wait_until("the server drops the packet", || server.drops("unlisted_source") > drops);
}
