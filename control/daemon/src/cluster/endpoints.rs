//! Turns the endpoint records that other hosts publish into remote endpoints in the local model.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use cluster::HostId;
use cluster::records::{EndpointRecord, Records};
use model::objects::Model;
use model::{Origin, PlanError, Stored};
use serde_json::{Value, json};

use super::state::ClusterState;
use super::swarm_ipv6;
use crate::kind::{CLUSTER_KEY_SEPARATOR, is_cluster_key, network_with_vni};
use crate::reconcile::LocalState;
use crate::{Error, Kind};

/// A cost estimate: replanning this many objects takes about as long as one incremental update. A
/// full replan never costs less than [`MIN_FULL_PLAN_STEPS`] updates.
const OBJECTS_PER_STEP: usize = 100;
const MIN_FULL_PLAN_STEPS: usize = 16;

/// Identifies a remote endpoint by its host and its name on that host.
pub(super) type EndpointKey = (HostId, String);

/// A storage key and the remote endpoint to store there, or `None` to remove it.
type RemoteUpdate = (String, Option<Stored>);

/// The local peer and remote endpoint objects that represent other cluster members and their
/// endpoints.
#[derive(Debug, Default)]
pub(super) struct Topology {
    /// The peers created for cluster members: the applied JSON body of each, by name.
    pub(super) applied_peers: BTreeMap<String, Value>,
    /// The peers that conflict with local objects.
    pub(super) rejected_peers: BTreeMap<String, Value>,
    /// Remote endpoints whose records have changed and are not applied yet.
    pub(super) pending_endpoints: BTreeSet<EndpointKey>,
    /// Remote endpoints that were rejected because of a conflict, for example after a move while
    /// the old host still advertises them.
    pub(super) rejected_endpoints: BTreeMap<EndpointKey, Option<Stored>>,
}

impl Topology {
    /// Applies the current records of these remote endpoints. A large batch replans the whole
    /// model; a small one is applied incrementally. Either way there is one table update, unless
    /// there is a conflict.
    pub(super) fn apply_endpoints(
        &mut self,
        local: &mut LocalState,
        state: &mut ClusterState,
        mut keys: BTreeSet<EndpointKey>,
    ) {
        let replaced = state.replace_silent_endpoints(local, &keys);
        keys.extend(replaced);
        // An endpoint that has moved is added in the same table update that removes it from its old
        // host, so services keep it.
        if keys.iter().any(|key| is_imported(local, key)) {
            keys.extend(self.rejected_endpoints.keys().cloned());
        }
        let update_and_key = |key| (self.remote_update(local.model(), state, &key), key);
        let mut updates: Vec<_> = keys.into_iter().map(update_and_key).collect();
        // Apply removals first, so that an endpoint that has moved does not conflict with its entry
        // for the old host.
        updates.sort_by_key(|((_, object), _)| object.is_some());
        let changed_updates = updates.iter().filter(|(update, _)| !is_applied(local, update));
        let changed_updates: Vec<_> = changed_updates.map(|(update, _)| update.clone()).collect();
        if changed_updates.len() > MIN_FULL_PLAN_STEPS.max(local.objects().len() / OBJECTS_PER_STEP)
        {
            Self::apply_remotes_in_bulk(local, state, changed_updates);
        } else {
            local.set_remotes(state, changed_updates);
        }
        for (update, endpoint_key) in updates {
            let was_rejected = self.rejected_endpoints.remove(&endpoint_key);
            if is_applied(local, &update) {
                continue;
            }
            let (key, object) = update;
            let Err(error) = local.set_object(state, Kind::Remote, &key, object.clone()) else {
                continue;
            };
            if was_rejected.as_ref() != Some(&object) {
                tracing::warn!(key, %error, "cannot apply another host's endpoint yet");
            }
            self.rejected_endpoints.insert(endpoint_key, object);
            // The update was rejected, and the previously applied version of the remote endpoint is
            // outdated, so it is removed.
            if local.object(Kind::Remote, &key).is_some() {
                let _ = local.set_object(state, Kind::Remote, &key, None);
            }
        }
    }

    /// Applies the remote endpoints that have no conflict, by replanning the whole model once.
    /// Existing objects keep their addresses.
    fn apply_remotes_in_bulk(
        local: &mut LocalState,
        state: &mut ClusterState,
        updates: Vec<RemoteUpdate>,
    ) {
        let mut new_objects = local.objects().clone();
        for (key, _) in updates.iter() {
            new_objects.remove(&(Kind::Remote, key.clone()));
        }
        let objects: Vec<_> = new_objects.values().cloned().collect();
        let mut desired = local.desired_with(local.config(), &objects);
        let mut keys_by_label = HashMap::new();
        for (key, object) in updates.into_iter().filter_map(|(key, object)| Some((key, object?))) {
            let Ok(remote) = config::Remote::from_json(object.body().clone()) else { continue };
            let label = remote.to_string();
            if desired.add_remote(Origin::Api, Arc::new(remote)).is_ok() {
                keys_by_label.insert(label, (Kind::Remote, key.clone()));
                new_objects.insert((Kind::Remote, key), object);
            }
        }
        // Drop the remotes whose addresses are allocated to local endpoints.
        while let Err(Error::Plan(errors)) = local.replace_objects(state, new_objects.clone(), &[])
        {
            let conflicts = errors.iter().filter_map(|error| match error {
                PlanError::RemoteAddress { remote, .. } => keys_by_label.remove(remote),
                _ => None,
            });
            if conflicts.map(|key| new_objects.remove(&key)).count() == 0 {
                return;
            }
        }
    }

    /// Converts a remote endpoint's current record into an update, or into a removal if the record
    /// is missing or unusable.
    fn remote_update(
        &self,
        model: &Model,
        state: &ClusterState,
        (host, name): &EndpointKey,
    ) -> RemoteUpdate {
        let build_body = || {
            let member = state.shared.view.members.get(host)?;
            let is_accepted = !self.rejected_peers.contains_key(&member.name);
            let records =
                state.hosts.records.get(host).filter(|_| is_accepted)?.endpoints_called(name);
            let mut records =
                records.filter(|record| state.hosts.should_import(model, *host, record));
            records.find_map(|EndpointRecord { vni, name, aliases, addresses, mac }| {
                let network = network_with_vni(model, *vni)?;
                let addresses = swarm_ipv6::unclaimed(model, state, network, mac, addresses);
                let network = &network.spec.name;
                let mut body =
                    json!({ "name": name, "network": network, "peer": member.name, "mac": mac });
                let list_fields = [("address", json!(addresses)), ("aliases", json!(aliases))];
                for (key, list) in list_fields.into_iter().filter(|(_, list)| *list != json!([])) {
                    body[key] = list;
                }
                if let Some(identity) =
                    super::identities::find(&state.hosts.records[host], *vni, name)
                {
                    body[model::access::RemoteIdentity::KEY] = json!(identity);
                }
                Some(body)
            })
        };
        (key_prefix(*host) + name, build_body().map(Stored::Remote))
    }

    /// Queues all endpoints of these hosts to be applied again.
    pub(super) fn requeue_endpoints(
        &mut self,
        local: &LocalState,
        state: &ClusterState,
        hosts: impl IntoIterator<Item = HostId>,
    ) {
        self.pending_endpoints.extend(endpoint_keys(local, state, hosts));
    }
}

/// The keys of these hosts' endpoints: those in their records, and those that are still applied
/// locally.
pub(super) fn endpoint_keys(
    local: &LocalState,
    state: &ClusterState,
    hosts: impl IntoIterator<Item = HostId>,
) -> BTreeSet<EndpointKey> {
    let mut keys = BTreeSet::new();
    for host in hosts {
        let advertised = state.hosts.records.get(&host).into_iter().flat_map(Records::endpoints);
        keys.extend(advertised.map(|record| (host, record.name.clone())));
        let prefix_len = key_prefix(host).len();
        keys.extend(remotes_of(local, host).keys().map(|key| (host, key[prefix_len..].to_owned())));
    }
    keys
}

/// Whether another host's endpoint is in the local model.
pub(super) fn is_imported(local: &LocalState, key: &EndpointKey) -> bool {
    local.object(Kind::Remote, &storage_key(key)).is_some()
}

pub(super) fn storage_key((host, name): &EndpointKey) -> String {
    key_prefix(*host) + name
}

fn is_applied(local: &LocalState, (key, object): &RemoteUpdate) -> bool {
    local.object(Kind::Remote, key) == object.as_ref()
}

/// The common prefix of the storage keys of a host's remote endpoints.
fn key_prefix(host: HostId) -> String {
    format!("{host}{CLUSTER_KEY_SEPARATOR}")
}

/// The remotes of a host's endpoints, by storage key.
pub(super) fn remotes_of(local: &LocalState, host: HostId) -> BTreeMap<String, Value> {
    let start_key = (Kind::Remote, key_prefix(host));
    let is_on_host =
        |(kind, key): &(Kind, String)| *kind == start_key.0 && key.starts_with(&start_key.1);
    let remotes = local.objects().from(&start_key).take_while(|(key, _)| is_on_host(key));
    remotes.map(|((_, key), object)| (key.clone(), object.body().clone())).collect()
}

/// The storage key and body of each remote that comes from the cluster.
pub(super) fn cluster_remotes(local: &LocalState) -> impl Iterator<Item = (&String, &Value)> {
    let remotes = local.objects().iter().filter(|((kind, _), _)| *kind == Kind::Remote);
    let remotes = remotes.filter(|((_, key), _)| is_cluster_key(key));
    remotes.map(|((_, key), object)| (key, object.body()))
}
