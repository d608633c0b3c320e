//! Connections from containers to the outside.

use super::probe::Transport::{Raw, Tftp};
use super::server::TFTP_PORT;
use super::*;

#[test]
fn egress_nat_preserves_source_ports_and_passes_raw_ip_and_related_tftp_flows() {
    compare_with_bridges(|setup| {
        server::start_raw(setup.netns("outside"), "outside");
        server::start_tftp(setup.netns("outside"), "outside");
        let (egress, tftp) = (probe("a", OUTSIDE, PORT), probe("a", OUTSIDE, TFTP_PORT).over(Tftp));
        setup.check(&[
            egress.over(Tcp).source_port(700).reaches("outside", AddressAndPort(HOST)),
            egress.over(Udp).source_port(5060).reaches("outside", AddressAndPort(HOST)),
            probe("a", OUTSIDE, 0).over(Raw).reaches("outside", Address(HOST)),
            // Without conntrack's TFTP helper, the reply belongs to no connection.
            tftp.source_port(6901).expect_blocked(),
        ]);
        setup.nft(TFTP_HELPER);
        setup.check(&[tftp.reaches("outside", Address(HOST))]);
    });
}

#[test]
fn egress_replies_are_not_misdelivered_if_the_source_port_is_a_published_port() {
    compare_with_bridges(check_published_source_ports);
}

/// With `direct_return`, AF_XDP takes packets for published ports before the kernel's conntrack
/// sees them.
#[test]
fn egress_replies_are_not_misdelivered_to_a_published_port_with_af_xdp() {
    let underlay = "[underlay]\ndevice = \"wan\"\nio = \"af_xdp\"\ndirect_return = true";
    let mut setup = HostSetup::start(Plan::pair("").host(underlay));
    setup.publish("a", None, 8080);
    eventually("the underlay uses AF_XDP", || {
        let underlay = setup.testbed.port_of_kind("underlay")?;
        (underlay.io?.starts_with("af_xdp") && underlay.state == State::Serving).then_some(())
    });
    check_published_source_ports(&mut setup);
}

#[test]
fn the_retired_key_underlay_masquerade_leaves_nat_to_the_kernel() {
    let underlay = "[underlay]\ndevice = \"wan\"\nio = \"af_xdp\"\nmasquerade = true";
    let mut setup = HostSetup::start(Plan::pair("").host(underlay));
    // A NAT of heddle's own would rewrite source port 700, and take the replies to port 65000.
    let egress = probe("a", OUTSIDE, PORT).reaches("outside", AddressAndPort(HOST));
    setup.check(&[700, 65_000].map(|port| egress.source_port(port)));
}

#[test]
fn without_masquerading_egress_keeps_its_source_and_ingress_is_blocked() {
    let mut setup = HostSetup::start(Plan::pair("masquerade = false"));
    setup.check(&[
        probe("a", OUTSIDE, PORT).reaches("outside", Address(address(1, 2))),
        probe("outside", address(1, 2), PORT).expect_blocked(),
    ]);
}

/// `b` connects from ports that `a` has published. [`HostSetup::check`] fails if `a` receives a
/// reply.
fn check_published_source_ports(setup: &mut HostSetup) {
    // The first port is below the range of ephemeral ports, and the second is within that range.
    let ports = [5000, 50_000];
    for port in ports {
        setup.publish("a", None, port);
    }
    let inbound = ports.map(published_probe);
    setup.check(&inbound);
    setup.check(&ports.map(|port| egress("b").source_port(port)));
    setup.check(&inbound);
}

/// A server keeps sending on a UDP flow while the client's address is given to another container.
#[test]
fn a_reused_address_receives_no_replies_for_its_previous_owner() {
    type Change = fn(&mut HostSetup, IpAddr);
    let reused_in_its_network: Change = |setup, address| {
        setup.testbed.remove("endpoints", "old").unwrap();
        setup.add_endpoint("first", "new", &[address]);
    };
    let route_goes_to_another_network: Change = |setup, address| {
        setup.add_network("second", "new", &[address]);
        setup.testbed.remove("endpoints", "old").unwrap();
        setup.testbed.remove("networks", "first").unwrap();
    };
    for change in [reused_in_its_network, route_goes_to_another_network] {
        let (mut setup, address) = (HostSetup::start(Plan::pair("")), [10, 201, 1, 67].into());
        setup.add_network("first", "old", &[address]);
        let bind =
            |setup: &HostSetup, name, ip| setup.netns(name).udp_receiver((ip, 5060), TIMEOUT);
        let server = bind(&setup, "outside", OUTSIDE[0]);
        bind(&setup, "old", address).send_to(b"old", (OUTSIDE[0], 5060)).unwrap();
        let (_, old_source) = server.recv_from(&mut [0; 8]).unwrap();
        change(&mut setup, address);
        let new_socket = bind(&setup, "new", address);
        server.send_to(b"for old", old_source).unwrap();
        // A reply on the new container's own flow takes the same path later, so a misdelivered
        // datagram would arrive before it.
        let new_server = setup.netns("outside").udp_receiver((OUTSIDE[0], 5061), TIMEOUT);
        new_socket.send_to(b"new", (OUTSIDE[0], 5061)).unwrap();
        new_server.send_to(b"for new", new_server.recv_from(&mut [0; 8]).unwrap().1).unwrap();
        let mut received = [0; 7];
        new_socket.recv(&mut received).unwrap();
        assert_eq!(String::from_utf8_lossy(&received), "for new");
    }
}

const TFTP_HELPER: &str = r#"table inet helpers {
    ct helper tftp {
        type "tftp" protocol udp
        l3proto inet
    }
    chain prerouting {
        type filter hook prerouting priority filter
        udp dport 69 ct helper set "tftp"
    }
}"#;
