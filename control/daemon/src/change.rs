//! The API's create, inspect, update and remove operations on networks, endpoints, peers, remotes
//! and services. Each checks who owns the object, and then lets `LocalState` make the change.

use std::sync::Arc;

use base::clock::since_epoch;
use cluster::AddressBlock;
use cluster::ipam::allocator::AllocRequest;
use config::{Family, NetworkConfig, PortConfig};
use model::ipam;
use model::objects::Model;
use model::{Origin, Remote, Stored};
use serde_json::Value;
use switch::plane::Port;

use crate::cluster::moves;
use crate::error::MAX_LISTED_USERS;
use crate::merge_patch::merge;
use crate::port_conflicts::check_ports;
use crate::{Daemon, Error, Kind, backends, kind};

/// Refuses an endpoint or a network that would combine an endpoint's rules with `docker_ports`.
fn check_bypassed_rules(
    model: &model::objects::Model,
    object: &model::Stored,
) -> Result<(), Error> {
    let find_conflict = || match object {
        model::Stored::Endpoint(body) => {
            let port = PortConfig::from_json(body.clone()).ok()?;
            model.networks.get(&port.network)?.spec.port_conflict(&port)
        }
        model::Stored::Network(body) => {
            let network = NetworkConfig::from_json(body.clone()).ok()?;
            let mut endpoints =
                model.endpoints.values().filter(|it| it.spec.network == network.name);
            endpoints.find_map(|endpoint| network.port_conflict(&endpoint.spec))
        }
        _ => None,
    };
    match find_conflict() {
        Some(problem) => {
            Err(Error::Clash { name: object.name().to_owned(), problem: Box::new(problem) })
        }
        None => Ok(()),
    }
}

impl Daemon {
    /// Returns an applied object as JSON, with its defaults, allocations and origin. If several
    /// remote endpoints in the configuration file have this name, the first is returned.
    pub fn inspect(&self, kind: Kind, name: &str) -> Result<Value, Error> {
        let model = self.local.model();
        let shared = self.cluster.shared();
        let applied_json = kind.inspect(model, name);
        let json = match kind {
            Kind::Remote => {
                let stored = self.local.object(kind, name);
                let stored = stored.and_then(|object| kind::find_remote(model, object.body()));
                let is_in_file = |remote: &&Arc<Remote>| {
                    remote.origin == Origin::File && remote.spec.name.as_deref() == Some(name)
                };
                let remote = stored.or_else(|| model.remotes.values().find(is_in_file));
                remote.map(|remote| kind::remote_json(remote))
            }
            Kind::Endpoint => applied_json.map(|mut json| {
                let port = self.switch().ports.port(model.endpoints[name].id);
                if let Some(reason) = port.and_then(Port::reason) {
                    json["waiting"] = reason.into();
                }
                if let Some(error) = self.switch().start_error(name) {
                    json["unconfined"] = error.into();
                }
                json
            }),
            Kind::Service => {
                let with_readiness = |mut json: Value| {
                    self.unreadiness(name).inspect(|reason| json["unready"] = (*reason).into());
                    json
                };
                applied_json
                    .map(with_readiness)
                    .or_else(|| shared.inspect_defined_service(model, name))
            }
            Kind::Network => applied_json.or_else(|| shared.inspect_network(name)),
            Kind::Peer => applied_json,
        };
        json.ok_or_else(|| Error::NotFound { kind, name: name.to_owned() })
    }

    /// Ends an observation of connections. After a hot restart, the tables belong to the new
    /// process and stay as they are.
    pub fn end_observation(
        &mut self,
        filter: &switch::access::log::EndpointFilter,
    ) -> Result<(), Error> {
        if self.has_handed_over {
            return Ok(());
        }
        let result = self.local.switch.end_observation(filter);
        self.local.exit_on_error(result)
    }

    /// The body of a run-time object after `patch`; `None` if the API cannot change the object.
    pub fn patched(&self, kind: Kind, name: &str, patch: &Value) -> Option<Value> {
        let mut body = self.editable_body(kind, name).ok()?.clone();
        let mut patch = patch.clone();
        if kind == Kind::Service {
            backends::apply_patch(&mut body, &mut patch).ok()?;
        }
        merge(&mut body, patch);
        Some(body)
    }

    /// The block that the managers must grant before a new endpoint of a network on this host can
    /// get its addresses, if any.
    pub fn missing_block(&self, network: &str) -> Option<AllocRequest> {
        self.local.model().networks.get(network)?;
        self.cluster.state.missing_addresses(&self.local, network, (&[], true))
    }

    /// Fails if a new endpoint of a network on this host would get no address of one of its IP
    /// versions.
    pub fn check_addresses(&self, network: &str) -> Result<(), ipam::Error> {
        let subnets = self.local.model().networks.get(network).map(|found| &found.spec.subnets);
        let mut trial = self.switch().inventory.ipam().clone();
        let has_subnet = |family: &Family| {
            subnets.into_iter().flatten().any(|subnet| Family::of(subnet.prefix.addr()) == *family)
        };
        for family in [Family::V4, Family::V6].into_iter().filter(has_subnet) {
            trial.allocate(network, family, "check", since_epoch())?;
        }
        Ok(())
    }

    /// Creates and stores an object. Returns its name.
    /// Except after [`Error::Switch`], an error means that nothing was created.
    pub fn create(&mut self, kind: Kind, mut body: Value) -> Result<String, Error> {
        kind.validate(&body)?;
        self.cluster.join_network(&mut self.local, &body)?;
        if kind == Kind::Endpoint && !is_standby(self.local.model(), &body) {
            self.cluster.state.claim_ipv6(&mut self.local, &body)?;
            self.cluster.claim_addresses(&mut self.local, &body);
        }
        let shared = self.cluster.shared();
        if kind == Kind::Service {
            shared.allocate_vip(&self.local, &mut body)?;
        }
        let object = kind.to_stored(body);
        let name = object.name().to_owned();
        shared.check_not_remote(self.local.model(), kind, &name)?;
        let existing_origin = match kind {
            // The names of the configuration file's remotes are scoped to their hosts, and do not
            // conflict with those created at run time.
            Kind::Remote => self.local.object(kind, &name).map(|_| Origin::Api),
            Kind::Network if shared.network_definition(&name).is_some() => {
                kind.origin(self.local.model(), &name).or(Some(Origin::Cluster))
            }
            _ => kind.origin(self.local.model(), &name),
        };
        if let Some(origin) = existing_origin {
            return Err(Error::Exists { kind, name, origin });
        }
        check_ports(self.local.model(), &object)?;
        check_bypassed_rules(self.local.model(), &object)?;
        self.refuse_flaws(kind, object.body())?;
        self.local.set_object(&mut self.cluster.state, kind, &name, Some(object))?;
        self.log_change(kind, &name, "created");
        log_acl_warnings(self.local.model(), kind, &name);
        Ok(name)
    }

    /// Applies a merge patch (RFC 7396), in which `null` resets a key to its default. A service's
    /// `backends` may also be a table of patches for single backends.
    /// Except after [`Error::Switch`], an error means that nothing was changed.
    pub fn update(&mut self, kind: Kind, name: &str, patch: Value) -> Result<(), Error> {
        if kind == Kind::Network && self.cluster.shared().owns_network(self.local.model(), name) {
            return Err(Error::SharedNetwork(name.to_owned()));
        }
        if kind == Kind::Service
            && kind.origin(self.local.model(), name) == Some(Origin::File)
            && let Some(states) = backends::states_of(&patch)
        {
            let retired = self.retired_backends(&self.local.model().services[name]);
            self.local.set_backend_states(&mut self.cluster.state, name, states, &retired)?;
            self.log_change(kind, name, "changed");
            return Ok(());
        }
        let mut body = self.editable_body(kind, name)?.clone();
        let patch = if kind == Kind::Service { self.with_own_entries(name, patch) } else { patch };
        kind.apply_patch(&mut body, patch)?;
        if kind == Kind::Service {
            self.cluster.shared().allocate_vip(&self.local, &mut body)?;
        }
        let object = kind.to_stored(body);
        check_ports(self.local.model(), &object)?;
        check_bypassed_rules(self.local.model(), &object)?;
        self.refuse_flaws(kind, object.body())?;
        self.local.set_object(&mut self.cluster.state, kind, name, Some(object))?;
        self.log_change(kind, name, "changed");
        log_acl_warnings(self.local.model(), kind, name);
        Ok(())
    }

    /// Removes a run-time object. Its addresses are quarantined before they are reused.
    /// Except after [`Error::Switch`], an error means that nothing was removed.
    pub fn remove(&mut self, kind: Kind, name: &str) -> Result<(), Error> {
        self.editable_body(kind, name)?;
        let mut dependents = kind.dependents(self.local.model(), name);
        if kind == Kind::Network {
            let cluster_objects = self.cluster.object_labels(&self.local);
            dependents.retain(|user| !cluster_objects.contains(user));
        }
        if !dependents.is_empty() {
            dependents.truncate(MAX_LISTED_USERS);
            return Err(Error::InUse { kind, name: name.to_owned(), users: dependents });
        }
        if kind == Kind::Network {
            self.cluster.clear_cluster_objects(&mut self.local, name);
        }
        self.local.set_object(&mut self.cluster.state, kind, name, None)?;
        self.log_change(kind, name, "removed");
        Ok(())
    }

    /// Removes a cluster-wide network from this host. Returns the address blocks to release, or
    /// `None` for a local network. Like [`remove`](Self::remove), it fails if the network is in
    /// use.
    pub fn leave_cluster_network(
        &mut self,
        name: &str,
    ) -> Result<Option<Vec<AddressBlock>>, Error> {
        if !self.cluster.shared().check_network_removal(self.local.model(), name)? {
            return Ok(None);
        }
        if self.local.model().networks.contains_key(name) {
            self.remove(Kind::Network, name)?;
        }
        let blocks = self.cluster.state.address_blocks().into_iter();
        Ok(Some(blocks.filter(|block| block.network == name).collect()))
    }

    /// The body of a run-time object, or the reason that the API cannot change it.
    pub(crate) fn editable_body(&self, kind: Kind, name: &str) -> Result<&Value, Error> {
        if kind == Kind::Peer && self.cluster.owns_peer(name) {
            return Err(Error::OwnedByCluster(name.to_owned()));
        }
        self.cluster.shared().check_not_remote(self.local.model(), kind, name)?;
        let object = self.local.object(kind, name);
        let is_file_remote =
            kind == Kind::Remote && object.is_none() && self.inspect(kind, name).is_ok();
        if is_file_remote || kind.origin(self.local.model(), name) == Some(Origin::File) {
            return Err(Error::OwnedByFile { kind, name: name.to_owned() });
        }
        object.map(Stored::body).ok_or_else(|| Error::NotFound { kind, name: name.to_owned() })
    }
}

impl Kind {
    /// Applies a merge patch to an object's body, and [checks](Self::validate) the result.
    pub(crate) fn apply_patch(self, body: &mut Value, mut patch: Value) -> Result<(), Error> {
        let name = body["name"].as_str().unwrap_or_default().to_owned();
        if self == Self::Service {
            backends::apply_patch(body, &mut patch)
                .map_err(|backend| Error::NoBackend { service: name.clone(), backend })?;
        }
        merge(body, patch);
        self.validate(body)?;
        match body["name"].as_str().unwrap_or_default() {
            new if new == name => Ok(()),
            new => Err(Error::Renamed { kind: self, name, found: format!("`{new}`") }),
        }
    }

    /// Validates an object's JSON body on its own, and reports all errors.
    pub(crate) fn validate(self, request: &Value) -> Result<(), Error> {
        let body = request.clone();
        let validation = match self {
            Self::Peer => config::PeerConfig::from_json(body).map(drop),
            Self::Network => NetworkConfig::from_json(body).map(drop),
            Self::Endpoint => PortConfig::from_json(body).map(drop),
            Self::Remote => config::Remote::from_json(body).map(drop),
            Self::Service => config::ServiceConfig::from_json(body).map(drop),
        };
        validation.map_err(|problems| Error::Invalid { kind: self, problems })?;
        let problems = self.schema().unknown_keys(request);
        if problems.is_empty() { Ok(()) } else { Err(Error::Invalid { kind: self, problems }) }
    }
}

/// Whether an endpoint's body describes a guest whose addresses are on another host.
fn is_standby(model: &Model, body: &Value) -> bool {
    body["kind"] == PortConfig::GUEST_KIND
        && PortConfig::from_json(body.clone()).is_ok_and(|port| moves::is_standby(model, &port))
}

fn log_acl_warnings(model: &Model, kind: Kind, name: &str) {
    let rules = match kind {
        Kind::Network => {
            model.networks.get(name).map(|network| (network.id, model.network_policy(name)))
        }
        Kind::Endpoint => model
            .endpoints
            .get(name)
            .map(|endpoint| (endpoint.segment, model.endpoint_policy(name))),
        _ => None,
    };
    let Some((segment, Some(policy))) = rules else { return };
    for warning in model::check::policy_warnings(model, (segment, name), policy) {
        tracing::warn!("{warning}");
    }
}
