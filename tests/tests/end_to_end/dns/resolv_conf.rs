//! A container gets the same answers from the host's `resolv.conf` as glibc on the host.

use super::*;

const PRIVATE_IP: Ipv4Addr = Ipv4Addr::new(203, 0, 113, 7);
const PUBLIC_IP: Ipv4Addr = Ipv4Addr::new(203, 0, 113, 8);

/// A host whose heddle has a private `/etc/resolv.conf`.
pub(super) struct Host {
    pub(super) testbed: Testbed,
    file: PathBuf,
}

impl Host {
    fn start(resolv_conf: &str) -> Self {
        Self::start_with(Plan::pair(""), resolv_conf)
    }

    pub(super) fn start_with(plan: Plan, resolv_conf: &str) -> Self {
        let mut testbed = Testbed::prepare(plan);
        let [file, script] =
            ["resolv.conf", "heddle.sh"].map(|name| testbed.directory().join(name));
        fs::write(&file, resolv_conf).unwrap();
        let text = format!(
            "exec unshare --mount --propagation slave sh -c '{MOUNT_SCRIPT}' {file:?} {:?} \"$@\"",
            heddle()
        );
        testbed.launch_program(&write_script(&script, &text));
        wait_until_served(&testbed, testbed.plan().ports().count());
        Self { testbed, file }
    }

    fn run(&self, command: &mut Command) -> String {
        let output = self.testbed.host().output(command);
        assert_eq!(String::from_utf8_lossy(&output.stderr), "", "{command:?}");
        String::from_utf8(output.stdout).unwrap()
    }

    /// Starts a name server on the host. Returns its count of queries.
    fn serve_dns(&self, address: &str, delay: Duration, result: DnsResult) -> Arc<AtomicUsize> {
        let (socket, queries) = (self.bind(address), Arc::<AtomicUsize>::default());
        let query_count = Arc::clone(&queries);
        serve_udp(socket, move |query, _| {
            query_count.fetch_add(1, Ordering::Relaxed);
            thread::sleep(delay);
            Some(dns_response(query, result))
        });
        queries
    }

    pub(super) fn bind(&self, address: &str) -> UdpSocket {
        self.testbed.host().wait_for_udp_socket(address)
    }

    fn container_answer(&self) -> Option<String> {
        resolve_udp(self.testbed.netns("a"), EMBEDDED_DNS, QUERY_NAME).unwrap()
    }

    fn glibc_answer(&self) -> Option<String> {
        let mut getent = Command::new("unshare");
        getent.args(["--mount", "sh", "-c", MOUNT_SCRIPT]).arg(&self.file);
        let output = self.run(getent.args(["getent", "-s", "dns", "hosts", QUERY_NAME]));
        output.split_whitespace().next().map(str::to_owned)
    }

    #[track_caller]
    fn assert_same_answer_as_glibc(&self, expected: Option<Ipv4Addr>) {
        let expected = expected.map(|address| address.to_string());
        assert_eq!(self.glibc_answer(), expected, "glibc");
        assert_eq!(self.container_answer(), expected, "heddle");
    }
}

/// A shell command that mounts `$0` and executes its other arguments.
const MOUNT_SCRIPT: &str = r#"mount --bind "$0" /etc/resolv.conf && exec "$@""#;

#[test]
fn the_first_nameserver_is_preferred_over_a_faster_one() {
    for result in [Ok(PRIVATE_IP), Err(ResponseCode::NXDomain)] {
        let host = Host::start("nameserver 127.0.0.2\nnameserver 127.0.0.3\n");
        host.serve_dns("127.0.0.2:53", Duration::from_millis(67), result);
        let fallback_queries = host.serve_dns("127.0.0.3:53", Duration::ZERO, Ok(PUBLIC_IP));
        host.assert_same_answer_as_glibc(result.ok());
        assert_eq!(fallback_queries.load(Ordering::Relaxed), 0, "the fallback received a query");
    }
}

#[test]
fn unreachable_and_failing_servers_are_skipped() {
    // The first nameserver is unreachable: in one case it has no route, and in the other its port
    // is closed.
    for dead_server in ["192.0.2.53", "127.0.0.2"] {
        let text = format!("nameserver {dead_server}\nnameserver 127.0.0.3\nnameserver 127.4\n");
        let host = Host::start(&text);
        host.serve_dns("127.0.0.3:53", Duration::ZERO, Err(ResponseCode::ServFail));
        host.serve_dns("127.0.0.4:53", Duration::ZERO, Ok(PUBLIC_IP));
        host.assert_same_answer_as_glibc(Some(PUBLIC_IP));
    }
}

#[test]
fn an_unresponsive_nameserver_is_skipped() {
    let host = Host::start("options timeout:1\nnameserver 127.0.0.2\nnameserver 127.0.0.3\n");
    let _silent = host.bind("127.0.0.2:53");
    host.serve_dns("127.0.0.3:53", Duration::ZERO, Ok(PUBLIC_IP));
    host.assert_same_answer_as_glibc(Some(PUBLIC_IP));
}

#[test]
fn only_the_first_three_nameservers_are_used() {
    let host =
        Host::start(&[2, 3, 4, 5].map(|host| format!("nameserver 127.0.0.{host}\n")).concat());
    host.serve_dns("127.0.0.5:53", Duration::ZERO, Ok(PUBLIC_IP));
    host.assert_same_answer_as_glibc(None);
}

#[test]
fn a_link_local_server_is_used_once_its_interface_exists() {
    let host = Host::start("nameserver fe80::53%lan0 # the router\n");
    host.assert_same_answer_as_glibc(None);
    let script = "ip link add lan0 index 67 type veth peer name lan1 && ip link set lan0 up \
                  && ip link set lan1 up && ip address add fe80::53/64 dev lan0 nodad";
    host.run(Command::new("sh").args(["-c", script]));
    host.serve_dns("[fe80::53%67]:53", Duration::ZERO, Ok(PRIVATE_IP));
    eventually("the zone is found", || host.container_answer());
    host.assert_same_answer_as_glibc(Some(PRIVATE_IP));
}

#[test]
fn invalid_nameserver_lines_are_logged_once_and_localhost_is_used() {
    let bad_lines = " nameserver 127.0.0.2\nnameserver 127.0.0.2\r\nnameserver 127.0.0.2#one\n";
    let mut host = Host::start(bad_lines);
    host.serve_dns("127.0.0.1:53", Duration::ZERO, Ok(PRIVATE_IP));
    host.serve_dns("127.0.0.2:53", Duration::ZERO, Ok(PUBLIC_IP));
    host.assert_same_answer_as_glibc(Some(PRIVATE_IP));

    fs::write(&host.file, format!("{bad_lines}nameserver 127.0.0.2\n")).unwrap();
    eventually("the file is read again", || {
        host.container_answer().filter(|address| *address == PUBLIC_IP.to_string())
    });
    let log = host.testbed.switch().log_tail();
    assert_eq!(log.matches("ignoring a name server").count(), 3, "{log}");
    assert!(log.contains(r#"line 2, "nameserver 127.0.0.2\r""#), "{log}");
}
