//! Floating addresses: tells the [responder] which addresses this host can hold and how well, and
//! gives the host's kernel the rules for those that the cluster has taken.

mod lan;
mod report;
mod responder;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use base::hash::fnv1a;
use base::state_files::FLOATING;
use cluster::HostId;
use cluster::election::{Election, Fitness};
use config::service::MAX_FLOATING_ADDRESSES;
use config::{Fingerprint, Firewall};
use model::objects::{Model, Service};
use serde::{Deserialize, Serialize};
use switch::host_network::FloatingAddress;

use crate::Daemon;
use lan::{Absence, Attachment};
pub use report::FloatingReport;
use responder::{Elections, Responder};

const ATTACHMENT_INTERVAL: Duration = Duration::from_secs(1);
/// How long a new process may take to know the services of its stored addresses again.
const RESTORE_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Debug)]
pub(crate) struct Floating {
    responder: Option<Responder>,
    /// For each allowed address of a service.
    attachments: BTreeMap<IpAddr, Result<Attachment, Absence>>,
    attachments_due: Instant,
    has_attachments: bool,
    /// Whether this host's node has left its swarm, while the host is still in the cluster.
    is_leaving: bool,
    stored: Stored,
    started: Instant,
}

/// What the next process needs, so that a restart neither moves an address nor removes its rules.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Stored {
    held: BTreeSet<IpAddr>,
    in_service: BTreeSet<IpAddr>,
}

type ServicesByAddress<'m> = BTreeMap<IpAddr, Vec<&'m Arc<Service>>>;

impl Floating {
    pub(crate) fn restore(state_dir: &Path) -> Self {
        let stored = FLOATING.load(state_dir).unwrap_or_default();
        let started = Instant::now();
        Self {
            responder: None,
            attachments: BTreeMap::new(),
            attachments_due: started,
            has_attachments: false,
            is_leaving: false,
            stored,
            started,
        }
    }

    pub(crate) const fn is_in_use(&self) -> bool {
        self.has_attachments
    }

    pub(crate) const fn held_addresses(&self) -> &BTreeSet<IpAddr> {
        &self.stored.held
    }

    /// Tells the other hosts that this one answers for no address from now on.
    pub(crate) fn resign(&mut self) {
        self.responder.take().inspect(|responder| responder.lock().retain(|_, _| false));
    }

    fn update_attachments(&mut self, services: &ServicesByAddress<'_>, firewall: Firewall) {
        let now = Instant::now();
        if now >= self.attachments_due || !self.attachments.keys().eq(services.keys()) {
            self.attachments_due = now + ATTACHMENT_INTERVAL;
            let find = |address| match firewall {
                Firewall::Off => Err(Absence::NoFirewall),
                _ => lan::attachment(address),
            };
            self.attachments = services.keys().map(|address| (*address, find(*address))).collect();
            self.has_attachments = !services.is_empty();
        }
    }

    fn enter_elections(
        &mut self,
        elections: &mut Elections,
        host: HostId,
        fitness_at: impl Fn(IpAddr) -> Option<Fitness>,
    ) {
        let device_of = |address| Some(self.attachments.get(&address)?.as_ref().ok()?.device);
        elections.retain(|address, device| device_of(address) == Some(device));
        for (&address, attachment) in &mut self.attachments {
            let Ok(Attachment { device, .. }) = *attachment else { continue };
            let election = || match self.stored.held.contains(&address) {
                true => Election::resumed(host, Instant::now()),
                false => {
                    Election::new(host, self.stored.in_service.contains(&address), Instant::now())
                }
            };
            match elections.enter(address, device, election) {
                Ok(candidacy) => candidacy.election.set_fitness(fitness_at(address)),
                Err(error) => *attachment = Err(Absence::Failed(error.to_string())),
            }
        }
    }

    fn store(&mut self, state_dir: &Path, mut state: Stored) {
        if self.started.elapsed() < RESTORE_TIMEOUT {
            let is_unknown = |address: &&IpAddr| !self.attachments.contains_key(address);
            state.held.extend(self.stored.held.iter().filter(is_unknown));
            state.in_service.extend(self.stored.in_service.iter().filter(is_unknown));
        }
        for address in state.held.symmetric_difference(&self.stored.held) {
            match state.held.contains(address) {
                true => tracing::info!(%address, "this host holds the floating address"),
                false => tracing::info!(%address, "this host has given up the floating address"),
            }
        }
        if state != self.stored {
            FLOATING.store_or_log(state_dir, &state);
            self.stored = state;
        }
    }
}

impl Daemon {
    /// Gives up this host's floating addresses while it leaves the cluster, which takes longer.
    pub fn set_leaving_swarm(&mut self, is_leaving: bool) {
        self.floating.is_leaving = is_leaving;
        self.maintain_floating();
    }

    /// Call it several times a second while [`Floating::is_in_use`], and after each change of the
    /// cluster.
    pub(crate) fn maintain_floating(&mut self) {
        let shared = self.cluster.shared();
        self.floating.is_leaving =
            self.floating.is_leaving && shared.local_id(&self.local).is_some();
        let settings = shared.floating_settings();
        if settings.ranges.is_empty()
            && !self.floating.is_in_use()
            && self.floating.stored == Stored::default()
        {
            return;
        }
        let model = self.local.model().clone();
        let services =
            services_by_address(&model).into_iter().filter(|(ip, _)| settings.allows(*ip));
        let mut services = Vec::from_iter(services);
        services.sort_by_key(|(ip, _)| !self.floating.stored.in_service.contains(ip));
        let services =
            ServicesByAddress::from_iter(services.into_iter().take(MAX_FLOATING_ADDRESSES));
        self.floating.update_attachments(&services, self.local.config().outside.firewall);
        let responder = self.floating.responder.take().or_else(|| self.start_responder());
        let (mut state, mut held) = (Stored::default(), BTreeSet::new());
        if let Some(responder) = &responder {
            let mut elections = responder.lock();
            self.update_elections(&mut elections, &services);
            state.in_service = elections.addresses_with(Election::is_in_service);
            held = elections.addresses_with(Election::is_held);
            state.held = &(&elections.addresses_with(Election::is_claimed)
                & &self.floating.stored.held)
                | &held;
        }
        let with_host = |address: &IpAddr| {
            let host = self.floating.attachments.get(address)?.as_ref().ok()?.host;
            Some(FloatingAddress { address: *address, host })
        };
        self.local
            .switch
            .set_floating_addresses(state.in_service.iter().filter_map(with_host).collect());
        if let Some(responder) = &responder {
            let setup = self.switch().host_network.setup();
            for (address, candidacy) in &mut responder.lock().addresses {
                // Without a setup, the rules are still those of the previous process.
                candidacy.has_rules =
                    setup.map_or(state.in_service.contains(address), |it| it.is_floating(*address));
            }
        }
        self.floating.responder = responder.filter(|it| !it.lock().addresses.is_empty());
        let with_network = |ip| Some((ip, services.get(&ip)?.first()?.spec.network.clone()));
        let held = held.into_iter().filter_map(with_network).collect();
        self.cluster.state.publish_held_addresses(&self.local, held);
        self.floating.store(&self.local.host().state, state);
    }

    fn start_responder(&mut self) -> Option<Responder> {
        let attachments = &mut self.floating.attachments;
        let result = attachments.values().any(Result::is_ok).then(Responder::start)?;
        if let Err(error) = &result {
            attachments.values_mut().for_each(|it| *it = Err(Absence::Failed(error.to_string())));
        }
        result.ok()
    }

    fn update_elections(&mut self, elections: &mut Elections, services: &ServicesByAddress<'_>) {
        let shared = self.cluster.shared();
        let hash = |fingerprint: Fingerprint| fnv1a(fingerprint.0.into_iter());
        elections.own_hash = hash(self.local.fingerprint());
        elections.members =
            shared.view.members.iter().map(|(id, it)| (hash(it.fingerprint), *id)).collect();
        let Some(host) = shared.local_id(&self.local) else {
            return elections.retain(|_, _| false);
        };
        let model = self.local.model();
        let (may_hold, is_leaving) = (!self.floating.is_leaving, self.is_leaving());
        let fitness_at = |address| {
            may_hold.then_some(Fitness { is_leaving, ..fitness(model, services.get(&address)?) })
        };
        self.floating.enter_elections(elections, host, fitness_at);
    }
}

fn services_by_address(model: &Model) -> ServicesByAddress<'_> {
    let mut services = ServicesByAddress::new();
    for service in model.services.values() {
        for address in &service.spec.floating.addresses {
            services.entry(*address).or_default().push(service);
        }
    }
    services
}

fn fitness(model: &Model, services: &[&Arc<Service>]) -> Fitness {
    let mut fitness = Fitness::default();
    for service in services {
        let hosts = Vec::from_iter(model.reachable_backend_hosts(service));
        fitness.served = fitness.served.saturating_add(u16::from(!hosts.is_empty()));
        fitness.has_backend |= hosts.contains(&None);
    }
    fitness
}
