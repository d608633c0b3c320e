//! A change to a single object, which can be validated and planned incrementally.

use std::sync::Arc;

/// One object made at run time that comes, goes, or takes the place of one of the same name. At
/// least one side is there.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Step {
    /// Another host.
    Peer {
        /// As it was.
        old: Option<crate::Peer>,
        /// As it is to be.
        new: Option<crate::Peer>,
    },
    /// An endpoint of this host.
    Endpoint {
        /// As it was.
        old: Option<Arc<crate::Port>>,
        /// As it is to be.
        new: Option<Arc<crate::Port>>,
    },
    /// An endpoint of another host.
    Remote {
        /// As it was.
        old: Option<Arc<crate::Remote>>,
        /// As it is to be.
        new: Option<Arc<crate::Remote>>,
    },
    /// A service.
    Service {
        /// As it was.
        old: Option<Arc<crate::Service>>,
        /// As it is to be.
        new: Option<Arc<crate::Service>>,
    },
}

impl Step {
    /// The way back.
    pub fn inverse(self) -> Self {
        match self {
            Self::Peer { old, new } => Self::Peer { old: new, new: old },
            Self::Endpoint { old, new } => Self::Endpoint { old: new, new: old },
            Self::Remote { old, new } => Self::Remote { old: new, new: old },
            Self::Service { old, new } => Self::Service { old: new, new: old },
        }
    }
}
