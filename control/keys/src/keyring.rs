//! The key exchange state machine for all peers, without I/O. It schedules SA rekeying and
//! allocates SPIs. The key exchange thread drives it.

pub(crate) mod epochs;
pub(crate) mod peer_state;
use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet, VecDeque};
use std::time::Duration;

use config::{FIRST_FOREIGN_SPI, Fingerprint, KeyPolicy};
use dataplane::ids::Spi;
use serde::{Deserialize, Serialize};

use super::message::Message;
use super::secret::Secret;
use super::{Command, KeyExchangeError, KeyingSpec, Peer, PeerId, Status, Usage};
use peer_state::PeerState;

/// The interval between first attempts when many peers appear at once. A handshake costs each host
/// about a millisecond.
const HANDSHAKE_SPACING: Duration = Duration::from_millis(2);

/// A local identifier of a connection between two hosts.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize,
)]
pub(crate) struct ConnectionId(u64);

/// All that another process needs to go on with the keys of this host. No secrets.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Saved {
    /// The last connection.
    last: ConnectionId,
    /// By their certificates.
    relations: Vec<(Fingerprint, peer_state::Saved)>,
}

/// What is to be done, in order.
#[derive(Debug)]
pub(crate) enum Action {
    /// Connect to a peer, and say when that is [done](Keyring::connected) or [failed](Keyring::closed).
    Connect { link: ConnectionId, peer: Peer },
    /// Say something on a connection.
    Send { link: ConnectionId, message: Message },
    /// End a connection once everything is sent. What still comes by it is not for us.
    Close(ConnectionId),
    /// Have the data plane do this. With a link, say when it is [in force](Keyring::applied).
    Apply { peer: PeerId, commands: Vec<Command>, link: Option<ConnectionId> },
    /// Tell people that there are no new keys with a peer, although it was tried several times.
    Warn { peer: Peer, failure: KeyExchangeError },
    /// Tell them that three quarters are gone of the time, the packets or the bytes for which the present keys
    /// can be used.
    Alarm(Peer),
    /// Tell them that packets for a peer are in UDP from now on.
    Detour(Peer),
    /// Tell them that there are again.
    Relieve(Peer),
}

/// Who this host is, and what it is made of.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Host {
    pub(crate) fingerprint: Fingerprint,
    /// How many workers send, from one to 255.
    pub(crate) workers: u8,
}

/// Gives numbers that nobody can guess.
pub(crate) type Random = Box<dyn FnMut() -> u32 + Send>;

/// The keys of one host with all of its peers.
///
/// `now` is the time since any moment, by a clock that goes on while the host is asleep, and is the same
/// for all calls.
pub(crate) struct Keyring {
    relations: BTreeMap<PeerId, PeerState>,
    /// The peer of each certificate.
    names: HashMap<Fingerprint, PeerId>,
    due: BTreeSet<(Duration, PeerId)>,
    /// When the next peer may have its first try.
    start: Duration,
    /// What another process has had with peers that are still to be wished for.
    saved: HashMap<Fingerprint, peer_state::Saved>,
    shared: Shared,
}

/// What all peers have in common.
struct Shared {
    host: Host,
    policy: KeyPolicy,
    /// Of all inbound SAs.
    spis: HashSet<Spi>,
    /// Of inbound SAs that are not ours.
    taken: HashSet<Spi>,
    /// Whether this host can be reached, and reach others.
    online: bool,
    links: u64,
    /// With whom connections are.
    peers: HashMap<ConnectionId, PeerId>,
    random: Random,
    actions: VecDeque<Action>,
}

/// What a relation needs beside itself, for one step.
pub(crate) struct Context<'a> {
    pub(crate) now: Duration,
    shared: &'a mut Shared,
}

impl Keyring {
    /// Without peers.
    pub(crate) fn new(host: Host, random: Random) -> Self {
        let shared = Shared {
            host,
            policy: KeyPolicy::default(),
            spis: HashSet::new(),
            taken: HashSet::new(),
            online: false,
            links: 0,
            peers: HashMap::new(),
            random,
            actions: VecDeque::new(),
        };
        let (relations, names, due, saved) = Default::default();
        Self { relations, names, due, start: Duration::ZERO, saved, shared }
    }

    /// Goes on with what another process has had with those peers that are wished for.
    pub(crate) fn restore(&mut self, saved: Saved) {
        self.shared.links = saved.last.0;
        self.saved = saved.relations.into_iter().collect();
    }

    /// Ends what is under way, and answers what another process needs to go on. What there is to be done before is
    /// among the actions.
    pub(crate) fn save(&mut self, now: Duration) -> Saved {
        let peers: Vec<PeerId> = self.relations.keys().copied().collect();
        let mut relations = Vec::new();
        for id in peers {
            self.step(id, now, |relation, cx| {
                relations.push((relation.peer().fingerprint, relation.save(cx)));
            });
        }
        Saved { last: ConnectionId(self.shared.links), relations }
    }

    /// Takes up what is wished: who shares an encrypted network with this host, and how keys are renewed.
    pub(crate) fn follow(&mut self, wish: &KeyingSpec, now: Duration) {
        self.shared.taken = wish.taken.iter().copied().collect();
        let online = std::mem::replace(&mut self.shared.online, wish.address.is_some());
        let before = std::mem::replace(&mut self.shared.policy, wish.policy);
        let policy = wish.policy;
        let others = (before.cipher, before.udp_encap) != (policy.cipher, policy.udp_encap);
        let wished: BTreeMap<PeerId, &Peer> = wish.peers.iter().map(|p| (p.id, p)).collect();
        let stays = |relation: &PeerState| {
            let peer = wished.get(&relation.peer().id);
            peer.is_some_and(|peer| peer.fingerprint == relation.peer().fingerprint)
        };
        let gone = self.relations.iter().filter(|(_, relation)| !stays(relation));
        let gone: Vec<PeerId> = gone.map(|(id, _)| *id).collect();
        gone.into_iter().for_each(|id| self.remove(id, now));
        let anew = before != policy || online != self.shared.online;
        for (id, peer) in wished {
            match self.relations.get(&id).map(|relation| relation.peer().address) {
                None => self.insert(*peer, now),
                Some(address) => {
                    let moved = address != peer.address;
                    if moved {
                        self.step(id, now, |relation, cx| relation.move_to(peer.address, cx));
                    }
                    if moved || anew {
                        let start = self.turn(now);
                        self.step(id, now, |relation, cx| relation.reconsider(start, others, cx));
                    }
                }
            }
        }
    }

    /// A number for a connection that somebody makes to this host.
    pub(crate) fn link(&mut self) -> ConnectionId {
        self.shared.links += 1;
        ConnectionId(self.shared.links)
    }

    /// Somebody with a certificate that is known has connected.
    pub(crate) fn accepted(
        &mut self,
        link: ConnectionId,
        from: Fingerprint,
        secret: Secret,
        now: Duration,
    ) {
        match self.names.get(&from) {
            Some(&id) => {
                self.shared.peers.insert(link, id);
                self.step(id, now, |relation, cx| relation.accepted(link, secret, cx));
            }
            None => self.shared.actions.push_back(Action::Close(link)),
        }
    }

    /// A connection that was to be made is there.
    pub(crate) fn connected(&mut self, link: ConnectionId, secret: Secret, now: Duration) {
        self.step_by(link, now, |relation, cx| relation.connected(link, secret, cx));
    }

    /// The peer has said something.
    pub(crate) fn received(&mut self, link: ConnectionId, message: Message, now: Duration) {
        self.step_by(link, now, |relation, cx| relation.received(link, message, cx));
    }

    /// A connection is gone, or was never made.
    pub(crate) fn closed(&mut self, link: ConnectionId, failure: KeyExchangeError, now: Duration) {
        self.step_by(link, now, |relation, cx| relation.closed(link, failure, cx));
    }

    /// All workers do what [`Action::Apply`] said with this link.
    pub(crate) fn applied(&mut self, link: ConnectionId, now: Duration) {
        self.step_by(link, now, |relation, cx| relation.applied(link, cx));
    }

    /// Takes up what an outbound SA has carried.
    pub(crate) fn used(&mut self, usage: Usage, now: Duration) {
        self.step(usage.peer, now, |relation, cx| relation.used(usage, cx));
    }

    /// Renews the keys with a peer as soon as possible.
    #[cfg(test)]
    pub(crate) fn renew(&mut self, peer: PeerId, now: Duration) {
        self.step(peer, now, |relation, cx| relation.renew(cx));
    }

    /// Tries again with all that there were no keys with.
    pub(crate) fn retry(&mut self, now: Duration) {
        let failed = self.relations.iter().filter(|(_, relation)| relation.has_failed());
        let failed: Vec<PeerId> = failed.map(|(id, _)| *id).collect();
        for id in failed {
            let start = self.turn(now);
            self.step(id, now, |relation, cx| relation.reconsider(start, true, cx));
        }
    }

    /// Does what is due.
    pub(crate) fn tend(&mut self, now: Duration) {
        // Each has one turn: whatever it puts off for no time at all has the next.
        let due = self.due.iter().take_while(|(due, _)| *due <= now);
        let due: Vec<PeerId> = due.map(|(_, peer)| *peer).collect();
        for peer in due {
            self.step(peer, now, PeerState::tend);
        }
    }

    /// When [`Keyring::tend`] has something to do.
    pub(crate) fn due(&self) -> Option<Duration> {
        self.due.first().map(|(due, _)| *due)
    }

    /// The next thing that is to be done.
    pub(crate) fn action(&mut self) -> Option<Action> {
        self.shared.actions.pop_front()
    }

    /// What there is with each peer, in their order.
    pub(crate) fn status(&self, now: Duration) -> Vec<Status> {
        self.relations.values().map(|relation| relation.status(now)).collect()
    }

    fn insert(&mut self, peer: Peer, now: Duration) {
        let start = self.turn(now);
        let cx = &mut Context { now, shared: &mut self.shared };
        let relation = match self.saved.remove(&peer.fingerprint) {
            Some(saved) => PeerState::restored(peer, saved, cx),
            None => PeerState::new(peer, start),
        };
        self.due.insert((relation.due(), peer.id));
        self.names.insert(peer.fingerprint, peer.id);
        self.relations.insert(peer.id, relation);
    }

    /// When one more may begin.
    fn turn(&mut self, now: Duration) -> Duration {
        let at = self.start.max(now);
        self.start = at + HANDSHAKE_SPACING;
        at
    }

    fn remove(&mut self, id: PeerId, now: Duration) {
        self.step(id, now, PeerState::end);
        let Some(relation) = self.relations.remove(&id) else { return };
        self.due.remove(&(relation.due(), id));
        let fingerprint = relation.peer().fingerprint;
        if self.names.get(&fingerprint) == Some(&id) {
            self.names.remove(&fingerprint);
        }
    }

    /// Does something with the peer that a connection is with, unless that has ended.
    fn step_by(
        &mut self,
        link: ConnectionId,
        now: Duration,
        work: impl FnOnce(&mut PeerState, &mut Context<'_>),
    ) {
        if let Some(&id) = self.shared.peers.get(&link) {
            self.step(id, now, work);
        }
    }

    fn step(
        &mut self,
        id: PeerId,
        now: Duration,
        work: impl FnOnce(&mut PeerState, &mut Context<'_>),
    ) {
        let Some(relation) = self.relations.get_mut(&id) else { return };
        let before = relation.due();
        work(relation, &mut Context { now, shared: &mut self.shared });
        let after = relation.due();
        if before != after {
            self.due.remove(&(before, id));
            self.due.insert((after, id));
        }
    }
}

impl std::fmt::Debug for Keyring {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Keyring").field("relations", &self.relations).finish_non_exhaustive()
    }
}

impl Context<'_> {
    pub(crate) fn host(&self) -> Host {
        self.shared.host
    }

    pub(crate) fn policy(&self) -> KeyPolicy {
        self.shared.policy
    }

    pub(crate) fn online(&self) -> bool {
        self.shared.online
    }

    pub(crate) fn act(&mut self, action: Action) {
        self.shared.actions.push_back(action);
    }

    /// Connects to a peer.
    pub(crate) fn connect(&mut self, peer: Peer) -> ConnectionId {
        self.shared.links += 1;
        let link = ConnectionId(self.shared.links);
        self.shared.peers.insert(link, peer.id);
        self.act(Action::Connect { link, peer });
        link
    }

    /// Ends a connection; nothing that comes by it is heard any more.
    pub(crate) fn close(&mut self, link: ConnectionId) {
        self.shared.peers.remove(&link);
        self.act(Action::Close(link));
    }

    /// An SPI that no inbound SA has, of those that are not left to the host.
    pub(crate) fn take_spi(&mut self) -> Spi {
        let Shared { spis, taken, random, .. } = &mut *self.shared;
        loop {
            let spi = Spi::new(random() % FIRST_FOREIGN_SPI);
            if let Some(spi) = spi.filter(|spi| !taken.contains(spi) && spis.insert(*spi)) {
                return spi;
            }
        }
    }

    /// An inbound SA has this SPI already.
    pub(crate) fn keep_spi(&mut self, spi: Spi) {
        self.shared.spis.insert(spi);
    }

    /// An SPI is free again.
    pub(crate) fn free_spi(&mut self, spi: Spi) {
        self.shared.spis.remove(&spi);
    }

    /// A time that is up to `part` of it shorter, so that not everything is at once.
    pub(crate) fn spread(&mut self, time: Duration, part: f64) -> Duration {
        let random = f64::from((self.shared.random)()) / f64::from(u32::MAX);
        time.mul_f64(1.0 - part * random)
    }
}

#[cfg(test)]
mod tests;
