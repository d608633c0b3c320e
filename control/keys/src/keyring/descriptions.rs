//! The descriptions that this host and one peer have last exchanged.

use config::Fingerprint;
use serde::{Deserialize, Serialize};

use crate::description::Description;
use crate::message::Message;
use crate::{Difference, Links, Peer, PeerId};

/// Both are `None` for a peer that takes no descriptions.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(super) struct Descriptions {
    sent: Option<Description>,
    received: Option<Description>,
}

impl Descriptions {
    /// Begins an exchange in which both hosts describe their link. Returns the message to send.
    pub(super) fn begin(&mut self, peer: PeerId, links: &Links) -> Option<Message> {
        self.sent = links.describe(peer, self.received.as_ref());
        self.sent.clone().map(Message::Describe)
    }

    /// Returns the message to send, if the peer's description changes this host's answer.
    pub(super) fn receive(
        &mut self,
        description: Description,
        peer: PeerId,
        links: &Links,
    ) -> Option<Message> {
        self.received = Some(description);
        self.is_outdated(peer, links).then(|| self.begin(peer, links))?
    }

    /// Whether the peer has a description that no longer holds.
    pub(super) fn is_outdated(&self, peer: PeerId, links: &Links) -> bool {
        self.sent.is_some() && self.sent != links.describe(peer, self.received.as_ref())
    }

    pub(super) fn differences(&self, peer: &Peer, links: &Links) -> Vec<Difference> {
        let Some(theirs) = &self.received else { return Vec::new() };
        let own = links.describe(peer.id, Some(theirs));
        own.map(|own| own.differences(theirs, peer.fingerprint)).unwrap_or_default()
    }

    pub(super) fn own_fingerprint(&self) -> Option<Fingerprint> {
        self.sent.as_ref().map(|description| description.fingerprint)
    }

    pub(super) fn peer_fingerprint(&self) -> Option<Fingerprint> {
        self.received.as_ref().map(|description| description.fingerprint)
    }
}
