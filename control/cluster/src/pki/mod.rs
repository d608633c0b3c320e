//! The cluster's CA, host certificates, join tokens and TLS verifiers.

pub mod certificate;
pub mod token;
pub(crate) mod trust;
pub(crate) mod verifiers;
