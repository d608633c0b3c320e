//! The fuzz entry point for key exchange messages from an authenticated peer.

use std::time::Duration;

use config::Fingerprint;
use dataplane::ids::PortId;
use pipelines::tables::fdb::PortGeneration;
use zeroize::Zeroizing;

use super::keyring::{Action, ConnectionId, Event, Host, Keyring};
use super::message::Message;
use super::secret::Secret;
use super::{KeyingSpec, Peer, PeerId};

const RECONNECT_PREFIX: char = '+';

/// Feeds the keyring one message per line, a second apart, and then removes the peer.
///
/// # Panics
/// If the peer exceeds its limit of SAs, or state remains after its removal.
pub fn listen(text: &str) {
    let mut spis = 256..;
    let random = Box::new(move || spis.next().unwrap_or_default());
    let mut keyring = Keyring::new(Host { fingerprint: Fingerprint([7; 32]), workers: 2 }, random);
    let id = PeerId { port: PortId(1), generation: PortGeneration::FIRST };
    let peer = Peer { id, address: [192, 0, 2, 12].into(), fingerprint: Fingerprint([1; 32]) };
    let address = Some([192, 0, 2, 11].into());
    let mut now = Duration::ZERO;
    let mut conn = None;
    keyring.configure(&KeyingSpec { address, peers: vec![peer], ..KeyingSpec::default() }, now);
    for line in text.lines() {
        if line.starts_with(RECONNECT_PREFIX) || conn.is_none() {
            let accepted_id = keyring.next_connection_id();
            conn = Some(accepted_id);
            let secret = Secret(Zeroizing::new([7; 32]));
            keyring.handle_event(accepted_id, Event::Accepted(peer.fingerprint, secret), now);
        }
        let message = Message::decode(line.trim_start_matches(RECONNECT_PREFIX));
        if let Some((conn, message)) = conn.zip(message) {
            keyring.handle_event(conn, Event::Received(message), now);
        }
        execute_actions(&mut keyring, &mut conn, now);
        now += Duration::from_secs(1);
        keyring.handle_timeout(now);
        execute_actions(&mut keyring, &mut conn, now);
        assert!(keyring.status(now).iter().all(|status| status.inbound <= 16 * 255));
    }
    keyring.configure(&KeyingSpec::default(), now);
    assert!(keyring.status(now).is_empty());
}

/// Executes the keyring's actions at once. Outgoing connections succeed immediately.
fn execute_actions(keyring: &mut Keyring, conn: &mut Option<ConnectionId>, now: Duration) {
    while let Some(action) = keyring.next_action() {
        match action {
            Action::Connect(outgoing, _) => {
                *conn = Some(outgoing);
                let secret = Secret(Zeroizing::new([9; 32]));
                keyring.handle_event(outgoing, Event::Connected(secret), now);
            }
            Action::Apply { conn: Some(conn), .. } => {
                keyring.handle_event(conn, Event::Applied, now)
            }
            Action::Close(closed) if *conn == Some(closed) => *conn = None,
            _ => {}
        }
    }
}
