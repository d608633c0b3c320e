//! Refuses the reloads that would disconnect objects which the file does not mention.

use config::PortDevice;
use model::objects::Model;
use model::{Origin, Skipped, Stored};

use crate::error::MAX_LISTED_USERS;
use crate::kind::{self, Kind, origin_of};
use crate::reconcile::FilePlan;
use crate::{Daemon, Error};

impl Daemon {
    /// Fails if a plan leaves out a run-time object that is applied. The cluster's objects are
    /// exempt, since the user cannot remove them here.
    pub(super) fn refuse_disconnections(&self, planned: &FilePlan) -> Result<(), Error> {
        let (current, next) = (self.local.model(), planned.model());
        let mut conflicts = planned.skipped().iter().filter_map(|skipped| match skipped {
            Skipped::Clash { name, problem } => Some((name, problem)),
            _ => None,
        });
        if conflicts.clone().next().is_none() {
            return Ok(());
        }
        let objects = self.local.objects().iter().filter(|((kind, key), object)| {
            let is_of_cluster =
                kind::is_cluster_key(key) || *kind == Kind::Peer && self.cluster.owns_peer(key);
            !is_of_cluster && origin_of(current, object) == Some(Origin::Api)
        });
        let lost = objects.map(|(_, object)| object).filter(|it| origin_of(next, it).is_none());
        let lost = Vec::from_iter(lost);
        if let Some(error) = used_object(&lost, planned) {
            return Err(error);
        }
        let conflict = conflicts.find_map(|(name, problem)| {
            let kind = Kind::of_object(lost.iter().find(|object| object.name() == name)?);
            Some(Error::Disconnects { kind, name: name.clone(), problem: problem.clone() })
        });
        conflict.map_or(Ok(()), Err)
    }
}

/// Fails if a container would lose the device that its engine has set up, as it does when its
/// network moves to another parent or VLAN. Only the engine can give it a new one.
pub(super) fn refuse_new_engine_devices(current: &Model, next: &Model) -> Result<(), Error> {
    let replaced = current.endpoints.values().filter(|old| {
        let new = next.endpoints.get(&old.spec.name);
        matches!(old.spec.device, PortDevice::Handover { .. })
            && new.is_some_and(|new| new.origin == Origin::Api && new.id != old.id)
            && old.origin == Origin::Api
    });
    let replaced = Vec::from_iter(replaced.map(|endpoint| &endpoint.spec));
    let Some(name) = replaced.first().map(|port| port.network.clone()) else { return Ok(()) };
    let users = replaced.iter().filter(|port| port.network == name).take(MAX_LISTED_USERS);
    let users = users.map(|port| format!("endpoint `{}`", port.name)).collect();
    Err(Error::InUse { kind: Kind::Network, name, users })
}

/// The error for a network or a peer that the file no longer has, and that `lost` objects use.
fn used_object(lost: &[&Stored], planned: &FilePlan) -> Option<Error> {
    kind::REFERENCES.into_iter().find_map(|(kind, key)| {
        let is_lost = |name| lost.iter().any(|it| Kind::of_object(it) == kind && it.name() == name);
        let mut names = lost.iter().filter_map(|object| object.body()[key].as_str());
        let name =
            names.find(|name| kind.origin(planned.model(), name).is_none() && !is_lost(*name))?;
        let users = lost.iter().filter(|object| object.body()[key] == name).take(MAX_LISTED_USERS);
        let users = users.map(|user| format!("{} `{}`", Kind::of_object(user), user.name()));
        Some(Error::InUse { kind, name: name.to_owned(), users: users.collect() })
    })
}
