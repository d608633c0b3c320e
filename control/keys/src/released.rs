//! Released items that heddle no longer uses. `tests/released` lists what has to stay.
#![allow(deprecated)]

use crate::PeerId;

impl From<&model::Peer> for PeerId {
    fn from(peer: &model::Peer) -> Self {
        Self { port: peer.id, generation: peer.generation }
    }
}
