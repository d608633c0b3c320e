//! Decides which services' VIPs this host holds: by [the election](cluster::election), or by
//! keepalived's states.

mod group;
mod handover;
mod keepalived;
mod report;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Instant;

use base::hash::fnv1a;
use base::state_files::LANS;
use cluster::HostId;
use cluster::election::{CLAIM_LIFETIME, Election};
use config::service;
use dataplane::ids::PortId;
use model::objects::{Model, Network, Service};
use model::{Handover, LanState};
use protocols::guest::Event;
use protocols::guest::notice::{FailoverNotice, MAX_FAILOVER_ADDRESSES, Notice, Offer};
use switch::SwitchError;

use crate::Daemon;
use group::{Group, fitness_of};
use handover::Succession;
use keepalived::{Keepalived, Role};
pub use report::FailoverProblem;

#[derive(Debug)]
pub(crate) struct Failover {
    keepalived: Keepalived,
    groups: BTreeMap<GroupKey, Group>,
    /// The services whose VIPs the previous process has held, until this one has its groups.
    stored: BTreeSet<String>,
}

/// The host stack's port in a network, and a hash of the services' failover key.
type GroupKey = (PortId, u64);
type Services<'m> = [&'m Arc<Service>];

impl Failover {
    pub(crate) fn restore(state_dir: &Path) -> Result<Self, crate::Error> {
        let keepalived = Keepalived::restore(state_dir)?;
        let stored = LANS.load::<LanState>(state_dir).unwrap_or_default().held_services;
        Ok(Self { keepalived, groups: BTreeMap::new(), stored })
    }
}

impl Daemon {
    /// Whether a service has failover, which needs [`Daemon::reconcile_devices`] several times a
    /// second.
    pub fn has_failover(&self) -> bool {
        !self.failover.groups.is_empty() || self.floating.is_in_use()
    }

    /// When [`Daemon::maintain_lans`] is due for an election.
    pub fn next_election_step(&self) -> Option<Instant> {
        let now = Instant::now();
        self.failover.groups.values().filter_map(|group| group.election.deadline(now)).min()
    }

    /// Takes and gives up VIPs, and maintains the services on LANs. It fails when a worker is gone or
    /// stuck.
    pub fn maintain_lans(&mut self) -> Result<(), SwitchError> {
        let now = Instant::now();
        if self.local.model().failover_services().any(|it| it.keepalived_instance().is_some()) {
            self.failover.keepalived.poll(now);
        }
        let had_groups = !self.failover.groups.is_empty();
        let (held_services, handovers) = self.poll_groups(now);
        self.failover.stored.clear();
        self.local.switch.maintain_lans(held_services, handovers)?;
        // After the announcements, so that the old holder yields once the LAN knows the new one.
        if self.has_failover() || had_groups {
            self.send_notices(|group| group.poll_notice(now));
        }
        Ok(())
    }

    /// Queues the notices of a hot restart's new process, and modifies nothing shared. The host stack
    /// repeats them from the switchover on, so they stop only if neither process forwards.
    pub(crate) fn prepare_notices(&mut self) {
        self.poll_groups(Instant::now());
        self.send_notices(|_| true);
        // The elections begin when this process can hear the other hosts.
        self.failover.groups.clear();
    }

    /// Begins the elections after a hot restart, and replaces all prepared notices.
    pub(crate) fn begin_elections(&mut self) -> Result<(), SwitchError> {
        self.maintain_lans()?;
        self.send_notices(|_| false);
        Ok(())
    }

    /// Advances every group. Returns the services whose VIPs this host holds, and their handovers.
    fn poll_groups(&mut self, now: Instant) -> (BTreeSet<String>, BTreeMap<String, Handover>) {
        let model = self.local.model().clone();
        let old_groups = std::mem::take(&mut self.failover.groups);
        let (mut held_services, mut handovers) = (BTreeSet::new(), BTreeMap::new());
        for (key, (network, services)) in groups_of(&model) {
            let host = self.notice_senders()[usize::from(uses_keepalived(&services))];
            let vips = services.iter().flat_map(|it| it.vips.iter().map(move |vip| (vip, it)));
            let addresses =
                BTreeMap::from_iter(vips.map(|(vip, it)| (hash_of(*vip), it.spec.network.clone())));
            let overlaps = |old: &&Group| {
                old.own.host == host && old.addresses.keys().any(|it| addresses.contains_key(it))
            };
            let mut candidates = old_groups.get(&key).into_iter().chain(old_groups.values());
            let old = candidates.find(overlaps).cloned();
            let mut group = old.unwrap_or_else(|| self.new_group(host, &services, now));
            (group.addresses, group.own.host, group.own.group) = (addresses, host, key.1);
            group.expire(self.switch().has_lan_link(network), now);
            let has_links = networks_of(&model, &services).all(|it| self.switch().has_lan_link(it));
            self.poll_group(&mut group, &services, has_links, now);
            handovers.extend(self.hand_over(&mut group, &services, has_links, now));
            let names = services.iter().map(|service| service.spec.name.clone());
            held_services.extend(names.filter(|_| group.own.offer.holds));
            self.failover.groups.insert(key, group);
        }
        (held_services, handovers)
    }

    fn new_group(&self, host: u64, services: &Services<'_>, now: Instant) -> Group {
        let (name, state) = (&services[0].spec.name, self.local.model().lan_state());
        let is_held = state.held_services.contains(name);
        let election = match self.failover.stored.contains(name) {
            _ if is_held => Election::inherited(HostId(host), now),
            true => Election::resumed(HostId(host), now),
            false => Election::new(HostId(host), true, now),
        };
        let mut group = Group::new(election, Succession::new(state, name, now), now);
        group.own.offer.holds = is_held;
        group
    }

    fn poll_group(
        &mut self,
        group: &mut Group,
        services: &Services<'_>,
        has_links: bool,
        now: Instant,
    ) {
        let model = self.local.model().clone();
        let (spec, has_held) = (&services[0].spec, group.own.offer.holds);
        group.hosts = spec.failover_hosts().iter().map(|name| number_of(name)).collect();
        let place = group.place_of(group.own.host);
        let is_eligible = has_links && (place.is_some() || uses_keepalived(services));
        group.own.place = is_eligible.then_some(place.unwrap_or(0));
        group.own.offer = self.offer(if is_eligible { services } else { &[] });
        (group.own.leaves, group.own.lifetime) = (self.is_leaving(), CLAIM_LIFETIME);
        group.own.addresses = named_addresses(&model, group);

        if group.is_vacant() {
            group.election.on_vacancy(now);
        }
        group.election.set_fitness(place.filter(|_| has_links).map(|_| fitness_of(&group.own)));
        let actions = group.election.poll(now);
        group.own.probes = group.election.is_claimed() && !group.election.is_held();
        let role = |instance| self.failover.keepalived.role(instance, now);
        group.own.offer.holds = match spec.keepalived_instance().map(role) {
            Some(role) => role == Role::Master || role == Role::Unconfirmed && has_held,
            None => group.election.is_held(),
        };
        if actions.claim.is_some() {
            group.sent = None;
        }
        if actions.announces {
            for network in networks_of(&model, services) {
                self.local.switch.announce_vips_again(&network.spec.name);
            }
        }
    }

    /// Tells the other hosts that this one serves no VIP from now on.
    pub(crate) fn resign_vips(&mut self) {
        self.send_notices(|group| {
            let own = &mut group.own;
            (own.offer, own.place, own.probes, own.finishes) = Default::default();
            true
        });
    }

    /// Handles another host's notice. Endpoints could forge one, so it must come from a LAN.
    pub(crate) fn on_failover_notice(
        &mut self,
        &Event { subject: port, from, .. }: &Event,
        notice: &FailoverNotice,
    ) -> Result<(), SwitchError> {
        if !self.switch().is_lan_card(from) || self.notice_senders().contains(&notice.host) {
            return Ok(());
        }
        let groups = self.failover.groups.range_mut((port, 0)..=(port, u64::MAX));
        let count =
            groups.map(|(_, group)| group.hear(notice, Instant::now())).filter(|it| *it).count();
        if count > 0 { self.maintain_lans() } else { Ok(()) }
    }

    /// Sends the notices that are due. The host stack repeats all while this thread is busy, because
    /// the workers go on serving.
    fn send_notices(&mut self, mut is_due: impl FnMut(&mut Group) -> bool) {
        let ([_, sender], switch) = (self.notice_senders(), &self.local.switch);
        let mut heartbeats = Vec::new();
        for ((port, _), group) in &mut self.failover.groups {
            let network = self.local.model().networks.values().find(|it| it.host == *port);
            let (Some(network), is_due) = (network, is_due(group)) else { continue };
            let frames = switch.lan_notice(network, &Notice::Failover(group.own.clone()), sender);
            heartbeats.extend(frames.iter().filter(|_| !group.own.probes).cloned());
            if is_due {
                switch.plane.send_from_host_stack(frames);
            }
        }
        switch.plane.set_heartbeats(heartbeats);
    }

    /// This host's numbers in notices: as a cluster member, and among hosts whose names may be equal.
    fn notice_senders(&self) -> [u64; 2] {
        [self.member_name(), self.fingerprint().to_string()].map(|text| number_of(&text))
    }

    fn offer(&self, services: &Services<'_>) -> Offer {
        let mut offer = Offer { has_results: true, ..Offer::default() };
        for readiness in services.iter().map(|service| self.switch().readiness(service)) {
            offer.has_results &= readiness.has_results;
            offer.serving = offer.serving.saturating_add(readiness.serving);
            offer.digest = offer.digest.wrapping_add(readiness.digest);
        }
        offer
    }

    /// This host's name in its cluster, or else the one that it would get.
    fn member_name(&self) -> String {
        let mut members = self.cluster_view().members.values();
        let own = members.find(|member| member.fingerprint == self.fingerprint());
        own.map(|member| member.name.clone()).or_else(|| self.host_name()).unwrap_or_default()
    }
}

fn number_of(name: &str) -> u64 {
    fnv1a(name.bytes())
}

fn hash_of(vip: IpAddr) -> u32 {
    (number_of(&vip.to_string()) & 0xffff_ffff) as u32
}

fn uses_keepalived(services: &Services<'_>) -> bool {
    services[0].spec.keepalived_instance().is_some()
}

/// The VIPs for a group's notices: one that another host has too, one of each network, and others.
fn named_addresses(model: &Model, group: &Group) -> Vec<(u32, u64)> {
    let by_network = BTreeMap::from_iter(group.addresses.iter().map(|(hash, name)| (name, hash)));
    let hashes = group.shared_address.iter().chain(by_network.into_values());
    let mut named = BTreeMap::new();
    for hash in hashes.chain(group.addresses.keys()) {
        let network = group.addresses.get(hash).and_then(|name| model.networks.get(name));
        let network = network.filter(|_| named.len() < MAX_FAILOVER_ADDRESSES);
        named.extend(network.map(|network| (*hash, network.vip_mac().to_u64())));
    }
    named.into_iter().collect()
}

/// The services with failover by group, each group with the network that carries its notices. A
/// service in the `backend_network` of another with the same key joins that one's group, since its
/// VIP may be the backends' default route.
fn groups_of(model: &Model) -> BTreeMap<GroupKey, (&Network, Vec<&Arc<Service>>)> {
    let mut groups = BTreeMap::<_, (_, Vec<_>)>::new();
    for network in model.networks.values().filter(|network| network.spec.overlay.is_none()) {
        for service in model.services_of(network.id) {
            if let Some((network, key)) = group_key(model, service) {
                groups.entry(key).or_insert((network, Vec::new())).1.push(service);
            }
        }
    }
    groups
}

fn group_key<'m>(model: &'m Model, service: &Service) -> Option<(&'m Network, GroupKey)> {
    let failover = service.spec.failover.as_ref()?;
    let own_name = &service.spec.network;
    let outer =
        model.foreign_services_of(own_name).find(|it| it.spec.failover == service.spec.failover);
    let network = model.networks.get(outer.map_or(own_name, |outer| &outer.spec.network))?;
    let key = match failover {
        service::Failover::Hosts(hosts) => hosts.join(" "),
        service::Failover::Keepalived(instance) => format!("keepalived: {instance}"),
    };
    Some((network, (network.host, number_of(&key))))
}

/// The networks that the services of a group need.
fn networks_of<'m>(model: &'m Model, services: &Services<'_>) -> impl Iterator<Item = &'m Network> {
    let names = services.iter().flat_map(|it| [&*it.spec.network, it.spec.network_of_backends()]);
    BTreeSet::from_iter(names.map(str::to_owned))
        .into_iter()
        .filter_map(|name| Some(&**model.networks.get(&name)?))
}
