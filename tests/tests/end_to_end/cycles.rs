//! Ports of each kind are added and removed under load. Nothing leaks, and other ports lose no
//! packet.
//!
//! `HEDDLE_CYCLES` sets the number of cycles. The default takes a few seconds.

use model::store::Store;
use tests::prelude::*;

/// Add-and-remove cycles that run before resource use is first sampled, so that one-time
/// allocations do not count as leaks.
const WARM_UP_CYCLES: usize = 2;

/// The permitted growth of private memory. It is not zero, because the allocator need not return
/// freed memory to the kernel.
const MAX_GROWTH_BYTES: u64 = 2 << 20;

#[test]
fn adding_and_removing_ports_leaks_nothing_and_loses_no_packet() {
    let cycles = env_number("HEDDLE_CYCLES", 10);
    let mut testbed = Testbed::start(background_plan());
    let flow = Paced::start(&testbed.pair("a", "b", V4), Duration::from_millis(1));
    let background_tcp = tcp_load(&testbed, "c", "d");
    let kind_octets = Kind::ALL.into_iter().zip(101..);
    let ports =
        Vec::from_iter(kind_octets.map(|(kind, host)| TransientPort::new(&testbed, kind, host)));
    add_and_remove(&testbed, &ports, WARM_UP_CYCLES, || {});
    let containers: Vec<&str> = ports.iter().map(|port| port.container.netns_name()).collect();
    let pid = testbed.switch().pid();
    let baseline = stable_resources(|| Resources::of(&mut testbed, &containers));
    let mut bpf = BpfObjects::default();
    bpf.record(pid);
    let (programs, maps) = bpf.loaded_counts();
    let old_memory = Memory::of(pid);
    add_and_remove(&testbed, &ports, cycles, || bpf.record(pid));
    assert!(bpf.programs.len() > programs && bpf.maps.len() > maps, "{bpf:?}");
    let heap_growth = Memory::of(pid).anon_bytes.saturating_sub(old_memory.anon_bytes);
    println!("figure: heddle's own memory grew by {} KiB of {old_memory:?}", heap_growth >> 10);
    assert!(heap_growth < MAX_GROWTH_BYTES, "{heap_growth} bytes more than {old_memory:?}");
    // The kernel frees sockets and programs only after a grace period. One matching sample is
    // enough: a later one can include the temporary socket of a periodic check.
    wait_for_eq("the resources are freed", &baseline, || Resources::of(&mut testbed, &containers));
    wait_until("the BPF programs and maps are freed", || {
        let bpf_counts = bpf.loaded_counts();
        bpf_counts.0 <= programs && bpf_counts.1 <= maps
    });
    let (arrivals, tcp_bytes) = (flow.stop(), background_tcp.stop().iter().sum::<u64>());
    println!("figure: {} datagrams passed while {} MB of TCP did", arrivals.sent, tcp_bytes >> 20);
    arrivals.assert_no_loss();
    assert!(tcp_bytes > 1 << 20);
    assert_store_is_clean(&mut testbed);
}

/// The ports that carry background traffic. `a` and `b` are TAPs, so that their flow passes through
/// the workers and is not offloaded.
fn background_plan() -> Plan {
    Plan::pair("").with_all_ports_as(Kind::Tap).host("workers = [0, 1]").port("c", "").port("d", "")
}

struct TransientPort {
    kind: Kind,
    name: String,
    container: Container,
    address: IpAddr,
}

impl TransientPort {
    fn new(testbed: &Testbed, kind: Kind, host: u8) -> Self {
        let (name, address) = (format!("guest{host}"), [10, 200, 1, host].into());
        let container = testbed.add_namespace(&name);
        if kind.is_precreated() {
            add_port_veth(testbed.host(), &name, &container, &[address]);
        }
        Self { kind, name, container, address }
    }

    fn endpoint_json(&self) -> Value {
        let (kind, address) = (self.kind.config_name(), [format!("{}/24", self.address)]);
        let mut body =
            json!({ "network": "web", "name": self.name, "kind": kind, "address": address });
        if let Some(io) = self.kind.io_mode() {
            body["io"] = io.into();
        }
        if self.kind.is_precreated() {
            body["device"] = host_veth_name(&self.name).into();
            body["mac"] = container_mac(&self.name).to_string().into();
        } else {
            body["netns"] = self.container.netns_name().into();
        }
        body
    }
}

/// Adds, pings and removes each port, `cycles` times. Calls `inspect` while each port exists.
fn add_and_remove(
    testbed: &Testbed,
    ports: &[TransientPort],
    cycles: usize,
    mut inspect: impl FnMut(),
) {
    for cycle in 0..cycles {
        for port in ports {
            testbed.create("endpoints", &port.endpoint_json()).unwrap();
            port.container.wait_until_running(DEVICE, TIMEOUT, testbed.cancel()).unwrap();
            assert!(testbed.netns("a").can_ping(port.address), "{:?}, {cycle}", port.kind);
            inspect();
            testbed.remove("endpoints", &port.name).unwrap();
        }
    }
}

/// Samples until two consecutive snapshots are equal. An API connection closes some time after its
/// response.
fn stable_resources(mut sample: impl FnMut() -> Resources) -> Resources {
    let mut previous = sample();
    eventually("heddle becomes idle", || {
        thread::sleep(Duration::from_millis(50));
        let current = sample();
        (std::mem::replace(&mut previous, current.clone()) == current).then_some(current)
    })
}

/// Stops heddle, and asserts that its state store has no record of the removed ports except their
/// quarantined addresses.
fn assert_store_is_clean(testbed: &mut Testbed) {
    testbed.stop(Exit::Stopped);
    let state = Store::open(&testbed.directory().join("state")).unwrap().load().unwrap();
    assert!(state.objects.is_empty(), "{:?}", state.objects);
    let mut aliases: Vec<&str> = state.sites.iter().map(|site| &*site.alias).collect();
    aliases.sort_unstable();
    let ports: Vec<&str> = aliases.iter().filter_map(|alias| alias.rsplit(':').next()).collect();
    let expected = ["_host.web", "_outside"].into_iter().chain(testbed.plan().ports());
    assert_eq!(ports, expected.collect::<Vec<_>>(), "with the host's ports");
    // Every port has one lease per IP version, except the network's host port, which uses the
    // gateway's addresses.
    let active_leases = state.leases.iter().filter_map(|record| record.lease.as_ref());
    let active_leases = active_leases.filter(|lease| lease.rests_until.is_none()).count();
    assert_eq!(active_leases, Family::BOTH.len() * (ports.len() - 1), "{:?}", state.leases);
}
