//! Run-time state per peer that is not in the model but goes into its table rows: next hops, path
//! MTU and security associations. The switch updates it and the table compiler reads it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use dataplane::aead::{Cipher, Key};
use dataplane::ids::{MacAddr, PortId, Spi};
use dataplane::wire::esp;
use ipnet::IpNet;
use keys::{Command, KeyMaterial, PeerId, Sa, Usage};
use model::Model;
use pipelines::tables::prefixes::NextHops;
use pipelines::tables::sa::{Inbound, Outbound, OutboundSet};
use protocols::nexthop::{Hop, PeerRoute};

use crate::sa::end::{SaEnd, Secret};
use crate::sa::installed::{StaticSas, vector_at, wrap};
use crate::sa::negotiated::NegotiatedSas;
use crate::sa::static_keys::StaticSa;

/// Next hops, path MTUs and SAs of all peers. By default, kernel sockets route and complete
/// checksums.
#[derive(Debug, Clone, Default)]
pub struct PeerPaths {
    /// Next hops by peer, where heddle writes outer packets from their Ethernet header on.
    hops: Option<BTreeMap<PortId, PeerRoute>>,
    /// Hosts outside that are reached by the underlay's port, if anybody leaves by it.
    beyond: Option<Arc<NextHops>>,
    /// Has no effect: egress goes through the host's kernel.
    pub masquerades: bool,
    /// The subnets that the host has routes to, with their networks' names.
    pub host_routes: Arc<BTreeMap<IpNet, String>>,
    /// The networks whose routes lead to the shared link although they have a host port.
    pub(crate) shared_networks: Arc<BTreeSet<String>>,
    /// What the path to a peer was found to carry, in bytes with the outer IP header.
    mtus: BTreeMap<PortId, u16>,
    /// What encrypts and decrypts its packets, by keys that are given.
    associations: BTreeMap<PortId, StaticSas>,
    /// The same by keys that were agreed on.
    agreed: BTreeMap<PortId, NegotiatedSas>,
    /// The first initialisation vectors of given keys that another process has sealed by, until this one has them.
    vectors: InitialIvs,
}

/// First initialisation vectors with their keys, by peer and by the receiver's index.
pub type InitialIvs = BTreeMap<(PortId, Spi), (KeyMaterial, u64)>;

/// Whose ways are others than they were.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Rerouted {
    /// Those of some peers, or of none.
    Peers(BTreeSet<PortId>),
    /// All of them, and how this host's end is served.
    All,
}

impl PeerPaths {
    /// From now on heddle has to find the ways; none is known yet.
    pub fn forget_hops(&mut self) {
        self.hops = Some(BTreeMap::new());
    }

    /// From now on sockets find the ways. Answers whether they did not before.
    pub fn leave_to_sockets(&mut self) -> bool {
        self.hops.take().is_some()
    }

    /// From now on these hosts outside are reached by the underlay's port.
    pub fn look_beyond(&mut self, beyond: Option<Arc<NextHops>>) {
        self.beyond = beyond;
    }

    /// Hosts outside that are reached by the underlay's port, if anybody leaves by it.
    pub fn beyond(&self) -> Option<&Arc<NextHops>> {
        self.beyond.as_ref()
    }

    /// Those that there will be to peers once keys are agreed on, for who tries something out.
    pub fn planned(model: &Model) -> Self {
        let end = || {
            let end = Outbound::new(Spi::new(esp::FIRST_SPI)?, dummy_key(Cipher::Aes128Gcm)?, 0);
            Some(wrap(end, true))
        };
        let peers = model.peers.values();
        let agreed = peers
            .filter_map(|peer| Some((peer.id, NegotiatedSas::rehearsed((&**peer).into(), end()?))));
        Self { agreed: agreed.collect(), ..Self::default() }
    }

    /// The same ways for who tries something out: what is sealed there is sealed by keys that nobody has, and no
    /// number or window of an association in use changes.
    #[must_use]
    pub fn rehearsal(&self, model: &Model) -> Self {
        let agreed = model.peers.values().filter_map(|peer| {
            let end = self.sealing(peer.id)?.iter().next()?;
            let end = end.with_key(dummy_key(end.cipher())?);
            Some((peer.id, NegotiatedSas::rehearsed((&**peer).into(), end)))
        });
        Self {
            hops: self.hops.clone(),
            beyond: self.beyond.clone(),
            masquerades: self.masquerades,
            host_routes: Arc::clone(&self.host_routes),
            shared_networks: Arc::clone(&self.shared_networks),
            mtus: self.mtus.clone(),
            associations: BTreeMap::new(),
            agreed: agreed.collect(),
            vectors: BTreeMap::new(),
        }
    }

    pub(crate) fn routes_of_host(&self) -> crate::host_network::HostRoutes<'_> {
        crate::host_network::HostRoutes { routed: &self.host_routes, shared: &self.shared_networks }
    }

    /// Whether sockets find the ways.
    pub fn are_of_sockets(&self) -> bool {
        self.hops.is_none()
    }

    /// Takes note of a peer's way, if heddle has to find it.
    pub fn set(&mut self, peer: PortId, way: PeerRoute) {
        if let Some(hops) = &mut self.hops {
            hops.insert(peer, way);
        }
    }

    /// Takes note of what the path to a peer carries, in bytes with the outer IP header.
    pub fn set_mtu(&mut self, peer: PortId, mtu: u16) {
        self.mtus.insert(peer, mtu);
    }

    /// What the path to a peer was found to carry, in bytes with the outer IP header.
    pub fn mtu(&self, peer: PortId) -> Option<u16> {
        self.mtus.get(&peer).copied()
    }

    /// Takes up manual security associations, and answers with whom they are others now. Those that are
    /// as they were go on.
    pub fn secure(&mut self, model: &Model, manual: &[StaticSa], now: Duration) -> Rerouted {
        let mut own: BTreeMap<PortId, Vec<&StaticSa>> = BTreeMap::new();
        for sa in manual {
            if let Some(peer) = model.peers.get(&sa.spec.peer) {
                own.entry(peer.id).or_default().push(sa);
            }
        }
        // Some have none any more.
        self.associations.keys().for_each(|&peer| _ = own.entry(peer).or_default());
        own.retain(|peer, own| !self.associations.get(peer).is_some_and(|had| had.are_of(own)));
        for (&peer, own) in &own {
            let vectors = &self.vectors;
            let first_iv = |sa: &StaticSa| {
                let known = vectors.get(&(peer, sa.spec.spi));
                let known = known.filter(|(key, _)| key.bytes() == sa.secret());
                known.map_or_else(|| vector_at(now), |(_, vector)| *vector)
            };
            let had = self.associations.remove(&peer).unwrap_or_default();
            if !own.is_empty() {
                self.associations.insert(peer, had.follow(own, peer, first_iv));
            }
        }
        Rerouted::Peers(own.into_keys().collect())
    }

    /// Has given keys go on with the vectors that another process has begun with: those of associations that are
    /// [taken over](SaEnd::take_over), and no others, which would use them twice. To be followed by
    /// [`forget_vectors`](Self::forget_vectors).
    pub fn keep_vectors(&mut self, vectors: InitialIvs) {
        self.vectors = vectors;
    }

    /// Has given keys begin anew.
    pub fn forget_vectors(&mut self) {
        self.vectors.clear();
    }

    /// All associations, each with its peer's port, and whether its key was given.
    pub fn ends(&self) -> impl Iterator<Item = (PortId, bool, Sa, SaEnd)> {
        let given = self.associations.iter();
        let given =
            given.flat_map(|(&peer, all)| all.ends().map(move |(sa, end)| (peer, true, sa, end)));
        let agreed = self.agreed.iter();
        let agreed =
            agreed.flat_map(|(&peer, all)| all.ends().map(move |(sa, end)| (peer, false, sa, end)));
        given.chain(agreed)
    }

    /// What paths were found to carry, by peer.
    pub fn mtus(&self) -> &BTreeMap<PortId, u16> {
        &self.mtus
    }

    /// Does what was agreed on with a peer.
    pub fn agree(&mut self, peer: PeerId, commands: &[Command]) {
        let agreed = self.agreed.entry(peer.port).or_insert_with(|| NegotiatedSas::new(peer));
        agreed.obey(commands);
        if agreed.is_empty() {
            self.agreed.remove(&peer.port);
        }
    }

    /// What associations have carried whose keys were agreed on.
    pub fn usage(&self) -> impl Iterator<Item = Usage> {
        self.agreed.values().flat_map(NegotiatedSas::usage)
    }

    /// What encrypts what leaves for a peer: by keys that are given, if there are any.
    pub fn sealing(&self, peer: PortId) -> Option<&Arc<OutboundSet>> {
        let given = self.associations.get(&peer).and_then(|all| all.sealing.as_ref());
        given.or_else(|| self.agreed.get(&peer)?.sealing.as_ref())
    }

    /// The associations by which a peer's packets come in.
    pub fn inbound(&self, peer: PortId) -> impl Iterator<Item = &Arc<Inbound>> {
        let given = self.associations.get(&peer).into_iter().flat_map(|all| &all.inbound);
        let agreed = self.agreed.get(&peer).into_iter().flat_map(NegotiatedSas::inbound);
        given.map(|(_, association)| association).chain(agreed)
    }

    /// The keys of all associations.
    pub fn secrets(&self) -> impl Iterator<Item = Secret<'_>> {
        let given = self.associations.values().flat_map(StaticSas::secrets);
        given.chain(self.agreed.values().flat_map(NegotiatedSas::secrets))
    }

    /// Forgets a peer that is no more.
    pub fn remove(&mut self, peer: PortId) {
        self.associations.remove(&peer);
        self.agreed.remove(&peer);
        self.mtus.remove(&peer);
        if let Some(hops) = &mut self.hops {
            hops.remove(&peer);
        }
    }

    /// What is known of the way to a peer; `None` if nothing is yet, or a socket finds it.
    pub fn way(&self, peer: PortId) -> Option<&PeerRoute> {
        self.hops.as_ref()?.get(&peer)
    }

    /// The own MAC address and the next hop's, for each next hop that leads to a peer. Those that a
    /// socket finds have none.
    pub fn macs(&self, peer: PortId) -> Vec<(MacAddr, MacAddr)> {
        let macs = |hop: &Hop| (hop.source_mac, hop.destination_mac);
        match (&self.hops, self.way(peer)) {
            (None, _) => vec![Default::default()],
            (Some(_), Some(Ok(hops))) => hops.iter().map(macs).collect(),
            (Some(_), _) => Vec::new(),
        }
    }
}

/// An all-zero key, for dry runs.
fn dummy_key(cipher: Cipher) -> Option<Key> {
    Key::new(cipher, &vec![0; cipher.key_length()], [0; 4]).ok()
}

impl Rerouted {
    /// These and the others.
    #[must_use]
    pub fn and(self, others: Self) -> Self {
        match (self, others) {
            (Self::Peers(these), Self::Peers(others)) => Self::Peers(&these | &others),
            _ => Self::All,
        }
    }

    /// Whether there are none.
    pub fn is_empty(&self) -> bool {
        matches!(self, Self::Peers(peers) if peers.is_empty())
    }
}
