//! Foreign firewall rules that block forwarded traffic or the ports that peers connect to.

use std::net::IpAddr;

use dataplane::wire::protocol;
use hostnet::firewall::{self, Forwarding, Outcome, Report, Traffic, Version};
use rustix::thread::{CapabilitySet, capabilities};

use crate::{Check, Daemon, Port, Purpose, Setup};

/// Peers for which the input hook is evaluated. The probes cover all peers.
const MAX_SOURCES: usize = 16;

pub(crate) fn check(setup: &Setup, daemon: &Daemon) -> Vec<Check> {
    let rules = Check::new("firewall", "rules");
    if !capabilities(None).is_ok_and(|sets| sets.effective.contains(CapabilitySet::NET_ADMIN)) {
        return vec![rules.skip("the check needs CAP_NET_ADMIN")];
    }
    let device = setup.host_device.clone().unwrap_or_else(|| config::Outside::default().device);
    let report = match firewall::inspect(&device, &setup.egress_subnets()) {
        Ok(report) => report,
        Err(error) => return vec![rules.skip(format!("cannot read the rules: {error}"))],
    };
    if report.firewalls.is_empty() {
        return vec![rules.ok("no other firewall filters input or forwarded traffic")];
    }
    let names: Vec<_> = report.firewalls.iter().map(ToString::to_string).collect();
    let rules = rules.ok(format!("read those of {}", names.join(", ")));
    let is_published = setup.ports.iter().any(|port| port.purpose == Purpose::Published);
    let will_allow = setup.adds_allow_rules && !daemon.is_running();
    let of_subnet = report.forwarding.chunk_by(|one, next| one.subnet == next.subnet);
    let forwarding = of_subnet.map(|all| forwarding(all, will_allow, is_published));
    let inbound = setup.ports.iter().filter_map(|port| inbound(&report, setup, port));
    [rules].into_iter().chain(forwarding).chain(inbound).collect()
}

/// The worst outcome of one subnet's kinds of traffic.
fn forwarding(all: &[Forwarding], will_allow: bool, is_published: bool) -> Check {
    let check = Check::new("firewall", all[0].subnet);
    let outcomes = all.iter().map(|one| {
        let outcome = if will_allow { &one.with_allow_rules } else { &one.now };
        (outcome, one.traffic, one.traffic != Traffic::Published || is_published)
    });
    let worst = outcomes.rev().max_by_key(|(outcome, _, matters)| (rank(outcome), *matters));
    let passes = match all.iter().all(|one| one.now == Outcome::Passes) {
        true => "forwarded",
        false => "forwarded once heddle has added its allow rules",
    };
    match worst {
        Some((outcome, traffic, matters)) => judge(check, outcome, traffic, matters, passes),
        None => check.ok(passes),
    }
}

fn inbound(report: &Report, setup: &Setup, port: &Port) -> Option<Check> {
    if matches!(port.purpose, Purpose::Metrics | Purpose::Published) || !port.is_required {
        return None;
    }
    let version = Version::of(port.address?);
    let peers = setup.peers.iter().map(|peer| Some(peer.address)).take(MAX_SOURCES);
    let sources: Vec<Option<IpAddr>> =
        if setup.peers.is_empty() { vec![None] } else { peers.collect() };
    let number = if port.is_tcp { protocol::TCP } else { protocol::UDP };
    let evaluate = |from| (report.inbound(version, from, number, Some(port.first)), from);
    let (outcome, from) = sources.into_iter().map(evaluate).max_by_key(|(one, _)| rank(one))?;
    let source = from.map_or_else(|| "other hosts".to_owned(), |address| address.to_string());
    let (check, traffic) = (Check::new("firewall", port), port.purpose.name());
    // Without a peer, rules that admit only certain addresses cannot be told from a block.
    let passes = format!("{traffic} is accepted");
    Some(judge(check, &outcome, format!("{traffic} from {source}"), from.is_some(), &passes))
}

fn judge(
    check: Check,
    outcome: &Outcome,
    traffic: impl std::fmt::Display,
    matters: bool,
    passes: &str,
) -> Check {
    match outcome {
        Outcome::Passes => check.ok(passes),
        Outcome::Unknown(rule) => check.warn(format!("{rule} may block {traffic}"), &rule.fix),
        Outcome::Blocked(rule) => {
            check.problem(matters, format!("{rule} blocks {traffic}"), &rule.fix)
        }
    }
}

fn rank(outcome: &Outcome) -> u8 {
    match outcome {
        Outcome::Passes => 0,
        Outcome::Unknown(_) => 1,
        Outcome::Blocked(_) => 2,
    }
}
