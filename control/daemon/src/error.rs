//! Errors of the daemon: why a start, a reload or a change was refused.

use ::keys::{StartError, identity};
use config::{Problem, Report};
use model::{Origin, PlanError, store};
use switch::SwitchError;
use switch::sa::static_keys;
use thiserror::Error;

use crate::kind::Kind;

/// Maximum number of dependent objects listed in [`Error::InUse`].
pub(crate) const MAX_LISTED_USERS: usize = 5;

/// The reason that a change was refused. Except after [`Error::Switch`], nothing has changed.
#[derive(Debug, Error)]
pub enum Error {
    /// The configuration file is invalid.
    #[error("{0}")]
    Config(#[from] Report),
    /// The object's body is invalid.
    #[error("invalid {kind}: {}", list(problems))]
    Invalid {
        /// The kind of the object.
        kind: Kind,
        /// All validation errors.
        problems: Vec<Problem>,
    },
    /// The keys of the file's `[[sa]]` tables are unusable.
    #[error(transparent)]
    Keys(#[from] static_keys::Error),
    /// This host's certificate cannot be loaded or created.
    #[error(transparent)]
    Identity(#[from] identity::Error),
    /// The key exchange thread cannot start.
    #[error(transparent)]
    Agreement(#[from] StartError),
    /// The stored cluster state cannot be loaded.
    #[error("cluster: {0}")]
    Cluster(#[from] ::cluster::Error),
    /// An object conflicts with another one.
    #[error("`{name}` conflicts with another object: {problem}")]
    Clash {
        /// The name of the requested object, or of another one that it would invalidate.
        name: String,
        /// The first conflict.
        problem: Box<Problem>,
    },
    /// An object of that name exists.
    #[error("{kind} `{name}` is already defined by the {}", origin_name(*origin))]
    Exists {
        /// The kind of the object.
        kind: Kind,
        /// The object's name.
        name: String,
        /// The owner of the existing object.
        origin: Origin,
    },
    /// A process on this host listens on a port that is to be published.
    #[error("host port {port} is in use by {program}: stop it, or publish another port")]
    Occupied {
        /// The listening process.
        program: String,
        /// The port number.
        port: u16,
    },
    /// No object of that name exists.
    #[error("there is no {kind} `{name}`")]
    NotFound {
        /// The kind of the object.
        kind: Kind,
        /// The requested name.
        name: String,
    },
    /// A service has no such backend.
    #[error("the service `{service}` has no backend `{backend}`")]
    NoBackend {
        /// The service's name.
        service: String,
        /// The requested backend.
        backend: String,
    },
    /// The object is defined in the configuration file, so the API cannot change it.
    #[error(
        "the {kind} `{name}` belongs to the configuration file: change it there, then `heddle \
         reload`"
    )]
    OwnedByFile {
        /// The kind of the object.
        kind: Kind,
        /// The object's name.
        name: String,
    },
    /// The peer is a cluster member, so the API cannot change it.
    #[error("the peer `{0}` belongs to this host's cluster: remove it with `heddle cluster rm`")]
    OwnedByCluster(String),
    /// Another host of the cluster owns the service.
    #[error("the service `{service}` belongs to host `{host}` of this cluster: change it there")]
    OwnedByHost {
        /// The service's name.
        service: String,
        /// The owning host's name.
        host: String,
    },
    /// A network of the cluster cannot be changed in this way.
    #[error(
        "the network `{0}` belongs to this host's cluster: its name, addresses, VNI and encryption \
         cannot be modified, and its other keys only when all hosts have protocol version 2"
    )]
    SharedNetwork(String),
    /// An update tried to change an object's name.
    #[error("the {kind} `{name}` can't be renamed to {found}: create a new one")]
    Renamed {
        /// The kind of the object.
        kind: Kind,
        /// The object's name.
        name: String,
        /// The name in the update.
        found: String,
    },
    /// A network or peer still has endpoints, remotes or services.
    #[error("the {kind} `{name}` is in use ({}): remove them first", users.join(", "))]
    InUse {
        /// The kind of the object.
        kind: Kind,
        /// The object's name.
        name: String,
        /// The names of some dependent objects.
        users: Vec<String>,
    },
    /// IDs or addresses cannot be allocated.
    #[error("{}", list(.0))]
    Plan(Vec<PlanError>),
    /// The state store failed.
    #[error(transparent)]
    Store(#[from] store::Error),
    /// The data plane failed.
    #[error(transparent)]
    Switch(SwitchError),
}

pub(crate) fn list<T: ToString>(errors: &[T]) -> String {
    errors.iter().map(ToString::to_string).collect::<Vec<_>>().join("; ")
}

fn origin_name(origin: Origin) -> &'static str {
    match origin {
        Origin::File => "configuration file",
        Origin::Api => "API",
        Origin::Cluster => "cluster",
    }
}
