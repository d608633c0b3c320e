//! Returns this host's spare addresses when a network runs out: see [`Shortage`].

use std::collections::{BTreeMap, BTreeSet};

use cluster::AddressBlock;
use cluster::ipam::allocator::{AllocRequest, Shortage};
use cluster::ipam::catalog::CatalogChange;

use super::state::ClusterState;

/// The shortages for which this host has not returned its spare addresses yet.
#[derive(Default)]
pub(super) struct Shortages {
    unsplit: BTreeSet<Shortage>,
    split: BTreeSet<Shortage>,
}

impl Shortages {
    pub(super) fn add(&mut self, shortage: Shortage) {
        self.unsplit.insert(shortage);
    }

    /// Adds those of the `new` catalog whose revision differs from that in the `old` one.
    pub(super) fn add_announced(
        &mut self,
        old: &BTreeMap<Shortage, u64>,
        new: &BTreeMap<Shortage, u64>,
    ) {
        let announced =
            new.iter().filter(|(shortage, revision)| old.get(shortage) != Some(revision));
        self.unsplit.extend(announced.map(|(shortage, _)| shortage.clone()));
    }

    pub(super) fn is_empty(&self) -> bool {
        self.unsplit.is_empty() && self.split.is_empty()
    }

    /// The requests of the next step, given this host's `idle` blocks. They must be answered before
    /// any other is sent.
    pub(super) fn next_requests(
        &mut self,
        state: &mut ClusterState,
        idle: &[AddressBlock],
    ) -> Vec<AllocRequest> {
        let mut requests = Vec::new();
        if !state.shared.is_in_cluster() {
            *self = Self::default();
        }
        for shortage in std::mem::take(&mut self.split) {
            let is_spare =
                |block: &&AddressBlock| shortage.concerns(block) && block.first == block.last;
            let mut addresses = Vec::new();
            for block in idle.iter().filter(is_spare).take(Shortage::MAX_RETURNED) {
                state.release_block(block.clone());
                addresses.push(block.first);
            }
            if !addresses.is_empty() {
                requests.push(
                    CatalogChange::ReturnSpares { network: shortage.network, addresses }
                        .into_request(),
                );
            }
        }
        for shortage in std::mem::take(&mut self.unsplit) {
            if state.address_blocks().iter().any(|block| shortage.concerns(block)) {
                requests.push(CatalogChange::SplitBlocks(shortage.clone()).into_request());
                self.split.insert(shortage);
            }
        }
        if !self.split.is_empty() {
            // Its reply lists the single addresses.
            requests.push(AllocRequest::Review);
        }
        requests
    }
}

impl ClusterState {
    pub(crate) fn reclaim_request(&self, network: &str, v6: bool) -> Option<AllocRequest> {
        let change = CatalogChange::AnnounceShortage(Shortage::new(network, v6));
        self.shared.is_in_cluster().then(|| change.into_request())
    }
}
