//! The reference model of the allocator, in plain maps. Where the managers have a choice, it
//! accepts any that takes nothing allocated or quarantined.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

use ipnet::IpNet;

use super::linearizability::Call;
use super::published;
use crate::HostId;
use crate::ipam::allocator::{AllocError, AllocRequest, Grant, NetworkDefinition, SubnetRequest};

const QUARANTINE: Duration = Duration::from_secs(60);
/// The pseudo-host that holds gateways, and the first and last address of each subnet.
const RESERVED_OWNER: HostId = HostId(0);

#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub(super) struct Model {
    networks: BTreeMap<String, Network>,
    ports: BTreeMap<u16, (HostId, String)>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
struct Network {
    /// Its VNI and subnets; `None` if the reply to its creation was lost.
    definition: Option<(u32, Vec<IpNet>)>,
    /// Keyed by their first address.
    blocks: BTreeMap<IpAddr, Block>,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct Block {
    last: IpAddr,
    host: HostId,
    /// The earliest start of its quarantine, if it was released.
    released_at: Option<Duration>,
}

impl Model {
    /// Applies a grant, and returns whether it is allowed.
    pub(super) fn grant(&mut self, call: &Call, op: &AllocRequest, grant: &Grant) -> bool {
        let host = call.host;
        match (op, grant) {
            (AllocRequest::Review, Grant::All(all)) => {
                let own = self.held_by(host);
                own.len() == all.len() && all.iter().all(|grant| own.contains(grant))
            }
            (AllocRequest::Attend { .. }, Grant::Done) => true,
            (AllocRequest::CreateNetwork { name, subnets, .. }, Grant::Network(created)) => {
                let is_valid =
                    created.name == *name && self.is_disjoint(subnets.as_deref(), created);
                let network = Network::new(created.vni, &created.subnets);
                self.networks.insert(name.clone(), network).is_none() && is_valid
            }
            (AllocRequest::RemoveNetwork { name }, Grant::Done) => {
                self.networks.remove(name).is_some_and(|network| network.hosts().is_empty())
            }
            (
                AllocRequest::Lease { network, .. },
                Grant::Addresses { network: of, first, last },
            ) => {
                let found = self.networks.get_mut(network).filter(|_| network == of);
                found.is_some_and(|found| found.take((*first, *last), call))
            }
            (
                AllocRequest::Claim { network, address },
                Grant::Addresses { network: of, first, last },
            ) => {
                let found = self.networks.get_mut(network).filter(|_| network == of);
                // The address may be in a larger block that the host holds or has just released.
                found.is_some_and(|found| {
                    let same = found.blocks.get(first);
                    let is_own = same.is_some_and(|same| same.last == *last && same.host == host);
                    if is_own {
                        found.blocks.remove(first);
                    }
                    let is_valid = (first..=last).contains(&address) && (is_own || first == last);
                    is_valid && found.take((*first, *last), call)
                })
            }
            (AllocRequest::Return { network, first }, Grant::Done) => {
                self.networks.get_mut(network).is_some_and(|found| found.release(*first, call))
            }
            (
                AllocRequest::Publish { port: wanted, service, .. },
                Grant::Port { port, service: of, .. },
            ) => {
                let own = (host, service.clone());
                let before = self.ports.insert(*port, own.clone());
                let is_free = before.is_none_or(|before| wanted.is_some() && before == own);
                is_free && service == of && wanted.is_none_or(|wanted| wanted == *port)
            }
            (AllocRequest::Unpublish { port, service, .. }, Grant::Done) => {
                self.ports.remove(port) == Some((host, service.clone()))
            }
            _ => false,
        }
    }

    /// Whether this error is a valid result of the operation.
    pub(super) fn refuse(&self, call: &Call, op: &AllocRequest, refusal: &AllocError) -> bool {
        let found = |name: &String| self.networks.get(name);
        match (op, refusal) {
            (AllocRequest::CreateNetwork { name, .. }, AllocError::Exists(_)) => {
                found(name).is_some()
            }
            (
                AllocRequest::RemoveNetwork { name }
                | AllocRequest::Lease { network: name, .. }
                | AllocRequest::Claim { network: name, .. },
                AllocError::NoNetwork(_),
            ) => found(name).is_none(),
            (AllocRequest::RemoveNetwork { name }, AllocError::InUse { hosts, .. }) => {
                let holders = found(name).map(Network::hosts).unwrap_or_default();
                !holders.is_empty() && holders == hosts.iter().copied().collect()
            }
            (AllocRequest::Lease { network, .. }, AllocError::NoAddress { taken, all, .. }) => {
                taken == all && found(network).is_some_and(|network| network.may_have_taken(*all))
            }
            (AllocRequest::Claim { network, address }, AllocError::Taken { host, .. }) => {
                let block = found(network).map(|network| network.block_of(*address));
                block.is_some_and(|block| match block {
                    Some((first, block)) => {
                        let is_part = block.is_held() && first != block.last;
                        block.host == *host && (*host != call.host || is_part)
                    }
                    None => found(network).is_some_and(|network| network.definition.is_none()),
                })
            }
            (AllocRequest::Claim { network, address }, AllocError::OutsideSubnets { .. }) => {
                found(network).is_some_and(|network| !network.may_contain(*address))
            }
            (
                AllocRequest::Publish { port: Some(port), .. },
                AllocError::PortTaken { host, service, .. },
            ) => self.ports.get(port) == Some(&(*host, service.clone())),
            _ => false,
        }
    }

    /// Applies an operation whose reply was lost, by inferring its result from the grants that the host
    /// had `later`.
    pub(super) fn presume(&mut self, call: &Call, op: &AllocRequest, later: &[Grant]) {
        let own = self.held_by(call.host);
        let mut new = later.iter().filter(|grant| !own.contains(grant));
        let grant = match op {
            AllocRequest::CreateNetwork { name, .. } => {
                self.networks.entry(name.clone()).or_default();
                return;
            }
            AllocRequest::Lease { network, .. } => {
                let leased = new.filter_map(|grant| match grant {
                    Grant::Addresses { network: of, first, .. } if of == network => Some((grant, *first)),
                    _ => None,
                });
                // A block that the same request has claimed more likely results from that claim.
                let claim = |address| AllocRequest::Claim { network: network.clone(), address };
                leased.min_by_key(|(_, first)| call.asks.contains(&claim(*first))).map(|(grant, _)| grant)
            }
            AllocRequest::Claim { network, address } => new.find(|grant| match grant {
                Grant::Addresses { network: of, first, last } => {
                    of == network && (first..=last).contains(&address)
                }
                _ => false,
            }),
            AllocRequest::Publish { port: wanted, .. } => new.find(|grant| {
                matches!(grant, Grant::Port { port, .. } if wanted.is_none_or(|own| own == *port))
            }),
            _ => Some(&Grant::Done),
        };
        let mut next = self.clone();
        if grant.is_some_and(|grant| next.grant(call, op, grant)) {
            *self = next;
        }
    }

    fn held_by(&self, host: HostId) -> Vec<Grant> {
        let blocks = self.networks.iter().flat_map(|(name, network)| {
            let own = network.blocks.iter().filter(|(_, one)| one.host == host && one.is_held());
            own.map(|(first, Block { last, .. })| Grant::Addresses {
                network: name.clone(),
                first: *first,
                last: *last,
            })
        });
        let ports = self.ports.iter().filter(|(_, (holder, _))| *holder == host);
        blocks.chain(ports.map(|(port, _)| published(*port))).collect()
    }

    /// Whether a new network has the requested subnets, and shares no VNI or chosen subnet with another.
    fn is_disjoint(&self, wanted: Option<&[SubnetRequest]>, created: &NetworkDefinition) -> bool {
        let others = || self.networks.values().filter_map(|other| other.definition.as_ref());
        let overlaps = |one: &IpNet, other: &IpNet| one.contains(other) || other.contains(one);
        let is_valid = |(wanted, subnet): (&SubnetRequest, &IpNet)| match wanted {
            SubnetRequest::Given { prefix, .. } => prefix == subnet,
            _ => !others().flat_map(|(_, subnets)| subnets).any(|other| overlaps(subnet, other)),
        };
        let wanted = wanted.unwrap_or(&[SubnetRequest::V4]);
        wanted.len() == created.subnets.len()
            && wanted.iter().zip(&created.subnets).all(is_valid)
            && others().all(|(vni, _)| *vni != created.vni)
    }
}

impl Block {
    fn is_held(&self) -> bool {
        self.released_at.is_none()
    }
}

impl Network {
    fn new(vni: u32, subnets: &[IpNet]) -> Self {
        let kept = subnets.iter().flat_map(|subnet| {
            [Some(subnet.network()), subnet.hosts().next(), Some(subnet.broadcast())]
        });
        let block =
            |address| (address, Block { last: address, host: RESERVED_OWNER, released_at: None });
        let blocks = kept.flatten().map(block).collect();
        Self { definition: Some((vni, subnets.to_vec())), blocks }
    }

    fn hosts(&self) -> BTreeSet<HostId> {
        let held =
            self.blocks.values().filter(|block| block.is_held() && block.host != RESERVED_OWNER);
        held.map(|block| block.host).collect()
    }

    fn may_contain(&self, address: IpAddr) -> bool {
        let known = self.definition.as_ref();
        known.is_none_or(|(_, subnets)| subnets.iter().any(|subnet| subnet.contains(&address)))
    }

    fn block_of(&self, address: IpAddr) -> Option<(IpAddr, &Block)> {
        let (first, block) = self.blocks.range(..=address).next_back()?;
        (block.last >= address).then_some((*first, block))
    }

    /// Allocates a range, and returns whether it was neither held nor quarantined.
    fn take(&mut self, (first, last): (IpAddr, IpAddr), call: &Call) -> bool {
        let mut is_free = self.may_contain(first) && self.may_contain(last);
        self.blocks.retain(|start, block| {
            let is_disjoint = block.last < first || *start > last;
            let is_out_of_quarantine = block.released_at.is_some_and(|since| {
                !call.are_clocks_right || call.end.saturating_sub(since) >= QUARANTINE
            });
            is_free &= is_disjoint || is_out_of_quarantine;
            is_disjoint
        });
        self.blocks.insert(first, Block { last, host: call.host, released_at: None });
        is_free
    }

    fn release(&mut self, first: IpAddr, call: &Call) -> bool {
        let own = |block: &&mut Block| block.host == call.host && block.is_held();
        let block = self.blocks.get_mut(&first).filter(own);
        block.map(|block| block.released_at = Some(call.begin)).is_some()
    }

    /// Whether all `all` addresses of the network may be taken.
    fn may_have_taken(&self, all: u128) -> bool {
        let number = |address: IpAddr| match address {
            IpAddr::V4(address) => Ipv4Addr::to_bits(address),
            IpAddr::V6(_) => unreachable!("no network here has IPv6"),
        };
        let size = |(first, block): (&IpAddr, &Block)| number(block.last) - number(*first) + 1;
        let taken: u32 = self.blocks.iter().map(size).sum();
        self.definition.is_none() || u128::from(taken) == all
    }
}
