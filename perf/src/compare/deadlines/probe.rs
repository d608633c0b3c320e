//! A UDP flow in the background that records when its datagrams arrive.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use netdev::netns::Netns;
use netdev::sockopt::set_receive_buffer;

use super::rig::{Rig, in_netns};
use crate::lab::Result;
use crate::lab::traffic::Pair;

/// The time between datagrams, and so the resolution of the arrival times.
const SEND_INTERVAL: Duration = Duration::from_millis(1);
/// How long after the last datagram was sent the missing ones count as lost.
const LOSS_TIMEOUT: Duration = Duration::from_secs(3);
/// Room for the datagrams that have waited during a pause, which arrive at once.
const RECEIVE_BUFFER_BYTES: usize = 8 << 20;
const WILDCARD: SocketAddr = SocketAddr::new(IpAddr::V6(Ipv6Addr::UNSPECIFIED), 0);

/// A running UDP flow, which stops on drop.
pub(super) struct Probe(Arc<Mutex<Record>>);

#[derive(Default)]
struct Record {
    arrivals: Vec<Instant>,
    sent: usize,
    has_stopped_sending: bool,
}

impl Probe {
    /// Starts a flow to the pair's address, which may be a multicast group, and waits for its first
    /// arrival.
    pub(super) fn start(rig: &Rig<'_>, pair: &Pair<'_>) -> Result<Self> {
        let (client, server, address) = open_sockets(pair)?;
        Self::spawn(rig, client, server, address, vec![0])
    }

    /// Starts a flow of queries for the one-label `name` to a DNS server. Their responses are the
    /// arrivals.
    pub(super) fn dns(rig: &Rig<'_>, netns: &Netns, server: IpAddr, name: &str) -> Result<Self> {
        // The header and the question of RFC 1035, 4.1: recursion desired, type A, class IN.
        let mut query = vec![0, 0, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0];
        query.push(u8::try_from(name.len()).unwrap_or_default());
        query.extend(name.bytes().chain([0, 0, 1, 0, 1]));
        let (client, receiver) = in_netns(netns, WILDCARD, &|| {
            let socket = bind()?;
            Ok((socket.try_clone()?, socket))
        })?;
        Self::spawn(rig, client, receiver, SocketAddr::new(server, 53), query)
    }

    fn spawn(
        rig: &Rig<'_>,
        client: UdpSocket,
        receiver: UdpSocket,
        address: SocketAddr,
        payload: Vec<u8>,
    ) -> Result<Self> {
        let probe = Self(Arc::default());
        let record = Arc::downgrade(&probe.0);
        thread::spawn(move || {
            while let Some(probe) = record.upgrade().map(Self) {
                if !probe.record().has_stopped_sending {
                    probe.record().sent += 1;
                    // Ignore send errors: a failed send appears as a gap between arrivals.
                    let _ = client.send_to(&payload, address);
                }
                thread::sleep(SEND_INTERVAL);
                while receiver.recv(&mut [0]).is_ok() {
                    probe.record().arrivals.push(Instant::now());
                }
            }
        });
        probe.time_to_arrival(rig, Instant::now())?;
        Ok(probe)
    }

    /// Ends the flow, and returns how many of its datagrams did not arrive.
    pub(super) fn count_lost(self, rig: &Rig<'_>) -> Result<usize> {
        self.record().has_stopped_sending = true;
        let missing = || {
            let record = self.record();
            record.sent.saturating_sub(record.arrivals.len())
        };
        rig.lab.cancel().wait_until(
            10 * SEND_INTERVAL,
            LOSS_TIMEOUT,
            &mut || Ok(missing() == 0),
        )?;
        Ok(missing())
    }

    /// Waits for the first datagram that arrives after `moment`, and returns the time from `moment`
    /// to its arrival.
    pub(super) fn time_to_arrival(&self, rig: &Rig<'_>, moment: Instant) -> Result<Duration> {
        rig.wait("a datagram", &mut || Ok(self.record().arrivals.last() > Some(&moment)))?;
        let arrivals = &self.record().arrivals;
        Ok(arrivals[arrivals.partition_point(|time| *time <= moment)] - moment)
    }

    /// The longest gap between two received datagrams since the time `since`. Waits for one more
    /// datagram, so that an ongoing gap counts.
    pub(super) fn longest_gap(&self, rig: &Rig<'_>, since: Instant) -> Result<Duration> {
        self.time_to_arrival(rig, Instant::now())?;
        let arrivals = &self.record().arrivals;
        let gaps = arrivals.windows(2).filter(|pair| pair[1] > since).map(|pair| pair[1] - pair[0]);
        Ok(gaps.max().unwrap_or_default())
    }

    fn record(&self) -> MutexGuard<'_, Record> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Opens non-blocking UDP sockets. Returns the client's, the server's, and the address to send to.
fn open_sockets(pair: &Pair<'_>) -> Result<(UdpSocket, UdpSocket, SocketAddr)> {
    let (port, server) = in_netns(pair.server, WILDCARD, &|| {
        let socket = bind()?;
        match pair.address {
            address if !address.is_multicast() => {}
            IpAddr::V4(group) => socket.join_multicast_v4(&group, &Ipv4Addr::UNSPECIFIED)?,
            IpAddr::V6(group) => socket.join_multicast_v6(&group, 0)?,
        }
        Ok((socket.local_addr()?.port(), socket))
    })?;
    Ok((in_netns(pair.client, WILDCARD, &bind)?, server, SocketAddr::new(pair.address, port)))
}

fn bind() -> std::io::Result<UdpSocket> {
    let socket = UdpSocket::bind(WILDCARD)?;
    socket.set_nonblocking(true)?;
    set_receive_buffer(&socket, RECEIVE_BUFFER_BYTES)?;
    Ok(socket)
}
