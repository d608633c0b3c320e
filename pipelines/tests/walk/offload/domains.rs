//! Service flows under domain rules: they follow every change of the client's resolved addresses.

use pipelines::packet::address::Address;
use pipelines::tables::connection_log::{EventQueue, LogWriter};
use pipelines::tables::policy::{Binding, Condition, ResolvedAddresses, Rules};
use proptest::prelude::*;

use super::SWEEP_INTERVAL;
use super::acls::{DENY, hits, open_two, report, request, retire_own_flows, set_rules, with_flows};
use super::harness::{Offloaded, shareable_table};
use super::sequences::reply;
use crate::prelude::*;

/// An endpoint's rules, its resolved addresses and its log.
#[derive(Default)]
struct Client {
    resolved: Arc<ResolvedAddresses>,
    queue: Arc<EventQueue>,
}

impl Client {
    /// A switch whose endpoint 0 has these rules. Each but the last has its index as its domain.
    fn bench(&self, rules: &[Rule]) -> Bench {
        let binding = Binding {
            owner: Some(1),
            resolved: Some(Arc::clone(&self.resolved)),
            log: Some(Arc::new(LogWriter::new(1, Arc::clone(&self.queue)))),
            ..Binding::default()
        };
        let domains = (0..).take(rules.len() - 1);
        let conditions = domains.map(|domain| vec![Condition::Domain(domain)]).collect();
        let rules = Rules::new(rules.to_vec()).bind(conditions, binding);
        Bench::with(|tables| set_rules(tables, 0, rules))
    }
}

#[derive(Debug, Clone, Copy)]
enum Step {
    Insert(u64),
    Remove(u64),
    TakeUsed(u64),
    Sweep,
    Packet { port: u16, flags: u8, is_reply: bool },
}

fn any_step() -> impl Strategy<Value = Step> {
    let flags = prop_oneof![3 => Just(SYN), 1 => Just(ACK), 2 => Just(RST)];
    let packet = (40_000..40_020_u16, flags, prop::bool::weighted(0.2));
    prop_oneof![
        2 => (0..3_u64).prop_map(Step::Insert),
        2 => (0..3_u64).prop_map(Step::Remove),
        2 => (0..3_u64).prop_map(Step::TakeUsed),
        15 => Just(Step::Sweep),
        200 => packet.prop_map(|(port, flags, is_reply)| Step::Packet { port, flags, is_reply }),
    ]
}

#[test]
fn verdicts_hits_and_events_equal_those_of_a_worker_while_addresses_change() {
    netdev::require_root!();
    for rules in [[ANY, DENY, ANY, DENY], [DENY, ANY, ANY, ANY]] {
        let clients = <[Client; 2]>::default();
        let [bench, mut plain] = clients.each_ref().map(|client| client.bench(&rules));
        let mut offloaded = Offloaded::with_tables(bench, 256, [false, true]);
        plain.switch().set_conntrack([67, 257].map(|seed| shareable_table(256, seed)));
        plain.switch().state().flows.enable_meters();
        let tables = clients.each_ref().map(|client| &client.resolved);
        let mut opened = 0;
        for (number, step) in samples(any_step()).take(10_000).enumerate() {
            match step {
                Step::Insert(domain) => {
                    assert!(tables.iter().all(|table| table.insert(domain, server())));
                }
                Step::Remove(domain) => {
                    tables.iter().for_each(|table| table.remove(domain, server()))
                }
                Step::TakeUsed(domain) => {
                    let [is_used, expected] = tables.map(|table| table.take_used(domain, server()));
                    // Deriving a service flow counts as a use too.
                    assert!(is_used || !expected, "step {number}");
                }
                Step::Sweep => {
                    let by_worker = hits(&offloaded.bench).iter().sum::<u64>();
                    offloaded.sweep_after(Duration::from_secs(7));
                    for entry in offloaded.flow_entries().filter(|entry| !entry.is_service_flow()) {
                        entry.retire();
                    }
                    plain.advance_clock(Duration::from_secs(7));
                    opened += hits(&offloaded.bench).iter().sum::<u64>() - by_worker;
                    let expected = report(&mut plain, &clients[1].queue);
                    let actual = report(&mut offloaded.bench, &clients[0].queue);
                    assert_eq!(actual, expected, "step {number}");
                }
                Step::Packet { port, flags, is_reply } => {
                    let frame = match is_reply {
                        true => reply(&request(port, SYN), flags),
                        false => request(port, flags),
                    };
                    let from = u16::from(is_reply);
                    let expected = plain.send(from, &frame);
                    if offloaded.run_tc(from, &frame).is_some() {
                        assert_eq!(expected.sent.len(), 1, "step {number}");
                    } else {
                        assert_eq!(offloaded.bench.send(from, &frame), expected, "step {number}");
                        retire_own_flows(&offloaded, from, &frame);
                    }
                }
            }
        }
        assert!(opened > 200, "the kernel has opened only {opened} connections");
    }
}

#[test]
fn resolving_a_denied_domain_stops_new_connections_at_once() {
    netdev::require_root!();
    let client = Client::default();
    let mut offloaded = with_flows(client.bench(&[DENY, ANY]));
    client.resolved.insert(0, Address::v4([203, 0, 113, 1]));
    assert!(offloaded.send(0, &request(50_000, SYN)), "another address has revoked the flow");
    client.resolved.insert(0, server());
    let syn = request(50_001, SYN);
    assert_eq!(offloaded.run_tc(0, &syn), None);
    assert!(offloaded.bench.send(0, &syn).sent.is_empty());
}

#[test]
fn an_expired_address_ends_no_connection_and_admits_no_new_one() {
    netdev::require_root!();
    let client = Client::default();
    client.resolved.insert(0, server());
    let mut offloaded = with_flows(client.bench(&[ANY, DENY]));
    // A repeated answer changes nothing.
    client.resolved.insert(0, server());
    let syn = request(50_000, SYN);
    assert!(offloaded.send(0, &syn) && offloaded.send(1, &reply(&syn, SYN)));
    client.resolved.remove(0, server());
    offloaded.sweep_after(SWEEP_INTERVAL);
    assert_eq!(offloaded.run_tc(0, &request(50_001, SYN)), None);
    assert!(offloaded.bench.send(0, &request(50_001, SYN)).sent.is_empty());
    assert_eq!(offloaded.bench.send(0, &request(50_000, ACK)).sent.len(), 1);
}

#[test]
fn an_address_counts_as_used_after_each_connection_of_a_service_flow() {
    netdev::require_root!();
    let client = Client::default();
    client.resolved.insert(0, server());
    let mut offloaded = Offloaded::with_tables(client.bench(&[ANY, DENY]), 256, [false, true]);
    for port in [50_000, 50_010] {
        open_two(&mut offloaded, port);
        assert!(offloaded.send(0, &request(port + 2, SYN)));
        assert!(client.resolved.take_used(0, server()));
        assert!(!client.resolved.take_used(0, server()));
    }
    offloaded.send(0, &request(50_020, SYN));
    assert!(client.resolved.take_used(0, server()));
}

fn server() -> Address {
    socket(v4_sock(1, 0)).address
}
