//! The small flow table of a kernel that limits the size of a BPF array's value.

use dataplane::flows::Programs;
use netdev::bpf::open_map;
use netdev::xdp::{MOUNT_POINT, Pins};

use super::direct_segment;
use super::harness::Offloaded;
use crate::prelude::*;

const CAPACITY: usize = 8192;

#[test]
fn a_small_table_forwards_all_its_flows_and_keeps_them_across_a_restart() {
    netdev::require_root!();
    let pins = Pins::open(MOUNT_POINT, &format!("small-table-{}", std::process::id())).unwrap();
    pin_small_table(&pins);
    let load = || Programs::load(Some(&pins), 67).unwrap();
    let bench = Bench::with(|tables| set_acl(tables, 1, &[ANY]));
    let mut offloaded = Offloaded::with_programs(bench, load());
    let capacity = offloaded.programs.table().capacity();
    let ports = 1..5000;
    for port in ports.clone().flat_map(|port| [port; 2]) {
        offloaded.send(0, &direct_segment(0, port, ACK));
    }
    let flows = offloaded.flows();
    offloaded.programs = load();
    let hits = ports.filter(|port| offloaded.run_tc(0, &direct_segment(0, *port, ACK)).is_some());
    let hits = hits.count();
    Programs::discard(pins.path()).unwrap();
    pins.close().unwrap();

    assert_eq!(capacity, CAPACITY);
    assert!((CAPACITY / 4..=CAPACITY / 3 + 1).contains(&flows), "{flows}");
    assert_eq!(hits, flows);
}

/// Pins the table that a process on Linux 5.15 leaves.
fn pin_small_table(pins: &Pins) {
    const BPF_MAP_TYPE_ARRAY: u32 = 2;
    const BPF_F_MMAPABLE: u32 = 1 << 10;
    let directory = Programs::directory(pins.path());
    std::fs::create_dir(&directory).unwrap();
    let shape = [BPF_MAP_TYPE_ARRAY, 4, 3_146_304, 6, BPF_F_MMAPABLE];
    open_map(Some(&directory), "table", shape).unwrap();
}
