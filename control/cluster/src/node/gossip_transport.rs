//! The gossip transport: a thread that runs the SWIM failure detector over encrypted UDP datagrams,
//! at the same address and port as the RPC server.
//!
//! Received traffic gets a bounded share of the thread's time: it pauses after each full batch, and
//! datagrams that overflow the socket buffer are lost.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use base::clock::since_epoch;
use base::privileges::{SandboxProfile, confine};
use base::service_thread::ServiceThread;
use tokio::net::UdpSocket;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender};
use tokio::time::{Instant, sleep, sleep_until};

use super::lifecycle::NodeEvent;
use crate::HostId;
use crate::gossip::Detector;
use crate::state::gossip_keys::{GossipCipher, GossipKeyring};

/// Datagrams per batch, and the pause after a full batch. A host in a cluster of 1,000 receives a
/// tenth of this rate.
const RECEIVE_BATCH: usize = 128;
const BATCH_PAUSE: Duration = Duration::from_millis(10);
/// The size of the receive buffer.
const MAX_DATAGRAM_BYTES: usize = 1_200;
/// How often the count of rejected datagrams is reported.
const REJECT_REPORT_INTERVAL: Duration = Duration::from_secs(1);

/// The members and keys for gossip, from the cluster view.
#[derive(Debug)]
pub(crate) struct GossipConfig {
    /// Where each host is.
    pub(crate) hosts: BTreeMap<HostId, SocketAddr>,
    pub(crate) ring: GossipKeyring,
}

/// Starts a thread that does nothing else: whoever waits for a disk is not dead. It is asked by saying who the hosts are, and
/// what it finds out is `told`.
pub(crate) fn start(
    own: HostId,
    socket: UdpSocket,
    told: UnboundedSender<NodeEvent>,
) -> io::Result<ServiceThread<GossipConfig>> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    // A socket belongs to the runtime that waits for it.
    let socket = socket.into_std()?;
    ServiceThread::start("pulse", move |known| {
        confine(SandboxProfile::Talk);
        runtime.block_on(async {
            match UdpSocket::from_std(socket) {
                Ok(socket) => follow(own, socket, known, told).await,
                Err(error) => tracing::error!(%error,
                    "failure detector could not start; host failures will not be detected"),
            }
        });
    })
}

/// Tells what becomes of other hosts, for as long as somebody says who they are.
async fn follow(
    own: HostId,
    socket: UdpSocket,
    mut known: UnboundedReceiver<GossipConfig>,
    told: UnboundedSender<NodeEvent>,
) {
    let mut pulse = GossipTransport::new(own, socket).await;
    loop {
        tokio::select! {
            news = known.recv() => match news {
                Some(known) => pulse.learn(known),
                None => return,
            },
            _ = pulse.socket.readable() => {}
            () = sleep_until(pulse.begun + pulse.detector.due()) => {}
        }
        // What has come counts before what has not: this host may have been late.
        let is_flooded = pulse.receive();
        pulse.detector.pass(pulse.begun.elapsed());
        pulse.send();
        for change in pulse.detector.changes() {
            let _ = told.send(NodeEvent::Liveness(change));
        }
        if let Some(refused) = pulse.notice() {
            let _ = told.send(NodeEvent::Refused(refused));
        }
        if is_flooded {
            sleep(BATCH_PAUSE).await;
        }
    }
}

/// The failure detector with its sockets and keys.
struct GossipTransport {
    begun: Instant,
    detector: Detector,
    socket: UdpSocket,
    /// Sends to hosts of the other IP version, if this one has it.
    aside: Option<UdpSocket>,
    hosts: BTreeMap<HostId, SocketAddr>,
    seals: GossipCipher,
    /// Datagrams that say nothing, and of how many that was told, and when.
    refused: u64,
    noticed: (u64, Instant),
}

impl GossipTransport {
    async fn new(own: HostId, socket: UdpSocket) -> Self {
        let is_v4 = socket.local_addr().is_ok_and(|own| own.is_ipv4());
        let other =
            if is_v4 { IpAddr::V6(Ipv6Addr::UNSPECIFIED) } else { Ipv4Addr::UNSPECIFIED.into() };
        let start = u64::try_from(since_epoch().as_millis()).unwrap_or_default();
        let begun = Instant::now();
        Self {
            begun,
            detector: Detector::new(own, start, Duration::ZERO),
            socket,
            aside: UdpSocket::bind((other, 0)).await.ok(),
            hosts: BTreeMap::new(),
            seals: GossipCipher::default(),
            refused: 0,
            noticed: (0, begun),
        }
    }

    fn learn(&mut self, GossipConfig { hosts, ring }: GossipConfig) {
        (self.hosts, self.seals) = (hosts, GossipCipher::new(&ring));
        // Without a key, nobody could answer.
        let hosts = self.hosts.keys().copied().filter(|_| self.seals.can_seal());
        let hosts: BTreeSet<_> = hosts.collect();
        self.detector.know(&hosts, self.begun.elapsed());
    }

    /// Takes what has come. Answers whether there may be more.
    fn receive(&mut self) -> bool {
        let mut datagram = [0; MAX_DATAGRAM_BYTES];
        for _ in 0..RECEIVE_BATCH {
            let Ok(length) = self.socket.try_recv(&mut datagram) else { return false };
            let message = self.seals.open(&mut datagram[..length]);
            let heard = message.map(|message| self.detector.hear(message, self.begun.elapsed()));
            self.refused += u64::from(!matches!(heard, Some(Ok(()))));
        }
        true
    }

    /// What can't be sent is lost, as it may be on the way.
    fn send(&mut self) {
        for (host, message) in self.detector.sent() {
            let Some(&to) = self.hosts.get(&host) else { continue };
            let Some(datagram) = self.seals.seal(&message) else { continue };
            let is_near = self.socket.local_addr().is_ok_and(|own| own.is_ipv4() == to.is_ipv4());
            let socket = if is_near { Some(&self.socket) } else { self.aside.as_ref() };
            _ = socket.map(|socket| socket.try_send_to(&datagram, to));
        }
    }

    /// How many datagrams were refused, if that is news.
    fn notice(&mut self) -> Option<u64> {
        let (before, at) = self.noticed;
        let is_news = self.refused > before && at.elapsed() >= REJECT_REPORT_INTERVAL;
        is_news.then(|| {
            self.noticed = (self.refused, Instant::now());
            self.refused
        })
    }
}
