//! Finds the ways to peers while heddle writes outer packets itself.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use dataplane::device::netlink;
use dataplane::ids::PortId;

use crate::hops::{Follower, Way};
use crate::model::{Model, Peer, Underlay};
use crate::plane::{Port, Ports};
use crate::ways::{Rerouted, Ways};

/// Follows next hops by the underlay's device, if there is a need to.
#[derive(Default)]
pub(super) struct Scout {
    following: Option<(Ends, Follower)>,
}

/// The underlay's device, and this host's address on it.
type Ends = (String, IpAddr);

impl Scout {
    /// Takes up how peers are reached now, by a port that may be driven otherwise than before. What
    /// the kernel does not say now is asked again with the next call.
    pub(super) fn find(&mut self, ports: &Ports, model: &Model, ways: &mut Ways) -> Rerouted {
        // Sockets take frames that are written whole, too.
        let is_raw = |port: &Port| port.is_raw() || port.is_behind();
        let is_raw = |underlay: &&Arc<Underlay>| ports.port(underlay.id).is_some_and(is_raw);
        let Some(underlay) = model.underlay.as_ref().filter(is_raw) else {
            self.close();
            ways.look_beyond(None);
            let other = ways.leave_to_sockets();
            return if other { Rerouted::All } else { Rerouted::Peers(BTreeSet::new()) };
        };
        let begun = self.begin(underlay, model);
        let news = begun.and_then(|begun| Ok((begun, self.news()?)));
        let (begun, news) = news.unwrap_or_else(|error| {
            tracing::warn!(%error, "nothing is known of next hops");
            (false, Vec::new())
        });
        if let Err(error) = self.look_beyond(underlay, ports, ways) {
            tracing::warn!(%error, "nothing new is known of hosts outside");
        }
        let anew = begun || ways.are_of_sockets();
        if anew {
            ways.forget_hops();
        }
        let peers = news.iter().map(|(peer, _)| *peer).collect();
        for (peer, way) in news {
            tell(model, peer, &way);
            ways.set(peer, way);
        }
        if anew { Rerouted::All } else { Rerouted::Peers(peers) }
    }

    /// Takes up peers that there are, and where they are.
    pub(super) fn look_for<'p>(&mut self, peers: impl IntoIterator<Item = &'p Arc<Peer>>) {
        if let Some((_, follower)) = &mut self.following {
            for peer in peers {
                follower.set(peer.id, peer.spec.address);
            }
        }
    }

    /// A peer is no more.
    pub(super) fn forget(&mut self, peer: PortId) {
        if let Some((_, follower)) = &mut self.following {
            follower.remove(peer);
        }
    }

    /// Follows no more; neighbours are left to the kernel.
    pub(super) fn close(&mut self) {
        let closed = self.following.take().map(|(_, follower)| follower.close());
        if let Some(Err(error)) = closed {
            tracing::warn!(%error, "next hops are still asked for");
        }
    }

    /// Follows the ways by this underlay. Answers whether it did not before.
    fn begin(&mut self, underlay: &Underlay, model: &Model) -> Result<bool, netlink::Error> {
        let ends = (underlay.spec.device.clone(), underlay.address);
        if self.following.as_ref().is_some_and(|(before, _)| *before == ends) {
            return Ok(false);
        }
        self.close();
        let follower = Follower::open(ends.0.clone(), vec![ends.1])?;
        self.following = Some((ends, follower));
        self.look_for(model.peers.values());
        Ok(true)
    }

    /// Takes up who is reached outside, where endpoints or answers leave by the underlay's port.
    fn look_beyond(
        &mut self,
        underlay: &Underlay,
        ports: &Ports,
        ways: &mut Ways,
    ) -> Result<(), netlink::Error> {
        let Some((_, follower)) = &mut self.following else { return Ok(()) };
        ways.masquerades = ports.port(underlay.id).is_some_and(Port::masquerades);
        if !ways.masquerades && !underlay.spec.direct_return {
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
                    tracing::info!(device, "hosts outside are reached without the host's kernel");
                }
                Err(reason) => {
                    tracing::warn!(%reason, "hosts outside are left to the host's kernel")
                }
            }
            ways.look_beyond(beyond.ok());
        }
        Ok(())
    }

    fn news(&mut self) -> Result<Vec<(PortId, Way)>, netlink::Error> {
        self.following.as_mut().map_or(Ok(Vec::new()), |(_, follower)| follower.tend())
    }
}

fn tell(model: &Model, peer: PortId, way: &Way) {
    let named = model.peers.values().find(|other| other.id == peer);
    let Some(peer) = named.map(|peer| &peer.spec.name) else { return };
    match way {
        Ok(hops) => tracing::info!(peer, hops = hops.len(), "there is a way"),
        Err(reason) => tracing::warn!(peer, %reason, "there is no way"),
    }
}
