//! Keeps the frames of ports of kind `device` from the kernel's stack, where they would bypass
//! anti-spoofing and ACLs.
//!
//! A tc filter on each device discards every frame after heddle's sockets have seen it. nftables
//! drops IP and ARP packets by device name, which covers a device that is created while heddle is
//! down, and a boot at which it fails to start. Both stay until the port is removed. A device
//! that the host uses itself gets neither.

mod namespace;
mod table;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use config::{Firewall, PortDevice};
use model::objects::{Change, Endpoint, Model};
use netdev::netlink::Events;
use thiserror::Error;

use crate::lasting_table::instance_hash;
use crate::plane::netns_path;
use namespace::{Filter, Namespace};
use table::NameTable;

/// A port whose frames can reach the kernel's stack.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum Exposure {
    #[error(
        "the host has the address {address} on `{device}` or on a device above it, so the device \
         stays shared: without AF_XDP, its frames also reach the host, past anti-spoofing and ACLs"
    )]
    Shared { device: String, address: IpAddr },
    #[error("frames of `{device}` can reach the host, past anti-spoofing and ACLs: {error}")]
    Failed { device: String, error: String },
}

impl Exposure {
    /// What the operator can do about it.
    pub const fn advice(&self) -> &'static str {
        match self {
            Self::Shared { .. } => "remove the address, or make the device a network's `parent`",
            Self::Failed { .. } => "use a kernel with the modules sch_ingress and cls_bpf",
        }
    }
}

#[derive(Debug)]
pub(crate) struct Isolation {
    filter: Filter,
    /// The namespaces with such ports or with leftover filters, by path; `None` is the host's.
    namespaces: BTreeMap<Option<PathBuf>, Namespace>,
    table: NameTable,
    /// Whether the kernel has not been updated since the start, or since the ports changed.
    is_outdated: bool,
}

impl Isolation {
    /// Reads which devices an earlier process has isolated. Nothing changes until
    /// [`Self::reconcile`].
    pub(crate) fn new(instance: &str, state: &Path) -> Self {
        let hash = instance_hash(instance);
        // The other tc filters of an instance have handles that are not multiples of 8.
        let filter = Filter::new((hash | 1) << 3, state.join("isolated"));
        let table = NameTable::new(instance, state);
        Self { namespaces: filter.read_records(), filter, table, is_outdated: true }
    }

    /// Takes the ports from `model` if `changes` affect any.
    pub(crate) fn follow(&mut self, changes: &[Change], model: &Model) {
        let is_device = |port: &Endpoint| matches!(port.spec.device, PortDevice::Existing { .. });
        let affects_device = |change: &Change| match change {
            Change::EndpointAdded(port) | Change::EndpointRemoved(port) => is_device(port),
            Change::EndpointChanged { old, new } => is_device(old) || is_device(new),
            _ => false,
        };
        if changes.iter().any(affects_device) {
            self.set_ports(model);
        }
    }

    pub(crate) fn set_ports(&mut self, model: &Model) {
        for namespace in self.namespaces.values_mut() {
            namespace.ports.clear();
        }
        // A guest's TAP gets its filter when it is created.
        for port in model.endpoints.values().filter(|port| model.guest(&port.spec.name).is_none()) {
            if let PortDevice::Existing { netns, name, .. } = &port.spec.device {
                let namespace = self.namespaces.entry(netns.as_ref().map(netns_path)).or_default();
                namespace.ports.insert(name.clone(), port.spec.name.clone());
            }
        }
        self.is_outdated = true;
    }

    pub(crate) const fn is_outdated(&self) -> bool {
        self.is_outdated
    }

    /// Updates the kernel. `events` are those of the host's namespace; the others are always
    /// checked.
    pub(crate) fn reconcile(&mut self, events: &Events, firewall: Firewall) {
        let is_outdated = std::mem::take(&mut self.is_outdated);
        for (path, namespace) in &mut self.namespaces {
            match path {
                Some(path) => namespace.reconcile(&self.filter, Some(path), None),
                None if is_outdated || !events.links.is_empty() || !events.filters.is_empty() => {
                    namespace.reconcile(&self.filter, None, Some(events));
                }
                None => {}
            }
        }
        self.namespaces.retain(|_, namespace| namespace.is_in_use());
        let host = self.namespaces.get(&None).filter(|_| firewall != Firewall::Off);
        self.table.note_shared(host.into_iter().flat_map(Namespace::shared_devices));
        self.table.apply(host.into_iter().flat_map(Namespace::unshared_devices));
    }

    pub(crate) fn exposures(&self) -> impl Iterator<Item = (&str, &Exposure)> {
        let exposures = self.namespaces.values().flat_map(|namespace| &namespace.exposures);
        exposures.map(|(port, exposure)| (&**port, exposure))
    }
}
