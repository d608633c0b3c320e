//! Domain rules under an engine with its own mount namespace, such as snap's Docker.

use tests::prelude::*;

use super::internet::Internet;

/// Keeps a mount namespace across the engine's restarts, as snapd does.
const MOUNT_NAMESPACE: &str = "unshare --mount --propagation slave sleep infinity";

fn start_engine(host: &Machine) {
    host.retry("pgrep -x sleep | grep -x $(cat /run/mounts.pid)");
    let enter = "nsenter --mount --target $(cat /run/mounts.pid)";
    host.spawn("dockerd", &format!("{enter} dockerd --storage-driver=vfs --live-restore"));
    host.retry("docker version");
}

/// Waits until a container reaches a site.
fn fetch(host: &Machine, site: &str) {
    host.retry(&format!("timeout 10 docker exec app wget -qO- {site} | grep outside"));
}

#[test]
fn domain_rules_work_and_outlast_restarts_of_heddle_and_the_engine() {
    let testbed = Testbed::<Lan<1>>::lan();
    let internet = Internet::for_lan(&testbed);
    let [host] = &testbed.hosts;
    host.run("heddle setup && sed -i /^swarm_setup/d /etc/heddle/heddle.toml");
    host.start_heddle();
    host.spawn("mounts", MOUNT_NAMESPACE);
    start_engine(host);
    host.import_image();
    host.run("docker network create -d heddle net");
    let rules = "driver-opt=acl=allow tcp to domain:*.example.org,driver-opt=dns_filter=true";
    host.run(&format!("docker run -d --name app --network 'name=net,{rules}' web"));
    let key = host.run("docker inspect -f '{{.NetworkSettings.SandboxKey}}' app");
    assert_ne!(host.run(&format!("stat -f -c %T {key}")), "nsfs", "the sandbox is hidden");
    fetch(host, "www.example.org");

    host.kill_and_wait("dockerd", "TERM");
    start_engine(host);
    host.kill_and_wait("heddle", "KILL");
    host.start_heddle();
    // The rule has not yet allowed this site's address.
    fetch(host, "a.b.example.org");
    assert_contains(&host.error_of("docker exec app wget -qO- example.net"), "bad address");
    assert_eq!(internet.queries_with("example.net"), [""; 0]);
    host.remove_containers();
}
