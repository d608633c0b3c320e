//! Evaluates the rules for a flow, and logs the verdict.

use std::sync::Arc;

use dataplane::ids::{MacAddr, PortId, SegmentId};
use dataplane::pipeline::Trace;

use crate::context::state::WorkerState;
use crate::nat::client_snat;
use crate::observe::trace::TraceEvent;
use crate::packet::address::Socket;
use crate::packet::rewrite::Ends;
use crate::tables::Tables;
use crate::tables::connection_log::{Event, Judgement, LogWriter};
use crate::tables::conntrack::Meter;
use crate::tables::host::is_alias;
use crate::tables::policy::{
    Binding, Direction, DomainTag, Flow, Mode, PendingLookups, Policy, ResolvedAddresses, Rules,
};

/// The ACLs that apply to an endpoint, in the order of evaluation.
#[derive(Clone, Copy)]
pub(super) struct Acls<'t> {
    endpoint_acl: Option<&'t Rules>,
    network_acl: Option<&'t Rules>,
    pub(super) tables: &'t Tables,
}

/// The direction, protocol and ends of a packet, as the endpoint at `port` sees it.
#[derive(Clone, Copy)]
pub(super) struct Tuple {
    pub(super) port: PortId,
    pub(super) direction: Direction,
    pub(super) protocol: u8,
    pub(super) ends: Ends,
    /// The [proxy's client](super::proxied), if the flow has one.
    pub(super) client: Option<Socket>,
}

/// Identifies the contents of an endpoint's ACLs.
#[derive(Clone, Copy)]
pub(super) struct Version {
    hash: u64,
    /// The bits of a stamp that do not hold a domain.
    mask: u64,
}

impl Version {
    /// What a tracked flow has in the MAC address field of its conntrack entry: a hash of both
    /// ACLs; its initial direction, which cannot be inferred from addresses since those can be
    /// forged; and the domain that has allowed it.
    #[inline(always)]
    pub(super) fn stamp(self, initial_direction: Direction, domain: DomainTag) -> MacAddr {
        let word = self.hash << 1 | u64::from(initial_direction == Direction::Sent);
        MacAddr::from_u64(word & self.mask | u64::from(domain) << 32)
    }

    /// Whether a flow got its [stamp](Self::stamp) from these rules.
    #[inline(always)]
    pub(super) fn is_current(self, stamp: MacAddr, initial_direction: Direction) -> bool {
        stamp.to_u64() & self.mask == self.stamp(initial_direction, 0).to_u64()
    }
}

impl Tuple {
    /// The tuple of the first packet of its flow.
    pub(super) fn first_of_flow(self, is_original: bool) -> Self {
        if is_original {
            return self;
        }
        Self { direction: self.direction.opposite(), ends: self.ends.reversed(), ..self }
    }
}

impl<'t> Acls<'t> {
    /// Collects the endpoint's and the network's ACLs; `None` if there are none, so that everything
    /// is allowed.
    pub(super) fn for_endpoint(
        tables: &'t Tables,
        policy: &'t Policy,
        segment: SegmentId,
    ) -> Option<Self> {
        let network_acl = tables.rules.row(segment.index()).and_then(Option::as_deref);
        let endpoint_acl = policy.rules.as_deref();
        (endpoint_acl.is_some() || network_acl.is_some()).then_some(Self {
            endpoint_acl,
            network_acl,
            tables,
        })
    }

    pub(super) fn mode(self) -> Mode {
        self.binding().map_or(Mode::Enforce, |binding| binding.mode)
    }

    /// Whether the ACLs confine untrusted code, and so lack the exceptions that basic ones have
    /// had.
    pub(super) fn is_strict(self) -> bool {
        self.binding()
            .is_some_and(|binding| binding.mode == Mode::Enforce && binding.owner.is_some())
    }

    /// Whether the sender of every untracked packet counts as the flow's initiator.
    pub(super) fn needs_tracked_flows(self) -> bool {
        self.binding()
            .is_some_and(|binding| binding.mode == Mode::Enforce && binding.needs_tracked_flows)
    }

    /// The version of both ACLs, as conntrack entries record it.
    #[inline(always)]
    pub(super) fn version(self) -> Version {
        let hash_of = |rules: Option<&Rules>| rules.map_or(0, Rules::content_hash);
        let hash = hash_of(self.endpoint_acl) ^ hash_of(self.network_acl).rotate_left(24);
        Version { hash, mask: self.endpoint_acl.map_or(u64::MAX >> 16, Rules::edition_mask) }
    }

    /// Evaluates a flow. A tracked one has an `earlier_stamp`.
    pub(super) fn judge_flow<T: Trace>(
        self,
        state: &mut WorkerState,
        opening: &Tuple,
        earlier_stamp: Option<MacAddr>,
    ) -> Judgement {
        let flow = Flow::new(opening.direction, opening.protocol, &self.real_ends(state, opening));
        let earlier_domain = earlier_stamp.map_or(0, |stamp| (stamp.to_u64() << 16 >> 48) as u16);
        self.judge::<T>(state, &flow, earlier_domain)
    }

    /// Evaluates a flow, and counts a hit of the rule that decides.
    pub(super) fn judge<T: Trace>(
        self,
        state: &mut WorkerState,
        flow: &Flow,
        earlier_domain: DomainTag,
    ) -> Judgement {
        let judgement = self.find_rule(flow, earlier_domain);
        if let Some((rules, index)) = self.rule_of(judgement) {
            rules.count_hit(index);
        }
        if self.mode() != Mode::Observe {
            let Judgement { rule: number, is_of_network: of_network, allows, .. } = judgement;
            state.trace::<T>(|| TraceEvent::Ruled { number, of_network, allows });
        }
        judgement
    }

    /// The first matching rule decides. The default is to deny.
    pub(super) fn find_rule(self, flow: &Flow, earlier_domain: DomainTag) -> Judgement {
        if self.mode() == Mode::Observe {
            return Judgement { allows: true, ..Judgement::default() };
        }
        let mut judgement = Judgement::default();
        for (rules, is_of_network) in self.in_order().into_iter().zip([false, true]) {
            let Some(rules) = rules else { continue };
            let result =
                rules.evaluate(flow, self.binding().unwrap_or(rules.binding()), earlier_domain);
            judgement.lacks_identity |= result.lacks_identity;
            if result.rule.is_some() {
                judgement =
                    Judgement { is_of_network, lacks_identity: judgement.lacks_identity, ..result };
                break;
            }
        }
        judgement
    }

    /// The ACL and the index of the rule that decides.
    pub(super) fn rule_of(self, judgement: Judgement) -> Option<(&'t Rules, u32)> {
        self.in_order()[usize::from(judgement.is_of_network)].zip(judgement.rule)
    }

    /// Whether the sender of a denied packet gets an answer. A missing identity is temporary, so
    /// then it does not.
    #[cold]
    #[inline(never)]
    pub(super) fn rejects(self, judgement: Judgement, opens_outgoing_flow: bool) -> bool {
        let rule = self.rule_of(judgement);
        let is_final_denial = rule.is_none_or(|(rules, index)| rules.is_unconditional(index));
        let rejects_outgoing = self.binding().is_some_and(|binding| binding.rejects_outgoing);
        !judgement.lacks_identity
            && (rule.is_some_and(|(rules, index)| rules.rejects(index))
                || is_final_denial && opens_outgoing_flow && rejects_outgoing)
    }

    pub(super) fn lookups(self) -> Option<&'t PendingLookups> {
        self.binding()?.lookups.as_deref()
    }

    /// Whether a DNS response or its expiry can change a flow's `judgement`.
    pub(super) fn depends_on_domains(self, flow: &Flow, judgement: Judgement) -> bool {
        let deciding = judgement.rule.map(|index| (judgement.is_of_network, index as usize));
        self.in_order().into_iter().zip([false, true]).any(|(rules, is_of_network)| {
            let first = rules.and_then(|rules| rules.first_domain_rule(flow));
            first.is_some_and(|index| deciding.is_none_or(|last| (is_of_network, index) <= last))
        })
    }

    pub(super) fn resolved(self) -> Option<&'t ResolvedAddresses> {
        self.binding()?.resolved.as_deref()
    }

    pub(super) fn log_writer(self) -> Option<&'t Arc<LogWriter>> {
        self.binding()?.log.as_ref()
    }

    /// Logs a verdict. The meter of a flow that `is_new` starts from zero.
    pub(super) fn log(
        self,
        state: &WorkerState,
        opening: &Tuple,
        judgement: Judgement,
        meter: Option<Meter>,
        is_new: bool,
    ) {
        let Some(log) = self.log_writer() else { return };
        log.write(Event {
            writer: log.id(),
            time: state.now,
            direction: opening.direction,
            protocol: opening.protocol,
            ends: self.real_ends(state, opening),
            judgement,
            meter,
            previous_bytes: meter.filter(|_| is_new).map(|meter| state.flows.reset_meter(meter)),
        });
    }

    /// The ends of a flow, with a published port's client in place of the proxy, or of the gateway
    /// that heddle has translated it to. Basic ACLs see that gateway.
    fn real_ends(
        self,
        state: &WorkerState,
        &Tuple { port, direction, protocol, ends, client }: &Tuple,
    ) -> Ends {
        if let Some(source) = client {
            return Ends { source, ..ends };
        }
        if direction == Direction::Sent
            || !self.binding().is_some_and(|binding| binding.is_published)
        {
            return ends;
        }
        let segment = self.tables.port(port).role.segment();
        let sockets = [ends.destination, ends.source];
        let client =
            client_snat::original_client(state, self.tables, segment, protocol, sockets, None);
        Ends {
            source: client.filter(|client| !is_alias(client.address)).unwrap_or(ends.source),
            ..ends
        }
    }

    /// The endpoint's ACL, and the network's with the endpoint's conditions.
    fn in_order(self) -> [Option<&'t Rules>; 2] {
        let bound_acl = self.binding().and_then(|binding| binding.network.as_deref());
        [self.endpoint_acl, bound_acl.or(self.network_acl)]
    }

    fn binding(self) -> Option<&'t Binding> {
        self.endpoint_acl.map(Rules::binding)
    }
}
