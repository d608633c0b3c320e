//! Tests of TLS handshakes in memory.

use rustls::client::ResolvesClientCert;
use rustls::sign::CertifiedKey;
use rustls::{
    ClientConnection, HandshakeKind, NamedGroup, ServerConnection, SideData, SignatureScheme,
};

use super::*;
use crate::testing::new_identity;

struct Host {
    identity: Identity,
    tls: Tls,
}

impl Host {
    fn new(identity: Identity) -> Self {
        Self { tls: Tls::new(&identity).unwrap(), identity }
    }

    /// Two hosts that have pinned each other's fingerprint.
    fn pair() -> (Self, Self) {
        let (host_a, host_b) = (Self::new(new_identity()), Self::new(new_identity()));
        host_a.tls.pin_fingerprints([host_b.identity.fingerprint()]);
        host_b.tls.pin_fingerprints([host_a.identity.fingerprint()]);
        (host_a, host_b)
    }

    /// A host that has this host's certificate, but not its key.
    fn impostor(&self) -> Self {
        let other_identity = new_identity();
        let (certificate, key) =
            (self.identity.certified.cert.clone(), &other_identity.certified.key);
        let certified = CertifiedKey::new(certificate, Arc::clone(key));
        let fingerprint = self.identity.fingerprint();
        Self::new(Identity { certified: Arc::new(certified), fingerprint })
    }
}

/// The result of a handshake: the client and server connections, or the error of each side.
type Handshake = Result<(ClientConnection, ServerConnection), Box<[Option<Error>; 2]>>;

fn connect(client: &Host, server: &Host) -> Handshake {
    handshake(client.tls.client_config(server.identity.fingerprint()).unwrap(), server)
}

fn handshake(client: Arc<ClientConfig>, server: &Host) -> Handshake {
    let mut client = ClientConnection::new(client, "192.0.2.12".try_into().unwrap()).unwrap();
    let mut server = ServerConnection::new(Arc::clone(&server.tls.server)).unwrap();
    let mut errors = [None, None];
    while client.wants_write() || server.wants_write() {
        let mut records = Vec::new();
        client.write_tls(&mut records).unwrap();
        read(&mut server, &records, &mut errors[1]);
        records.clear();
        server.write_tls(&mut records).unwrap();
        read(&mut client, &records, &mut errors[0]);
    }
    if errors == [None, None] { Ok((client, server)) } else { Err(Box::new(errors)) }
}

fn read<T: SideData>(end: &mut ConnectionCommon<T>, mut records: &[u8], error: &mut Option<Error>) {
    while !records.is_empty() && error.is_none() {
        end.read_tls(&mut records).unwrap();
        *error = end.process_new_packets().err();
    }
}

#[test]
fn exporter_secret_is_shared_and_unique_per_connection() {
    let (host_a, host_b) = Host::pair();
    let mut seen_secrets = HashSet::new();
    for (from, to) in [(&host_a, &host_b), (&host_a, &host_b), (&host_b, &host_a)] {
        let (client, server) = connect(from, to).unwrap();
        let [client_secret, server_secret] =
            [export_secret(&client).unwrap(), export_secret(&server).unwrap()];
        assert_eq!(*client_secret.0, *server_secret.0);
        assert!(seen_secrets.insert(*client_secret.0));
        assert_eq!(peer_fingerprint(&client), Ok(to.identity.fingerprint()));
        assert_eq!(peer_fingerprint(&server), Ok(from.identity.fingerprint()));
        let kx_group = client.negotiated_key_exchange_group().unwrap().name();
        assert_eq!(kx_group, NamedGroup::X25519MLKEM768);
        assert_eq!(client.handshake_kind(), Some(HandshakeKind::Full));
    }
}

#[test]
fn certificate_without_its_private_key_is_rejected() {
    let (host_a, host_b) = Host::pair();
    let impostor = host_b.impostor();
    impostor.tls.pin_fingerprints([host_a.identity.fingerprint()]);
    let [error, _] = *connect(&host_a, &impostor).map(drop).unwrap_err();
    let bad_signature = Error::InvalidCertificate(CertificateError::BadSignature);
    assert_eq!(error, Some(bad_signature.clone()));
    let [_, error] = *connect(&impostor, &host_a).map(drop).unwrap_err();
    assert_eq!(error, Some(bad_signature));
}

#[derive(Debug)]
struct NoCertificate;

impl ResolvesClientCert for NoCertificate {
    fn resolve(&self, _: &[&[u8]], _: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        None
    }

    fn has_certs(&self) -> bool {
        false
    }
}

#[test]
fn client_without_a_certificate_is_refused() {
    let (host_a, host_b) = Host::pair();
    let mut client = host_a.tls.client_config(host_b.identity.fingerprint()).unwrap();
    Arc::make_mut(&mut client).client_auth_cert_resolver = Arc::new(NoCertificate);
    let [_, error] = *handshake(client, &host_b).map(drop).unwrap_err();
    assert_eq!(error, Some(Error::NoCertificatesPresented));
}

#[test]
fn tls_secret_export_fails_if_alpn_was_not_negotiated() {
    let (host_a, host_b) = Host::pair();
    let mut client = host_a.tls.client_config(host_b.identity.fingerprint()).unwrap();
    Arc::make_mut(&mut client).alpn_protocols = Vec::new();
    let (client, server) = handshake(client, &host_b).unwrap();
    assert_eq!(export_secret(&client).map(drop), Err(Error::NoApplicationProtocol));
    assert_eq!(export_secret(&server).map(drop), Err(Error::NoApplicationProtocol));
}
