//! A peer's negotiated ESP security associations (SAs): executes the install and remove commands of
//! key exchange and SA rekeying.

use std::collections::BTreeMap;
use std::sync::Arc;

use dataplane::aead::Key;
use dataplane::ids::WorkerId;
use keys::{Command, Direction, PeerId, Sa, Usage};
use pipelines::tables::sa::{Inbound, Outbound, OutboundSet};

use crate::sa::end::{SaEnd, Secret};
use crate::sa::installed::wrap;

/// The negotiated SAs with one peer, each with its parameters.
#[derive(Debug, Clone)]
pub struct NegotiatedSas {
    peer: PeerId,
    inbound: Vec<(Sa, Arc<Inbound>)>,
    outbound: BTreeMap<WorkerId, (Sa, Arc<Outbound>)>,
    /// The outbound SAs in the data plane's form.
    pub sealing: Option<Arc<OutboundSet>>,
}

impl NegotiatedSas {
    /// Creates an empty set.
    pub fn new(peer: PeerId) -> Self {
        Self { peer, inbound: Vec::new(), outbound: BTreeMap::new(), sealing: None }
    }

    /// A set with one outbound SA, for dry runs.
    pub fn for_dry_run(peer: PeerId, end: Outbound) -> Self {
        Self { sealing: Some(Arc::new(OutboundSet::new([end]))), ..Self::new(peer) }
    }

    /// Whether there are no SAs.
    pub fn is_empty(&self) -> bool {
        self.inbound.is_empty() && self.outbound.is_empty()
    }

    /// Executes the commands of key exchange, in order.
    pub fn apply_commands(&mut self, commands: &[Command]) {
        for command in commands {
            match command {
                Command::InstallInbound(sa) => {
                    let inbound = aead_key(sa).map(|key| Inbound::new(sa.spi, key, self.peer.port));
                    self.inbound.extend(inbound.map(|end| (sa.clone(), Arc::new(end))));
                }
                Command::InstallOutbound(sa) => {
                    let outbound_sa =
                        aead_key(sa).map(|key| wrap(Outbound::negotiated(sa.spi, key), sa.in_udp));
                    let entry = outbound_sa.map(|end| (sa.worker, (sa.clone(), Arc::new(end))));
                    self.outbound.extend(entry);
                }
                Command::Remove { direction: Direction::Inbound, spi, .. } => {
                    self.inbound.retain(|(sa, _)| sa.spi != *spi);
                }
                Command::Remove { direction: Direction::Outbound, spi, .. } => {
                    self.outbound.retain(|_, (sa, _)| sa.spi != *spi);
                }
            }
        }
        let outbound = self.outbound.values().map(|(_, end)| Arc::clone(end));
        self.sealing = (!self.outbound.is_empty()).then(|| Arc::new(OutboundSet::new(outbound)));
    }

    /// The inbound SAs.
    pub fn inbound(&self) -> impl Iterator<Item = &Arc<Inbound>> {
        self.inbound.iter().map(|(_, end)| end)
    }

    pub(crate) fn peer(&self) -> PeerId {
        self.peer
    }

    /// The packets that these SAs have sent and received.
    pub(crate) fn packet_counts(&self) -> [u64; 2] {
        let sent = self.outbound.values().map(|(_, end)| end.packets());
        [sent.fold(0, u64::wrapping_add), self.inbound().map(|end| end.packets()).sum()]
    }

    /// Whether the newest SA from one of the peer's workers gets only old sequence numbers.
    pub(crate) fn rejects_sequence_numbers(&self) -> bool {
        self.inbound.iter().enumerate().any(|(index, (sa, end))| {
            let mut newer_sas = self.inbound[index + 1..].iter();
            end.rejects_sequence_numbers() && newer_sas.all(|(newer, _)| newer.worker != sa.worker)
        })
    }

    /// The traffic counters of the outbound SAs.
    pub fn usage(&self) -> impl Iterator<Item = Usage> {
        let peer = self.peer;
        let rx_packets = self.inbound.iter().map(|(_, end)| end.packets()).sum();
        self.outbound.values().map(move |(sa, end)| {
            let packets = end.packets();
            let bytes = end.bytes();
            Usage { peer, spi: sa.spi, packets, bytes, received: rx_packets }
        })
    }

    /// Each SA with its parameters, for a hot restart.
    pub(crate) fn installed_sas(&self) -> impl Iterator<Item = (Sa, SaEnd)> {
        let inbound = self.inbound.iter();
        let inbound = inbound.map(|(sa, end)| (sa.clone(), SaEnd::Inbound(Arc::clone(end))));
        let outbound = self.outbound.values();
        inbound.chain(outbound.map(|(sa, end)| (sa.clone(), SaEnd::Outbound(Arc::clone(end)))))
    }

    /// The keys of all SAs.
    pub fn secrets(&self) -> impl Iterator<Item = Secret<'_>> {
        let inbound = self.inbound.iter().map(|(sa, end)| to_secret(sa, end.top()));
        inbound.chain(self.outbound.values().map(|(sa, end)| to_secret(sa, end.packets())))
    }
}

fn to_secret(sa: &Sa, last: u64) -> Secret<'_> {
    let Sa { spi, cipher, material, .. } = sa;
    Secret { spi: *spi, cipher: *cipher, bytes: material.bytes(), extended: true, last }
}

/// Expands an SA's key material into an AEAD key. Never `None` in practice: the material has the
/// length that its cipher needs.
fn aead_key(sa: &Sa) -> Option<Key> {
    Key::new(sa.cipher, sa.material.key(), sa.material.salt()).ok()
}
