//! The released form of a change, which holds the released objects.

use std::sync::Arc;

use super::objects::{Endpoint, Network, Peer, Service};
use super::project;
use crate::objects::{self, Model};
use crate::{Remote, Underlay, Uplink};

#[doc(hidden)]
#[deprecated = "use `objects::Change`"]
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Change {
    EndpointRemoved(Arc<Endpoint>),
    NetworkRemoved(Arc<Network>),
    UplinkRemoved(Arc<Uplink>),
    UplinkAdded(Arc<Uplink>),
    UplinkChanged { old: Arc<Uplink>, new: Arc<Uplink> },
    NetworkAdded(Arc<Network>),
    NetworkChanged { old: Arc<Network>, new: Arc<Network> },
    EndpointAdded(Arc<Endpoint>),
    EndpointChanged { old: Arc<Endpoint>, new: Arc<Endpoint> },
    UnderlayRemoved(Arc<Underlay>),
    UnderlayAdded(Arc<Underlay>),
    UnderlayChanged { old: Arc<Underlay>, new: Arc<Underlay> },
    PeerRemoved(Arc<Peer>),
    PeerAdded(Arc<Peer>),
    PeerChanged { old: Arc<Peer>, new: Arc<Peer> },
    RemoteAdded(Arc<Remote>),
    RemoteChanged { old: Arc<Remote>, new: Arc<Remote> },
    RemoteRemoved(Arc<Remote>),
    ServiceAdded(Arc<Service>),
    ServiceChanged { old: Arc<Service>, new: Arc<Service> },
    ServiceRemoved(Arc<Service>),
}

impl Change {
    /// The change with all keys of its objects, given the models before and after it.
    pub fn complete(&self, before: &Model, after: &Model) -> objects::Change {
        use objects::Change as To;
        match self {
            Self::EndpointRemoved(old) => To::EndpointRemoved(old.complete(before).into()),
            Self::NetworkRemoved(old) => To::NetworkRemoved(old.complete(before).into()),
            Self::UplinkRemoved(old) => To::UplinkRemoved(Arc::clone(old)),
            Self::UplinkAdded(new) => To::UplinkAdded(Arc::clone(new)),
            Self::UplinkChanged { old, new } => {
                To::UplinkChanged { old: Arc::clone(old), new: Arc::clone(new) }
            }
            Self::NetworkAdded(new) => To::NetworkAdded(new.complete(after).into()),
            Self::NetworkChanged { old, new } => To::NetworkChanged {
                old: old.complete(before).into(),
                new: new.complete(after).into(),
            },
            Self::EndpointAdded(new) => To::EndpointAdded(new.complete(after).into()),
            Self::EndpointChanged { old, new } => To::EndpointChanged {
                old: old.complete(before).into(),
                new: new.complete(after).into(),
            },
            Self::UnderlayRemoved(old) => To::UnderlayRemoved(Arc::clone(old)),
            Self::UnderlayAdded(new) => To::UnderlayAdded(Arc::clone(new)),
            Self::UnderlayChanged { old, new } => {
                To::UnderlayChanged { old: Arc::clone(old), new: Arc::clone(new) }
            }
            Self::PeerRemoved(old) => To::PeerRemoved(old.complete(before).into()),
            Self::PeerAdded(new) => To::PeerAdded(new.complete(after).into()),
            Self::PeerChanged { old, new } => To::PeerChanged {
                old: old.complete(before).into(),
                new: new.complete(after).into(),
            },
            Self::RemoteAdded(new) => To::RemoteAdded(Arc::clone(new)),
            Self::RemoteChanged { old, new } => {
                To::RemoteChanged { old: Arc::clone(old), new: Arc::clone(new) }
            }
            Self::RemoteRemoved(old) => To::RemoteRemoved(Arc::clone(old)),
            Self::ServiceAdded(new) => To::ServiceAdded(new.complete(after).into()),
            Self::ServiceChanged { old, new } => To::ServiceChanged {
                old: old.complete(before).into(),
                new: new.complete(after).into(),
            },
            Self::ServiceRemoved(old) => To::ServiceRemoved(old.complete(before).into()),
        }
    }

    pub fn is_removal(&self) -> bool {
        self.with_defaults().is_removal()
    }

    pub fn affects_shared_networks(&self) -> bool {
        self.with_defaults().affects_shared_networks()
    }

    pub fn affects_host_port(&self) -> bool {
        self.with_defaults().affects_host_port()
    }

    pub fn concerns_remote(&self) -> bool {
        self.with_defaults().concerns_remote()
    }

    pub fn concerns_service(&self) -> bool {
        self.with_defaults().concerns_service()
    }

    pub(super) fn with_defaults(&self) -> objects::Change {
        let empty = Model::default();
        self.complete(&empty, &empty)
    }
}

impl From<&objects::Change> for Change {
    fn from(change: &objects::Change) -> Self {
        use objects::Change as Source;
        match change {
            Source::EndpointRemoved(old) => Self::EndpointRemoved(project(old)),
            Source::NetworkRemoved(old) => Self::NetworkRemoved(project(old)),
            Source::UplinkRemoved(old) => Self::UplinkRemoved(Arc::clone(old)),
            Source::UplinkAdded(new) => Self::UplinkAdded(Arc::clone(new)),
            Source::UplinkChanged { old, new } => {
                Self::UplinkChanged { old: Arc::clone(old), new: Arc::clone(new) }
            }
            Source::NetworkAdded(new) => Self::NetworkAdded(project(new)),
            Source::NetworkChanged { old, new } => {
                Self::NetworkChanged { old: project(old), new: project(new) }
            }
            Source::EndpointAdded(new) => Self::EndpointAdded(project(new)),
            Source::EndpointChanged { old, new } => {
                Self::EndpointChanged { old: project(old), new: project(new) }
            }
            Source::UnderlayRemoved(old) => Self::UnderlayRemoved(Arc::clone(old)),
            Source::UnderlayAdded(new) => Self::UnderlayAdded(Arc::clone(new)),
            Source::UnderlayChanged { old, new } => {
                Self::UnderlayChanged { old: Arc::clone(old), new: Arc::clone(new) }
            }
            Source::PeerRemoved(old) => Self::PeerRemoved(project(old)),
            Source::PeerAdded(new) => Self::PeerAdded(project(new)),
            Source::PeerChanged { old, new } => {
                Self::PeerChanged { old: project(old), new: project(new) }
            }
            Source::RemoteAdded(new) => Self::RemoteAdded(Arc::clone(new)),
            Source::RemoteChanged { old, new } => {
                Self::RemoteChanged { old: Arc::clone(old), new: Arc::clone(new) }
            }
            Source::RemoteRemoved(old) => Self::RemoteRemoved(Arc::clone(old)),
            Source::ServiceAdded(new) => Self::ServiceAdded(project(new)),
            Source::ServiceChanged { old, new } => {
                Self::ServiceChanged { old: project(old), new: project(new) }
            }
            Source::ServiceRemoved(old) => Self::ServiceRemoved(project(old)),
        }
    }
}
