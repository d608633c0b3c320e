//! Tests of what a restart keeps and a reboot discards.

use base::state_files::KEEPALIVED_MASTERS;

use super::*;

#[test]
fn a_reboot_removes_dockers_endpoints_and_a_restart_does_not() {
    const NAMES: [&str; 2] = ["docker-0123456789ab", "own"];
    let mut node = TestDaemon::new(WEB_TOML);
    for name in NAMES {
        node.add(Kind::Endpoint, memory_endpoint("web", name));
    }
    let backends = NAMES.map(|name| json!({ "endpoint": name }));
    let service = json!({ "name": "s", "network": "web", "ports": [80], "backends": backends });
    node.add(Kind::Service, service);
    assert_eq!(node.after_crash(WEB_TOML).unwrap().table_backends().len(), 2);
    let rebooted = node.after_power_loss(WEB_TOML);
    assert_eq!(rebooted.table_backends(), node.table_backends()[1..]);
}

#[test]
fn after_a_reboot_a_backend_has_to_pass_its_check_again() {
    let objects = format!(
        "{WEB_TOML}{}[[service]]\nname = \"s\"\nnetwork = \"web\"\nports = [80]\n\
         backends = [{{ endpoint = \"a\" }}]\nhealth = {{ check = \"tcp\" }}\n",
        port_toml("a")
    );
    let mut node = TestDaemon::new(&objects);
    node.report_health("s", "a", true);
    assert_eq!(node.after_crash(&objects).unwrap().table_backends().len(), 1);
    assert_eq!(node.after_power_loss(&objects).table_backends(), []);
}

#[test]
fn keepaliveds_master_outlasts_a_restart_but_not_a_reboot() {
    let objects = format!(
        "{WEB_TOML}parent = \"nowhere\"\ngateway = \"10.0.9.2\"\n[[service]]\nname = \"s\"\n\
         network = \"web\"\nvip = \"10.0.9.100\"\nports = [80]\nkeepalived = \"web\"\n"
    );
    let node = TestDaemon::new(&objects);
    KEEPALIVED_MASTERS.store(&node.directory.path().join("state"), &["web"]).unwrap();
    // As after a reload, keepalived has the FIFO open and says nothing.
    let holds_vips = |mut node: TestDaemon| {
        let fifo = node.directory.path().join("state/keepalived.fifo");
        let _writer = fs::File::options().read(true).write(true).open(fifo).unwrap();
        let state = node.directory.path().join("state");
        node.daemon.failover = failover::Failover::restore(&state).unwrap();
        node.daemon.maintain_lans().unwrap();
        node.daemon.local.model().holds_vips("s")
    };
    assert!(holds_vips(node.after_crash(&objects).unwrap()));
    assert!(!holds_vips(node.after_power_loss(&objects)));
}
