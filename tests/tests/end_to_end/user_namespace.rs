//! heddle works where root owns only a user namespace, as in an unprivileged LXC container: without
//! eBPF, and without forced socket buffers.

use tests::prelude::*;

const CONFIG: &str =
    "[host]\\nstate = \"/run/state\"\\nworkers = [0, 1]\\n[underlay]\\ndevice = \"eth0\"\\n";

/// A host in its own user, mount, network, PID and UTS namespaces. Its root can write this
/// machine's files, so heddle's are all in `/run`.
struct Host(Child);

impl Host {
    /// Starts heddle on a host whose `eth0` has the address 192.0.2.`number`, and is a port of the
    /// router's bridge.
    fn start(router: &Container, number: u8) -> Self {
        let init = "mount -t tmpfs -o mode=755 run /run && mount -t sysfs sys /sys && echo ready && \
                    while :; do sleep 600; done";
        let mut command = Command::new("unshare");
        command.args(["-Urnmup", "--kill-child", "--mount-proc", "sh", "-c", init]);
        let mut host = Self(command.stdout(Stdio::piped()).spawn().unwrap());
        host.0.stdout.as_mut().unwrap().read_exact(&mut [0; 5]).unwrap();
        let pid = host.0.id();
        router
            .exec(&format!("ip link add h{number} up master lan type veth peer eth0 netns {pid}"));
        host.run(&format!(
            "hostname host-{number} && ip link set lo up && ip link set eth0 up && \
             ip address add 192.0.2.{number}/24 dev eth0 && ip route add default via 192.0.2.1 && \
             printf '{CONFIG}' >/run/heddle.toml"
        ));
        host.run(&format!("mkdir /run/bin && ln -s '{}' /run/bin/heddle", heddle().display()));
        host.run("heddle run --config /run/heddle.toml >/run/log 2>&1 &");
        host.retry("heddle show ports");
        host
    }

    fn try_run(&self, line: &str) -> Result<String, String> {
        let pid = self.0.id();
        let mut command = Command::new("nsenter");
        command.args(["--target", &pid.to_string(), "-U", "-n", "-m", "-u"]);
        command.args([&format!("--pid=/proc/{pid}/ns/pid_for_children"), "--preserve-credentials"]);
        let script = format!("PATH=/run/bin:$PATH; {line}");
        result_of(command.args(["sh", "-c", &script]).env("TMPDIR", "/run"))
    }

    fn run(&self, line: &str) -> String {
        self.try_run(line).expect(line)
    }

    fn retry(&self, line: &str) -> String {
        eventually(line, || self.try_run(line).ok())
    }
}

impl Drop for Host {
    fn drop(&mut self) {
        if thread::panicking() {
            eprintln!("{}", self.try_run("cat /run/log; heddle status; true").unwrap_or_default());
        }
        _ = self.0.kill();
        _ = self.0.wait();
    }
}

fn add_router(testbed: &Testbed<()>) -> Container {
    let router = testbed.add_namespace("router");
    router.sh("ip link add lan up type bridge && ip address add 192.0.2.1/24 dev lan");
    router
}

#[test]
fn two_hosts_carry_an_encrypted_service_with_a_published_port() {
    let testbed = Testbed::empty();
    let router = add_router(&testbed);
    let [first, second] = [11, 12].map(|number| Host::start(&router, number));
    first.run("heddle cluster init");
    let token = first.run("heddle cluster token worker");
    second.run(&format!("heddle cluster join {} 192.0.2.11", token.trim()));
    first.run("heddle network create web --driver overlay --encrypted");
    first.run("heddle service create site --network web --port 8080:80 --backend server");
    for (host, name, kind) in [(&first, "client", "tap"), (&second, "server", "veth")] {
        host.run(&format!("ip netns add {name}"));
        host.retry(&format!(
            "heddle endpoint create {name} --network web --netns {name} --kind {kind}"
        ));
    }
    second.run(
        "ip netns exec server socat TCP-LISTEN:80,fork SYSTEM:'echo served' >/dev/null 2>&1 &",
    );
    let fetch =
        |address: &str| format!("socat -T 1 -u TCP:{address},connect-timeout=1 - | grep served");
    for host in ["192.0.2.11", "192.0.2.12"] {
        let line = fetch(&format!("{host}:8080")) + " || true";
        wait_until(&line, || router.sh(&line).contains("served"));
    }
    let vip = first.run("heddle service inspect site");
    let vip: Value = serde_json::from_str(&vip).unwrap();
    let vip = vip["vip"].to_string().replace(['"', '[', ']'], "");
    first.run("heddle upgrade");
    first.retry(&format!("ip netns exec client {}", fetch(&format!("{vip}:80"))));
}

#[test]
fn rules_and_the_isolation_of_a_device_hold_and_doctor_names_what_is_missing() {
    const PING: &str = "ip netns exec guest ping -c 1 -W 1";
    let testbed = Testbed::empty();
    let host = Host::start(&add_router(&testbed), 11);
    // The guest's link-local address follows from its MAC address. Anti-spoofing would drop the
    // answers of any other to the host's neighbour probes, and `doctor` would report them.
    host.run(
        "heddle network create web --subnet 10.9.0.0/24 && ip netns add guest && ip netns add db && \
         ip link add vm0 up type veth peer name eth0 address 02:00:00:00:00:67 netns guest && \
         ip address add fe80::1/64 dev vm0 nodad && \
         ip -n guest address add fe80::ff:fe00:67/64 dev eth0 nodad && \
         ip -n guest link set eth0 up && \
         ip -n guest address add 10.9.0.67/24 dev eth0",
    );
    host.retry(&format!("{PING} fe80::1%eth0"));
    host.run(
        "heddle endpoint create vm --network web --kind device --device vm0 --address 10.9.0.67 \
         --mac 02:00:00:00:00:67 && \
         heddle endpoint create db --network web --netns db --address 10.9.0.5 \
         --acl 'allow icmp to any' && \
         heddle guest create other --network web",
    );
    host.retry("ip netns exec db ping -c 1 -W 1 10.9.0.67");
    host.run(&format!("! {PING} 10.9.0.5 && ! {PING} fe80::1%eth0"));
    host.run("tc filter show dev vm0 ingress | grep direct-action");
    let report = host.run("heddle doctor; true");
    let is_warning = |line: &&str| line.starts_with("warning");
    let warnings = Vec::from_iter(report.lines().filter(is_warning)).join("\n");
    assert_contains_all(&warnings, &["kernel bpf", "Workers forward all packets"]);
    let report = host.run("heddle doctor --json; true");
    assert!(!report.contains("isolation") && !report.contains("endpoint"), "{report}");
}
