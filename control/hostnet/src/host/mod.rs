//! Applies a [`HostSetup`] to the kernel, and restores it after other programs' changes.

mod conntrack;
mod tables;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use base::state_files::Unreadable;
use config::Firewall;
use dataplane::ids::MacAddr;
use dataplane::wire::protocol::TCP;
use ipnet::IpNet;
use netdev::netlink::Netlink;
use netdev::netlink::address::Prefix;
use netdev::netlink::nftables::Nftables;
use netdev::netlink::paths::{Monitor, RouteEvents};

use crate::devices::{Devices, Error};
use crate::firewall::{Access, Watcher};
use crate::record::Record;
use crate::routes::{self, Candidate, Choice, Conflict, MainTable};
use crate::ruleset::TableWithSets;
use crate::{Forward, HostSetup, forwarding, link};

/// Interval at which the tables and sysctls are checked, and failed steps are repeated. It is
/// below the second between the passes of an idle switch, so that each of those checks.
const CHECK_INTERVAL: Duration = Duration::from_millis(800);
/// After a maintenance pass, the next is delayed by the pass's duration times this factor, up to
/// [`MAX_BACKOFF`]. Listing routes or conntrack entries is slow on some hosts.
const BACKOFF_FACTOR: u32 = 10;
const MAX_BACKOFF: Duration = Duration::from_secs(5);
const IP_VERSIONS: [bool; 2] = [true, false];
const LIST_ROUTES_STEP: &str = "list the host's routes";

/// Configures the host's kernel for heddle. Failures are logged and retried: networks
/// keep working without the host.
#[derive(Debug, Default)]
pub struct Host {
    /// The state directory, which holds `host.json`. With `None`, the state is kept only in memory.
    state_dir: Option<PathBuf>,
    record: Record,
    route_choice: Choice,
    /// The names of the networks' own devices. Routes through them do not count as conflicts.
    own_devices: BTreeSet<String>,
    /// The applied setup; `None` while heddle does not have the shared link's TAP open.
    setup: Option<HostSetup>,
    devices: Devices,
    /// The bridges that Docker has rules for.
    docker_bridges: Vec<String>,
    /// The ifindex of the shared link, heddle's TAP to the host's kernel.
    link_ifindex: Option<u32>,
    /// The routes through the shared link, for IPv4 and IPv6; `None` if they must be read from the
    /// kernel.
    link_routes: [Option<BTreeSet<Prefix>>; 2],
    /// The tables as they were installed, by name.
    tables: BTreeMap<String, TableWithSets>,
    /// The nftables generation at the last check of the tables.
    nft_generation: Option<u32>,
    nftables: Option<Nftables>,
    monitor: Option<Monitor>,
    main_table: MainTable,
    cleanup: conntrack::Cleanup,
    /// Maintains heddle's allow rules in iptables and firewalld.
    firewall_watcher: Watcher,
    /// The last error of each step that is failing.
    step_errors: BTreeMap<&'static str, String>,
    next_maintenance: Option<Instant>,
    next_check: Option<Instant>,
}

impl Host {
    /// Loads the stored host state from a state directory.
    pub fn open(directory: &Path) -> Result<Self, Unreadable> {
        let record = Record::load(directory)?;
        let mut devices = Devices::default();
        devices.own_subnets.extend(record.routed.keys());
        Ok(Self {
            state_dir: Some(directory.into()),
            record,
            devices,
            firewall_watcher: Watcher::new(directory),
            ..Self::default()
        })
    }

    /// The subnets with a route, and why the others have none.
    pub fn route_choice(&self) -> &Choice {
        &self.route_choice
    }

    /// The setup that is applied, if there is one.
    pub fn applied(&self) -> Option<&HostSetup> {
        self.setup.as_ref()
    }

    /// The steps that keep failing, each with its error.
    pub fn failures(&self) -> impl Iterator<Item = (&str, &str)> {
        self.step_errors.iter().map(|(step, error)| (*step, &**error))
    }

    /// Sets the names of the networks' devices, for the next [`Host::choose_routes`].
    pub fn set_bridges(&mut self, bridges: Vec<String>) {
        self.own_devices = bridges.into_iter().collect();
    }

    /// Sets the permanent neighbour entry of an address on a network's device, or removes any entry
    /// of it.
    pub fn set_neighbor(&mut self, device: &str, address: IpAddr, mac: Option<MacAddr>) {
        if self.devices.set_neighbor(device, address, mac).is_err() {
            self.devices.invalidate();
            self.configure_link();
        }
    }

    /// Chooses which subnets get a host route through `device`. Returns whether the set of routed
    /// subnets has changed.
    pub fn choose_routes(
        &mut self,
        device: &str,
        candidates: &[Candidate],
        peers: &[IpAddr],
    ) -> bool {
        // Open the netlink monitor before listing routes, so that no later change is missed.
        self.monitor = self.monitor.take().or_else(|| Monitor::open().ok());
        let is_own_device = |name: &str| name == device || self.own_devices.contains(name);
        let foreign_routes = match candidates {
            [] => Ok(Vec::new()),
            _ => self.main_table.foreign_prefixes(is_own_device, Some(candidates)),
        };
        let choice = match self.log_result(LIST_ROUTES_STEP, foreign_routes) {
            Some(foreign) => routes::choose(candidates, &self.record.routed, &foreign, peers),
            None => {
                // A new route might hide one of the host's, so it waits for the next attempt.
                let routed = &self.record.routed;
                let mut candidates = candidates.to_vec();
                candidates.retain(|old| routed.get(&old.prefix) == Some(&old.network));
                routes::choose(&candidates, routed, &[], peers)
            }
        };
        for (subnet, conflict) in &choice.conflicts {
            if self.route_choice.conflicts.get(subnet) != Some(conflict) {
                let Candidate { network, prefix } = subnet;
                tracing::warn!(
                    network,
                    "the host has no route to {prefix}: {conflict}; its endpoints still reach external hosts"
                );
            }
        }
        self.set_route_choice(choice)
    }

    fn set_route_choice(&mut self, choice: Choice) -> bool {
        if self.record.routed != choice.routed {
            self.devices.own_subnets.extend(choice.routed.keys());
            let old_routes = std::mem::replace(&mut self.record.routed, choice.routed.clone());
            for subnet in subnets_missing_from(&choice.routed, &old_routes) {
                self.cleanup.release_subnet(subnet);
            }
            for subnet in subnets_missing_from(&old_routes, &choice.routed) {
                self.cleanup.reuse_subnet(subnet);
            }
            self.save_record();
        }
        std::mem::replace(&mut self.route_choice, choice).routed != self.route_choice.routed
    }

    /// Applies a setup. heddle must own its devices.
    pub fn configure(&mut self, setup: HostSetup) {
        let difference = Difference::between(self.setup.as_ref(), &setup);
        if difference == Difference::None {
            return;
        }
        // Skip the conntrack dump, which takes over 10 ms, if only TCP ports are added: they make
        // no existing entry stale.
        let needs_no_pass = difference == Difference::AddedTcpPorts
            && !self.cleanup.for_rules.queued.rules
            && self.verify_kernel();
        let commits = self.own_commits();
        if self.setup.as_ref().is_some_and(|old| old.firewall != setup.firewall) {
            self.devices.invalidate();
        }
        self.firewall_watcher.set_access(Access::from_setup(&setup), &setup);
        let old_forwards = self.replace_setup(Some(setup));
        self.record_targets();
        self.install_rules(old_forwards);
        if needs_no_pass && self.cleanup.for_rules.queued.rules {
            self.cleanup.for_rules.queued.rules = !self.was_only_writer(commits);
        }
        if difference == Difference::Links {
            self.configure_link();
        }
    }

    /// Removes the DNAT rules of the published ports that are not in `kept`. Call it while the
    /// routes to their targets still exist.
    pub fn withdraw(&mut self, kept: &[Forward]) {
        let Some(mut setup) = self.setup.clone() else { return };
        setup.forwards.retain(|old| kept.iter().any(|new| new.publication == old.publication));
        self.configure(setup);
    }

    /// Returns the published ports of the old setup.
    fn replace_setup(&mut self, setup: Option<HostSetup>) -> Vec<Forward> {
        std::mem::replace(&mut self.setup, setup).map(|old| old.forwards).unwrap_or_default()
    }

    /// Installs the setup's rules, and deletes the conntrack entries of published ports that were
    /// removed or changed.
    fn install_rules(&mut self, mut old_forwards: Vec<Forward>) {
        self.cleanup.rules.set(self.setup.clone().unwrap_or_default());
        let forward_key = |Forward { publication, .. }: &Forward| {
            (publication.protocol, *publication.ports.start(), publication.address)
        };
        let new_forwards: BTreeMap<_, _> = self
            .setup
            .iter()
            .flat_map(|setup| &setup.forwards)
            .map(|port| (forward_key(port), port))
            .collect();
        old_forwards.retain(|old| new_forwards.get(&forward_key(old)) != Some(&old));
        self.configure_kernel();
        self.cleanup.withdraw_forwards(old_forwards);
    }

    /// Stops maintaining the host's configuration without removing it. Used while heddle lacks its
    /// device, which another instance may own.
    pub fn suspend(&mut self) {
        self.replace_setup(None);
        self.tables.clear();
        self.firewall_watcher.suspend();
    }

    /// Removes the tables, and restores the sysctls unless another program needs forwarding.
    pub fn release(&mut self) {
        let old_forwards = self.replace_setup(None);
        if !self.tables.is_empty() || !self.record.previous.is_empty() {
            self.install_rules(old_forwards);
        }
        self.configure_link();
        // While the table that restricts forwarding stays installed, keep watching for Docker's
        // bridges, which it must exempt.
        self.firewall_watcher.allow(self.record.guarded.clone().map(Access::empty));
    }

    /// Like [`Host::release`], and waits until the allow rules in other firewalls are removed.
    pub fn close(&mut self) {
        self.release();
        self.set_route_choice(Choice::default());
        self.flush_conntrack();
        self.firewall_watcher.close();
    }

    /// Removes the NAT table and the allow rules that an earlier process has left for a device.
    pub fn clear(&self, device: &str) {
        tables::remove_table(&config::nft_identifier(device));
        self.firewall_watcher.clear(device);
    }

    /// Applies the setup again in full, ignoring the cached state.
    pub fn reapply(&mut self) {
        if self.setup.is_some() {
            for rules in self.tables.values_mut() {
                rules.table.chains.clear();
            }
            self.link_routes = Default::default();
            self.devices.invalidate();
            self.configure_kernel();
            self.configure_link();
        }
    }

    /// Repairs what other programs have changed. Call it several times a second. Returns whether
    /// the routes have to be chosen again.
    pub fn maintain(&mut self, now: Instant) -> bool {
        if self.next_maintenance.is_some_and(|next| now < next) {
            return false;
        }
        self.main_table.read_events();
        let (link_changed, routes_changed) = self.poll_events();
        let is_due = self.next_check.is_none_or(|next| now >= next);
        if is_due {
            self.next_check = Some(now + CHECK_INTERVAL);
        }
        let should_retry = is_due && !self.step_errors.is_empty();
        let mut is_guard_outdated = false;
        if let Some(bridges) = self.firewall_watcher.take_docker_bridges() {
            is_guard_outdated = bridges != self.docker_bridges && self.record.guarded.is_some();
            self.docker_bridges = bridges;
        }
        if is_guard_outdated
            || self.setup.is_some() && is_due && (!self.verify_kernel() || should_retry)
        {
            self.configure_kernel();
        }
        if link_changed || routes_changed || should_retry {
            self.configure_link();
        }
        self.clean_conntrack(Instant::now());
        self.next_maintenance = Some(Instant::now() + backoff_after(now.elapsed()));
        routes_changed || is_due && self.step_errors.contains_key(LIST_ROUTES_STEP)
    }

    /// Reads the netlink events. Returns whether one of heddle's devices has changed, and whether
    /// relevant routes may have.
    fn poll_events(&mut self) -> (bool, bool) {
        let changes = match self.monitor.as_mut().map(Monitor::take) {
            Some(RouteEvents::Of(changes)) => changes,
            None => return (false, false),
            Some(_) => {
                self.devices.invalidate();
                return (true, true);
            }
        };
        let Choice { routed, conflicts } = &self.route_choice;
        let subnets = || routed.keys().chain(conflicts.keys().map(|subnet| &subnet.prefix));
        let is_relevant = |route: IpNet| {
            subnets().any(|subnet| routes::overlaps(*subnet, route))
                || self.cleanup.for_rules.queued.old_dnat_ips.contains(&route.addr())
        };
        let mut routes =
            changes.routes.iter().filter_map(|&(ip, length)| IpNet::new(ip, length).ok());
        // When a device loses its carrier or address, the kernel deletes its IPv4 routes without
        // sending a route event.
        let has_route_conflict =
            conflicts.values().any(|cause| matches!(cause, Conflict::Route(_)));
        let may_be_resolved = !changes.links.is_empty() && has_route_conflict;
        let routes_changed = changes.any_route || may_be_resolved || routes.any(is_relevant);
        // A device that was renamed may have its name back.
        let lacks_device = self.setup.as_ref().is_some_and(|setup| {
            self.link_ifindex.is_none() || !self.devices.has_all(&setup.devices)
        });
        let link_changed = self.link_ifindex.is_some_and(|index| changes.links.contains(&index))
            || lacks_device && !changes.links.is_empty();
        (self.devices.handle_link_events(&changes.links) || link_changed, routes_changed)
    }

    /// Configures the per-network devices and then the shared link, so that an address that moves
    /// between them is never missing.
    fn configure_link(&mut self) {
        let has_rules = self.setup.as_ref().is_some_and(|setup| setup.firewall != Firewall::Off);
        let devices = self.setup.as_ref().map_or(&[][..], |setup| &setup.devices);
        let result = self.devices.configure(devices, has_rules);
        self.log_result("configure the networks' devices", result);
        let Some(setup) = &self.setup else { return };
        let [v4_routes, v6_routes] = &mut self.link_routes;
        let mut configure = |index: &mut Option<u32>| -> Result<(), Error> {
            let mut netlink = Netlink::open()?;
            *index = link::restore_link(&mut netlink, setup)?;
            let Some(index) = *index else { return Ok(()) };
            let localnet_result = forwarding::enable_route_localnet(&setup.device);
            let v4 = link::configure_ip(&mut netlink, index, setup, true, v4_routes);
            let v6 = link::configure_ip(&mut netlink, index, setup, false, v6_routes);
            v4.and(v6)?;
            Ok(localnet_result?)
        };
        let result = configure(&mut self.link_ifindex);
        self.log_result("configure the host's addresses and routes", result);
    }

    fn save_record(&mut self) {
        self.log_result("write host.json", self.save_state());
    }

    fn save_state(&self) -> std::io::Result<()> {
        self.state_dir.as_ref().map_or(Ok(()), |directory| self.record.save(directory))
    }

    /// Logs the error of the configuration step `step`, unless that step failed with the same error
    /// last time.
    fn log_result<T>(&mut self, step: &'static str, result: Result<T, impl ToString>) -> Option<T> {
        let error = result.as_ref().err().map(ToString::to_string);
        match error {
            None => _ = self.step_errors.remove(step),
            Some(error) if self.step_errors.get(step) == Some(&error) => {}
            Some(error) => {
                tracing::warn!(error, "cannot {step}; `heddle doctor` checks the host");
                self.step_errors.insert(step, error);
            }
        }
        result.ok()
    }
}

/// How much work a new setup needs.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Difference {
    None,
    AddedTcpPorts,
    Rules,
    /// Devices, addresses or routes, and perhaps rules.
    Links,
}

impl Difference {
    fn between(old: Option<&HostSetup>, new: &HostSetup) -> Self {
        let Some(old) = old.filter(|old| old.has_same_links(new)) else { return Self::Links };
        if old == new {
            return Self::None;
        }
        if old.redirected != new.redirected
            || old.exempt != new.exempt
            || old.floating != new.floating
            || old.site_links != new.site_links
        {
            return Self::Rules;
        }
        match extra_forwards(&new.forwards, &old.forwards) {
            Some(added) if added.iter().all(|port| port.publication.protocol == TCP) => {
                Self::AddedTcpPorts
            }
            _ => Self::Rules,
        }
    }
}

/// The entries of `all` that are not in `part`; `None` unless `part` is a subsequence of `all`.
fn extra_forwards<'f>(all: &'f [Forward], part: &[Forward]) -> Option<Vec<&'f Forward>> {
    let mut part = part.iter().peekable();
    let surplus = all.iter().filter(|port| part.next_if_eq(port).is_none()).collect();
    part.peek().is_none().then_some(surplus)
}

/// The subnets of `routes` that `others` does not route to the same network.
fn subnets_missing_from(
    others: &BTreeMap<IpNet, String>,
    routes: &BTreeMap<IpNet, String>,
) -> impl Iterator<Item = IpNet> {
    let missing = routes.iter().filter(|(subnet, network)| others.get(subnet) != Some(network));
    missing.map(|(subnet, _)| *subnet)
}

fn backoff_after(pass: Duration) -> Duration {
    (pass * BACKOFF_FACTOR).min(MAX_BACKOFF)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn maintenance_backoff_is_capped() {
        let pauses = [2, 20_000].map(Duration::from_millis).map(backoff_after);
        assert_eq!(pauses, [Duration::from_millis(20), MAX_BACKOFF]);
    }
}
