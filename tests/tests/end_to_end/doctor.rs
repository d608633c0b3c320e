//! `heddle doctor` on healthy hosts, and on hosts with one fault after another.

use perf::lab::overlay::Plan;
use serde::Deserialize;
use tests::prelude::*;

use Status::{Failed, Ok as Passed, Skipped, Warning};

use super::cluster::form_cluster;

const RESOLV_CONF: &str = "nameserver 127.0.0.53\n";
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

#[derive(Deserialize)]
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
struct DoctorSetup {
    testbed: Testbed<Overlay>,
    directory: TempDir,
    program: PathBuf,
    /// A wrapper command, such as `setpriv`, that is put before `heddle` on the command line.
    wrapper: &'static str,
    uses_config: bool,
}

impl DoctorSetup {
    fn start(plan: Plan) -> Self {
        let testbed = Testbed::start(plan);
        serve_udp(testbed.host(0).bind_udp("127.0.0.53:53"), |query, _| {
            let mut response = query.to_vec();
            response[2] |= 0x80;
            Some(response)
        });
        let directory = tempfile::tempdir().unwrap();
        let setup = Self { testbed, directory, program: heddle(), wrapper: "", uses_config: true };
        setup.write("resolv.conf", RESOLV_CONF);
        setup.write("heddle.toml", &setup.testbed.configuration(0));
        setup
    }

    fn write(&self, name: &str, text: &str) {
        fs::write(self.directory.path().join(name), text).unwrap();
    }

    /// Runs a shell script in the first host's network namespace and a mount namespace of its own.
    fn shell(&self, script: &str) -> Output {
        let mut command = Command::new("unshare");
        command.args(["--mount", "sh", "-ec", script]).current_dir(self.directory.path());
        self.testbed.host(0).output(&mut command)
    }

    fn doctor(&self) -> Vec<Check> {
        let (prefix, program) = (self.wrapper, self.program.display());
        let api = self.testbed.api(0).display();
        let config_flag = if self.uses_config { "--config heddle.toml" } else { "" };
        let output = self.shell(&format!(
            "mount --bind resolv.conf /etc/resolv.conf
             [ ! -d /etc/heddle ] || mount -t tmpfs none /etc/heddle
             exec {prefix} {program} --api {api} doctor --json {config_flag}"
        ));
        let errors = String::from_utf8_lossy(&output.stderr);
        let Report { checks } = serde_json::from_slice(&output.stdout).expect(&errors);
        let mut failures = checks.iter().filter(|check| check.status == Failed).peekable();
        assert_eq!(output.status.code(), Some(failures.peek().is_some().into()), "{errors}");
        assert!(failures.all(|check| check.fix.is_some()));
        println!("{}", String::from_utf8_lossy(&output.stdout));
        checks
    }

    /// Repeats `heddle doctor` until the `expected` checks have their statuses and no other check
    /// fails. On a busy machine a probe can time out.
    fn wait_for(&self, expected: &[(&str, Status)]) {
        wait_within(&format!("{expected:?}"), 4 * TIMEOUT, || {
            let checks = self.doctor();
            let is_match = |row: &Check, (name, status): &(&str, Status)| {
                format!("{} {}", row.check, row.subject) == *name && row.status == *status
            };
            let mut failures = checks.iter().filter(|row| row.status == Failed);
            expected.iter().all(|line| checks.iter().any(|row| is_match(row, line)))
                && failures.all(|row| expected.iter().any(|line| is_match(row, line)))
        });
    }
}

/// A plan with an encrypted and a cleartext network.
fn encrypted_pair() -> Plan {
    Plan { has_open: true, ..overlay_hosts(&[1, 1]).encrypted() }
}

#[test]
fn doctor_passes_a_healthy_host_with_and_without_a_daemon_and_changes_nothing() {
    let mut setup = DoctorSetup::start(encrypted_pair());
    let common_checks = [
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
    setup.wait_for(&[&common_checks[..], &[("esp host-2", Passed)]].concat());
    setup.testbed.stop(0, Exit::Stopped);
    let state_script =
        "nft -s list ruleset; ip -o link | cut -d: -f2; cat /proc/sys/net/ipv4/ip_forward";
    let old_state = setup.shell(state_script);
    setup.wait_for(&[&common_checks[..], &[("esp host-2", Skipped)]].concat());
    assert_eq!(setup.shell(state_script), old_state);
    setup.uses_config = false;
    setup.wait_for(&[("config /etc/heddle/heddle.toml", Skipped), ("kernel tun", Passed)]);
}

#[test]
fn privileged_checks_are_reported_as_skipped_for_a_viewer() {
    let mut setup =
        DoctorSetup::start(overlay_hosts(&[1, 1]).with_host("viewers = [\"nobody\"]\n"));
    fs::set_permissions(setup.directory.path(), fs::Permissions::from_mode(0o755)).unwrap();
    (setup.program, setup.wrapper) = (setup.directory.path().join("heddle"), AS_NOBODY);
    fs::copy(heddle(), &setup.program).unwrap();
    setup.wait_for(&[
        ("kernel tun", Skipped),
        ("firewall rules", Skipped),
        ("vxlan host-2", Skipped),
        ("port udp/4789", Passed),
        ("mtu host-2", Passed),
    ]);
}

#[test]
fn blocked_vxlan_in_either_direction_is_reported() {
    let setup = DoctorSetup::start(overlay_hosts(&[1, 1]));
    setup.testbed.host(0).drop_packets("input", "udp dport 4789");
    setup.wait_for(&[("vxlan host-2", Failed), ("firewall udp/4789", Failed)]);
    setup.testbed.host(0).stop_dropping();
    setup.testbed.host(1).drop_packets("input", "udp dport 4789");
    // Detaching removes the VXLAN device, whose port the probes of `heddle doctor` need.
    setup.testbed.on(0).run("stop --detach");
    setup.wait_for(&[("vxlan host-2", Failed), ("mtu host-2", Passed)]);
}

#[test]
fn blocked_esp_and_key_exchange_are_reported_while_vxlan_passes() {
    let setup = DoctorSetup::start(encrypted_pair());
    setup.testbed.wait_for_keys();
    setup.testbed.host(1).drop_packets("input", "th dport { 4500 , 7947 }");
    setup.wait_for(&[("esp host-2", Failed), ("keys host-2", Failed), ("vxlan host-2", Passed)]);
}

#[test]
fn a_blocked_cluster_port_is_reported() {
    let mut setup = DoctorSetup::start(overlay_hosts(&[1, 1]));

    setup.testbed.reconfigure_all(|text| text.split("\n[[peer]]").take(1).collect());
    form_cluster(&setup.testbed);
    let passing_checks = [("gossip host-2", Passed), ("vxlan host-2", Passed)];
    setup.wait_for(&[("cluster host-2", Passed), passing_checks[0], passing_checks[1]]);
    setup.testbed.host(1).drop_packets("input", "tcp dport 7946 tcp flags syn");
    setup.wait_for(&[("cluster host-2", Failed), passing_checks[0], passing_checks[1]]);
}

#[test]
fn a_path_mtu_black_hole_is_reported() {
    let setup = DoctorSetup::start(overlay_hosts(&[1, 1]).routed());
    // Creates a PMTU black hole: the path MTU is one byte too small, and no ICMP error is sent.
    setup.testbed.wire().router(1).unwrap().drop_packets("forward", "meta length > 1499");
    let expected = [("mtu host-2", Failed), ("vxlan host-2", Passed)];
    setup.wait_for(&expected);
    setup.testbed.on(0).run("stop --detach");
    setup.wait_for(&expected);
}

#[test]
fn a_peer_that_is_not_heddle_is_reported_as_unconfirmed() {
    let setup = DoctorSetup::start(overlay_hosts(&[1]).with_kernel_host(1));
    setup.wait_for(&[("vxlan host-2", Warning), ("mtu host-2", Passed)]);
}

#[test]
fn doctor_reports_a_drop_rule_for_a_subnet() {
    let setup = DoctorSetup::start(overlay_hosts(&[1, 1]).with_toml(OWN_FIREWALL_AND_SERVICE));
    setup.testbed.host(0).exec("iptables -A FORWARD -m conntrack --ctstate NEW -j DROP");
    let checks = setup.doctor();
    let subnet_check = checks
        .iter()
        .find(|check| check.check == "firewall" && check.subject == "10.200.1.0/24")
        .unwrap();
    assert!(subnet_check.detail.starts_with("rule 1 of chain FORWARD"), "{subnet_check:?}");
    assert_eq!(subnet_check.fix.as_deref(), Some("if that is not intended, change that rule"));
}

#[test]
fn harmless_firewall_rules_of_a_kubelet_and_an_administrator_cause_no_warning() {
    let toml = OWN_FIREWALL_AND_SERVICE.replace("own", "auto");
    let setup = DoctorSetup::start(overlay_hosts(&[1, 1]).with_toml(&toml));
    for rule in [
        "INPUT ! -s 127.0.0.0/8 -d 127.0.0.0/8 -m conntrack ! --ctstate RELATED,ESTABLISHED,DNAT",
        "FORWARD -d 10.200.1.2 -p tcp --dport 5432",
        "FORWARD -s 10.200.1.3 -d 192.168.0.0/16",
        "FORWARD -m conntrack --ctstate INVALID",
    ] {
        setup.testbed.host(0).exec(&format!("iptables -A {rule} -j DROP"));
    }
    let checks = setup.doctor();
    let fw_checks: Vec<_> = checks.iter().filter(|check| check.check == "firewall").collect();
    let passed_without_advice = |check: &&Check| check.status == Passed && check.fix.is_none();
    assert!(fw_checks.len() > 2 && fw_checks.iter().all(passed_without_advice), "{fw_checks:#?}");
}

#[test]
fn host_misconfigurations_are_reported_with_and_without_a_daemon() {
    let mut setup = DoctorSetup::start(overlay_hosts(&[1, 1]).with_toml(OWN_FIREWALL_AND_SERVICE));
    setup.testbed.stop(0, Exit::Stopped);
    let _listener = setup.testbed.host(0).listen("127.0.0.1:8080");
    setup.testbed.host(0).exec("ip address add 10.200.1.193/32 dev underlay");
    setup.testbed.host(0).exec("iptables -P FORWARD DROP");
    let bad_servers = "nameserver nonsense\nnameserver 127.0.0.54\n";
    setup.write("resolv.conf", &format!("{bad_servers}{RESOLV_CONF}"));
    let expected = [
        ("port tcp/8080", Failed),
        ("subnets web", Failed),
        ("firewall 10.200.1.0/24", Failed),
        ("resolver /etc/resolv.conf", Warning),
        ("resolver 127.0.0.54:53", Failed),
        ("resolver 127.0.0.53:53", Passed),
    ];
    setup.wait_for(&expected);
    setup.testbed.launch(0);
    setup.testbed.on(0).run("network create later --driver bridge --subnet 10.200.1.192/27");
    let new_failures = [("subnets later", Failed), ("firewall 10.200.1.192/27", Failed)];
    setup.wait_for(&[&expected[..], &new_failures].concat());

    // Checks further misconfigurations with the daemon stopped, so that `doctor` reads only the
    // configuration file.
    setup.testbed.stop(0, Exit::Stopped);
    setup.write("resolv.conf", &format!("{RESOLV_CONF}nameserver 127.0.0.54\n"));
    setup.testbed.host(0).exec("ip address del 10.200.1.193/32 dev underlay");
    setup.testbed.host(0).drop_packets("input", "tcp dport { 8080 , 49151 }");
    let config = setup.testbed.configuration(0);
    let write_config =
        |settings| setup.write("heddle.toml", &config.replace("firewall = \"own\"", settings));
    let common_checks = [
        ("port tcp/8080", Failed),
        ("firewall 10.200.1.0/24", Failed),
        ("resolver 127.0.0.54:53", Warning),
    ];
    write_config("firewall = \"own\"\nmasquerade = false");
    setup.wait_for(&[&common_checks[..], &[("forwarding ipv4", Passed)]].concat());
    write_config("firewall = \"off\"");
    let unmanaged_warnings =
        [("forwarding masquerading", Warning), ("firewall tcp/8080 ipv4", Warning)];
    setup.wait_for(&[&common_checks[..], &unmanaged_warnings].concat());
}
