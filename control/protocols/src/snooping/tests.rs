//! Tests of multicast joins, leaves and expiry, on a simulated clock.

use dataplane::wire::membership::{Interest, Message, Query, Record, parse};
use pipelines::tables::groups::MAX_LISTS;
use proptest::prelude::*;

use super::*;

const SEGMENT: SegmentId = SegmentId(3);
const GATEWAY_PORT: PortId = PortId(9);
const ENDPOINTS: [PortId; 3] = [PortId(1), PortId(2), PortId(3)];
const PEERS: [PortId; 2] = [PortId(11), PortId(12)];

const fn seconds(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

fn group(number: u16) -> IpAddr {
    match number % 2 {
        0 => IpAddr::from([239, 1, (number >> 8) as u8, (number & 0xff) as u8]),
        _ => IpAddr::from([0xff05, 0, 0, 0, 0, 0, 0, number]),
    }
}

#[derive(Default)]
struct Rig {
    snooper: Snooper,
    now: Duration,
    groups: BTreeMap<IpAddr, Vec<PortId>>,
    flood_ports: Vec<PortId>,
}

impl Rig {
    /// Creates a rig in which all ports exist and are up.
    fn new() -> Self {
        let mut rig = Self { snooper: Snooper::new(67), now: seconds(1), ..Self::default() };
        rig.set_ports(ENDPOINTS.iter().chain(&PEERS).copied());
        rig.set_open_counts(|_| Some(1));
        rig
    }

    /// Creates a rig in which all ports have completed their startup queries.
    fn after_startup() -> Self {
        let mut rig = Self::new();
        rig.advance(seconds(3));
        rig.sent();
        assert!(rig.flood_ports.is_empty());
        rig
    }

    fn set_ports(&mut self, ports: impl IntoIterator<Item = PortId>) {
        let kind_of =
            |port| if PEERS.contains(&port) { PortKind::Peer } else { PortKind::Endpoint };
        let ports = ports.into_iter().map(|port| (port, kind_of(port))).collect();
        let networks = BTreeMap::from([(SEGMENT, SnoopedNetwork { host: GATEWAY_PORT, ports })]);
        self.snooper.follow(&networks, self.now);
        self.apply_updates();
    }

    fn set_open_counts(&mut self, open_count: impl Fn(PortId) -> Option<u32>) {
        self.snooper.attend(Some(1), |port, _| open_count(port), self.now);
        self.apply_updates();
    }

    fn apply_updates(&mut self) {
        let GroupUpdates { groups, open: flood_ports } = self.snooper.news();
        assert!(groups.keys().all(|(segment, _)| *segment == SEGMENT));
        self.groups.extend(groups.into_iter().map(|((_, group), ports)| (group, ports)));
        self.groups.retain(|_, ports| !ports.is_empty());
        self.flood_ports =
            flood_ports.into_values().next_back().unwrap_or(std::mem::take(&mut self.flood_ports));
        let rows: Vec<_> = self.snooper.rows().collect();
        let mut members: BTreeMap<IpAddr, Vec<PortId>> = BTreeMap::new();
        for (group, port) in rows.iter().filter_map(|row| Some((row.group?, row.port))) {
            members.entry(group).or_default().push(port);
        }
        assert_eq!(members, self.groups, "the rows match the table updates");
        let flood_ports = rows.iter().filter(|row| row.group.is_none()).map(|row| row.port);
        assert_eq!(flood_ports.collect::<Vec<_>>(), self.flood_ports);
    }

    fn advance(&mut self, time: Duration) {
        let end = self.now + time;
        while self.now < end {
            self.now = end.min(self.now + Duration::from_millis(200));
            self.snooper.tend(self.now);
            self.apply_updates();
        }
    }

    fn receive(&mut self, from: PortId, source: &str, message: Message) {
        let received = ReceivedMessage { source: source.parse().unwrap(), message };
        self.snooper.hear(GATEWAY_PORT, from, &received, self.now);
        self.snooper.tend(self.now);
        self.apply_updates();
    }

    fn report(&mut self, from: PortId, group: IpAddr, interest: Interest) {
        self.receive(from, "10.0.9.2", Message::Report(vec![Record { group, interest }]));
    }

    fn join(&mut self, from: PortId, group: IpAddr) {
        self.report(from, group, Interest::Wanted);
    }

    fn leave(&mut self, from: PortId, group: IpAddr) {
        self.report(from, group, Interest::Left);
    }

    fn receives(&self, port: PortId, group: IpAddr) -> bool {
        let is_member = self.groups.get(&group).is_some_and(|members| members.contains(&port));
        is_member || self.flood_ports.contains(&port)
    }

    /// The messages sent since the last call, each with its egress port.
    fn sent(&mut self) -> Vec<(Option<PortId>, Message)> {
        let decode = |outgoing: Outgoing| {
            assert_eq!(outgoing.host, GATEWAY_PORT);
            (outgoing.to.map(|to| to.port), parse(&outgoing.frame).expect("a valid frame").message)
        };
        self.snooper.outgoing().into_iter().map(decode).collect()
    }

    fn reports_to(&mut self, port: PortId) -> Vec<Record> {
        let messages = self.sent().into_iter().filter(|(to, _)| *to == Some(port));
        let records_of = |(_, message)| match message {
            Message::Report(records) => records,
            Message::Query(_) => Vec::new(),
        };
        messages.flat_map(records_of).collect()
    }
}

fn query(group: Option<IpAddr>, seconds: u64) -> Message {
    Message::Query(Query { group, patience: Duration::from_secs(seconds) })
}

const fn join_record(group: IpAddr) -> Record {
    Record { group, interest: Interest::Wanted }
}

#[test]
fn new_port_receives_every_group_until_its_startup_queries_end() {
    let mut rig = Rig::new();
    let count_queries = |rig: &mut Rig| {
        let sent = rig.sent();
        ENDPOINTS
            .map(|port| sent.iter().filter(|sent| **sent == (Some(port), query(None, 1))).count())
    };
    assert_eq!(count_queries(&mut rig), [2; 3], "both families at once");
    rig.join(ENDPOINTS[0], group(2));
    rig.sent();
    rig.advance(Duration::from_millis(1000));
    assert_eq!(count_queries(&mut rig), [2; 3], "the second startup query");
    rig.advance(Duration::from_millis(1400));
    assert!(ENDPOINTS.iter().all(|port| rig.receives(*port, group(4))));
    rig.advance(Duration::from_millis(200));
    assert!(!ENDPOINTS.iter().any(|port| rig.receives(*port, group(4))));
    assert!(rig.receives(ENDPOINTS[0], group(2)) && !rig.receives(ENDPOINTS[1], group(2)));
}

#[test]
fn closed_port_is_queried_when_it_reopens() {
    let mut rig = Rig::after_startup();
    rig.join(ENDPOINTS[0], group(2));
    rig.set_open_counts(|port| (port != ENDPOINTS[0]).then_some(1));
    rig.advance(seconds(10));
    assert!(rig.receives(ENDPOINTS[0], group(9)), "a closed port stays open to all groups");
    rig.sent();
    rig.set_open_counts(|_| Some(2));
    assert!(rig.sent().contains(&(Some(ENDPOINTS[0]), query(None, 1))));
    assert!(rig.groups.is_empty(), "reopening discards the memberships");
    rig.advance(seconds(3));
    assert!(rig.flood_ports.is_empty());
}

#[test]
fn membership_expires_without_reports() {
    let mut rig = Rig::after_startup();
    rig.join(ENDPOINTS[0], group(2));
    rig.advance(seconds(200));
    rig.join(ENDPOINTS[0], group(2));
    rig.advance(seconds(259));
    assert!(rig.receives(ENDPOINTS[0], group(2)));
    rig.advance(seconds(2));
    assert!(!rig.receives(ENDPOINTS[0], group(2)));
    assert_eq!(rig.snooper.cx.timers.iter().count(), 1, "only the general query timer remains");
}

#[test]
fn general_queries_are_sent_every_query_interval() {
    let mut rig = Rig::after_startup();
    rig.advance(seconds(1260));
    let general_queries = rig.sent().into_iter().filter(|sent| *sent == (None, query(None, 10)));
    assert_eq!(general_queries.count(), 20, "ten times, both families");
}

#[test]
fn leave_triggers_group_specific_queries_and_keeps_remaining_listeners() {
    for has_listener in [false, true] {
        let mut rig = Rig::after_startup();
        rig.join(ENDPOINTS[0], group(2));
        rig.join(ENDPOINTS[1], group(2));
        rig.advance(seconds(2));
        rig.sent();
        rig.leave(ENDPOINTS[0], group(2));
        rig.leave(ENDPOINTS[0], group(2));
        let group_query = (Some(ENDPOINTS[0]), query(Some(group(2)), 1));
        assert_eq!(rig.sent(), vec![group_query.clone()], "one query, only on that port");
        rig.advance(seconds(1));
        assert_eq!(rig.sent(), vec![group_query]);
        if has_listener {
            rig.join(ENDPOINTS[0], group(2));
        }
        rig.advance(seconds(1));
        assert_eq!(rig.receives(ENDPOINTS[0], group(2)), has_listener);
        assert!(rig.receives(ENDPOINTS[1], group(2)));
        rig.advance(seconds(3));
        assert_eq!(rig.receives(ENDPOINTS[0], group(2)), has_listener);
    }
}

#[test]
fn peers_get_reports_for_the_first_join_and_the_last_leave() {
    let mut rig = Rig::after_startup();
    rig.join(ENDPOINTS[0], group(2));
    assert_eq!(rig.reports_to(PEERS[0]), [join_record(group(2))]);
    rig.advance(seconds(1));
    assert_eq!(rig.reports_to(PEERS[1]), [join_record(group(2))], "the report is repeated");
    rig.join(ENDPOINTS[1], group(2));
    rig.join(PEERS[0], group(4));
    rig.advance(seconds(3));
    assert_eq!(rig.reports_to(PEERS[1]), [], "the set of local groups is unchanged");
    rig.leave(ENDPOINTS[0], group(2));
    rig.advance(seconds(3));
    assert_eq!(rig.reports_to(PEERS[0]), [], "one local member remains");
    rig.leave(ENDPOINTS[1], group(2));
    rig.advance(seconds(4));
    let leave_record = Record { group: group(2), interest: Interest::Left };
    assert_eq!(rig.reports_to(PEERS[0]), [leave_record; 2]);
}

#[test]
fn rapid_state_changes_are_batched_into_few_reports() {
    let mut rig = Rig::after_startup();
    for number in 0..67 {
        rig.join(ENDPOINTS[0], group(number));
    }
    let first_count = rig.sent().into_iter().filter(|(to, _)| *to == Some(PEERS[0])).count();
    assert_eq!(first_count, 1, "the first at once");
    rig.advance(Duration::from_millis(200));
    let later_count = rig.sent().into_iter().filter(|(to, _)| *to == Some(PEERS[0])).count();
    assert!((2..=4).contains(&later_count), "{later_count} frames for the others");
}

#[test]
fn peer_query_gets_a_report_of_local_groups_only() {
    let mut rig = Rig::after_startup();
    rig.join(ENDPOINTS[0], group(2));
    rig.join(ENDPOINTS[1], group(3));
    rig.join(PEERS[1], group(4));
    rig.advance(seconds(2));
    rig.sent();
    rig.receive(PEERS[0], "0.0.0.0", query(None, 1));
    rig.advance(seconds(1));
    let local_groups = [join_record(group(2)), join_record(group(3))];
    assert_eq!(rig.reports_to(PEERS[0]), local_groups, "another peer's groups are not reported");
    rig.receive(PEERS[0], "0.0.0.0", query(Some(group(2)), 1));
    assert_eq!(rig.reports_to(PEERS[0]), [join_record(group(2))]);
    rig.receive(PEERS[0], "0.0.0.0", query(Some(group(4)), 1));
    assert_eq!(rig.reports_to(PEERS[0]), []);
    assert!(!rig.receives(PEERS[0], group(9)), "a switch is no router");
}

#[test]
fn router_port_receives_all_groups_including_those_from_peers() {
    let mut rig = Rig::after_startup();
    rig.join(PEERS[0], group(4));
    rig.sent();
    rig.receive(ENDPOINTS[2], "10.0.9.4", query(None, 10));
    assert!(rig.receives(ENDPOINTS[2], group(9)));
    rig.advance(seconds(8));
    let sent = rig.snooper.outgoing();
    let messages_to = |port| {
        let sent = sent.iter().filter(move |sent| sent.to.is_some_and(|to| to.port == port));
        sent.map(|sent| parse(&sent.frame).unwrap())
    };
    let is_query = |received: &ReceivedMessage| {
        received.message == query(None, 10) && !frames::is_from_switch(received.source)
    };
    assert_eq!(messages_to(PEERS[0]).filter(is_query).count(), 2, "both families");
    let to_router: Vec<_> = messages_to(ENDPOINTS[2]).map(|received| received.message).collect();
    assert_eq!(to_router, [Message::Report(vec![join_record(group(4))])]);
    rig.advance(seconds(248));
    assert!(!rig.receives(ENDPOINTS[2], group(9)), "the router port has expired");
}

#[test]
fn router_queries_between_peers_do_not_loop() {
    let mut rig = Rig::after_startup();
    rig.receive(ENDPOINTS[2], "10.0.9.4", query(None, 10));
    rig.advance(seconds(8));
    rig.sent();
    for source in ["192.0.0.8", "fe80::ffff:ffff:ffff:ff01"] {
        rig.receive(PEERS[0], source, query(None, 10));
    }
    assert!(rig.receives(PEERS[0], group(9)));
    rig.advance(seconds(10));
    assert!(rig.sent().iter().all(|(to, _)| *to != Some(PEERS[0])));
}

#[test]
fn port_above_the_group_limit_receives_every_group() {
    let mut rig = Rig::after_startup();
    for number in 0..256 {
        rig.join(ENDPOINTS[0], group(number));
    }
    assert!(!rig.receives(ENDPOINTS[0], group(1000)));
    rig.join(ENDPOINTS[0], group(256));
    assert!(rig.receives(ENDPOINTS[0], group(1000)) && !rig.groups.contains_key(&group(256)));
    let flood_rows: Vec<_> = rig.snooper.rows().filter(|row| row.group.is_none()).collect();
    assert_eq!(flood_rows[0].why, ForwardReason::TooMany);
    rig.join(ENDPOINTS[1], group(256));
    assert!(rig.receives(ENDPOINTS[1], group(256)));
    assert!(!rig.receives(ENDPOINTS[1], group(1000)), "other ports are unaffected");
    rig.advance(seconds(261));
    assert!(rig.flood_ports.is_empty() && rig.groups.is_empty());
}

#[test]
fn groups_per_network_are_limited() {
    let mut rig = Rig::new();
    let ports: Vec<_> = (20..40).map(PortId).collect();
    rig.set_ports(ports.clone());
    rig.set_open_counts(|_| Some(1));
    rig.advance(seconds(3));
    for (port, first) in ports.iter().zip((0u16..).step_by(250)) {
        let records = (first..first + 250).map(|number| join_record(group(number)));
        rig.receive(*port, "10.0.9.2", Message::Report(records.collect()));
    }
    assert_eq!(rig.groups.len(), MAX_GROUPS_PER_NETWORK);
    assert!(rig.receives(ports[19], group(4999)), "the overflowing port receives every group");
}

/// 16 networks of 4,096 groups slightly exceed the global limit.
#[test]
fn groups_across_all_networks_are_limited() {
    let mut snooper = Snooper::new(67);
    let ports: BTreeMap<_, _> = (0..16).map(|port| (PortId(port), PortKind::Endpoint)).collect();
    let gateway = |segment| PortId(100 + segment);
    let network = |n| (SegmentId(n), SnoopedNetwork { host: gateway(n), ports: ports.clone() });
    snooper.follow(&(0..16).map(network).collect(), seconds(1));
    snooper.attend(Some(1), |_, _| Some(1), seconds(1));
    (2..5).for_each(|second| snooper.tend(seconds(second)));
    for (segment, port) in (0..16).flat_map(|segment| (0..16).map(move |port| (segment, port))) {
        let records = (port * 256..port * 256 + 256).map(|number| join_record(group(number)));
        let source = IpAddr::from([10, 0, 9, 2]);
        let received = ReceivedMessage { source, message: Message::Report(records.collect()) };
        snooper.hear(gateway(segment), PortId(port), &received, seconds(5));
    }
    assert_eq!(snooper.rows().filter(|row| row.group.is_some()).count(), MAX_LISTS);
    let port_if_full =
        |row: Row| (row.why == ForwardReason::TooMany).then_some((row.segment, row.port));
    let overflowing_ports: Vec<_> = snooper.rows().filter_map(port_if_full).collect();
    let expected = [13, 14, 15].map(|port| (SegmentId(15), PortId(port)));
    assert_eq!(overflowing_ports, expected, "they get every group");
    snooper.follow(&BTreeMap::new(), seconds(6));
    assert_eq!(snooper.cx.group_count, 0);
}

#[test]
fn link_scoped_groups_are_not_tracked() {
    let mut rig = Rig::after_startup();
    for link in ["224.0.0.251", "ff02::fb", "ff01::1"] {
        rig.join(ENDPOINTS[0], link.parse().unwrap());
    }
    assert!(rig.groups.is_empty());
}

#[test]
fn removed_network_leaves_no_groups_or_timers() {
    let mut rig = Rig::after_startup();
    rig.join(ENDPOINTS[0], group(2));
    rig.snooper.follow(&BTreeMap::new(), rig.now);
    let GroupUpdates { groups, open } = rig.snooper.news();
    assert_eq!(groups, BTreeMap::from([((SEGMENT, group(2)), Vec::new())]));
    assert!(open.is_empty() && rig.snooper.cx.timers.iter().count() == 0);
}

proptest! {
    /// A join on an existing port creates a membership, all state expires eventually, and the rows
    /// match the table updates (see [`Rig::apply_updates`]).
    #[test]
    fn random_joins_create_memberships_that_all_expire_eventually(
        events in prop::collection::vec((0..12_u8, 0..5_usize, any::<u8>()), 1..67),
    ) {
        let all_ports = [ENDPOINTS[0], ENDPOINTS[1], ENDPOINTS[2], PEERS[0], PEERS[1]];
        let (mut rig, mut ports) = (Rig::after_startup(), all_ports.to_vec());
        for (kind, port, value) in events {
            let (port, group) = (all_ports[port], group(u16::from(value % 9)));
            match kind {
                0..5 => {
                    rig.join(port, group);
                    let is_member = rig.groups.get(&group).is_some_and(|members| members.contains(&port));
                    prop_assert_eq!(is_member, ports.contains(&port));
                }
                5..8 => rig.leave(port, group),
                // The query comes from a snooping switch or from a multicast router.
                8 => rig.receive(port, ["0.0.0.0", "10.0.9.7"][usize::from(value % 2)], query(None, 10)),
                9 => {
                    ports = (0..5).filter(|bit| value & 1 << bit != 0).map(|bit| all_ports[bit]).collect();
                    rig.set_ports(ports.clone());
                    rig.set_open_counts(|_| Some(1));
                }
                _ => rig.advance(Duration::from_millis(80) * value.into()),
            }
        }
        rig.advance(seconds(600));
        prop_assert!(rig.groups.is_empty() && rig.flood_ports.is_empty());
    }
}

#[test]
fn queries_for_own_groups_are_answered_at_a_bounded_rate() {
    let mut snooper = Snooper::new(67);
    let addresses = ["2001:db8::2", "2001:db8::100"].map(|address| address.parse().unwrap());
    let (mac, card) = (MacAddr([2, 0, 0, 0, 0, 67]), Egress { port: PortId(1), segment: SEGMENT });
    let mut ask = |group: Option<&str>, milliseconds| {
        let query = Query { group: group.map(|it| it.parse().unwrap()), patience: seconds(1) };
        let now = Duration::from_millis(milliseconds);
        snooper.answer_query((GATEWAY_PORT, card), &query, mac, addresses.into_iter(), now);
        Vec::from_iter(snooper.outgoing().into_iter().map(|it| it.frame.to_vec()))
    };
    let reports = addresses.map(|address| listener_report(mac, address));
    assert_eq!(ask(None, 0), reports);
    assert_eq!(ask(None, 99), reports[..0]);
    assert_eq!(ask(Some("ff02::1:ff00:67"), 100), reports[..0]);
    assert_eq!(ask(Some("ff02::1:ff00:100"), 100), reports[1..]);
}
