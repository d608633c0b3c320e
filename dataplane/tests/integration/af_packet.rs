//! Kernel TCP across two packet sockets on veths.

use std::mem::take;

use dataplane::drops;
use dataplane::port::af_packet::Queue;
use dataplane::port::af_packet::socket::{self, Options};
use netdev::ethtool;
use netdev::testing::{TempNetns, addresses};

use crate::fixture::{Endpoint, check_echo, pool, start_worker};

#[test]
fn tcp_is_forwarded_without_drops_bad_checksums_or_segmentation() {
    netdev::require_root!();
    for (mtu, offloads) in [(1500, true), (9000, true), (1500, false), (9000, false)] {
        let switch = TempNetns::create();
        let (sides, worker) = (Endpoint::pair(&switch), start_worker(pool()));
        for side in &sides {
            side.container.run(|| ethtool::set_offloads("eth0", offloads)).unwrap();
            side.set_up(&switch, mtu);
            let sockets = switch.run(|| socket::open(side.switch_ifindex, &Options::default()));
            side.attach(&worker, Queue::new(side.port, sockets.unwrap().remove(0)));
        }
        // Drops at a full socket are excluded, since a busy machine can cause them.
        let worker_drops = |Endpoint { counters, .. }: &Endpoint| {
            let port_counters = std::sync::Arc::clone(counters);
            let count_drops = move || {
                port_counters.drops.total() - port_counters.drops.of(drops::QUEUE_FULL).read()
            };
            worker.ask(move |_| count_drops()).unwrap()
        };
        // Record the initial drop counts, which include frames that a container sent before the
        // other port was attached.
        let drops_at_start = sides.each_ref().map(worker_drops);
        for to in addresses(2) {
            check_echo(&sides, to);
            let max_len =
                worker.ask(|worker| take(&mut worker.engine().pipeline().max_len)).unwrap();
            assert_eq!(max_len > mtu as usize + 14, offloads, "{max_len} bytes to {to}, MTU {mtu}");
        }
        let drops_at_end = sides.each_ref().map(worker_drops);
        assert_eq!(drops_at_end, drops_at_start, "MTU {mtu}, offloads {offloads}");
        let rx_errors = sides.each_ref().map(|side| side.container.run(tcp_rx_errors));
        assert_eq!(rx_errors, [0, 0], "MTU {mtu}");
    }
}

/// TCP segments that the kernel rejected, for example for their checksum. `InErrs` also counts a
/// repeated SYN-ACK, which is excluded because a worker that is descheduled for a second during a
/// handshake causes one.
fn tcp_rx_errors() -> u64 {
    let repeated_syns = kernel_counter("netstat", "TcpExt:", "TCPSYNChallenge");
    let errors = kernel_counter("snmp", "Tcp:", "InErrs").saturating_sub(repeated_syns);
    errors + kernel_counter("snmp", "Tcp:", "InCsumErrors")
}

/// Reads a counter from a file of `/proc/net` in which each group has a row of names and a row of
/// values.
fn kernel_counter(file: &str, group: &str, name: &str) -> u64 {
    let text = std::fs::read_to_string(format!("/proc/thread-self/net/{file}")).unwrap();
    let mut rows = text.lines().filter(|row| row.starts_with(group)).map(|row| row.split(' '));
    let mut fields = rows.next().unwrap().zip(rows.next().unwrap());
    fields.find(|field| field.0 == name).unwrap().1.parse().unwrap()
}
