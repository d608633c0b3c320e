//! Tests of the comparison of two ends.

use super::Difference::{Encryption, LinkAddress, Network, Unrouted, Unserved, VxlanPort};
use super::End::{Local, Remote};
use super::*;
use crate::message::{MAX_BYTES_PER_CONNECTION, Message};
use crate::testing::PEER;

const FINGERPRINT: Fingerprint = Fingerprint([9; 32]);

fn subnets(text: &str) -> Vec<IpNet> {
    text.split_whitespace().map(|subnet| subnet.parse().unwrap()).collect()
}

/// An end with the subnets of its port, those of its peer, and those that it relays.
pub(crate) fn end(own: &str, routed: &str, relayed: &str) -> Links {
    let site = |text| Site { addresses: Vec::new(), subnets: subnets(text) };
    let (own_site, peer) = (site(own), site(routed));
    let network =
        SharedNetwork { vni: 67, is_encrypted: true, own: own_site, peer, unserved: Vec::new() };
    let description =
        Description { fingerprint: FINGERPRINT, vxlan_port: 4789, networks: vec![network] };
    let served = IpNet::aggregate(&subnets(&format!("{own} {relayed}")));
    Links { by_peer: [(PEER, description)].into(), served: [(67, served)].into() }
}

fn edited(mut links: Links, edit: impl FnOnce(&mut Description)) -> Links {
    edit(links.by_peer.get_mut(&PEER).unwrap());
    links
}

fn differences(local: &Links, remote: &Links) -> Vec<Difference> {
    let answer =
        |one: &Links, other: &Links| one.describe(PEER, other.describe(PEER, None).as_ref());
    answer(local, remote).unwrap().differences(&answer(remote, local).unwrap(), FINGERPRINT)
}

#[test]
fn summaries_halves_and_default_routes_are_no_difference() {
    let hub = end("10.1.0.0/24 0.0.0.0/0", "10.2.0.0/25 10.2.0.128/25", "fd00:3::/64");
    let office = end("10.2.0.0/24", "10.0.0.0/8 fd00::/16", "");
    assert_eq!(differences(&hub, &office), []);
    assert_eq!(differences(&office, &hub), []);
}

#[test]
fn both_ends_name_a_subnet_that_only_one_lists() {
    let hub = end("10.1.0.0/24", "10.2.0.0/25", "10.3.0.0/24");
    let office = end("10.2.0.0/24", "10.1.0.0/24 10.3.0.0/24 10.4.0.0/24 fd00::/16", "");
    let [own, v4, v6] = ["10.2.0.0/24", "10.4.0.0/24", "fd00::/16"].map(|it| it.parse().unwrap());
    for (local, remote, end) in [(&hub, &office, Remote), (&office, &hub, Local)] {
        let expected = [Unrouted(end, own), Unserved(end, v4), Unserved(end, v6)];
        assert_eq!(differences(local, remote), expected);
    }
}

#[test]
fn a_hub_does_not_tell_what_it_relays() {
    let office = end("", "10.0.0.0/8 172.16.0.0/12", "").describe(PEER, None);
    let told = end("", "", "10.3.0.0/24").describe(PEER, office.as_ref()).unwrap();
    let text = serde_json::to_string(&told).unwrap();
    assert!(text.contains("172.16.0.0/12") && !text.contains("10.3."), "{text}");
}

#[test]
fn networks_ports_and_link_addresses_are_compared() {
    let plain = || end("", "", "");
    let other_vni = edited(plain(), |it| it.networks[0].vni = 68);
    assert_eq!(differences(&plain(), &other_vni), [Network(Local, 67), Network(Remote, 68)]);
    let other_port = || edited(plain(), |it| it.vxlan_port = 4790);
    assert_eq!(differences(&plain(), &other_port()), []);
    let clear = |links| edited(links, |it| it.networks[0].is_encrypted = false);
    assert_eq!(differences(&clear(plain()), &clear(other_port())), [VxlanPort(4790)]);
    assert_eq!(differences(&clear(plain()), &plain()), [Encryption(Remote, 67)]);
    let address = IpAddr::from([10, 99, 0, 7]);
    let expecting = edited(plain(), |it| it.networks[0].peer.addresses.push(address));
    assert_eq!(differences(&plain(), &expecting), [LinkAddress(Remote, address)]);
}

#[test]
fn the_largest_description_fits_twice_and_a_larger_one_is_refused() {
    let subnet = subnets("ffff:ffff:ffff:ffff:ffff:ffff:ffff:ffff/128")[0];
    let network = SharedNetwork { vni: u32::MAX, unserved: vec![subnet], ..Default::default() };
    let decode = |count| {
        let networks = vec![network.clone(); count];
        let description = Description { fingerprint: FINGERPRINT, vxlan_port: 65_535, networks };
        let line = String::from_utf8(Message::Describe(description).encode()).unwrap();
        Message::decode(line.trim_end()).map(|_| line.len() as u64)
    };
    assert!(2 * decode(MAX_ITEMS).unwrap() + (16 << 10) < MAX_BYTES_PER_CONNECTION);
    assert_eq!(decode(MAX_ITEMS + 1), None);
}
