//! Tests of the allocator: subnets, VNIs, address blocks and published ports.

use dataplane::wire::protocol;

use super::*;
use crate::testing::{self, subnet};

const NOW: Duration = Duration::from_secs(1_000);
const UNDERLAY: [IpAddr; 1] = [IpAddr::V4(std::net::Ipv4Addr::new(10, 0, 1, 12))];

fn apply_at(ipam: &mut Allocations, host: u64, op: AllocRequest, now: Duration) -> AllocResult {
    let old_networks = ipam.networks.clone();
    let result = ipam.apply(HostId(host), op, &UNDERLAY, now);
    assert!(result.is_ok() || ipam.networks.keys().eq(old_networks.keys()));
    result
}

fn apply(ipam: &mut Allocations, host: u64, op: AllocRequest) -> AllocResult {
    apply_at(ipam, host, op, NOW)
}

fn create(name: &str, subnets: Vec<SubnetRequest>, vni: Option<u32>) -> AllocRequest {
    let subnets = (!subnets.is_empty()).then_some(subnets);
    AllocRequest::CreateNetwork { name: name.to_owned(), subnets, vni, settings: String::new() }
}

fn network(ipam: &mut Allocations, name: &str, subnets: Vec<SubnetRequest>) -> (u32, Vec<String>) {
    let grant = apply(ipam, 1, create(name, subnets, None)).unwrap();
    let Grant::Network(created) = grant else { panic!("{grant:?}") };
    (created.vni, created.subnets.iter().map(ToString::to_string).collect())
}

fn block_range(grant: Grant) -> (IpAddr, IpAddr) {
    let Grant::Addresses { first, last, .. } = grant else { panic!("{grant:?}") };
    (first, last)
}

fn lease(ipam: &mut Allocations, host: u64, now: Duration) -> AllocResult {
    apply_at(ipam, host, AllocRequest::Lease { network: "web".to_owned(), v6: false }, now)
}

#[test]
fn networks_get_distinct_subnets_and_vnis() {
    let mut ipam = Allocations::default();
    assert_eq!(network(&mut ipam, "web", Vec::new()), (4096, vec!["10.0.0.0/24".to_owned()]));
    let subnets = vec![subnet("10.0.2.0/23"), subnet("fd00:9::/64")];
    assert_eq!(network(&mut ipam, "db", subnets).0, 4097);
    // The allocator skips 10.0.1.0/24, which contains an underlay address, and 10.0.2.0/23, which
    // belongs to `db`.
    assert_eq!(network(&mut ipam, "cache", Vec::new()).1, ["10.0.4.0/24"]);
    let error = apply(&mut ipam, 2, create("web", Vec::new(), None)).unwrap_err();
    assert_eq!(error, AllocError::Exists("web".to_owned()));
    let error = apply(&mut ipam, 2, create("new", Vec::new(), Some(4097))).unwrap_err();
    let message = "VNI 4097 is in use by network `db`, or was recently released by it";
    assert_eq!(error.to_string(), message);
    let error = apply(&mut ipam, 2, create("new", vec![SubnetRequest::V6], None)).unwrap_err();
    assert_eq!(error, AllocError::NoSubnet("IPv6: none".to_owned()));
    let request = AllocRequest::RemoveNetwork { name: "web".to_owned() };
    assert_eq!(apply(&mut ipam, 2, request), Ok(Grant::Done));
    assert_eq!(network(&mut ipam, "next", Vec::new()), (4099, vec!["10.0.0.0/24".to_owned()]));
    let names: Vec<_> = ipam.networks().map(|network| network.name).collect();
    assert_eq!(names, ["cache", "db", "next"]);
}

#[test]
fn subnets_are_allocated_from_the_pools_until_all_are_exhausted() {
    let mut ipam = Allocations::default();
    let pool = |base: &str, length| Pool { base: base.parse().unwrap(), length };
    let pools = vec![pool("10.0.0.0/22", 24), pool("fd00::/63", 64), pool("192.0.2.64/26", 27)];
    ipam.configure(Settings { pools, ..Settings::default() });
    let subnets: Vec<_> = ["a", "b"].map(|name| network(&mut ipam, name, Vec::new()).1).concat();
    assert_eq!(subnets, ["10.0.0.0/24", "fd00::/64", "10.0.2.0/24", "fd00:0:0:1::/64"]);
    let v4_subnets =
        ["c", "d", "e"].map(|name| network(&mut ipam, name, vec![SubnetRequest::V4]).1).concat();
    assert_eq!(v4_subnets, ["10.0.3.0/24", "192.0.2.64/27", "192.0.2.96/27"]);
    let describe_usage = |usage: &Usage| format!("{}: {} of {}", usage.of, usage.taken, usage.all);
    let usage: Vec<_> = ipam.usage().iter().map(describe_usage).collect();
    assert_eq!(usage[0], "subnets /24 of 10.0.0.0/22: 3 of 4");
    assert_eq!(usage[1], "subnets /64 of fd00::/63: 2 of 2");
    assert_eq!(usage[3], "VXLAN identifiers: 5 of 16773120");
    assert_eq!(usage[7], "addresses of `a` in 10.0.0.0/24: 3 of 256");
    let error = apply(&mut ipam, 1, create("f", Vec::new(), None)).unwrap_err();
    assert_eq!(error, AllocError::NoSubnet("10.0.0.0/22, 192.0.2.64/26".to_owned()));
}

#[test]
fn address_blocks_are_leased_until_exhaustion_and_quarantined_after_release() {
    let mut ipam = Allocations::default();
    network(&mut ipam, "web", vec![subnet("10.0.9.0/24")]);
    let error = (1..=7).cycle().find_map(|host| lease(&mut ipam, host, NOW).err()).unwrap();
    let blocks = (1..=7).flat_map(|host| ipam.held_by(HostId(host))).map(block_range);
    let held_count: u128 = blocks.map(|(first, last)| to_number(last) - to_number(first) + 1).sum();
    assert_eq!(held_count, 253, "all but the network, gateway and broadcast addresses");
    assert_eq!(
        error.to_string(),
        "no address is left in 10.0.9.0 to 10.0.9.255 of the network `web`: 256 of 256 are \
         allocated or were recently released"
    );
    let released = block_range(ipam.held_by(HostId(3)).remove(0));
    let release = AllocRequest::Return { network: "web".to_owned(), first: released.0 };
    assert_eq!(apply(&mut ipam, 4, release.clone()), Err(AllocError::NotHeld));
    assert_eq!(apply(&mut ipam, 3, release), Ok(Grant::Done));
    let quarantine = ipam.settings().rest;
    assert!(lease(&mut ipam, 4, NOW + quarantine - Duration::from_secs(1)).is_err());
    // The new block has a single address, because the block size shrinks when few addresses are
    // free.
    let reused = lease(&mut ipam, 4, NOW + quarantine).unwrap();
    assert_eq!(block_range(reused), (released.0, released.0));
    let remove_web = || AllocRequest::RemoveNetwork { name: "web".to_owned() };
    let error = apply(&mut ipam, 1, remove_web()).unwrap_err().to_string();
    let message = "`web` still has endpoints or services on these hosts: 1, 2, 3, 4, 5, 6, 7";
    assert!(error.ends_with(message), "{error}");
    (1..=7).for_each(|host| ipam.forget(HostId(host), NOW + quarantine));
    assert!((1..=7).all(|host| ipam.held_by(HostId(host)).is_empty()));
    assert_eq!(apply(&mut ipam, 1, remove_web()), Ok(Grant::Done));
}

#[test]
fn claimed_or_reserved_address_is_refused_to_other_hosts() {
    let mut ipam = Allocations::default();
    network(&mut ipam, "web", vec![subnet("10.0.9.0/24"), subnet("fd00:9::/64")]);
    let mut claim = |host, address: &str| {
        let (network, address) = ("web".to_owned(), address.parse().unwrap());
        let result = apply(&mut ipam, host, AllocRequest::Claim { network, address });
        result.map(|grant| block_range(grant).0.to_string()).map_err(|error| error.to_string())
    };
    for address in ["10.0.9.77", "fd00:9::77"] {
        assert_eq!(claim(1, address), Ok(address.to_owned()));
        assert_eq!(claim(1, address), Ok(address.to_owned()), "a claim is idempotent");
        assert!(claim(2, address).unwrap_err().contains("is allocated to host 1,"));
    }
    for reserved in ["10.0.9.0", "10.0.9.1", "10.0.9.255", "fd00:9::", "fd00:9::1"] {
        let error = claim(1, reserved).unwrap_err();
        assert!(error.contains("is the gateway or a reserved address"), "{error}");
    }
    assert_eq!(claim(1, "10.0.8.1").unwrap_err(), "the network `web` has no subnet for 10.0.8.1");
}

#[test]
fn published_port_is_refused_to_other_services_until_it_is_released() {
    let mut ipam = Allocations::default();
    let publish = |port, service: &str| testing::publish(port, service, &format!("{service}-net"));
    let granted_port = |result| match result {
        Ok(Grant::Port { port, .. }) => port,
        other => panic!("{other:?}"),
    };
    assert_eq!(granted_port(apply(&mut ipam, 1, publish(Some(8080), "web"))), 8080);
    assert_eq!(granted_port(apply(&mut ipam, 1, publish(None, "web"))), 30_000);
    assert!(ipam.publishing().into_iter().eq(["web-net"]));
    let moved_request = testing::publish(Some(8080), "web", "other");
    assert_eq!(granted_port(apply(&mut ipam, 1, moved_request)), 8080);
    assert!(ipam.publishing().into_iter().eq(["other", "web-net"]));
    assert_eq!(granted_port(apply(&mut ipam, 2, publish(None, "db"))), 30_001);
    let error = apply(&mut ipam, 2, publish(Some(8080), "db")).unwrap_err();
    assert_eq!(error.to_string(), "port 8080 is already published for the service `web` of host 1");
    let (service, network) = ("db".to_owned(), "db-net".to_owned());
    let publish_udp =
        AllocRequest::Publish { protocol: protocol::UDP, port: Some(8080), service, network };
    assert_eq!(granted_port(apply(&mut ipam, 2, publish_udp)), 8080);
    let release =
        AllocRequest::Unpublish { protocol: protocol::TCP, port: 8080, service: "web".to_owned() };
    assert_eq!(apply(&mut ipam, 1, release), Ok(Grant::Done));
    assert_eq!(granted_port(apply(&mut ipam, 2, publish(Some(8080), "db"))), 8080);
    (30_002..=32_767).for_each(|_| _ = granted_port(apply(&mut ipam, 1, publish(None, "web"))));
    assert_eq!(apply(&mut ipam, 1, publish(None, "web")), Err(AllocError::NoPort));
}
