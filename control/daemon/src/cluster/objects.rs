//! Tells the cluster's objects from this host's own, and selects those that stay when all objects
//! are planned again.

use std::collections::HashSet;

use base::cow_map::Map;
use config::Config;
use model::{Model, Origin, Stored};
use serde_json::Value;

use super::is_of_cluster;
use crate::{Daemon, Error, Kind, kind};

impl Daemon {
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
