//! The test bench with the real tc programs in front of it (`BPF_PROG_TEST_RUN`).

use dataplane::flows::{Decision, DeviceId, Entry, Hook, Programs};
use netdev::netlink::Netlink;
use netdev::netns::{self, Netns};
use pipelines::context::state::{Balancing, WorkerState};
use pipelines::offload::{Device, Devices, Installer, Prober, Scope, Sweeper};
use rustix::time::{ClockId, clock_gettime};

use crate::prelude::*;

/// The tc program for each port. Those of ports 0 and 1 must differ, because `BPF_PROG_TEST_RUN` reports
/// the same ifindex for every packet.
const HOOKS: [Hook; 3] = [Hook::Veth, Hook::HostLink, Hook::Veth];
const DEVICES: [DeviceId; 3] = [DeviceId::private(1), DeviceId::on_host(1), DeviceId::private(67)];

/// The sweeper's clock is this far ahead of the kernel's, so that the offload lease never expires
/// during a test.
const CLOCK_OFFSET: u64 = 1 << 62;

/// The test switch with flow offload. Ports 0 and 1 send through the tc programs, and port 2 can
/// receive from them. If port 1 is a trunk, it acts as a parent device.
pub(super) struct Offloaded {
    pub(super) bench: Bench,
    pub(super) programs: Programs,
    pub(super) sweeper: Sweeper,
    sweeper_counters: Arc<Balancing>,
    hooks: [Hook; 3],
}

impl Offloaded {
    pub(super) fn new(bench: Bench) -> Self {
        Self::with_programs(bench, Programs::load(None, 0x9e37_79b9_7f4a_7c15).unwrap())
    }

    /// Starts offload as a new process does after a restart, over existing tc programs and their
    /// flows.
    pub(super) fn with_programs(mut bench: Bench, programs: Programs) -> Self {
        let tables = bench.tables();
        let make_device = |(port, id)| {
            let (generation, counters) = (tables.port(port).generation, Arc::default());
            Device { port, generation, id, is_open: true, counters }
        };
        let (mut hooks, mut ids) = (HOOKS, DEVICES);
        if matches!(tables.port(PortId(1)).role, Role::Trunk(_)) {
            (hooks[1], ids[1]) = (Hook::Parent, DeviceId::parent(1).unwrap());
        }
        let vxlan = (!tables.peers.is_empty()).then_some((UNDERLAY, DeviceId::private(68)));
        let devices =
            Devices::new((0..).map(PortId).zip(ids).chain(vxlan).map(make_device).collect());
        let devices = Arc::new(devices.with_checksum_validation(programs.validates_checksums()));
        let sweeper_counters = Arc::default();
        let sweeper = start_offload(&mut bench, &programs, devices, &sweeper_counters);
        let mut offloaded = Self { bench, programs, sweeper, sweeper_counters, hooks };
        offloaded.revalidate();
        offloaded
    }

    /// Runs the port's tc program on a frame. Returns the forwarded frame, or `None` if no flow
    /// matched.
    pub(super) fn run_tc(&self, port: u16, frame: &[u8]) -> Option<Vec<u8>> {
        let Some(services) = self.sweeper.service_table() else {
            return self.programs.test_run(self.hooks[usize::from(port)], frame).unwrap();
        };
        // Set the tc programs' clock 50 ms into the current second, since the kernel's coarse clock
        // lags by some milliseconds.
        let now = u64::from(self.bench.now().tick().0) * Nanos::SECOND.0 + Nanos::SECOND.0 / 20;
        let clock = Duration::try_from(clock_gettime(ClockId::Monotonic)).unwrap();
        services.set_time(Nanos(now), clock.into());
        self.programs
            .test_run_on(self.hooks[usize::from(port)], u32::from(port) + 1, frame)
            .unwrap()
    }

    /// Gives a frame to the kernel, and on a miss to the pipeline. Returns whether it was a hit.
    pub(super) fn send(&mut self, port: u16, frame: &[u8]) -> bool {
        let is_hit = self.run_tc(port, frame).is_some();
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

    /// Publishes changed tables without revoking flows, and returns the flows that the change can
    /// affect.
    pub(super) fn publish(&mut self, change: impl FnOnce(&mut Tables)) -> Scope {
        let old_tables = self.bench.tables();
        self.bench.change(change);
        let scope = Scope::between(&old_tables, &self.bench.tables());
        self.sweeper.replay(&scope, &old_tables, self.bench.now());
        let tables = self.bench.tables();
        self.bench.abort_nat(|connection| tables.serves(connection));
        scope
    }

    /// Simulates a restart, which keeps the flows in the kernel and copies the conntrack tables.
    pub(super) fn restart(&mut self) {
        let now = self.bench.now().tick();
        let WorkerState { connections, flows, .. } = self.bench.switch().state();
        let table_copies = [connections, flows].map(|old| {
            let lines = SharedLines::create("restarted", conntrack::LAYOUT, old.lines()).unwrap();
            let new = conntrack::Table::new(lines, old.seed());
            assert_eq!(new.import(old, &Some, now), 0);
            Arc::new(new)
        });
        self.bench.switch().set_conntrack(table_copies);
        let devices = Arc::clone(self.sweeper.devices());
        self.sweeper =
            start_offload(&mut self.bench, &self.programs, devices, &self.sweeper_counters);
        self.revalidate();
    }

    /// Replaces the empty conntrack tables of the worker and the sweeper.
    pub(super) fn set_conntrack(&mut self, tables: [Arc<conntrack::Table>; 2]) {
        self.bench.switch().set_conntrack(tables.clone());
        self.sweeper.set_conntrack(tables);
    }

    /// Creates a switch with service flows enabled, and conntrack tables of this capacity. Service
    /// flows need veth hooks on both ports, so this thread enters a new network namespace to get a
    /// second device.
    pub(super) fn with_services(bench: Bench, capacity: usize) -> Self {
        Self::with_tables(bench, capacity, [true, false])
    }

    /// Like [`Offloaded::with_services`], with a choice of the tables that the tc programs get.
    pub(super) fn with_tables(bench: Bench, capacity: usize, needed: [bool; 2]) -> Self {
        let mut offloaded = Self::tracking(bench, capacity, needed, false);
        offloaded.hooks[1] = Hook::Veth;
        offloaded.change_device(|device| device.id = DeviceId::private(2));
        offloaded
    }

    /// Like [`Offloaded::with_services`], for a switch whose ports 0 to 2 are cards. All three send
    /// through the tc programs.
    pub(super) fn with_lan_ports(bench: Bench, capacity: usize) -> Self {
        let mut offloaded = Self::tracking(bench, capacity, [true, false], true);
        offloaded.hooks = [Hook::Device; 3];
        offloaded.change_devices(|devices| {
            (1..).zip(devices).for_each(|(index, it)| it.id = DeviceId::parent(index).unwrap());
        });
        offloaded
    }

    fn tracking(
        bench: Bench,
        capacity: usize,
        [has_nat, has_acl]: [bool; 2],
        has_lans: bool,
    ) -> Self {
        netns::isolated(Netns::current).unwrap().unwrap().enter().unwrap();
        Netlink::open().unwrap().add_veth("near", "far", 1, None).unwrap();
        let mut offloaded = Self::new(bench);
        let tables = [67, 257].map(|seed| shareable_table(capacity, seed));
        let nat = tables[0].file().filter(|_| has_nat);
        let acl = tables[1].files_with_meters().filter(|_| has_acl);
        let services = offloaded.programs.start_tracking_in(nat, acl, has_lans).unwrap();
        offloaded.set_conntrack(tables);
        offloaded.sweeper.set_service_table(services);
        offloaded
    }

    /// Like [`Offloaded::with_services`], for a switch whose port 1 leads to the host's kernel.
    pub(super) fn with_host_link(bench: Bench, capacity: usize) -> Self {
        let mut offloaded = Self::with_services(bench, capacity);
        offloaded.hooks[1] = Hook::HostLink;
        offloaded.change_device(|device| device.id = DeviceId::on_host(2));
        offloaded
    }

    pub(super) fn nat_table(&mut self) -> Arc<conntrack::Table> {
        Arc::clone(&self.bench.switch().state().connections)
    }

    /// The NAT entries that the worker and the tc programs have created, as of the last sweep.
    pub(super) fn created_entries(&mut self) -> u64 {
        self.bench.switch().state().balancing.begun.read() + self.sweeper_counters.begun.read()
    }

    /// Like [`Offloaded::created_entries`], for the conntrack table of ACLs.
    pub(super) fn created_acl_entries(&mut self) -> u64 {
        self.bench.switch().state().balancing.allowed.read() + self.sweeper_counters.allowed.read()
    }

    /// Simulates a kernel whose tc programs cannot validate partial checksums.
    pub(super) fn disable_checksum_validation(&mut self) {
        let devices = Arc::new(Devices::new(self.sweeper.devices().rows().to_vec()));
        self.bench.switch().installer().as_mut().unwrap().set_devices(Arc::clone(&devices));
        self.sweeper.set_devices(devices);
        self.revalidate();
    }

    /// Enables or disables offload on port 1, as removing or setting a rate limit does.
    pub(super) fn set_offload_enabled(&mut self, is_open: bool) {
        self.change_device(|device| device.is_open = is_open);
    }

    fn change_device(&mut self, change: impl FnOnce(&mut Device)) {
        self.change_devices(|devices| change(&mut devices[1]));
    }

    fn change_devices(&mut self, change: impl FnOnce(&mut [Device])) {
        self.sweeper.replay(&Scope::ALL, &self.bench.tables(), self.bench.now());
        let mut rows = self.sweeper.devices().rows().to_vec();
        change(&mut rows);
        let validates_checksums = self.programs.validates_checksums();
        let devices = Arc::new(Devices::new(rows).with_checksum_validation(validates_checksums));
        self.bench.switch().installer().as_mut().unwrap().set_devices(Arc::clone(&devices));
        let scope = Scope::between_devices(self.sweeper.devices(), &devices);
        self.sweeper.set_devices(devices);
        self.revalidate_in(&scope);
    }

    pub(super) fn sweep_after(&mut self, time: Duration) {
        self.bench.advance_clock(time);
        let now = self.bench.now();
        self.sweeper.sweep(&self.bench.tables(), now, Nanos(CLOCK_OFFSET + now.0));
    }

    /// The offloaded packets and bytes that each port has received and sent, as of the last sweep.
    pub(super) fn offload_counters(&self) -> Vec<[u64; 4]> {
        let read_counters = |Device { counters, .. }: &Device| {
            [&counters.rx_packets, &counters.rx_bytes, &counters.tx_packets, &counters.tx_bytes]
                .map(|counter| counter.read())
        };
        self.sweeper.devices().rows().iter().map(read_counters).collect()
    }

    /// All entries of the flow table, including retired ones.
    pub(super) fn flow_entries(&self) -> impl Iterator<Item = Entry<'_>> {
        self.programs.table().entries()
    }

    pub(super) fn live_flows(&self) -> Vec<Decision> {
        self.flow_entries().filter(Entry::is_live).map(|entry| entry.decision()).collect()
    }

    pub(super) fn flows(&self) -> usize {
        self.flow_entries().filter(Entry::is_live).count()
    }

    pub(super) fn revalidate(&mut self) {
        self.revalidate_in(&Scope::ALL);
    }

    fn revalidate_in(&mut self, scope: &Scope) {
        let now = self.bench.now();
        self.sweeper.revalidate_in(scope, &self.bench.tables(), now, Nanos(CLOCK_OFFSET + now.0));
    }
}

pub(super) fn shareable_table(capacity: usize, seed: u64) -> Arc<conntrack::Table> {
    let lines =
        SharedLines::create_array(None, conntrack::LAYOUT, conntrack::lines_with_trailer(capacity));
    let table = conntrack::Table::with_owners(lines.unwrap(), seed);
    assert!(table.is_bpf_usable() && table.capacity() == capacity);
    Arc::new(table)
}

/// Enables flow offload in the worker, and returns the sweeper that expires and revalidates its
/// flows.
fn start_offload(
    bench: &mut Bench,
    programs: &Programs,
    devices: Arc<Devices>,
    counters: &Arc<Balancing>,
) -> Sweeper {
    let mut pools = Arena::create(Geometry { owners: 2, small: 1, runs: 1 }).unwrap();
    let mut new_prober = || Prober::new(pools.remove(0));
    let mut installer = Installer::new(Arc::clone(programs.table()), new_prober());
    installer.set_devices(Arc::clone(&devices));
    *bench.switch().installer() = Some(Box::new(installer));
    let WorkerState { connections, flows, fdb, .. } = bench.switch().state();
    let (connections, flows, balancing) =
        (Arc::clone(connections), Arc::clone(flows), Arc::clone(counters));
    let state = WorkerState { connections, flows, balancing, ..WorkerState::new(Arc::clone(fdb)) };
    let mut sweeper = Sweeper::new(Arc::clone(programs.table()), new_prober(), state);
    sweeper.set_devices(devices);
    sweeper.retire_templates();
    sweeper
}
