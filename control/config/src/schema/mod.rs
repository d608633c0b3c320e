//! Every configuration key with its type, default and description. The readers find unknown keys
//! with these tables, and the JSON schema and `heddle.toml(5)` are generated from them.

mod host;
mod network;
mod port;
pub(crate) mod reference;
mod root;
mod service;
pub(crate) mod shape;
mod suggest;
mod underlay;

pub(crate) use host::{CLUSTER, HOST, OUTSIDE};
pub(crate) use network::DNS;
pub use network::NETWORK;
pub(crate) use port::{LIMITS, MIRROR, RATES};
pub use port::{PORT, REMOTE};
pub(crate) use root::ROOT;
pub use service::SERVICE;
pub(crate) use service::{BACKEND, HEALTH, IDLE, IN_SERVICE, SERVICE_PORT};
pub use shape::Schema;
pub(crate) use suggest::nearest;
pub use underlay::PEER;
pub(crate) use underlay::{ENCRYPTION, ROTATE, SA, UNDERLAY};
