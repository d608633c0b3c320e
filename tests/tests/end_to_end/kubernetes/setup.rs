//! Tests `heddle setup --pod-range` and the CNI configuration that the daemon writes, without
//! running Kubernetes.

use tests::prelude::*;

use crate::tutorial::FAKE_SYSTEMD;

const SETUP_COMMAND: &str = "heddle setup --pod-range 10.240.0.0/12";
const CNI_CONFIG: &str = "/etc/cni/net.d/10-heddle.conflist";

/// Attaches a new network namespace, `$pod`, as a runtime would, and prints its address.
const ADD_POD: &str = r#"
    ip netns add ${pod:=pod}
    echo '{"cniVersion": "1.0.0", "name": "pods", "type": "heddle", "driver": "overlay"}' |
        CNI_COMMAND=ADD CNI_CONTAINERID=$pod CNI_NETNS=/run/netns/$pod CNI_IFNAME=eth0 /opt/cni/bin/heddle > /dev/null &&
        ip -netns $pod -brief -4 address show eth0 | grep -o '10\.[0-9.]*'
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
    let has_status =
        |path: &str| first.try_run(&format!("{path} | grep -F 1.1.0")).status.success();
    assert_eq!(
        has_status(&format!("cat {CNI_CONFIG}")),
        has_status("CNI_COMMAND=VERSION /usr/lib/cni/portmap"),
        "the runtime would pass that version to portmap"
    );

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

/// Replaces Debian's `portmap` with one that has CNI 1.1, and configures containerd.
const INSTALL_PORTMAP: &str = r#"
    mount -t tmpfs tmpfs /opt && mount -t tmpfs tmpfs /usr/lib/cni && rm -rf /etc/cni
    mkdir -p /opt/cni/bin /etc/cni/net.d
    cat > /opt/cni/bin/portmap <<'END'
#!/bin/sh
[ $CNI_COMMAND != VERSION ] || echo '{"supportedVersions": ["1.0.0", "1.1.0"]}'
END
    chmod +x /opt/cni/bin/portmap
    cat > /tmp/containerd.toml <<'END'
version = 3
plugins."io.containerd.cri.v1.images".snapshotter = "native"
plugins."io.containerd.cri.v1.runtime".cni.bin_dirs = ["/opt/cni/bin"]
END
"#;

/// Prints the runtime's conditions as a kubelet gets them, by an empty gRPC message.
const RUNTIME_STATUS: &str = r#"printf '\0\0\0\0\0' |
    curl --silent --http2-prior-knowledge --unix-socket /run/containerd/containerd.sock --data-binary @- \
        -H 'Content-Type: application/grpc' http://localhost/runtime.v1.RuntimeService/Status | tr -cd '[:print:]'"#;

#[test]
fn the_runtime_reports_a_node_whose_heddle_is_down_or_out_of_addresses() {
    let testbed = Testbed::<Lan<1>>::lan();
    let [host] = &testbed.hosts;
    let wait_for_network = |error: Option<&str>| {
        within(&format!("the network's error is {error:?}"), CONVERGENCE_TIMEOUT, || {
            let status = host.run(RUNTIME_STATUS);
            let is_ready =
                status.contains("NetworkReady") && !status.contains("NetworkPluginNotReady");
            error.map_or(is_ready, |error| status.contains(error)).then_some(())
        });
    };
    host.run(FAKE_SYSTEMD);
    host.run(INSTALL_PORTMAP);
    host.run("heddle setup --pod-range 10.244.0.0/29 && heddle cluster init");
    host.spawn("containerd", "containerd --config /tmp/containerd.toml");
    host.retry("ctr version");
    wait_for_network(None);

    host.run("heddle stop && while pgrep -x heddle; do sleep 0.1; done");
    wait_for_network(Some("is it running?"));
    host.start_heddle();
    wait_for_network(None);

    let add_pod = |number| host.try_run(&format!("pod=pod{number}\n{ADD_POD}"));
    assert!((0..8).any(|number| !add_pod(number).status.success()), "the range is used up");
    wait_for_network(Some("address"));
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
