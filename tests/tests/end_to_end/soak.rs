//! A soak test. Endpoints, services and ACLs change, keys rotate, and captures and traces run,
//! while background flows must lose nothing. Memory must not grow, and the counters must add up.
//!
//! `HEDDLE_SOAK` sets the duration in seconds. The default is for CI.

use perf::lab::overlay::Plan;
use tests::prelude::*;

/// The interval between the datagrams of a flow.
const INTERVAL: Duration = Duration::from_millis(2);
const CONNECTION_INTERVAL: Duration = Duration::from_millis(10);
/// The permitted growth of private memory after the first quarter of the run. The allocator need
/// not return freed memory to the kernel.
const MAX_GROWTH_BYTES: u64 = 2 << 20;
/// The number of rounds between two reloads, and between two captures.
const RELOAD_ROUNDS: usize = 8;

const PORT: u16 = 80;
const TRANSIENT_ENDPOINT_IP: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 200, 1, 101));
const TRANSIENT_ENDPOINT_MAC: MacAddr = MacAddr([0x02, 0x42, 10, 200, 1, 101]);

#[test]
fn continuous_changes_lose_no_packet_and_leak_no_memory() {
    let duration = Duration::from_secs(env_number("HEDDLE_SOAK", short_or_full(10, 20)));
    let mut testbed = Testbed::start(plan(duration));
    serve(testbed.container(1), PORT, 1);
    serve(testbed.container(2), PORT, 2);
    testbed.wait_for_keys();
    // Until the ESP keys were negotiated, the containers' multicast to the peer was dropped. Those
    // drops are excluded.
    let initial_drops = [0, 1].map(|host| testbed.on(host).drop_counts());
    let pairs = [[0, 2], [2, 0], [1, 0]];
    for [from, to] in pairs {
        assert_eq!(testbed.pings_lost([from, to], V4, 56), 0);
    }
    let old_counts: Vec<_> = (0..3).map(|member| FrameCounts::of(&testbed, member)).collect();
    let flows = pairs.map(|[from, to]| Paced::start(&testbed.pair(from, to, V4), INTERVAL));
    let client = testbed.container(0).reopen();
    let service_client = Repeater::start(move || {
        echo::open(&client, (VIP, PORT));
        thread::sleep(CONNECTION_INTERVAL);
    });
    let guest = testbed.add_namespace("guest");
    let peer = testbed.plan().host_name(0);
    let remote = json!({ "network": "web", "name": "guest", "peer": peer, "address": TRANSIENT_ENDPOINT_IP });
    testbed.on(1).create("remotes", &remote).unwrap();

    let (started, mut rounds) = (Instant::now(), 0);
    let mut mem_samples: Vec<[u64; 2]> = Vec::new();
    let mut spis_seen = BTreeMap::new();
    let mut probes = ArpProbes::listen(&testbed);
    // The first two captures each allocate buffers, so they must run before the initial memory
    // sample.
    (0..2).for_each(|_| capture_and_trace(&testbed));
    while started.elapsed() < duration || rounds < 2 * RELOAD_ROUNDS {
        run_round(&mut testbed, &guest, rounds);
        rounds += 1;
        mem_samples.push([0, 1].map(|host| Memory::of(testbed.switch(host).pid()).anon_bytes));
        let spi = testbed.on(0).show("sas")["sas"][0]["spi"].to_string();
        spis_seen.entry(spi).or_insert(rounds);
        probes.count();
    }

    let connections = service_client.stop().len();
    let arrivals = flows.map(Paced::stop);
    let sent: u64 = arrivals.iter().map(|flow| flow.sent).sum();
    let lost: usize = arrivals.iter().map(|flow| flow.lost().len()).sum();
    let mem_growth = [0, 1].map(|host| memory_growth(&mem_samples, host));
    println!(
        "figure: {:?}, {rounds} rounds, keys {} times: {lost} of {sent} datagrams lost, {connections} connections to a service, \
         memory grew by {mem_growth:?} KiB to {:?}",
        started.elapsed(),
        spis_seen.len(),
        mem_samples.last().map(|sample| sample.map(|bytes| bytes >> 10)),
    );
    assert_eq!(lost, 0, "of {sent}");
    assert!(connections > rounds && rounds > 5, "{connections} connections, {rounds} rounds");
    assert!(spis_seen.len() > 2, "{spis_seen:?}");
    assert!(mem_growth.into_iter().all(|kib| kib < MAX_GROWTH_BYTES >> 10), "{mem_samples:?}");
    for (member, before) in old_counts.iter().enumerate() {
        // The containers' kernels keep sending packets of their own, so the comparison is retried.
        wait_for_eq("heddle's counters agree with the kernel's", &None, || {
            let now = FrameCounts::of(&testbed, member);
            let report = || format!("container {member}: from {before:?} to {now:?}");
            (!now.is_consistent_since(before)).then(report)
        });
    }
    println!("figure: {} probes for the guest while it was away", probes.count());
    ArpProbes::trigger(&testbed);
    wait_until("the other host has dropped the probes, and no more", || {
        let count = probes.count();
        count > 0 && count == testbed.on(1).drops("hairpin")
    });
    assert_expected_drops(&initial_drops[0], &testbed.on(0), "");
    assert_expected_drops(&initial_drops[1], &testbed.on(1), "hairpin");
}

#[test]
fn captures_return_their_buffers_to_the_kernel() {
    let mut testbed = Testbed::start(plan(Duration::from_secs(300)));
    let flow = Paced::start(&testbed.pair(0, 1, V4), INTERVAL);
    let pid = testbed.switch(0).pid();
    let memory = || Memory::of(pid).anon_bytes;
    let initial_bytes = memory();
    for _ in 0..4 {
        testbed.on(0).run("capture all --count 10 -w /dev/null");
        wait_until("the buffers are returned", || memory() < initial_bytes + MAX_GROWTH_BYTES);
    }
    flow.stop();
}

/// Two containers on one host and one on the other, in an encrypted network. Keys rotate every
/// minute, or faster in a short run.
fn plan(duration: Duration) -> Plan {
    let plan = overlay_hosts(&[2, 1]).encrypted().with_network(&acl_setting(0));
    let key_lifetime =
        (duration / 5).clamp(Duration::from_secs(2), Duration::from_secs(60)).as_secs();
    let backend = |member| json!({ "address": SocketAddr::new(plan.addresses(member)[0], PORT) });
    let spec =
        json!({ "vip": VIP, "ports": [{ "target": PORT }], "backends": ([1, 2].map(backend)) });
    let rotation = format!("\n[encryption]\nrotate = {{ time = \"{key_lifetime}s\" }}\n");
    plan.with_toml(&rotation).with_toml(&service_toml("frontend", spec))
}

/// An ACL that differs for each number, and allows all traffic of the test.
fn acl_setting(number: usize) -> String {
    format!("acl = [\"deny tcp to any port {}\", \"allow any\"]\n", 1000 + number)
}

/// Adds and removes an endpoint and a service. Some rounds also reload, capture or trace.
fn run_round(testbed: &mut Testbed<Overlay>, guest: &Container, number: usize) {
    let api = testbed.on(0);
    let kind = ["tap", "veth"][number % 2];
    let endpoint = json!({
        "network": "web", "name": "guest", "netns": guest.netns_name(), "address": TRANSIENT_ENDPOINT_IP,
        "kind": kind, "limits": { "rate": "1Gbps" }, "dscp": "af41",
    });
    api.create("endpoints", &endpoint).unwrap();
    guest.wait_until_running(DEVICE, TIMEOUT, testbed.cancel()).unwrap();
    let service = json!({
        "name": "short", "network": "web", "vip": "10.200.1.201", "ports": [{ "target": 81 }],
        "backends": [{ "endpoint": "guest" }],
    });
    api.create("services", &service).unwrap();
    let client = testbed.container(0).netns();
    assert!(client.can_ping(TRANSIENT_ENDPOINT_IP), "round {number}");
    assert!(client.can_ping(ip("10.200.1.201")), "round {number}");
    match number % RELOAD_ROUNDS {
        0 => {
            let (old, new) = (acl_setting(0), acl_setting(number + 1));
            testbed.reconfigure_all(|text| text.replace(&old, &new));
        }
        4 => capture_and_trace(testbed),
        _ => {}
    }
    api.remove("services", "short").unwrap();
    api.remove("endpoints", "guest").unwrap();
}

fn capture_and_trace(testbed: &Testbed<Overlay>) {
    testbed.on(0).run("capture all --count 100 -w /dev/null");
    testbed.on(1).run("trace --count 10 --json");
}

/// A host's memory growth in KiB: the median of the last quarter of the samples minus that of the
/// second quarter.
fn memory_growth(memory: &[[u64; 2]], host: usize) -> u64 {
    let quarter = memory.len() / 4;
    let median_from = |from: usize| {
        let mut values = Vec::from_iter(memory[from..][..quarter].iter().map(|row| row[host]));
        values.sort_unstable();
        values[quarter / 2]
    };
    median_from(memory.len() - quarter).saturating_sub(median_from(quarter)) >> 10
}

/// The frames of a container's device, as counted by its kernel and by heddle.
#[derive(Debug)]
struct FrameCounts {
    kernel: DeviceCounters,
    port_rx: u64,
    port_tx: u64,
}

impl FrameCounts {
    fn of(testbed: &Testbed<Overlay>, member: usize) -> Self {
        let container = testbed.container(member);
        eventually("the container's counters are stable", || {
            let kernel = DeviceCounters::of(container, DEVICE);
            let port = testbed.on(testbed.plan().places[member]).port(container.name());
            let (port_rx, port_tx) = (port.rx_packets, port.tx_packets);
            let delta = DeviceCounters::of(container, DEVICE) - kernel;
            (delta.tx_packets + delta.rx_packets == 0).then_some(Self { kernel, port_rx, port_tx })
        })
    }

    /// Whether heddle has received every packet that the container has sent since `before`, and the
    /// container has lost none of heddle's. The kernel counts a GRO batch as one packet.
    fn is_consistent_since(&self, before: &Self) -> bool {
        let kernel = self.kernel - before.kernel;
        let [received, sent] = [self.port_rx - before.port_rx, self.port_tx - before.port_tx];
        received == kernel.tx_packets && sent >= kernel.rx_packets && kernel.rx_lost == 0
    }
}

/// Counts the unicast ARP probes (RFC 1122, 2.3.2.1) that the client's kernel sends to the removed
/// guest endpoint. heddle floods them to the client's neighbour, where this counts them, and to the
/// other host, which drops them as `hairpin`.
struct ArpProbes {
    neighbor: Raw,
    count: u64,
}

impl ArpProbes {
    fn listen(testbed: &Testbed<Overlay>) -> Self {
        Self { neighbor: Raw::open(testbed.container(1), DEVICE), count: 0 }
    }

    /// Forces the client's kernel to send ARP probes now; a short run would end before it sent any
    /// by itself.
    fn trigger(testbed: &Testbed<Overlay>) {
        let entry = format!("{TRANSIENT_ENDPOINT_IP} lladdr {TRANSIENT_ENDPOINT_MAC} dev {DEVICE}");
        testbed.container(0).exec(&format!("ip neighbour replace {entry} nud probe"));
    }

    fn count(&mut self) -> u64 {
        for (frame, _) in self.neighbor.take_queued(&[]) {
            if frame.starts_with(&TRANSIENT_ENDPOINT_MAC.0) {
                assert_eq!(frame[12..14], [0x08, 0x06], "not ARP: {frame:02x?}");
                self.count += 1;
            }
        }
        self.count
    }
}

/// Asserts that every new drop has a reason in [`EXPECTED_DROPS`], or `counted_reason`, which the
/// caller checks.
fn assert_expected_drops(before: &BTreeMap<String, u64>, host: &Client, counted_reason: &str) {
    let mut new_drops = host.drop_counts();
    new_drops.iter_mut().for_each(|(reason, count)| *count -= before.get(reason).unwrap_or(&0));
    new_drops.retain(|_, count| *count > 0);
    println!("figure: dropped: {new_drops:?}");
    let is_expected = |reason: &str| EXPECTED_DROPS.contains(&reason) || reason == counted_reason;
    assert!(new_drops.keys().all(|reason| is_expected(reason)), "{new_drops:?}");
}

/// Harmless drop reasons: a container's kernel sends on a new device before its port is in a
/// network, sends to groups without other members, and probes the VIPs of removed services.
const EXPECTED_DROPS: [&str; 3] = ["no_network", "no_receiver", "no_route"];
