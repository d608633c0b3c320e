//! Changes to run-time objects: by an incremental plan where possible, and otherwise by a full one.

use std::collections::BTreeSet;
use std::time::Instant;

use base::clock::since_epoch;
use config::{Problem, Update};
use model::objects::Plan;
use model::store::Edit;
use model::{Skipped, Stored};

use super::apply::{FullPlan, allocates_used_port};
use super::{ClusterHooks, LocalState, ObjectMap};
use crate::{Error, Kind, kind};

impl LocalState {
    /// Creates or replaces the object at a storage key, or removes it if `new` is `None`.
    pub(crate) fn set_object(
        &mut self,
        cluster: &mut impl ClusterHooks,
        kind: Kind,
        key: &str,
        new: Option<Stored>,
    ) -> Result<(), Error> {
        // An incremental update takes constant time. Objects that others depend on always need a
        // full plan.
        if let Some(update) = kind.incremental_update(self.object(kind, key), new.as_ref())
            && self.skipped_objects.iter().all(Skipped::is_overridden)
        {
            self.validator
                .apply(&update)
                .map_err(|problems| conflict_error(kind, key, problems))?;
            let edits = store_edits(kind, key, new.as_ref());
            let plan = self.switch.plan_update(&update).map_err(Error::Plan);
            let plan = plan.map(|plan| plan.filter(|plan| !allocates_used_port(plan)));
            let plan = plan.map(|plan| with_identity(plan?, &update, new.as_ref()));
            let result = plan
                .and_then(|plan| plan.map(|plan| self.commit(cluster, plan, &edits)).transpose());
            if let Ok(Some(())) = result {
                put_object(&mut self.objects, kind, key, new);
                return Ok(());
            }
            self.undo_validation(update);
            result?;
        }
        let FullPlan { plan, validator, skipped } =
            self.plan_replacement(cluster, kind, key, new.as_ref())?;
        // The plan may have left the object out because it depends on another object that was
        // already skipped.
        if new.as_ref().is_some_and(|object| kind::origin_of(plan.next.objects(), object).is_none())
        {
            return Err(Error::NotFound { kind, name: key.to_owned() });
        }
        self.commit(cluster, plan, &store_edits(kind, key, new.as_ref()))?;
        put_object(&mut self.objects, kind, key, new);
        self.validator = validator;
        self.skipped_objects = skipped;
        Ok(())
    }

    /// Applies changes to the cluster's remote endpoints in one table update. Changes that cannot
    /// be planned incrementally are omitted: [`set_object`](Self::set_object) applies them or
    /// reports their errors.
    pub(crate) fn set_remotes(
        &mut self,
        cluster: &mut impl ClusterHooks,
        remotes: Vec<(String, Option<Stored>)>,
    ) {
        if remotes.is_empty() || !self.skipped_objects.iter().all(Skipped::is_overridden) {
            return;
        }
        let started = Instant::now();
        let mut plan = Plan::unchanged(self.switch.inventory.clone());
        for (key, new) in remotes {
            let update =
                Kind::Remote.incremental_update(self.object(Kind::Remote, &key), new.as_ref());
            let Some(update) = update.filter(|update| self.validator.apply(update).is_ok()) else {
                continue;
            };
            if let Ok(Some(next_plan)) = plan.next.plan_update(&update, since_epoch())
                && let Some(next_plan) = with_identity(next_plan, &update, new.as_ref())
            {
                plan.merge(next_plan);
                put_object(&mut self.objects, Kind::Remote, &key, new);
            } else {
                self.undo_validation(update);
            }
        }
        if let Err(error) = self.apply(cluster, plan, started) {
            tracing::error!(%error, "cannot apply changes to remote endpoints");
        }
    }

    /// Replaces all run-time objects with one full plan, and stores `edits` with it.
    pub(crate) fn replace_objects(
        &mut self,
        cluster: &mut impl ClusterHooks,
        objects: ObjectMap,
        edits: &[Edit],
    ) -> Result<(), Error> {
        let FullPlan { plan, validator, skipped } =
            self.plan_all(cluster, &self.file, objects.values())?;
        self.commit(cluster, plan, edits)?;
        self.objects = objects;
        self.validator = validator;
        self.skipped_objects = skipped;
        Ok(())
    }

    /// Deletes stored objects that the file overrides, which changes nothing that is applied.
    pub(crate) fn forget_overridden(
        &mut self,
        ids: &BTreeSet<(Kind, String)>,
    ) -> Result<(), Error> {
        self.write_store(&[], ids.iter().map(|(kind, key)| kind.removal_edit(key)).collect())?;
        for (kind, key) in ids {
            put_object(&mut self.objects, *kind, key, None);
        }
        self.skipped_objects.retain(|it| kind::overridden(it).is_none_or(|id| !ids.contains(&id)));
        Ok(())
    }

    /// Replans the unchanged objects with the current underlay device and the VNIs that the cluster
    /// has assigned.
    pub(crate) fn replan(&mut self, cluster: &mut impl ClusterHooks) -> Result<(), Error> {
        self.replace_objects(cluster, self.objects.clone(), &[])
    }

    /// Checks that storing `new` at `key` would not force any object to be skipped.
    pub(crate) fn check_plan(
        &self,
        cluster: &impl ClusterHooks,
        kind: Kind,
        key: &str,
        new: Stored,
    ) -> Result<(), Error> {
        self.plan_replacement(cluster, kind, key, Some(&new)).map(drop)
    }

    /// Plans the whole model with the object at `key` replaced by `new`. Fails if a new conflict
    /// would cause an object to be skipped.
    fn plan_replacement(
        &self,
        cluster: &impl ClusterHooks,
        kind: Kind,
        key: &str,
        new: Option<&Stored>,
    ) -> Result<FullPlan, Error> {
        let is_other = |(id, _): &(&(Kind, String), _)| (id.0, &*id.1) != (kind, key);
        // The new object comes last, so that it loses any conflict.
        if kind != Kind::Remote
            && !self.object(kind, key).into_iter().chain(new).any(kind::is_guest)
        {
            let before_remotes = self.objects.iter().take_while(|(id, _)| id.0 < Kind::Remote);
            let objects = before_remotes.chain(self.objects.from(&(Kind::Service, String::new())));
            let objects = objects.filter(is_other).map(|(_, object)| object).chain(new).cloned();
            if let Some(full) = self.plan_keeping_remotes(cluster, &Vec::from_iter(objects)) {
                return Ok(full);
            }
        }
        let objects = self.objects.iter().filter(is_other).map(|(_, object)| object).chain(new);
        let full = self.plan_all(cluster, &self.file, objects)?;
        full.skipped.iter().find_map(|skipped| self.new_conflict(skipped)).map_or(Ok(full), Err)
    }

    /// The error to report if `skipped` is a conflict that did not exist before this change. An
    /// object that the configuration file overrides is not an error.
    fn new_conflict(&self, skipped: &Skipped) -> Option<Error> {
        let Skipped::Clash { name, problem } = skipped else { return None };
        let is_same_object =
            |old: &Skipped| matches!(old, Skipped::Clash { name: old, .. } if old == name);
        let name = name.clone();
        let problem = problem.clone();
        (!self.skipped_objects.iter().any(is_same_object)).then_some(Error::Clash { name, problem })
    }

    fn undo_validation(&mut self, update: Update) {
        let result = self.validator.apply(&update.inverse());
        debug_assert!(result.is_ok(), "the previous objects had no conflict");
    }
}

/// Completes the plan for a remote with the identity in its new body.
fn with_identity(plan: Plan, update: &Update, new: Option<&Stored>) -> Option<Plan> {
    match (update, new) {
        (Update::Remote { new: Some(remote), .. }, Some(object)) => {
            plan.with_identity(remote, object.body())
        }
        _ => Some(plan),
    }
}

fn put_object(objects: &mut ObjectMap, kind: Kind, key: &str, object: Option<Stored>) {
    match object {
        Some(object) => _ = objects.insert((kind, key.to_owned()), object),
        None => _ = objects.remove(&(kind, key.to_owned())),
    }
}

fn store_edits(kind: Kind, key: &str, new: Option<&Stored>) -> Vec<Edit> {
    if kind::is_cluster_key(key) {
        return Vec::new();
    }
    vec![new.map_or_else(|| kind.removal_edit(key), |object| Edit::Put(object.clone()))]
}

fn conflict_error(kind: Kind, name: &str, problems: Vec<Problem>) -> Error {
    match problems.into_iter().next() {
        Some(first) => Error::Clash { name: name.to_owned(), problem: Box::new(first) },
        None => Error::Invalid { kind, problems: Vec::new() },
    }
}
