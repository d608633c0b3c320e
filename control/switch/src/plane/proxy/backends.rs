//! Chooses the proxy's backend address for a client. A long port range, or one that Podman reserves, has one
//! socket, to which nftables redirects its ports; conntrack has the client's original destination port.

use std::io;
use std::net::SocketAddr;
use std::ops::RangeInclusive;

use base::privileges::confine_to_firewall;
use netdev::netlink::conntrack::Conntrack;
use pipelines::packet::proxy_option::ProxyOption;
use tokio::sync::{mpsc, oneshot, watch};

use super::clients::SnatClients;
use super::upstream::Connector;

/// The length of the lookup queue. Further clients wait.
const QUEUE_LEN: usize = 64;

/// The backend addresses to which the proxy relays the clients of one socket.
#[derive(Debug, Clone)]
pub(super) struct Backends {
    pub protocol: u8,
    /// The targets for the socket's own port, in order of preference.
    pub targets: watch::Receiver<Vec<SocketAddr>>,
    /// The port range that nftables redirects to this socket, with the handle for looking up a
    /// client's original destination port.
    pub port_range: Option<(RangeInclusive<u16>, OriginalPorts)>,
    pub connector: Connector,
    pub snat_clients: SnatClients,
}

/// A handle to the thread that looks up original destination ports in conntrack, which needs a
/// capability that the proxy's thread lacks. The thread ends when the last clone is dropped.
#[derive(Debug, Clone)]
pub(super) struct OriginalPorts(mpsc::Sender<Query>);

/// A connection's protocol and reply tuple, and the channel for its original destination port.
type Query = (u8, [SocketAddr; 2], oneshot::Sender<Option<u16>>);

impl Backends {
    /// The address that a client has connected to, before a redirect of its port to `local`. `None`
    /// if the client has connected to a socket's own port, and that is not published.
    pub(super) async fn published(
        &self,
        local: SocketAddr,
        remote: SocketAddr,
    ) -> Option<SocketAddr> {
        let Some((ports, original)) = &self.port_range else { return Some(local) };
        let port = original.find(self.protocol, [local, remote]).await;
        let port = port.into_iter().chain([local.port()]).find(|port| ports.contains(port))?;
        Some((local.ip(), port).into())
    }

    /// The backend addresses for a client of `published`. In a redirected range, their ports are
    /// shifted by its offset within the range.
    pub(super) fn of(&self, published: SocketAddr) -> Vec<SocketAddr> {
        let mut targets = self.targets.borrow().clone();
        if let Some((ports, _)) = &self.port_range {
            let offset = published.port().saturating_sub(*ports.start());
            for target in &mut targets {
                target.set_port(target.port().saturating_add(offset));
            }
        }
        targets
    }

    /// The option that names a client to the backends' rules.
    pub(super) fn option(&self, published: SocketAddr, remote: SocketAddr) -> Option<ProxyOption> {
        self.snat_clients.option(self.protocol, published, remote)
    }
}

impl OriginalPorts {
    pub(super) fn start() -> io::Result<Self> {
        let mut conntrack = Conntrack::open().map_err(io::Error::other)?;
        let (sender, mut queries) = mpsc::channel::<Query>(QUEUE_LEN);
        std::thread::Builder::new().name("proxy-conntrack".to_owned()).spawn(move || {
            confine_to_firewall();
            while let Some((protocol, reply, answer)) = queries.blocking_recv() {
                let entry = conntrack.find_by_reply(protocol, reply);
                let _ = answer.send(entry.map(|entry| entry.original[1].port()));
            }
        })?;
        Ok(Self(sender))
    }

    async fn find(&self, protocol: u8, reply: [SocketAddr; 2]) -> Option<u16> {
        let reply = reply.map(|end| SocketAddr::new(end.ip().to_canonical(), end.port()));
        let (sender, answer) = oneshot::channel();
        self.0.send((protocol, reply, sender)).await.ok()?;
        answer.await.ok()?
    }
}
