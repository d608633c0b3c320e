//! Fixtures that the tests of several modules share.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::rc::Rc;
use std::time::Duration;

use dataplane::ids::{PortId, Spi};
use pipelines::tables::fdb::PortGeneration;

use crate::{Command, Direction, Identity, PeerId};

pub(crate) const PEER: PeerId = PeerId { port: PortId(7), generation: PortGeneration::FIRST };
pub(crate) const HOUR: Duration = Duration::from_secs(3600);
/// The number of worker threads on each of the two test hosts.
pub(crate) const WORKERS: [u8; 2] = [2, 3];

/// An SA's key and salt.
pub(crate) type Key = Rc<[u8]>;

/// The SAs in a host's data plane.
#[derive(Default)]
pub(crate) struct SaTable {
    pub(crate) inbound: HashMap<Spi, Key>,
    /// The outbound SA of each worker thread.
    pub(crate) outbound: BTreeMap<u8, (Spi, Key)>,
}

impl SaTable {
    /// Applies an SA command. Panics if an outbound key is already in `used`, because reusing it
    /// would repeat nonces.
    pub(crate) fn apply(&mut self, command: &Command, used: &mut HashSet<Key>) {
        match command {
            Command::InstallInbound(sa) => {
                let previous = self.inbound.insert(sa.spi, sa.material.bytes().into());
                assert_eq!(previous, None, "an SPI that is in use");
            }
            Command::InstallOutbound(sa) => {
                assert!(used.insert(sa.material.bytes().into()), "a key was reused");
                self.outbound.insert(sa.worker.0, (sa.spi, sa.material.bytes().into()));
            }
            Command::Remove { direction: Direction::Inbound, spi, .. } => {
                assert!(self.inbound.remove(spi).is_some());
            }
            Command::Remove { direction: Direction::Outbound, worker, spi } => {
                assert_eq!(self.outbound.remove(&worker.0).map(|(spi, _)| spi), Some(*spi));
            }
        }
    }

    /// Whether every worker of both hosts has an outbound SA, and its peer has the matching inbound
    /// SA.
    pub(crate) fn are_matching(tables: [&Self; 2]) -> bool {
        (0..2).all(|host| {
            let (outbound, inbound) = (&tables[host].outbound, &tables[1 - host].inbound);
            outbound.len() == usize::from(WORKERS[host])
                && outbound.values().all(|(spi, key)| inbound.get(spi) == Some(key))
        })
    }
}

pub(crate) fn spi(number: u32) -> Spi {
    Spi::new(number).unwrap()
}

pub(crate) fn new_identity() -> Identity {
    Identity::open(tempfile::tempdir().unwrap().path()).unwrap()
}
