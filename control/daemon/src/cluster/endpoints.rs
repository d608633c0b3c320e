//! Turns other hosts' endpoint records into remotes in the local model.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use cluster::HostId;
use cluster::records::EndpointRecord;
use model::{Desired, Origin, PlanError, Stored};
use serde_json::{Value, json};

use super::{CLUSTER_KEY_SEPARATOR, Daemon, Error, Kind, is_of_cluster};

/// A full plan costs about one incremental step per this many objects, and at least [`MIN_FULL_PLAN_STEPS`]
/// steps.
const OBJECTS_PER_STEP: usize = 100;
const MIN_FULL_PLAN_STEPS: usize = 16;

/// An endpoint of another host, by its name on that host.
pub(super) type EndpointKey = (HostId, String);

/// A storage key and its new remote, or `None` to remove it.
type RemoteUpdate = (String, Option<Stored>);

impl Daemon {
    /// Has these endpoints for remotes, as their hosts say them by now: many by one plan of the whole, and few by steps.
    /// Either way the tables change once, unless something does not fit.
    pub(super) fn follow_endpoints(&mut self, named: BTreeSet<EndpointKey>) {
        let mut wanted: Vec<_> = named.into_iter().map(|one| (self.wanted(&one), one)).collect();
        // What moves goes before it comes.
        wanted.sort_by_key(|((_, object), _)| object.is_some());
        let all = wanted.iter().map(|(wanted, _)| wanted);
        let news: Vec<_> = all.filter(|wanted| !self.has(wanted)).cloned().collect();
        if news.len() > MIN_FULL_PLAN_STEPS.max(self.stored.len() / OBJECTS_PER_STEP) {
            self.take_remotes(news);
        } else {
            self.step_together(news);
        }
        for (wanted, named) in wanted {
            let before = self.cluster.unfit.remove(&named);
            if self.has(&wanted) {
                continue;
            }
            let (key, object) = wanted;
            let Err(error) = self.go_on(Kind::Remote, &key, object.clone()) else { continue };
            if before.as_ref() != Some(&object) {
                tracing::warn!(key, %error, "cannot apply another host's endpoint yet");
            }
            self.cluster.unfit.insert(named, object);
            // What it was before is not so any more.
            if !self.has(&(key.clone(), None)) {
                let _ = self.go_on(Kind::Remote, &key, None);
            }
        }
    }

    /// Has those remotes that fit beside what there is, by one plan. What is not among them stays: who has an address
    /// keeps it.
    fn take_remotes(&mut self, wanted: Vec<RemoteUpdate>) {
        let mut stored = self.stored.clone();
        wanted.iter().for_each(|(key, _)| _ = stored.remove(&(Kind::Remote, key.clone())));
        let objects: Vec<_> = stored.values().cloned().collect();
        let (mut desired, _) = Desired::new(&self.config, &objects);
        let mut new = HashMap::new();
        for (key, object) in wanted.into_iter().filter_map(|(key, object)| Some((key, object?))) {
            let Ok(remote) = config::Remote::from_json(object.body().clone()) else { continue };
            let shown = remote.to_string();
            if desired.add_remote(Origin::Api, Arc::new(remote)).is_ok() {
                new.insert(shown, (Kind::Remote, key.clone()));
                stored.insert((Kind::Remote, key), object);
            }
        }
        // Some have addresses that endpoints of this host were given.
        while let Err(Error::Plan(errors)) = self.go_on_with(&stored) {
            let refused = errors.iter().filter_map(|error| match error {
                PlanError::RemoteAddress { remote, .. } => new.remove(remote),
                _ => None,
            });
            if refused.map(|place| stored.remove(&place)).count() == 0 {
                return;
            }
        }
    }

    fn has(&self, (key, object): &RemoteUpdate) -> bool {
        self.stored.get(&(Kind::Remote, key.clone())) == object.as_ref()
    }

    /// What it comes to that a host says of an endpoint, or says nothing.
    fn wanted(&self, (host, name): &EndpointKey) -> RemoteUpdate {
        let body = || {
            let member = self.cluster.known.members.get(host)?;
            let counts = !self.cluster.missing.contains_key(&member.name);
            let records = self.cluster.said.get(host).filter(|_| counts)?.endpoints_called(name);
            let mut records = records.filter(|record| self.is_reachable(*host, record));
            records.find_map(|EndpointRecord { vni, name, aliases, addresses, mac }| {
                let network = &self.numbered(*vni)?.spec.name;
                let mut body =
                    json!({ "name": name, "network": network, "peer": member.name, "mac": mac });
                let lists = [("address", json!(addresses)), ("aliases", json!(aliases))];
                for (key, list) in lists.into_iter().filter(|(_, list)| *list != json!([])) {
                    body[key] = list;
                }
                Some(body)
            })
        };
        (format!("{host}{CLUSTER_KEY_SEPARATOR}{name}"), body().map(Stored::Remote))
    }

    /// The remotes that a host's endpoints are here, by where they are stored.
    pub(super) fn remotes_of(&self, host: HostId) -> BTreeMap<String, Value> {
        let first = (Kind::Remote, format!("{host}{CLUSTER_KEY_SEPARATOR}"));
        let is_its = |(kind, key): &(Kind, String)| *kind == first.0 && key.starts_with(&first.1);
        let its = self.stored.from(&first).take_while(|(place, _)| is_its(place));
        its.map(|((_, key), object)| (key.clone(), object.body().clone())).collect()
    }

    /// All endpoints that a host says it has, and all that are still known here.
    pub(super) fn endpoints_of(&self, host: HostId) -> BTreeSet<EndpointKey> {
        let said = self.cluster.said.get(&host).into_iter().flat_map(|said| said.endpoints());
        let there = self.remotes_of(host).into_keys();
        let there =
            there.filter_map(|key| Some(key.split_once(CLUSTER_KEY_SEPARATOR)?.1.to_owned()));
        said.map(|record| record.name.clone()).chain(there).map(|name| (host, name)).collect()
    }

    /// Has all endpoints of these hosts looked at again.
    pub(super) fn heed_anew(&mut self, hosts: Vec<HostId>) {
        for host in hosts {
            self.cluster.unheeded.extend(self.endpoints_of(host));
        }
    }

    /// The bodies of all remotes that are the cluster's, with where they are stored.
    pub(super) fn remotes(&self) -> impl Iterator<Item = (&String, &Value)> {
        let all = self
            .stored
            .iter()
            .filter(|((kind, key), _)| *kind == Kind::Remote && is_of_cluster(key));
        all.map(|((_, key), object)| (key, object.body()))
    }

    /// Forgets the cluster's remotes and services in a network that is to go. They are taken up again if it stays.
    pub(crate) fn leave_network(&mut self, network: &str) {
        self.leave_services(network);
        let within = self.remotes().filter(|(_, body)| body["network"] == network);
        for key in within.map(|(key, _)| key.clone()).collect::<Vec<_>>() {
            // One that stays keeps its network here, which says so.
            let _ = self.go_on(Kind::Remote, &key, None);
        }
        self.cluster.are_networks_others = true;
    }
}
