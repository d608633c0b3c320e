//! `heddle doctor` on healthy hosts, and on hosts with one fault after another.

use std::fs;
use std::net::{SocketAddr, TcpListener, UdpSocket};
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::process::{Command, Output};
use std::thread::{self, JoinHandle};

use perf::lab::overlay::{Encryption, HostKind, Plan};
use perf::lab::underlay::Underlay;
use rustix::net::{Shutdown, shutdown};
use serde::Deserialize;
use tempfile::TempDir;
use tests::{End, PATIENCE, Sites, eventually, heddle};

use Status::{Failed, Ok as Passed, Skipped, Warning};

const RESOLVER: &str = "nameserver 127.0.0.53\n";
const AS_NOBODY: &str = "setpriv --reuid 65534 --regid 65534 --clear-groups";
const OWN_FIREWALL_AND_SERVICE: &str = r#"
[outside]
firewall = "own"

[[service]]
name = "s"
network = "web"
vip = "10.200.1.99"
ports = [{ target = 80, published = 8080 }]
backends = []
"#;

#[derive(Debug, Deserialize)]
struct Report {
    checks: Vec<Check>,
}

#[derive(Debug, Deserialize)]
struct Check {
    check: String,
    subject: String,
    status: Status,
    detail: String,
    fix: Option<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Status {
    Ok,
    Warning,
    Failed,
    Skipped,
}

/// Two hosts. The checks run on the first, which has its own `resolv.conf` and resolver.
struct Hosts {
    sites: Sites,
    directory: TempDir,
    resolver: (UdpSocket, Option<JoinHandle<()>>),
    program: PathBuf,
    /// The command that `heddle` runs under.
    prefix: &'static str,
    has_file: bool,
}

impl Hosts {
    fn start(plan: Plan) -> Self {
        let sites = Sites::start(plan);
        let bind = || UdpSocket::bind("127.0.0.53:53").unwrap();
        let socket = sites.topology().host(0).netns().run(bind).unwrap();
        let server = socket.try_clone().unwrap();
        let thread = thread::spawn(move || {
            let mut message = [0; 512];
            while let Ok((length @ 1.., Some(from))) = receive(&server, &mut message) {
                message[2] |= 0x80;
                server.send_to(&message[..length], from).unwrap();
            }
        });
        let directory = tempfile::tempdir().unwrap();
        let resolver = (socket, Some(thread));
        let hosts =
            Self { sites, directory, resolver, program: heddle(), prefix: "", has_file: true };
        hosts.write("resolv.conf", RESOLVER);
        hosts.write("heddle.toml", &hosts.sites.topology().configuration(0));
        hosts
    }

    fn write(&self, name: &str, text: &str) {
        fs::write(self.directory.path().join(name), text).unwrap();
    }

    /// Runs a shell script in the first host's network namespace and a mount namespace of its own.
    fn shell(&self, script: &str) -> Output {
        let mut command = Command::new("unshare");
        command.args(["--mount", "sh", "-ec", script]).current_dir(self.directory.path());
        self.sites.topology().host(0).netns().run(|| command.output()).unwrap().unwrap()
    }

    fn doctor(&self) -> Report {
        let (prefix, program) = (self.prefix, self.program.display());
        let api = self.sites.topology().api(0).display();
        let file = if self.has_file { "--config heddle.toml" } else { "" };
        let output = self.shell(&format!(
            "mount --bind resolv.conf /etc/resolv.conf
             [ ! -d /etc/heddle ] || mount -t tmpfs none /etc/heddle
             exec {prefix} {program} --api {api} doctor --json {file}"
        ));
        let errors = String::from_utf8_lossy(&output.stderr);
        let report: Report = serde_json::from_slice(&output.stdout).expect(&errors);
        let mut failed = report.checks.iter().filter(|check| check.status == Failed).peekable();
        assert_eq!(output.status.code(), Some(failed.peek().is_some().into()), "{errors}");
        assert!(failed.all(|check| check.fix.is_some()));
        println!("{}", String::from_utf8_lossy(&output.stdout));
        report
    }

    /// Waits until the `expected` lines have their statuses, and no other line fails. On a busy
    /// machine a probe can time out.
    fn expect(&self, expected: &[(&str, Status)]) {
        eventually(&format!("{expected:?}"), 4 * PATIENCE, || {
            let checks = self.doctor().checks;
            let name = |check: &Check| format!("{} {}", check.check, check.subject);
            let found: Vec<_> = checks.iter().map(|check| (name(check), check.status)).collect();
            let found: Vec<_> = found.iter().map(|(name, status)| (&**name, *status)).collect();
            let is_complete = expected.iter().all(|line| found.contains(line));
            let mut failed = found.iter().filter(|(_, status)| *status == Failed);
            (is_complete && failed.all(|line| expected.contains(line))).then_some(())
        });
    }

    /// Stops the first host's heddle and removes its VXLAN device, whose port the probes need.
    fn detach(&self) {
        assert!(self.sites.command(0, &["stop", "--detach"]).status().unwrap().success());
    }

    /// Has a host's firewall silently drop the received packets that match, and no others.
    fn drop_input(&self, host: usize, matching: &str) {
        self.sites.run(host, "nft add table inet fault");
        self.sites.run(host, "nft add chain inet fault in { type filter hook input priority 0 ; }");
        self.sites.run(host, "nft flush chain inet fault in");
        self.sites.run(host, &format!("nft add rule inet fault in {matching} drop"));
    }
}

impl Drop for Hosts {
    fn drop(&mut self) {
        // It wakes the thread, although an unconnected socket reports an error.
        let _ = shutdown(&self.resolver.0, Shutdown::Read);
        let _ = self.resolver.1.take().map(JoinHandle::join);
    }
}

/// As `recv_from`, but without an address after a shutdown.
fn receive(
    socket: &UdpSocket,
    buffer: &mut [u8],
) -> rustix::io::Result<(usize, Option<SocketAddr>)> {
    let (length, _, from) = rustix::net::recvfrom(socket, buffer, rustix::net::RecvFlags::empty())?;
    Ok((length, from.and_then(|from| from.try_into().ok())))
}

fn pair() -> Plan {
    Plan::pair("", Underlay::default(), [HostKind::Heddle; 2])
}

/// With an encrypted and a cleartext network.
fn encrypted_pair() -> Plan {
    Plan { encryption: Some(Encryption::Agreed), has_open: true, ..pair() }
}

#[test]
fn a_healthy_host_passes_with_and_without_a_daemon_and_is_not_changed() {
    let mut hosts = Hosts::start(encrypted_pair());
    let passing = [
        "kernel tun",
        "kernel veth",
        "kernel af_xdp",
        "kernel nftables",
        "kernel conntrack",
        "kernel ipv6",
        "device underlay",
        "forwarding ipv4",
        "firewall rules",
        "port udp/4789",
        "subnets web",
        "resolver 127.0.0.53:53",
        "keys host-2",
        "vxlan host-2",
        "mtu host-2",
    ]
    .map(|line| (line, Passed));
    hosts.expect(&[&passing[..], &[("esp host-2", Passed)]].concat());
    hosts.sites.end(0, End::Stopped);
    let state = "nft -s list ruleset; ip -o link | cut -d: -f2; cat /proc/sys/net/ipv4/ip_forward";
    let before = hosts.shell(state);
    hosts.expect(&[&passing[..], &[("esp host-2", Skipped)]].concat());
    assert_eq!(hosts.shell(state), before);
    hosts.has_file = false;
    hosts.expect(&[("config /etc/heddle/heddle.toml", Skipped), ("kernel tun", Passed)]);
}

#[test]
fn a_viewer_is_told_which_checks_were_skipped() {
    let mut plan = pair();
    plan.settings.host = "viewers = [\"nobody\"]\n".to_owned();
    let mut hosts = Hosts::start(plan);
    fs::set_permissions(hosts.directory.path(), fs::Permissions::from_mode(0o755)).unwrap();
    (hosts.program, hosts.prefix) = (hosts.directory.path().join("heddle"), AS_NOBODY);
    fs::copy(heddle(), &hosts.program).unwrap();
    hosts.expect(&[
        ("kernel tun", Skipped),
        ("firewall rules", Skipped),
        ("vxlan host-2", Skipped),
        ("port udp/4789", Passed),
        ("mtu host-2", Passed),
    ]);
}

#[test]
fn vxlan_that_is_dropped_in_either_direction_fails() {
    let hosts = Hosts::start(pair());
    hosts.drop_input(0, "udp dport 4789");
    hosts.expect(&[("vxlan host-2", Failed), ("firewall udp/4789", Failed)]);
    hosts.sites.run(0, "nft delete table inet fault");
    hosts.drop_input(1, "udp dport 4789");
    hosts.detach();
    hosts.expect(&[("vxlan host-2", Failed), ("mtu host-2", Passed)]);
}

#[test]
fn dropped_esp_and_key_exchange_fail_while_vxlan_passes() {
    let hosts = Hosts::start(encrypted_pair());
    hosts.sites.wait_for_keys();
    hosts.drop_input(1, "th dport { 4500 , 7947 }");
    hosts.expect(&[("esp host-2", Failed), ("keys host-2", Failed), ("vxlan host-2", Passed)]);
}

#[test]
fn a_dropped_cluster_port_fails() {
    let mut hosts = Hosts::start(pair());
    let call = |sites: &Sites, host, words: &[&str]| {
        let output = sites.command(host, words).output().unwrap();
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8(output.stdout).unwrap()
    };
    for host in [0, 1] {
        let without_peers = |text: String| text.split("\n[[peer]]").take(1).collect();
        hosts.sites.reconfigure(host, without_peers);
    }
    call(&hosts.sites, 0, &["cluster", "init"]);
    let token = call(&hosts.sites, 0, &["cluster", "token"]);
    let manager = pair().host_address(0).to_string();
    call(&hosts.sites, 1, &["cluster", "join", token.trim(), &manager]);
    let others = [("gossip host-2", Passed), ("vxlan host-2", Passed)];
    hosts.expect(&[("cluster host-2", Passed), others[0], others[1]]);
    hosts.drop_input(1, "tcp dport 7946 tcp flags syn");
    hosts.expect(&[("cluster host-2", Failed), others[0], others[1]]);
}

#[test]
fn a_path_with_a_smaller_mtu_fails() {
    let underlay = Underlay { routed: true, ..Underlay::default() };
    let hosts = Hosts::start(Plan { underlay, ..pair() });
    // A black hole: one byte too small, and no ICMP error reports it.
    let router = hosts.sites.topology().wire().router(1).unwrap();
    let mut nft = Command::new("nft");
    nft.arg(
        "add table inet fault; add chain inet fault f { type filter hook forward priority 0; }; \
         add rule inet fault f meta length > 1499 drop",
    );
    assert!(router.netns().run(|| nft.status()).unwrap().unwrap().success());
    let expected = [("mtu host-2", Failed), ("vxlan host-2", Passed)];
    hosts.expect(&expected);
    hosts.detach();
    hosts.expect(&expected);
}

#[test]
fn a_peer_that_is_not_heddle_is_reported_as_unconfirmed() {
    let kinds = [HostKind::Heddle, HostKind::Kernel];
    let hosts = Hosts::start(Plan::pair("", Underlay::default(), kinds));
    hosts.expect(&[("vxlan host-2", Warning), ("mtu host-2", Passed)]);
}

#[test]
fn firewall_advice_preserves_drop_rules_and_names_those_for_the_shared_link() {
    let mut plan = pair();
    plan.settings.more = OWN_FIREWALL_AND_SERVICE.to_owned();
    let hosts = Hosts::start(plan);
    hosts.sites.run(0, "iptables -A FORWARD -m conntrack --ctstate NEW -j DROP");
    hosts.sites.run(0, "iptables -A FORWARD -o heddle-out -p tcp --dport 22 -j DROP");
    let checks = hosts.doctor().checks;
    let [blocked, shared] = ["10.200.1.0/24", "heddle-out"].map(|subject| {
        checks.iter().find(|check| check.check == "firewall" && check.subject == subject).unwrap()
    });
    assert!(blocked.detail.starts_with("rule 1 of chain FORWARD"), "{blocked:?}");
    assert_eq!(blocked.fix.as_deref(), Some("if that is not intended, change that rule"));
    assert!(shared.detail.starts_with("rule 2 of chain FORWARD"), "{shared:?}");
    assert_eq!(shared.status, Warning);
}

#[test]
fn the_rules_of_a_kubelet_and_of_an_administrator_cause_no_alarm() {
    let mut plan = pair();
    plan.settings.more = OWN_FIREWALL_AND_SERVICE.replace("own", "auto");
    let hosts = Hosts::start(plan);
    for rule in [
        "INPUT ! -s 127.0.0.0/8 -d 127.0.0.0/8 -m conntrack ! --ctstate RELATED,ESTABLISHED,DNAT",
        "FORWARD -d 10.200.1.2 -p tcp --dport 5432",
        "FORWARD -s 10.200.1.3 -d 192.168.0.0/16",
        "FORWARD -m conntrack --ctstate INVALID",
    ] {
        hosts.sites.run(0, &format!("iptables -A {rule} -j DROP"));
    }
    let checks = hosts.doctor().checks;
    let firewall: Vec<_> = checks.iter().filter(|check| check.check == "firewall").collect();
    let is_quiet = |check: &&Check| check.status == Passed && check.fix.is_none();
    assert!(firewall.len() > 2 && firewall.iter().all(is_quiet), "{firewall:#?}");
}

#[test]
fn faults_of_the_host_fail_with_and_without_a_daemon() {
    let mut plan = pair();
    plan.settings.more = OWN_FIREWALL_AND_SERVICE.to_owned();
    let mut hosts = Hosts::start(plan);
    hosts.sites.end(0, End::Stopped);
    let listen = || TcpListener::bind("127.0.0.1:8080").unwrap();
    let _occupied = hosts.sites.topology().host(0).netns().run(listen).unwrap();
    hosts.sites.run(0, "ip address add 10.200.1.193/32 dev underlay");
    hosts.sites.run(0, "iptables -P FORWARD DROP");
    hosts.write("resolv.conf", &format!("nameserver nonsense\nnameserver 127.0.0.54\n{RESOLVER}"));
    let expected = [
        ("port tcp/8080", Failed),
        ("subnets web", Failed),
        ("firewall 10.200.1.0/24", Failed),
        ("resolver /etc/resolv.conf", Warning),
        ("resolver 127.0.0.54:53", Failed),
        ("resolver 127.0.0.53:53", Passed),
    ];
    hosts.expect(&expected);
    hosts.sites.launch(0);
    let create =
        ["network", "create", "later", "--driver", "bridge", "--subnet", "10.200.1.192/27"];
    assert!(hosts.sites.command(0, &create).output().unwrap().status.success());
    let later = [("subnets later", Failed), ("firewall 10.200.1.192/27", Failed)];
    hosts.expect(&[&expected[..], &later].concat());

    // Further faults, with the daemon stopped so that only the file counts.
    hosts.sites.end(0, End::Stopped);
    hosts.write("resolv.conf", &format!("{RESOLVER}nameserver 127.0.0.54\n"));
    hosts.sites.run(0, "ip address del 10.200.1.193/32 dev underlay");
    hosts.drop_input(0, "tcp dport { 8080 , 49151 }");
    let file = hosts.sites.topology().configuration(0);
    let with = |settings| hosts.write("heddle.toml", &file.replace("firewall = \"own\"", settings));
    let common = [
        ("port tcp/8080", Failed),
        ("firewall 10.200.1.0/24", Failed),
        ("resolver 127.0.0.54:53", Warning),
    ];
    with("firewall = \"own\"\nmasquerade = false");
    hosts.expect(&[&common[..], &[("forwarding ipv4", Passed)]].concat());
    with("firewall = \"off\"");
    let unmanaged = [("forwarding masquerading", Warning), ("firewall tcp/8080 ipv4", Warning)];
    hosts.expect(&[&common[..], &unmanaged].concat());
}
