//! Tests `heddle setup --pod-range` and the CNI configuration that the daemon writes, without running Kubernetes.

use tests::prelude::*;

use crate::tutorial::FAKE_SYSTEMD;

const SETUP_COMMAND: &str = "heddle setup --pod-range 10.240.0.0/12";
const CNI_CONFIG: &str = "/etc/cni/net.d/10-heddle.conflist";

/// Attaches a new network namespace as a runtime would, and prints its address.
const ADD_POD: &str = r#"
    ip netns add pod
    echo '{"cniVersion": "1.0.0", "name": "pods", "type": "heddle", "driver": "overlay"}' |
        CNI_COMMAND=ADD CNI_CONTAINERID=pod CNI_NETNS=/run/netns/pod CNI_IFNAME=eth0 /opt/cni/bin/heddle > /dev/null &&
        ip -netns pod -brief -4 address show eth0 | grep -o '10[0-9.]*'
"#;

#[test]
fn the_cni_configuration_exists_only_while_the_node_can_serve_pods() {
    let testbed = Testbed::<Lan<2>>::lan();
    let [first, second] = &testbed.hosts;
    for host in &testbed.hosts {
        host.run(FAKE_SYSTEMD);
        host.run("rm -rf /etc/cni && mount -t tmpfs tmpfs /opt");
    }
    let assert_not_ready = |host: &Machine, reason: &str| {
        host.retry(&format!("grep 'not ready for pods.*{reason}' /var/log/heddle"));
        host.run(&format!("test ! -e {CNI_CONFIG}"));
    };
    let encrypted = format!("{SETUP_COMMAND} --encrypted");
    first.run("mkdir -p /etc/cni/net.d && touch /etc/cni/net.d/10-flannel.conflist");
    assert_contains(&first.run(&encrypted), "remove /etc/cni/net.d/10-flannel.conflist");
    assert_not_ready(first, "in no cluster");
    first.run("heddle cluster init");
    first.retry(&format!("cmp /etc/heddle/heddle.conflist {CNI_CONFIG}"));

    second.run(SETUP_COMMAND);
    second.run(&format!("heddle cluster join {} 192.0.2.11", first.run("heddle cluster token")));
    assert_not_ready(second, "`encrypted` differs");
    assert_eq!(second.try_run(&encrypted).status.code(), Some(2), "the file has other settings");
    second.run("sed -i 's/^encrypted = false/encrypted = true/' /etc/heddle/heddle.toml");
    second.run("heddle stop && while pgrep -x heddle; do sleep 0.1; done");
    second.run(&encrypted);
    second.retry(&format!("test -e {CNI_CONFIG}"));

    // A node without pods must reach the pods of other nodes, because the API server may run on it.
    first.retry(&format!("busybox ping -c 1 -W 1 {}", second.run(ADD_POD)));

    second.run("heddle cluster leave");
    second.retry(&format!("test ! -e {CNI_CONFIG}"));
    first.run("heddle stop --detach");
    first.retry(&format!("test ! -e {CNI_CONFIG}"));
}

#[test]
fn setup_adds_the_pod_network_to_an_existing_config_unless_the_ranges_overlap() {
    let testbed = Testbed::<Lan<1>>::lan();
    let [host] = &testbed.hosts;
    host.run("mount -t tmpfs tmpfs /opt && heddle setup && cp /etc/heddle/heddle.toml /tmp/before");
    let setup_output = host.try_run(SETUP_COMMAND);
    assert_contains(&String::from_utf8_lossy(&setup_output.stderr), "overlaps 10.240.0.0/16");
    host.run("cmp /etc/heddle/heddle.toml /tmp/before && test ! -e /opt/cni");
    for _ in 0..2 {
        host.run("heddle setup --pod-range 10.244.0.0/16");
        host.run("heddle check");
        assert_eq!(host.run("grep -c '^name' /etc/heddle/heddle.toml"), "2");
    }
}
