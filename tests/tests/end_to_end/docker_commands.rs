//! Runs common `docker network create` command lines unmodified, on a host without a heddle
//! configuration file. The results are compared with Docker's built-in drivers where the kernel
//! supports those.

use tests::prelude::*;

/// A command that starts an HTTP server on port 80, which replies with the client's address.
const START_SERVER: &str = "busybox httpd -p 0.0.0.0:80 -h /tmp/image/www";
/// A command that creates the namespace `lan` at 192.168.57.1, connected by a veth to the host's
/// `eth2`.
const CREATE_LAN: &str = "ip netns add lan && ip link add eth2 up type veth peer name eth0 netns lan && \
                   ip -n lan link set eth0 up && ip -n lan address add 192.168.57.1/24 dev eth0";
const BRIDGE_ARGS: &str = "-o com.docker.network.bridge.name=brnet brnet";

fn start() -> Testbed<Lan<2>> {
    let testbed = Testbed::<Lan<2>>::lan();
    let host = &testbed.hosts[0];
    host.start_heddle();
    host.start_docker();
    host.run(&format!("{CREATE_LAN} && {START_SERVER} && ip netns exec lan {START_SERVER}"));
    testbed
}

/// The routes of the container `web`, and the source address that the server sees for each pair of
/// client and URL.
fn probe_report(host: &Machine, requests: &[(&str, &str)]) -> String {
    host.retry("docker exec web wget -qO- 127.0.0.1");
    let mut report = host.run("docker exec web ip route | sed 's/ *$//'");
    for (client, url) in requests {
        let reply = host.try_run(&format!("{client} timeout 4 busybox wget -qO- {url}")).stdout;
        let reply = String::from_utf8_lossy(&reply);
        report +=
            &format!("\n{client} {url}: {}", reply.split_whitespace().nth(1).unwrap_or("none"));
    }
    report
}

const IN_CONTAINER: &str =
    "nsenter --net=$(docker inspect -f '{{.NetworkSettings.SandboxKey}}' web)";
const ON_LAN_HOST: &str = "ip netns exec lan";

#[test]
fn a_named_bridge_behaves_like_dockers_bridge() {
    let testbed = start();
    let host = &testbed.hosts[0];
    let [expected, actual] = ["bridge", "heddle"].map(|driver| {
        host.run(&format!("docker network create -d {driver} {BRIDGE_ARGS}"));
        let gateway =
            host.run("docker network inspect -f '{{(index .IPAM.Config 0).Gateway}}' brnet");
        host.run(&format!("ip address show brnet | grep 'inet {gateway}/16'"));
        host.run(&format!("docker run --rm --network brnet web wget -qO- {gateway}"));
        host.run("docker run --rm --network brnet web ping -c 1 192.0.2.1");
        host.run("docker network rm brnet && ! ip link show brnet");
        let gateway_flag = "--aux-address DefaultGatewayIPv4=192.168.57.1";
        [gateway_flag, ""]
            .map(|router| observe_bridge_with_lan_host(host, driver, router))
            .join("\n")
    });
    assert_contains(&expected, "lan 192.168.57.32: 192.168.57.1\n");
    assert_eq!(actual, expected);
    let create = "docker network create -d heddle -o com.docker.network.bridge.name=eth2 x";
    assert_contains(&host.error_of(create), "did not create");
}

fn observe_bridge_with_lan_host(host: &Machine, driver: &str, router: &str) -> String {
    host.run(&format!(
        "docker network create -d {driver} --subnet=192.168.57.0/24 --ip-range=192.168.57.32/28 \
         --gateway=192.168.57.11 {router} {BRIDGE_ARGS} && brctl addif brnet eth2 && ip -n lan neighbour flush all"
    ));
    host.run("docker run -d --name web --network brnet -p 8080:80 web");
    host.retry(&format!("{ON_LAN_HOST} busybox ping -c 1 -W 1 192.168.57.32"));
    if driver == "heddle" {
        host.kill_and_wait("heddle", "KILL");
        host.start_heddle();
    }
    let requests = [
        (ON_LAN_HOST, "192.168.57.32"),
        (ON_LAN_HOST, "192.168.57.11"),
        (IN_CONTAINER, "192.168.57.1"),
        (IN_CONTAINER, "192.168.57.11"),
        ("", "192.168.57.1"),
        ("", "192.168.57.32"),
    ];
    let report = probe_report(host, &requests);
    if router.is_empty() {
        host.run(&format!("{ON_LAN_HOST} timeout 10 busybox wget -qO- 192.168.57.11:8080"));
    }
    host.run("docker rm --force web && docker network rm brnet && ! ip link show brnet");
    report
}

#[test]
fn macvlan_and_ipvlan_networks_share_the_nic_of_the_underlay() {
    let testbed = start();
    let [host, peer] = &testbed.hosts;
    let [expected, actual] = ["macvlan", "heddle"].map(|driver| {
        host.run(&format!(
            "docker network create -d {driver} --subnet=192.168.57.0/24 --gateway=192.168.57.1 -o parent=eth2 lan && \
             ip -n lan neighbour flush all && docker run -d --name web --network lan web"
        ));
        let report = probe_report(host, &[(ON_LAN_HOST, "192.168.57.2"), (IN_CONTAINER, "192.168.57.1")]);
        host.run("docker rm --force web && docker network rm lan");
        report
    });
    assert_contains(&expected, "lan 192.168.57.2: 192.168.57.1\n");
    assert_eq!(actual, expected);

    // The kernel may lack VLAN devices, so heddle endpoints on the other host act as the routers of
    // the VLANs.
    peer.start_heddle();
    for vlan in [10, 20] {
        peer.run(&format!(
            "heddle network create v{vlan} --driver vlan --parent eth0 --vlan {vlan} --subnet 10.1.{vlan}.0/24 && \
             ip netns add r{vlan} && \
             heddle endpoint create r{vlan} --network v{vlan} --netns r{vlan} --address 10.1.{vlan}.1"
        ));
    }
    host.run(
        "docker network create -d heddle --subnet=10.1.10.0/24 --gateway=10.1.10.1 -o parent=eth0.10 mcvlan10 && \
         docker network create -d heddle --subnet=10.1.20.0/24 -o parent=eth0.20 -o ipvlan_mode=l2 ipvlan20",
    );
    for (vlan, network, mac_of) in [(10, "mcvlan10", IN_CONTAINER), (20, "ipvlan20", "")] {
        host.run(&format!("docker run -d --name web --network {network} web"));
        assert!(probe_report(host, &[]).contains(&format!("default via 10.1.{vlan}.1 dev eth0")));
        let report =
            peer.run(&format!("ip netns exec r{vlan} timeout 10 busybox wget -qO- 10.1.{vlan}.2"));
        assert!(report.ends_with(&format!(" 10.1.{vlan}.1")), "{report}");
        let mac = host.run(&format!("{mac_of} ip -brief link show eth0 | awk '{{print $3}}'"));
        peer.run(&format!("ip -n r{vlan} neighbour show 10.1.{vlan}.2 | grep {mac}"));
        host.run(&format!("docker rename web c{vlan}"));
    }

    // The same NIC also carries an overlay and a published port.
    let token = host.run("heddle cluster init && heddle cluster token");
    peer.run(&format!("heddle cluster join {token} 192.0.2.11"));
    host.run(
        "docker network create -d heddle --ipam-driver heddle --ipam-opt name=shared shared && \
         docker run -d --name web --network shared -p 8080:80 web",
    );
    let address =
        host.run("docker inspect -f '{{.NetworkSettings.Networks.shared.IPAddress}}' web");
    peer.retry("ip netns add client; heddle endpoint create client --network shared --netns client --kind veth");
    peer.retry(&format!("ip netns exec client timeout 3 busybox wget -qO- {address}"));
    assert!(peer.retry("timeout 3 busybox wget -qO- 192.0.2.11:8080").ends_with(" 192.0.2.12"));
    host.run("heddle upgrade");
    for vlan in [10, 20] {
        peer.run(&format!("ip netns exec r{vlan} timeout 10 busybox wget -qO- 10.1.{vlan}.2"));
    }
    host.run("heddle show ports | grep '^eth0:parent ' && heddle show ports | grep '^eth0 '");
    host.run("docker rm --force c10 c20 && docker network rm mcvlan10 ipvlan20");
    let filters = host.run("tc filter show dev eth0 ingress; tc filter show dev eth0 egress");
    assert_eq!(filters, "");
    host.remove_containers();
}
