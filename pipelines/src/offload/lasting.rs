//! Gives flows of their own to the connections that the kernel has opened through an ACL, if they
//! last. Such flows need no conntrack lookup per packet, which costs a bulk transfer about 3 %. They
//! also stay while the connection is idle, and during a start.

use std::collections::VecDeque;

use dataplane::flows::{Admission, Decision, Fields};
use dataplane::time::Nanos;

use super::opposite::opposite;
use super::probe::flags_of;
use super::sample::Context;
use crate::tables::conntrack::{Meter, probe};

/// A connection that ends sooner would not repay the probes and sweeps of its flows.
const MIN_AGE_NS: u64 = Nanos::SECOND.0 / 10;
/// Further connections keep using their service flows.
const MAX_WAITING: usize = 16_384;

/// A connection that the kernel has opened.
pub(super) struct Opened {
    /// The fields of the client's packets.
    pub(super) request: Fields,
    pub(super) meter: Meter,
    /// The workers' time.
    pub(super) time: Nanos,
}

/// The connections that are still too young, oldest first.
#[derive(Default)]
pub(super) struct LastingConnections(VecDeque<Opened>);

impl LastingConnections {
    pub(super) fn add(&mut self, connection: Opened) {
        if self.0.len() < MAX_WAITING {
            self.0.push_back(connection);
        }
    }

    /// Installs the flows of the connections that are old enough, and established.
    pub(super) fn install(&mut self, context: &mut Context<'_>) {
        let now = context.state.now;
        while let Some(opened) = self.0.pop_front_if(|next| next.time.0 + MIN_AGE_NS <= now.0) {
            if !context.table.is_traced()
                && let Some(request) = install_direction(context, opened.request, opened.meter)
            {
                install_direction(context, opposite(context.tables, &request), opened.meter);
            }
        }
    }
}

fn install_direction(context: &mut Context<'_>, fields: Fields, meter: Meter) -> Option<Decision> {
    let Context { table, devices, tables, prober, state } = context;
    let from = devices.find(fields.device)?.port;
    let decision = prober.decide_flow(state, tables, devices, fields)?;
    let is_inserted = probe::saw_only_established()
        && decision.matched.has_ports()
        && devices.has_free_slot(table, from)
        && table.find_connection(&fields).is_none()
        && table.insert(
            &decision,
            Admission::AfterBacklog,
            flags_of(state, tables, devices, &decision),
        );
    if !is_inserted {
        return None;
    }
    devices.take_slot(from);
    // The service flow may have forwarded a reset since the probe.
    if !state.flows.is_metered_open(meter, state.tick) {
        table.find_connection(&fields)?.retire();
    }
    Some(decision)
}
