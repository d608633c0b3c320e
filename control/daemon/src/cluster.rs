//! Applies cluster events to the daemon's model, on the control thread: other hosts become peers,
//! and their endpoints become remotes. Their services are handled in `services`.
//!
//! Both are treated like objects created at run time. Peers are persisted, so they are known right
//! after a restart; remotes are not, because their hosts resend them at once.
//!
//! Only changed records are processed. All records of a host are reprocessed when it dies or
//! returns, and all records when this host's networks change.

pub(crate) mod allocations;
mod convergence;
mod endpoints;
mod local_records;
pub(crate) mod networks;
mod services;

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::net::SocketAddr;
use std::time::Instant;

use base::cow_map::Map;
use cluster::raft::state_machine::View;
use cluster::records::{self, Item, Records};
use cluster::state::members::Member;
use cluster::{ClusterEvent, HostId, Liveness, NodeInfo, Thread};
use config::{CLUSTER_PORT, Config, Fingerprint, Seed};
use dataplane::ids::Vni;
use model::{Change, Model, Network, Origin, Stored};
use serde_json::Value;
use tokio::sync::mpsc::UnboundedReceiver;

use super::{Daemon, Error, Kind, kind};
use crate::hot_restart::HandoffRecords;

pub(crate) use services::is_of_others;

use allocations::AllocationState;
use convergence::ConvergenceProbes;
use endpoints::EndpointKey;
use local_records::PublishedRecords;
use services::Services;

/// Separates the host number from the endpoint name in the key of a cluster remote. It is not valid
/// in user-given names.
const CLUSTER_KEY_SEPARATOR: char = '/';

/// This host's part in a cluster.
pub(crate) struct Cluster {
    thread: Thread,
    /// What becomes known, until somebody takes it up.
    news: Option<UnboundedReceiver<ClusterEvent>>,
    pub(crate) known: View,
    /// The peers that are there because they belong to the cluster, as they were taken up.
    peers: BTreeMap<String, Value>,
    /// Those that did not fit.
    missing: BTreeMap<String, Value>,
    /// Whether other hosts answer, and since when that is so.
    liveness: BTreeMap<HostId, (Liveness, Instant)>,
    /// Datagrams that said nothing.
    pub(crate) refused: u64,
    /// What other hosts say.
    said: BTreeMap<HostId, Records>,
    /// Endpoints of theirs that are to be taken up yet.
    unheeded: BTreeSet<EndpointKey>,
    /// Those that did not fit, as an endpoint that has moved does not as long as its old host has it.
    unfit: BTreeMap<EndpointKey, Option<Stored>>,
    /// The services of other hosts.
    services: Services,
    /// What others may know of this host, since it has been a member.
    told: Option<PublishedRecords>,
    supplies: AllocationState,
    greetings: ConvergenceProbes,
    /// Whether something may have made room, since it was tried to have all that the cluster says.
    is_stale: bool,
    /// Whether this host's networks have changed since then.
    are_networks_others: bool,
    /// Whether anything of this host has changed since managers were last asked for what it uses.
    pub(crate) are_own_others: bool,
}

impl Cluster {
    /// What was known at the last start stays as it was, until managers say something else.
    pub(crate) fn new(
        (thread, news, known): (Thread, UnboundedReceiver<ClusterEvent>, View),
        own: Fingerprint,
    ) -> Self {
        let peers = peers(&known, own);
        let (missing, said, unfit, services, told, supplies, greetings) = Default::default();
        let (liveness, refused, unheeded) = Default::default();
        Self {
            thread,
            news: Some(news),
            known,
            peers,
            missing,
            liveness,
            refused,
            said,
            unheeded,
            unfit,
            services,
            told,
            supplies,
            greetings,
            is_stale: true,
            are_networks_others: false,
            are_own_others: true,
        }
    }

    /// Takes no part until [`resume`](Self::resume): another process does.
    pub(crate) fn pause(&mut self) {
        self.thread.end();
    }

    /// Takes part again, by another thread.
    pub(crate) fn resume(&mut self, thread: Thread, news: UnboundedReceiver<ClusterEvent>) {
        (self.thread, self.news, self.told) = (thread, Some(news), None);
        (self.are_own_others, self.greetings) = (true, ConvergenceProbes::default());
    }

    /// The services of other hosts that are in force, for another process.
    pub(crate) fn services_of_others(&self) -> Vec<Value> {
        self.services.bodies().collect()
    }

    /// Notes what changes, which have begun then, mean for what the cluster says.
    pub(crate) fn note(&mut self, changes: &[Change], begun: Instant) {
        for change in changes {
            match change {
                // They make no room.
                Change::EndpointAdded(_) | Change::RemoteAdded(_) | Change::ServiceAdded(_) => {
                    continue;
                }
                Change::NetworkAdded(_)
                | Change::NetworkChanged { .. }
                | Change::NetworkRemoved(_) => {
                    self.are_networks_others = true;
                }
                Change::ServiceRemoved(old) | Change::ServiceChanged { old, .. }
                    if !is_of_others(change) =>
                {
                    self.services.note_own(&old.spec.name);
                }
                _ => {}
            }
            self.is_stale = true;
        }
        if self.told.is_some() {
            self.greetings.note(changes, begun);
        }
    }
}

impl Daemon {
    /// What other hosts have said, for another process.
    pub(crate) fn heard(&self) -> Vec<HandoffRecords> {
        let said = |(&host, records)| {
            let mut said = HandoffRecords::new(host, records);
            (said.remotes, said.is_dead) = (self.remotes_of(host), self.is_dead(host));
            said
        };
        self.cluster.said.iter().map(said).collect()
    }

    /// Notes what other hosts have said to the heddle before, and what it has made of that, to be planned with all else.
    pub(crate) fn hear_again(&mut self, said: Vec<HandoffRecords>, services: Vec<Value>) {
        for said in said {
            self.hear(said.host, said.records(), &BTreeSet::new());
            if said.is_dead {
                self.cluster.liveness.insert(said.host, (Liveness::Dead, Instant::now()));
            }
            for (key, body) in said.remotes {
                self.stored.insert((Kind::Remote, key), Stored::Remote(body));
            }
        }
        // None of them is new.
        self.cluster.greetings = ConvergenceProbes::default();
        self.have_services(services);
    }

    /// Where this host does its part in a cluster.
    pub fn cluster(&self) -> &Thread {
        &self.cluster.thread
    }

    /// What managers last said; nothing in no cluster.
    pub fn known_of_cluster(&self) -> &View {
        &self.cluster.known
    }

    /// Whether another host of the cluster answers, and since when that is so; `None` if nobody has looked yet.
    pub fn liveness(&self, host: HostId) -> Option<(Liveness, Instant)> {
        self.cluster.liveness.get(&host).copied()
    }

    /// How many datagrams came to this host as a member which no host of the cluster had sealed, or which said nothing.
    pub fn refused_by_cluster(&self) -> u64 {
        self.cluster.refused
    }

    /// What becomes known of the cluster, to be given to [`follow_cluster`](Self::follow_cluster). It is there once.
    pub fn news_of_cluster(&mut self) -> Option<UnboundedReceiver<ClusterEvent>> {
        self.cluster.news.take()
    }

    /// Where the configuration file says that managers are.
    pub fn seeds(&self) -> &[Seed] {
        &self.config.cluster.join
    }

    /// Tells the cluster what this host is by now. Its address may have changed, or the version that it speaks.
    pub fn introduce(&self) {
        if !self.cluster.known.members.is_empty()
            && let Some(own) = self.introduction()
        {
            self.cluster.thread.introduce(own, self.seeds().to_vec());
        }
    }

    /// What this host says of itself to a cluster; `None` without an address on the underlay.
    pub fn introduction(&self) -> Option<NodeInfo> {
        let underlay = self.switch.inventory.model().underlay.as_ref();
        let underlay = underlay.filter(|underlay| !underlay.address.is_unspecified())?;
        let told = underlay.spec.advertise.unwrap_or(underlay.address);
        let listen = self.config.cluster.listen;
        let listen = listen.unwrap_or_else(|| SocketAddr::new(underlay.address, CLUSTER_PORT));
        // What others are told instead of the underlay's address says nothing of another one.
        let is_told = listen.ip() == underlay.address;
        let address = SocketAddr::new(if is_told { told } else { listen.ip() }, listen.port());
        let name = self.config.host.name.clone().or_else(|| {
            let name = std::fs::read_to_string("/proc/sys/kernel/hostname").ok()?;
            Some(name.trim().to_owned())
        });
        let underlay = [told].into_iter().chain(underlay.other).collect();
        Some(NodeInfo { name: name?, listen, address, underlay })
    }

    /// Takes up what becomes known: the more at once, the less of it is done one by one.
    pub fn follow_cluster(&mut self, news: impl IntoIterator<Item = ClusterEvent>) {
        let (mut holds, mut is_of_managers) = (Vec::new(), false);
        for news in news {
            match news {
                ClusterEvent::Cluster(view) => {
                    self.follow_members(view);
                    (self.cluster.is_stale, is_of_managers) = (true, true);
                }
                ClusterEvent::Said(
                    host,
                    records::RemoteRecords { records, awaited, is_cut, hold },
                ) => {
                    if is_cut {
                        self.warn_once(format!(
                            "the records of cluster host {host} exceed the size limit: some are \
                             ignored"
                        ));
                    }
                    self.hear(host, records, &awaited);
                    holds.push(hold);
                }
                ClusterEvent::Liveness(host, liveness) => self.follow_liveness(host, liveness),
                ClusterEvent::Refused(count) => self.cluster.refused = count,
            }
        }
        if is_of_managers {
            self.attend_networks();
        }
        self.follow_said();
        self.greet(Instant::now());
        // From here on, these hosts are asked for more.
        drop(holds);
    }

    /// Notes what a host says otherwise than before, but in networks where it is not heard yet.
    fn hear(&mut self, host: HostId, mut records: Records, awaited: &BTreeSet<u32>) {
        let Cluster { said, unheeded, services, greetings, .. } = &mut self.cluster;
        let before = said.remove(&host).unwrap_or_default();
        records.keep(&before, awaited);
        said.extend((!records.is_empty()).then(|| (host, records.clone())));
        let mut do_others_fail = false;
        for (item, is_there) in records.changes(&before) {
            match item {
                Item::Endpoint(record) => {
                    unheeded.insert((host, record.name.clone()));
                    if before.endpoints_called(&record.name).next().is_none() {
                        greetings.expect(host, record);
                    }
                }
                Item::Service(service) => services.hear(host, service, is_there),
                Item::Failing(_) => do_others_fail = true,
            }
        }
        if do_others_fail {
            services.hear_of_failing(host, records.failing());
        }
    }

    /// Sees to what this host has of the cluster, and tries again what other hosts have said and did not fit, if there may
    /// be room by now. Every second is often enough, since news do it too.
    pub fn fit_in(&mut self) {
        self.attend_networks();
        self.follow_said();
    }

    /// Takes up again what is known, after other things have changed.
    pub(crate) fn follow_again(&mut self) {
        self.follow_members(self.cluster.known.clone());
        self.cluster.are_networks_others = true;
        self.follow_said();
    }

    /// Has the endpoints and services of other hosts that these have said otherwise, and those for which that makes room.
    fn follow_said(&mut self) {
        if std::mem::take(&mut self.cluster.are_networks_others) {
            self.heed_anew(self.cluster.said.keys().copied().collect());
            self.cluster.services.unsettle();
        }
        self.follow_unheeded();
        if std::mem::take(&mut self.cluster.is_stale) {
            if !self.cluster.missing.is_empty() {
                self.follow_members(self.cluster.known.clone());
            }
            self.cluster.unheeded.extend(self.cluster.unfit.keys().cloned());
            self.cluster.services.try_again();
            self.follow_unheeded();
        }
    }

    fn follow_unheeded(&mut self) {
        let named = std::mem::take(&mut self.cluster.unheeded);
        self.follow_endpoints(named);
        self.follow_services();
    }

    /// Tells others of this host's records, if they are others than before. Without others, a change costs nothing here.
    pub(crate) fn tell_cluster(&mut self) {
        let Cluster { thread, known, told, greetings, .. } = &mut self.cluster;
        if known.members.is_empty() {
            (*told, *greetings) = Default::default();
            return;
        }
        let is_first = told.is_none();
        let told = told.get_or_insert_default();
        if told.follow(self.switch.inventory.model()) || is_first {
            thread.tell(told.own.clone());
            greetings.attend(&told.own.networks);
        }
    }

    /// The network that has a number on the wire.
    fn numbered(&self, vni: u32) -> Option<&Network> {
        let vni = Vni::new(vni)?;
        let mut networks = self.switch.inventory.model().networks.values();
        networks.find(|network| network.vni == Some(vni)).map(|network| &**network)
    }

    /// Has the hosts of the cluster for peers. What was there by the same name, and not by the configuration file,
    /// becomes what the cluster says.
    fn follow_members(&mut self, view: View) {
        let wanted = peers(&view, self.fingerprint());
        let is_near = |host: &HostId| view.members.contains_key(host) && view.is_near(*host);
        let far: Vec<_> = self.cluster.said.extract_if(.., |host, _| !is_near(host)).collect();
        self.cluster.services.retain(is_near);
        self.cluster.liveness.retain(|host, _| view.members.contains_key(host));
        // What is on a peer that is called otherwise now goes with it, and comes again.
        let known = std::mem::replace(&mut self.cluster.known, view);
        self.forget_networks(&known);
        self.cluster.are_own_others = true;
        let is_renamed = |(host, before): &(&HostId, &Member)| {
            self.cluster.known.members.get(host).is_some_and(|now| now.name != before.name)
        };
        let renamed: Vec<_> = known.members.iter().filter(is_renamed).map(|(h, _)| *h).collect();
        let moved: Vec<_> =
            renamed.iter().filter_map(|host| self.cluster.said.remove_entry(host)).collect();
        // What is on a peer goes before it.
        let gone = far.iter().chain(&moved).flat_map(|(host, _)| self.endpoints_of(*host));
        self.follow_endpoints(gone.collect());
        self.lose_peers(&wanted);
        self.cluster.said.extend(moved);
        self.heed_anew(renamed);
        self.gain_peers(wanted);
        self.tell_cluster();
    }

    /// Does without peers that are not wanted any more.
    fn lose_peers(&mut self, wanted: &BTreeMap<String, Value>) {
        let gone = self.cluster.peers.keys().filter(|&name| !wanted.contains_key(name));
        for name in gone.cloned().collect::<Vec<String>>() {
            match self.go_on(Kind::Peer, &name, None) {
                Ok(()) => {
                    tracing::info!(
                        name,
                        "peer removed: the host left the cluster or shares no network with this one"
                    );
                    self.cluster.peers.remove(&name);
                }
                Err(error) => {
                    tracing::warn!(%error, "cannot remove the peer of a former cluster host")
                }
            }
        }
    }

    /// Has hosts for peers, but for those that the configuration file names.
    fn gain_peers(&mut self, wanted: BTreeMap<String, Value>) {
        let missing = std::mem::take(&mut self.cluster.missing);
        let mut gained: BTreeSet<_> = missing.keys().cloned().collect();
        for (name, body) in wanted {
            let there = self.stored.get(&(Kind::Peer, name.clone())).map(Stored::body);
            if there == Some(&body) && self.cluster.peers.get(&name) == Some(&body) {
                continue;
            }
            let model = self.switch.inventory.model();
            if Kind::Peer.origin(model, &name) == Some(Origin::File) {
                continue;
            }
            match self.go_on(Kind::Peer, &name, Some(Stored::Peer(body.clone()))) {
                Ok(()) => {
                    tracing::info!(name, "cluster host added as a peer");
                    gained.insert(name.clone());
                    self.cluster.peers.insert(name, body);
                }
                Err(error) => {
                    if missing.get(&name) != Some(&body) {
                        tracing::error!(name, %error, "cannot add a cluster host as a peer yet");
                    }
                    gained.remove(&name);
                    self.cluster.missing.insert(name.clone(), body);
                    if matches!(error, Error::Clash { .. }) {
                        self.lose_former(&name);
                    }
                }
            }
        }
        let members = self.cluster.known.members.iter();
        let gained = members.filter(|(_, member)| gained.contains(&member.name));
        self.heed_anew(gained.map(|(host, _)| *host).collect());
    }

    /// Does without what a host was before it moved: another one may be there by now.
    fn lose_former(&mut self, name: &str) {
        if self.cluster.peers.contains_key(name) {
            let hosts = self.cluster.known.members.iter().filter(|(_, member)| member.name == name);
            self.follow_endpoints(hosts.flat_map(|(host, _)| self.endpoints_of(*host)).collect());
            if self.go_on(Kind::Peer, name, None).is_ok() {
                self.cluster.peers.remove(name);
            }
        }
    }

    /// Takes up whether a host answers. What a dead one has said is kept until it is back, and nothing is sent to it.
    fn follow_liveness(&mut self, host: HostId, liveness: Liveness) {
        let Some(Member { name, address, .. }) = self.cluster.known.members.get(&host) else {
            return;
        };
        let was_dead = self.is_dead(host);
        // That is what everybody is to a detector that has just begun.
        if was_dead && liveness == Liveness::Suspect {
            return;
        }
        self.cluster.liveness.insert(host, (liveness, Instant::now()));
        match liveness {
            Liveness::Dead => {
                tracing::warn!(name, %address, "cluster host is dead: no response to UDP probes");
            }
            _ if was_dead => tracing::info!(name, "cluster host is alive again"),
            _ => return,
        }
        self.heed_anew(vec![host]);
        // Which backends it does not reach counts no more, or again.
        self.cluster.services.do_others_fail = true;
    }

    /// Whether another host is dead, as far as this one knows.
    fn is_dead(&self, host: HostId) -> bool {
        matches!(self.liveness(host), Some((Liveness::Dead, _)))
    }

    /// Goes on with these objects made at run time instead of those that there are, unless they can't be had.
    pub(crate) fn go_on_with(&mut self, stored: &Map<(Kind, String), Stored>) -> Result<(), Error> {
        let before = std::mem::replace(&mut self.stored, stored.clone());
        self.plan_again().inspect_err(|_| self.stored = before)
    }

    /// Whether a peer is there because the cluster says so.
    pub(crate) fn is_of_cluster(&self, kind: Kind, name: &str) -> bool {
        let mut members = self.cluster.known.members.values();
        kind == Kind::Peer
            && self.cluster.peers.contains_key(name)
            && members.any(|member| member.name == name)
    }

    /// The endpoints and services of other hosts that the cluster says there are, as they are shown.
    pub(crate) fn said(&self) -> HashSet<String> {
        let all = self.remotes().map(|(_, body)| body);
        let shown = |body: &Value| {
            Some(format!("`{}` on `{}`", body["name"].as_str()?, body["peer"].as_str()?))
        };
        all.filter_map(shown).chain(self.cluster.services.shown()).collect()
    }

    /// The objects made at run time, but for the cluster's remotes in networks that there won't be, and its services
    /// that won't fit.
    pub(crate) fn stored_beside(&self, config: &Config) -> Map<(Kind, String), Stored> {
        let is_there = |network: &str| {
            let key = (Kind::Network, network.to_owned());
            config.networks.iter().any(|other| other.name == network)
                || self.stored.contains_key(&key)
        };
        let fits = |((_, key), object): &(&(Kind, String), &Stored)| {
            !is_of_cluster(key) || object.body()["network"].as_str().is_some_and(is_there)
        };
        let fitting = self
            .stored
            .iter()
            .filter(fits)
            .filter(|((kind, key), _)| *kind != Kind::Service || !is_of_cluster(key));
        let fitting = fitting.map(|(key, object)| (key.clone(), object.clone())).collect();
        self.with_services(config, fitting)
    }

    /// Forgets what the cluster has and a plan has no room for: it is tried again. Answers whether there was any.
    pub(crate) fn leave_out_of_cluster(&mut self, model: &Model) -> bool {
        let is_there = |object: &Stored| match object {
            Stored::Service(_) => {
                let service = model.services.get(object.name());
                service.is_some_and(|service| service.origin == Origin::Cluster)
            }
            Stored::Remote(body) => {
                kind::remote(model, body).is_some_and(|remote| remote.origin != Origin::File)
            }
            _ => true,
        };
        let fitting =
            self.stored.iter().filter(|((_, key), object)| !is_of_cluster(key) || is_there(object));
        let fitting: Map<_, _> =
            fitting.map(|(key, object)| (key.clone(), object.clone())).collect();
        let is_less = fitting.len() < self.stored.len();
        if is_less {
            self.keep_stored(fitting);
        }
        is_less
    }

    /// Takes up that only these objects are left.
    pub(crate) fn keep_stored(&mut self, stored: Map<(Kind, String), Stored>) {
        self.cluster.services.keep(&stored);
        self.stored = stored;
    }
}

/// Whether something is stored here that the cluster says, which is not written to the disk.
pub(crate) fn is_of_cluster(key: &str) -> bool {
    key.contains(CLUSTER_KEY_SEPARATOR)
}

/// Those who share a network with this host, as the API takes peers.
fn peers(view: &View, own: Fingerprint) -> BTreeMap<String, Value> {
    let others = view.members.iter().filter(|(host, _)| view.is_near(**host));
    let others = others.map(|(_, member)| member).filter(|member| member.fingerprint != own);
    others.map(|member| (member.name.clone(), member.as_peer())).collect()
}

#[cfg(test)]
mod tests;
