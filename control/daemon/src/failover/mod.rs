//! Decides which services' VIPs this host holds: by keepalived's states, or by the liveness and the
//! notices of cluster members.

mod election;
mod group;
mod keepalived;

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use base::hash::fnv1a;
use config::ServiceConfig;
use dataplane::ids::PortId;
use model::objects::{Model, Network, Service};
use protocols::guest::Event;
use protocols::guest::notice::{Notice, Offer};
use switch::SwitchError;

use crate::Daemon;
use crate::cluster::Presence;
use election::{Link, Rival};
use group::Group;
use keepalived::{Keepalived, Role};

#[derive(Debug)]
pub(crate) struct Failover {
    keepalived: Keepalived,
    groups: BTreeMap<GroupKey, Group>,
    is_in_use: bool,
}

/// The host stack's port in a network, and the [number of a group](group::id_of).
type GroupKey = (PortId, u64);

/// Why a service's failover cannot work on this host.
#[derive(Debug)]
pub struct FailoverProblem {
    /// What is wrong.
    pub cause: String,
    /// What to do.
    pub fix: String,
}

impl Failover {
    pub(crate) fn restore(state_dir: &Path) -> Result<Self, crate::Error> {
        let keepalived = Keepalived::restore(state_dir)?;
        Ok(Self { keepalived, groups: BTreeMap::new(), is_in_use: false })
    }
}

impl Daemon {
    /// Whether a service has failover, which needs [`Daemon::reconcile_devices`] several times a
    /// second.
    pub const fn has_failover(&self) -> bool {
        self.failover.is_in_use || self.floating.is_in_use()
    }

    /// Why a service's failover cannot work on this host, if it has failover and that is so.
    pub fn failover_problem(&self, service: &str) -> Option<FailoverProblem> {
        let config = &self.local.model().services.get(service)?.spec;
        if let Some(instance) = config.keepalived_instance() {
            return self.failover.keepalived.problem(instance, Instant::now());
        }
        let hosts = config.failover_hosts();
        let own_name = self.member_name();
        let is_member = |host: &&String| {
            self.cluster_view().members.values().any(|member| member.name == **host)
        };
        let (cause, fix) = if !hosts.is_empty() && !hosts.contains(&own_name) {
            (format!("`failover_hosts` lacks this host, `{own_name}`"), "add it".to_owned())
        } else {
            let stranger = hosts.iter().find(|host| !is_member(host))?;
            let cause = format!("`{stranger}` of `failover_hosts` is no member of a cluster here");
            (cause, "run `heddle cluster init` on one host and `heddle cluster join` on the others, or use the names of `heddle cluster status`".to_owned())
        };
        Some(FailoverProblem { cause, fix })
    }

    /// Why a service on a LAN should not be served by this host now, if that is so.
    pub fn unreadiness(&self, name: &str) -> Option<&'static str> {
        let model = self.local.model();
        let service = model.services.get(name)?;
        let network =
            model.networks.get(&service.spec.network).filter(|it| model.can_have_lan(it))?;
        if let Some(group) = self.group_of(service) {
            let now = Instant::now();
            return election::unreadiness(group.own, group.link(now), &group.recent_offers(now));
        }
        let readiness = self.switch().readiness(service);
        let is_ready = match service.spec.route_table {
            Some(table) => service.vips.iter().all(|vip| self.switch().has_vip_route(table, *vip)),
            None => readiness.serving > 0,
        };
        match readiness {
            _ if is_ready => None,
            _ if !self.switch().has_lan_link(network) => Some("its network has no link"),
            readiness if !readiness.has_results => {
                Some("the health of its backends is not known yet")
            }
            _ => Some("no backend is healthy"),
        }
    }

    /// A member in a service's `failover_hosts` that is alive, but whose notices do not arrive.
    pub fn unheard_host<'s>(&self, service: &'s Service) -> Option<&'s str> {
        let now = Instant::now();
        let group = self.group_of(service).filter(|group| group.link(now) == Link::Up)?;
        let own_name = self.member_name();
        let mut others = service.spec.failover_hosts().iter().filter(|host| **host != own_name);
        let is_unheard = |host: &&String| {
            let rival = self.rival(group, host, false, now);
            rival.presence == Presence::Alive && rival.offer.is_none()
        };
        others.find(is_unheard).map(String::as_str)
    }

    fn group_of(&self, service: &Service) -> Option<&Group> {
        self.failover.groups.get(&group_key(self.local.model(), service)?.1)
    }

    /// Takes and gives up VIPs, and maintains the services on LANs.
    pub(crate) fn maintain_lans(&mut self) -> Result<(), SwitchError> {
        let model = self.local.model().clone();
        let groups = groups_of(&model);
        self.failover.is_in_use = !groups.is_empty();
        self.failover.groups.retain(|key, _| groups.contains_key(key));
        let now = Instant::now();
        if model.failover_services().any(|service| service.keepalived_instance().is_some()) {
            self.failover.keepalived.poll(now);
        }
        let mut held_services = BTreeSet::new();
        for (key, (network, services)) in &groups {
            let has_link = self.switch().has_lan_link(network);
            let links = networks_of(&model, services).map(|it| self.switch().has_lan_link(it));
            let has_only_some_links = BTreeSet::from_iter(links).len() > 1;
            let mut group = self.failover.groups.remove(key).unwrap_or_else(|| Group::new(now));
            // Without a link, this host cannot know whether another has taken over.
            let is_back = group.set_link(has_link, now);
            let holds = services.iter().any(|service| model.holds_vips(&service.spec.name));
            let spec = &services[0].spec;
            let holds = holds && (!is_back || spec.keepalived_instance().is_some());
            group.own = self.offer(services, holds);
            if has_only_some_links {
                group.own = Offer { holds, has_results: true, ..Offer::default() };
            }
            // Without a link, the VIPs would serve only this host's own endpoints. With one on
            // another LAN, they would compete with a holder that this host does not hear.
            let is_isolated = !has_link
                && spec.keepalived_instance().is_none()
                && (has_only_some_links
                    || model.endpoints_of(&network.spec.name).all(|it| model.is_card(it)));
            group.own.holds = !is_isolated && self.should_hold(spec, &group, now);
            if group.own.holds {
                held_services.extend(services.iter().map(|service| service.spec.name.clone()));
            }
            self.failover.groups.insert(*key, group);
        }
        self.local.switch.maintain_lans(held_services)?;
        // After the announcements, so that the old holder yields once the LAN knows the new one.
        for (key, (network, services)) in &groups {
            if self.failover.groups.get_mut(key).is_some_and(|group| group.poll_notice(now)) {
                self.send_offer(*key, network, &services[0].spec, group::LIFETIME);
            }
        }
        Ok(())
    }

    /// Tells the other hosts that this one's notices may pause for a hot restart.
    pub(crate) fn announce_hot_restart(&self) {
        for (key, (network, services)) in groups_of(self.local.model()) {
            self.send_offer(key, network, &services[0].spec, group::MAX_LIFETIME);
        }
    }

    /// Handles another host's notice. Endpoints could forge one, so it must come from a LAN.
    pub(crate) fn on_failover_notice(
        &mut self,
        &Event { subject: port, from, .. }: &Event,
        notice: &Notice,
    ) -> Result<(), SwitchError> {
        let Notice::Failover { group, host, lifetime, offer } = *notice else { return Ok(()) };
        let is_valid = self.switch().is_lan_card(from) && !self.notice_senders().contains(&host);
        let key = (port, group);
        let Some(group) = self.failover.groups.get_mut(&key).filter(|_| is_valid) else {
            return Ok(());
        };
        let is_new = group.hear(host, offer, lifetime, Instant::now());
        if is_new && group.own.holds {
            let model = self.local.model().clone();
            let services = groups_of(&model).remove(&key).map(|(_, services)| services);
            for network in networks_of(&model, &services.unwrap_or_default()) {
                self.local.switch.announce_vips_again(&network.spec.name);
            }
        }
        if is_new { self.maintain_lans() } else { Ok(()) }
    }

    fn send_offer(
        &self,
        key: GroupKey,
        network: &Network,
        service: &ServiceConfig,
        lifetime: Duration,
    ) {
        let Some(group) = self.failover.groups.get(&key) else { return };
        let [by_name, by_certificate] = self.notice_senders();
        let host = if service.keepalived_instance().is_some() { by_certificate } else { by_name };
        let notice = Notice::Failover { group: key.1, host, lifetime, offer: group.own };
        self.switch().send_lan_notice(network, &notice, by_certificate);
    }

    /// This host's numbers in notices: as a cluster member, and among hosts whose names may be equal.
    fn notice_senders(&self) -> [u64; 2] {
        [self.member_name(), self.fingerprint().to_string()].map(|text| fnv1a(text.bytes()))
    }

    fn offer(&self, services: &[&Arc<Service>], holds: bool) -> Offer {
        let mut offer = Offer { holds, has_results: true, ..Offer::default() };
        for readiness in services.iter().map(|service| self.switch().readiness(service)) {
            offer.has_results &= readiness.has_results;
            offer.serving = offer.serving.saturating_add(readiness.serving);
            offer.digest = offer.digest.wrapping_add(readiness.digest);
        }
        offer
    }

    fn should_hold(&self, service: &ServiceConfig, group: &Group, now: Instant) -> bool {
        if let Some(instance) = service.keepalived_instance() {
            return match self.failover.keepalived.role(instance, now) {
                Role::Master => true,
                Role::Unconfirmed => group.own.holds,
                Role::Other => false,
            };
        }
        let own_name = self.member_name();
        let hosts = service.failover_hosts();
        let Some(rank) = hosts.iter().position(|host| *host == own_name) else { return false };
        let others = hosts.iter().enumerate().filter(|(_, host)| **host != own_name);
        let rivals = others.map(|(index, host)| self.rival(group, host, index < rank, now));
        election::should_hold(group.own, group.link(now), &Vec::from_iter(rivals))
    }

    fn rival(&self, group: &Group, name: &str, is_preferred: bool, now: Instant) -> Rival {
        let presence = self.cluster.state.presence(name, now);
        Rival { is_preferred, presence, offer: group.offer_of(fnv1a(name.bytes()), presence, now) }
    }

    /// This host's name in its cluster, or else the one that it would get.
    fn member_name(&self) -> String {
        let mut members = self.cluster_view().members.values();
        let own = members.find(|member| member.fingerprint == self.fingerprint());
        own.map(|member| member.name.clone()).or_else(|| self.host_name()).unwrap_or_default()
    }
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
    Some((network, (network.host, group::id_of(failover))))
}

/// The networks that the services of a group need.
fn networks_of<'m>(
    model: &'m Model,
    services: &[&Arc<Service>],
) -> impl Iterator<Item = &'m Network> {
    let names = services.iter().flat_map(|it| [&*it.spec.network, it.spec.network_of_backends()]);
    BTreeSet::from_iter(names.map(str::to_owned))
        .into_iter()
        .filter_map(|name| Some(&**model.networks.get(&name)?))
}
