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

/// How long a released address is not reused.
const QUARANTINE: Duration = Duration::from_secs(60);
/// Has gateways, and the first and the last address of each subnet.
const NOBODY: HostId = HostId(0);

/// Who has what.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub(super) struct Model {
    networks: BTreeMap<String, Network>,
    ports: BTreeMap<u16, (HostId, String)>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
struct Network {
    /// Its number and its subnets; `None` if nobody has heard of them.
    definition: Option<(u32, Vec<IpNet>)>,
    /// By their first addresses.
    slices: BTreeMap<IpAddr, Slice>,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct Slice {
    last: IpAddr,
    host: HostId,
    /// Since when it may have been resting, if it is given back.
    rests: Option<Duration>,
}

impl Model {
    /// Whether a host may get this; if so, it has it.
    pub(super) fn grant(&mut self, call: &Call, ask: &AllocRequest, grant: &Grant) -> bool {
        let host = call.host;
        match (ask, grant) {
            (AllocRequest::Review, Grant::All(all)) => {
                let own = self.held_by(host);
                own.len() == all.len() && all.iter().all(|grant| own.contains(grant))
            }
            (AllocRequest::Attend { .. }, Grant::Done) => true,
            (AllocRequest::CreateNetwork { name, subnets, .. }, Grant::Network(made)) => {
                let is_right = made.name == *name && self.is_apart(subnets.as_deref(), made);
                let network = Network::new(made.vni, &made.subnets);
                self.networks.insert(name.clone(), network).is_none() && is_right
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
                // It may be the host's, or have been, with others beside it.
                found.is_some_and(|found| {
                    let same = found.slices.get(first);
                    let is_own = same.is_some_and(|same| same.last == *last && same.host == host);
                    if is_own {
                        found.slices.remove(first);
                    }
                    let is_right = (first..=last).contains(&address) && (is_own || first == last);
                    is_right && found.take((*first, *last), call)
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

    /// Whether this is why a host may not get something.
    pub(super) fn refuse(&self, call: &Call, ask: &AllocRequest, refusal: &AllocError) -> bool {
        let found = |name: &String| self.networks.get(name);
        match (ask, refusal) {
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
                let slice = found(network).map(|network| network.slice_of(*address));
                slice.is_some_and(|slice| match slice {
                    Some((first, slice)) => {
                        let is_part = slice.is_held() && first != slice.last;
                        slice.host == *host && (*host != call.host || is_part)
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

    /// Does what a host had asked for that had `then` later: whatever it did not have before has come of it.
    pub(super) fn presume(&mut self, call: &Call, ask: &AllocRequest, then: &[Grant]) {
        let own = self.held_by(call.host);
        let mut new = then.iter().filter(|grant| !own.contains(grant));
        let grant = match ask {
            AllocRequest::CreateNetwork { name, .. } => {
                self.networks.entry(name.clone()).or_default();
                return;
            }
            AllocRequest::Lease { network, .. } => {
                let leased = new.filter_map(|grant| match grant {
                    Grant::Addresses { network: of, first, .. } if of == network => Some((grant, *first)),
                    _ => None,
                });
                // What the same request has claimed has rather come of that.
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
        if grant.is_some_and(|grant| next.grant(call, ask, grant)) {
            *self = next;
        }
    }

    fn held_by(&self, host: HostId) -> Vec<Grant> {
        let slices = self.networks.iter().flat_map(|(name, network)| {
            let own = network.slices.iter().filter(|(_, one)| one.host == host && one.is_held());
            own.map(|(first, Slice { last, .. })| Grant::Addresses {
                network: name.clone(),
                first: *first,
                last: *last,
            })
        });
        let ports = self.ports.iter().filter(|(_, (holder, _))| *holder == host);
        slices.chain(ports.map(|(port, _)| published(*port))).collect()
    }

    /// Whether a new network has what is wanted, and nothing that another one has.
    fn is_apart(&self, wanted: Option<&[SubnetRequest]>, made: &NetworkDefinition) -> bool {
        let others = || self.networks.values().filter_map(|other| other.definition.as_ref());
        let overlaps = |one: &IpNet, other: &IpNet| one.contains(other) || other.contains(one);
        let is_right = |(wanted, subnet): (&SubnetRequest, &IpNet)| match wanted {
            SubnetRequest::Given { prefix, .. } => prefix == subnet,
            _ => !others().flat_map(|(_, subnets)| subnets).any(|other| overlaps(subnet, other)),
        };
        let wanted = wanted.unwrap_or(&[SubnetRequest::V4]);
        wanted.len() == made.subnets.len()
            && wanted.iter().zip(&made.subnets).all(is_right)
            && others().all(|(vni, _)| *vni != made.vni)
    }
}

impl Slice {
    fn is_held(&self) -> bool {
        self.rests.is_none()
    }
}

impl Network {
    fn new(vni: u32, subnets: &[IpNet]) -> Self {
        let kept = subnets.iter().flat_map(|subnet| {
            [Some(subnet.network()), subnet.hosts().next(), Some(subnet.broadcast())]
        });
        let slice = |address| (address, Slice { last: address, host: NOBODY, rests: None });
        let slices = kept.flatten().map(slice).collect();
        Self { definition: Some((vni, subnets.to_vec())), slices }
    }

    fn hosts(&self) -> BTreeSet<HostId> {
        let held = self.slices.values().filter(|slice| slice.is_held() && slice.host != NOBODY);
        held.map(|slice| slice.host).collect()
    }

    fn may_contain(&self, address: IpAddr) -> bool {
        let known = self.definition.as_ref();
        known.is_none_or(|(_, subnets)| subnets.iter().any(|subnet| subnet.contains(&address)))
    }

    fn slice_of(&self, address: IpAddr) -> Option<(IpAddr, &Slice)> {
        let (first, slice) = self.slices.range(..=address).next_back()?;
        (slice.last >= address).then_some((*first, slice))
    }

    /// Whether a host may get these: nobody has one of them, or had it a moment ago. If so, it has them.
    fn take(&mut self, (first, last): (IpAddr, IpAddr), call: &Call) -> bool {
        let mut is_free = self.may_contain(first) && self.may_contain(last);
        self.slices.retain(|start, slice| {
            let is_apart = slice.last < first || *start > last;
            let has_rested = slice.rests.is_some_and(|since| {
                !call.are_clocks_right || call.end.saturating_sub(since) >= QUARANTINE
            });
            is_free &= is_apart || has_rested;
            is_apart
        });
        self.slices.insert(first, Slice { last, host: call.host, rests: None });
        is_free
    }

    fn release(&mut self, first: IpAddr, call: &Call) -> bool {
        let own = |slice: &&mut Slice| slice.host == call.host && slice.is_held();
        let slice = self.slices.get_mut(&first).filter(own);
        slice.map(|slice| slice.rests = Some(call.begin)).is_some()
    }

    /// Whether so many addresses may be all that there are, and none be left.
    fn may_have_taken(&self, all: u128) -> bool {
        let number = |address: IpAddr| match address {
            IpAddr::V4(address) => Ipv4Addr::to_bits(address),
            IpAddr::V6(_) => unreachable!("no network here has IPv6"),
        };
        let size = |(first, slice): (&IpAddr, &Slice)| number(slice.last) - number(*first) + 1;
        let taken: u32 = self.slices.iter().map(size).sum();
        self.definition.is_none() || u128::from(taken) == all
    }
}
