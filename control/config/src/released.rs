//! The types and functions of earlier releases. `tests/released` lists what has to stay.
//!
//! Callers construct [`Config`](crate::Config), [`Host`](crate::Host), [`Network`](crate::Network)
//! and [`Port`](crate::Port) from literals, so these cannot gain a field. Each converts to and from
//! its counterpart with all keys, and a new key needs no change here.

pub(crate) mod device;
pub(crate) mod file;
pub(crate) mod host;
pub(crate) mod network;
pub(crate) mod peer;
pub(crate) mod port;
pub(crate) mod routing;
#[cfg(test)]
mod tests;
pub(crate) mod validator;
