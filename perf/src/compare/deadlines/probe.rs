//! A UDP flow in the background that records when its datagrams arrive.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use super::rig::{Rig, in_netns};
use crate::lab::Result;
use crate::lab::traffic::Pair;

/// The time between datagrams, and so the resolution of the arrival times.
const SEND_INTERVAL: Duration = Duration::from_millis(1);

/// A running UDP flow, which stops on drop.
pub(super) struct Probe(Arc<Mutex<Vec<Instant>>>);

impl Probe {
    /// Starts a flow to the pair's address, which may be a multicast group, and waits for its first arrival.
    pub(super) fn start(rig: &Rig<'_>, pair: &Pair<'_>) -> Result<Self> {
        let (client, server, address) = open_sockets(pair)?;
        let probe = Self(Arc::default());
        let arrivals = Arc::downgrade(&probe.0);
        thread::spawn(move || {
            while let Some(probe) = arrivals.upgrade().map(Self) {
                // Ignore send errors: a failed send appears as a gap between arrivals.
                let _ = client.send_to(&[0], address);
                thread::sleep(SEND_INTERVAL);
                while server.recv(&mut [0]).is_ok() {
                    probe.arrivals().push(Instant::now());
                }
            }
        });
        probe.time_to_arrival(rig, Instant::now())?;
        Ok(probe)
    }

    /// Waits for the first datagram that arrives after `moment`, and returns the time from `moment` to its arrival.
    pub(super) fn time_to_arrival(&self, rig: &Rig<'_>, moment: Instant) -> Result<Duration> {
        rig.wait("a datagram", &mut || Ok(self.arrivals().last() > Some(&moment)))?;
        let arrivals = self.arrivals();
        Ok(arrivals[arrivals.partition_point(|time| *time <= moment)] - moment)
    }

    /// The longest gap between two received datagrams since the time `since`. Waits for one more datagram, so that an ongoing gap counts.
    pub(super) fn longest_gap(&self, rig: &Rig<'_>, since: Instant) -> Result<Duration> {
        self.time_to_arrival(rig, Instant::now())?;
        let arrivals = self.arrivals();
        let gaps = arrivals.windows(2).filter(|pair| pair[1] > since).map(|pair| pair[1] - pair[0]);
        Ok(gaps.max().unwrap_or_default())
    }

    fn arrivals(&self) -> MutexGuard<'_, Vec<Instant>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Opens non-blocking UDP sockets. Returns the client's, the server's, and the address to send to.
fn open_sockets(pair: &Pair<'_>) -> Result<(UdpSocket, UdpSocket, SocketAddr)> {
    let wildcard = SocketAddr::from((Ipv6Addr::UNSPECIFIED, 0));
    let bind = || -> std::io::Result<UdpSocket> {
        let socket = UdpSocket::bind(wildcard)?;
        socket.set_nonblocking(true)?;
        Ok(socket)
    };
    let (port, server) = in_netns(pair.server, wildcard, &|| {
        let socket = bind()?;
        match pair.address {
            address if !address.is_multicast() => {}
            IpAddr::V4(group) => socket.join_multicast_v4(&group, &Ipv4Addr::UNSPECIFIED)?,
            IpAddr::V6(group) => socket.join_multicast_v6(&group, 0)?,
        }
        Ok((socket.local_addr()?.port(), socket))
    })?;
    Ok((in_netns(pair.client, wildcard, &bind)?, server, SocketAddr::new(pair.address, port)))
}
