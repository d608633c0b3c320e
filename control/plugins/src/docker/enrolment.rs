//! Passes heddle's join token from a swarm manager to another node, over TLS that both authenticate
//! with their swarm certificates. A swarm manager also says which member of the cluster it is, and
//! where.
//!
//! The node sends a [`Request`] as one line of JSON, and the manager replies with one line.

use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

use config::Fingerprint;
use rustls::client::verify_server_name;
use rustls::crypto::aws_lc_rs::default_provider;
use rustls::pki_types::pem::{self, PemObject};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::server::{ParsedCertificate, VerifierBuilderError, WebPkiClientVerifier};
use rustls::version::TLS13;
use rustls::{ClientConfig, RootCertStore, ServerConfig};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::{TlsAcceptor, TlsConnector};

use super::autolock::UnlockKey;
use super::engine::{Engine, EngineError};

/// The TCP port of the enrolment server, which runs on swarm managers.
pub(super) const ENROLMENT_PORT: u16 = 7951;
/// The DNS name that a swarm's CA puts into the certificates of managers only.
const MANAGER_DNS_NAME: &str = "swarm-manager";
const RPC_TIMEOUT: Duration = Duration::from_secs(5);
const MAX_LINE_BYTES: u64 = 4096;

#[derive(Serialize, Deserialize)]
#[serde(untagged)]
enum Request {
    /// Asks for an [`Invitation`] to the cluster for the swarm node with this ID.
    Invite(String),
    /// Asks for the current cluster address of the heddle daemon on the swarm manager. The field
    /// tells it from the next request.
    Locate { locate: bool },
    /// Asks for the certificate fingerprint of the heddle daemon on the swarm manager.
    Identify {},
}

/// The token and address for joining the cluster. It has no `Debug`, so that the token is never
/// logged.
#[derive(Serialize, Deserialize)]
pub(super) struct Invitation {
    pub(super) token: String,
    /// The cluster address of the inviting host.
    pub(super) manager: SocketAddr,
}

/// A node's swarm certificate and key, and the swarm's root certificates.
pub(super) struct Credentials {
    roots: Arc<RootCertStore>,
    chain: Vec<CertificateDer<'static>>,
    key: PrivateKeyDer<'static>,
}

type Result<T, E = EnrolmentError> = std::result::Result<T, E>;

#[derive(Debug, thiserror::Error)]
pub(super) enum EnrolmentError {
    #[error("cannot read {}: {source}", path.display())]
    Read { path: PathBuf, source: io::Error },
    #[error("cannot get the swarm's unlock key: {0}")]
    UnlockKey(#[from] EngineError),
    #[error("the swarm's unlock key does not decrypt this node's key")]
    Locked,
    #[error("invalid swarm certificate or key: {0}")]
    Pem(#[from] pem::Error),
    #[error("invalid swarm root certificate: {0}")]
    Roots(#[from] VerifierBuilderError),
    #[error(transparent)]
    Tls(#[from] rustls::Error),
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error("invalid message: {0}")]
    Decode(#[from] serde_json::Error),
    #[error("no response within {RPC_TIMEOUT:?}")]
    Timeout,
    #[error("the certificate is not that of node {0:?}")]
    OtherNode(String),
    #[error("refused: {0:?}")]
    Refused(String),
}

impl Credentials {
    /// Reads the credentials from the engine's data directory, where the swarm renews them.
    pub(super) async fn read(engine: &Engine, docker_root: &Path) -> Result<Self> {
        let read_file = |name| {
            let path = docker_root.join("swarm/certificates").join(name);
            fs::read_to_string(&path).map_err(|source| EnrolmentError::Read { path, source })
        };
        let roots = read_file("swarm-root-ca.crt")?;
        let chain = read_file("swarm-node.crt")?;
        let key = read_file("swarm-node.key")?;
        let is_locked = key.contains("ENCRYPTED");
        let unlock_key =
            if is_locked { Some(engine.get_json("/swarm/unlockkey").await?) } else { None };
        Self::parse(&roots, &chain, &key, unlock_key)
    }

    fn parse(roots: &str, chain: &str, key: &str, unlock_key: Option<UnlockKey>) -> Result<Self> {
        let mut root_store = RootCertStore::empty();
        for root in CertificateDer::pem_slice_iter(roots.as_bytes()) {
            root_store.add(root?)?;
        }
        // Strip the PEM headers, in which Docker stores swarm metadata, because rustls cannot parse
        // them.
        let key = key.lines().filter(|line| !line.contains(':')).collect::<Vec<_>>().join("\n");
        Ok(Self {
            roots: Arc::new(root_store),
            chain: CertificateDer::pem_slice_iter(chain.as_bytes()).collect::<Result<_, _>>()?,
            key: match unlock_key {
                Some(unlock_key) => unlock_key.decrypt(&key).ok_or(EnrolmentError::Locked)?,
                None => PrivateKeyDer::from_pem_slice(key.as_bytes())?,
            },
        })
    }

    /// Requests a cluster join token for the swarm node with the ID `node` from the swarm manager
    /// at `manager`.
    pub(super) async fn request_invite(&self, manager: IpAddr, node: &str) -> Result<Invitation> {
        self.call(manager, &Request::Invite(node.to_owned())).await
    }

    pub(super) async fn fetch_fingerprint(&self, manager: IpAddr) -> Result<Fingerprint> {
        self.call(manager, &Request::Identify {}).await
    }

    pub(super) async fn fetch_cluster_address(&self, manager: IpAddr) -> Result<SocketAddr> {
        self.call(manager, &Request::Locate { locate: true }).await
    }

    async fn call<T: DeserializeOwned>(&self, manager: IpAddr, request: &Request) -> Result<T> {
        let rpc = async {
            self.send_request(TcpStream::connect((manager, ENROLMENT_PORT)).await?, request).await
        };
        timeout(RPC_TIMEOUT, rpc).await.map_err(|_| EnrolmentError::Timeout)?
    }

    async fn send_request<T: DeserializeOwned>(
        &self,
        stream: impl AsyncRead + AsyncWrite + Unpin,
        request: &Request,
    ) -> Result<T> {
        let config = ClientConfig::builder_with_provider(Arc::new(default_provider()))
            .with_protocol_versions(&[&TLS13])?
            .with_root_certificates(Arc::clone(&self.roots))
            .with_client_auth_cert(self.chain.clone(), self.key.clone_key())?;
        let name = ServerName::try_from(MANAGER_DNS_NAME).map_err(io::Error::other)?;
        let mut stream = TlsConnector::from(Arc::new(config)).connect(name, stream).await?;
        send(&mut stream, request).await?;
        receive::<Result<T, String>>(&mut stream).await?.map_err(EnrolmentError::Refused)
    }

    /// Answers one enrolment connection over TLS. `invite` is called with the authenticated node
    /// ID, and returns the join token.
    pub(super) async fn respond(
        &self,
        stream: impl AsyncRead + AsyncWrite + Unpin,
        fingerprint: Fingerprint,
        locate: impl AsyncFnOnce() -> Result<SocketAddr, String>,
        invite: impl AsyncFnOnce(&str) -> Result<Invitation, String>,
    ) -> Result<()> {
        let provider = Arc::new(default_provider());
        let verifier =
            WebPkiClientVerifier::builder_with_provider(Arc::clone(&self.roots), provider.clone());
        let config = ServerConfig::builder_with_provider(provider)
            .with_protocol_versions(&[&TLS13])?
            .with_client_cert_verifier(verifier.build()?)
            .with_single_cert(self.chain.clone(), self.key.clone_key())?;
        let serve_rpc = async {
            let mut stream = TlsAcceptor::from(Arc::new(config)).accept(stream).await?;
            let node = match receive(&mut stream).await? {
                Request::Invite(node) => node,
                Request::Locate { .. } => return send(&mut stream, &locate().await).await,
                Request::Identify {} => {
                    return send(&mut stream, &Ok::<_, String>(fingerprint)).await;
                }
            };
            let peer_certificate = stream.get_ref().1.peer_certificates().and_then(<[_]>::first);
            if !peer_certificate.is_some_and(|certificate| belongs_to_node(certificate, &node)) {
                return Err(EnrolmentError::OtherNode(node));
            }
            send(&mut stream, &invite(&node).await).await
        };
        timeout(RPC_TIMEOUT, serve_rpc).await.map_err(|_| EnrolmentError::Timeout)?
    }
}

/// Whether the certificate was issued to the swarm node with the ID `node`. Swarm certificates
/// carry that ID as a DNS name.
fn belongs_to_node(certificate: &CertificateDer<'_>, node: &str) -> bool {
    let cert_and_name =
        ParsedCertificate::try_from(certificate).ok().zip(ServerName::try_from(node).ok());
    cert_and_name.is_some_and(|(certificate, name)| verify_server_name(&certificate, &name).is_ok())
}

async fn send(stream: &mut (impl AsyncWrite + Unpin), message: &impl Serialize) -> Result<()> {
    stream.write_all(format!("{}\n", serde_json::to_string(message)?).as_bytes()).await?;
    Ok(stream.flush().await?)
}

async fn receive<T: DeserializeOwned>(stream: &mut (impl AsyncRead + Unpin)) -> Result<T> {
    let mut line = String::new();
    BufReader::new(stream.take(MAX_LINE_BYTES)).read_line(&mut line).await?;
    Ok(serde_json::from_str(&line)?)
}

#[cfg(test)]
mod tests {
    use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, IsCa, KeyPair};

    use super::*;

    type Authority = CertifiedIssuer<'static, KeyPair>;

    fn new_ca() -> Authority {
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap()
    }

    fn node_credentials(trusted: &Authority, issuer: &Authority, names: [&str; 2]) -> Credentials {
        let key = KeyPair::generate().unwrap();
        let params = CertificateParams::new(names.map(str::to_owned)).unwrap();
        let certificate = params.signed_by(&key, issuer).unwrap();
        let key = key.serialize_pem().replacen("KEY-----\n", "KEY-----\nkek-version: 0\n\n", 1);
        Credentials::parse(&trusted.pem(), &certificate.pem(), &key, None).unwrap()
    }

    const FINGERPRINT: Fingerprint = Fingerprint([67; 32]);

    async fn run_rpc<T: DeserializeOwned>(
        server: &Credentials,
        client: &Credentials,
        request: Request,
    ) -> Option<T> {
        let (server_end, client_end) = tokio::io::duplex(1 << 16);
        let manager = ([192, 0, 2, 1], 7950).into();
        let invite = async |node: &str| Ok(Invitation { token: node.to_owned(), manager });
        let response = server.respond(server_end, FINGERPRINT, async || Ok(manager), invite);
        tokio::join!(response, client.send_request(client_end, &request)).1.ok()
    }

    /// Requests a join token for the node ID `claimed`. The test server returns the authenticated
    /// node ID as the token.
    async fn enrol(server: &Credentials, client: &Credentials, claimed: &str) -> Option<String> {
        let invitation = run_rpc(server, client, Request::Invite(claimed.to_owned())).await;
        invitation.map(|invitation: Invitation| invitation.token)
    }

    #[tokio::test]
    async fn fingerprint_request_succeeds_only_with_a_manager_of_the_same_swarm() {
        let (swarm, other_swarm) = (new_ca(), new_ca());
        let client = node_credentials(&swarm, &swarm, ["swarm-worker", "w1"]);
        for (issuer, name, expected) in [
            (&swarm, MANAGER_DNS_NAME, Some(FINGERPRINT)),
            (&swarm, "swarm-worker", None),
            (&other_swarm, MANAGER_DNS_NAME, None),
        ] {
            let server = node_credentials(&swarm, issuer, [name, "n2"]);
            assert_eq!(run_rpc(&server, &client, Request::Identify {}).await, expected);
        }
    }

    #[tokio::test]
    async fn join_token_is_passed_only_from_a_manager_to_a_node_of_the_same_swarm() {
        let (swarm, other_swarm) = (new_ca(), new_ca());
        let manager = node_credentials(&swarm, &swarm, [MANAGER_DNS_NAME, "m1"]);
        let worker = node_credentials(&swarm, &swarm, ["swarm-worker", "w1"]);
        assert_eq!(enrol(&manager, &worker, "w1").await.as_deref(), Some("w1"));
        assert_eq!(enrol(&manager, &worker, "m1").await, None, "another node's ID");
        assert_eq!(enrol(&worker, &manager, "m1").await, None, "a worker as the server");
        let foreign_node = node_credentials(&swarm, &other_swarm, [MANAGER_DNS_NAME, "w1"]);
        assert_eq!(enrol(&manager, &foreign_node, "w1").await, None, "a client of another swarm");
        assert_eq!(enrol(&foreign_node, &worker, "w1").await, None, "a server of another swarm");
    }
}
