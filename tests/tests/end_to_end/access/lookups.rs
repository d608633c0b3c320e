//! The lookups of containers whose rules allow no outside destination.

use hickory_proto::rr::RecordType;
use tests::prelude::*;

use super::compose::Site;
use super::docker::netns_of;
use super::projects::probe::resolve;

#[test]
fn no_name_leaves_a_container_without_a_way_out() {
    let site = Site::new("");
    let host = site.host();
    host.run(
        "docker network create -d heddle --subnet 10.63.0.0/24 net && docker network create own &&
         docker network create -d heddle open && docker network create -d heddle --internal closed",
    );
    let start = |name: &str, options: &str| {
        let network = format!("--network 'name=net,driver-opt=acl={options}'");
        host.run(&format!("docker run -d --name {name} --stop-signal KILL {network} web"));
        netns_of(host, name)
    };
    let resolves = |client: &Netns, name| resolve(client, name, RecordType::A, TIMEOUT).is_some();
    let denied = start("denied", "deny any");
    let server = start("server", "allow tcp from any port 80; allow tcp to denied");
    let kept = start("kept", "deny any,driver-opt=dns_filter=false");
    let outgoing = start("outgoing", "allow tcp to 203.0.113.5");
    host.run("docker network connect closed denied");
    for client in [&denied, &server] {
        assert!(resolves(client, "kept") && !resolves(client, "www.example.org"));
        client.sh("dig +tcp www.example.org @127.0.0.11 | grep NXDOMAIN");
        client.sh("dig www.example.org @10.63.0.1 | grep NXDOMAIN");
    }
    assert!(resolves(&kept, "example.org") && resolves(&outgoing, "example.org"));
    host.retry("heddle observe --recent --denied server | grep www.example.org");

    for network in ["open", "own"] {
        host.run(&format!("docker network connect {network} denied"));
        wait_until("the other network leads outside", || resolves(&denied, "example.org"));
        host.run(&format!("docker network disconnect {network} denied"));
        wait_until("the container is closed again", || !resolves(&denied, "example.org"));
    }
    assert_eq!(site.internet.queries_with("www"), [""; 0]);
}
