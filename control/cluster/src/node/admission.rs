//! A host's admission to the cluster: the join secrets, the request to join, the certificates that
//! the managers issue, and the keys that the host builds from them.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use base::clock::since_epoch;
use base::secret_string::SecretString;
use keys::Identity;
use rustls::pki_types::CertificateDer;
use rustls::sign::CertifiedKey;
use serde::{Deserialize, Serialize};

use super::error::Error;
use crate::epoch::Epoch;
use crate::pki::certificate::{self, Authority, HostClaims, der, epoch_of, issued, to_pem};
use crate::records::signed_set::RecordSigner;
use crate::state::members::default_version;
use crate::{HostId, Role};

/// What a joining host sends: the token's secret, and its name, addresses and version.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct JoinRequest {
    pub(crate) secret: SecretString,
    pub(crate) name: String,
    pub(crate) address: SocketAddr,
    pub(crate) underlay: Vec<IpAddr>,
    /// The lowest protocol version that the host supports.
    #[serde(default = "default_version")]
    pub(crate) version: u32,
    /// The highest protocol version that the host supports.
    #[serde(default)]
    pub(crate) max_version: u32,
}

/// A host's ID, role and certificates, as the managers issue them.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Admission {
    pub(crate) host: HostId,
    pub(crate) role: Role,
    /// The CA's certificate, in PEM.
    pub(crate) authority: String,
    /// The host's certificate, in PEM.
    pub(crate) certificate: String,
}

impl Admission {
    pub(crate) fn new(
        authority: &Authority,
        epoch: Epoch,
        peer_cert: &CertificateDer<'_>,
        claims: HostClaims,
    ) -> Result<Self, certificate::Error> {
        let certificate = authority.issue_for_epoch(epoch, peer_cert, claims, since_epoch())?;
        let HostClaims { host, role } = claims;
        Ok(Self { host, role, authority: authority.certificate.clone(), certificate })
    }

    pub(crate) fn epoch(&self) -> Epoch {
        der(&self.certificate).map(|certificate| epoch_of(&certificate)).unwrap_or_default()
    }

    /// When the certificate was issued, in Unix time; zero if the certificate cannot be parsed.
    pub(crate) fn issued_at(&self) -> Duration {
        let read_issue_time = || issued(&der(&self.certificate).ok()?, &der(&self.authority).ok()?);
        read_issue_time().unwrap_or_default()
    }
}

/// The identity certificate, which this host presents before it joins a cluster.
pub(crate) fn self_signed_certificate(identity: &Identity) -> &CertificateDer<'static> {
    &identity.certified.cert[0]
}

/// This host's TLS certificate chain: its cluster certificate, the CA's certificate and its
/// self-signed identity certificate.
pub(crate) fn certified_key(
    admission: &Admission,
    identity: &Identity,
) -> Result<CertifiedKey, Error> {
    let self_signed = self_signed_certificate(identity).clone();
    let chain = vec![der(&admission.certificate)?, der(&admission.authority)?, self_signed];
    let certified = CertifiedKey::new(chain, Arc::clone(&identity.certified.key));
    certified.keys_match()?;
    Ok(certified)
}

/// Creates the signer of this host's records. Its chain has the cluster and identity certificates.
pub(crate) fn signer(admission: &Admission, identity: &Identity) -> Result<RecordSigner, Error> {
    let chain = admission.certificate.clone() + &to_pem(self_signed_certificate(identity));
    Ok(RecordSigner::new(chain, &*identity.certified.key)?)
}

pub(crate) fn new_join_secrets() -> BTreeMap<Role, SecretString> {
    [Role::Worker, Role::Manager].map(|role| (role, new_join_secret())).into()
}

/// Generates a join secret: 128 random bits in hex.
pub(crate) fn new_join_secret() -> SecretString {
    SecretString::random::<16>()
}
