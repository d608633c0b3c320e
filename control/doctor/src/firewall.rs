//! Foreign firewall rules that block forwarded traffic, or connections to the host.

use std::fs;
use std::net::IpAddr;

use dataplane::wire::protocol;
use hostnet::firewall::{self, Blocker, Forwarding, Outcome, Report, Traffic, Version};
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
    let report = match firewall::inspect(&device, &setup.forwarded_subnets()) {
        Ok(report) => report,
        Err(error) => return vec![rules.skip(format!("cannot read the rules: {error}"))],
    };
    let name = firewall::unusable_name(&device).filter(|_| setup.adds_allow_rules);
    let name =
        name.map(|cause| Check::new("firewall", "device").warn(cause, "change outside.device"));
    let matching = setup.installs_nat.then(|| published_ports(&report, setup));
    if report.firewalls.is_empty() {
        let rules =
            rules.ok("no other firewall has IP filter chains for input or forwarded traffic");
        return [rules].into_iter().chain(name).chain(matching).collect();
    }
    let names: Vec<_> = report.firewalls.iter().map(ToString::to_string).collect();
    let mut checks = vec![rules.ok(format!("read those of {}", names.join(", ")))];
    checks.extend(name);
    checks.extend(matching);
    let (egress, published) = (setup.egress_subnets(), setup.published_subnets());
    let will_allow = setup.adds_allow_rules && !daemon.is_running();
    for all in report.forwarding.chunk_by(|one, next| one.subnet == next.subnet) {
        let subnet = all[0].subnet;
        let is_used =
            |one: &&Forwarding| one.traffic == Traffic::Published || egress.contains(&subnet);
        let used: Vec<_> = all.iter().filter(is_used).cloned().collect();
        checks.push(forwarding(&used, will_allow, published.contains(&subnet)));
    }
    let members = setup.networks.iter().filter(|one| one.includes_host && one.unrouted.is_empty());
    for &subnet in members.flat_map(|network| &network.subnets) {
        let outcome = report.to_gateway(&device, subnet, will_allow);
        let traffic = "connections to the host's servers, except at ports with a rule of their own";
        checks.extend(warning(format!("gateway {subnet}"), &outcome, traffic));
    }
    checks.extend(setup.ports.iter().filter_map(|port| inbound(&report, setup, port)));
    let has_ipv6 = has_global_ipv6(&device);
    for port in &setup.ports {
        checks.extend(proxied(&report, setup, port, Version::V4));
        checks.extend(has_ipv6.then(|| proxied(&report, setup, port, Version::V6)).flatten());
    }
    checks
}

/// States which rules do not apply to published ports; a warning if the host may have such rules.
fn published_ports(report: &Report, setup: &Setup) -> Check {
    let check = Check::new("firewall", "published ports");
    let detail = "rules by container address or port do not match traffic to published ports";
    if report.firewalls.is_empty() || setup.published_subnets().is_empty() {
        return check.ok(detail);
    }
    let fix =
        "match the client's address, or the host port with `-m conntrack --ctorigdstport PORT`";
    check.warn(detail, fix)
}

/// A warning if a rule blocks a published port that the proxy serves. Of a range, both ends count.
fn proxied(report: &Report, setup: &Setup, port: &Port, version: Version) -> Option<Check> {
    let is_ipv4 = version == Version::V4;
    let has_backends = port.backend_subnets.iter().any(|net| net.addr().is_ipv4() == is_ipv4);
    if !port.is_exposed(is_ipv4) || (setup.installs_nat && has_backends) {
        return None;
    }
    let number = if port.is_tcp { protocol::TCP } else { protocol::UDP };
    let ends = [port.last, port.first].map(|end| report.inbound(version, None, number, Some(end)));
    let outcome = ends.into_iter().max_by_key(rank)?;
    let traffic = format!("{version} clients of this published port, which the proxy serves");
    warning(format!("{port} {}", version.to_string().to_lowercase()), &outcome, &traffic)
}

/// Whether a device other than heddle's has an IPv6 address of global scope.
fn has_global_ipv6(own: &str) -> bool {
    let addresses = fs::read_to_string("/proc/thread-self/net/if_inet6").unwrap_or_default();
    addresses.lines().any(|line| {
        let columns: Vec<_> = line.split_whitespace().collect();
        matches!(columns[..], [_, _, _, "00", _, device] if device != own)
    })
}

fn warning(subject: String, outcome: &Outcome, traffic: &str) -> Option<Check> {
    let check = || judge(Check::new("firewall", subject), outcome, traffic, false, "");
    (*outcome != Outcome::Passes).then(check)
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
        true => "no IP filter chain blocks the evaluated traffic",
        false => {
            "no IP filter chain blocks the evaluated traffic once heddle has added its allow rules"
        }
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
    let passes = format!("no IP filter chain blocks incoming {traffic}");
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
        Outcome::Unknown(rule) => check.warn(format!("{rule} may block {traffic}"), advice(rule)),
        Outcome::Blocked(rule) => {
            check.problem(matters, format!("{rule} blocks {traffic}"), advice(rule))
        }
    }
}

fn advice(blocker: &Blocker) -> &str {
    blocker.command().unwrap_or("if that is not intended, change that rule")
}

fn rank(outcome: &Outcome) -> u8 {
    match outcome {
        Outcome::Passes => 0,
        Outcome::Unknown(_) => 1,
        Outcome::Blocked(_) => 2,
    }
}
