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

/// The ALPN name (RFC 7301). Its number is the version of the messages.
const ALPN_PROTOCOL: &[u8] = b"heddle-keys/1";
/// The exporter label (RFC 8446, 7.5; RFC 5705, 4).
const EXPORTER_LABEL: &[u8] = b"EXPORTER-heddle-esp";

/// A plaintext TLS record with the fatal alert `certificate_unknown` (RFC 8446, 5.1 and 6). It is
/// sent to unknown addresses, so that a new host can tell a refusal from a network fault.
pub(crate) const REFUSAL_ALERT: [u8; 7] = [21, 3, 3, 0, 2, 2, 46];

#[derive(Debug, Default)]
struct PinnedFingerprints(RwLock<HashSet<Fingerprint>>);

pub(crate) struct Tls {
    endpoint: TlsEndpoint,
    pinned: Arc<PinnedFingerprints>,
    /// The fingerprint of the certificate that this host presents.
    pub(crate) fingerprint: Fingerprint,
    /// The server configuration, which accepts only clients whose certificates are
    /// [pinned](Self::pin_fingerprints).
    pub(crate) server: Arc<ServerConfig>,
}

impl Trust for PinnedFingerprints {
    fn verify(&self, leaf: &CertificateDer<'_>, _: &[CertificateDer<'_>]) -> Result<(), Error> {
        let fingerprint = fingerprint(leaf);
        if self.0.read().unwrap_or_else(PoisonError::into_inner).contains(&fingerprint) {
            return Ok(());
        }
        let unknown_cert_error = OtherError(Arc::new(UnknownCertificate(fingerprint)));
        Err(CertificateError::Other(unknown_cert_error).into())
    }
}

impl Tls {
    pub(crate) fn new(identity: &Identity) -> Result<Self, Error> {
        Self::with_pins(identity, Arc::default())
    }

    /// Another identity of this host, which shares the pinned fingerprints.
    pub(crate) fn with_identity(&self, identity: &Identity) -> Result<Self, Error> {
        Self::with_pins(identity, Arc::clone(&self.pinned))
    }

    fn with_pins(identity: &Identity, pinned: Arc<PinnedFingerprints>) -> Result<Self, Error> {
        let endpoint = TlsEndpoint::new(identity.certified.as_ref().clone(), ALPN_PROTOCOL);
        let server = endpoint.server(Arc::clone(&pinned) as _)?;
        Ok(Self { endpoint, pinned, fingerprint: identity.fingerprint(), server })
    }

    /// Replaces the fingerprints that the server accepts.
    pub(crate) fn pin_fingerprints(&self, fingerprints: impl IntoIterator<Item = Fingerprint>) {
        let mut pinned = self.pinned.0.write().unwrap_or_else(PoisonError::into_inner);
        *pinned = fingerprints.into_iter().collect();
    }

    /// A client configuration that accepts only the host with this fingerprint.
    pub(crate) fn client_config(&self, peer: Fingerprint) -> Result<Arc<ClientConfig>, Error> {
        self.endpoint.client(Arc::new(PinnedFingerprints(RwLock::new([peer].into()))))
    }
}

/// Exports the shared secret of a completed handshake.
/// It fails if ALPN selected another protocol, or the handshake is not complete.
pub(crate) fn export_secret<Role>(connection: &ConnectionCommon<Role>) -> Result<Secret, Error> {
    if connection.alpn_protocol() != Some(ALPN_PROTOCOL) {
        return Err(Error::NoApplicationProtocol);
    }
    connection.export_keying_material(Zeroizing::new([0; 32]), EXPORTER_LABEL, None).map(Secret)
}

pub(crate) fn peer_fingerprint(connection: &CommonState) -> Result<Fingerprint, Error> {
    let certificate = connection.peer_certificates().and_then(<[_]>::first);
    certificate.map(|certificate| fingerprint(certificate)).ok_or(Error::NoCertificatesPresented)
}

pub(crate) fn classify_failure(error: &Error) -> KeyExchangeError {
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

#[derive(Debug, thiserror::Error)]
#[error("unknown certificate with the fingerprint {0}")]
struct UnknownCertificate(Fingerprint);

#[cfg(test)]
mod tests;
