//! The released model: public maps of the released objects, in front of an [`objects::Model`].

use std::collections::BTreeMap;
use std::fmt;
use std::ops::Deref;
use std::sync::{Arc, OnceLock};

use base::cow_map::Map;
use dataplane::ids::SegmentId;

use super::objects::{Endpoint, Network, Peer, Service};
use super::project;
use crate::{AddressIndex, Inventory, MacKey, Remote, Underlay, Uplink, objects};

/// It dereferences to an [`objects::Model`] that has the caller's changes to the public fields.
#[doc(hidden)]
#[deprecated = "use `objects::Model`"]
pub struct Model {
    pub networks: Map<String, Arc<Network>>,
    pub endpoints: Map<String, Arc<Endpoint>>,
    pub residents: Map<MacKey, Arc<Endpoint>>,
    pub uplinks: BTreeMap<String, Arc<Uplink>>,
    pub underlay: Option<Arc<Underlay>>,
    pub peers: Map<String, Arc<Peer>>,
    pub remotes: Map<MacKey, Arc<Remote>>,
    pub services: Map<String, Arc<Service>>,
    pub listening: Map<(SegmentId, String), Arc<Service>>,
    pub whereabouts: AddressIndex,
    first: Revision,
}

/// One state of a [`Model`] in both forms.
///
/// `Deref` learns of a change to the public fields only through `&self`, and cannot free what it
/// has lent. It therefore appends a revision. A clone starts with the last one.
#[derive(Default)]
pub(super) struct Revision {
    projection: Projection,
    objects: objects::Model,
    pub(super) routings: OnceLock<Map<String, config::Routing>>,
    pub(super) access: OnceLock<Map<String, config::Access>>,
    next: OnceLock<Box<Self>>,
}

/// The fields that have another type in [`objects::Model`].
#[derive(Clone, Default)]
struct Projection {
    networks: Map<String, Arc<Network>>,
    endpoints: Map<String, Arc<Endpoint>>,
    residents: Map<MacKey, Arc<Endpoint>>,
    peers: Map<String, Arc<Peer>>,
    services: Map<String, Arc<Service>>,
    listening: Map<(SegmentId, String), Arc<Service>>,
}

/// The result of [`Inventory::model`]. A clone is for the next inventory, whose first call then
/// converts only what differs.
#[derive(Debug, Default)]
pub(crate) struct ModelView {
    current: OnceLock<Arc<Model>>,
    earlier: Option<Arc<Model>>,
}

#[doc(hidden)]
impl Inventory {
    #[deprecated = "use `objects`"]
    pub fn model(&self) -> &Model {
        self.released.current.get_or_init(|| match &self.released.earlier {
            Some(earlier) => Arc::new(earlier.first.advance_to(&self.model)),
            None => Arc::new(Model::from(&self.model)),
        })
    }
}

impl Model {
    fn new(projection: Projection, objects: objects::Model) -> Self {
        let Projection { networks, endpoints, residents, peers, services, listening } =
            projection.clone();
        Self {
            networks,
            endpoints,
            residents,
            uplinks: objects.uplinks.clone(),
            underlay: objects.underlay.clone(),
            peers,
            remotes: objects.remotes.clone(),
            services,
            listening,
            whereabouts: objects.whereabouts.clone(),
            first: Revision::new(projection, objects),
        }
    }

    /// The revision that matches the public fields.
    pub(super) fn revision(&self) -> &Revision {
        let mut last = &self.first;
        while let Some(next) = last.next.get() {
            last = next;
        }
        if self.matches(last) {
            last
        } else {
            last.next.get_or_init(|| Box::new(self.revise(last)))
        }
    }

    fn matches(&self, Revision { projection, objects, .. }: &Revision) -> bool {
        self.networks.is_copy_of(&projection.networks)
            && self.endpoints.is_copy_of(&projection.endpoints)
            && self.residents.is_copy_of(&projection.residents)
            && self.peers.is_copy_of(&projection.peers)
            && self.services.is_copy_of(&projection.services)
            && self.listening.is_copy_of(&projection.listening)
            && self.remotes.is_copy_of(&objects.remotes)
            && self.whereabouts.is_copy_of(&objects.whereabouts)
            && self.uplinks == objects.uplinks
            && self.underlay == objects.underlay
    }

    /// Applies the changes to the public fields since `last`. The private indexes do not follow.
    fn revise(&self, last: &Revision) -> Revision {
        let old = &last.projection;
        let known = &last.objects;
        let new = Projection {
            networks: self.networks.clone(),
            endpoints: self.endpoints.clone(),
            residents: self.residents.clone(),
            peers: self.peers.clone(),
            services: self.services.clone(),
            listening: self.listening.clone(),
        };
        let mut model = known.clone();
        patch(&mut model.networks, &old.networks, &new.networks, |it| it.complete(known).into());
        patch(&mut model.endpoints, &old.endpoints, &new.endpoints, |it| it.complete(known).into());
        patch(&mut model.residents, &old.residents, &new.residents, |it| it.complete(known).into());
        patch(&mut model.peers, &old.peers, &new.peers, |it| it.complete(known).into());
        patch(&mut model.services, &old.services, &new.services, |it| it.complete(known).into());
        patch(&mut model.listening, &old.listening, &new.listening, |it| it.complete(known).into());
        model.uplinks = self.uplinks.clone();
        model.underlay = self.underlay.clone();
        model.remotes = self.remotes.clone();
        model.whereabouts = self.whereabouts.clone();
        Revision::new(new, model)
    }
}

impl Revision {
    fn new(projection: Projection, objects: objects::Model) -> Self {
        let (routings, access, next) = Default::default();
        Self { projection, objects, routings, access, next }
    }

    /// The released form of `new`. It converts only the objects that differ from this revision's.
    fn advance_to(&self, new: &objects::Model) -> Model {
        let old = &self.objects;
        let mut maps = self.projection.clone();
        patch(&mut maps.networks, &old.networks, &new.networks, project);
        patch(&mut maps.endpoints, &old.endpoints, &new.endpoints, project);
        patch(&mut maps.residents, &old.residents, &new.residents, project);
        patch(&mut maps.peers, &old.peers, &new.peers, project);
        patch(&mut maps.services, &old.services, &new.services, project);
        patch(&mut maps.listening, &old.listening, &new.listening, project);
        Model::new(maps, new.clone())
    }
}

impl Drop for Revision {
    /// Frees the list in a loop, because recursion could overflow the stack.
    fn drop(&mut self) {
        let mut next = self.next.take();
        while let Some(mut revision) = next {
            next = revision.next.take();
        }
    }
}

impl Deref for Model {
    type Target = objects::Model;

    fn deref(&self) -> &objects::Model {
        &self.revision().objects
    }
}

impl From<&objects::Model> for Model {
    fn from(model: &objects::Model) -> Self {
        Revision::default().advance_to(model)
    }
}

impl Default for Model {
    fn default() -> Self {
        Self::from(&objects::Model::default())
    }
}

impl Clone for Model {
    fn clone(&self) -> Self {
        let Revision { projection, objects, .. } = self.revision();
        Self::new(projection.clone(), objects.clone())
    }
}

impl PartialEq for Model {
    fn eq(&self, other: &Self) -> bool {
        **self == **other
    }
}

impl Eq for Model {}

impl fmt::Debug for Model {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        (**self).fmt(f)
    }
}

impl ModelView {
    /// Discards the result, after a change to the inventory's model.
    pub(crate) fn clear(&mut self) {
        *self = self.clone();
    }
}

impl Clone for ModelView {
    fn clone(&self) -> Self {
        let earlier = self.current.get().or(self.earlier.as_ref()).cloned();
        Self { current: OnceLock::new(), earlier }
    }
}

/// Makes the changes from `old` to `new` in `target`, which has the same keys as `old`.
fn patch<K: Ord + Clone, A: PartialEq, B: Clone>(
    target: &mut Map<K, B>,
    old: &Map<K, A>,
    new: &Map<K, A>,
    convert: impl Fn(&A) -> B,
) {
    for (key, _, value) in new.changes(old) {
        match value {
            Some(value) => target.insert(key.clone(), convert(value)),
            None => target.remove(key),
        };
    }
}
