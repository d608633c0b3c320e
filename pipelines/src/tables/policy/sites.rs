//! The addresses of the sites that a routed link joins.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use dataplane::ids::{PortId, SegmentId};

use crate::packet::address::Address;
use crate::tables::prefixes::Prefixes;

/// Where an address of a routed link is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Site {
    /// At this host.
    Own,
    /// Behind the peer at this port.
    Peer(PortId),
}

/// The sites of one routed link. The longest prefix decides, as in the kernel's routes. Clones share
/// the table.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Sites {
    pub(crate) segment: SegmentId,
    pub(crate) is_hub: bool,
    /// The start and the end of each prefix's entries in `owners`.
    prefixes: Arc<Prefixes<(usize, usize)>>,
    owners: Arc<[Site]>,
}

impl Sites {
    /// Several peers may have one prefix, unless it is this host's.
    pub fn new(
        segment: SegmentId,
        is_hub: bool,
        prefixes: impl IntoIterator<Item = ((IpAddr, u8), Site)>,
    ) -> Self {
        let mut by_prefix = BTreeMap::<_, Vec<_>>::new();
        for (prefix, site) in prefixes {
            by_prefix.entry(prefix).or_default().push(site);
        }
        let mut owners = Vec::new();
        let prefixes = Prefixes::new(by_prefix.into_iter().map(|(prefix, sites)| {
            let start = owners.len();
            owners.extend(if sites.contains(&Site::Own) { vec![Site::Own] } else { sites });
            (prefix, (start, owners.len()))
        }));
        Self { segment, is_hub, prefixes: Arc::new(prefixes), owners: owners.into() }
    }

    /// The sites that have an address.
    pub(crate) fn find(&self, address: Address) -> &[Site] {
        let owners = |(start, end)| self.owners.get(start..end);
        self.prefixes.find(address).and_then(owners).unwrap_or_default()
    }
}
