//! TLS certificate verifiers for cluster connections: by the cluster's CA, by join token, and
//! accept-all for the server, which authorizes each request instead.

use std::io;
use std::sync::Arc;

use base::clock::since_epoch;
use base::tls::Trust;
use config::Fingerprint;
use keys::identity::fingerprint;
use rustls::pki_types::CertificateDer;
use rustls::{CertificateError, Error, OtherError};

use super::certificate::HostClaims;
use crate::{HostId, Role};

/// Accepts one given host of the cluster with this CA, or any manager.
#[derive(Debug)]
pub(crate) struct CaVerifier {
    pub(crate) authority: CertificateDer<'static>,
    pub(crate) host: Option<HostId>,
}

impl Trust for CaVerifier {
    fn verify(&self, own: &CertificateDer<'_>, _: &[CertificateDer<'_>]) -> Result<(), Error> {
        admits(own, &self.authority, |pass| match self.host {
            Some(host) => pass.host == host,
            None => pass.role == Role::Manager,
        })
    }
}

/// Accepts managers of the cluster whose CA certificate has this fingerprint.
#[derive(Debug)]
pub(crate) struct TokenVerifier(pub(crate) Fingerprint);

impl Trust for TokenVerifier {
    fn verify(
        &self,
        own: &CertificateDer<'_>,
        issuers: &[CertificateDer<'_>],
    ) -> Result<(), Error> {
        let authority = issuers.iter().find(|issuer| fingerprint(issuer) == self.0);
        let authority = authority.ok_or(CertificateError::UnknownIssuer)?;
        let pass = HostClaims::of(own, authority, since_epoch());
        if pass.is_ok_and(|pass| pass.role == Role::Worker) {
            return Err(Error::Other(OtherError(Arc::new(NotAManager))));
        }
        admits(own, authority, |pass| pass.role == Role::Manager)
    }
}

/// The error of [`TokenVerifier`] for a worker of the right cluster.
#[derive(Debug, thiserror::Error)]
#[error("the contacted host is a worker")]
struct NotAManager;

/// Whether a handshake has failed for that.
pub(crate) fn is_worker_error(error: &io::Error) -> bool {
    let cause = error.get_ref().and_then(|cause| cause.downcast_ref());
    matches!(cause, Some(Error::Other(OtherError(why))) if why.is::<NotAManager>())
}

fn admits(
    own: &CertificateDer<'_>,
    authority: &CertificateDer<'_>,
    is_wanted: impl Fn(&HostClaims) -> bool,
) -> Result<(), Error> {
    let is_good = HostClaims::of(own, authority, since_epoch()).is_ok_and(|pass| is_wanted(&pass));
    if is_good { Ok(()) } else { Err(CertificateError::ApplicationVerificationFailure.into()) }
}

/// Accepts any certificate. The RPC handler checks it for each request.
#[derive(Debug)]
pub(crate) struct AcceptAnyClient;

impl Trust for AcceptAnyClient {
    fn verify(&self, _: &CertificateDer<'_>, _: &[CertificateDer<'_>]) -> Result<(), Error> {
        Ok(())
    }
}
