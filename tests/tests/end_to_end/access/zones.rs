//! The zones and directions of rules, on a LAN with a public IPv6 prefix.

use tests::prelude::*;

const FAR: &str = "2001:db8:99::1";
const PORT: u16 = 80;

/// A host with the network `net`, and a router that serves at [`FAR`] and its own addresses.
fn start(network_flags: &str) -> Testbed<Lan<1>> {
    let testbed = Testbed::<Lan<1>>::lan();
    let [host] = &testbed.hosts;
    testbed.router.sh(&format!("ip link set lo up; ip address add {FAR} dev lo"));
    serve(&testbed.router, PORT, 0);
    host.run("heddle setup");
    host.start_heddle();
    host.run(&format!(
        "heddle network create net --driver bridge --subnet 10.63.0.0/24 --subnet fd00:63::/64 {network_flags}"
    ));
    testbed
}

fn add_endpoint(host: &Machine, name: &str, flags: &str) -> Netns {
    host.run(&format!(
        "ip netns add {name} && heddle endpoint create {name} --network net --kind veth --netns {name} {flags}"
    ));
    Netns::open(host.path_via_proc(&format!("/run/netns/{name}"))).unwrap()
}

fn wait_for_denial(host: &Machine, name: &str, client: &Netns, server: &str) {
    wait_until("the connection is denied", || {
        !client.can_connect((ip(server), PORT), Duration::from_millis(200))
            && host.run(&format!("heddle observe --recent --denied {name}")).contains(server)
    });
}

#[test]
fn the_internet_excludes_the_lans_public_prefix() {
    let testbed = start("");
    let [host] = &testbed.hosts;
    let allowing = add_endpoint(host, "allowing", "--acl 'allow any to @internet'");
    let denying = add_endpoint(host, "denying", "--acl 'deny any to @private; allow all'");
    let free = add_endpoint(host, "free", "");
    // As with SLAAC, and as with DHCPv6.
    for (lan, own) in [("2001:db8:50::", "1/64"), ("2001:db8:51::", "1/128")] {
        let neighbor = &format!("{lan}fe");
        testbed.router.sh(&format!("ip address add {neighbor}/64 dev lan nodad"));
        host.run(&format!(
            "ip route add {lan}/64 dev eth0 metric 9 && ip address add {lan}{own} dev eth0 nodad && \
             ip route replace {FAR} via {neighbor}"
        ));
        wait_for_server(&free, (neighbor, PORT));
        for (name, client) in [("allowing", &allowing), ("denying", &denying)] {
            wait_for_server(client, (ip(FAR), PORT));
            wait_for_denial(host, name, client, neighbor);
        }
    }
    // As after a router advertisement of a prefix without the flag for autoconfiguration.
    let neighbor = "2001:db8:52::fe";
    testbed.router.sh(&format!("ip address add {neighbor}/64 dev lan nodad"));
    host.run("ip route add 2001:db8:52::/64 dev eth0 proto ra");
    wait_for_server(&free, (ip(neighbor), PORT));
    for (name, client) in [("allowing", &allowing), ("denying", &denying)] {
        wait_for_denial(host, name, client, neighbor);
    }
}

#[test]
fn a_networks_rule_has_to_state_its_direction_and_opens_only_that() {
    let testbed = start("--acl 'allow any'");
    let [host] = &testbed.hosts;
    let server = add_endpoint(host, "server", "--address 10.63.0.9");
    let client = add_endpoint(host, "client", "--acl 'allow tcp to server:80 # only this'");
    serve(&server, PORT, 0);
    wait_for_server(&server, (ip("192.0.2.1"), PORT));
    let rule = "allow in tcp from any port 80";
    let error = host.error_of("heddle network update net --acl 'allow tcp from any port 80'");
    assert_contains(&Vec::from_iter(error.split_whitespace()).join(" "), rule);

    host.run(&format!("heddle network update net --acl '{rule}'"));
    wait_for_denial(host, "server", &server, "192.0.2.1");
    wait_for_server(&client, (ip("10.63.0.9"), PORT));
}
