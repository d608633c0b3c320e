//! The test bench with the real tc programs in front of it (`BPF_PROG_TEST_RUN`).

use std::sync::atomic::Ordering::Relaxed;

use dataplane::flows::{DeviceId, Entry, Hook, Programs};
use pipelines::context::state::WorkerState;
use pipelines::offload::{Device, Devices, Installer, Prober, Scope, Sweeper};
use pipelines::tables::conntrack;

use crate::prelude::*;

/// `BPF_PROG_TEST_RUN` always uses the loopback device, whose index is 1, so the test tells ports apart by using a different program for
/// each.
const HOOKS: [Hook; 2] = [Hook::Veth, Hook::HostLink];
const DEVICES: [DeviceId; 3] = [DeviceId::private(1), DeviceId::on_host(1), DeviceId::private(67)];

/// The sweeper's clock starts far ahead of the kernel's, so that the kernel never stops forwarding for lack of sweeps.
const CLOCK_OFFSET: u64 = 1 << 62;

/// The test switch with flow offload. Ports 0 and 1 send through the tc programs, and port 2 can receive from them. If port 1 is a trunk,
/// it acts as a parent device.
pub(super) struct Offloaded {
    pub(super) bench: Bench,
    pub(super) programs: Programs,
    sweeper: Sweeper,
    hooks: [Hook; 2],
}

impl Offloaded {
    pub(super) fn new(bench: Bench) -> Self {
        Self::over(bench, Programs::load(None, 0x9e37_79b9_7f4a_7c15).unwrap())
    }

    /// Starts offload as a new process does after a restart, over existing tc programs and their flows.
    pub(super) fn over(mut bench: Bench, programs: Programs) -> Self {
        let tables = bench.tables();
        let device = |(port, id)| {
            let (generation, counters) = (tables.port(port).generation, Arc::default());
            Device { port, generation, id, is_open: true, counters }
        };
        let (mut hooks, mut ids) = (HOOKS, DEVICES);
        if matches!(tables.port(PortId(1)).role, Role::Trunk(_)) {
            (hooks[1], ids[1]) = (Hook::Parent, DeviceId::parent(1).unwrap());
        }
        let vxlan = (!tables.peers.is_empty()).then_some((UNDERLAY, DeviceId::private(68)));
        let devices = Devices::new((0..).map(PortId).zip(ids).chain(vxlan).map(device).collect());
        let devices = Arc::new(devices.with_checksum_validation(programs.validates_checksums()));
        let sweeper = start(&mut bench, &programs, devices);
        let mut offloaded = Self { bench, programs, sweeper, hooks };
        offloaded.revalidate();
        offloaded
    }

    /// The frame as the kernel forwards it; `None` on a miss.
    pub(super) fn run(&self, port: u16, frame: &[u8]) -> Option<Vec<u8>> {
        self.programs.test_run(self.hooks[usize::from(port)], frame).unwrap()
    }

    /// Gives a frame to the kernel, and on a miss to the pipeline. Returns whether it was a hit.
    pub(super) fn send(&mut self, port: u16, frame: &[u8]) -> bool {
        let is_hit = self.run(port, frame).is_some();
        if !is_hit {
            self.bench.send(port, frame);
        }
        is_hit
    }

    /// Publishes changed tables as the control thread does.
    pub(super) fn change(&mut self, change: impl FnOnce(&mut Tables)) {
        let scope = self.publish(change);
        self.revalidate_in(&scope);
    }

    pub(super) fn change_without_revocation(&mut self, change: impl FnOnce(&mut Tables)) {
        self.publish(change);
    }

    fn publish(&mut self, change: impl FnOnce(&mut Tables)) -> Scope {
        let previous = self.bench.tables();
        self.bench.change(change);
        let scope = Scope::between(&previous, &self.bench.tables());
        self.sweeper.replay(&scope, &previous, self.bench.now());
        let (tables, now) = (self.bench.tables(), self.bench.now().tick());
        self.bench.switch().state().connections.abort(now, |connection| tables.serves(connection));
        scope
    }

    /// Simulates a restart, which keeps the flows in the kernel and copies the conntrack tables.
    pub(super) fn restart(&mut self) {
        let now = self.bench.now().tick();
        let WorkerState { connections, flows, .. } = self.bench.switch().state();
        let copies = [connections, flows].map(|old| {
            let seed = old.memory().notes().0[0].load(Relaxed);
            let lines = SharedLines::create("restarted", conntrack::LAYOUT, old.lines()).unwrap();
            let new = conntrack::Table::new(lines, seed);
            assert_eq!(new.import(old, &Some, now), 0);
            Arc::new(new)
        });
        self.bench.switch().set_conntrack(copies);
        self.sweeper = start(&mut self.bench, &self.programs, Arc::clone(self.sweeper.devices()));
        self.revalidate();
    }

    /// Replaces the empty conntrack tables with ones for this many connections.
    pub(super) fn grow_conntrack(&mut self, capacity: usize) {
        let lines = || SharedLines::heap(conntrack::lines_for(capacity));
        let tables = [67, 257].map(|seed| Arc::new(conntrack::Table::new(lines(), seed)));
        self.bench.switch().set_conntrack(tables.clone());
        self.sweeper.set_conntrack(tables);
    }

    /// Simulates a kernel whose tc programs cannot validate partial checksums.
    pub(super) fn disable_checksum_validation(&mut self) {
        self.sweeper.set_devices(Arc::new(Devices::new(self.sweeper.devices().rows().to_vec())));
        self.revalidate();
    }

    /// Enables or disables offload on port 1, as removing or setting a rate limit does.
    pub(super) fn set_offload_enabled(&mut self, is_open: bool) {
        self.sweeper.replay(&Scope::ALL, &self.bench.tables(), self.bench.now());
        let mut rows = self.sweeper.devices().rows().to_vec();
        rows[1].is_open = is_open;
        let devices =
            Devices::new(rows).with_checksum_validation(self.programs.validates_checksums());
        let devices = Arc::new(devices);
        self.bench.switch().installer().as_mut().unwrap().set_devices(Arc::clone(&devices));
        let scope = Scope::between_devices(self.sweeper.devices(), &devices);
        self.sweeper.set_devices(devices);
        self.revalidate_in(&scope);
    }

    pub(super) fn sweep_after(&mut self, time: Duration) {
        self.bench.wait(time);
        let now = self.bench.now();
        self.sweeper.sweep(&self.bench.tables(), now, Nanos(CLOCK_OFFSET + now.0));
    }

    /// The offloaded packets and bytes that each port has received and sent, as of the last sweep.
    pub(super) fn offload_counters(&self) -> Vec<[u64; 4]> {
        let counts = |Device { counters, .. }: &Device| {
            [&counters.rx_packets, &counters.rx_bytes, &counters.tx_packets, &counters.tx_bytes]
                .map(|counter| counter.read())
        };
        self.sweeper.devices().rows().iter().map(counts).collect()
    }

    pub(super) fn flows(&self) -> usize {
        self.programs.table().entries().filter(Entry::is_live).count()
    }

    pub(super) fn phases(&mut self) -> Vec<Phase> {
        let now = self.bench.now().tick();
        self.bench.switch().state().connections.iter(now).map(|(_, phase)| phase).collect()
    }

    pub(super) fn revalidate(&mut self) {
        self.revalidate_in(&Scope::ALL);
    }

    fn revalidate_in(&mut self, scope: &Scope) {
        let now = self.bench.now();
        self.sweeper.revalidate_in(scope, &self.bench.tables(), now, Nanos(CLOCK_OFFSET + now.0));
    }
}

/// Enables flow offload in the worker, and returns the sweeper that expires and revalidates its flows.
fn start(bench: &mut Bench, programs: &Programs, devices: Arc<Devices>) -> Sweeper {
    let mut pools = Arena::create(Geometry { owners: 2, small: 1, runs: 1 }).unwrap();
    let mut prober = || Prober::new(pools.remove(0));
    let mut installer = Installer::new(Arc::clone(programs.table()), prober());
    installer.set_devices(Arc::clone(&devices));
    *bench.switch().installer() = Some(Box::new(installer));
    let WorkerState { connections, flows, fdb, .. } = bench.switch().state();
    let (connections, flows) = (Arc::clone(connections), Arc::clone(flows));
    let state = WorkerState { connections, flows, ..WorkerState::new(Arc::clone(fdb)) };
    let mut sweeper = Sweeper::new(Arc::clone(programs.table()), prober(), state);
    sweeper.set_devices(devices);
    sweeper.restore_connections(&bench.tables(), bench.now());
    sweeper
}
