//! Checks for other programs' firewall rules that block forwarded traffic or connections to the
//! host.

use std::fs;

use config::Outside;
use hostnet::firewall::{self, Blocker, Forwarding, Outcome, Report, Traffic, Version};
use ipnet::IpNet;
use rustix::thread::{CapabilitySet, capabilities};

use crate::setup::ListedSubnet;
use crate::{Check, Daemon, Port, Purpose, Setup};

/// The maximum number of peer addresses against which the firewall's input chains are evaluated.
/// Path probes still cover all peers.
const MAX_EVALUATED_PEERS: usize = 16;
const MAX_EVALUATED_SUBNETS: usize = 32;

pub(crate) fn check(setup: &Setup, daemon: &Daemon) -> Vec<Check> {
    let rules_check = Check::new("firewall", "rules");
    if !capabilities(None).is_ok_and(|sets| sets.effective.contains(CapabilitySet::NET_ADMIN)) {
        return vec![rules_check.skip("the check needs CAP_NET_ADMIN")];
    }
    let device = setup.host_device.clone().unwrap_or_else(|| Outside::default().device);
    let outside = Outside { device: device.clone(), ..Outside::default() };
    let with_device =
        |subnet: IpNet| (host_device_for(setup, daemon, &outside, subnet), vec![subnet]);
    let devices: Vec<_> = setup.forwarded_subnets().into_iter().map(with_device).collect();
    let report = match firewall::inspect_devices(&device, &devices) {
        Ok(report) => report,
        Err(error) => return vec![rules_check.skip(format!("cannot read the rules: {error}"))],
    };
    let name_check = firewall::unusable_name(&device).filter(|_| setup.adds_allow_rules);
    let name_check = name_check
        .map(|cause| Check::new("firewall", "device").warn(cause, "change outside.device"));
    let firewall_names: Vec<_> = report.firewalls.iter().map(ToString::to_string).collect();
    let rules_check = match firewall_names.is_empty() {
        true => {
            rules_check.ok("no other firewall has IP filter chains for input or forwarded traffic")
        }
        false => rules_check.ok(format!("read those of {}", firewall_names.join(", "))),
    };
    let mut checks: Vec<_> = [rules_check].into_iter().chain(name_check).collect();
    if firewall_names.is_empty() {
        return checks;
    }
    let egress = setup.egress_subnets();
    let published = setup.published_subnets();
    let will_add_rules = setup.adds_allow_rules && !daemon.is_running();
    for entries in report.forwarding.chunk_by(|entry, next| entry.subnet == next.subnet) {
        let subnet = entries[0].subnet;
        let is_relevant = |entry: &&Forwarding| match entry.traffic {
            Traffic::Published => published.contains(&subnet),
            _ => egress.contains(&subnet),
        };
        let used_entries: Vec<_> = entries.iter().filter(is_relevant).cloned().collect();
        checks.push(check_forwarding(&report, &used_entries, will_add_rules));
    }
    for &subnet in setup.routed_networks().flat_map(|network| &network.subnets) {
        let device = host_device_for(setup, daemon, &outside, subnet);
        // Not a failure: a host's firewall is expected to block containers from the host's ports,
        // as it does with a Linux bridge.
        if let Outcome::Blocked(rule) = report.to_gateway(&device, subnet, will_add_rules) {
            let detail = format!(
                "{rule} closes the host's ports to endpoints, except those with a rule of their own"
            );
            checks.push(Check::new("firewall", format!("gateway {subnet}")).ok(detail));
        }
    }
    let listed = setup.listed_subnets.iter().filter(|_| daemon.is_running());
    checks.extend(listed.take(MAX_EVALUATED_SUBNETS).filter_map(|it| check_site(&report, it)));
    checks.extend(setup.ports.iter().filter_map(|port| check_inbound(&report, setup, port)));
    let has_ipv6 = has_global_ipv6(&outside);
    for port in &setup.ports {
        checks.extend(check_proxy(&report, setup, port, Version::V4));
        checks.extend(has_ipv6.then(|| check_proxy(&report, setup, port, Version::V6)).flatten());
    }
    checks
}

/// The name of the host device through which a subnet is routed; if the daemon is not running, the
/// name that it will use.
fn host_device_for(setup: &Setup, daemon: &Daemon, outside: &Outside, subnet: IpNet) -> String {
    let network = setup.routed_networks().find(|network| network.subnets.contains(&subnet));
    let current_device_name = || {
        let address = subnet.hosts().nth(2)?;
        let device = firewall::Device::by_mark_towards(address)
            .or_else(|| firewall::Device::towards(address));
        device.map(|device| device.name)
    };
    match network {
        Some(network) => {
            let name = if daemon.is_running() { current_device_name() } else { None };
            name.unwrap_or_else(|| outside.host_tap_name(&network.name))
        }
        None if setup.is_assumed => outside.host_tap_name("web"),
        None => outside.device.clone(),
    }
}

/// Warns if a firewall rule blocks a published port that heddle's userspace proxy serves. For a
/// range, both ends are checked.
fn check_proxy(report: &Report, setup: &Setup, port: &Port, version: Version) -> Option<Check> {
    let is_ipv4 = version == Version::V4;
    let has_backends = port.backend_subnets.iter().any(|net| net.addr().is_ipv4() == is_ipv4);
    if !port.is_exposed(is_ipv4) || (setup.installs_nat && has_backends) {
        return None;
    }
    let outcomes = [port.last, port.first]
        .map(|end| report.inbound(version, None, port.protocol(), Some(end)));
    let outcome = outcomes.into_iter().max_by_key(severity)?;
    let traffic = format!("{version} clients of this published port, which the proxy serves");
    let check = Check::new("firewall", format!("{port} {}", version.to_string().to_lowercase()));
    (outcome != Outcome::Passes).then(|| check_outcome(check, &outcome, traffic, false, ""))
}

fn has_global_ipv6(outside: &Outside) -> bool {
    let if_inet6 = fs::read("/proc/thread-self/net/if_inet6").unwrap_or_default();
    let if_inet6 = String::from_utf8_lossy(&if_inet6);
    if_inet6.lines().any(|line| {
        let columns: Vec<_> = line.split_whitespace().collect();
        matches!(columns[..], [_, _, _, "00", _, device] if device != outside.device && !device.starts_with(&outside.device_prefix()))
    })
}

/// Reports the worst firewall verdict among the kinds of traffic that the host forwards for one
/// subnet.
fn check_forwarding(report: &Report, entries: &[Forwarding], will_add_rules: bool) -> Check {
    let check = Check::new("firewall", entries[0].subnet);
    let outcomes = entries.iter().map(|entry| {
        (if will_add_rules { &entry.with_allow_rules } else { &entry.now }, entry.traffic)
    });
    // Ignore a rule that may block only some containers or published ports: it does not affect the
    // whole subnet.
    let outcomes = outcomes.filter(|(outcome, traffic)| {
        *traffic != Traffic::Published || !matches!(outcome, Outcome::Unknown(_))
    });
    let worst_outcome = outcomes.rev().max_by_key(|(outcome, _)| severity(outcome));
    let ok_detail = match entries.iter().all(|entry| entry.now == Outcome::Passes) {
        true => "no IP filter chain blocks the evaluated traffic",
        false => {
            "no IP filter chain blocks the evaluated traffic once heddle has added its allow rules"
        }
    };
    match worst_outcome {
        Some((Outcome::Blocked(rule), traffic)) if report.is_last_drop(rule) => {
            let advice = "unless that rule ends an allow-list for containers, let heddle put its own rules before it: \
                          `last_drop_is_policy = true` in [host]";
            // Before the daemon runs, the rules do not show whether that is set.
            check.problem(!will_add_rules, format!("{rule} blocks {traffic}"), advice)
        }
        Some((outcome, traffic)) => check_outcome(check, outcome, traffic, true, ok_detail),
        None => check.ok(ok_detail),
    }
}

/// A site may block one direction on purpose, so only a block of both is a failure.
fn check_site(report: &Report, listed: &ListedSubnet) -> Option<Check> {
    let ListedSubnet { subnet, device, remote } = listed;
    let [outbound, inbound] = report.through_link(device, *subnet, *remote)?;
    let (outcome, traffic, is_failure) = match (&outbound, &inbound) {
        (Outcome::Blocked(_), Outcome::Blocked(_)) => (&outbound, "to and from", true),
        _ if severity(&outbound) >= severity(&inbound) => (&outbound, "to", false),
        _ => (&inbound, "from", false),
    };
    let check = Check::new("firewall", format!("site {subnet}"));
    let traffic = format!("connections {traffic} other sites");
    Some(check_outcome(check, outcome, traffic, is_failure, "no IP filter chain blocks the link"))
}

fn check_inbound(report: &Report, setup: &Setup, port: &Port) -> Option<Check> {
    if matches!(port.purpose, Purpose::Metrics | Purpose::Published) || !port.is_required {
        return None;
    }
    let version = Version::of(port.address?);
    let peers = setup
        .peers
        .iter()
        .map(|peer| Some(peer.address).filter(|ip| !ip.is_unspecified()))
        .take(MAX_EVALUATED_PEERS);
    let sources = if setup.peers.is_empty() { vec![None] } else { peers.collect() };
    let outcome_from =
        |from| (report.inbound(version, from, port.protocol(), Some(port.first)), from);
    let (outcome, from) =
        sources.into_iter().map(outcome_from).max_by_key(|(outcome, _)| severity(outcome))?;
    let source_label = from.map_or_else(|| "other hosts".to_owned(), |address| address.to_string());
    let check = Check::new("firewall", port);
    let traffic = port.purpose.name();
    // Without a peer address to test with, a rule that allows only certain sources looks like a
    // block, so it is only a warning.
    let ok_detail = format!("no IP filter chain blocks incoming {traffic}");
    let traffic = format!("{traffic} from {source_label}");
    Some(check_outcome(check, &outcome, traffic, from.is_some(), &ok_detail))
}

fn check_outcome(
    check: Check,
    outcome: &Outcome,
    traffic: impl std::fmt::Display,
    is_failure: bool,
    ok_detail: &str,
) -> Check {
    match outcome {
        Outcome::Passes => check.ok(ok_detail),
        Outcome::Unknown(rule) => {
            check.warn(format!("{rule} may block {traffic}"), fix_advice(rule))
        }
        Outcome::Blocked(rule) => {
            check.problem(is_failure, format!("{rule} blocks {traffic}"), fix_advice(rule))
        }
    }
}

fn fix_advice(blocker: &Blocker) -> &str {
    blocker.command().unwrap_or("if that is not intended, change that rule")
}

fn severity(outcome: &Outcome) -> u8 {
    match outcome {
        Outcome::Passes => 0,
        Outcome::Unknown(_) => 1,
        Outcome::Blocked(_) => 2,
    }
}
