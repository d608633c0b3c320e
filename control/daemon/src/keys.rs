//! Connects the daemon to the key exchange thread: tells it which peers share an encrypted network,
//! reports SA usage for rekeying, and installs the negotiated SAs in the switch.

use std::collections::BTreeSet;

use config::{Direction, Fingerprint, KeyPolicy, Transport};
use keys::{Batch, Identity, KeyingSpec, Peer, PeerId, Saved, Status, Thread};
use switch::SwitchError;
use tokio::sync::mpsc::UnboundedReceiver;

use super::{Daemon, Error};

/// The key exchange thread and the peer set that it was last given.
pub(crate) struct KeyExchange {
    fingerprint: Fingerprint,
    thread: Thread,
    /// What comes of it, until somebody takes it up.
    agreements: Option<UnboundedReceiver<Batch>>,
    wish: KeyingSpec,
    /// What there was when the thread was ended, so that another one can go on.
    saved: Saved,
}

impl KeyExchange {
    /// Begins, with nobody yet, but with what was `saved` with those who come.
    pub(crate) fn start(identity: &Identity, workers: usize, saved: Saved) -> Result<Self, Error> {
        let workers = u8::try_from(workers).unwrap_or(u8::MAX);
        let (thread, agreements) = Thread::start(identity, workers, saved)?;
        let (fingerprint, agreements) = (identity.fingerprint(), Some(agreements));
        Ok(Self {
            fingerprint,
            thread,
            agreements,
            wish: KeyingSpec::default(),
            saved: Saved::default(),
        })
    }

    /// Ends it, and answers what another one needs to go on.
    pub(crate) fn save(&mut self) -> Saved {
        self.saved = self.thread.save();
        self.saved()
    }

    /// The same once more.
    pub(crate) fn saved(&self) -> Saved {
        self.saved.clone()
    }
}

impl Daemon {
    /// What peers know this host by.
    pub fn fingerprint(&self) -> Fingerprint {
        self.keys.fingerprint
    }

    /// How it stands with the keys of each peer.
    pub fn keys(&self) -> Vec<Status> {
        self.keys.thread.status()
    }

    /// What is agreed on with peers, to be given to [`agree`](Self::agree). It is there once.
    pub fn agreements(&mut self) -> Option<UnboundedReceiver<Batch>> {
        self.keys.agreements.take()
    }

    /// Has the switch go by what was agreed on.
    ///
    /// # Errors
    ///
    /// [`SwitchError`] when a worker is gone or stuck.
    pub fn agree(&mut self, batches: Vec<Batch>) -> Result<(), SwitchError> {
        self.switch.agree(batches)
    }

    /// Says how much keys have been used, by which they are renewed too; every few seconds is enough.
    pub fn report_usage(&self) {
        let usage: Vec<_> = self.switch.ways().usage().collect();
        if !usage.is_empty() {
            self.keys.thread.used(usage);
        }
    }

    /// Says who shares an encrypted network with this host, if that has changed.
    pub(crate) fn follow_sharing(&mut self) {
        let wish = self.wish();
        if wish != self.keys.wish {
            self.keys.thread.follow(wish.clone());
            self.keys.wish = wish;
        }
    }

    /// Those with whom keys are agreed on.
    pub(crate) fn sharing(&self) -> impl Iterator<Item = PeerId> {
        self.wish().peers.into_iter().map(|peer| peer.id)
    }

    /// Whether this host wants packets in UDP: sockets take no others.
    fn udp_encap(&self) -> Option<bool> {
        let underlay = self.config.underlay.as_ref();
        let by_sockets = underlay.is_some_and(|underlay| underlay.io != Transport::AfXdp);
        self.config.encryption.policy.udp_encap.or(by_sockets.then_some(true))
    }

    /// Peers whose keys are given agree on none.
    fn wish(&self) -> KeyingSpec {
        let model = self.switch.inventory.model();
        let networks = model.networks.values().filter(|network| network.spec.is_encrypted());
        let networks: Vec<_> = networks.collect();
        let encrypted: BTreeSet<_> = networks.iter().map(|network| network.id).collect();
        // A host without endpoints still relays the clients of published ports to this host's.
        let mut publishing = networks.iter().filter(|network| network.publishes);
        let serves_all = publishing.any(|one| model.endpoints_of(&one.spec.name).next().is_some());
        let given = &self.switch.manual;
        let peers = model
            .peers
            .values()
            .filter(|peer| serves_all || !peer.segments.is_disjoint(&encrypted));
        let peers = peers.filter(|peer| !given.iter().any(|sa| sa.spec.peer == peer.spec.name));
        let peers = peers.filter_map(|peer| {
            let fingerprint = peer.spec.fingerprint?;
            Some(Peer { id: PeerId::from(&**peer), address: peer.spec.address, fingerprint })
        });
        let address = model.underlay.as_ref().map(|underlay| underlay.address);
        let encryption = self.config.encryption;
        let inbound = given.iter().filter(|sa| sa.spec.direction == Direction::In);
        KeyingSpec {
            // Nobody has to reach this host who has nothing to encrypt with it.
            address: address.filter(|own| !own.is_unspecified() && !encrypted.is_empty()),
            port: encryption.port,
            hosts: model.peers.values().map(|peer| peer.spec.address).collect(),
            peers: peers.collect(),
            policy: KeyPolicy { udp_encap: self.udp_encap(), ..encryption.policy },
            taken: inbound.map(|sa| sa.spec.spi).collect(),
        }
    }
}
