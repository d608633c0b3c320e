//! Authentication of other hosts, shared by TLS and by signed records.
//!
//! A host presents its cluster certificate, the CA's certificate and its self-signed identity. It
//! is accepted if the cluster certificate is valid, or else if the member table has the identity's
//! fingerprint and both certificates are for the same key. Members therefore keep talking to each
//! other with expired certificates, with wrong clocks and during a CA rotation.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use config::Fingerprint;
use keys::identity::fingerprint;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use webpki::EndEntityCert;

use super::certificate::{Error, HostClaims, der, epoch_of};
use crate::Role;
use crate::epoch::Epoch;

/// The CA and the member fingerprints by which this host authenticates others. Clones share them.
#[derive(Debug, Clone)]
pub(crate) struct ClusterTrust(Arc<Mutex<Anchors>>);

#[derive(Debug)]
struct Anchors {
    ca_cert: CertificateDer<'static>,
    members: BTreeMap<[u8; 32], HostClaims>,
    /// The highest recovery epoch of this host and of all hosts that it has authenticated.
    epoch: Epoch,
    /// Whether a manager has presented a different CA certificate since this host last renewed its
    /// own certificate.
    has_seen_other_authority: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Authenticated {
    pub(crate) claims: HostClaims,
    /// The recovery epoch in which the host's certificate was issued.
    pub(crate) epoch: Epoch,
}

impl From<CertificateDer<'static>> for ClusterTrust {
    fn from(ca_cert: CertificateDer<'static>) -> Self {
        let (members, epoch, has_seen_other_authority) = Default::default();
        Self(Arc::new(Mutex::new(Anchors { ca_cert, members, epoch, has_seen_other_authority })))
    }
}

impl ClusterTrust {
    /// Authenticates the owner of `leaf`, which was presented with `chain`, and records its
    /// recovery epoch. If neither the CA nor the member table accepts the certificate, the CA's
    /// verification error is returned.
    pub(crate) fn authenticate(
        &self,
        leaf: &CertificateDer<'_>,
        chain: &[CertificateDer<'_>],
        now: Duration,
    ) -> Result<Authenticated, Error> {
        let mut anchors = self.anchors();
        let mut epoch = epoch_of(leaf);
        let claims = match HostClaims::of(leaf, &anchors.ca_cert, now) {
            Ok(claims) => claims,
            Err(error) => {
                let claims = anchors.member_claims(leaf, chain).ok_or(error)?;
                if claims.role == Role::Worker {
                    // The epoch in an unverified worker certificate is capped. Otherwise a worker
                    // could fake a recovery and so demote the managers.
                    epoch = epoch.min(anchors.epoch);
                } else if let [authority, _] = chain {
                    anchors.has_seen_other_authority |= *authority != anchors.ca_cert;
                }
                claims
            }
        };
        anchors.epoch = anchors.epoch.max(epoch);
        Ok(Authenticated { claims, epoch })
    }

    /// Authenticates a cluster certificate in PEM, optionally followed by the host's self-signed
    /// identity certificate.
    pub(crate) fn authenticate_pem(&self, chain: &str, now: Duration) -> Result<HostClaims, Error> {
        let identity_cert = CertificateDer::pem_slice_iter(chain.as_bytes()).nth(1).transpose()?;
        Ok(self.authenticate(&der(chain)?, identity_cert.as_slice(), now)?.claims)
    }

    /// Sets the trusted members, keyed by the fingerprints of their identity certificates.
    pub(crate) fn set_members(&self, members: impl Iterator<Item = ([u8; 32], HostClaims)>) {
        self.anchors().members = members.collect();
    }

    pub(crate) fn ca_fingerprint(&self) -> Fingerprint {
        fingerprint(&self.anchors().ca_cert)
    }

    /// Replaces the trusted CA certificate. Returns whether it differs from the previous one.
    pub(crate) fn set_authority(&self, authority: CertificateDer<'static>) -> bool {
        let mut anchors = self.anchors();
        anchors.has_seen_other_authority = false;
        std::mem::replace(&mut anchors.ca_cert, authority) != anchors.ca_cert
    }

    pub(crate) fn has_seen_other_authority(&self) -> bool {
        self.anchors().has_seen_other_authority
    }

    pub(crate) fn epoch(&self) -> Epoch {
        self.anchors().epoch
    }

    pub(crate) fn raise_epoch(&self, epoch: Epoch) {
        let mut anchors = self.anchors();
        anchors.epoch = anchors.epoch.max(epoch);
    }

    fn anchors(&self) -> MutexGuard<'_, Anchors> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Anchors {
    /// Looks up the member whose identity certificate is last in `chain`. `None` unless that
    /// certificate has the same public key as `leaf`.
    fn member_claims(
        &self,
        leaf: &CertificateDer<'_>,
        chain: &[CertificateDer<'_>],
    ) -> Option<HostClaims> {
        let identity_cert = chain.last()?;
        let claims = self.members.get(&fingerprint(identity_cert).0)?;
        let public_key = |der| Some(EndEntityCert::try_from(der).ok()?.subject_public_key_info());
        (public_key(leaf)? == public_key(identity_cert)?).then_some(*claims)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::HostId;
    use crate::pki::certificate::{Authority, LIFETIME};
    use crate::state::members::Member;
    use crate::state::view::View;
    use crate::testing::{identity_cert, member};

    const NOW: Duration = Duration::from_secs(1_800_000_000);
    const WORKER: HostClaims = HostClaims { host: HostId(67), role: Role::Worker };
    const MANAGER: HostClaims = HostClaims { host: HostId(1), role: Role::Manager };

    /// Trust anchors with this CA, and with one worker whose identity certificate is pinned.
    fn new_trust(authority: &Authority, worker: &CertificateDer<'_>) -> ClusterTrust {
        let member = Member { fingerprint: fingerprint(worker), ..member(67, Role::Worker) };
        let trust = ClusterTrust::from(der(&authority.certificate).unwrap());
        let view = View { members: [(WORKER.host, member)].into(), ..View::default() };
        trust.set_members(view.identities());
        trust
    }

    #[test]
    fn expired_certificate_is_accepted_only_from_a_current_cluster_member() {
        let (authority, member, removed) =
            (Authority::new().unwrap(), identity_cert(), identity_cert());
        let trust = new_trust(&authority, &member);
        let verify = |key: &CertificateDer<'static>, presented: &CertificateDer<'static>| {
            let leaf = der(&authority.issue(key, WORKER, NOW).unwrap()).unwrap();
            trust.authenticate(&leaf, std::slice::from_ref(presented), NOW + 2 * LIFETIME).ok()
        };
        assert_eq!(verify(&member, &member).map(|host| host.claims), Some(WORKER));
        assert_eq!(verify(&removed, &removed), None);
        assert_eq!(verify(&removed, &member), None, "the identity is for another key");
    }

    #[test]
    fn certificate_from_a_foreign_ca_cannot_grant_the_manager_role_or_raise_the_epoch() {
        let (authority, member) = (Authority::new().unwrap(), identity_cert());
        let trust = new_trust(&authority, &member);
        let authenticate = |issuer: &Authority| {
            let leaf =
                der(&issuer.issue_for_epoch(Epoch(7), &member, MANAGER, NOW).unwrap()).unwrap();
            trust.authenticate(&leaf, std::slice::from_ref(&member), NOW).unwrap()
        };
        let forged = authenticate(&Authority::new().unwrap());
        assert_eq!((forged.claims, forged.epoch, trust.epoch()), (WORKER, Epoch(0), Epoch(0)));
        assert_eq!((authenticate(&authority).claims, trust.epoch()), (MANAGER, Epoch(7)));
    }
}
