//! Errors of the daemon: why a start, a reload or a change was refused.

use ::keys::{StartError, identity};
use config::{Problem, Report};
use model::{Origin, PlanError, store};
use switch::SwitchError;
use switch::sa::static_keys;
use thiserror::Error;

use crate::kind::Kind;

/// Why a change was refused. But for [`Error::Switch`], nothing has changed.
#[derive(Debug, Error)]
pub enum Error {
    /// The file is wrong.
    #[error("{0}")]
    Config(#[from] Report),
    /// The object is wrong in itself.
    #[error("invalid {kind}: {}", list(problems))]
    Invalid {
        /// What was to be made or changed.
        kind: Kind,
        /// Everything that is wrong with it.
        problems: Vec<Problem>,
    },
    /// The keys of its `[[sa]]` tables can't be used.
    #[error(transparent)]
    Keys(#[from] static_keys::Error),
    /// This host has no certificate by which others know it.
    #[error(transparent)]
    Identity(#[from] identity::Error),
    /// Nobody can agree on keys with others.
    #[error(transparent)]
    Agreement(#[from] StartError),
    /// What this host knows of its cluster can't be taken up.
    #[error("cluster: {0}")]
    Cluster(#[from] ::cluster::Error),
    /// An object would not fit beside the others.
    #[error("`{name}` conflicts with another object: {problem}")]
    Clash {
        /// The object's name: of what was to be made or changed, or of another one.
        name: String,
        /// The first thing that is wrong.
        problem: Box<Problem>,
    },
    /// There is one of that name.
    #[error("{kind} `{name}` is already defined by the {}", place(*origin))]
    Exists {
        /// What was to be made.
        kind: Kind,
        /// Its name.
        name: String,
        /// Whom the other one belongs to.
        origin: Origin,
    },
    /// A program of this host listens to a port that is to be published.
    #[error("host port {port} is in use by {program}: stop it, or publish another port")]
    Occupied {
        /// The program.
        program: String,
        /// The port.
        port: u16,
    },
    /// There is none of that name.
    #[error("there is no {kind} `{name}`")]
    NotFound {
        /// What was asked for.
        kind: Kind,
        /// Its name.
        name: String,
    },
    /// A service has no such backend.
    #[error("the service `{service}` has no backend `{backend}`")]
    NoBackend {
        /// The service's name.
        service: String,
        /// What was to be changed.
        backend: String,
    },
    /// The file names it, and so it owns it.
    #[error(
        "the {kind} `{name}` belongs to the configuration file: change it there, then `heddle \
         reload`"
    )]
    OwnedByFile {
        /// What was to be changed.
        kind: Kind,
        /// Its name.
        name: String,
    },
    /// A host of the cluster is a peer for as long as it belongs to that.
    #[error("the peer `{0}` belongs to this host's cluster: remove it with `heddle cluster rm`")]
    OwnedByCluster(String),
    /// Another host of the cluster has it.
    #[error("the service `{service}` belongs to host `{host}` of this cluster: change it there")]
    OwnedByHost {
        /// Its name.
        service: String,
        /// That host's name.
        host: String,
    },
    /// A network of the cluster cannot be changed in this way.
    #[error(
        "the network `{0}` belongs to this host's cluster: its name, addresses, VNI and encryption \
         cannot be modified, and its other keys only when all hosts have protocol version 2"
    )]
    SharedNetwork(String),
    /// An object keeps its name.
    #[error("the {kind} `{name}` can't be renamed to {found}: create a new one")]
    Renamed {
        /// What was to be changed.
        kind: Kind,
        /// Its name.
        name: String,
        /// What stood for it.
        found: String,
    },
    /// A network or peer has endpoints, or a network services.
    #[error("the {kind} `{name}` is in use ({}): remove them first", users.join(", "))]
    InUse {
        /// What was to be removed.
        kind: Kind,
        /// Its name.
        name: String,
        /// Some of their names.
        users: Vec<String>,
    },
    /// Numbers or addresses can't be had.
    #[error("{}", list(.0))]
    Plan(Vec<PlanError>),
    /// It can't be stored.
    #[error(transparent)]
    Store(#[from] store::Error),
    /// The data plane failed.
    #[error(transparent)]
    Switch(SwitchError),
}

pub(crate) fn list<T: ToString>(errors: &[T]) -> String {
    errors.iter().map(ToString::to_string).collect::<Vec<_>>().join("; ")
}

fn place(origin: Origin) -> &'static str {
    match origin {
        Origin::File => "configuration file",
        Origin::Api => "API",
        Origin::Cluster => "cluster",
    }
}
