//! TLS certificate verifiers for cluster connections: by the cluster's CA, by join token, and
//! accept-all for the server, which authorizes each request instead.

use std::io;
use std::sync::Arc;

use base::clock::since_epoch;
use base::tls::Trust;
use config::Fingerprint;
use keys::identity::fingerprint;
use rustls::pki_types::CertificateDer;
use rustls::{Error, OtherError};

use super::certificate::{self, HostClaims};
use super::trust::{Authenticated, ClusterTrust};
use crate::{HostId, Role};

/// A TLS verifier that accepts only the certificate of `host` or, if that is `None`, of any manager
/// of the newest recovery epoch.
#[derive(Debug)]
pub(crate) struct CaVerifier {
    pub(crate) trust: ClusterTrust,
    pub(crate) host: Option<HostId>,
}

impl Trust for CaVerifier {
    fn verify(&self, leaf: &CertificateDer<'_>, chain: &[CertificateDer<'_>]) -> Result<(), Error> {
        let peer = self.trust.authenticate(leaf, chain, since_epoch());
        let Authenticated { claims, epoch } = peer.map_err(Rejection::Certificate)?;
        Err(match self.host {
            Some(host) if claims.host != host => Rejection::OtherHost(claims.host),
            None if claims.role != Role::Manager => Rejection::NoManager,
            None if epoch < self.trust.epoch() => Rejection::OldEpoch,
            _ => return Ok(()),
        }
        .into())
    }
}

/// Accepts managers of the cluster whose CA certificate has this fingerprint.
#[derive(Debug)]
pub(crate) struct TokenVerifier(pub(crate) Fingerprint);

impl Trust for TokenVerifier {
    fn verify(&self, leaf: &CertificateDer<'_>, chain: &[CertificateDer<'_>]) -> Result<(), Error> {
        let authority = chain.iter().find(|issuer| fingerprint(issuer) == self.0);
        let authority = authority.ok_or(Rejection::OtherToken)?;
        let claims = HostClaims::of(leaf, authority, since_epoch());
        match claims.map_err(Rejection::Certificate)?.role {
            Role::Manager => Ok(()),
            Role::Worker => Err(Rejection::Worker.into()),
        }
    }
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum Rejection {
    #[error("{}", .0.describe_rejection("that host"))]
    Certificate(certificate::Error),
    #[error(
        "its CA certificate is not the token's: the token is of another cluster, or older than the \
         last CA rotation"
    )]
    OtherToken,
    #[error("host {0} is at that address")]
    OtherHost(HostId),
    #[error("that host is not a manager")]
    NoManager,
    #[error("that host was a manager before the cluster's last recovery")]
    OldEpoch,
    /// A joining host has contacted a worker. Unlike with `NoManager`, it does not retry.
    #[error("that host is a worker")]
    Worker,
}

impl Rejection {
    /// The rejection that caused a handshake error, if any.
    pub(crate) fn from_io_error(error: &io::Error) -> Option<&Self> {
        match error.get_ref()?.downcast_ref()? {
            Error::Other(OtherError(reason)) => reason.downcast_ref(),
            _ => None,
        }
    }
}

impl From<Rejection> for Error {
    fn from(rejection: Rejection) -> Self {
        Self::Other(OtherError(Arc::new(rejection)))
    }
}

/// Accepts any certificate. The RPC handler checks it for each request.
#[derive(Debug)]
pub(crate) struct AcceptAnyClient;

impl Trust for AcceptAnyClient {
    fn verify(&self, _: &CertificateDer<'_>, _: &[CertificateDer<'_>]) -> Result<(), Error> {
        Ok(())
    }
}
