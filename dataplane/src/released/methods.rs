//! The released names of methods that have been renamed. `tests/released` lists what has to stay.

use std::io;

use crate::engine::{Engine, QueueHandoff};
use crate::flows::{Entry, Fields, FlowHash, Notes, Table};
use crate::ids::MacAddr;
use crate::memory::Packet;
use crate::pipeline::Pipeline;
use crate::time::Nanos;

#[doc(hidden)]
impl<P: Pipeline> Engine<P> {
    #[deprecated = "use `process_pending`"]
    pub fn run_errands(&mut self, batch: &mut Vec<Packet>, now: Nanos) -> bool {
        self.process_pending(batch, now)
    }

    #[deprecated = "use `deferred_until`"]
    pub fn held_until(&self) -> Option<Nanos> {
        self.deferred_until()
    }

    #[deprecated = "use `export_queues`"]
    pub fn bequests(&self) -> io::Result<Vec<QueueHandoff>> {
        self.export_queues()
    }
}

#[doc(hidden)]
impl Fields {
    #[deprecated = "use `mac_addresses`"]
    pub fn stations(&self) -> [MacAddr; 2] {
        self.mac_addresses()
    }
}

#[doc(hidden)]
impl Table {
    #[deprecated = "use `complete_miss`"]
    pub fn settle(&self, arguments: FlowHash) {
        self.complete_miss(arguments)
    }

    #[deprecated = "use `reset_stalled_backlogs`"]
    pub fn write_off(&self, previous: &mut Vec<u64>) {
        self.reset_stalled_backlogs(previous)
    }
}

#[doc(hidden)]
impl<'t> Entry<'t> {
    #[deprecated = "use `fin_flag`"]
    pub fn ending(&self) -> u8 {
        self.fin_flag()
    }

    #[deprecated = "use `metadata`"]
    pub const fn notes(&self) -> &'t Notes {
        self.metadata()
    }
}
