//! The Docker driver's state, the dispatch of plugin methods, and the creation and deletion of
//! local networks.

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::{Duration, Instant};

use client::AsyncClient;
use client::objects::Keys;
use serde_json::{Value, from_value, json};
use tokio::sync::{Mutex, Notify, RwLock};

use super::engine::Engine;
use super::engine_process::EngineProcess;
use super::error::{DriverError, Result};
use super::ipam::{ADDRESS_SPACES, Pools};
use super::message::{CreateNetwork, EndpointRequest, NetworkRequest};
use super::options;
use super::remembered_rules::RememberedRules;
use super::sandboxes::Sandboxes;
use super::state::{Entry, StateFile};
use super::swarm::Scope;
use crate::network::prefer_offload;

/// Translates Docker's requests into requests to heddle's API.
#[derive(Debug)]
pub(super) struct Driver {
    client: AsyncClient,
    /// The Docker Engine API client for looking up the names of networks and containers; unset if
    /// the engine's socket is unknown.
    pub(super) engine: OnceCell<Engine>,
    /// The process that has connected last.
    pub(super) engine_process: Cell<EngineProcess>,
    /// `None` in a managed plugin, which does not see the engine's process.
    pub(super) sandboxes: Option<Sandboxes>,
    pub(super) scope: Scope,
    pub(super) state: StateFile,
    pub(super) remembered_rules: RememberedRules,
    pub(super) pools: Pools,
    /// Serialises the deletion of swarm networks that Docker has released with `FreeNetwork`.
    pub(super) removal_lock: Mutex<()>,
    pub(super) deferred_creations: RefCell<VecDeque<super::swarm::DeferredCreation>>,
    pub(super) creation_deferred: Notify,
    /// Whether Docker Engine has restarted since the last orphan clean-up.
    pub(super) needs_orphan_cleanup: Cell<bool>,
    pub(super) cleanup_lock: Mutex<()>,
    /// The IDs of the networks that Docker Engine has created since it last started.
    pub(super) created_networks: RefCell<BTreeSet<String>>,
    /// The creation time of each network that Docker Engine has not yet confirmed storing. Kept
    /// only while that engine stays connected.
    pub(super) creation_times: RefCell<BTreeMap<String, Instant>>,
    pub(super) network_created: Notify,
    /// Read-locked while one of the [`NETWORK_METHODS`] runs, and write-locked while Docker
    /// Engine's confirmation of a network is applied.
    pub(super) network_lock: RwLock<()>,
    /// The requested device names, by endpoint name. Docker does not repeat them in `Join`.
    pub(super) ifnames: RefCell<BTreeMap<String, String>>,
    pub(super) cleanup_wakeup: Notify,
    /// Whether the last wait for the daemon timed out.
    pub(super) daemon_is_down: Cell<bool>,
    pub(super) is_in_daemon: Cell<bool>,
    /// Why the state file could not be read. The driver then answers only the handshake.
    state_error: Option<String>,
}

const DAEMON_START_TIMEOUT: Duration = Duration::from_secs(20);
const DAEMON_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The prefix of a device's name until Docker moves it into a container.
pub(super) const DEVICE_PREFIX: &str = "hd";
pub(super) const NAME_PREFIX: &str = "docker-";
/// The plugin methods that Docker calls first, to activate the plugin. They must succeed even if
/// the heddle daemon is down.
const HANDSHAKE_METHODS: [&str; 5] = [
    "Plugin.Activate",
    "NetworkDriver.DiscoverNew",
    "NetworkDriver.GetCapabilities",
    "IpamDriver.GetCapabilities",
    "IpamDriver.GetDefaultAddressSpaces",
];
const NETWORK_METHODS: [&str; 3] =
    ["IpamDriver.RequestPool", "NetworkDriver.CreateNetwork", "NetworkDriver.DeleteNetwork"];
const SHORT_ID_LEN: usize = 12;

/// heddle's name for a Docker network or endpoint.
pub(super) fn object_name(id: &str) -> String {
    format!("{NAME_PREFIX}{}", id.get(..SHORT_ID_LEN).unwrap_or(id))
}

impl Driver {
    pub(super) fn new(client: AsyncClient, state: StateFile, scope: Scope) -> Self {
        Self {
            client,
            engine: OnceCell::new(),
            engine_process: Cell::default(),
            sandboxes: None,
            scope,
            state,
            remembered_rules: RememberedRules::default(),
            pools: Pools::default(),
            removal_lock: Mutex::default(),
            deferred_creations: RefCell::default(),
            creation_deferred: Notify::new(),
            // In swarm scope, start with a clean-up: a managed plugin starts only when Docker
            // Engine has (re)started.
            needs_orphan_cleanup: Cell::new(scope == Scope::Swarm),
            cleanup_lock: Mutex::default(),
            created_networks: RefCell::default(),
            creation_times: RefCell::default(),
            network_created: Notify::new(),
            network_lock: RwLock::default(),
            ifnames: RefCell::default(),
            cleanup_wakeup: Notify::new(),
            daemon_is_down: Cell::new(false),
            is_in_daemon: Cell::new(false),
            state_error: None,
        }
    }

    pub(super) fn refusing(self, state_error: &crate::Error) -> Self {
        Self { state_error: Some(state_error.to_string()), ..self }
    }

    /// Keeps the paths of sandboxes valid after an engine has started or exited.
    pub(super) fn follow_engine(&self, engine: EngineProcess) {
        if let Some(sandboxes) = &self.sandboxes {
            sandboxes.follow(engine);
        }
    }

    /// Handles one plugin method; `None` if it is not implemented.
    pub(super) async fn handle(&self, method: &str, body: Value) -> Result<Option<Value>> {
        if !HANDSHAKE_METHODS.contains(&method) {
            if let Some(error) = &self.state_error {
                return Err(DriverError::UnreadableState(error.clone()));
            }
            self.clean_up_once().await?;
        }
        let _guard = match NETWORK_METHODS.contains(&method) {
            true => Some(self.network_lock.read().await),
            false => None,
        };
        let endpoint_of =
            |body| from_value(body).map(|request: EndpointRequest| object_name(&request.endpoint));
        let reply = match method {
            "Plugin.Activate" => {
                self.created_networks.take();
                self.schedule_orphan_cleanup();
                json!({ "Implements": ["NetworkDriver", "IpamDriver"] })
            }
            "NetworkDriver.GetCapabilities" => {
                let scope = if self.scope == Scope::Swarm { "global" } else { "local" };
                json!({ "Scope": scope, "ConnectivityScope": "global", "GwAllocChecker": self.scope == Scope::Local })
            }
            "NetworkDriver.GwAllocCheck" => {
                let [ipv4, ipv6] = options::skipped_gateways(&from_value(body)?);
                json!({ "SkipIPv4": ipv4, "SkipIPv6": ipv6 })
            }
            "IpamDriver.GetDefaultAddressSpaces" => json!({
                "LocalDefaultAddressSpace": ADDRESS_SPACES[0],
                "GlobalDefaultAddressSpace": ADDRESS_SPACES[1],
            }),
            "IpamDriver.RequestPool" => json!(self.request_pool(&from_value(body)?).await?),
            "IpamDriver.ReleasePool" => json!(self.release_pool(&from_value(body)?).await?),
            "IpamDriver.RequestAddress" => json!(self.request_address(&from_value(body)?).await?),
            "IpamDriver.ReleaseAddress" => json!(self.release_address(&from_value(body)?).await?),
            "NetworkDriver.AllocateNetwork" => json!(self.allocate(from_value(body)?).await?),
            "NetworkDriver.FreeNetwork" => json!(self.free_network(&from_value(body)?)?),
            "NetworkDriver.CreateNetwork" => json!(self.create_network(from_value(body)?).await?),
            "NetworkDriver.DeleteNetwork" => json!(self.delete_network(&from_value(body)?).await?),
            "NetworkDriver.CreateEndpoint" => {
                json!(self.create_endpoint(&from_value(body)?).await?)
            }
            "NetworkDriver.EndpointOperInfo" => {
                json!({ "Value": { "heddle.endpoint": endpoint_of(body)? } })
            }
            "NetworkDriver.DeleteEndpoint" => {
                json!(self.remove_endpoint(&endpoint_of(body)?).await?)
            }
            "NetworkDriver.Join" => json!(self.join(&from_value(body)?).await?),
            "NetworkDriver.ProgramExternalConnectivity" => {
                json!(self.publish_ports(&from_value(body)?).await?)
            }
            "NetworkDriver.RevokeExternalConnectivity" => {
                json!(self.revoke_ports(&endpoint_of(body)?).await?)
            }
            "NetworkDriver.Leave" => json!(self.move_unrevoked_ports(&endpoint_of(body)?).await),
            "IpamDriver.GetCapabilities"
            | "NetworkDriver.DiscoverNew"
            | "NetworkDriver.DiscoverDelete" => Value::Null,
            _ => return Ok(None),
        };
        // A method without a result replies with an empty object.
        Ok(Some(if reply.is_null() { json!({}) } else { reply }))
    }

    async fn create_network(&self, request: CreateNetwork) -> Result<()> {
        if self.scope == Scope::Swarm {
            return self.create_swarm_network(request).await;
        }
        let request = &request;
        self.created_networks.borrow_mut().insert(request.network.clone());
        let mut subnets = request.v4.iter().chain(&request.v6).flatten();
        if let Some(subnet) = subnets.find(|subnet| ADDRESS_SPACES.contains(&&*subnet.space)) {
            return self.adopt_network(request, subnet.pool).await;
        }
        let mut network = options::parse_network(request)?;
        if options::has_veths(request, true)? {
            prefer_offload(self.api().await, &mut network.keys).await?;
        }
        let shared_keys = match self.engine.get() {
            Some(_) => self.shareable_keys(&request.network, &network).await?,
            None => None,
        };
        let lan = network.parent.is_some().then(|| options::lan_part(request));
        let entry =
            Entry { is_owned: true, shared_keys, lan, ..options::entry(request, &network)? };
        self.remove_conflicting_networks(&request.network, &network.subnets).await?;
        if self.join_parent(&request.network, &entry, &network).await? {
            return Ok(());
        }
        match self.api().await.network(&network.name).await? {
            None => {
                self.create_owned(&request.network, entry, &network.keys).await?;
                self.update_direct_routing().await;
                Ok(())
            }
            // Docker retries a request whose reply was lost, so a network that already exists for
            // this ID is not an error.
            Some(_) if self.state.owner(&entry.name).as_ref() == Some(&request.network) => Ok(()),
            Some(_) => Err(DriverError::NetworkExists(network.name)),
        }
    }

    /// Creates the heddle network for the Docker network `id`. The state file is written first, so
    /// that a crash leaves no untracked network.
    pub(super) async fn create_owned(&self, id: &str, entry: Entry, keys: &Keys) -> Result<()> {
        self.add_entry(id, entry)?;
        if let Err(error) = self.api().await.create_network(keys).await {
            self.state.write(id, None)?;
            return Err(error.into());
        }
        Ok(())
    }

    /// Writes the state file entry of a new Docker network, and marks it as unconfirmed if Docker
    /// Engine can be asked about it later.
    pub(super) fn add_entry(&self, id: &str, entry: Entry) -> Result<()> {
        let is_unconfirmed = self.engine.get().is_some();
        self.state.write(id, Some(Entry { is_unconfirmed, ..entry }))?;
        if is_unconfirmed {
            self.creation_times.borrow_mut().insert(id.to_owned(), Instant::now());
            self.network_created.notify_one();
        }
        Ok(())
    }

    async fn delete_network(&self, request: &NetworkRequest) -> Result<()> {
        if self.leave_parent(&request.network).await? {
            return Ok(());
        }
        let Some(Entry { name, is_owned, shared_keys, .. }) = self.state.find(&request.network)
        else {
            return Ok(());
        };
        if is_owned || self.scope == Scope::Swarm {
            // The network may still have endpoints, because Docker drops its own record of an
            // endpoint that it failed to delete.
            let network = self.api().await.network(&name).await?.unwrap_or_default();
            for endpoint in network.endpoints.iter().filter(|name| name.starts_with(NAME_PREFIX)) {
                self.remove_endpoint(endpoint).await?;
            }
        }
        if is_owned {
            match self.delete_if_permitted(&name).await {
                Err(client::Error::Rejected { message, .. }) if shared_keys.is_some() => {
                    tracing::info!(name, "the shared network stays in the cluster: {message}");
                }
                result => result?,
            }
        }
        self.creation_times.borrow_mut().remove(&request.network);
        Ok(self.state.write(&request.network, None)?)
    }

    /// Deletes a network, unless this host is a worker and the cluster leaves that to its managers.
    pub(super) async fn delete_if_permitted(&self, name: &str) -> Result<(), client::Error> {
        match self.api().await.delete_network(name).await {
            Err(client::Error::Rejected { status: hyper::StatusCode::FORBIDDEN, message }) => {
                tracing::warn!(name, "the network stays in the cluster: {message}");
                Ok(())
            }
            result => result,
        }
    }

    /// The API client, after waiting for a daemon that may be starting. After one timeout it does
    /// not wait again until the daemon has been seen, so that Docker is not delayed repeatedly.
    pub(super) async fn api(&self) -> &AsyncClient {
        let start = Instant::now();
        loop {
            let is_up = self.is_in_daemon.get() || self.client.is_listening().await;
            if is_up || self.daemon_is_down.get() || start.elapsed() >= DAEMON_START_TIMEOUT {
                self.daemon_is_down.set(!is_up);
                return &self.client;
            }
            tokio::time::sleep(DAEMON_POLL_INTERVAL).await;
        }
    }
}

/// The temporary name of an endpoint's device on the host, before Docker moves it into the
/// container.
pub(super) fn device_name(endpoint: &str) -> String {
    format!("{DEVICE_PREFIX}{}", endpoint.get(..SHORT_ID_LEN).unwrap_or(endpoint))
}
