//! The memory and idle CPU cost of many ports on one host.
//!
//! `HEDDLE_PORTS` sets the number of ports. The default takes a few seconds.

use tests::prelude::*;

const PORT_COUNT: usize = 67;

/// The period over which idle CPU time is measured.
const SAMPLE_PERIOD: Duration = Duration::from_secs(3);

test_cases! {
    many_taps_use_little_cpu_when_idle: check_many_ports(Kind::Tap),
    many_af_packet_veths_use_little_cpu_when_idle: check_many_ports(Kind::VethPacket),
    many_af_xdp_veths_use_little_cpu_when_idle: check_many_ports(Kind::VethXdp),
}

fn check_many_ports(kind: Kind) {
    let port_count = env_number("HEDDLE_PORTS", PORT_COUNT);
    let testbed = Testbed::empty();

    let containers = ["host", "a", "b", "rest"].map(|name| namespace_without_ipv6(&testbed, name));
    let [host, client, server, shared_netns] = &containers;
    let container_of = |port: usize| [client, server].get(port).copied().unwrap_or(shared_netns);
    let old_memory = kernel_memory();
    let started = Instant::now();
    let config = configuration(kind, (0..port_count).map(container_of));
    let switch = testbed.start_heddle(host, "512MiB", &config);
    let startup_time = started.elapsed();
    for port in [0, 1, port_count - 1] {
        let device = format!("eth{port}");
        container_of(port).wait_until_running(&device, TIMEOUT, testbed.cancel()).unwrap();
    }
    let memory = Memory::of(switch.pid());
    let fd_count = fs::read_dir(format!("/proc/{}/fd", switch.pid())).unwrap().count();
    let format_change = |((name, after), (_, before))| format!("{name} {:+} KiB", after - before);
    let kernel_changes =
        Vec::from_iter(kernel_memory().into_iter().zip(old_memory).map(format_change));
    let idle_cpu = idle_cpu_time(&switch);
    println!(
        "figure: {port_count} of {kind:?}: ready after {startup_time:.1?}; {} KiB of its own and {} of packet \
         memory in use, {fd_count} open files; idle {idle_cpu:?} of CPU in {SAMPLE_PERIOD:?}; the kernel has {}",
        memory.anon_bytes >> 10,
        memory.shared_bytes >> 10,
        kernel_changes.join(", ")
    );
    assert!(idle_cpu < SAMPLE_PERIOD / 20, "{idle_cpu:?} in {SAMPLE_PERIOD:?}");
    let round_trips = client.ping([10, 200, 0, 3].into(), 3, 56);
    assert_eq!(round_trips.lost(), 0, "{}", testbed.client().run("show drops"));
}

/// A namespace with IPv6 disabled, whose kernel therefore sends nothing by itself.
fn namespace_without_ipv6(testbed: &Testbed<()>, name: &str) -> Container {
    let container = testbed.add_namespace(name);
    container.set_sysctl("ipv6/conf/default/disable_ipv6", "1");
    container
}

/// One network of ports, each with a device of its own.
fn configuration<'a>(kind: Kind, containers: impl Iterator<Item = &'a Container>) -> String {
    let mut text =
        "[[network]]\nname = \"web\"\ndriver = \"bridge\"\nsubnets = [\"10.200.0.0/16\"]\n"
            .to_owned();
    for (port, container) in containers.enumerate() {
        let (netns, kind_name) = (container.netns_name(), kind.config_name());
        let (third, fourth) = ((port + 2) / 256, (port + 2) % 256);
        text += &format!(
            "[[port]]\nnetwork = \"web\"\nname = \"p{port}\"\nkind = \"{kind_name}\"\n\
             netns = \"{netns}\"\ndevice = \"eth{port}\"\naddress = [\"10.200.{third}.{fourth}/16\"]\n"
        );
        text.extend(kind.io_mode().map(|io| format!("io = \"{io}\"\n")));
    }
    text
}

/// Waits until heddle is idle, and returns the CPU time that it uses in one [`SAMPLE_PERIOD`].
fn idle_cpu_time(switch: &Switch) -> Duration {
    let read_cpu = || cpu_time(switch.pid()).unwrap();
    wait_until("heddle becomes idle", || {
        let cpu_before = read_cpu();
        thread::sleep(SAMPLE_PERIOD / 10);
        read_cpu() - cpu_before < SAMPLE_PERIOD / 100
    });
    let cpu_before = read_cpu();
    thread::sleep(SAMPLE_PERIOD);
    read_cpu() - cpu_before
}

/// Kernel memory of the whole machine in KiB, by its field in `/proc/meminfo`.
fn kernel_memory() -> BTreeMap<&'static str, i64> {
    let text = fs::read_to_string("/proc/meminfo").unwrap();
    let read_kib = |name| {
        let line = text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'));
        line.and_then(|line| line.split_whitespace().next()?.parse().ok()).unwrap_or(0)
    };
    let names = ["MemAvailable", "Slab", "VmallocUsed", "Percpu", "Shmem"];
    names.map(|name| (name, read_kib(name))).into()
}
