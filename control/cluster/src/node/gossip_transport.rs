//! The gossip transport: a thread that runs the SWIM failure detector over encrypted UDP datagrams,
//! at the same address and port as the RPC server.
//!
//! Received traffic gets a bounded share of the thread's time: it pauses after each full batch, and
//! datagrams that overflow the socket buffer are lost.
//!
//! It wakes more often than any other thread of an idle host, so it has no async runtime, whose
//! timers and readiness events would triple the wake-ups.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};
use std::thread::sleep;
use std::time::{Duration, Instant};

use base::clock::since_epoch;
use base::privileges::{SandboxProfile, confine};
use base::service_thread::ServiceThread;
use rustix::event::{EventfdFlags, PollFd, PollFlags, Timespec, eventfd, poll};
use rustix::io::{read, write};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender};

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
    pub(crate) probes_slowly: bool,
}

/// Starts a thread that does nothing else: whoever waits for a disk is not dead. It is asked by saying who the hosts are, and
/// what it finds out is `told`.
pub(crate) fn start(
    own: HostId,
    socket: tokio::net::UdpSocket,
    told: UnboundedSender<NodeEvent>,
) -> io::Result<ServiceThread<GossipConfig>> {
    let pulse = GossipTransport::new(own, socket.into_std()?)?;
    let wakeup = Arc::new(Wakeup(eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?));
    ServiceThread::start("pulse", move |known| {
        confine(SandboxProfile::Talk);
        follow(pulse, known, &wakeup, &told);
    })
}

/// An eventfd, by which the channel of configurations wakes the thread.
struct Wakeup(OwnedFd);

impl Wake for Wakeup {
    fn wake(self: Arc<Self>) {
        // It fails only if the counter is full.
        let _ = write(&self.0, &1_u64.to_ne_bytes());
    }
}

impl Wakeup {
    /// Waits for a wake-up, a datagram or the timeout. An interrupted wait is a short one.
    fn wait(&self, socket: &UdpSocket, timeout: Duration) {
        let mut files = [PollFd::new(&self.0, PollFlags::IN), PollFd::new(socket, PollFlags::IN)];
        let _ = poll(&mut files, Timespec::try_from(timeout).ok().as_ref());
        if !files[0].revents().is_empty() {
            let _ = read(&self.0, &mut [0; 8]);
        }
    }
}

/// Reports changes of liveness until the channel is closed.
fn follow(
    mut pulse: GossipTransport,
    mut known: UnboundedReceiver<GossipConfig>,
    wakeup: &Arc<Wakeup>,
    told: &UnboundedSender<NodeEvent>,
) {
    let waker = Waker::from(Arc::clone(wakeup));
    loop {
        match known.poll_recv(&mut Context::from_waker(&waker)) {
            Poll::Ready(Some(known)) => pulse.learn(known),
            Poll::Ready(None) => return,
            Poll::Pending => {
                let timeout = pulse.detector.due().saturating_sub(pulse.begun.elapsed());
                wakeup.wait(&pulse.socket, timeout);
            }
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
            sleep(BATCH_PAUSE);
        }
    }
}

/// The failure detector with its sockets and keys.
struct GossipTransport {
    begun: Instant,
    detector: Detector,
    socket: UdpSocket,
    is_v4: bool,
    /// Sends to hosts of the other IP version, if this one has it.
    aside: Option<UdpSocket>,
    hosts: BTreeMap<HostId, SocketAddr>,
    seals: GossipCipher,
    /// Datagrams that say nothing, and of how many that was told, and when.
    refused: u64,
    noticed: (u64, Instant),
}

impl GossipTransport {
    fn new(own: HostId, socket: UdpSocket) -> io::Result<Self> {
        let is_v4 = socket.local_addr()?.is_ipv4();
        let other =
            if is_v4 { IpAddr::V6(Ipv6Addr::UNSPECIFIED) } else { Ipv4Addr::UNSPECIFIED.into() };
        let start = u64::try_from(since_epoch().as_millis()).unwrap_or_default();
        let begun = Instant::now();
        let aside = UdpSocket::bind((other, 0)).ok();
        Ok(Self {
            begun,
            detector: Detector::new(own, start, Duration::ZERO),
            socket,
            is_v4,
            aside: aside.filter(|aside| aside.set_nonblocking(true).is_ok()),
            hosts: BTreeMap::new(),
            seals: GossipCipher::default(),
            refused: 0,
            noticed: (0, begun),
        })
    }

    fn learn(&mut self, GossipConfig { hosts, ring, probes_slowly }: GossipConfig) {
        self.detector.set_slow_probing(probes_slowly);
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
            let Ok(length) = self.socket.recv(&mut datagram) else { return false };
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
            let is_near = self.is_v4 == to.is_ipv4();
            let socket = if is_near { Some(&self.socket) } else { self.aside.as_ref() };
            _ = socket.map(|socket| socket.send_to(&datagram, to));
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
