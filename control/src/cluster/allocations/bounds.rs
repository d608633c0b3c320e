//! Limits on what members can make the managers store and distribute. A cluster view larger than
//! the maximum RPC response would cut all hosts off from updates.

use std::time::Duration;

use super::{Allocations, Ask, Wanted};
use crate::config::is_name;

/// Maximum networks per cluster, and subnets and reserved addresses per network.
pub(super) const MOST_NETWORKS: usize = 4096;
pub(super) const MOST_SUBNETS: usize = 16;
pub(super) const MOST_RESERVED: usize = 256;
/// Maximum size of one network's settings, and of all together. Escaping at most doubles it on the
/// wire.
pub(super) const MOST_TOLD: usize = 16 << 10;
pub(super) const ALL_TOLD: usize = 8 << 20;
/// Maximum blocks and single addresses in all networks, including those in quarantine.
pub(super) const MOST_BLOCKS: usize = 1 << 19;
/// Maximum published ports over all protocols.
pub(super) const MOST_PORTS: usize = 1 << 16;
/// Maximum networks that a host is in. Those in its configuration file need not be cluster
/// networks.
const MOST_ATTENDED: usize = 2 * MOST_NETWORKS;

impl Ask {
    /// Whether it may go into the managers' log, whatever they will answer.
    pub fn is_bounded(&self) -> bool {
        let reserved = |subnet: &Wanted| match subnet {
            Wanted::Given { kept, .. } => kept.len(),
            Wanted::V4 | Wanted::V6 => 0,
        };
        match self {
            Self::Review => true,
            Self::Attend { networks } => networks.len() <= MOST_ATTENDED,
            Self::CreateNetwork { name, subnets, settings, .. } => {
                let subnets = subnets.as_deref().unwrap_or_default();
                is_name(name)
                    && subnets.len() <= MOST_SUBNETS
                    && subnets.iter().map(reserved).sum::<usize>() <= MOST_RESERVED
                    && settings.len() <= MOST_TOLD
                    && settings.bytes().all(|octet| octet >= b' ')
            }
            Self::Publish { service, network, .. } => is_name(service) && is_name(network),
            Self::RemoveNetwork { name }
            | Self::Lease { network: name, .. }
            | Self::Claim { network: name, .. }
            | Self::Return { network: name, .. }
            | Self::Unpublish { service: name, .. } => is_name(name),
        }
    }

    /// Whether it, or its answer, may have many thousands of octets.
    pub fn is_long(&self) -> bool {
        matches!(self, Self::Review | Self::Attend { .. } | Self::CreateNetwork { .. })
    }
}

impl Allocations {
    /// Whether the cluster can keep what this would add.
    pub(super) fn has_room_for(&mut self, ask: &Ask, now: Duration) -> bool {
        match ask {
            Ask::CreateNetwork { settings, .. } => {
                let told: usize = self.networks.values().map(|one| one.settings.len()).sum();
                self.networks.len() < MOST_NETWORKS
                    && told + settings.len() <= ALL_TOLD
                    && self.has_room_for_block(now)
            }
            Ask::Lease { .. } | Ask::Claim { .. } => self.has_room_for_block(now),
            Ask::Publish { .. } => {
                self.ports.expire(now);
                self.ports.count() < MOST_PORTS
            }
            _ => true,
        }
    }

    fn has_room_for_block(&mut self, now: Duration) -> bool {
        if self.blocks() < MOST_BLOCKS {
            return true;
        }
        let subnets = self.networks.values_mut().flat_map(|network| &mut network.subnets);
        subnets.for_each(|subnet| subnet.blocks.expire(now));
        self.blocks() < MOST_BLOCKS
    }

    fn blocks(&self) -> usize {
        let subnets = self.networks.values().flat_map(|network| &network.subnets);
        subnets.map(|subnet| subnet.blocks.count()).sum()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::HostId;
    use crate::cluster::allocations::{Grant, Refusal, address};
    use crate::cluster::library::MOST_ANSWERED;

    fn apply(all: &mut Allocations, ask: Ask, seconds: u64) -> Result<Grant, Refusal> {
        assert!(ask.is_bounded());
        all.apply(HostId(1), ask, &[], Duration::from_secs(seconds))
    }

    /// Asks for more and more, until it is too much. Answers how much was given.
    fn fill(all: &mut Allocations, ask: impl Fn(u32) -> Ask) -> usize {
        let refusal = |number| Some((number, apply(all, ask(number), 0).err()?));
        let (given, refusal) = (0..1 << 20).find_map(refusal).expect("it comes to an end");
        assert_eq!(refusal, Refusal::TooMuch);
        given as usize
    }

    fn create(name: String, settings: String) -> Ask {
        let prefix = "fd00::/64".parse().unwrap();
        let subnets = Some(vec![Wanted::Given { prefix, range: None, kept: Vec::new() }]);
        Ask::CreateNetwork { name, subnets, vni: None, settings }
    }

    #[test]
    fn all_that_a_member_can_ask_for_can_be_told_to_every_host() {
        let mut all = Allocations::default();
        let name = |number| format!("{number:063}");
        let networks = fill(&mut all, |number| create(name(number), "\"".repeat(MOST_TOLD)));
        assert_eq!(networks, ALL_TOLD / MOST_TOLD);
        let ports = fill(&mut all, |number| {
            let [_, protocol, high, low] = number.to_be_bytes();
            let port = Some(u16::from_be_bytes([high, low]));
            Ask::Publish { protocol, port, service: name(number), network: name(number) }
        });
        assert_eq!(ports, MOST_PORTS);
        let told = serde_json::to_vec(&(all.networks().collect::<Vec<_>>(), all.publishing()));
        // The rest is for more subnets, and for the hosts.
        assert!(told.unwrap().len() < MOST_ANSWERED * 2 / 3);
    }

    #[test]
    fn addresses_that_have_rested_make_room() {
        let mut all = Allocations::default();
        apply(&mut all, create("web".to_owned(), String::new()), 0).unwrap();
        let own = |number| address((0xfd << 120) + 2 + u128::from(number));
        let claim = |number| Ask::Claim { network: "web".to_owned(), address: own(number) };
        assert_eq!(
            fill(&mut all, claim),
            MOST_BLOCKS - 2,
            "but for the subnet's and the gateway's"
        );
        apply(&mut all, Ask::Return { network: "web".to_owned(), first: own(67) }, 0).unwrap();
        assert_eq!(apply(&mut all, claim(u32::MAX), 59), Err(Refusal::TooMuch));
        apply(&mut all, claim(u32::MAX), 60).unwrap();
    }
}
