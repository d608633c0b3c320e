//! Virtual machines. All tests but those of `hypervisors` use stand-ins.

mod addressing;
mod autoconfiguration;
mod generated;
mod host_member;
mod host_unicast;
mod hypervisors;
mod lans;
mod layouts;
mod learning;
mod migration;
mod network_changes;
mod ports;
mod repair;
mod reports;
mod routers;
mod vhost_user;

use perf::lab::guests::{Fabric, Site, StandIn, Tap};
use tests::prelude::*;

const SUBNET: &str = "--subnet 10.0.9.0/24";
const BROADCAST: [u8; 6] = [0xff; 6];
const ECHO_PORT: u16 = 7000;

/// Hosts whose guests are named after a number, from which their MAC and IPv4 addresses follow.
#[derive(derive_more::Deref)]
struct Hosts<'a> {
    #[deref]
    site: Site<'a>,
    testbed: &'a Testbed<()>,
}

impl<'a> Hosts<'a> {
    fn start(testbed: &'a Testbed<()>, fabric: Fabric, count: usize) -> Self {
        Self { site: Site::start(testbed.lab(), &heddle(), fabric, count).unwrap(), testbed }
    }

    /// Hosts that share the network `vms`.
    fn with_network(testbed: &'a Testbed<()>, fabric: Fabric, count: usize, flags: &str) -> Self {
        let hosts = Self::start(testbed, fabric, count);
        hosts.create_network(flags).unwrap();
        wait_until("every host has the network", || {
            (0..count).all(|host| hosts.run(host, "network inspect vms").is_ok())
        });
        hosts
    }

    /// One host whose network `vms` has no parent.
    fn single(testbed: &'a Testbed<()>, flags: &str) -> Self {
        let hosts = Self::start(testbed, Fabric::Lan, 1);
        hosts.on(0).run(&format!("network create vms {flags}"));
        hosts
    }

    fn on(&self, host: usize) -> Client {
        Client::new(self.api_socket(host))
    }

    fn create_port(&self, host: usize, number: u8, flags: &str) {
        self.on(host).run(&format!("guest create vm{number} --mac {} {flags}", mac(number)));
    }

    /// Creates a guest's port, and opens its TAP.
    fn add_tap(&self, host: usize, number: u8, flags: &str) -> Tap {
        self.create_port(host, number, flags);
        let tap = Tap::open(&self.hosts[host], &format!("hdv-vm{number}")).unwrap();
        wait_for_link(&self.hosts[host], &format!("hdv-vm{number}"));
        tap
    }

    /// Starts a guest without IP addresses on its existing port.
    fn boot(&self, host: usize, number: u8) -> StandIn {
        let mut guest =
            StandIn::create(self.testbed.lab(), &format!("vm{number}"), mac(number)).unwrap();
        guest.attach(&self.hosts[host], 1).unwrap();
        guest
    }

    /// Starts a guest with a static address and an echo server on a new port.
    fn add_guest(&self, host: usize, number: u8) -> StandIn {
        self.create_port(host, number, &format!("--network vms --address {}", address(number)));
        let guest = self.boot(host, number);
        add_addresses(&guest, "eth0", &[address(number)]);
        guest.set_up_with_mtu("eth0", 1400);
        serve(&*guest, ECHO_PORT, number.into());
        guest
    }

    /// Tells a host of a static overlay that a guest is on the host `owner`.
    fn add_remote(&self, host: usize, number: u8, owner: usize) {
        let (peer, mac, address) = (self.hosts[owner].name(), mac(number), address(number));
        self.on(host).run(&format!(
            "remote create vm{number} --network vms --peer {peer} --mac {mac} --address {address}"
        ));
    }

    /// Starts a container with an echo server on a new port.
    fn add_container(&self, host: usize, number: u8, flags: &str) -> Container {
        let container = self.testbed.add_namespace(&format!("c{number}"));
        let (netns, address) = (container.netns_name(), address(number));
        self.on(host).run(&format!(
            "endpoint create c{number} --kind veth --netns {netns} --address {address} {flags}"
        ));
        serve(&container, ECHO_PORT, number.into());
        container
    }

    /// Adds a machine with an echo server behind a guest, with a MAC address of its own.
    fn add_behind(&self, guest: &Container, number: u8) -> Container {
        let machine = self.testbed.add_namespace(&format!("nested{number}"));
        add_macvlan(guest, &machine);
        add_addresses(&machine, "eth0", &[address(number)]);
        serve(&machine, ECHO_PORT, number.into());
        machine
    }

    /// The output of `heddle doctor`, whatever it finds.
    fn doctor(&self, host: usize) -> String {
        let output = self.hosts[host].output(&mut self.on(host).command("doctor --all"));
        String::from_utf8(output.stdout).unwrap()
    }

    fn kill(&mut self, host: usize) {
        self.site.switches[host].take().unwrap().kill().unwrap();
    }

    fn restart(&mut self, host: usize) {
        self.kill(host);
        self.site.start_heddle(host).unwrap();
    }

    /// Replaces the first host's process by a hot restart.
    fn upgrade(&mut self) {
        let report = self.on(0).run_json("upgrade --json");
        assert_eq!(report["anew"], json!([]));
        let pid = report["pid"].as_u64().unwrap().try_into().unwrap();
        self.site.switches[0].as_mut().unwrap().follow(self.testbed.lab(), pid).unwrap();
    }
}

impl Drop for Hosts<'_> {
    fn drop(&mut self) {
        for (index, host) in self.hosts.iter().enumerate().filter(|_| thread::panicking()) {
            eprintln!("{}:\n{}", host.name(), self.testbed.log_of(host));
            for command in ["show ports", "show drops"] {
                eprintln!("{}", self.run(index, command).unwrap_or_default());
            }
        }
    }
}

/// A program that runs until it is dropped.
struct Program(Child);

impl Program {
    /// Runs a script with private `/run/dhcpcd`, `/var/lib` and process IDs. Its output goes to the
    /// test's.
    fn start(namespace: &Container, script: &str) -> Self {
        let script = format!(
            "mount --mkdir -t tmpfs run /run/dhcpcd; mount -t tmpfs lib /var/lib; {script}"
        );
        let mut command = Command::new("unshare");
        command.args([
            "--mount-proc",
            "--uts",
            "--pid",
            "--kill-child",
            "sh",
            "-ec",
            &format!("{script} & wait"),
        ]);
        Self(namespace.spawn(&mut command))
    }
}

impl Drop for Program {
    fn drop(&mut self) {
        _ = self.0.kill();
        _ = self.0.wait();
    }
}

/// Leases the addresses from `first` on, one to each of ten guests.
fn start_dnsmasq(namespace: &Container, first: u8) -> Program {
    start_dnsmasq_with(namespace, first, "")
}

fn start_dnsmasq_with(namespace: &Container, first: u8, options: &str) -> Program {
    let range = format!("{},{},1h", address(first), address(first + 9));
    let flags = "--no-daemon --conf-file=/dev/null --port=0 --leasefile-ro --no-ping --dhcp-sequential-ip --quiet-dhcp --quiet-ra";
    Program::start(namespace, &format!("dnsmasq {flags} --dhcp-range={range} {options}"))
}

fn wait_for_status(client: &Client, parts: &[&str]) {
    let unwrapped = || client.run("status").split_whitespace().collect::<Vec<_>>().join(" ");
    wait_until(parts[0], || unwrapped().contains(parts[0]));
    assert_contains_all(&unwrapped(), parts);
}

fn udhcpc_log(guest: &Container) -> String {
    guest.sh("busybox udhcpc -fnq -t 2 -T 1 -s /bin/true 2>&1 || true")
}

fn mac(number: u8) -> MacAddr {
    MacAddr([0x52, 0x54, 0, 0, 0, number])
}

fn address(number: u8) -> IpAddr {
    [10, 0, 9, number].into()
}

fn add_macvlan(guest: &Container, machine: &Container) {
    let netns = machine.netns_name();
    guest.exec(&format!("ip link add link eth0 name eth0 netns {netns} type macvlan mode bridge"));
    machine.exec("ip link set eth0 up");
}

/// Waits for an echo server, and opens a connection to it.
fn open_when_reachable(client: &Container, server: (IpAddr, u16)) -> TcpStream {
    let mut stream = wait_for_server(client, server);
    read_banner(&mut stream);
    stream
}

/// The kernel transmits on a device only after it has processed the change of carrier.
fn wait_for_link(host: &Container, device: &str) {
    host.wait_until_running(device, TIMEOUT, &Cancel::new()).unwrap();
}

/// Waits for a frame on a TAP. Returns all frames that have arrived by then.
#[track_caller]
fn wait_for_frame(tap: &Tap, frame: &Vec<u8>) -> Vec<Vec<u8>> {
    let mut frames = Vec::new();
    wait_until("the frame arrives", || {
        frames.extend(tap.take_frames());
        frames.contains(frame)
    });
    frames
}
