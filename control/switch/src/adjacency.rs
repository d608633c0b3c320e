//! Run-time state per peer that is not in the model but goes into its table rows: next hops, path
//! MTU and security associations. The switch updates it and the table compiler reads it. The peers'
//! liveness is here too, since several parts read it.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use dataplane::aead::{Cipher, Key};
use dataplane::ids::{MacAddr, PortId, Spi};
use dataplane::wire::esp;
use ipnet::IpNet;
use keys::{Command, Path, PeerId, Sa, Usage};
use model::objects::Model;
use model::{LinkPeer, RoutedLink};
use pipelines::tables::prefixes::NextHops;
use pipelines::tables::sa::{Inbound, Outbound, OutboundSet};
use protocols::nexthop::{Hop, PeerRoute};

use crate::host_routes::HostRoutes;
use crate::liveness::Liveness;
use crate::nat_traversal::NegotiatedPath;
use crate::sa::end::{SaEnd, Secret};
use crate::sa::installed::{StaticSas, vector_at, wrap};
use crate::sa::negotiated::NegotiatedSas;
use crate::sa::static_keys::StaticSa;

/// The next hops, path MTUs and SAs of all peers. In the default state, tunnels use kernel sockets,
/// so no next hops are needed.
#[derive(Debug, Clone, Default)]
pub struct PeerPaths {
    /// Next hops by peer, if heddle writes the outer Ethernet header itself.
    peer_routes: Option<BTreeMap<PortId, PeerRoute>>,
    /// The next hops of external hosts through the underlay, for direct server return.
    external_hops: Option<Arc<NextHops>>,
    /// The subnets that the host has routes to, with their networks' names.
    pub host_routes: Arc<BTreeMap<IpNet, String>>,
    /// The VNIs of the networks in which the records of some peer are still awaited.
    pub(crate) incomplete_vnis: BTreeSet<u32>,
    /// The names of the peers that are members of this host's cluster.
    pub(crate) cluster_peers: BTreeSet<String>,
    /// The peers whose frames this host may relay as a hub.
    pub(crate) spokes: BTreeSet<PortId>,
    pub(crate) links: LinkStates,
    /// The addresses of the host's devices, for access rules.
    pub(crate) host_addresses: HostAddresses,
    /// The resolved addresses and the log writer of each endpoint that has rules or is observed, by
    /// name.
    pub(crate) bindings: BTreeMap<String, pipelines::tables::policy::Binding>,
    /// The discovered path MTU of each peer in bytes, including the outer IP header.
    mtus: BTreeMap<PortId, u16>,
    static_sas: BTreeMap<PortId, StaticSas>,
    negotiated_sas: BTreeMap<PortId, NegotiatedSas>,
    negotiated_paths: BTreeMap<PortId, NegotiatedPath>,
    liveness: BTreeMap<PortId, Liveness>,
}

/// The addresses of the host's devices.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct HostAddresses {
    pub(crate) own: Vec<IpAddr>,
    /// The IPv6 prefixes of the LANs. Unlike their IPv4 subnets, these are usually public.
    pub(crate) on_link: Vec<IpNet>,
}

/// The endpoints whose link state is not the default, by name.
pub(crate) type LinkStates = std::collections::BTreeMap<String, LinkState>;

/// What is behind an endpoint's device.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct LinkState {
    /// A physical LAN.
    pub(crate) is_card: bool,
    /// Nothing, so the endpoint's MAC address may be elsewhere on its LAN.
    pub(crate) is_absent: bool,
    /// A loop.
    pub(crate) is_blocked: bool,
    /// Nothing, and the device would queue frames until its link is back.
    pub(crate) is_stalled: bool,
    /// The MTU of a LAN port, if it differs from the network's.
    pub(crate) mtu: Option<dataplane::ids::Mtu>,
}

/// The peers whose next hops, path MTU or SAs have changed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Rerouted {
    /// Only these peers have changed; the set may be empty.
    Peers(BTreeSet<PortId>),
    /// All peers have changed, and so has the underlay's row in the port table.
    All,
}

impl PeerPaths {
    /// Switches from kernel routing to next hops that heddle resolves itself, and clears the known
    /// next hops.
    pub fn use_own_next_hops(&mut self) {
        self.peer_routes = Some(BTreeMap::new());
    }

    /// Discards the resolved next hops, because tunnels now use kernel sockets. Returns whether
    /// next hops were in use before.
    pub fn use_kernel_routing(&mut self) -> bool {
        self.peer_routes.take().is_some()
    }

    /// Sets the next hops of external hosts.
    pub fn set_external_next_hops(&mut self, external_hops: Option<Arc<NextHops>>) {
        self.external_hops = external_hops;
    }

    /// The next hops of external hosts through the underlay, for direct server return.
    pub fn external_next_hops(&self) -> Option<&Arc<NextHops>> {
        self.external_hops.as_ref()
    }

    /// Peer state with a dummy SA for every peer, for simulating packets without a running daemon.
    pub fn planned(model: &Model) -> Self {
        let dummy_sa = || {
            let outbound =
                Outbound::new(Spi::new(esp::FIRST_SPI)?, dummy_key(Cipher::Aes128Gcm)?, 0);
            Some(wrap(outbound, true))
        };
        let peers = model.peers.values();
        let negotiated = peers.filter_map(|peer| {
            Some((peer.id, NegotiatedSas::for_dry_run((&**peer).into(), dummy_sa()?)))
        });
        let spokes = model.peers.values().map(|peer| peer.id).collect();
        Self { negotiated_sas: negotiated.collect(), spokes, ..Self::default() }
    }

    /// A copy for dry runs. It encrypts with dummy keys, so no sequence number or replay window of
    /// a live SA changes.
    #[must_use]
    pub fn for_dry_run(&self, model: &Model) -> Self {
        let negotiated_sas = model.peers.values().filter_map(|peer| {
            let live_sa = self.outbound_sas(peer.id)?.iter().next()?;
            let dummy_sa = live_sa.with_key(dummy_key(live_sa.cipher())?);
            Some((peer.id, NegotiatedSas::for_dry_run((&**peer).into(), dummy_sa)))
        });
        let mut bindings = self.bindings.clone();
        for binding in bindings.values_mut() {
            binding.log = None;
        }
        Self {
            bindings,
            host_addresses: self.host_addresses.clone(),
            peer_routes: self.peer_routes.clone(),
            external_hops: self.external_hops.clone(),
            host_routes: Arc::clone(&self.host_routes),
            incomplete_vnis: self.incomplete_vnis.clone(),
            cluster_peers: self.cluster_peers.clone(),
            spokes: self.spokes.clone(),
            links: self.links.clone(),
            mtus: self.mtus.clone(),
            negotiated_paths: self.negotiated_paths.clone(),
            negotiated_sas: negotiated_sas.collect(),
            ..Self::default()
        }
    }

    pub(crate) fn host_route_view(&self) -> HostRoutes<'_> {
        HostRoutes { routed: &self.host_routes }
    }

    /// Whether tunnels use kernel sockets, so that the kernel resolves the next hops of outer
    /// packets.
    pub fn uses_kernel_routing(&self) -> bool {
        self.peer_routes.is_none()
    }

    /// Records a peer's next hops. Does nothing while the underlay uses kernel sockets, which do
    /// their own routing.
    pub fn set(&mut self, peer: PortId, route: PeerRoute) {
        if let Some(hops) = &mut self.peer_routes {
            hops.insert(peer, route);
        }
    }

    /// Records a peer's path MTU in bytes, including the outer IP header.
    pub fn set_mtu(&mut self, peer: PortId, mtu: u16) {
        self.mtus.insert(peer, mtu);
    }

    /// A peer's discovered path MTU in bytes, including the outer IP header.
    pub fn mtu(&self, peer: PortId) -> Option<u16> {
        self.mtus.get(&peer).copied()
    }

    /// Installs the static SAs, and returns the peers whose SAs have changed. Unchanged SAs keep
    /// their state.
    pub fn install_static_sas(
        &mut self,
        model: &Model,
        static_sas: &[StaticSa],
        now: Duration,
    ) -> Rerouted {
        let mut by_peer: BTreeMap<PortId, Vec<&StaticSa>> = BTreeMap::new();
        for sa in static_sas {
            if let Some(peer) = model.peers.get(&sa.spec.peer) {
                by_peer.entry(peer.id).or_default().push(sa);
            }
        }
        // Include the peers whose SAs were all removed.
        for &peer in self.static_sas.keys() {
            _ = by_peer.entry(peer).or_default();
        }
        by_peer.retain(|peer, sas| {
            !self.static_sas.get(peer).is_some_and(|installed| installed.match_config(sas))
        });
        for (&peer, sas) in &by_peer {
            let installed_sas = self.static_sas.remove(&peer).unwrap_or_default();
            if !sas.is_empty() {
                self.static_sas.insert(peer, installed_sas.reconfigured(sas, peer, vector_at(now)));
            }
        }
        Rerouted::Peers(by_peer.into_keys().collect())
    }

    /// The static SAs of all peers, each with its configuration.
    pub(crate) fn static_sas(&self) -> impl Iterator<Item = (&StaticSa, SaEnd)> {
        self.static_sas.values().flat_map(StaticSas::ends)
    }

    /// All SAs, each with its peer's port and whether its key is static.
    pub fn all_sas(&self) -> impl Iterator<Item = (PortId, bool, Sa, SaEnd)> {
        let static_sas = self.static_sas.iter();
        let static_sas = static_sas.flat_map(|(&peer, sas)| {
            sas.installed_sas().map(move |(sa, end)| (peer, true, sa, end))
        });
        let negotiated = self.negotiated_sas.iter();
        let negotiated = negotiated.flat_map(|(&peer, sas)| {
            sas.installed_sas().map(move |(sa, end)| (peer, false, sa, end))
        });
        static_sas.chain(negotiated)
    }

    /// The discovered path MTUs, by peer.
    pub fn mtus(&self) -> &BTreeMap<PortId, u16> {
        &self.mtus
    }

    /// Executes the SA commands of a key exchange with a peer.
    pub fn apply_sa_commands(&mut self, peer: PeerId, commands: &[Command]) {
        let negotiated_sas =
            self.negotiated_sas.entry(peer.port).or_insert_with(|| NegotiatedSas::new(peer));
        negotiated_sas.apply_commands(commands);
        if negotiated_sas.is_empty() {
            self.negotiated_sas.remove(&peer.port);
        }
        self.update_path(peer.port, |_, _| {});
    }

    /// The address that a peer's packets are sent to; `None` while it is not known.
    pub fn address(&self, peer: &model::objects::Peer) -> Option<IpAddr> {
        let destination = self.negotiated_path(peer.id).and_then(NegotiatedPath::destination);
        destination.map(|destination| destination.ip()).or(peer.known_address())
    }

    /// The address of this host that a peer's packets are sent from; `None` without an underlay.
    pub fn local_address(&self, model: &Model, peer: PortId) -> Option<IpAddr> {
        let negotiated = self.negotiated_path(peer).and_then(|path| path.path().local_address);
        negotiated.filter(|_| model.answers_any_address).or(Some(model.underlay.as_ref()?.address))
    }

    /// Whether a peer is a member of this host's cluster.
    pub fn is_cluster_member(&self, name: &str) -> bool {
        self.cluster_peers.contains(name)
    }

    /// What the traffic and the probes of a peer's tunnels have shown.
    pub fn liveness(&self, peer: PortId) -> Liveness {
        self.liveness.get(&peer).copied().unwrap_or_default()
    }

    /// A link's peers. Of those that list one subnet, the first gets its packets.
    pub fn by_preference<'l>(&self, link: &'l RoutedLink) -> Vec<&'l LinkPeer> {
        let mut peers = Vec::from_iter(&link.peers);
        peers
            .sort_by_cached_key(|it| it.has_alternative.then(|| self.liveness(it.peer.id).state()));
        peers
    }

    pub(crate) fn liveness_mut(&mut self, peer: PortId) -> &mut Liveness {
        self.liveness.entry(peer).or_default()
    }

    /// The paths that key exchanges with static peers have found.
    pub fn negotiated_paths(&self) -> &BTreeMap<PortId, NegotiatedPath> {
        &self.negotiated_paths
    }

    /// The path that the last key exchange with a static peer has found.
    pub fn negotiated_path(&self, peer: PortId) -> Option<&NegotiatedPath> {
        self.negotiated_paths.get(&peer)
    }

    pub(crate) fn negotiated_sas(&self, peer: PortId) -> Option<&NegotiatedSas> {
        self.negotiated_sas.get(&peer)
    }

    pub(crate) fn set_path(&mut self, peer: PortId, path: Option<Path>) {
        let old = self.negotiated_paths.remove(&peer);
        self.negotiated_paths.extend(path.map(|path| (peer, NegotiatedPath::new(path, old))));
        self.update_path(peer, |_, _| {});
    }

    pub(crate) fn restore_path(&mut self, peer: PortId, path: NegotiatedPath) {
        self.negotiated_paths.insert(peer, path);
    }

    /// Changes a peer's negotiated path, if it has one, and applies that to its SAs.
    pub(crate) fn update_path(
        &mut self,
        peer: PortId,
        change: impl FnOnce(&mut NegotiatedPath, &NegotiatedSas),
    ) {
        if let Some((path, sas)) =
            self.negotiated_paths.get_mut(&peer).zip(self.negotiated_sas.get(&peer))
        {
            change(path, sas);
            path.configure(sas);
        }
    }

    /// The traffic counters of the negotiated SAs.
    pub fn usage(&self) -> impl Iterator<Item = Usage> {
        self.negotiated_sas.values().flat_map(NegotiatedSas::usage)
    }

    /// The outbound SAs for a peer. Static SAs take precedence.
    pub fn outbound_sas(&self, peer: PortId) -> Option<&Arc<OutboundSet>> {
        let static_sas = self.static_sas.get(&peer).and_then(|sas| sas.sealing.as_ref());
        static_sas.or_else(|| self.negotiated_sas.get(&peer)?.sealing.as_ref())
    }

    /// The inbound SAs of a peer.
    pub fn inbound(&self, peer: PortId) -> impl Iterator<Item = &Arc<Inbound>> {
        let static_sas = self.static_sas.get(&peer).into_iter().flat_map(|sas| &sas.inbound);
        let negotiated =
            self.negotiated_sas.get(&peer).into_iter().flat_map(NegotiatedSas::inbound);
        static_sas.map(|(_, sa)| sa).chain(negotiated)
    }

    /// The keys of all SAs.
    pub fn secrets(&self) -> impl Iterator<Item = Secret<'_>> {
        let static_sas = self.static_sas.values().flat_map(StaticSas::secrets);
        static_sas.chain(self.negotiated_sas.values().flat_map(NegotiatedSas::secrets))
    }

    /// Removes all state of a peer.
    pub fn remove(&mut self, peer: PortId) {
        self.static_sas.remove(&peer);
        self.negotiated_sas.remove(&peer);
        self.negotiated_paths.remove(&peer);
        self.liveness.remove(&peer);
        self.mtus.remove(&peer);
        self.spokes.remove(&peer);
        if let Some(hops) = &mut self.peer_routes {
            hops.remove(&peer);
        }
    }

    /// A peer's next hops; `None` if they are not resolved yet, or kernel sockets route.
    pub fn next_hops(&self, peer: PortId) -> Option<&PeerRoute> {
        self.peer_routes.as_ref()?.get(&peer)
    }

    /// The source and destination MAC address for each next hop of a peer. If kernel sockets route,
    /// there is one pair of zero addresses.
    pub fn macs(&self, peer: PortId) -> Vec<(MacAddr, MacAddr)> {
        let mac_pair = |hop: &Hop| (hop.source_mac, hop.destination_mac);
        match (&self.peer_routes, self.next_hops(peer)) {
            (None, _) => vec![Default::default()],
            (Some(_), Some(Ok(hops))) => hops.iter().map(mac_pair).collect(),
            (Some(_), _) => Vec::new(),
        }
    }
}

/// An all-zero key, for dry runs.
fn dummy_key(cipher: Cipher) -> Option<Key> {
    Key::new(cipher, &vec![0; cipher.key_length()], [0; 4]).ok()
}

impl Rerouted {
    /// The union of two sets of changed peers.
    #[must_use]
    pub fn union(self, others: Self) -> Self {
        match (self, others) {
            (Self::Peers(peers), Self::Peers(others)) => Self::Peers(&peers | &others),
            _ => Self::All,
        }
    }

    /// Whether no peer has changed.
    pub fn is_empty(&self) -> bool {
        matches!(self, Self::Peers(peers) if peers.is_empty())
    }
}
