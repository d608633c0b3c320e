//! Tests of TLS handshakes in memory.

use rustls::client::ResolvesClientCert;
use rustls::pki_types::ServerName;
use rustls::sign::CertifiedKey;
use rustls::{ClientConnection, HandshakeKind, NamedGroup, ServerConnection, SignatureScheme};

use super::*;

/// A host that takes connections of those who are known to it.
struct Host {
    identity: Identity,
    known: Arc<PinnedFingerprints>,
    tls: Tls,
}

impl Host {
    fn new() -> Self {
        let directory = tempfile::tempdir().unwrap();
        Self::with(Identity::open(directory.path()).unwrap())
    }

    fn with(identity: Identity) -> Self {
        let known = Arc::new(PinnedFingerprints::default());
        let tls = Tls::new(&identity, Arc::clone(&known)).unwrap();
        Self { identity, known, tls }
    }

    /// Two hosts that know each other.
    fn pair() -> (Self, Self) {
        let (one, other) = (Self::new(), Self::new());
        one.known.replace([other.identity.fingerprint()]);
        other.known.replace([one.identity.fingerprint()]);
        (one, other)
    }

    /// Somebody who has copied this host's certificate, but not its key.
    fn impostor(&self) -> Self {
        let own = Self::new().identity;
        let (certificate, key) = (self.identity.certified.cert.clone(), &own.certified.key);
        let certified = CertifiedKey::new(certificate, Arc::clone(key));
        let fingerprint = self.identity.fingerprint();
        Self::with(Identity { certified: Arc::new(certified), fingerprint })
    }
}

type Ends = (ClientConnection, ServerConnection);

fn name() -> ServerName<'static> {
    ServerName::from(std::net::IpAddr::from([192, 0, 2, 12]))
}

/// Connects to a server that is to be `expected`. What each side says of a failure.
fn connect(client: &Host, server: &Host, expected: &Host) -> Result<Ends, Box<[Option<Error>; 2]>> {
    let config = client.tls.client(expected.identity.fingerprint()).unwrap();
    talk(config, server.tls.server())
}

fn talk(
    client: Arc<ClientConfig>,
    server: Arc<ServerConfig>,
) -> Result<Ends, Box<[Option<Error>; 2]>> {
    let mut client = ClientConnection::new(client, name()).unwrap();
    let mut server = ServerConnection::new(server).unwrap();
    let mut errors = [None, None];
    while client.wants_write() || server.wants_write() {
        let mut wire = Vec::new();
        client.write_tls(&mut wire).unwrap();
        read(&mut server, &wire, &mut errors[1]);
        wire.clear();
        server.write_tls(&mut wire).unwrap();
        read(&mut client, &wire, &mut errors[0]);
    }
    if errors == [None, None] { Ok((client, server)) } else { Err(Box::new(errors)) }
}

fn read<TlsEndpoint>(
    connection: &mut ConnectionCommon<TlsEndpoint>,
    mut wire: &[u8],
    error: &mut Option<Error>,
) where
    TlsEndpoint: rustls::SideData,
{
    while !wire.is_empty() && error.is_none() {
        connection.read_tls(&mut wire).unwrap();
        *error = connection.process_new_packets().err();
    }
}

#[test]
fn both_hosts_have_the_same_secret_and_each_connection_another_one() {
    let (one, other) = Host::pair();
    let mut seen = HashSet::new();
    for (from, to) in [(&one, &other), (&one, &other), (&other, &one)] {
        let (client, server) = connect(from, to, to).unwrap();
        let [own, theirs] = [secret(&client).unwrap(), secret(&server).unwrap()];
        assert_eq!(*own.0, *theirs.0);
        assert!(seen.insert(*own.0));
        assert_eq!(peer(&client), Ok(to.identity.fingerprint()));
        assert_eq!(peer(&server), Ok(from.identity.fingerprint()));
        let group = client.negotiated_key_exchange_group().unwrap().name();
        assert_eq!(group, NamedGroup::X25519MLKEM768);
        assert_eq!(client.handshake_kind(), Some(HandshakeKind::Full));
    }
}

#[test]
fn another_host_at_the_address_is_named() {
    let (one, other) = Host::pair();
    let stranger = Host::new();
    stranger.known.replace([one.identity.fingerprint()]);
    let [error, alert] = *connect(&one, &stranger, &other).map(drop).unwrap_err();
    assert_eq!(
        failure(&error.unwrap()),
        KeyExchangeError::Stranger(stranger.identity.fingerprint())
    );
    assert_eq!(failure(&alert.unwrap()), KeyExchangeError::Refused);
}

/// Also one that was known a moment ago.
#[test]
fn strangers_are_refused_and_told_so() {
    let (one, other) = Host::pair();
    other.known.replace([]);
    let [alert, error] = *connect(&one, &other, &other).map(drop).unwrap_err();
    assert_eq!(failure(&alert.unwrap()), KeyExchangeError::Refused);
    assert_eq!(failure(&error.unwrap()), KeyExchangeError::Stranger(one.identity.fingerprint()));
}

#[test]
fn a_certificate_is_nothing_without_its_key() {
    let (one, other) = Host::pair();
    let impostor = other.impostor();
    impostor.known.replace([one.identity.fingerprint()]);
    let [error, _] = *connect(&one, &impostor, &other).map(drop).unwrap_err();
    let bad = Error::InvalidCertificate(CertificateError::BadSignature);
    assert_eq!(error, Some(bad.clone()));
    let [_, error] = *connect(&impostor, &one, &one).map(drop).unwrap_err();
    assert_eq!(error, Some(bad));
}

/// What somebody shows who has no certificate.
#[derive(Debug)]
struct Nothing;

impl ResolvesClientCert for Nothing {
    fn resolve(&self, _: &[&[u8]], _: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        None
    }

    fn has_certs(&self) -> bool {
        false
    }
}

#[test]
fn who_shows_no_certificate_is_refused() {
    let (one, other) = Host::pair();
    one.known.replace([other.identity.fingerprint()]);
    let mut client = one.tls.client(other.identity.fingerprint()).unwrap();
    Arc::make_mut(&mut client).client_auth_cert_resolver = Arc::new(Nothing);
    let [_, error] = *talk(client, other.tls.server()).map(drop).unwrap_err();
    assert_eq!(error, Some(Error::NoCertificatesPresented));
}

#[test]
fn a_connection_for_something_else_has_no_secret() {
    let (one, other) = Host::pair();
    let mut client = one.tls.client(other.identity.fingerprint()).unwrap();
    Arc::make_mut(&mut client).alpn_protocols = Vec::new();
    let (client, server) = talk(client, other.tls.server()).unwrap();
    assert_eq!(secret(&client).map(drop), Err(Error::NoApplicationProtocol));
    assert_eq!(secret(&server).map(drop), Err(Error::NoApplicationProtocol));
}
