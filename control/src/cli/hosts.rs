//! `heddle peer` and `heddle remote`: flags for other hosts and their endpoints.

use std::net::IpAddr;

use super::Failure;
use api::show::Topic;
use clap::{Args, Subcommand};
use client::Client;
use serde::Serialize;
use serde_json::{Map, Value};

use super::objects::{self, Keys, Object, keys_of};

#[derive(Debug, Subcommand)]
pub(super) enum Remotes {
    #[command(flatten)]
    Object(Object<RemoteKeys>),
    /// Move a remote to another peer and print the result.
    Move {
        /// The remote's name.
        name: String,
        /// The name of the new peer.
        peer: String,
    },
}

#[derive(Debug, Args, Serialize)]
pub(super) struct PeerKeys {
    /// The peer's underlay address.
    #[arg(long)]
    pub(super) address: Option<IpAddr>,
    /// The peer's certificate fingerprint: sha256: followed by 64 hex digits.
    #[arg(long)]
    pub(super) fingerprint: Option<String>,
}

#[derive(Debug, Default, Args, Serialize)]
pub(super) struct RemoteKeys {
    /// The name of the remote's overlay network.
    #[arg(long)]
    pub(super) network: Option<String>,
    /// The name of the peer that hosts the remote.
    #[arg(long)]
    pub(super) peer: Option<String>,
    /// An address of the remote; repeatable.
    #[arg(long)]
    pub(super) address: Vec<String>,
    /// The MAC address. Default: derived from the IP address.
    #[arg(long)]
    pub(super) mac: Option<String>,
    /// An additional DNS name; repeatable.
    #[arg(long, value_name = "NAME")]
    #[serde(rename = "aliases")]
    pub(super) alias: Vec<String>,
}

pub(super) fn run(client: &Client, command: Remotes) -> Result<(), Failure> {
    match command {
        Remotes::Object(command) => objects::run(client, command),
        Remotes::Move { name, peer } => {
            let keys = RemoteKeys { peer: Some(peer), ..RemoteKeys::default() };
            objects::run(client, Object::Update { name, unset: Vec::new(), keys })
        }
    }
}

impl Keys for PeerKeys {
    const PATH: &'static str = "peers";
    const LIST: Topic = Topic::Peers;

    fn json(&self) -> Map<String, Value> {
        keys_of(self)
    }
}

impl Keys for RemoteKeys {
    const PATH: &'static str = "remotes";
    const LIST: Topic = Topic::Neighbors;

    fn json(&self) -> Map<String, Value> {
        keys_of(self)
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::super::args::{Arguments, Command};
    use super::*;

    #[test]
    fn remote_and_peer_subcommands_are_parsed() {
        let command = |words: &str| Arguments::parse_from(words.split(' ')).command;
        let add_command =
            command("heddle remote add web-7 --network web --peer b --address 10.0.9.70/24");
        let Command::Remote(Remotes::Object(Object::Create { name, keys })) = add_command else {
            panic!("unexpected subcommand");
        };
        assert_eq!((&*name, keys.peer.as_deref(), keys.mac), ("web-7", Some("b"), None));
        let move_command = command("heddle remote move web-7 c");
        assert!(matches!(move_command, Command::Remote(Remotes::Move { peer, .. }) if peer == "c"));
        let peer = command("heddle peer remove b c");
        assert!(matches!(peer, Command::Peer(Object::Rm { names }) if names.len() == 2));
    }
}
