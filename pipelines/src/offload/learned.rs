//! Flows that depend on the FDB, because their source or destination MAC address was learned.
//!
//! An address that has moved misses the flow table at its new port, so a worker sees its first frame
//! there. That worker revokes the address's flows before it sends the frame on. Nothing follows a
//! move while the daemon is down, so most of these flows end with the daemon.

use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::sync::atomic::fence;

use dataplane::flows::{Decision, Entry, Fields};
use dataplane::ids::{MacAddr, PortId};
use dataplane::time::Tick;

use super::devices::Devices;
use super::flags::{LEARNED_MACS, NEEDS_DAEMON};
use super::sample::Context;
use crate::bridge::Location;
use crate::context::state::WorkerState;
use crate::nat::published::RELAY_MAC;
use crate::tables::fdb::{self, Key, KeyFilter};
use crate::tables::{Features, Role, Tables};

/// The learned ones of a flow's source and destination, each with the port at which the flow
/// expects it.
#[derive(Clone, Copy)]
pub(super) struct LearnedMacs([Option<(Key, PortId)>; 2]);

impl LearnedMacs {
    pub(super) fn of(tables: &Tables, devices: &Devices, flow: &Decision) -> Self {
        let Decision { matched, result, .. } = flow;
        let ends = [(matched, matched.mac_addresses()[0]), (result, result.mac_addresses()[1])];
        Self(ends.map(|(end, mac)| learned_at(tables, devices, end, mac)))
    }

    pub(super) fn is_empty(self) -> bool {
        self.0 == [None; 2]
    }

    /// Whether the FDB has each address at its port, at the time `at`.
    pub(super) fn are_in_place(self, tables: &Tables, fdb: &fdb::Table, at: Tick) -> bool {
        let find = |key: Key| {
            let ageing = tables.segment(key.segment())?.ageing;
            Location::lookup(tables, fdb.view(), at, ageing, key)?.port(tables, key.segment())
        };
        self.iter().all(|(key, port)| find(key).is_some_and(|(found, _)| found == port))
    }

    /// Keeps the source from ageing out, as a worker does for each frame.
    pub(super) fn refresh_source(self, tables: &Tables, state: &WorkerState) {
        if let Some((key, port)) = self.0[0] {
            let entry = fdb::Entry { port, generation: tables.port(port).generation };
            state.fdb.refresh(key, entry, state.tick);
        }
    }

    /// The [flags](super::flags) of a flow with these addresses. The LAN of a parent or of a named
    /// bridge has no other path to its endpoints, so those flows outlive the daemon.
    pub(super) fn flags(self, tables: &Tables) -> u64 {
        self.iter().fold(0, |flags, (key, port)| {
            let row = tables.port(port);
            let lasts = row.features.has(Features::PARENT) || row.isolation.is_host_port();
            flags
                | LEARNED_MACS.place(KeyFilter::of(key).0.into())
                | if lasts { 0 } else { NEEDS_DAEMON }
        })
    }

    fn iter(self) -> impl Iterator<Item = (Key, PortId)> {
        self.0.into_iter().flatten()
    }
}

/// Revokes the flows of the `moved` addresses that are no longer at their ports.
#[cold]
pub(super) fn revoke_moved(context: Context<'_>, moved: KeyFilter) {
    let Context { table, devices, tables, prober, state } = context;
    // A thread that installs a flow reads the FDB again behind such a fence. So either this scan
    // sees the flow, or that thread sees the move.
    fence(SeqCst);
    for entry in table.entries().filter(Entry::is_live) {
        let macs = || LearnedMacs::of(tables, devices, &entry.decision());
        if LEARNED_MACS.read_u32(entry.metadata().flags.load(Relaxed)) & moved.0 != 0
            && !macs().are_in_place(tables, &state.fdb, state.tick)
        {
            entry.retire();
            entry.take_events(|events| {
                prober.replay(state, tables, devices, &entry.decision(), events)
            });
        }
    }
}

fn learned_at(
    tables: &Tables,
    devices: &Devices,
    end: &Fields,
    mac: MacAddr,
) -> Option<(Key, PortId)> {
    let (port, segment) = devices.end(tables, end)?;
    let row = tables.port(port);
    let may_learn = match row.role {
        Role::Tunnel(_) => {
            let network = tables.segment(segment)?;
            let is_gateway = network.gateway.as_ref().is_some_and(|gateway| gateway.mac == mac);
            !network.guarded && !is_gateway && mac != RELAY_MAC
        }
        _ => row.learns,
    };
    let key = Key::new(segment, mac).filter(|_| may_learn)?;
    (tables.static_macs.find(key) != Some(port)).then_some((key, port))
}
