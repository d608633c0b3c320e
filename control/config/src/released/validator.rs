//! The released form of an [`Update`], and the methods of [`ObjectValidator`] for released types.

use std::sync::Arc;

use crate::{
    Guest, Network, ObjectValidator, Peer, PeerConfig, Port, PortConfig, Problem, Remote, Service,
    Update,
};

/// An [`Update`] whose endpoints are [`Port`]s.
#[derive(Debug, Clone, PartialEq, Eq)]
#[expect(missing_docs, reason = "`old` and `new` are the object before and after the change")]
pub enum Step {
    /// A peer.
    Peer { old: Option<Peer>, new: Option<Peer> },
    /// An endpoint of this host.
    Endpoint { old: Option<Arc<Port>>, new: Option<Arc<Port>> },
    /// An endpoint of another host.
    Remote { old: Option<Arc<Remote>>, new: Option<Arc<Remote>> },
    /// A service.
    Service { old: Option<Arc<Service>>, new: Option<Arc<Service>> },
}

impl Step {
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

impl From<&Step> for Update {
    fn from(step: &Step) -> Self {
        let to_config = |port: Arc<Port>| Arc::new(PortConfig::from(&*port));
        match step.clone() {
            Step::Peer { old, new } => {
                let to_config = |peer| Arc::new(PeerConfig::from(&peer));
                Self::Peer { old: old.map(to_config), new: new.map(to_config) }
            }
            Step::Endpoint { old, new } => {
                Self::Endpoint { old: old.map(to_config), new: new.map(to_config) }
            }
            Step::Remote { old, new } => Self::Remote { old, new },
            Step::Service { old, new } => {
                let to_config = |spec: Arc<Service>| Arc::new(spec.into());
                Self::Service { old: old.map(to_config), new: new.map(to_config) }
            }
        }
    }
}

impl ObjectValidator {
    /// See [`Self::add_peer_config`].
    pub fn add_peer(&mut self, peer: &Peer) -> Result<(), Vec<Problem>> {
        self.add_peer_config(&peer.into())
    }

    /// See [`Self::add_network_config`].
    pub fn add_network(&mut self, network: &Network) -> Result<(), Vec<Problem>> {
        self.add_network_config(&network.into())
    }

    /// See [`Self::add_port_config`].
    pub fn add_port(&mut self, port: &Port) -> Result<(), Vec<Problem>> {
        self.add_port_config(&port.into())
    }

    /// See [`Self::add_service_config`].
    pub fn add_service(&mut self, service: &Service) -> Result<(), Vec<Problem>> {
        self.add_service_config(&Arc::new(service.clone()).into())
    }

    /// See [`Self::add_standby_config`].
    pub fn add_standby(&mut self, guest: &Guest) -> Result<(), Vec<Problem>> {
        self.add_standby_config(&guest.into())
    }

    /// See [`Self::apply`].
    pub fn step(&mut self, step: &Step) -> Result<(), Vec<Problem>> {
        self.apply(&step.into())
    }
}
