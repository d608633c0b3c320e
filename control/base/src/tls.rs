//! Mutual TLS 1.3 between hosts. The caller supplies the policy for which certificates to trust.
//!
//! The peer's handshake signature (RFC 8446, 4.4.3), which proves that it holds the certificate's
//! private key, is always verified. Sessions are never resumed, so each connection has its own key
//! exchange: X25519MLKEM768 if both sides support it.

use std::fmt::Debug;
use std::sync::{Arc, PoisonError, RwLock};

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{ClientConfig, ResolvesClientCert, Resumption};
use rustls::crypto::aws_lc_rs::{default_provider, kx_group};
use rustls::crypto::{
    CryptoProvider, GetRandomFailed, SecureRandom, WebPkiSupportedAlgorithms,
    verify_tls13_signature,
};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{ClientHello, NoServerSessionStorage, ResolvesServerCert, ServerConfig};
use rustls::sign::CertifiedKey;
use rustls::version::TLS13;
use rustls::{DigitallySignedStruct, DistinguishedName, Error, PeerIncompatible, SignatureScheme};

use crate::random::fill_fresh;

/// The policy that decides which peer certificates to trust.
pub trait Trust: Debug + Send + Sync + 'static {
    /// Verifies a peer's certificate and its issuer chain.
    fn verify(&self, leaf: &CertificateDer<'_>, chain: &[CertificateDer<'_>]) -> Result<(), Error>;
}

/// This host's TLS configuration for one application protocol (ALPN, RFC 7301).
#[derive(Clone)]
pub struct TlsEndpoint {
    provider: Arc<CryptoProvider>,
    resolver: Arc<CertResolver>,
    alpn_protocol: &'static [u8],
}

/// The certificate that this host presents in new connections.
#[derive(Debug)]
struct CertResolver(RwLock<Arc<CertifiedKey>>);

/// The source of a hello's random value, on which all keys of the connection depend. AWS-LC's
/// generator alone can repeat its output after the restore of a memory snapshot.
#[derive(Debug)]
struct FreshRandom;

impl SecureRandom for FreshRandom {
    fn fill(&self, bytes: &mut [u8]) -> Result<(), GetRandomFailed> {
        fill_fresh(bytes).map_err(|_| GetRandomFailed)
    }
}

impl TlsEndpoint {
    /// Creates a TLS configuration that presents the certificate `certified` and negotiates
    /// `alpn_protocol` by ALPN.
    pub fn new(certified: CertifiedKey, alpn_protocol: &'static [u8]) -> Self {
        let kx_groups = vec![kx_group::X25519MLKEM768, kx_group::X25519];
        let provider = Arc::new(CryptoProvider {
            kx_groups,
            secure_random: &FreshRandom,
            ..default_provider()
        });
        let resolver = Arc::new(CertResolver(RwLock::new(Arc::new(certified))));
        Self { provider, resolver, alpn_protocol }
    }

    /// Replaces the certificate for all later connections.
    pub fn show(&self, certified: CertifiedKey) {
        *self.resolver.0.write().unwrap_or_else(PoisonError::into_inner) = Arc::new(certified);
    }

    /// The configuration for inbound connections.
    pub fn server(&self, trust: Arc<dyn Trust>) -> Result<Arc<ServerConfig>, Error> {
        let mut config = ServerConfig::builder_with_provider(Arc::clone(&self.provider))
            .with_protocol_versions(&[&TLS13])?
            .with_client_cert_verifier(self.verifier(trust))
            .with_cert_resolver(Arc::clone(&self.resolver) as _);
        config.alpn_protocols = vec![self.alpn_protocol.to_vec()];
        config.session_storage = Arc::new(NoServerSessionStorage {});
        config.send_tls13_tickets = 0;
        Ok(Arc::new(config))
    }

    /// The configuration for outbound connections.
    pub fn client(&self, trust: Arc<dyn Trust>) -> Result<Arc<ClientConfig>, Error> {
        let mut config = ClientConfig::builder_with_provider(Arc::clone(&self.provider))
            .with_protocol_versions(&[&TLS13])?
            .dangerous()
            .with_custom_certificate_verifier(self.verifier(trust))
            .with_client_cert_resolver(Arc::clone(&self.resolver) as _);
        config.alpn_protocols = vec![self.alpn_protocol.to_vec()];
        config.resumption = Resumption::disabled();
        config.enable_sni = false;
        Ok(Arc::new(config))
    }

    fn verifier(&self, trust: Arc<dyn Trust>) -> Arc<Verifier> {
        Arc::new(Verifier { trust, algorithms: self.provider.signature_verification_algorithms })
    }
}

impl CertResolver {
    fn certified_key(&self) -> Arc<CertifiedKey> {
        Arc::clone(&self.0.read().unwrap_or_else(PoisonError::into_inner))
    }
}

impl ResolvesServerCert for CertResolver {
    fn resolve(&self, _: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(self.certified_key())
    }
}

impl ResolvesClientCert for CertResolver {
    fn resolve(&self, _: &[&[u8]], _: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        Some(self.certified_key())
    }

    fn has_certs(&self) -> bool {
        true
    }
}

#[derive(Debug)]
struct Verifier {
    trust: Arc<dyn Trust>,
    algorithms: WebPkiSupportedAlgorithms,
}

/// Implements the handshake signature checks, which are the same in the client and the server
/// verifier.
macro_rules! verify_signatures {
    () => {
        fn verify_tls12_signature(
            &self,
            _: &[u8],
            _: &CertificateDer<'_>,
            _: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            Err(PeerIncompatible::Tls12NotOffered.into())
        }

        fn verify_tls13_signature(
            &self,
            message: &[u8],
            certificate: &CertificateDer<'_>,
            signature: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            verify_tls13_signature(message, certificate, signature, &self.algorithms)
        }

        fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
            self.algorithms.supported_schemes()
        }
    };
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        issuers: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        self.trust.verify(end_entity, issuers).map(|()| ServerCertVerified::assertion())
    }

    verify_signatures!();
}

impl ClientCertVerifier for Verifier {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        issuers: &[CertificateDer<'_>],
        _: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        self.trust.verify(end_entity, issuers).map(|()| ClientCertVerified::assertion())
    }

    verify_signatures!();
}
