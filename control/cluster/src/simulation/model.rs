//! The reference model of the allocator, in plain maps. Where the managers may choose freely, the
//! model accepts any choice that overlaps nothing allocated or quarantined.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use ipnet::IpNet;

use super::linearizability::Call;
use super::port_grant;
use crate::HostId;
use crate::ipam::allocator::AllocRequest::{
    Attend, Claim, CreateNetwork, Lease, Publish, RemoveNetwork, Return, Review, Unpublish,
};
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
    /// The network's VNI and subnets; `None` if the reply to its creation was lost.
    definition: Option<(u32, Vec<IpNet>)>,
    /// The address blocks, keyed by their first address.
    blocks: BTreeMap<IpAddr, Block>,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct Block {
    last: IpAddr,
    host: HostId,
    /// The earliest time at which the block's quarantine may have started, if the block was
    /// released.
    released_at: Option<Duration>,
}

impl Model {
    /// Applies `grant` to the model, and returns whether it is a valid result of `op`.
    pub(super) fn apply_grant(&mut self, call: &Call, op: &AllocRequest, grant: &Grant) -> bool {
        let host = call.host;
        match (op, grant) {
            (Review, Grant::All(reported)) => {
                let held = self.held_by(host);
                held.len() == reported.len() && reported.iter().all(|grant| held.contains(grant))
            }
            (Attend { .. }, Grant::Done) => true,
            (CreateNetwork { name, subnets, .. }, Grant::Network(created)) => {
                let is_valid =
                    created.name == *name && self.is_disjoint(subnets.as_deref(), created);
                let network = Network::new(created.vni, &created.subnets);
                self.networks.insert(name.clone(), network).is_none() && is_valid
            }
            (RemoveNetwork { name }, Grant::Done) => {
                self.networks.remove(name).is_some_and(|network| network.holders().is_empty())
            }
            (Lease { network, .. }, Grant::Addresses { network: name, first, last }) => {
                let entry = self.networks.get_mut(network).filter(|_| network == name);
                entry.is_some_and(|entry| entry.allocate((*first, *last), call))
            }
            (Claim { network, address }, Grant::Addresses { network: name, first, last }) => {
                let Some(entry) = self.networks.get_mut(network) else { return false };
                // The address may be in a larger block that the host holds or has just released.
                let is_own_block =
                    entry.blocks.get(first).is_some_and(|b| b.last == *last && b.host == host);
                if is_own_block {
                    entry.blocks.remove(first);
                }
                let is_valid = (first..=last).contains(&address) && (is_own_block || first == last);
                network == name && is_valid && entry.allocate((*first, *last), call)
            }
            (Return { network, first }, Grant::Done) => {
                self.networks.get_mut(network).is_some_and(|entry| entry.release(*first, call))
            }
            (Publish { port: requested, service, .. }, Grant::Port { port, service: name, .. }) => {
                let publisher = (host, service.clone());
                let old_owner = self.ports.insert(*port, publisher.clone());
                let is_free = old_owner.is_none_or(|old| requested.is_some() && old == publisher);
                is_free && service == name && requested.is_none_or(|requested| requested == *port)
            }
            (Unpublish { port, service, .. }, Grant::Done) => {
                self.ports.remove(port) == Some((host, service.clone()))
            }
            _ => false,
        }
    }

    pub(super) fn allows_error(&self, call: &Call, op: &AllocRequest, error: &AllocError) -> bool {
        let find_network = |name: &String| self.networks.get(name);
        match (op, error) {
            (CreateNetwork { name, .. }, AllocError::Exists(_)) => find_network(name).is_some(),
            (
                RemoveNetwork { name } | Lease { network: name, .. } | Claim { network: name, .. },
                AllocError::NoNetwork(_),
            ) => find_network(name).is_none(),
            (RemoveNetwork { name }, AllocError::InUse { hosts, .. }) => {
                let holders = find_network(name).map(Network::holders).unwrap_or_default();
                !holders.is_empty() && holders == hosts.iter().copied().collect()
            }
            (Lease { network, .. }, AllocError::NoAddress { taken, all, .. }) => {
                taken == all
                    && find_network(network).is_some_and(|network| network.may_have_taken(*all))
            }
            (Claim { network, address }, AllocError::Taken { host, .. }) => {
                let Some(network) = find_network(network) else { return false };
                let Some((first, block)) = network.block_of(*address) else {
                    return network.definition.is_none();
                };
                let is_multi_address = block.is_held() && first != block.last;
                block.host == *host && (*host != call.host || is_multi_address)
            }
            (Claim { network, address }, AllocError::OutsideSubnets { .. }) => {
                find_network(network).is_some_and(|network| !network.may_contain(*address))
            }
            (Publish { port: Some(port), .. }, AllocError::PortTaken { host, service, .. }) => {
                self.ports.get(port) == Some(&(*host, service.clone()))
            }
            _ => false,
        }
    }

    /// Applies an operation whose reply was lost. Its result is inferred from `later`, the host's
    /// grants after its restart.
    pub(super) fn infer_result(&mut self, call: &Call, op: &AllocRequest, later: &[Grant]) {
        let held = self.held_by(call.host);
        let mut new_grants = later.iter().filter(|grant| !held.contains(grant));
        let grant = match op {
            CreateNetwork { name, .. } => {
                self.networks.entry(name.clone()).or_default();
                return;
            }
            Lease { network, .. } => {
                let leased = new_grants.filter_map(|grant| match grant {
                    Grant::Addresses { network: name, first, .. } if name == network => Some((grant, *first)),
                    _ => None,
                });
                // A block that the same request claimed explicitly is chosen last, because it more
                // likely belongs to the claim than to this lease.
                let claim = |address| Claim { network: network.clone(), address };
                leased.min_by_key(|(_, first)| call.ops.contains(&claim(*first))).map(|(grant, _)| grant)
            }
            Claim { network, address } => new_grants.find(|grant| {
                matches!(grant, Grant::Addresses { network: name, first, last }
                    if name == network && (first..=last).contains(&address))
            }),
            Publish { port: requested, .. } => new_grants.find(|grant| {
                matches!(grant, Grant::Port { port, .. } if requested.is_none_or(|number| number == *port))
            }),
            _ => Some(&Grant::Done),
        };
        let mut model = self.clone();
        if grant.is_some_and(|grant| model.apply_grant(call, op, grant)) {
            *self = model;
        }
    }

    fn held_by(&self, host: HostId) -> Vec<Grant> {
        let blocks = self.networks.iter().flat_map(|(name, network)| {
            let held =
                network.blocks.iter().filter(|(_, block)| block.host == host && block.is_held());
            let grant = |first, last| Grant::Addresses { network: name.clone(), first, last };
            held.map(move |(first, block)| grant(*first, block.last))
        });
        let ports = self.ports.iter().filter(|(_, (holder, _))| *holder == host);
        blocks.chain(ports.map(|(port, _)| port_grant(*port))).collect()
    }

    /// Whether the `created` network has the requested subnets, a unique VNI, and no automatically
    /// chosen subnet that overlaps another.
    fn is_disjoint(&self, requests: Option<&[SubnetRequest]>, created: &NetworkDefinition) -> bool {
        let networks = || self.networks.values().filter_map(|other| other.definition.as_ref());
        let overlaps = |a: &IpNet, b: &IpNet| a.contains(b) || b.contains(a);
        let is_valid = |(requests, subnet): (&SubnetRequest, &IpNet)| match requests {
            SubnetRequest::Given { prefix, .. } => prefix == subnet,
            _ => !networks().flat_map(|(_, subnets)| subnets).any(|other| overlaps(subnet, other)),
        };
        let requests = requests.unwrap_or(&[SubnetRequest::V4]);
        requests.len() == created.subnets.len()
            && requests.iter().zip(&created.subnets).all(is_valid)
            && networks().all(|(vni, _)| *vni != created.vni)
    }
}

impl Block {
    fn is_held(&self) -> bool {
        self.released_at.is_none()
    }
}

impl Network {
    fn new(vni: u32, subnets: &[IpNet]) -> Self {
        let reserved = subnets.iter().flat_map(|subnet| {
            [Some(subnet.network()), subnet.hosts().next(), Some(subnet.broadcast())]
        });
        let block =
            |address| (address, Block { last: address, host: RESERVED_OWNER, released_at: None });
        let blocks = reserved.flatten().map(block).collect();
        Self { definition: Some((vni, subnets.to_vec())), blocks }
    }

    fn holders(&self) -> BTreeSet<HostId> {
        let held =
            self.blocks.values().filter(|block| block.is_held() && block.host != RESERVED_OWNER);
        held.map(|block| block.host).collect()
    }

    fn may_contain(&self, address: IpAddr) -> bool {
        let definition = self.definition.as_ref();
        definition.is_none_or(|(_, subnets)| subnets.iter().any(|subnet| subnet.contains(&address)))
    }

    fn block_of(&self, address: IpAddr) -> Option<(IpAddr, &Block)> {
        let (first, block) = self.blocks.range(..=address).next_back()?;
        (block.last >= address).then_some((*first, block))
    }

    /// Allocates a range, and returns whether it was neither held nor quarantined.
    fn allocate(&mut self, (first, last): (IpAddr, IpAddr), call: &Call) -> bool {
        let mut is_free = self.may_contain(first) && self.may_contain(last);
        self.blocks.retain(|start, block| {
            let is_disjoint = block.last < first || *start > last;
            let is_out_of_quarantine = block.released_at.is_some_and(|since| {
                !call.are_clocks_synced || call.end.saturating_sub(since) >= QUARANTINE
            });
            is_free &= is_disjoint || is_out_of_quarantine;
            is_disjoint
        });
        self.blocks.insert(first, Block { last, host: call.host, released_at: None });
        is_free
    }

    fn release(&mut self, first: IpAddr, call: &Call) -> bool {
        let is_releasable = |block: &&mut Block| block.host == call.host && block.is_held();
        let block = self.blocks.get_mut(&first).filter(is_releasable);
        block.map(|block| block.released_at = Some(call.begin)).is_some()
    }

    /// Whether `count` is a possible number of allocated and quarantined addresses in this network.
    fn may_have_taken(&self, count: u128) -> bool {
        let to_number = |address| match address {
            IpAddr::V4(address) => address.to_bits(),
            IpAddr::V6(_) => unreachable!("no network here has IPv6"),
        };
        let block_size =
            |(first, block): (&IpAddr, &Block)| to_number(block.last) - to_number(*first) + 1;
        self.definition.is_none()
            || count == u128::from(self.blocks.iter().map(block_size).sum::<u32>())
    }
}
