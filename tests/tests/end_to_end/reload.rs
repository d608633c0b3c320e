//! Networks and ports are added and removed under load, without loss for the other ports.

mod confirm;
mod generated;
mod preview;

use tests::prelude::*;

/// One heddle, whose file a test writes itself.
struct Site {
    switch: Option<Switch>,
    client: Client,
    host: Container,
    testbed: Testbed<()>,
}

impl Site {
    /// A host whose card `eth0` is in the LAN 192.0.2.0/24. heddle does not run yet.
    fn new() -> Self {
        let testbed = Testbed::empty();
        let host = testbed.add_namespace("host");
        host.sh("ip link add eth0 up type veth peer name wire; ip link set wire up
                 ip address add 192.0.2.11/24 dev eth0");
        Self { switch: None, client: testbed.client(), host, testbed }
    }

    /// Starts heddle with `tables` after the `[host]` table.
    fn start(&mut self, tables: &str) {
        self.switch = Some(self.testbed.start_heddle(&self.host, "128MiB", tables));
    }

    fn kill(&mut self) {
        self.switch.take().unwrap().kill().unwrap();
    }

    fn path(&self) -> PathBuf {
        self.testbed.directory().join("host.toml")
    }

    fn write(&self, tables: &str) {
        let host = host_section(self.testbed.directory(), &self.host.own_netns(), "128MiB");
        fs::write(self.path(), host + tables).unwrap();
    }

    /// The exit code of a command, and all that it prints.
    fn outcome(&self, command: &str) -> (i32, String) {
        let Output { status, stdout, stderr } = self.client.command(command).output().unwrap();
        (status.code().unwrap(), String::from_utf8([stdout, stderr].concat()).unwrap())
    }

    /// The changes that `reload --dry-run` lists, which must agree with its exit code.
    #[track_caller]
    fn preview(&self) -> Vec<Value> {
        let (code, output) = self.outcome("reload --dry-run --json");
        let preview: Value = serde_json::from_str(&output).expect(&output);
        let changes = preview["changes"].as_array().unwrap().clone();
        assert_eq!(code, if changes.is_empty() { 0 } else { 3 });
        changes
    }

    fn file_status(&self) -> Value {
        self.client.show("status")["file"].take()
    }

    fn rollbacks(&self) -> usize {
        self.testbed.log_of(&self.host).matches("and is rolled back").count()
    }
}

#[test]
fn reloads_lose_no_packet_on_unchanged_ports() {
    let mut testbed = Testbed::start(background_plan());
    let flows = Family::BOTH
        .map(|family| Paced::start(&testbed.pair("a", "b", family), Duration::from_millis(1)));
    let background_tcp = tcp_load(&testbed, "c", "d");
    for round in 0..short_or_full(9, 25) {
        testbed.reload(background_plan().network("more", "").port("x", "").port("y", ""));
        if round % 8 == 0 {
            assert_eq!(testbed.ping("x", "y", V4).lost(), 0, "round {round}");
        }
        testbed.reload(background_plan());
    }
    let tcp_bytes = background_tcp.stop().iter().sum::<u64>();
    for (flow, family) in flows.into_iter().zip(Family::BOTH) {
        let arrivals = flow.stop_after(1000);
        let (sent, megabytes) = (arrivals.sent, tcp_bytes >> 20);
        println!("figure: {family:?}: {sent} datagrams passed while {megabytes} MB of TCP did");
        arrivals.assert_no_loss();
    }
    assert!(tcp_bytes > 1 << 20);
}

#[test]
fn an_invalid_config_file_is_reported_and_not_applied() {
    let mut testbed = Testbed::start(background_plan());
    testbed.switch().configure("[[network]]\nnmae = \"web\"\n").unwrap();
    testbed.switch().reload().unwrap();
    testbed.wait_for_log("nmae");
    assert_contains_all(&testbed.error_of("reload"), &["nmae", "name"]);
    assert_eq!(testbed.ping("a", "b", V4).lost(), 0);
    testbed.switch().check().unwrap();
}

fn background_plan() -> Plan {
    Plan::pair("").port("c", "").port("d", "")
}
