//! Applies the services of the cluster and of other hosts to the local model.
//!
//! Every host in a service's network applies it. In a conflict this host's own service wins, then
//! the cluster's, then that of the longest-standing member,
//! so hosts agree without negotiation and nothing flaps. While no service is excluded, a changed
//! one is applied without examining the others.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::IpAddr;
use std::sync::Arc;

use base::clock::since_epoch;
use base::cow_map::Map;
use cluster::HostId;
use cluster::records::{self, FailingBackend};
use cluster::state::members::Member;
use config::service::{BackendTarget, PortClaims, protocol_name};
use config::{Config, Problem};
use model::{Change, Desired, DrainRecord, Origin, Plan, Service, Stored};
use serde_json::{Value, json};
use switch::SwitchError;

use super::catalog::{CLUSTER_OWNER, is_defined};
use super::defined_services::is_same_service;
use super::{CLUSTER_KEY_SEPARATOR, Daemon, Error, Kind, is_of_cluster};

/// Maximum services, and failing backends, accepted from one host.
const MAX_SERVICES_PER_HOST: usize = 10_000;
/// The most service changes that are applied one by one.
const MAX_INCREMENTAL_CHANGES: usize = 16;
/// How much of a possibly invalid name is logged.
const MAX_LOGGED_NAME_CHARS: usize = 64;
/// The most excluded services that are logged at once.
const MAX_LOGGED_EXCLUSIONS: usize = 10;

/// What is known of other hosts' services.
#[derive(Debug, Default)]
pub(super) struct Services {
    /// What each host says of its own.
    said: BTreeMap<HostId, AdvertisedServices>,
    /// The backends that don't work on each host, with their services' names.
    failing: BTreeMap<HostId, BTreeSet<(String, BackendTarget)>>,
    /// What there is of it here, by name.
    there: BTreeMap<String, config::Service>,
    /// Why the others are not, as people were told.
    left_out: BTreeMap<String, String>,
    /// Names that several hosts give to the same service.
    twins: BTreeSet<String>,
    /// What hosts have said otherwise since it was last followed, by name.
    unheeded: BTreeSet<(HostId, String)>,
    /// Whether all have to be looked at beside each other.
    is_unsettled: bool,
    /// Whether other backends may fail on other hosts than before.
    pub(super) do_others_fail: bool,
}

/// One host's services by name and VNI, each parsed or with its parse error.
type AdvertisedServices = BTreeMap<(String, u32), Result<config::Service, String>>;

/// Which services of other hosts are applied, and which are excluded.
#[derive(Default)]
struct ConflictResolution {
    /// By name.
    wanted: BTreeMap<String, config::Service>,
    /// Why the others can't.
    left_out: BTreeMap<String, String>,
    twins: BTreeSet<String>,
}

impl ConflictResolution {
    /// Applies a service of an owner, unless it is invalid or conflicts with an earlier one.
    fn add(
        &mut self,
        claims: &mut Claims,
        (name, owner): (&str, &str),
        service: Result<config::Service, String>,
    ) {
        match service.and_then(|service| Ok((claims.take(service.clone())?, service))) {
            Ok((true, service)) => _ = self.wanted.insert(name.to_owned(), service),
            Ok((false, _)) => _ = self.twins.insert(name.to_owned()),
            Err(why) => _ = self.left_out.insert(title(name, owner), why),
        }
    }
}

impl Services {
    /// Notes what another host says of a service, or that this is gone.
    pub(super) fn hear(&mut self, host: HostId, service: &records::Service, is_there: bool) {
        let (said, name) = (self.said.entry(host).or_default(), service.name().to_owned());
        let key = (name.clone(), service.vni);
        if is_there {
            let first = |all: Vec<Problem>| all.first().map_or(String::new(), ToString::to_string);
            said.insert(key, config::Service::from_other(service.body.clone()).map_err(first));
        } else {
            said.remove(&key);
        }
        self.unheeded.insert((host, name));
    }

    /// Notes all backends that don't work on another host.
    pub(super) fn hear_of_failing<'f>(
        &mut self,
        host: HostId,
        all: impl Iterator<Item = &'f FailingBackend>,
    ) {
        let failing = all
            .take(MAX_SERVICES_PER_HOST)
            .map(|one| (one.service.clone(), BackendTarget::named(&one.backend)));
        self.failing.insert(host, failing.collect());
        self.do_others_fail = true;
    }

    /// Notes that a service of this host changes or goes: another one may have said the same.
    pub(super) fn note_own(&mut self, name: &str) {
        self.is_unsettled |= self.twins.contains(name);
    }

    /// Has all looked at anew.
    pub(super) fn unsettle(&mut self) {
        (self.is_unsettled, self.do_others_fail) = (true, true);
    }

    /// The same, if any are left out.
    pub(super) fn try_again(&mut self) {
        self.is_unsettled |= !self.left_out.is_empty();
    }

    /// Those that are here, as the users of their networks are shown.
    pub(super) fn shown(&self) -> impl Iterator<Item = String> {
        self.there.keys().map(|name| format!("service `{name}`"))
    }

    /// What there is of them here, with the keys of `[[service]]`.
    pub(super) fn bodies(&self) -> impl Iterator<Item = Value> {
        self.there.values().map(config::Service::to_json)
    }

    /// How many are not here as they are wanted, or no longer wanted.
    fn differences(&self, wanted: &BTreeMap<String, config::Service>) -> usize {
        let new = wanted.iter().filter(|(name, service)| self.there.get(*name) != Some(*service));
        new.count() + self.there.keys().filter(|&name| !wanted.contains_key(name)).count()
    }

    /// Forgets what other hosts have said than these.
    pub(super) fn retain(&mut self, is_member: impl Fn(&HostId) -> bool) {
        self.said.retain(|host, _| is_member(host));
        self.failing.retain(|host, _| is_member(host));
        self.unsettle();
    }

    /// Takes up that only these objects are left.
    pub(super) fn keep(&mut self, stored: &Map<(Kind, String), Stored>) {
        let left =
            stored.iter().filter(|((kind, key), _)| *kind == Kind::Service && is_of_cluster(key));
        let left = left.filter_map(|(_, object)| {
            let service = config::Service::from_stored(object.body().clone()).ok()?;
            Some((service.name.clone(), service))
        });
        self.there = left.collect();
    }

    /// Notes what is left out, and tells people what they don't know yet.
    fn leave_out(&mut self, left_out: BTreeMap<String, String>) {
        let mut news = left_out.iter().filter(|(one, why)| self.left_out.get(*one) != Some(why));
        for (service, why) in news.by_ref().take(MAX_LOGGED_EXCLUSIONS) {
            tracing::warn!("{service} is ignored on this host: {why}");
        }
        let more = news.count();
        if more > 0 {
            tracing::warn!("{more} more services of other hosts are ignored on this host");
        }
        self.left_out = left_out;
    }
}

impl Daemon {
    /// Has these services of other hosts among what is to be planned.
    pub(super) fn have_services(&mut self, bodies: Vec<Value>) {
        for object in bodies.into_iter().map(Stored::Service) {
            self.stored.insert((Kind::Service, key(object.name())), object);
        }
        self.cluster.services.keep(&self.stored);
    }

    /// Has the services of other hosts that can be beside what there is, and knows which backends fail there.
    pub(super) fn follow_services(&mut self) {
        let services = &mut self.cluster.services;
        let unheeded = std::mem::take(&mut services.unheeded);
        let are_few = unheeded.len() <= MAX_INCREMENTAL_CHANGES
            && !std::mem::take(&mut services.is_unsettled);
        if !(are_few
            && unheeded.iter().all(|(host, name)| self.follow_alone(*host, name).is_some()))
        {
            self.follow_all();
        }
        if std::mem::take(&mut self.cluster.services.do_others_fail) {
            self.follow_failing();
        }
    }

    /// Has a service as its host says it by now; `None` if that may be a matter of others, too.
    fn follow_alone(&mut self, host: HostId, name: &str) -> Option<()> {
        let Services { said, left_out, twins, .. } = &self.cluster.services;
        let (said, member) = (said.get(&host)?, self.cluster.known.members.get(&host)?);
        let there = self.switch.inventory.model().services.get(name);
        let is_its = there.is_none_or(|there| there.spec.host.as_ref() == Some(&member.name));
        if !is_its
            || !left_out.is_empty()
            || twins.contains(name)
            || said.len() > MAX_SERVICES_PER_HOST
        {
            return None;
        }
        let said: Vec<_> = said.range((name.to_owned(), 0)..=(name.to_owned(), u32::MAX)).collect();
        match said[..] {
            [] => self.forget_service(name),
            [((_, vni), Ok(service))] => {
                self.put_service(self.placed(service, &member.name, *vni)?).ok()?
            }
            _ => return None,
        }
        Some(())
    }

    fn follow_all(&mut self) {
        self.complete_handovers();
        let services = self.switch.inventory.model().services.values();
        let own = services.filter_map(|service| settled(service)).collect();
        let ConflictResolution { wanted, mut left_out, twins } = self.agreed(own);
        if self.cluster.services.differences(&wanted) > MAX_INCREMENTAL_CHANGES {
            self.take_at_once();
        }
        let gone = self.cluster.services.there.keys().filter(|&name| !wanted.contains_key(name));
        for name in gone.cloned().collect::<Vec<_>>() {
            self.forget_service(&name);
        }
        for (name, service) in wanted {
            let title = service.title();
            let Err(error) = self.put_service(service) else { continue };
            // What it was before is not so any more.
            self.forget_service(&name);
            let why = match error {
                Error::Clash { problem, .. } => problem.to_string(),
                other => other.to_string(),
            };
            left_out.insert(title, why);
        }
        self.cluster.services.leave_out(left_out);
        (self.cluster.services.twins, self.cluster.services.is_unsettled) = (twins, false);
    }

    /// A service of a host as it is to be here; `None` if its network is not.
    fn placed(&self, service: &config::Service, host: &str, vni: u32) -> Option<config::Service> {
        let (host, network) = (Some(host.to_owned()), self.numbered(vni)?.spec.name.clone());
        Some(config::Service { host, network, ..service.clone() })
    }

    fn put_service(&mut self, service: config::Service) -> Result<(), Error> {
        if self.cluster.services.there.get(&service.name) != Some(&service) {
            self.go_on(
                Kind::Service,
                &key(&service.name),
                Some(Stored::Service(service.to_json())),
            )?;
            self.cluster.services.there.insert(service.name.clone(), service);
        }
        Ok(())
    }

    /// Takes up all that fit by one plan of the whole, since each step takes the longer the more there are. What that can't
    /// have is left to steps, which say why.
    fn take_at_once(&mut self) {
        let stored = self.stored_beside(&self.config);
        if self.go_on_with(&stored).is_ok() {
            self.keep_stored(stored);
        }
    }

    fn forget_service(&mut self, name: &str) {
        if !self.cluster.services.there.contains_key(name) {
            return;
        }
        match self.go_on(Kind::Service, &key(name), None) {
            Ok(()) => _ = self.cluster.services.there.remove(name),
            Err(error) => {
                tracing::error!(name, %error, "cannot remove a service that another host withdrew")
            }
        }
    }

    /// What other hosts have said of backends counts for those that are there.
    fn follow_failing(&mut self) {
        let members = &self.cluster.known.members;
        let failing =
            self.cluster.services.failing.iter().filter(|(_, failing)| !failing.is_empty());
        let failing = failing.filter(|(host, _)| !self.is_dead(**host));
        let failing = failing
            .filter_map(|(host, failing)| Some((members.get(host)?.name.clone(), failing.clone())));
        let done = self.switch.hear_of_failing(failing.collect());
        if let Err(error) = self.followed(done) {
            tracing::error!(%error,
                "cannot apply other hosts' health checks; failing backends still get traffic");
        }
    }

    /// The services of other hosts that can be beside `own` and each other.
    fn agreed(&self, own: Vec<config::Service>) -> ConflictResolution {
        let members = &self.cluster.known.members;
        let this = members.values().find(|member| member.fingerprint == self.fingerprint());
        let this = this.map_or("this one", |member| &*member.name);
        let mut claims = Claims::default();
        for service in own {
            // What is there already clashes with nothing.
            let _ = claims.take(config::Service { host: Some(this.to_owned()), ..service });
        }
        let mut agreed = ConflictResolution::default();
        for (name, service) in self.defined_here() {
            agreed.add(&mut claims, (name, CLUSTER_OWNER), service);
        }
        for (host, said) in &self.cluster.services.said {
            let Some(Member { name: host, .. }) = members.get(host) else { continue };
            if said.len() > MAX_SERVICES_PER_HOST {
                agreed.left_out.insert(
                    title("…", host),
                    format!("the host has more than {MAX_SERVICES_PER_HOST} services"),
                );
            }
            for ((name, vni), service) in said.iter().take(MAX_SERVICES_PER_HOST) {
                let placed = service.as_ref().map(|service| self.placed(service, host, *vni));
                let Some(placed) = placed.map_err(String::clone).transpose() else { continue };
                agreed.add(&mut claims, (name, host), placed);
            }
        }
        agreed
    }

    /// The same objects, and those services of other hosts that will fit beside them and the file's.
    pub(super) fn with_services(
        &self,
        config: &Config,
        mut stored: Map<(Kind, String), Stored>,
    ) -> Map<(Kind, String), Stored> {
        if self.cluster.services.said.is_empty() && self.cluster.catalog.services.is_empty() {
            return stored;
        }
        let objects: Vec<_> = stored.values().cloned().collect();
        let (mut desired, _) = Desired::new(config, &objects);
        for (name, service) in self.agreed(desired.services().cloned().collect()).wanted {
            let object = Stored::Service(service.to_json());
            if desired.add_service(Origin::Cluster, Arc::new(service)).is_ok() {
                stored.insert((Kind::Service, key(&name)), object);
            }
        }
        stored
    }

    /// Forgets other hosts' services in a network that is to go.
    pub(super) fn leave_services(&mut self, network: &str) {
        let there = self.cluster.services.there.iter();
        let within = there.filter(|(_, service)| service.network == network);
        for name in within.map(|(name, _)| name.clone()).collect::<Vec<_>>() {
            self.forget_service(&name);
        }
    }

    /// Refuses to change, or to make again, what another host has.
    pub(crate) fn refuse_of_others(&self, kind: Kind, name: &str) -> Result<(), Error> {
        if kind == Kind::Service && self.defined(name).is_some() {
            return Err(Error::Exists { kind, name: name.to_owned(), origin: Origin::Cluster });
        }
        let services = &self.switch.inventory.model().services;
        let service = services.get(name).filter(|_| kind == Kind::Service);
        match service.and_then(|service| service.spec.host.clone()) {
            Some(host) => Err(Error::OwnedByHost { service: name.to_owned(), host }),
            None => Ok(()),
        }
    }

    /// Gives a service of an overlay network the address that it does not ask for: one for all hosts of the cluster.
    pub(crate) fn address_service(&self, body: &mut Value) -> Result<(), Error> {
        let Ok(service) = config::Service::from_json(body.clone()) else { return Ok(()) };
        let inventory = &self.switch.inventory;
        let network = inventory.model().networks.get(&service.network);
        let is_shared = network.is_some_and(|network| network.vni.is_some());
        if is_shared && service.is_allocated() && !self.cluster.known.members.is_empty() {
            let vips = inventory.free_for(&service, since_epoch());
            let vips = vips.map_err(|error| Error::Plan(vec![error]))?;
            // Without any, it is said why there can't be one.
            if !vips.is_empty() {
                body["vip"] = json!(vips);
            }
        }
        Ok(())
    }

    /// Whether this host keeps account of since when a backend drains: not of other hosts' services.
    pub(crate) fn is_own_drain(&self, plan: &Plan, record: &DrainRecord) -> bool {
        let [now, next] = [self.switch.inventory.model(), plan.next.model()]
            .map(|model| model.services.get(&record.service));
        next.or(now).is_none_or(|service| service.origin != Origin::Cluster)
    }

    /// Takes up which backends work here, and tells other hosts.
    ///
    /// # Errors
    ///
    /// [`SwitchError`] when a worker is gone or stuck.
    pub fn examine(&mut self) -> Result<(), SwitchError> {
        if self.switch.examine()? {
            self.tell_cluster();
        }
        Ok(())
    }
}

/// Who has what no other service can have.
#[derive(Default)]
struct Claims {
    names: HashMap<String, config::Service>,
    addresses: HashMap<(String, IpAddr), String>,
    published: PortClaims,
}

impl Claims {
    /// Gives a service what it asks for. Answers whether it is not known yet: on several hosts it may be defined the same.
    ///
    /// # Errors
    ///
    /// Who has it already.
    fn take(&mut self, service: config::Service) -> Result<bool, String> {
        if let Some(other) = self.names.get(&service.name) {
            let is_handed_over = is_defined(other) && is_same_service(other, &service);
            if is_handed_over || (config::Service { host: other.host.clone(), ..service }) == *other
            {
                return Ok(false);
            }
            return Err(format!("its name is already used by {}", other.title()));
        }
        let addresses = || service.vips.iter().map(|vip| (service.network.clone(), *vip));
        if let Some((vip, owner)) =
            addresses().find_map(|at| Some((at.1, self.addresses.get(&at)?)))
        {
            return Err(format!("its address {vip} is already used by {owner}"));
        }
        // Listeners of one service must not overlap in the index.
        let mut own = PortClaims::default();
        for &listener in &service.ports {
            let taken = self.published.conflict(listener).or_else(|| own.conflict(listener));
            let Some((port, owner)) = taken else {
                own.insert(listener, "the same service");
                continue;
            };
            let protocol = protocol_name(listener.protocol);
            return Err(format!("its published port {protocol} {port} is already used by {owner}"));
        }
        let owner = service.title();
        self.addresses.extend(addresses().map(|address| (address, owner.clone())));
        service.ports.iter().for_each(|port| self.published.insert(*port, &owner));
        self.names.insert(service.name.clone(), service);
        Ok(true)
    }
}

/// Where another host's service is stored: by no name that people give.
pub(super) fn key(name: &str) -> String {
    format!("{CLUSTER_KEY_SEPARATOR}{name}")
}

/// How people are told of a host's service, whose name may be anything.
fn title(name: &str, host: &str) -> String {
    let name: String = name.chars().take(MAX_LOGGED_NAME_CHARS).collect();
    format!("service `{}` of host `{host}`", name.escape_debug())
}

/// A service of this host with all that heddle has chosen for it.
pub(super) fn settled(service: &Service) -> Option<config::Service> {
    let (vips, ports) = (service.vips.clone(), service.ports.clone());
    let spec = config::Service { vips, ports, ..(*service.spec).clone() };
    (service.origin != Origin::Cluster).then_some(spec)
}

/// Whether a change is about what other hosts have alone, of which they need not be told.
pub(crate) fn is_of_others(change: &Change) -> bool {
    let is_theirs = |service: &Service| service.origin == Origin::Cluster;
    match change {
        Change::ServiceAdded(service) | Change::ServiceRemoved(service) => is_theirs(service),
        Change::ServiceChanged { old, new } => is_theirs(old) && is_theirs(new),
        change => change.is_of_remote(),
    }
}

#[cfg(test)]
mod tests;
