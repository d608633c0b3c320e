//! Create, inspect, update and remove for networks, endpoints, peers, remotes and services. Called
//! by the API; uses an incremental plan where possible, and a full plan otherwise.

use std::sync::Arc;
use std::time::Instant;

use base::clock::since_epoch;
use config::{Problem, Step};
use model::store::Edit;
use model::{Origin, Plan, Remote, Skipped, Stored};
use serde_json::{Value, json};
use switch::plane::Port;

use super::cluster::is_of_cluster;
use super::cluster::networks::body;
use super::{Daemon, Error, Kind, backends, kind};
use crate::merge_patch::merge;

/// Maximum number of dependent objects listed in an "in use" error.
pub(crate) const MAX_LISTED_USERS: usize = 5;

impl Daemon {
    /// An object as it is in force: its keys with all defaults, what it was given, and whom it
    /// belongs to. Of remotes of the configuration file, whose names need not be their own, the first
    /// one with that name.
    ///
    /// # Errors
    ///
    /// [`Error::NotFound`].
    pub fn inspect(&self, kind: Kind, name: &str) -> Result<Value, Error> {
        let model = self.switch.inventory.model();
        let found = match kind {
            Kind::Remote => {
                let made = self.stored.get(&(kind, name.to_owned()));
                let made = made.and_then(|object| kind::remote(model, object.body()));
                let named = |remote: &&Arc<Remote>| is_of_file(remote, name);
                let found = made.or_else(|| model.remotes.values().find(named));
                found.map(|remote| kind::remote_json(remote))
            }
            Kind::Endpoint => kind.inspect(model, name).map(|mut json| {
                let endpoint = &model.endpoints[name];
                let port = self.switch.ports.port(endpoint.id);
                if let Some(reason) = port.and_then(Port::reason) {
                    json["waiting"] = reason.into();
                }
                json
            }),
            Kind::Service => {
                kind.inspect(model, name).or_else(|| self.inspect_defined_service(name))
            }
            _ => kind.inspect(model, name).or_else(|| self.inspect_definition(kind, name)),
        };
        found.ok_or_else(|| Error::NotFound { kind, name: name.to_owned() })
    }

    /// A network of the cluster that this host does not have.
    fn inspect_definition(&self, kind: Kind, name: &str) -> Option<Value> {
        let definition = self.definition(name).filter(|_| kind == Kind::Network)?;
        let mut json = config::Network::from_json(body(definition)).ok()?.to_json();
        config::Routing::from_json(body(definition)).put_into(&mut json);
        json["origin"] = "cluster".into();
        json["endpoints"] = json!([]);
        Some(json)
    }

    /// What an object made at run time would be after a change, as far as that can be said.
    pub fn patched(&self, kind: Kind, name: &str, patch: &Value) -> Option<Value> {
        let mut body = self.own(kind, name).ok()?.clone();
        merge(&mut body, patch.clone());
        Some(body)
    }

    /// Makes an object from a body with its keys. It persists, and its name is the answer.
    ///
    /// # Errors
    ///
    /// [`enum@Error`]; but for [`Error::Switch`], nothing was made.
    pub fn create(&mut self, kind: Kind, mut body: Value) -> Result<String, Error> {
        kind.check(&body)?;
        self.enter(&body)?;
        if kind == Kind::Service {
            self.address_service(&mut body)?;
        }
        let object = kind.stored(body);
        let name = object.name().to_owned();
        self.refuse_of_others(kind, &name)?;
        let of_cluster = || self.definition(&name).filter(|_| kind == Kind::Network);
        let origin = self.origin(kind, &name);
        if let Some(origin) = origin.or_else(|| of_cluster().map(|_| Origin::Cluster)) {
            return Err(Error::Exists { kind, name, origin });
        }
        self.check_ports(&object)?;
        self.go_on(kind, &name, Some(object))?;
        tracing::info!(%kind, name, "created");
        self.warn_of_rules(kind, &name);
        Ok(name)
    }

    /// Changes the keys that `patch` gives; a key of `null` gets its default again (RFC 7396). Of a service,
    /// `backends` may also be a table of those that change.
    ///
    /// # Errors
    ///
    /// [`enum@Error`]; but for [`Error::Switch`], nothing was changed.
    pub fn update(&mut self, kind: Kind, name: &str, mut patch: Value) -> Result<(), Error> {
        if kind == Kind::Network && self.is_everywhere(name) {
            return Err(Error::SharedNetwork(name.to_owned()));
        }
        let mut body = self.own(kind, name)?.clone();
        if kind == Kind::Service {
            let service = || name.to_owned();
            backends::patch(&mut body, &mut patch)
                .map_err(|backend| Error::NoBackend { service: service(), backend })?;
        }
        merge(&mut body, patch);
        kind.check(&body)?;
        if kind == Kind::Service {
            self.address_service(&mut body)?;
        }
        let object = kind.stored(body);
        if object.name() != name {
            let found = format!("`{}`", object.name());
            return Err(Error::Renamed { kind, name: name.to_owned(), found });
        }
        self.check_ports(&object)?;
        self.go_on(kind, name, Some(object))?;
        tracing::info!(%kind, name, "changed");
        self.warn_of_rules(kind, name);
        Ok(())
    }

    fn warn_of_rules(&self, kind: Kind, name: &str) {
        let model = self.switch.inventory.model();
        let rules = match kind {
            Kind::Network => model.networks.get(name).map(|one| (one.id, &one.spec.acl)),
            Kind::Endpoint => model.endpoints.get(name).map(|one| (one.segment, &one.spec.acl)),
            _ => None,
        };
        let Some((segment, Some(acl))) = rules else { return };
        model::check::rule_warnings(model, (segment, name), acl)
            .iter()
            .for_each(|warning| tracing::warn!("{warning}"));
    }

    /// Removes an object that was made at run time. Its addresses rest before they are given
    /// again.
    ///
    /// # Errors
    ///
    /// [`enum@Error`]; but for [`Error::Switch`], nothing was removed.
    pub fn remove(&mut self, kind: Kind, name: &str) -> Result<(), Error> {
        self.own(kind, name)?;
        let mut users = kind.users(self.switch.inventory.model(), name, usize::MAX);
        if kind == Kind::Network {
            let said = self.said();
            users.retain(|user| !said.contains(user));
        }
        if !users.is_empty() {
            users.truncate(MAX_LISTED_USERS);
            return Err(Error::InUse { kind, name: name.to_owned(), users });
        }
        if kind == Kind::Network {
            self.leave_network(name);
        }
        self.go_on(kind, name, None)?;
        tracing::info!(%kind, name, "removed");
        Ok(())
    }

    /// Goes on with an object in the place of the one of the same name, if there is one, or without
    /// it.
    pub(crate) fn go_on(
        &mut self,
        kind: Kind,
        name: &str,
        new: Option<Stored>,
    ) -> Result<(), Error> {
        let old = self.stored.get(&(kind, name.to_owned()));
        if let Some(step) = kind.step(old, new.as_ref())
            && self.skipped.iter().all(Skipped::is_for_good)
            && self.step(kind, name, step, new.as_ref())?
        {
            return Ok(());
        }
        self.plan_anew(kind, name, new)
    }

    /// Takes a step, in time that does not grow with what there is. Answers whether it could: not
    /// where others depend on it.
    fn step(
        &mut self,
        kind: Kind,
        name: &str,
        step: Step,
        new: Option<&Stored>,
    ) -> Result<bool, Error> {
        self.census.step(&step).map_err(|problems| clash(kind, name, problems))?;
        let planned = self.switch.step(&step).map_err(Error::Plan);
        let taken = planned.and_then(|plan| {
            let Some(plan) = plan else { return Ok(false) };
            self.carry_out(plan, &edits(kind, name, new))?;
            self.remember(kind, name, new.cloned());
            Ok(true)
        });
        if !matches!(taken, Ok(true)) {
            self.take_back(step);
        }
        taken
    }

    /// Takes steps of other hosts' endpoints, by where they are stored, for one change of the tables. Those that can't be
    /// taken are left out: [`go_on`](Self::go_on) has them by a plan of the whole, or says why not.
    pub(crate) fn step_together(&mut self, remotes: Vec<(String, Option<Stored>)>) {
        if remotes.is_empty() || !self.skipped.iter().all(Skipped::is_for_good) {
            return;
        }
        let begun = Instant::now();
        let mut plan = Plan { next: self.switch.inventory.clone(), ..Plan::default() };
        for (key, new) in remotes {
            let old = self.stored.get(&(Kind::Remote, key.clone()));
            let step = Kind::Remote.step(old, new.as_ref());
            let Some(step) = step.filter(|step| self.census.step(step).is_ok()) else { continue };
            if let Ok(Some(later)) = plan.next.step(&step, since_epoch()) {
                plan.join(later);
                self.remember(Kind::Remote, &key, new);
            } else {
                self.take_back(step);
            }
        }
        if let Err(error) = self.enact(plan, begun) {
            tracing::error!(%error, "cannot apply changes to remote endpoints");
        }
    }

    /// Has the census be what it was before a step.
    fn take_back(&mut self, step: Step) {
        let restored = self.census.step(&step.inverse());
        debug_assert!(restored.is_ok(), "what was there fits");
    }

    /// What a step does, by a plan of the whole, if all that is in force stays so.
    fn plan_anew(&mut self, kind: Kind, name: &str, new: Option<Stored>) -> Result<(), Error> {
        let key = (kind, name.to_owned());
        let mut stored = self.stored.clone();
        stored.remove(&key);
        // It comes last, so that it is the one that does not fit beside the others.
        let objects = stored.values().chain(&new).cloned().collect();
        if let Some(object) = &new {
            stored.insert(key, object.clone());
        }
        let (plan, census, skipped) =
            self.plan_around(&self.config, objects, |object| self.is_unplaced(object))?;
        if let Some(problem) = skipped.iter().find_map(|skipped| self.new_clash(skipped)) {
            return Err(problem);
        }
        // It may have been left out beside one that had been left out before.
        if new.as_ref().is_some_and(|object| !is_planned(&plan, kind, object)) {
            return Err(Error::NotFound { kind, name: name.to_owned() });
        }
        self.carry_out(plan, &edits(kind, name, new.as_ref()))?;
        (self.stored, self.census, self.skipped) = (stored, census, skipped);
        Ok(())
    }

    /// Checks that all objects could stay in force with `new` in the place of the one stored at `key`.
    pub(crate) fn check_plan(&self, kind: Kind, key: &str, new: Stored) -> Result<(), Error> {
        let others = self.stored.iter().filter(|(place, _)| (place.0, &*place.1) != (kind, key));
        let objects = others.map(|(_, object)| object.clone()).chain([new]).collect();
        let (.., skipped) =
            self.plan_around(&self.config, objects, |object| self.is_unplaced(object))?;
        skipped.iter().find_map(|skipped| self.new_clash(skipped)).map_or(Ok(()), Err)
    }

    fn remember(&mut self, kind: Kind, name: &str, object: Option<Stored>) {
        let key = (kind, name.to_owned());
        match object {
            Some(object) => _ = self.stored.insert(key, object),
            None => _ = self.stored.remove(&key),
        }
    }

    /// The error of an object that has not been left out before. What the file owns is no error:
    /// it was left out when the file came to own it.
    fn new_clash(&self, skipped: &Skipped) -> Option<Error> {
        let Skipped::Clash { name, problem } = skipped else { return None };
        let same = |old: &Skipped| matches!(old, Skipped::Clash { name: old, .. } if old == name);
        let (name, problem) = (name.clone(), problem.clone());
        (!self.skipped.iter().any(same)).then_some(Error::Clash { name, problem })
    }

    /// The body of an object that was made at run time.
    fn own(&self, kind: Kind, name: &str) -> Result<&Value, Error> {
        if self.is_of_cluster(kind, name) {
            return Err(Error::OwnedByCluster(name.to_owned()));
        }
        self.refuse_of_others(kind, name)?;
        if self.origin(kind, name) == Some(Origin::File) {
            return Err(Error::OwnedByFile { kind, name: name.to_owned() });
        }
        match self.stored.get(&(kind, name.to_owned())) {
            Some(object) => Ok(object.body()),
            None if kind == Kind::Remote && self.inspect(kind, name).is_ok() => {
                Err(Error::OwnedByFile { kind, name: name.to_owned() })
            }
            None => Err(Error::NotFound { kind, name: name.to_owned() }),
        }
    }

    /// Whom the object of that name belongs to. The names of the file's remotes are theirs on their
    /// hosts, and keep nobody from having them here.
    fn origin(&self, kind: Kind, name: &str) -> Option<Origin> {
        if kind == Kind::Remote {
            let made = self.stored.contains_key(&(kind, name.to_owned()));
            return made.then_some(Origin::Api);
        }
        kind.origin(self.switch.inventory.model(), name)
    }
}

/// What is written to the disk.
fn edits(kind: Kind, name: &str, new: Option<&Stored>) -> Vec<Edit> {
    if is_of_cluster(name) {
        return Vec::new();
    }
    vec![new.map_or_else(|| kind.removal(name), |object| Edit::Put(object.clone()))]
}

fn clash(kind: Kind, name: &str, problems: Vec<Problem>) -> Error {
    match problems.into_iter().next() {
        Some(first) => Error::Clash { name: name.to_owned(), problem: Box::new(first) },
        None => Error::Invalid { kind, problems: Vec::new() },
    }
}

fn is_of_file(remote: &Remote, name: &str) -> bool {
    remote.origin == Origin::File && remote.spec.name.as_deref() == Some(name)
}

/// Whether a plan includes a stored object.
fn is_planned(plan: &Plan, kind: Kind, object: &Stored) -> bool {
    let model = plan.next.model();
    match kind {
        Kind::Remote => kind::remote(model, object.body()).is_some(),
        _ => kind.origin(model, object.name()).is_some(),
    }
}

impl Kind {
    /// Reads the body for itself, to say everything that is wrong with it.
    pub(crate) fn check(self, body: &Value) -> Result<(), Error> {
        let body = body.clone();
        let check_rules = |acl: Option<Vec<config::Rule>>| {
            let problems = config::malformed_addresses(acl.as_deref());
            if problems.is_empty() { Ok(()) } else { Err(problems) }
        };
        let read: Result<(), Vec<Problem>> = match self {
            Self::Peer => config::Peer::from_json(body).map(drop),
            Self::Network => config::Network::from_json(body).and_then(|one| check_rules(one.acl)),
            Self::Endpoint => config::Port::from_json(body).and_then(|one| check_rules(one.acl)),
            Self::Remote => config::Remote::from_json(body).map(drop),
            Self::Service => config::Service::from_json(body).map(drop),
        };
        read.map_err(|problems| Error::Invalid { kind: self, problems })
    }
}
