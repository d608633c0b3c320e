//! TLS certificate verifiers for cluster connections: by the cluster's CA, by join token, and
//! accept-all for the server, which authorizes each request instead.

use std::io;
use std::sync::Arc;

use rustls::pki_types::CertificateDer;
use rustls::{CertificateError, Error, OtherError};

use super::HostId;
use super::certificate::Pass;
use super::roster::Role;
use crate::config::Fingerprint;
use crate::keys::identity::fingerprint;
use crate::switch::since_epoch;
use crate::tls::Trust;

/// Accepts one given host of the cluster with this CA, or any manager.
#[derive(Debug)]
pub(super) struct Trusted {
    pub(super) authority: CertificateDer<'static>,
    pub(super) host: Option<HostId>,
}

impl Trust for Trusted {
    fn verify(&self, own: &CertificateDer<'_>, _: &[CertificateDer<'_>]) -> Result<(), Error> {
        admits(own, &self.authority, |pass| match self.host {
            Some(host) => pass.host == host,
            None => pass.role == Role::Manager,
        })
    }
}

/// Accepts managers of the cluster whose CA certificate has this fingerprint.
#[derive(Debug)]
pub(super) struct ByToken(pub(super) Fingerprint);

impl Trust for ByToken {
    fn verify(
        &self,
        own: &CertificateDer<'_>,
        issuers: &[CertificateDer<'_>],
    ) -> Result<(), Error> {
        let authority = issuers.iter().find(|issuer| fingerprint(issuer) == self.0);
        let authority = authority.ok_or(CertificateError::UnknownIssuer)?;
        let pass = Pass::of(own, authority, since_epoch());
        if pass.is_ok_and(|pass| pass.role == Role::Worker) {
            return Err(Error::Other(OtherError(Arc::new(Worker))));
        }
        admits(own, authority, |pass| pass.role == Role::Manager)
    }
}

/// The error of [`ByToken`] for a worker of the right cluster.
#[derive(Debug, thiserror::Error)]
#[error("the contacted host is a worker")]
struct Worker;

/// Whether a handshake has failed for that.
pub(super) fn has_met_worker(error: &io::Error) -> bool {
    let cause = error.get_ref().and_then(|cause| cause.downcast_ref());
    matches!(cause, Some(Error::Other(OtherError(why))) if why.is::<Worker>())
}

fn admits(
    own: &CertificateDer<'_>,
    authority: &CertificateDer<'_>,
    is_wanted: impl Fn(&Pass) -> bool,
) -> Result<(), Error> {
    let is_good = Pass::of(own, authority, since_epoch()).is_ok_and(|pass| is_wanted(&pass));
    if is_good { Ok(()) } else { Err(CertificateError::ApplicationVerificationFailure.into()) }
}

/// Accepts any certificate. The RPC handler checks it for each request.
#[derive(Debug)]
pub(super) struct Anybody;

impl Trust for Anybody {
    fn verify(&self, _: &CertificateDer<'_>, _: &[CertificateDer<'_>]) -> Result<(), Error> {
        Ok(())
    }
}
