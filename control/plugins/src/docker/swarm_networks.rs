//! Keeps heddle's networks in line with the swarm's list of networks. It runs on every manager,
//! because the driver's calls go only to the leader of the moment, and tell neither whether a
//! network is internal nor who chose its subnet.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use client::AsyncClient;
use serde::Deserialize;
use serde_json::{Value, json};

use super::builtin_options::flag;
use super::driver::object_name;
use super::engine::Engine;
use super::engine_objects::Network;
use super::swarm_options::{HOST_ROUTE_OPTION, internal_patch};

/// How long a network must be missing from the list before it is removed. When its request to the
/// leader fails, the engine lists only its local networks and reports no error.
const ABSENCE_TIMEOUT: Duration = Duration::from_secs(3);
/// The interval at which the networks of an unchanged list are compared again.
const RECHECK_INTERVAL: Duration = Duration::from_secs(10);
/// How long the name of a removed network is remembered. A host creates the network again for as
/// long as a task on it is stopping.
const NAME_RETENTION: Duration = Duration::from_secs(24 * 3600);
/// After a request for all tasks, the next one waits for its duration times this factor.
const TASK_BACKOFF_FACTOR: u32 = 10;

#[derive(Debug)]
pub(super) struct SwarmNetworks {
    engine: Engine,
    client: AsyncClient,
    /// Whether the swarm chose the subnet, by network ID. It is unknown until the network has had a
    /// task.
    is_swarm_subnet: BTreeMap<String, bool>,
    next_task_request: Instant,
    /// When each network was last compared with heddle's, by ID.
    checked: BTreeMap<String, Instant>,
    /// When each network whose name derives from its ID was last listed. A stored network may lack
    /// the key `swarm`.
    last_listed: BTreeMap<String, Instant>,
    /// heddle's networks that the list lacks: since when for those of this swarm, and `None` for
    /// others.
    unlisted: BTreeMap<String, Option<Instant>>,
}

/// A task, with the networks as their users specified them. No other object of the engine's API has
/// that.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Task {
    networks_attachments: Option<Vec<Attachment>>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Attachment {
    network: AttachedNetwork,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct AttachedNetwork {
    #[serde(rename = "ID")]
    id: String,
    spec: NetworkSpec,
}

#[derive(Debug, Deserialize)]
struct NetworkSpec {
    #[serde(rename = "IPAMOptions")]
    ipam: Option<IpamOptions>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct IpamOptions {
    configs: Option<Vec<serde::de::IgnoredAny>>,
}

impl SwarmNetworks {
    pub(super) fn new(engine: Engine, client: AsyncClient) -> Self {
        Self {
            engine,
            client,
            is_swarm_subnet: BTreeMap::new(),
            next_task_request: Instant::now(),
            checked: BTreeMap::new(),
            last_listed: BTreeMap::new(),
            unlisted: BTreeMap::new(),
        }
    }

    /// Updates and removes heddle's networks after `listed`, the networks of the swarm with the ID
    /// `swarm`. It sends at most one request to the swarm's leader. What fails is tried again by a
    /// later call.
    pub(super) async fn reconcile(&mut self, swarm: &str, listed: &[Network]) {
        let ids: BTreeSet<_> = listed.iter().map(|network| &network.id).collect();
        self.is_swarm_subnet.retain(|id, _| ids.contains(id));
        self.checked.retain(|id, time| ids.contains(id) && time.elapsed() < RECHECK_INTERVAL);
        self.learn_subnet_origins(listed).await;
        for network in listed {
            let Some(name) = network.heddle_name() else { continue };
            if !self.checked.contains_key(&network.id) {
                self.checked.insert(network.id.clone(), Instant::now());
                if let Err(error) = self.update(swarm, network, name).await {
                    tracing::debug!(name, %error, "cannot update a swarm network");
                }
            }
        }
        if let Err(error) = self.remove_unlisted(swarm, listed, Instant::now()).await {
            tracing::debug!(%error, "cannot look for removed swarm networks");
        }
    }

    async fn learn_subnet_origins(&mut self, listed: &[Network]) {
        let is_unknown = |network: &Network| {
            network.heddle_name().is_some() && !self.is_swarm_subnet.contains_key(&network.id)
        };
        let start = Instant::now();
        if start < self.next_task_request || !listed.iter().any(is_unknown) {
            return;
        }
        // Containers on attachable networks are tasks of the runtime `attachment`.
        let filters = json!({ "runtime": ["", "container", "attachment"] });
        let tasks = self.engine.list::<Task>("/tasks", &filters).await;
        self.next_task_request = Instant::now() + start.elapsed() * TASK_BACKOFF_FACTOR;
        let tasks =
            tasks.inspect_err(|error| tracing::debug!(%error, "cannot list the swarm's tasks"));
        let attachments = tasks.into_iter().flatten().flat_map(|task| task.networks_attachments);
        for AttachedNetwork { id, spec } in
            attachments.flatten().map(|attachment| attachment.network)
        {
            let has_subnets =
                spec.ipam.and_then(|ipam| ipam.configs).is_some_and(|list| !list.is_empty());
            if self.is_swarm_subnet.insert(id.clone(), !has_subnets).is_none() {
                self.checked.remove(&id);
            }
        }
    }

    async fn update(&self, swarm: &str, listed: &Network, name: &str) -> Result<(), client::Error> {
        let Some(network) = self.client.network(name).await? else { return Ok(()) };
        let options = listed.options.as_ref();
        let host_route = options.and_then(|options| options.host_route.as_deref());
        let asks_for_route =
            host_route.is_some_and(|text| flag(HOST_ROUTE_OPTION, text) == Ok(true));
        let mut patch = internal_patch(listed.internal, &network);
        if network.keys.get("swarm").is_none_or(|id| id != swarm) {
            patch.insert("swarm".to_owned(), swarm.into());
        }
        let is_marked = network.keys.get("swarm_subnet") == Some(&Value::Bool(true));
        if let Some(is_swarm_subnet) = self.is_swarm_subnet.get(&listed.id) {
            let needs_mark = *is_swarm_subnet && !asks_for_route && network.parent.is_none();
            if needs_mark != is_marked {
                patch.insert("swarm_subnet".to_owned(), json!(needs_mark.then_some(true)));
            }
        }
        if !patch.is_empty() {
            self.client.update_network(name, &patch).await?;
        }
        Ok(())
    }

    async fn remove_unlisted(
        &mut self,
        swarm: &str,
        listed: &[Network],
        now: Instant,
    ) -> Result<(), client::Error> {
        // A network that is still being allocated has no options yet.
        let mut listed_names: BTreeSet<_> =
            listed.iter().map(|network| object_name(&network.id)).collect();
        self.last_listed.retain(|_, time| now.duration_since(*time) < NAME_RETENTION);
        self.last_listed.extend(listed_names.iter().map(|name| (name.clone(), now)));
        listed_names.extend(listed.iter().filter_map(Network::heddle_name).cloned());
        let names = self.client.networks().await?.into_iter().map(|network| network.name);
        let names: BTreeSet<_> = names.filter(|name| !listed_names.contains(name)).collect();
        self.unlisted.retain(|name, _| names.contains(name));
        for name in names {
            let is_due = |since: &Instant| now.duration_since(*since) >= ABSENCE_TIMEOUT;
            let state = self.unlisted.get(&name);
            if state.is_some_and(|since| !since.as_ref().is_some_and(is_due)) {
                continue;
            }
            let is_ours = self.belongs_to(swarm, &name).await?;
            if is_ours && state.is_some() {
                match self.client.delete_network(&name).await {
                    Ok(()) => {
                        tracing::info!(name, "removed a network that the swarm no longer has")
                    }
                    Err(error) => {
                        tracing::debug!(name, %error, "cannot remove a swarm network yet")
                    }
                }
            }
            self.unlisted.insert(name, is_ours.then_some(now));
        }
        Ok(())
    }

    async fn belongs_to(&self, swarm: &str, name: &str) -> Result<bool, client::Error> {
        if self.last_listed.contains_key(name) {
            return Ok(true);
        }
        let network = self.client.network(name).await?;
        Ok(network.is_some_and(|network| network.keys.get("swarm").is_some_and(|id| id == swarm)))
    }
}
