//! Connections from containers to the outside.

use std::net::{IpAddr, UdpSocket};

use tests::{PATIENCE, Plan, eventually};

use super::probe::Source::{Address, AddressAndPort};
use super::probe::Transport::{Raw, Tcp, Tftp, Udp};
use super::probe::probe;
use super::server::{self, TFTP_PORT};
use super::site::{HOST, OUTSIDE, PORT, Site, address, compare};

#[test]
fn egress_keeps_source_ports_and_carries_other_protocols_and_related_flows() {
    compare(|site| {
        server::start_raw(site.netns("outside"), "outside");
        server::start_tftp(site.netns("outside"), "outside");
        let (plain, tftp) = (probe("a", OUTSIDE, PORT), probe("a", OUTSIDE, TFTP_PORT).by(Tftp));
        site.check(&[
            plain.by(Tcp).source_port(700).reaches("outside", AddressAndPort(HOST)),
            plain.by(Udp).source_port(5060).reaches("outside", AddressAndPort(HOST)),
            probe("a", OUTSIDE, 0).by(Raw).reaches("outside", Address(HOST)),
            // Without the helper, the reply belongs to no connection.
            tftp.source_port(6901).is_blocked(),
        ]);
        site.nft(TFTP_HELPER);
        site.check(&[tftp.reaches("outside", Address(HOST))]);
    });
}

#[test]
fn a_reply_never_reaches_the_container_that_published_its_port() {
    compare(check_published_source_ports);
}

/// With `direct_return`, AF_XDP takes packets for published ports before the kernel's conntrack sees them.
#[test]
fn a_reply_never_reaches_the_container_that_published_its_port_by_af_xdp() {
    let mut site = Site::start(
        Plan::pair("").host("[underlay]\ndevice = \"wan\"\nio = \"af_xdp\"\ndirect_return = true"),
    );
    site.publish("a", None, 8080);
    eventually("the underlay uses AF_XDP", PATIENCE, || {
        let shown = site.world.show("ports");
        let underlay = shown["ports"].as_array()?.iter().find(|port| port["kind"] == "underlay")?;
        let is_af_xdp = underlay["io"].as_str()?.starts_with("af_xdp");
        (is_af_xdp && underlay["state"] == "serving").then_some(())
    });
    check_published_source_ports(&mut site);
}

#[test]
fn underlay_masquerade_leaves_egress_to_the_kernel_and_warns() {
    let underlay = "[underlay]\ndevice = \"wan\"\nio = \"af_xdp\"\nmasquerade = true";
    let mut site = Site::start(Plan::pair("").host(underlay));
    let log = site.world.switch().log_tail();
    assert_eq!(log.matches("underlay.masquerade no longer").count(), 1, "{log}");
    // Direct egress replaced the first port, and took the replies to the second.
    let plain = probe("a", OUTSIDE, PORT).reaches("outside", AddressAndPort(HOST));
    site.check(&[700, 65_000].map(|port| plain.source_port(port)));
}

#[test]
fn a_network_without_masquerading_keeps_its_addresses_and_stays_closed() {
    let mut site = Site::start(Plan::pair("masquerade = false"));
    site.check(&[
        probe("a", OUTSIDE, PORT).reaches("outside", Address(address(1, 2))),
        probe("outside", address(1, 2), PORT).is_blocked(),
    ]);
}

/// `b` connects from ports that `a` has published. [`Site::check`] fails if `a` receives a reply.
fn check_published_source_ports(site: &mut Site) {
    // One is below the range of ephemeral ports, and one is in it.
    let ports = [5000, 50_000];
    for port in ports {
        site.publish("a", None, port);
    }
    let inbound = ports.map(|port| probe("outside", HOST, port).reaches("a", Address(OUTSIDE)));
    let outbound = probe("b", OUTSIDE, PORT).reaches("outside", Address(HOST));
    site.check(&inbound);
    site.check(&ports.map(|port| outbound.source_port(port)));
    site.check(&inbound);
}

/// A server goes on sending to a UDP flow while the flow's address gets another owner.
#[test]
fn the_next_owner_of_an_address_gets_no_replies_of_the_last() {
    type Change = fn(&mut Site, IpAddr);
    let reused_in_its_network: Change = |site, address| {
        site.world.api().remove("endpoints", "old").unwrap();
        site.add_endpoint("first", "new", &[address]);
    };
    let route_goes_to_another_network: Change = |site, address| {
        site.add_network("second", "new", &[address]);
        site.world.api().remove("endpoints", "old").unwrap();
        site.world.api().remove("networks", "first").unwrap();
    };
    for change in [reused_in_its_network, route_goes_to_another_network] {
        let (mut site, address) = (Site::start(Plan::pair("")), [10, 201, 1, 67].into());
        site.add_network("first", "old", &[address]);
        let bind = |site: &Site, name, at: IpAddr| {
            let socket = site.netns(name).run(|| UdpSocket::bind((at, 5060))).unwrap().unwrap();
            socket.set_read_timeout(Some(PATIENCE)).unwrap();
            socket
        };
        let server = bind(&site, "outside", OUTSIDE[0]);
        bind(&site, "old", address).send_to(b"old", (OUTSIDE[0], 5060)).unwrap();
        let (_, old) = server.recv_from(&mut [0; 8]).unwrap();
        change(&mut site, address);
        let new = bind(&site, "new", address);
        server.send_to(b"for old", old).unwrap();
        // A flow of its own follows by the same path, so a stray datagram would come first.
        let other =
            site.netns("outside").run(|| UdpSocket::bind((OUTSIDE[0], 5061))).unwrap().unwrap();
        other.set_read_timeout(Some(PATIENCE)).unwrap();
        new.send_to(b"new", (OUTSIDE[0], 5061)).unwrap();
        other.send_to(b"for new", other.recv_from(&mut [0; 8]).unwrap().1).unwrap();
        let mut received = [0; 7];
        new.recv(&mut received).unwrap();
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
