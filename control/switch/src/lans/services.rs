//! Services on a LAN: takes and announces VIPs, and resolves the next hops of external backends.
//!
//! What is observed is stored, so that a new process forwards existing connections at once.

use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv6Addr};
use std::path::{Path, PathBuf};
use std::time::Instant;

use base::state_files::{HANDOVERS, LANS};
use dataplane::ids::PortId;
use model::objects::{Model, Network};
use model::{LanState, ResolvedHop};
use netdev::netlink::Netlink;
use pipelines::nat::published::RELAY_MAC;
use pipelines::tables::{Features, Role, Tables};
use protocols::lan_neighbors::{Announcements, REPORT_INTERVAL, Solicitations, announcement};
use protocols::snooping::{Outgoing, listener_report};

use super::addresses::{self, Detectors, own_vip};
use super::cards::{copies, members, open_cards};
use super::multicast::reported_addresses;
use crate::part::Context;

#[derive(Debug, Default)]
pub(crate) struct LanServices {
    /// By the network's name.
    networks: BTreeMap<String, LanTimers>,
    detectors: Detectors,
    pub(super) skips_probes: bool,
    state_dir: Option<PathBuf>,
}

#[derive(Debug, Default)]
struct LanTimers {
    /// The ports to the LAN that have a carrier. A change restarts all timers.
    cards: Vec<PortId>,
    next_hops: BTreeMap<IpAddr, Solicitations>,
    held_vips: BTreeMap<IpAddr, Announcements>,
    /// When the MLD report for each address of the gateway was last sent.
    reports: BTreeMap<Ipv6Addr, Instant>,
}

impl LanServices {
    /// When probes, announcements and solicitations are due. Workers signal no answer, so that to a
    /// first solicitation is read at `next_poll`.
    pub(crate) fn deadlines(&self, next_poll: Instant) -> impl Iterator<Item = Instant> {
        let of_networks = self.networks.values().flat_map(move |timers| {
            let hops = timers.next_hops.values().map(move |hop| hop.deadline(next_poll));
            timers.held_vips.values().filter_map(Announcements::deadline).chain(hops)
        });
        self.detectors.deadlines().chain(of_networks)
    }

    /// The next hops that have left several solicitations unanswered, each after its network.
    pub(crate) fn silent_hops(&self) -> BTreeSet<(String, IpAddr)> {
        let hops = self.networks.iter().flat_map(|(network, timers)| {
            let silent = timers.next_hops.iter().filter(|(_, timer)| timer.is_silent());
            silent.map(|(address, _)| (network.clone(), *address))
        });
        hops.collect()
    }

    /// Makes the announcements of a network's VIPs begin again.
    pub(crate) fn restart_announcements(&mut self, network: &str) {
        if let Some(timers) = self.networks.get_mut(network) {
            timers.held_vips.clear();
        }
    }

    /// What an earlier process has observed. Only a hot restart keeps the VIPs that were held.
    pub(crate) fn restore(&mut self, state_dir: &Path, is_hot_restart: bool) -> LanState {
        self.state_dir = Some(state_dir.to_owned());
        let mut state: LanState = LANS.load(state_dir).unwrap_or_default();
        state.addresses = addresses::load(state_dir).filter(|_| !self.skips_probes);
        state.handovers = HANDOVERS.load(state_dir).unwrap_or_default();
        if !is_hot_restart {
            state.held_services.clear();
        }
        state
    }

    /// The state after the answers that workers have recorded, and the probes that are due.
    pub(crate) fn observe(
        &mut self,
        held_services: BTreeSet<String>,
        now: Instant,
        context: &Context<'_>,
    ) -> (LanState, Vec<Outgoing>) {
        let mut state = context.model().lan_state().clone();
        for service in held_services.symmetric_difference(&state.held_services) {
            match held_services.contains(service) {
                true => tracing::info!(service, "this host holds the virtual IP addresses"),
                false => tracing::info!(service, "this host has given up the virtual IP addresses"),
            }
        }
        state.held_services = held_services;
        state.next_hops = self.take_next_hops(now, context);
        let probes = self.detect_conflicts(&mut state, now, context);
        (state, probes)
    }

    /// Stores the parts of `state` that differ from `old`.
    pub(crate) fn store(&self, old: &LanState, state: &LanState) {
        let Some(directory) = self.state_dir.as_deref() else { return };
        if old.addresses != state.addresses {
            addresses::store(directory, state.addresses.as_ref());
        }
        if old.handovers != state.handovers {
            HANDOVERS.store_or_log(directory, &state.handovers);
        }
        if (&old.next_hops, &old.held_services) != (&state.next_hops, &state.held_services) {
            LANS.store_or_log(directory, state);
        }
    }

    /// Updates the addresses in `state`, and returns the probes that are due.
    fn detect_conflicts(
        &mut self,
        state: &mut LanState,
        now: Instant,
        context: &Context<'_>,
    ) -> Vec<Outgoing> {
        let Self { detectors, skips_probes, .. } = self;
        if *skips_probes {
            *detectors = Detectors::default();
            state.addresses = None;
            return Vec::new();
        }
        let (addresses, probes) =
            detectors.poll(context.model(), context.plane, context.ports, now);
        state.addresses = Some(addresses);
        probes
    }

    /// The resolved next hops, after the answers that workers have recorded.
    fn take_next_hops(
        &mut self,
        now: Instant,
        context: &Context<'_>,
    ) -> BTreeMap<String, BTreeMap<IpAddr, ResolvedHop>> {
        let model = context.model();
        let tables = context.plane.tables();
        let own_addresses = LazyCell::new(|| Netlink::open().and_then(|mut it| it.all_addresses()));
        let mut networks = BTreeMap::new();
        for network in networks_with_lan(model, &tables) {
            let name = &network.spec.name;
            let timers = self.networks.entry(name.clone()).or_default();
            let mut hops: BTreeMap<_, _> = model
                .paths_in(network)
                .filter_map(|path| Some((path.next_hop, path.resolved?)))
                .collect();
            for (address, mac) in tables.lan(network.id).into_iter().flat_map(|it| it.take_heard())
            {
                let address = IpAddr::from(address);
                let mut hop = ResolvedHop::at(mac);
                hop.is_own_host = match hops.get(&address).filter(|old| old.mac == hop.mac) {
                    Some(old) => old.is_own_host,
                    None => own_addresses.iter().flatten().any(|(_, (own, _))| *own == address),
                };
                hops.insert(address, hop);
                timers.next_hops.entry(address).and_modify(|timer| timer.on_answer(now));
            }
            for (address, hop) in &mut hops {
                let is_silent = timers.next_hops.get(address).is_some_and(Solicitations::is_silent);
                if is_silent && !std::mem::replace(&mut hop.is_silent, true) {
                    tracing::warn!(network = name, %address, "a next hop of backends does not answer");
                }
            }
            if !hops.is_empty() {
                networks.insert(name.clone(), hops);
            }
        }
        networks
    }

    pub(crate) fn send_frames(
        &mut self,
        mut frames: Vec<Outgoing>,
        now: Instant,
        context: &Context<'_>,
    ) {
        let model = context.model();
        let tables = context.plane.tables();
        let mut old_timers = std::mem::take(&mut self.networks);
        for network in networks_with_lan(model, &tables) {
            let cards = open_cards(network, &tables, context.ports);
            let timers = old_timers.remove(&network.spec.name).filter(|old| old.cards == cards);
            let mut timers = timers.unwrap_or_else(|| LanTimers { cards, ..LanTimers::default() });
            if !timers.cards.is_empty() && !self.detectors.has_unverified(network.id) {
                timers.report(network, &tables, now, &mut frames);
                timers.solicit(model, network, now, &mut frames);
                timers.announce(model, network, &tables, now, &mut frames);
            }
            self.networks.insert(network.spec.name.clone(), timers);
        }
        context.plane.send_from_host_stack(frames);
    }
}

impl LanTimers {
    fn report(
        &mut self,
        network: &Network,
        tables: &Tables,
        now: Instant,
        frames: &mut Vec<Outgoing>,
    ) {
        self.reports.retain(|_, sent| now < *sent + REPORT_INTERVAL);
        for address in reported_addresses(tables, network.id) {
            self.reports.entry(address).or_insert_with(|| {
                let frame = listener_report(network.vip_mac(), address);
                frames.extend(copies(network, &self.cards, &frame));
                now
            });
        }
    }

    fn solicit(
        &mut self,
        model: &Model,
        network: &Network,
        now: Instant,
        frames: &mut Vec<Outgoing>,
    ) {
        let paths: BTreeMap<_, _> =
            model.paths_in(network).map(|path| (path.next_hop, path)).collect();
        self.next_hops.retain(|address, _| paths.contains_key(address));
        for (address, path) in paths {
            let timer = self.next_hops.entry(address).or_insert(Solicitations::starting_at(now));
            if let Some(frame) =
                timer.poll((network.vip_mac(), path.source), (address, path.mac()), now)
            {
                frames.extend(copies(network, &self.cards, &frame));
            }
        }
    }

    fn announce(
        &mut self,
        model: &Model,
        network: &Network,
        tables: &Tables,
        now: Instant,
        frames: &mut Vec<Outgoing>,
    ) {
        let old_vips = std::mem::take(&mut self.held_vips);
        for service in model.services_of(network.id).filter(|it| it.spec.route_table.is_none()) {
            let has_failover = service.spec.failover.is_some();
            for vip in model.held_vips(service) {
                if self.held_vips.contains_key(&vip) {
                    continue;
                }
                let mut timer = old_vips.get(&vip).copied().unwrap_or_default();
                if timer.poll(has_failover, now) {
                    let frame = own_vip(network, service, vip).announcement();
                    frames.extend(copies(network, &self.cards, &frame));
                    if has_failover {
                        frames.extend(local_announcements(network, tables, vip));
                    }
                }
                self.held_vips.insert(vip, timer);
            }
        }
    }
}

/// The announcements for this host's endpoints and kernel, which have used another host's VIP.
fn local_announcements(network: &Network, tables: &Tables, vip: IpAddr) -> Vec<Outgoing> {
    let frame_for = |port: PortId| {
        let row = tables.port(port);
        let mac = if row.isolation.is_host_port() { RELAY_MAC } else { network.gateway_mac };
        let is_local = matches!(row.role, Role::Endpoint(_)) && !row.features.has(Features::CARD);
        is_local.then(|| copies(network, &[port], &announcement(mac, vip)))
    };
    members(network, tables).filter_map(frame_for).flatten().collect()
}

fn networks_with_lan<'m>(model: &'m Model, tables: &Tables) -> impl Iterator<Item = &'m Network> {
    model.networks.values().map(|network| &**network).filter(|it| tables.lan(it.id).is_some())
}
