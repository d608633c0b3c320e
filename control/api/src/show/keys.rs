//! `show keys`: this host's certificate fingerprint and the rekeying state of each peer. Contains
//! no secrets.

use std::collections::HashMap;
use std::time::Duration;

use daemon::Daemon;
use keys::PeerId;
use serde::{Deserialize, Serialize};

use super::table::{Table, or_dash, seconds_cell};

/// The body of `/v1/keys`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct View {
    /// This host's certificate fingerprint, for peers' configurations: `sha256:` and 64 hex digits.
    pub fingerprint: String,
    /// Peers that share an encrypted network with this host and negotiate keys with it.
    pub peers: Vec<Peer>,
}

/// The key state of one peer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct Peer {
    /// The peer's name.
    pub name: String,
    /// The cipher for outbound packets; null if there is no outbound key.
    pub cipher: Option<String>,
    /// Age of the current keys, in seconds.
    pub age: Option<u64>,
    /// Seconds until rekeying; null while rekeying is in progress.
    pub renewal: Option<u64>,
    /// Seconds until the current keys expire.
    pub left: Option<u64>,
    /// The error of the last key negotiation, if it failed.
    pub failure: Option<String>,
    /// This host's fingerprint that the peer was last told; null unless it is a static peer that
    /// takes descriptions of its link.
    #[serde(default)]
    pub announced: Option<String>,
}

impl View {
    /// Builds the view from the daemon's current state.
    pub fn of(daemon: &Daemon) -> Self {
        let keys: HashMap<_, _> = daemon.keys().into_iter().map(|key| (key.peer, key)).collect();
        let peers = daemon.switch().inventory.objects().peers.values();
        let peers = peers.filter_map(|peer| {
            let status = keys.get(&PeerId::from(&**peer))?;
            let outbound_keys = status.sending.as_ref();
            Some(Peer {
                name: peer.spec.name.clone(),
                cipher: outbound_keys.map(|sending| sending.cipher.to_string()),
                age: outbound_keys.map(|sending| sending.age.as_secs()),
                renewal: status.renewal.as_ref().map(Duration::as_secs),
                left: outbound_keys.map(|sending| sending.left.as_secs()),
                failure: status.failure.as_ref().map(ToString::to_string),
                announced: status.announced.as_ref().map(ToString::to_string),
            })
        });
        Self {
            fingerprint: daemon.link_identity().fingerprint().to_string(),
            peers: peers.collect(),
        }
    }

    /// Formats the view for the terminal.
    pub fn text(&self) -> String {
        let table = Table::builder(&self.peers, "no keys negotiated with any peer")
            .left("peer", |peer| &peer.name)
            .left("cipher", |peer| or_dash(peer.cipher.as_ref()))
            .right("age", |peer| seconds_cell(peer.age))
            .right("rekey in", |peer| seconds_cell(peer.renewal))
            .right("expires in", |peer| seconds_cell(peer.left))
            .left("problem", |peer| or_dash(peer.failure.as_ref()))
            .build();
        format!("this host is {}\n{table}", self.fingerprint)
    }
}
