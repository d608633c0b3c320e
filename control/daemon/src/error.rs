//! Errors of the daemon: why a start, a reload or a change was refused.

use ::keys::{StartError, identity};
use base::join_errors;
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
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum Error {
    #[error("{0}")]
    Config(#[from] Report),
    #[error("{}", join_errors(problems))]
    Invalid { kind: Kind, problems: Vec<Problem> },
    /// The keys of the file's `[[sa]]` tables are unusable.
    #[error(transparent)]
    Keys(#[from] static_keys::Error),
    /// This host's certificate cannot be loaded or created.
    #[error(transparent)]
    Identity(#[from] identity::Error),
    /// The key exchange thread cannot start.
    #[error(transparent)]
    Agreement(#[from] StartError),
    #[error("cluster: {0}")]
    Cluster(#[from] ::cluster::Error),
    #[error("`{name}` would be invalid: {problem}")]
    Clash {
        /// The name of the object in the request, or of another object that the request would make
        /// invalid.
        name: String,
        /// The first conflict.
        problem: Box<Problem>,
    },
    #[error("the {kind} `{name}` already exists{}", place_of(*origin))]
    Exists { kind: Kind, name: String, origin: Origin },
    #[error("host port {port} is in use by {program}: stop it, or publish another port")]
    Occupied { program: String, port: u16 },
    #[error("there is no {kind} `{name}`")]
    NotFound { kind: Kind, name: String },
    #[error("the service `{service}` has no backend `{backend}`")]
    NoBackend { service: String, backend: String },
    #[error(
        "the {kind} `{name}` belongs to the configuration file: change it there, then `heddle \
         reload`"
    )]
    OwnedByFile { kind: Kind, name: String },
    #[error("the peer `{0}` belongs to this host's cluster: remove it with `heddle cluster rm`")]
    OwnedByCluster(String),
    #[error("the service `{service}` belongs to host `{host}` of this cluster: change it there")]
    OwnedByHost { service: String, host: String },
    #[error(
        "the swarm decides which tasks of the service `{0}` drain: use `docker node update \
         --availability drain`, or `docker service scale`"
    )]
    OwnedBySwarm(String),
    #[error(
        "the network `{0}` belongs to this host's cluster: its name, addresses, VNI and encryption \
         cannot be modified"
    )]
    SharedNetwork(String),
    #[error("other hosts would ignore the service `{service}`: {cause}")]
    Unshareable { service: String, cause: String },
    #[error("the {kind} `{name}` can't be renamed to {found}: create a new one")]
    Renamed { kind: Kind, name: String, found: String },
    #[error("the {kind} `{name}` is in use ({}): remove them first", users.join(", "))]
    InUse { kind: Kind, name: String, users: Vec<String> },
    #[error(
        "the file would disconnect the {kind} `{name}`, which was created at run time: {problem}. \
         Change or remove that first"
    )]
    Disconnects { kind: Kind, name: String, problem: Box<Problem> },
    #[error("no reload awaits a confirmation")]
    NothingToConfirm,
    #[error("the time for the confirmation has run out: repeat the reload")]
    LateConfirmation,
    #[error("a change of `host.state` cannot be rolled back: reload it while no timer runs")]
    UnconfirmableState,
    /// IDs or addresses cannot be allocated.
    #[error("{}", join_errors(.0))]
    Plan(Vec<PlanError>),
    #[error(transparent)]
    State(#[from] base::state_files::Unreadable),
    #[error(
        "the networks {0} are still on the device `heddle-out`: run `heddle migrate-networks` of \
         version 0.6.0 first"
    )]
    SharedLink(String),
    #[error(transparent)]
    Store(#[from] store::Error),
    #[error(transparent)]
    Switch(SwitchError),
}

fn place_of(origin: Origin) -> &'static str {
    match origin {
        Origin::File => " in the configuration file",
        Origin::Api => "",
        Origin::Cluster => " in the cluster",
    }
}
