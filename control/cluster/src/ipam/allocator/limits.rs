//! Limits on what members can make the managers store and distribute. A cluster view larger than
//! the maximum RPC response would cut all hosts off from updates.

use std::time::Duration;

use config::is_name;

use super::{AllocRequest, Allocations, SubnetRequest};

/// Maximum networks per cluster, and subnets and reserved addresses per network.
pub(super) const MAX_NETWORKS: usize = 4096;
pub(super) const MAX_SUBNETS: usize = 16;
pub(super) const MAX_RESERVED_IPS: usize = 256;
/// The maximum size of one network's settings, and of all networks' settings together. JSON
/// escaping can double these sizes.
pub(super) const MAX_SETTINGS_BYTES: usize = 16 << 10;
pub(super) const MAX_TOTAL_SETTINGS_BYTES: usize = 8 << 20;
/// Maximum blocks and single addresses in all networks, including those in quarantine.
pub(super) const MAX_BLOCKS: usize = 1 << 19;
/// Maximum published ports over all protocols.
pub(super) const MAX_PUBLISHED_PORTS: usize = 1 << 16;
/// Maximum networks per host. It exceeds [`MAX_NETWORKS`], because a host's configuration file may
/// define further networks.
const MAX_NETWORKS_PER_HOST: usize = 2 * MAX_NETWORKS;

impl AllocRequest {
    /// Whether the request has valid names and is small enough for a Raft log entry. The allocator
    /// may still refuse it.
    pub fn is_bounded(&self) -> bool {
        let reserved_count = |subnet: &SubnetRequest| match subnet {
            SubnetRequest::Given { kept, .. } => kept.len(),
            SubnetRequest::V4 | SubnetRequest::V6 => 0,
        };
        match self {
            Self::Catalog(change) => change.is_within_limits(),
            Self::Review => true,
            Self::Attend { networks } => networks.len() <= MAX_NETWORKS_PER_HOST,
            Self::CreateNetwork { name, subnets, settings, .. } => {
                let subnets = subnets.as_deref().unwrap_or_default();
                is_name(name)
                    && subnets.len() <= MAX_SUBNETS
                    && subnets.iter().map(reserved_count).sum::<usize>() <= MAX_RESERVED_IPS
                    && settings.len() <= MAX_SETTINGS_BYTES
                    && settings.bytes().all(|byte| byte >= b' ')
            }
            Self::Publish { service, network, .. } => is_name(service) && is_name(network),
            Self::RemoveNetwork { name }
            | Self::Lease { network: name, .. }
            | Self::Claim { network: name, .. }
            | Self::Return { network: name, .. }
            | Self::Unpublish { service: name, .. } => is_name(name),
        }
    }

    /// Whether the encoded operation or its result may be many kilobytes in size.
    pub fn is_long(&self) -> bool {
        matches!(
            self,
            Self::Review | Self::Attend { .. } | Self::CreateNetwork { .. } | Self::Catalog(_)
        )
    }
}

impl Allocations {
    /// Whether applying `op` keeps the numbers of networks, address blocks and ports within the
    /// cluster's limits.
    pub(super) fn is_within_limits(&mut self, op: &AllocRequest, now: Duration) -> bool {
        match op {
            AllocRequest::CreateNetwork { settings, .. } => {
                self.networks.len() < MAX_NETWORKS
                    && self.settings_bytes() + settings.len() <= MAX_TOTAL_SETTINGS_BYTES
                    && self.has_room_for_block(now)
            }
            AllocRequest::Lease { .. } | AllocRequest::Claim { .. } => self.has_room_for_block(now),
            AllocRequest::Publish { .. } => {
                self.ports.expire(now);
                self.ports.count() < MAX_PUBLISHED_PORTS
            }
            _ => true,
        }
    }

    pub(super) fn settings_bytes(&self) -> usize {
        self.networks.values().map(|network| network.settings.len()).sum()
    }

    fn has_room_for_block(&mut self, now: Duration) -> bool {
        if self.block_count() >= MAX_BLOCKS {
            let subnets = self.networks.values_mut().flat_map(|network| &mut network.subnets);
            subnets.for_each(|subnet| subnet.blocks.expire(now));
        }
        self.block_count() < MAX_BLOCKS
    }

    pub(super) fn block_count(&self) -> usize {
        self.subnets().map(|subnet| subnet.blocks.count()).sum()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::HostId;
    use crate::ipam::allocator::{AllocError, Grant, to_address};
    use crate::rpc::MAX_RESPONSE_BYTES;
    use crate::testing::create_network_in;

    fn apply(ipam: &mut Allocations, op: AllocRequest, seconds: u64) -> Result<Grant, AllocError> {
        assert!(op.is_bounded());
        ipam.apply(HostId(1), op, &[], Duration::from_secs(seconds))
    }

    /// Repeats an operation until it exceeds a limit, and returns how many succeeded.
    fn repeat_until_refused(ipam: &mut Allocations, op: impl Fn(u32) -> AllocRequest) -> usize {
        let try_operation = |number| Some((number, apply(ipam, op(number), 0).err()?));
        let (granted_count, first_error) =
            (0..1 << 20).find_map(try_operation).expect("a limit is reached");
        assert_eq!(first_error, AllocError::TooMuch);
        granted_count as usize
    }

    #[test]
    fn cluster_state_at_the_allocation_limits_fits_into_one_rpc_response() {
        let mut allocations = Allocations::default();
        let name = |number| format!("{number:063}");
        let settings = "\"".repeat(MAX_SETTINGS_BYTES);
        let create_network =
            |number| create_network_in(&name(number), "fd00::/64", settings.clone());
        let network_count = repeat_until_refused(&mut allocations, create_network);
        assert_eq!(network_count, MAX_TOTAL_SETTINGS_BYTES / MAX_SETTINGS_BYTES);
        let port_count = repeat_until_refused(&mut allocations, |number| {
            let [_, protocol, high, low] = number.to_be_bytes();
            let port = Some(u16::from_be_bytes([high, low]));
            AllocRequest::Publish { protocol, port, service: name(number), network: name(number) }
        });
        assert_eq!(port_count, MAX_PUBLISHED_PORTS);
        let networks: Vec<_> = allocations.networks().collect();
        let json = serde_json::to_vec(&(networks, allocations.publishing()));
        // The last third of the response size is left for additional subnets and for the member
        // list.
        assert!(json.unwrap().len() < MAX_RESPONSE_BYTES * 2 / 3);
    }

    #[test]
    fn released_address_blocks_count_against_the_limit_until_their_quarantine_ends() {
        let mut allocations = Allocations::default();
        apply(&mut allocations, create_network_in("web", "fd00::/64", String::new()), 0).unwrap();
        let nth_ip = |number| to_address((0xfd << 120) + 2 + u128::from(number));
        let claim =
            |number| AllocRequest::Claim { network: "web".to_owned(), address: nth_ip(number) };
        let block_count = repeat_until_refused(&mut allocations, claim);
        assert_eq!(block_count, MAX_BLOCKS - 2, "two are reserved");
        let release = AllocRequest::Return { network: "web".to_owned(), first: nth_ip(67) };
        apply(&mut allocations, release, 0).unwrap();
        assert_eq!(apply(&mut allocations, claim(u32::MAX), 59), Err(AllocError::TooMuch));
        apply(&mut allocations, claim(u32::MAX), 60).unwrap();
    }
}
