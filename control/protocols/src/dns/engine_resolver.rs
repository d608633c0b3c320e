//! Puts heddle in front of Docker Engine's resolver in one container.
//!
//! The engine DNATs 127.0.0.11:53 to random ports. An nftables table exempts the container's
//! queries from conntrack, so they keep port 53 and reach [heddle's sockets](super::netns_sockets).
//! Only the queries of the relay socket are still translated.
//!
//! The table ends with its descriptor, so the engine answers again when heddle has stopped. Where a
//! policy forbids that, the [guard](netdev::resolver_guard) stays.

use std::io;
use std::net::{Ipv4Addr, SocketAddrV4};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use dataplane::wire::protocol::{TCP, UDP};
use mio::net::UdpSocket;
use netdev::netlink::Netlink;
use netdev::netlink::nftables::{Chain, ChainKind, Hook, Match, Nftables, Rule, Table};
use netdev::netns::Netns;
use netdev::resolver_guard;

/// The address of Docker's embedded resolver.
pub const RESOLVER_ADDRESS: SocketAddrV4 = SocketAddrV4::new(Ipv4Addr::new(127, 0, 0, 11), 53);
pub(super) const RELAY_ADDRESS: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 12);
/// `NF_IP_PRI_RAW`.
const BEFORE_CONNTRACK: i32 = -300;

pub(super) struct EngineResolver {
    pub(super) relay: UdpSocket,
    table: OwnedFd,
}

impl EngineResolver {
    /// Call it within the container's namespace, once heddle's sockets are open.
    pub(super) fn intercept() -> io::Result<Self> {
        let relay = UdpSocket::bind((RELAY_ADDRESS, 0).into())?;
        relay.connect(RESOLVER_ADDRESS.into())?;
        // An earlier process may still have a table.
        let table =
            exemption_table(format!("heddle-dns-{}", rustix::net::sockopt::socket_cookie(&relay)?));
        let table = Nftables::open()
            .and_then(|nftables| nftables.create_owned(&table))
            .map_err(io::Error::other)?;
        Ok(Self { relay, table })
    }

    pub(super) fn from_descriptors(relay: OwnedFd, table: OwnedFd) -> Self {
        Self { relay: relay.into(), table }
    }

    pub(super) fn descriptors(&self) -> [BorrowedFd<'_>; 2] {
        [self.relay.as_fd(), self.table.as_fd()]
    }

    /// Gives the relay a new source port. After the engine's restart, conntrack still translates
    /// the old one to a closed port.
    pub(super) fn reconnect(&self) -> io::Result<()> {
        rustix::net::connect_unspec(&self.relay)?;
        self.relay.connect(RESOLVER_ADDRESS.into())
    }
}

/// Lets only `relay` reach the engine's resolver in a namespace, or with `None` every socket.
pub(super) fn set_guard(netns: &str, relay: Option<OwnedFd>) -> io::Result<()> {
    let netlink = Netns::open(netns)
        .and_then(|netns| netns.within(Netlink::open))
        .map_err(io::Error::other)?;
    let netlink = &mut netlink.map_err(io::Error::other)?;
    let result = match relay {
        Some(relay) => resolver_guard::attach(netlink, relay.as_fd()),
        None => resolver_guard::detach(netlink),
    };
    result.map_err(io::Error::other)
}

fn exemption_table(name: String) -> Table {
    let resolver = ((*RESOLVER_ADDRESS.ip()).into(), 32);
    let port = || RESOLVER_ADDRESS.port()..=RESOLVER_ADDRESS.port();
    let mut rules = Vec::new();
    for protocol in [UDP, TCP] {
        let query = [
            Match::Destination(resolver),
            Match::Protocol(protocol),
            Match::DestinationPorts(port()),
        ];
        let response =
            [Match::Source(resolver), Match::Protocol(protocol), Match::SourcePorts(port())];
        rules.push(Rule::untracked(query).unless(Match::Source((RELAY_ADDRESS.into(), 32))));
        rules.push(Rule::untracked(response));
    }
    let chain = Chain {
        name: "output",
        kind: ChainKind::Filter,
        hook: Hook::Output,
        priority: BEFORE_CONNTRACK,
        rules,
    };
    Table { name, chains: vec![chain], ..Table::default() }
}
