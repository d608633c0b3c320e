//! IPAM tests: examples, and a property test against a reference model of a small subnet.

use std::collections::{BTreeMap, HashSet};

use proptest::prelude::*;
use serde_json::json;

use super::*;
use crate::testing::secs;

fn network(body: serde_json::Value) -> config::NetworkConfig {
    let mut json = json!({ "name": "lan", "driver": "bridge" });
    json.as_object_mut().unwrap().extend(body.as_object().unwrap().clone());
    config::NetworkConfig::from_json(json).unwrap()
}

fn ipam_with(body: serde_json::Value) -> Ipam {
    let mut ipam = Ipam::default();
    assert_eq!(ipam.configure_network(&network(body)), []);
    ipam
}

fn allocate_next(ipam: &mut Ipam, family: Family, owner: &str, now: u64) -> Result<String, Error> {
    ipam.allocate("lan", family, owner, secs(now)).map(|(net, _)| net.to_string())
}

fn ip(text: &str) -> IpAddr {
    text.parse().unwrap()
}

#[test]
fn allocation_wraps_around_before_reusing_an_address() {
    let mut ipam =
        ipam_with(json!({ "subnets": ["10.0.9.0/29"], "reserved": { "router": "10.0.9.3" } }));
    assert_eq!(allocate_next(&mut ipam, Family::V4, "a", 0).unwrap(), "10.0.9.2/29");
    assert_eq!(allocate_next(&mut ipam, Family::V4, "b", 0).unwrap(), "10.0.9.4/29");
    ipam.release("lan", ip("10.0.9.2"), "a", secs(0)).unwrap();
    assert_eq!(allocate_next(&mut ipam, Family::V4, "c", 100).unwrap(), "10.0.9.5/29");
    assert_eq!(allocate_next(&mut ipam, Family::V4, "d", 100).unwrap(), "10.0.9.6/29");
    assert_eq!(allocate_next(&mut ipam, Family::V4, "e", 100).unwrap(), "10.0.9.2/29");
}

#[test]
fn allocation_from_the_top_descends_and_finds_every_free_address() {
    let subnet: IpNet = "10.0.8.0/22".parse().unwrap();
    let mut ipam = ipam_with(json!({ "subnets": [subnet] }));
    let allocate =
        |ipam: &mut Ipam| Some(ipam.allocate_last_in("lan", subnet, "a", secs(100)).ok()?.0.addr());
    let addresses = Vec::from_iter(std::iter::from_fn(|| allocate(&mut ipam)));
    let all_but_gateway = Vec::from_iter(subnet.hosts().skip(1));
    assert!(addresses.iter().rev().eq(&all_but_gateway));
    ipam.release("lan", ip("10.0.9.67"), "a", secs(0)).unwrap();
    assert_eq!(allocate(&mut ipam), Some(ip("10.0.9.67")));
}

#[test]
fn free_count_equals_the_number_of_allocatable_addresses() {
    let subnets = ["10.0.9.0/28", "10.0.8.0/31", "fd00::/126"];
    for (range, left) in [(None, [12, 1, 2]), (Some("10.0.9.8/29"), [7, 1, 2])] {
        let mut body = json!({ "subnets": subnets, "reserved": { "router": "10.0.9.3" } });
        if let Some(range) = range {
            body["ip_range"] = range.into();
        }
        let mut ipam = ipam_with(body);
        let free_counts =
            |ipam: &Ipam| ipam.free_by_range("lan").map(|(_, left)| left).collect::<Vec<_>>();
        assert_eq!(free_counts(&ipam), left);
        ipam.set_remote_addresses("lan", [ip("10.0.9.9"), ip("10.0.7.1")]);
        let mut allocations = 0;
        while allocate_next(&mut ipam, Family::V4, "a", 0).is_ok() {
            allocations += 1;
        }
        assert_eq!((allocations, free_counts(&ipam)), (left[0] + left[1] - 1, vec![0, 0, left[2]]));
    }
    assert_eq!(Ipam::default().free_by_range("lan").count(), 0);
}

#[test]
fn exhaustion_error_counts_quarantined_addresses() {
    let mut ipam = ipam_with(json!({ "subnets": ["10.0.9.0/24"], "ip_range": "10.0.9.4/31" }));
    allocate_next(&mut ipam, Family::V4, "a", 0).unwrap();
    allocate_next(&mut ipam, Family::V4, "b", 0).unwrap();
    ipam.release("lan", ip("10.0.9.5"), "b", secs(10)).unwrap();
    let error = allocate_next(&mut ipam, Family::V4, "c", 69).unwrap_err();
    let (network, pool) = ("lan".to_owned(), "10.0.9.4/31".to_owned());
    assert_eq!(error, Error::Exhausted { network, pool, held: 1, resting: 1 });
    assert_eq!(allocate_next(&mut ipam, Family::V4, "c", 70).unwrap(), "10.0.9.5/24");
}

#[test]
fn quarantined_address_can_be_claimed_only_by_its_last_owner() {
    let mut ipam = ipam_with(json!({ "subnets": ["10.0.9.0/24"] }));
    let address = ip("10.0.9.77");
    ipam.claim("lan", address, "a", secs(0)).unwrap();
    ipam.release("lan", address, "a", secs(0)).unwrap();
    let error = ipam.claim("lan", address, "b", secs(59)).unwrap_err();
    std::assert_matches!(error, Error::Resting { left, .. } if left == secs(1));
    ipam.claim("lan", address, "a", secs(59)).unwrap();
    std::assert_matches!(ipam.claim("lan", address, "b", secs(999)), Err(Error::Taken { .. }));
    ipam.release("lan", address, "a", secs(60)).unwrap();
    std::assert_matches!(ipam.release("lan", address, "a", secs(60)), Err(Error::NotHeld { .. }));
    ipam.claim("lan", address, "b", secs(120)).unwrap();
}

#[test]
fn an_extended_quarantine_delays_allocation_and_expiry() {
    let mut ipam = ipam_with(json!({ "subnets": ["10.0.9.0/24"], "ip_range": "10.0.9.4/32" }));
    let address = ip("10.0.9.4");
    ipam.claim("lan", address, "a", secs(0)).unwrap();
    assert_eq!(ipam.extend_quarantine("lan", address, secs(70)), None);
    ipam.release("lan", address, "a", secs(0)).unwrap();
    assert_eq!(ipam.extend_quarantine("lan", address, secs(30)), None);
    let record = ipam.extend_quarantine("lan", address, secs(70)).unwrap();
    assert_eq!(records(&ipam), [record]);
    assert_eq!(ipam.expire(secs(69)), []);
    allocate_next(&mut ipam, Family::V4, "b", 69).unwrap_err();
    assert_eq!(allocate_next(&mut ipam, Family::V4, "b", 70).unwrap(), "10.0.9.4/24");
}

#[test]
fn gateway_reserved_and_broadcast_addresses_cannot_be_claimed() {
    let mut ipam = ipam_with(json!({
        "subnets": ["10.0.9.0/24", "fd00::/64"],
        "gateway": "10.0.9.254",
        "reserved": { "router": "fd00::9" },
    }));
    for address in ["10.0.9.0", "10.0.9.255", "10.0.9.254", "fd00::", "fd00::1", "fd00::9"] {
        let error = ipam.claim("lan", ip(address), "a", secs(0)).unwrap_err();
        assert!(matches!(error, Error::NotForEndpoints { .. }), "{address}");
    }
    let result = ipam.claim("lan", ip("10.0.10.1"), "a", secs(0));
    std::assert_matches!(result, Err(Error::Outside { .. }));
    assert_eq!(allocate_next(&mut ipam, Family::V4, "a", 0).unwrap(), "10.0.9.1/24");
    assert_eq!(allocate_next(&mut ipam, Family::V6, "a", 0).unwrap(), "fd00::2/64");
}

#[test]
fn point_to_point_subnets_have_no_network_or_broadcast_address() {
    let mut p2p = ipam_with(json!({ "subnets": ["10.0.9.6/31", "fd00::4/127"] }));
    assert_eq!(allocate_next(&mut p2p, Family::V4, "a", 0).unwrap(), "10.0.9.7/31");
    assert_eq!(allocate_next(&mut p2p, Family::V6, "a", 0).unwrap(), "fd00::5/127");
    std::assert_matches!(allocate_next(&mut p2p, Family::V4, "b", 0), Err(Error::Exhausted { .. }));
    let mut host = ipam_with(json!({ "subnets": ["10.0.9.6/32"] }));
    std::assert_matches!(
        allocate_next(&mut host, Family::V4, "a", 0),
        Err(Error::Exhausted { .. })
    );
    std::assert_matches!(allocate_next(&mut host, Family::V6, "a", 0), Err(Error::NoSubnet { .. }));
}

#[test]
fn large_subnets_store_only_leased_addresses() {
    let mut ipam = ipam_with(json!({ "subnets": ["10.0.0.0/8", "fd00::/64"] }));
    for number in 0..257 {
        allocate_next(&mut ipam, Family::V4, &number.to_string(), 0).unwrap();
        allocate_next(&mut ipam, Family::V6, &number.to_string(), 0).unwrap();
    }
    assert_eq!(ipam.leases().count(), 514);
    // The subnet's last address is in use, so the search wraps around.
    ipam.claim("lan", ip("fd00::ffff:ffff:ffff:ffff"), "last", secs(0)).unwrap();
    let network = network(json!({ "subnets": ["fd00::/64"] }));
    let mut restored = Ipam::restore(QUARANTINE, records(&ipam), secs(0));
    assert_eq!(restored.configure_network(&network).len(), 257);
    assert_eq!(allocate_next(&mut restored, Family::V6, "new", 0).unwrap(), "fd00::103/64");
}

#[test]
fn setting_the_clock_back_does_not_extend_address_quarantine() {
    let mut ipam = ipam_with(json!({ "subnets": ["10.0.9.0/24"] }));
    ipam.claim("lan", ip("10.0.9.2"), "a", secs(1_000_000)).unwrap();
    ipam.release("lan", ip("10.0.9.2"), "a", secs(1_000_000)).unwrap();
    let restored = Ipam::restore(QUARANTINE, records(&ipam), secs(5));
    assert_eq!(restored.lease("lan", ip("10.0.9.2")).unwrap().rests_until, Some(secs(65)));
}

fn records(ipam: &Ipam) -> Vec<Record> {
    let to_record = |(network, address, lease): (&str, IpAddr, &Lease)| Record {
        network: network.to_owned(),
        address,
        lease: Some(lease.clone()),
    };
    ipam.leases().map(to_record).collect()
}

/// A random operation, applied to both the allocator and the reference model. Owners and host
/// numbers are small, so that they collide.
#[derive(Debug, Clone)]
enum Operation {
    Allocate(u8),
    Claim(u8, u8),
    Release(u8),
    Wait(u64),
    Expire,
    Restart,
}

fn operation() -> impl Strategy<Value = Operation> {
    prop_oneof![
        4 => (0_u8..9).prop_map(Operation::Allocate),
        2 => (0_u8..9, 0_u8..34).prop_map(|(owner, host)| Operation::Claim(owner, host)),
        3 => (0_u8..32).prop_map(Operation::Release),
        2 => (0_u64..40).prop_map(Operation::Wait),
        1 => Just(Operation::Expire),
        1 => Just(Operation::Restart),
    ]
}

/// A naive reference allocator, which scans every address of the network.
#[derive(Default)]
struct Reference {
    owners: BTreeMap<IpAddr, String>,
    /// For each released address, its last owner and the time of the release.
    released: BTreeMap<IpAddr, (String, u64)>,
}

impl Reference {
    /// The addresses of the test subnet, except those of the gateway (1) and the router (9).
    fn usable_addresses() -> HashSet<IpAddr> {
        (2..31).filter(|host| *host != 9).map(host_ip).collect()
    }

    fn is_quarantined(&self, address: IpAddr, now: u64) -> bool {
        self.released.get(&address).is_some_and(|(_, since)| now < since + 60)
    }

    fn free_addresses(&self, now: u64) -> HashSet<IpAddr> {
        let is_free = |a: &IpAddr| !self.owners.contains_key(a) && !self.is_quarantined(*a, now);
        Self::usable_addresses().into_iter().filter(is_free).collect()
    }

    fn may_claim(&self, address: IpAddr, owner: &str, now: u64) -> bool {
        let was_owner = self.released.get(&address).is_some_and(|(last, _)| last == owner);
        let is_available = Self::usable_addresses().contains(&address)
            && (was_owner || !self.is_quarantined(address, now));
        self.owners.get(&address).map_or(is_available, |current| current == owner)
    }

    fn add_lease(&mut self, address: IpAddr, owner: &str) {
        self.released.remove(&address);
        self.owners.insert(address, owner.to_owned());
    }
}

/// The allocator and the reference model, with the records that the allocator has returned.
#[derive(Default)]
struct Harness {
    ipam: Ipam,
    reference: Reference,
    now: u64,
    stored_records: BTreeMap<IpAddr, Record>,
}

impl Harness {
    fn apply(
        &mut self,
        operation: Operation,
        lan: &config::NetworkConfig,
    ) -> Result<(), TestCaseError> {
        match operation {
            Operation::Allocate(owner) => self.allocate(&owner.to_string())?,
            Operation::Claim(owner, host) => self.claim(&owner.to_string(), host_ip(host))?,
            Operation::Release(host) => self.release(host_ip(host))?,
            Operation::Wait(seconds) => self.now += seconds,
            Operation::Expire => {
                let expired = self.ipam.expire(secs(self.now));
                expired.into_iter().for_each(|record| self.store(record));
            }
            Operation::Restart => {
                let stored = self.stored_records.values().cloned();
                self.ipam = Ipam::restore(QUARANTINE, stored, secs(self.now));
                self.ipam.configure_network(lan);
            }
        }
        Ok(())
    }

    fn store(&mut self, record: Record) {
        self.stored_records.insert(record.address, record);
    }

    fn allocate(&mut self, owner: &str) -> Result<(), TestCaseError> {
        let free_addresses = self.reference.free_addresses(self.now);
        match self.ipam.allocate("lan", Family::V4, owner, secs(self.now)) {
            Ok((net, record)) => {
                prop_assert!(free_addresses.contains(&net.addr()));
                self.reference.add_lease(net.addr(), owner);
                self.store(record);
            }
            Err(Error::Exhausted { held, resting, .. }) => {
                prop_assert!(free_addresses.is_empty());
                prop_assert_eq!(held, self.reference.owners.len());
                prop_assert_eq!(held + resting, Reference::usable_addresses().len());
            }
            Err(other) => prop_assert!(false, "{}", other),
        }
        Ok(())
    }

    fn claim(&mut self, owner: &str, address: IpAddr) -> Result<(), TestCaseError> {
        let claim = self.ipam.claim("lan", address, owner, secs(self.now));
        prop_assert_eq!(claim.is_ok(), self.reference.may_claim(address, owner, self.now));
        if let Ok((_, record)) = claim {
            self.reference.add_lease(address, owner);
            self.store(record);
        }
        Ok(())
    }

    fn release(&mut self, address: IpAddr) -> Result<(), TestCaseError> {
        let owner = self.reference.owners.remove(&address);
        let owner_name = owner.clone().unwrap_or_default();
        let release = self.ipam.release("lan", address, &owner_name, secs(self.now));
        prop_assert_eq!(release.is_ok(), owner.is_some());
        if let Ok(record) = release {
            self.reference.released.insert(address, (owner_name, self.now));
            self.store(record);
        }
        Ok(())
    }
}

/// The address with this host number, which is in the test subnet or just outside it.
fn host_ip(host: u8) -> IpAddr {
    IpAddr::from([10, 0, 9, host])
}

proptest! {
    /// No address has two owners or is outside the subnet or reserved. Quarantines are honoured,
    /// every free address is found, and the records match the leases.
    #[test]
    fn allocator_matches_the_reference_model(operations in prop::collection::vec(operation(), 1..257)) {
        let lan_json = json!({ "subnets": ["10.0.9.0/27"], "reserved": { "router": "10.0.9.9" } });
        let lan = network(lan_json.clone());
        let mut harness = Harness { ipam: ipam_with(lan_json), ..Harness::default() };
        for operation in operations {
            harness.apply(operation, &lan)?;
            let stored = harness.stored_records.values().filter(|record| record.lease.is_some()).cloned();
            prop_assert_eq!(stored.collect::<Vec<_>>(), records(&harness.ipam));
        }
    }
}
