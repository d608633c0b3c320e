//! Maintenance and repair of clusters, on hosts with their own disks and default paths.

mod clocks;
mod copies;
mod doctor;
mod page;
mod recovery;
mod rotation;

use api::show::cluster::View;
use tests::prelude::*;

const STATE_DIRECTORY: &str = "/var/lib/heddle";

/// Starts heddle on `N` hosts, without forming a cluster.
fn start_hosts<const N: usize>() -> Testbed<Lan<N>> {
    let testbed = Testbed::lan();
    for host in &testbed.hosts {
        host.run("heddle setup");
        host.start_heddle();
    }
    testbed
}

/// Forms a cluster in which the first host is a manager and the next hosts have `roles`. Each runs
/// a web server in the encrypted network `web`, behind a service that the last host creates.
fn deploy_service<const N: usize>(testbed: &Testbed<Lan<N>>, roles: &[&str]) {
    let hosts = &testbed.hosts[..=roles.len()];
    hosts[0].run("heddle cluster init");
    for (host, role) in hosts[1..].iter().zip(roles) {
        host.run(&join_command(&hosts[0], role));
        assert_eq!(voters(host).contains(&host.run("hostname")), *role == "manager");
    }
    hosts[0].run("heddle network create web --driver overlay --subnet 10.0.9.0/24 --encrypted");
    let mut service = "heddle service create frontend --network web --port 8080:80".to_owned();
    for (number, host) in hosts.iter().enumerate() {
        add_web_server(host, &format!("web-{number}"), "web");
        service += &format!(" --backend web-{number}");
    }
    hosts[roles.len()].run(&service);
    hosts.iter().for_each(|host| wait_for_backends(host, hosts.len()));
}

fn join_command(first: &Machine, role: &str) -> String {
    format!("heddle cluster join {} 192.0.2.11", first.run(&format!("heddle cluster token {role}")))
}

/// Starts a web server that replies with its name. Returns its address.
fn add_web_server(host: &Machine, name: &str, network: &str) -> String {
    host.retry(&format!("heddle network inspect {network}"));
    host.run(&format!(
        "ip netns add {name} && mkdir /tmp/{name} && echo {name} > /tmp/{name}/index.html && \
         heddle endpoint create {name} --network {network} --netns {name} && \
         ip netns exec {name} busybox httpd -h /tmp/{name}"
    ));
    host.run(&format!("ip -n {name} -4 -br address show eth0 | grep -o '[0-9.]*/' | tr -d /"))
}

/// Waits until 24 consecutive requests to a host's published port succeed and reach `count`
/// backends.
fn wait_for_backends(host: &Machine, count: usize) {
    host.retry(&format!(
        "for i in $(seq 24); do timeout 1 busybox wget -qO- 127.0.0.1:8080 || exit; done | \
         sort -u | wc -l | grep -x {count}"
    ));
}

/// Waits until one web server's namespace can fetch a page from `address`, and returns the page.
fn wait_for_fetch(host: &Machine, from: &str, address: &str) -> String {
    host.retry(&format!("ip netns exec {from} timeout 1 busybox wget -qO- {address}"))
}

fn status(host: &Machine) -> View {
    serde_json::from_str(&host.run("heddle cluster status --json")).unwrap()
}

fn voters(host: &Machine) -> Vec<String> {
    let members = status(host).members.into_iter();
    members.filter(|member| member.decides).map(|member| member.name).collect()
}

fn wait_for_voters(host: &Machine, names: &[&str]) {
    wait_within("the voters are known", CONVERGENCE_TIMEOUT, || voters(host) == names);
}

/// Creates an overlay, and returns its subnet.
fn create_network(host: &Machine, name: &str) -> String {
    host.run(&format!("heddle network create {name} --driver overlay"));
    subnet(host, name)
}

fn subnet(host: &Machine, network: &str) -> String {
    host.retry(&format!("heddle network ls | grep '^{network} ' | grep -o '[0-9.]*/24'"))
}

fn wait_for_log(host: &Machine, text: &str) {
    host.retry(&format!("grep -F \"{text}\" /var/log/heddle"));
}

/// Stops the background `ping`, and asserts that every request got a reply, except possibly the
/// last one, which may be in flight.
fn stop_ping_without_loss(host: &Machine) {
    host.kill_and_wait("ping", "INT");
    let summary = host.run("grep transmitted /var/log/ping");
    let ping_counts: Vec<u64> = summary.split(' ').filter_map(|word| word.parse().ok()).collect();
    assert!(ping_counts[0] > 10 && ping_counts[0] - ping_counts[1] <= 1, "{summary}");
}
