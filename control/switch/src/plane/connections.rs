//! Gives the workers their conntrack tables. Ends the entries of removed backends and idle connections, and has both ends
//! [reset](pipelines::nat::abort).

use std::time::Duration;

use dataplane::time::Tick;
use model::Change;
use pipelines::nat::abort::{self, Probe};
use pipelines::tables::Tables;
use pipelines::tables::conntrack::{Connection, Phase};
use protocols::snooping::Outgoing;

use super::{Plane, PlaneError};

/// The most probes at a time. The ends of other connections are reset when they send.
const MAX_PROBES: usize = 32_768;
/// When the probes of a removed service are repeated. Linux ignores a probe for 500 ms
/// after it has answered another invalid segment, such as a reordered ACK (`net.ipv4.tcp_invalid_ratelimit`).
const RETRY_DELAY: Duration = Duration::from_millis(520);
/// How long the service then stays in the tables, so that they answer the challenge ACKs.
const RESET_TIMEOUT: Duration = Duration::from_millis(100);
/// The longest time between two searches for expired entries, in seconds.
const MAX_EXPIRY_INTERVAL: u32 = 60;

/// The seconds after a start within which peers must have announced the backends of inherited connections.
const ADOPTION_SECONDS: u32 = 30;

/// When conntrack was last searched for expired entries.
#[derive(Default)]
pub(super) struct ExpiryScan {
    /// How many connections had been begun by then.
    begun: u64,
    /// None of those expires before.
    due: Option<Tick>,
}

impl Plane {
    /// Records the numbers of new networks and endpoints in conntrack, and the addresses of an underlay
    /// whose inherited entries may be those of direct egress.
    pub(crate) fn record_owners(&mut self, changes: &[Change]) {
        self.conntrack.record_owners(changes);
        for change in changes {
            if let Change::UnderlayAdded(underlay) = change
                && underlay.spec.masquerade
            {
                self.direct_egress = underlay.addresses().collect();
            }
        }
    }

    /// Makes the conntrack tables that `next` needs outlive the process, with the entries of an earlier one.
    pub(super) fn prepare_conntrack(&mut self, next: &Tables) -> Result<(), PlaneError> {
        let now = self.now().tick();
        let is_pinned = self.conntrack.has_pinned_source();
        if is_pinned {
            self.adoption_ends =
                Some(now.after(if next.peers.is_empty() { 0 } else { ADOPTION_SECONDS }));
        }
        if !self.conntrack.has_unused() {
            return Ok(());
        }
        let [nat, acl] = next.uses_conntrack();
        // A handed table is copied only if it is needed.
        let nat = nat || self.is_heir() && !self.direct_egress.is_empty();
        if !self.conntrack.prepare([nat, acl], now) {
            return Ok(());
        }
        if is_pinned {
            self.move_direct_egress(next);
        }
        if !self.is_heir() {
            self.conntrack.pin();
        }
        for worker in &self.workers {
            let tables = self.conntrack.current();
            // The previous ones are unmapped on this thread.
            drop(worker.ask(|worker| worker.engine().pipeline().set_conntrack(tables))?);
        }
        self.with_sweeper(|sweeper, _, _| sweeper.set_conntrack(self.conntrack.current()));
        Ok(())
    }

    /// Makes the first return paths outlive the process.
    pub(crate) fn follow_return_paths(&mut self) -> Result<(), PlaneError> {
        match self.connections().tracking_generation() {
            0 => Ok(()),
            _ if self.connections().memory().is_array() => Ok(()),
            _ => self.prepare_conntrack(&self.tables()),
        }
    }

    /// Ends the inherited connections that the tables still do not serve, once their time is over.
    pub(crate) fn end_adoption(&mut self) {
        let now = self.now().tick();
        if self.adoption_ends.take_if(|end| now.age(*end) == 0).is_some() {
            self.abort_connections(&self.tables());
        }
    }

    /// Removes the pins of conntrack.
    pub(crate) fn discard_conntrack(&mut self) {
        self.conntrack.discard();
    }

    /// Ends the entries that `next` does not serve. Inherited ones stay for a while if no tables have served them yet.
    fn abort(&self, previous: &Tables, next: &Tables) -> Vec<(Connection, Phase)> {
        let is_adopting = self.adoption_ends.is_some();
        self.connections().abort(self.now().tick(), |one| {
            next.serves(one) || is_adopting && !previous.serves(one)
        })
    }

    /// Resets the connections of services that `next` lacks, while the tables in force have them.
    pub(super) fn close_services(&self, next: &Tables) {
        if self.heritage.is_none() && self.tables().has_services_beyond(next) {
            let ended = self.abort(&self.tables(), next);
            if !ended.is_empty() {
                self.revalidate_flows();
            }
            // The number of resets does not show that every end has answered: other segments are reset too.
            if self.probe(&ended) > 0 {
                self.flush_frames();
                std::thread::sleep(RETRY_DELAY);
                self.probe(&ended);
                self.flush_frames();
                std::thread::sleep(RESET_TIMEOUT);
            }
        }
    }

    /// Resets the connections whose backends the tables in force lack, and revokes their offloaded flows.
    pub(super) fn abort_connections(&self, previous: &Tables) {
        let ended = self.abort(previous, &self.tables());
        self.revalidate_flows();
        self.probe(&ended);
    }

    /// Resets the connections to services that have been idle for too long.
    pub(crate) fn expire_connections(&mut self, begun: u64) {
        let now = self.now().tick();
        let is_due = self.expiry.due.is_none_or(|due| now.age(due) == 0);
        if self.heritage.is_none() && begun > 0 && (is_due || begun != self.expiry.begun) {
            let expired = self.connections().take_expired(now);
            let due = now.after(expired.next_in.min(MAX_EXPIRY_INTERVAL));
            self.expiry = ExpiryScan { begun, due: Some(due) };
            self.probe(&expired.connections);
        }
    }

    /// Returns the number of probes that it has sent.
    fn probe(&self, ended: &[(Connection, Phase)]) -> u64 {
        let tables = self.tables();
        let outgoing = |Probe { segment, to, frame }| {
            let host = tables.segment(segment)?.host.as_ref()?.port;
            Some(Outgoing { host, to, frame: frame.into() })
        };
        let probes = abort::probes((&tables, self.connections()), ended, self.now().tick());
        let frames: Vec<_> = probes.filter_map(outgoing).take(MAX_PROBES).collect();
        let count = frames.len() as u64;
        self.say(frames);
        count
    }
}
