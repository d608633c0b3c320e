//! Runs the commands of `docs/guide/balancer.md`.

use super::*;

#[test]
fn two_machines_are_balanced_with_snat_and_by_direct_routing() {
    let testbed = Testbed::<Lan<5>>::lan();
    let balancer = &testbed.hosts[0];
    set_up(balancer);
    let explain = "heddle explain tcp 192.0.2.15 192.0.2.100:80";
    assert_eq!(run_section(&testbed.hosts, BALANCER_PAGE, "Balance machines"), [5]);
    assert_contains(&balancer.run(explain), "nat      192.0.2.2:");
    assert_eq!(run_section(&testbed.hosts, BALANCER_PAGE, "Keep the client's address"), [4]);
    assert!(!balancer.run(explain).contains("nat      "));
    assert_healthy(balancer, CONFIG);
}

#[test]
fn clients_on_a_lan_reach_the_healthy_backends_of_a_vip() {
    let testbed = Testbed::<Lan<2>>::lan();
    testbed.add_cable([(0, "eth1"), (1, "eth1")]);
    set_up(&testbed.hosts[0]);
    let page = read(BALANCER_PAGE);
    let (start, failure) = section(&page, "A VIP on the LAN").split_once("\nAfter three").unwrap();
    assert_eq!(run_page(&testbed.hosts, start), [4]);
    assert_healthy(&testbed.hosts[0], CONFIG);
    assert_eq!(run_page(&testbed.hosts, failure), [2]);
}

/// `host-e` is the switch of the servers' LAN, and the hosts' router is the client.
#[test]
fn a_pair_of_balancers_is_the_gateway_of_its_servers() {
    let testbed = Testbed::<Lan<5>>::lan();
    let [first, _, _, _, switch] = &testbed.hosts;
    let (router, vip) = (&testbed.router, (ip("192.0.2.100"), 80));
    switch.run("ip link add back up type bridge");
    for number in 0..4 {
        testbed.add_cable([(number, "eth1"), (4, &format!("port{number}"))]);
        switch.run(&format!("ip link set port{number} master back"));
    }
    for (server, address) in testbed.hosts[2..].iter().zip(["10.0.1.13", "10.0.1.14"]) {
        server.run(&format!(
            "ip link del eth0 && ip address add {address}/24 dev eth1 && mkdir /tmp/cgi-bin && \
             printf '#!/bin/sh\\necho\\necho $REMOTE_ADDR' > /tmp/cgi-bin/index.cgi && \
             chmod +x /tmp/cgi-bin/index.cgi && busybox httpd -p 0.0.0.0:80 -h /tmp"
        ));
    }
    serve(router, 80, 9);
    concurrently(&testbed.hosts[..2], set_up);
    assert_eq!(run_section(&testbed.hosts, BALANCER_PAGE, "With a cluster"), [3]);
    assert_eq!(run_section(&testbed.hosts, BALANCER_PAGE, "A pair as"), [4]);
    let wait_for_holder = |holder| {
        wait_within("the servers go through the holder", CONVERGENCE_TIMEOUT, || {
            let stream =
                testbed.netns(2).connect_tcp((ip("192.0.2.1"), 80), Duration::from_secs(1));
            stream.is_ok_and(|mut stream| read_banner(&mut stream) == (9, ip(holder)))
        });
        let mut stream = wait_for_server(router, vip);
        stream.write_all(b"GET / HTTP/1.0\r\n\r\n").unwrap();
        assert!(io::read_to_string(stream).unwrap().ends_with("192.0.2.1\n"));
    };
    wait_for_holder("192.0.2.11");
    first.run("ip link set eth0 down && ip link set eth1 down");
    wait_for_holder("192.0.2.12");
}
