//! Rules that name containers and domains, and the connection log.

mod compose;
mod docker;
mod domains;
mod engine_mounts;
mod generated;
pub(crate) mod internet;
mod log;
mod lookups;
mod map;
mod probes;
mod projects;
mod proxy;
mod recipes;
mod reference;
mod reuse;
pub(crate) mod service_flows;
mod swarm;
mod zones;
