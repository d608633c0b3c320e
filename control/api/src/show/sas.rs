//! `show sas`: the ESP security associations with peers, and their counters. Contains no keys.

use config::Direction;
use pipelines::tables::sa::{Inbound, Outbound};
use serde::{Deserialize, Serialize};
use switch::Switch;

use super::table::{Table, or_dash};

/// The body of `/v1/sas`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct View {
    /// The associations, sorted by peer, inbound first.
    pub sas: Vec<Sa>,
}

/// One security association.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct Sa {
    /// The peer's name.
    pub peer: String,
    /// `in` or `out`.
    pub direction: String,
    /// The security parameter index, in hex.
    pub spi: String,
    /// The cipher.
    pub cipher: String,
    /// Whether outbound packets are UDP-encapsulated; null for inbound associations, which accept
    /// both forms.
    pub udp_encap: Option<bool>,
    /// Packets encrypted, or received packets that passed authentication and the replay check.
    pub packets: u64,
    /// Bytes encrypted or decrypted.
    pub bytes: u64,
    /// The highest sequence number so far; zero if none.
    pub sequence_number: u64,
}

impl View {
    /// Builds the view from the switch's current state.
    pub fn of(switch: &Switch) -> Self {
        Self { sas: sa_rows(switch).collect() }
    }

    /// Formats the view for the terminal.
    pub fn table(&self) -> Table {
        Table::builder(&self.sas, "no security associations")
            .left("peer", |sa| &sa.peer)
            .left("direction", |sa| &sa.direction)
            .left("spi", |sa| &sa.spi)
            .left("cipher", |sa| &sa.cipher)
            .left("udp encap", |sa| or_dash(sa.udp_encap.map(|on| if on { "yes" } else { "no" })))
            .count("packets", |sa| sa.packets)
            .count("bytes", |sa| sa.bytes)
            .right("sequence number", |sa| sa.sequence_number)
            .details(&["sequence number"])
            .build()
    }
}

pub(crate) fn sa_rows(switch: &Switch) -> impl Iterator<Item = Sa> {
    let peers = switch.inventory.objects().peers.values();
    let paths = switch.peer_paths();
    peers.flat_map(|peer| {
        let inbound = paths.inbound(peer.id).map(|sa| inbound_row(&peer.spec.name, sa));
        let outbound = paths.outbound_sas(peer.id).into_iter().flat_map(|sealing| sealing.iter());
        inbound.chain(outbound.map(|sa| outbound_row(&peer.spec.name, sa)))
    })
}

fn inbound_row(peer: &str, sa: &Inbound) -> Sa {
    Sa {
        peer: peer.to_owned(),
        direction: Direction::In.to_string(),
        spi: sa.spi.to_string(),
        cipher: sa.cipher().to_string(),
        udp_encap: None,
        packets: sa.packets(),
        bytes: sa.bytes(),
        sequence_number: sa.top(),
    }
}

fn outbound_row(peer: &str, sa: &Outbound) -> Sa {
    Sa {
        peer: peer.to_owned(),
        direction: Direction::Out.to_string(),
        spi: sa.spi.to_string(),
        cipher: sa.cipher().to_string(),
        udp_encap: Some(sa.in_udp.is_some()),
        packets: sa.packets(),
        bytes: sa.bytes(),
        // Sequence numbers start at 1, so the last one equals the packet count.
        sequence_number: sa.packets(),
    }
}
