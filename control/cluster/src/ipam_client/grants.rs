//! The address blocks and published ports granted to this host, and the file that stores them.

use std::io;
use std::net::IpAddr;

use base::files::{Directory, write_private};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use crate::ipam::allocator::{AllocRequest, Grant};

pub(super) const FILE_NAME: &str = "granted.json";

/// A contiguous, inclusive range of a network's addresses that this host may assign.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct AddressBlock {
    /// The network's name.
    pub network: String,
    /// The first address.
    pub first: IpAddr,
    /// The last address, which equals the first for a single one.
    pub last: IpAddr,
}

impl AddressBlock {
    /// Whether the block contains an address.
    pub fn contains(&self, address: IpAddr) -> bool {
        (self.first..=self.last).contains(&address)
    }
}

/// A port that is published on all hosts for a service of this host.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct PortGrant {
    /// The transport protocol's number.
    pub protocol: u8,
    /// The port.
    pub port: u16,
    /// The service's name.
    pub service: String,
    /// Its network's name.
    pub network: String,
}

/// The address blocks and ports that the managers have granted to this host.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct HeldGrants {
    /// The address blocks.
    pub slices: Vec<AddressBlock>,
    /// Published ports.
    pub ports: Vec<PortGrant>,
}

impl HeldGrants {
    pub(crate) fn put(&mut self, grant: &Grant) {
        match grant.clone() {
            Grant::Addresses { network, first, last } => {
                let new = AddressBlock { network, first, last };
                self.slices.retain(|block| *block != new);
                self.slices.push(new);
            }
            Grant::Port { protocol, port, service, network } => {
                let new = PortGrant { protocol, port, service, network };
                self.ports.retain(|old| (old.protocol, old.port) != (protocol, port));
                self.ports.push(new);
            }
            Grant::All(all) => {
                *self = Self::default();
                all.iter().for_each(|grant| self.put(grant));
            }
            Grant::Network(_) | Grant::Done => {}
        }
    }

    pub(super) fn forget(&mut self, op: &AllocRequest) {
        match op {
            AllocRequest::Return { network, first } => {
                self.slices.retain(|block| block.network != *network || block.first != *first);
            }
            AllocRequest::Unpublish { protocol, port, service } => {
                let released = (*protocol, *port, service);
                self.ports.retain(|one| (one.protocol, one.port, &one.service) != released);
            }
            _ => {}
        }
    }
}

/// This host's grants, stored on disk and shared with the control thread.
pub(crate) struct GrantStore {
    directory: Box<dyn Directory + Send>,
    held: watch::Sender<HeldGrants>,
}

impl GrantStore {
    pub(crate) fn open(directory: impl Directory + Send + 'static) -> io::Result<Self> {
        let held = match directory.read(FILE_NAME) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => HeldGrants::default(),
            text => serde_json::from_slice(&text?)
                .map_err(|error| io::Error::other(format!("{FILE_NAME}: {error}")))?,
        };
        Ok(Self { directory: Box::new(directory), held: watch::Sender::new(held) })
    }

    pub(crate) fn watch(&self) -> watch::Receiver<HeldGrants> {
        self.held.subscribe()
    }

    /// Changes the grants, unless writing them to disk fails.
    pub(crate) fn change(&self, change: impl FnOnce(&mut HeldGrants)) -> io::Result<()> {
        let mut held = self.held.borrow().clone();
        change(&mut held);
        if held != *self.held.borrow() {
            write_private(&*self.directory, FILE_NAME, &serde_json::to_string(&held)?)?;
            self.held.send_replace(held);
        }
        Ok(())
    }
}
