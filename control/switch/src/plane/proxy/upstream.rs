//! Opens the proxy's sockets to backends. Their packets [name the
//! client](pipelines::packet::proxy_option), for the backend's access rules.

use std::io;
use std::net::SocketAddr;
use std::os::fd::AsFd;
use std::sync::Arc;

use base::privileges::PrivilegedHelper;
use netdev::sockopt::{set_hop_by_hop_header, set_ipv4_options};
use pipelines::packet::proxy_option::{HOP_LIMIT, ProxyOption};
use rustix::net::sockopt::{set_ip_ttl, set_ipv6_unicast_hops};
use tokio::net::{TcpSocket, TcpStream, UdpSocket};

/// Opens sockets on behalf of clients. It has a helper thread, because the option needs a
/// capability that the proxy's thread lacks.
#[derive(Clone, derive_more::Debug)]
#[debug("Connector")]
pub(super) struct Connector {
    helper: Arc<PrivilegedHelper>,
}

impl Connector {
    pub(super) fn start() -> io::Result<Self> {
        Ok(Self { helper: Arc::new(PrivilegedHelper::start()?) })
    }

    /// Connects to the first of `targets` that accepts.
    pub(super) async fn connect_tcp(
        &self,
        targets: &[SocketAddr],
        option: Option<ProxyOption>,
    ) -> io::Result<TcpStream> {
        let mut result = Err(io::ErrorKind::AddrNotAvailable.into());
        for target in targets {
            result = self.connect_to(*target, option).await;
            if result.is_ok() {
                break;
            }
        }
        result
    }

    pub(super) async fn connect_udp(
        &self,
        target: SocketAddr,
        option: Option<ProxyOption>,
    ) -> io::Result<UdpSocket> {
        let socket = UdpSocket::bind((config::service::unspecified(target.is_ipv4()), 0)).await?;
        let socket = self.with_option(socket, target.is_ipv4(), option)?;
        socket.connect(target).await?;
        Ok(socket)
    }

    async fn connect_to(
        &self,
        target: SocketAddr,
        option: Option<ProxyOption>,
    ) -> io::Result<TcpStream> {
        let socket = if target.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
        self.with_option(socket, target.is_ipv4(), option)?.connect(target).await
    }

    /// The option stays for all packets, since a backend can get its rules at any time.
    fn with_option<S: AsFd + Send + 'static>(
        &self,
        socket: S,
        is_v4: bool,
        option: Option<ProxyOption>,
    ) -> io::Result<S> {
        let Some(option) = option else { return Ok(socket) };
        self.helper.ask(move || {
            if is_v4 {
                set_ip_ttl(&socket, HOP_LIMIT.into())?;
                set_ipv4_options(&socket, &option.to_ipv4_options())?;
            } else {
                set_ipv6_unicast_hops(&socket, Some(HOP_LIMIT))?;
                set_hop_by_hop_header(&socket, &option.to_hop_by_hop_header())?;
            }
            Ok(socket)
        })?
    }
}
