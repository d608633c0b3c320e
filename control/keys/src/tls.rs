//! TLS 1.3 between two hosts that pin each other's fingerprint, for the key exchange and its
//! exporter secret.
//!
//! Certificates are self-signed and never expire: only the fingerprint identifies a host.

use std::collections::HashSet;
use std::sync::{Arc, PoisonError, RwLock};

use base::tls::{TlsEndpoint, Trust};
use config::Fingerprint;
use rustls::client::ClientConfig;
use rustls::pki_types::CertificateDer;
use rustls::server::ServerConfig;
use rustls::{
    AlertDescription, CertificateError, CommonState, ConnectionCommon, Error, OtherError,
};
use zeroize::Zeroizing;

use super::identity::fingerprint;
use super::secret::Secret;
use super::{Identity, KeyExchangeError};

/// The protocol in a connection (RFC 7301); its figure changes with the messages.
const PROTOCOL: &[u8] = b"heddle-keys/1";
/// What the exporter's output is for (RFC 8446, 7.5; RFC 5705, 4).
const LABEL: &[u8] = b"EXPORTER-heddle-esp";

/// A plaintext record with the fatal alert `certificate_unknown` (RFC 8446, 5.1 and 6). It lets a host
/// whose address is not known yet distinguish the refusal from a network fault.
pub(crate) const REFUSAL_ALERT: [u8; 7] = [21, 3, 3, 0, 2, 2, 46];

/// The fingerprints of the certificates that are accepted.
#[derive(Debug, Default)]
pub(crate) struct PinnedFingerprints(RwLock<HashSet<Fingerprint>>);

/// This host's side of connections.
pub(crate) struct Tls {
    side: TlsEndpoint,
    server: Arc<ServerConfig>,
}

impl PinnedFingerprints {
    pub(crate) fn replace(&self, fingerprints: impl IntoIterator<Item = Fingerprint>) {
        let mut known = self.0.write().unwrap_or_else(PoisonError::into_inner);
        *known = fingerprints.into_iter().collect();
    }

    fn contains(&self, fingerprint: &Fingerprint) -> bool {
        self.0.read().unwrap_or_else(PoisonError::into_inner).contains(fingerprint)
    }
}

impl Trust for PinnedFingerprints {
    fn verify(&self, own: &CertificateDer<'_>, _: &[CertificateDer<'_>]) -> Result<(), Error> {
        let fingerprint = fingerprint(own);
        if self.contains(&fingerprint) {
            return Ok(());
        }
        let stranger = OtherError(Arc::new(UnknownCertificate(fingerprint)));
        Err(CertificateError::Other(stranger).into())
    }
}

impl Tls {
    /// Takes connections of those who are `known`.
    pub(crate) fn new(identity: &Identity, known: Arc<PinnedFingerprints>) -> Result<Self, Error> {
        let side = TlsEndpoint::new(identity.certified.as_ref().clone(), PROTOCOL);
        let server = side.server(known)?;
        Ok(Self { side, server })
    }

    /// For connections that others make.
    pub(crate) fn server(&self) -> Arc<ServerConfig> {
        Arc::clone(&self.server)
    }

    /// For a connection to the host with this fingerprint.
    pub(crate) fn client(&self, peer: Fingerprint) -> Result<Arc<ClientConfig>, Error> {
        let known = PinnedFingerprints::default();
        known.replace([peer]);
        self.side.client(Arc::new(known))
    }
}

/// What both hosts have in common when the handshake is done, and nobody else.
///
/// # Errors
///
/// If the other host speaks another protocol, or the handshake is not done.
pub(crate) fn secret<Role>(connection: &ConnectionCommon<Role>) -> Result<Secret, Error> {
    if connection.alpn_protocol() != Some(PROTOCOL) {
        return Err(Error::NoApplicationProtocol);
    }
    connection.export_keying_material(Zeroizing::new([0; 32]), LABEL, None).map(Secret)
}

/// Who the other host is.
pub(crate) fn peer(connection: &CommonState) -> Result<Fingerprint, Error> {
    let certificate = connection.peer_certificates().and_then(<[_]>::first);
    certificate.map(|certificate| fingerprint(certificate)).ok_or(Error::NoCertificatesPresented)
}

/// What a failed handshake, or the alert that ends a connection, says of the other host.
pub(crate) fn failure(error: &Error) -> KeyExchangeError {
    match error {
        Error::InvalidCertificate(CertificateError::Other(OtherError(source))) => {
            match source.downcast_ref() {
                Some(UnknownCertificate(fingerprint)) => KeyExchangeError::Stranger(*fingerprint),
                None => KeyExchangeError::Tls(error.to_string()),
            }
        }
        Error::AlertReceived(AlertDescription::CertificateUnknown) => KeyExchangeError::Refused,
        _ => KeyExchangeError::Tls(error.to_string()),
    }
}

/// A certificate whose fingerprint is not pinned.
#[derive(Debug, thiserror::Error)]
#[error("unknown certificate with the fingerprint {0}")]
struct UnknownCertificate(Fingerprint);

#[cfg(test)]
mod tests;
