//! The fuzz entry point for key exchange messages from an authenticated peer.

use std::time::Duration;

use config::Fingerprint;
use dataplane::ids::PortId;
use pipelines::tables::fdb::PortGeneration;
use zeroize::Zeroizing;

use super::keyring::{Action, ConnectionId, Host, Keyring};
use super::message::Message;
use super::secret::Secret;
use super::{KeyingSpec, Peer, PeerId};

/// A line that starts with this makes the peer reconnect.
const RECONNECT_MARK: char = '+';

/// Takes what a peer says line by line, a second after the other, and makes sure that nothing of it stays.
///
/// # Panics
/// If something does, or is more than a peer may have.
pub fn listen(text: &str) {
    let mut number = 255;
    let random = Box::new(move || {
        number += 1;
        number
    });
    let mut ring = Keyring::new(Host { fingerprint: Fingerprint([7; 32]), workers: 2 }, random);
    let id = PeerId { port: PortId(1), generation: PortGeneration::FIRST };
    let peer = Peer { id, address: [192, 0, 2, 12].into(), fingerprint: Fingerprint([1; 32]) };
    let address = Some([192, 0, 2, 11].into());
    let (mut now, mut link) = (Duration::ZERO, None);
    ring.follow(&KeyingSpec { address, peers: vec![peer], ..KeyingSpec::default() }, now);
    for line in text.lines() {
        if line.starts_with(RECONNECT_MARK) || link.is_none() {
            let anew = ring.link();
            link = Some(anew);
            ring.accepted(anew, peer.fingerprint, Secret(Zeroizing::new([7; 32])), now);
        }
        let message = Message::decode(line.trim_start_matches(RECONNECT_MARK));
        link.zip(message).into_iter().for_each(|(link, said)| ring.received(link, said, now));
        obey(&mut ring, &mut link, now);
        now += Duration::from_secs(1);
        ring.tend(now);
        obey(&mut ring, &mut link, now);
        assert!(ring.status(now).iter().all(|status| status.inbound <= 16 * 255));
    }
    ring.follow(&KeyingSpec::default(), now);
    assert!(ring.status(now).is_empty());
}

/// Does at once what the keyring wants. A connection that it makes is there at once as well.
fn obey(ring: &mut Keyring, link: &mut Option<ConnectionId>, now: Duration) {
    while let Some(action) = ring.action() {
        match action {
            Action::Connect { link: own, .. } => {
                *link = Some(own);
                ring.connected(own, Secret(Zeroizing::new([9; 32])), now);
            }
            Action::Apply { link: Some(link), .. } => ring.applied(link, now),
            Action::Close(closed) if *link == Some(closed) => *link = None,
            _ => {}
        }
    }
}
