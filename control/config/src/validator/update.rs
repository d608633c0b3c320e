//! A change to a single object, which can be validated and planned incrementally.

use std::sync::Arc;

use crate::{PeerConfig, PortConfig, Remote, ServiceConfig};

/// The creation, removal or replacement of one run-time object. At least one of `old` and `new` is
/// set.
#[derive(Debug, Clone, PartialEq, Eq)]
#[expect(missing_docs, reason = "`old` and `new` are the object before and after the change")]
pub enum Update {
    /// A peer.
    Peer { old: Option<Arc<PeerConfig>>, new: Option<Arc<PeerConfig>> },
    /// An endpoint of this host.
    Endpoint { old: Option<Arc<PortConfig>>, new: Option<Arc<PortConfig>> },
    /// An endpoint of another host.
    Remote { old: Option<Arc<Remote>>, new: Option<Arc<Remote>> },
    /// A service.
    Service { old: Option<Arc<ServiceConfig>>, new: Option<Arc<ServiceConfig>> },
}

impl Update {
    /// The change that undoes this one.
    pub fn inverse(self) -> Self {
        match self {
            Self::Peer { old, new } => Self::Peer { old: new, new: old },
            Self::Endpoint { old, new } => Self::Endpoint { old: new, new: old },
            Self::Remote { old, new } => Self::Remote { old: new, new: old },
            Self::Service { old, new } => Self::Service { old: new, new: old },
        }
    }
}
