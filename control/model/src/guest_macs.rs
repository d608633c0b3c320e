//! The default MAC addresses that guests keep when they move to another network or subnet.
//!
//! A default follows from the guest's IP address, or else from its name and its host, but a
//! hypervisor cannot change the MAC address of a running guest.

use std::collections::BTreeMap;
use std::net::IpAddr;

use config::PortConfig;
use dataplane::ids::MacAddr;
use serde::{Deserialize, Serialize};

use crate::objects::Model;

/// The MAC addresses of the guests without the key `mac`, by name.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct GuestMacs(BTreeMap<String, Record>);

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Record {
    mac: [u8; 6],
    network: String,
    /// The key `address`.
    addresses: Vec<IpAddr>,
}

impl GuestMacs {
    /// Those of a model's guests. A movable guest has none: all hosts derive its address alike.
    pub fn of(model: &Model) -> Self {
        let guests = model.guests().filter(|it| it.config.mac.is_none() && !it.config.is_movable());
        let mut macs = Self::default();
        guests.for_each(|guest| macs.insert(&guest.config, guest.mac));
        macs
    }

    /// Records the address of a guest.
    pub fn insert(&mut self, guest: &PortConfig, mac: MacAddr) {
        let addresses = explicit_addresses(guest).collect();
        self.0.insert(
            guest.name.clone(),
            Record { mac: mac.0, network: guest.network.clone(), addresses },
        );
    }

    /// The records that `next` lacks, or has in another form.
    pub(crate) fn lost_in(mut self, next: &Self) -> Self {
        self.0.retain(|name, record| next.0.get(name) != Some(record));
        self
    }

    /// Adds the records of `other`, which take precedence.
    pub fn extend(&mut self, other: &Self) {
        self.0.extend(other.0.clone());
    }

    /// The address that a port keeps. Another `address` in the same network gives a new default.
    pub(crate) fn kept_by(&self, port: &PortConfig) -> Option<MacAddr> {
        let record = self.0.get(&port.name).filter(|_| port.is_guest)?;
        let is_kept = record.network != port.network
            || explicit_addresses(port).eq(record.addresses.iter().copied());
        is_kept.then_some(MacAddr(record.mac))
    }
}

fn explicit_addresses(port: &PortConfig) -> impl Iterator<Item = IpAddr> {
    port.addresses.iter().map(|address| address.ip)
}
