//! Keeps the next hops of peers and external hosts current while heddle writes outer Ethernet
//! headers itself, and logs changes in peer reachability.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use config::Transport;
use dataplane::device::netlink;
use dataplane::ids::PortId;
use model::{Model, Peer, Underlay};
use protocols::nexthop::{FibMonitor, NextHopError, PeerRoute};

use crate::adjacency::{PeerPaths, Rerouted};
use crate::plane::{Port, Ports};

/// Tracks next hops through the underlay device, while they are needed.
#[derive(Default)]
pub(crate) struct NextHopTracker {
    following: Option<(Ends, FibMonitor)>,
    /// What the follower has said of each peer.
    known: BTreeMap<PortId, PeerRoute>,
    /// The peers among them that only the kernel can reach.
    detours: BTreeMap<PortId, NextHopError>,
}

/// The underlay's device, and this host's address on it.
type Ends = (String, IpAddr);

impl NextHopTracker {
    /// Takes up how peers are reached now, by a port that may be driven otherwise than before. What
    /// the kernel does not say now is asked again with the next call.
    pub(crate) fn find(&mut self, ports: &Ports, model: &Model, ways: &mut PeerPaths) -> Rerouted {
        // Sockets take frames that are written whole, too.
        let is_needed = |port: &&Port| port.is_raw() || port.is_behind() || port.has_detour();
        let underlay = model.underlay.as_ref();
        let port = underlay.and_then(|underlay| ports.port(underlay.id)).filter(is_needed);
        let Some((underlay, port)) = underlay.zip(port) else {
            self.close();
            return leave_to_sockets(ways);
        };
        let begun = self.begin(underlay, model);
        let news = begun.and_then(|begun| Ok((begun, self.news()?)));
        let (begun, news) = news.unwrap_or_else(|error| {
            tracing::warn!(%error, "cannot resolve next hops");
            (false, Vec::new())
        });
        news.iter().for_each(|(peer, way)| self.record(*peer, way));
        if !port.is_raw() && self.detour(model).is_some() {
            return leave_to_sockets(ways);
        }
        if let Err(error) = self.look_beyond(underlay, ways) {
            tracing::warn!(%error, "cannot refresh routes to external hosts");
        }
        let anew = begun || ways.are_of_sockets();
        if anew {
            ways.forget_hops();
            self.known.iter().for_each(|(peer, way)| ways.set(*peer, way.clone()));
        }
        let peers = news.iter().map(|(peer, _)| *peer).collect();
        for (peer, way) in news {
            log_reachability(model, peer, &way);
            ways.set(peer, way);
        }
        if anew { Rerouted::All } else { Rerouted::Peers(peers) }
    }

    /// A peer that UDP sockets reach and AF_XDP does not, with the reason, if `auto` may choose.
    pub(crate) fn detour(&self, model: &Model) -> Option<String> {
        model.underlay.as_ref().filter(|underlay| underlay.spec.io == Transport::Auto)?;
        let (id, reason) = self.detours.first_key_value()?;
        let name =
            model.peers.values().find(|peer| peer.id == *id).map_or("", |peer| &peer.spec.name);
        Some(format!("{name}: {reason}"))
    }

    fn record(&mut self, peer: PortId, way: &PeerRoute) {
        match way {
            Err(reason @ (NextHopError::OtherDevice(_) | NextHopError::Encapsulated)) => {
                self.detours.insert(peer, reason.clone())
            }
            _ => self.detours.remove(&peer),
        };
        self.known.insert(peer, way.clone());
    }

    /// Takes up peers that there are, and where they are.
    pub(crate) fn look_for<'p>(&mut self, peers: impl IntoIterator<Item = &'p Arc<Peer>>) {
        if let Some((_, follower)) = &mut self.following {
            for peer in peers {
                follower.set(peer.id, peer.spec.address);
            }
        }
    }

    /// A peer is no more.
    pub(crate) fn forget(&mut self, peer: PortId) {
        self.known.remove(&peer);
        self.detours.remove(&peer);
        if let Some((_, follower)) = &mut self.following {
            follower.remove(peer);
        }
    }

    /// Follows no more; neighbours are left to the kernel.
    pub(crate) fn close(&mut self) {
        (self.known, self.detours) = Default::default();
        let closed = self.following.take().map(|(_, follower)| follower.close());
        if let Some(Err(error)) = closed {
            tracing::warn!(%error, "cannot release the neighbour entries of next hops");
        }
    }

    /// Follows the ways by this underlay. Answers whether it did not before.
    fn begin(&mut self, underlay: &Underlay, model: &Model) -> Result<bool, netlink::Error> {
        let ends = (underlay.spec.device.clone(), underlay.address);
        if self.following.as_ref().is_some_and(|(before, _)| *before == ends) {
            return Ok(false);
        }
        self.close();
        let follower = FibMonitor::open(ends.0.clone(), vec![ends.1])?;
        self.following = Some((ends, follower));
        self.look_for(model.peers.values());
        Ok(true)
    }

    /// Follows the next hops of external clients, for direct server return.
    fn look_beyond(
        &mut self,
        underlay: &Underlay,
        ways: &mut PeerPaths,
    ) -> Result<(), netlink::Error> {
        let Some((_, follower)) = &mut self.following else { return Ok(()) };
        if !underlay.spec.direct_return {
            if ways.beyond().is_some() {
                ways.look_beyond(None);
                follower.look_away()?;
            }
            return Ok(());
        }
        let own: Vec<_> = underlay.addresses().collect();
        if let Some(beyond) = follower.look_beyond(&own)? {
            match &beyond {
                Ok(_) if ways.beyond().is_some() => {}
                Ok(_) => {
                    let device = &underlay.spec.device;
                    tracing::info!(device, "direct server return is active");
                }
                Err(reason) => {
                    tracing::warn!(%reason, "replies return through the ingress host instead of directly")
                }
            }
            ways.look_beyond(beyond.ok());
        }
        Ok(())
    }

    fn news(&mut self) -> Result<Vec<(PortId, PeerRoute)>, netlink::Error> {
        self.following.as_mut().map_or(Ok(Vec::new()), |(_, follower)| follower.tend())
    }
}

/// Leaves routing to the kernel.
fn leave_to_sockets(ways: &mut PeerPaths) -> Rerouted {
    ways.look_beyond(None);
    if ways.leave_to_sockets() { Rerouted::All } else { Rerouted::Peers(BTreeSet::new()) }
}

/// Logs whether a peer is reachable.
fn log_reachability(model: &Model, peer: PortId, way: &PeerRoute) {
    let named = model.peers.values().find(|other| other.id == peer);
    let Some(spec) = named.map(|peer| &peer.spec) else { return };
    let (peer, address) = (&spec.name, spec.address);
    match way {
        Ok(hops) => tracing::info!(peer, hops = hops.len(), "peer {peer} is reachable"),
        Err(NextHopError::Nowhere(netlink::route::NoRoute::NoRoute)) => {
            tracing::warn!(peer, "peer {peer} is unreachable: no route to {address}");
        }
        Err(reason) => tracing::warn!(peer, %address, "peer {peer} is unreachable: {reason}"),
    }
}
