//! Verdicts that hold for all TCP connections of one client to one server's port, until the tables
//! or the client's resolved addresses change. No rule reads the client's port, so service flows can
//! apply such a verdict in the kernel.

use std::sync::Arc;

use dataplane::flows::{AclCounts, AclEvent};
use dataplane::ids::PortId;
use dataplane::time::Nanos;
use dataplane::wire::protocol::TCP;

use super::evaluate::Acls;
use super::tracking::flow_entry;
use crate::context::state::WorkerState;
use crate::packet::address::Socket;
use crate::packet::rewrite::Ends;
use crate::tables::Tables;
use crate::tables::connection_log::{Event, Judgement, LogWriter};
use crate::tables::conntrack::{Connection, Meter};
use crate::tables::policy::{Dependency, Direction, Flow, HitCounter, Mode};

/// What one endpoint's ACLs do with each new connection of a service flow.
#[derive(Clone)]
pub(crate) struct FixedVerdict {
    /// The conntrack entry, with zero as the client's port.
    pub(crate) entry: Connection,
    /// Set if DNS can change the verdict.
    pub(crate) dependency: Option<Dependency>,
    direction: Direction,
    judgement: Judgement,
    hits: Option<HitCounter>,
    log: Option<Arc<LogWriter>>,
}

impl FixedVerdict {
    /// Generalises a connection that the endpoint at `port` tracks. `None` unless the same client's
    /// later connections pass and are tracked in the same way.
    pub(crate) fn of(
        state: &WorkerState,
        tables: &Tables,
        port: PortId,
        direction: Direction,
        ends: Ends,
    ) -> Option<Self> {
        let row = tables.port(port);
        let segment = row.role.segment();
        let acls = Acls::for_endpoint(tables, row.policy.as_deref()?, segment)?;
        let flow = Flow::new(direction, TCP, &ends);
        let resolved = acls.resolved().filter(|_| direction == Direction::Sent);
        let dependency = resolved.map(|resolved| resolved.dependency(ends.destination.address));
        let judgement = acls.find_rule(&flow, 0);
        let stamp = acls.version().stamp(direction, judgement.domain);
        let sample = flow_entry(port, TCP, &ends, stamp);
        // Each port of this address stands for another client of a published port.
        let shared_address = tables.client_snat_address(segment, ends.destination.address);
        let is_fixed = (judgement.allows || acls.mode() != Mode::Enforce)
            && shared_address != Some(ends.source.address)
            && tables.has_acl_flow_quota(port)
            && state.flows.find(&sample.request(), state.tick)?.connection == sample;
        let any_client = Ends { source: Socket { port: 0, ..ends.source }, ..ends };
        is_fixed.then(|| Self {
            entry: flow_entry(port, TCP, &any_client, stamp),
            dependency: dependency.filter(|_| acls.depends_on_domains(&flow, judgement)),
            direction,
            judgement,
            hits: acls.rule_of(judgement).map(|(rules, index)| rules.hit_counter(index)),
            log: acls.log_writer().cloned(),
        })
    }

    pub(crate) const fn is_logged(&self) -> bool {
        self.log.is_some()
    }

    /// Counts the connections that the kernel has opened.
    pub(crate) fn count(&self, state: &WorkerState, counts: AclCounts) {
        state.balancing.allowed.add(counts.inserted);
        if let Some(hits) = &self.hits {
            hits.add(counts.opened);
        }
        if let Some(log) = &self.log {
            log.add_missed(counts.unlogged);
        }
    }

    /// Logs a connection that the kernel has opened at the workers' `time`.
    pub(crate) fn log(&self, event: &AclEvent, time: Nanos) {
        let Some(log) = &self.log else { return };
        let source = Socket { port: event.client_port, ..self.entry.client };
        log.write(Event {
            writer: log.id(),
            time,
            direction: self.direction,
            protocol: TCP,
            ends: Ends { source, destination: self.entry.service },
            judgement: self.judgement,
            meter: Some(Meter::of_slot(event.slot)),
            previous_bytes: Some(event.previous_bytes),
        });
    }
}
