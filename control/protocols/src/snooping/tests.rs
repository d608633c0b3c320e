//! Tests of multicast joins, leaves and expiry, on a simulated clock.

use std::collections::BTreeSet;

use dataplane::wire::membership::{Interest, Message, Query, Record, parse};
use pipelines::tables::groups::MAX_LISTS;
use proptest::prelude::*;

use super::*;

const SEGMENT: SegmentId = SegmentId(3);
const HOST: PortId = PortId(9);
/// Three endpoints of this host.
const HERE: [PortId; 3] = [PortId(1), PortId(2), PortId(3)];
/// Two other hosts.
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

/// A snooper, and what it has said so far.
struct Rig {
    snooper: Snooper,
    now: Duration,
    groups: BTreeMap<IpAddr, Vec<PortId>>,
    open: Vec<PortId>,
}

impl Rig {
    /// All ports are there and served.
    fn new() -> Self {
        let (snooper, now) = (Snooper::new(67), seconds(1));
        let (groups, open) = Default::default();
        let mut rig = Self { snooper, now, groups, open };
        rig.follow(HERE.iter().chain(&PEERS).copied());
        rig.attend(|_| Some(1));
        rig
    }

    /// All ports have been asked, and had time to answer.
    fn known() -> Self {
        let mut rig = Self::new();
        rig.pass(seconds(3));
        rig.sent();
        assert!(rig.open.is_empty());
        rig
    }

    fn follow(&mut self, ports: impl IntoIterator<Item = PortId>) {
        let behind = |port| if PEERS.contains(&port) { PortKind::Peer } else { PortKind::Endpoint };
        let ports = ports.into_iter().map(|port| (port, behind(port))).collect();
        let sites = BTreeMap::from([(SEGMENT, SnoopedNetwork { host: HOST, ports })]);
        self.snooper.follow(&sites, self.now);
        self.take();
    }

    fn attend(&mut self, served: impl Fn(PortId) -> Option<u32>) {
        self.snooper.attend(Some(1), |port, _| served(port), self.now);
        self.take();
    }

    fn take(&mut self) {
        let GroupUpdates { groups, open } = self.snooper.news();
        for ((segment, group), ports) in groups {
            assert_eq!(segment, SEGMENT);
            match ports.is_empty() {
                true => _ = self.groups.remove(&group),
                false => _ = self.groups.insert(group, ports),
            }
        }
        self.open = open.into_values().next_back().unwrap_or(std::mem::take(&mut self.open));
        let shown: Vec<_> = self.snooper.rows().collect();
        let mut members: BTreeMap<IpAddr, Vec<PortId>> = BTreeMap::new();
        for row in &shown {
            if let Some(group) = row.group {
                members.entry(group).or_default().push(row.port);
            }
        }
        assert_eq!(members, self.groups, "what is shown is what is said");
        let open = shown.iter().filter(|row| row.group.is_none()).map(|row| row.port);
        assert_eq!(open.collect::<Vec<_>>(), self.open);
    }

    /// Lets time pass, a bit at a time.
    fn pass(&mut self, time: Duration) {
        let end = self.now + time;
        while self.now < end {
            self.now = end.min(self.now + Duration::from_millis(200));
            self.snooper.tend(self.now);
            self.take();
        }
    }

    fn say(&mut self, from: PortId, source: &str, message: Message) {
        let heard = ReceivedMessage { source: source.parse().unwrap(), message };
        self.snooper.hear(HOST, from, &heard, self.now);
        self.snooper.tend(self.now);
        self.take();
    }

    fn report(&mut self, from: PortId, group: IpAddr, wish: Interest) {
        self.say(from, "10.0.9.2", Message::Report(vec![Record { group, wish }]));
    }

    fn join(&mut self, from: PortId, group: IpAddr) {
        self.report(from, group, Interest::Wanted);
    }

    fn leave(&mut self, from: PortId, group: IpAddr) {
        self.report(from, group, Interest::Left);
    }

    /// Whether a port gets a group.
    fn gets(&self, port: PortId, group: IpAddr) -> bool {
        let members = self.groups.get(&group).is_some_and(|members| members.contains(&port));
        members || self.open.contains(&port)
    }

    /// What was sent since the last time, and by which port.
    fn sent(&mut self) -> Vec<(Option<PortId>, Message)> {
        let sent = self.snooper.outgoing().into_iter();
        sent.map(|outgoing| {
            assert_eq!(outgoing.host, HOST);
            let message = parse(&outgoing.frame).expect("it is right").message;
            (outgoing.to.map(|to| to.port), message)
        })
        .collect()
    }

    /// Reports that a port was sent since the last time.
    fn told(&mut self, port: PortId) -> Vec<Record> {
        let sent = self.sent().into_iter().filter(|(to, _)| *to == Some(port));
        let records = |(_, message)| match message {
            Message::Report(records) => records,
            Message::Query(_) => Vec::new(),
        };
        sent.flat_map(records).collect()
    }
}

fn query(group: Option<IpAddr>, seconds: u64) -> Message {
    Message::Query(Query { group, patience: Duration::from_secs(seconds) })
}

const fn wanted(group: IpAddr) -> Record {
    Record { group, wish: Interest::Wanted }
}

#[test]
fn a_port_gets_everything_until_it_had_time_to_answer() {
    let mut rig = Rig::new();
    let asked = |rig: &mut Rig| {
        let sent = rig.sent();
        let asks = |(to, message): &(Option<PortId>, Message), port| {
            *to == Some(port) && *message == query(None, 1)
        };
        HERE.map(|port| sent.iter().filter(|sent| asks(sent, port)).count())
    };
    assert_eq!(asked(&mut rig), [2; 3], "both families at once");
    rig.join(HERE[0], group(2));
    rig.sent();
    rig.pass(Duration::from_millis(1000));
    assert_eq!(asked(&mut rig), [2; 3], "and again");
    rig.pass(Duration::from_millis(1400));
    assert!(HERE.iter().all(|port| rig.gets(*port, group(4))));
    rig.pass(Duration::from_millis(200));
    assert!(!HERE.iter().any(|port| rig.gets(*port, group(4))));
    assert!(rig.gets(HERE[0], group(2)) && !rig.gets(HERE[1], group(2)));
}

#[test]
fn a_port_that_is_not_served_is_asked_later() {
    let mut rig = Rig::known();
    rig.join(HERE[0], group(2));
    rig.attend(|port| (port != HERE[0]).then_some(1));
    rig.pass(seconds(10));
    assert!(rig.gets(HERE[0], group(9)), "not yet");
    rig.sent();
    rig.attend(|_| Some(2));
    assert!(rig.sent().contains(&(Some(HERE[0]), query(None, 1))));
    assert!(rig.groups.is_empty(), "somebody else may be there");
    rig.pass(seconds(3));
    assert!(rig.open.is_empty());
}

#[test]
fn members_that_are_not_heard_are_forgotten() {
    let mut rig = Rig::known();
    rig.join(HERE[0], group(2));
    rig.pass(seconds(200));
    rig.join(HERE[0], group(2));
    rig.pass(seconds(259));
    assert!(rig.gets(HERE[0], group(2)));
    rig.pass(seconds(2));
    assert!(!rig.gets(HERE[0], group(2)));
    assert_eq!(rig.snooper.agenda.len(), 1, "nothing but the next question");
}

#[test]
fn all_are_asked_again_and_again() {
    let mut rig = Rig::known();
    rig.pass(seconds(1260));
    let general = rig.sent().into_iter().filter(|sent| *sent == (None, query(None, 10)));
    assert_eq!(general.count(), 20, "ten times, both families");
}

#[test]
fn who_leaves_may_leave_others_behind() {
    for stays in [false, true] {
        let mut rig = Rig::known();
        rig.join(HERE[0], group(2));
        rig.join(HERE[1], group(2));
        rig.pass(seconds(2));
        rig.sent();
        rig.leave(HERE[0], group(2));
        rig.leave(HERE[0], group(2));
        let asked = (Some(HERE[0]), query(Some(group(2)), 1));
        assert_eq!(rig.sent(), vec![asked.clone()], "once at a time, and nobody else");
        rig.pass(seconds(1));
        assert_eq!(rig.sent(), vec![asked]);
        if stays {
            rig.join(HERE[0], group(2));
        }
        rig.pass(seconds(1));
        assert_eq!(rig.gets(HERE[0], group(2)), stays);
        assert!(rig.gets(HERE[1], group(2)));
        rig.pass(seconds(3));
        assert_eq!(rig.gets(HERE[0], group(2)), stays);
    }
}

#[test]
fn other_hosts_are_told_of_the_first_and_the_last() {
    let mut rig = Rig::known();
    rig.join(HERE[0], group(2));
    assert_eq!(rig.told(PEERS[0]), [wanted(group(2))]);
    rig.pass(seconds(1));
    assert_eq!(rig.told(PEERS[1]), [wanted(group(2))], "twice");
    rig.join(HERE[1], group(2));
    rig.join(PEERS[0], group(4));
    rig.pass(seconds(3));
    assert_eq!(rig.told(PEERS[1]), [], "that is no news for them");
    rig.leave(HERE[0], group(2));
    rig.pass(seconds(3));
    assert_eq!(rig.told(PEERS[0]), [], "one is left");
    rig.leave(HERE[1], group(2));
    rig.pass(seconds(4));
    let left = Record { group: group(2), wish: Interest::Left };
    assert_eq!(rig.told(PEERS[0]), [left; 2]);
}

#[test]
fn many_changes_are_told_together() {
    let mut rig = Rig::known();
    for number in 0..67 {
        rig.join(HERE[0], group(number));
    }
    let frames = rig.sent().into_iter().filter(|(to, _)| *to == Some(PEERS[0])).count();
    assert_eq!(frames, 1, "the first at once");
    rig.pass(Duration::from_millis(200));
    let sent = rig.sent().into_iter().filter(|(to, _)| *to == Some(PEERS[0])).count();
    assert!((2..=4).contains(&sent), "{sent} frames for the others");
}

#[test]
fn hosts_that_ask_are_told_what_is_wanted_here() {
    let mut rig = Rig::known();
    rig.join(HERE[0], group(2));
    rig.join(HERE[1], group(3));
    rig.join(PEERS[1], group(4));
    rig.pass(seconds(2));
    rig.sent();
    rig.say(PEERS[0], "0.0.0.0", query(None, 1));
    rig.pass(seconds(1));
    let told: BTreeSet<_> = rig.told(PEERS[0]).into_iter().map(|record| record.group).collect();
    assert_eq!(told, BTreeSet::from([group(2), group(3)]), "not what another host wants");
    rig.say(PEERS[0], "0.0.0.0", query(Some(group(2)), 1));
    assert_eq!(rig.told(PEERS[0]), [wanted(group(2))]);
    rig.say(PEERS[0], "0.0.0.0", query(Some(group(4)), 1));
    assert_eq!(rig.told(PEERS[0]), []);
    assert!(!rig.gets(PEERS[0], group(9)), "a switch is no router");
}

#[test]
fn routers_get_every_group_and_have_others_send_it() {
    let mut rig = Rig::known();
    rig.join(PEERS[0], group(4));
    rig.sent();
    rig.say(HERE[2], "10.0.9.4", query(None, 10));
    assert!(rig.gets(HERE[2], group(9)));
    rig.pass(seconds(8));
    let sent = rig.snooper.outgoing();
    let to = |port| {
        let sent = sent.iter().filter(move |sent| sent.to.is_some_and(|to| to.port == port));
        sent.map(|sent| parse(&sent.frame).unwrap())
    };
    let asks = |heard: &ReceivedMessage| {
        heard.message == query(None, 10) && !frames::is_ours(heard.source)
    };
    assert_eq!(to(PEERS[0]).filter(asks).count(), 2, "both families");
    assert_eq!(
        to(HERE[2]).map(|heard| heard.message).collect::<Vec<_>>(),
        [Message::Report(vec![wanted(group(4))])]
    );
    rig.pass(seconds(248));
    assert!(!rig.gets(HERE[2], group(9)), "it is heard no more");
}

#[test]
fn hosts_with_a_router_each_do_not_ask_each_other_for_ever() {
    let mut rig = Rig::known();
    rig.say(HERE[2], "10.0.9.4", query(None, 10));
    rig.pass(seconds(8));
    rig.sent();
    for source in ["192.0.0.8", "fe80::ffff:ffff:ffff:ff01"] {
        rig.say(PEERS[0], source, query(None, 10));
    }
    assert!(rig.gets(PEERS[0], group(9)));
    rig.pass(seconds(10));
    assert!(rig.sent().iter().all(|(to, _)| *to != Some(PEERS[0])));
}

#[test]
fn a_port_with_too_many_groups_gets_all() {
    let mut rig = Rig::known();
    for number in 0..256 {
        rig.join(HERE[0], group(number));
    }
    assert!(!rig.gets(HERE[0], group(1000)));
    rig.join(HERE[0], group(256));
    assert!(rig.gets(HERE[0], group(1000)) && !rig.groups.contains_key(&group(256)));
    let why: Vec<_> = rig.snooper.rows().filter(|row| row.group.is_none()).collect();
    assert_eq!(why[0].why, ForwardReason::TooMany);
    rig.join(HERE[1], group(256));
    assert!(rig.gets(HERE[1], group(256)) && !rig.gets(HERE[1], group(1000)), "others have theirs");
    rig.pass(seconds(261));
    assert!(rig.open.is_empty() && rig.groups.is_empty());
}

#[test]
fn a_network_has_an_end_of_groups() {
    let mut rig = Rig::new();
    let ports: Vec<_> = (20..40).map(PortId).collect();
    rig.follow(ports.clone());
    rig.attend(|_| Some(1));
    rig.pass(seconds(3));
    for (port, first) in ports.iter().zip((0u16..).step_by(250)) {
        let records = (first..first + 250).map(|number| wanted(group(number)));
        rig.say(*port, "10.0.9.2", Message::Report(records.collect()));
    }
    assert_eq!(rig.groups.len(), MAX_GROUPS_PER_NETWORK);
    assert!(rig.gets(ports[19], group(4999)), "as every group");
}

/// 16 networks of 4,096 would have a few more than there can be.
#[test]
fn all_networks_have_an_end_of_groups() {
    let mut snooper = Snooper::new(67);
    let ports: BTreeMap<_, _> = (0..16).map(|port| (PortId(port), PortKind::Endpoint)).collect();
    let host = |segment| PortId(100 + segment);
    let site = |n| (SegmentId(n), SnoopedNetwork { host: host(n), ports: ports.clone() });
    snooper.follow(&(0..16).map(site).collect(), seconds(1));
    snooper.attend(Some(1), |_, _| Some(1), seconds(1));
    (2..5).for_each(|second| snooper.tend(seconds(second)));
    for (segment, port) in (0..16).flat_map(|segment| (0..16).map(move |port| (segment, port))) {
        let records = (port * 256..port * 256 + 256).map(|number| wanted(group(number)));
        let source = IpAddr::from([10, 0, 9, 2]);
        let heard = ReceivedMessage { source, message: Message::Report(records.collect()) };
        snooper.hear(host(segment), PortId(port), &heard, seconds(5));
    }
    assert_eq!(snooper.rows().filter(|row| row.group.is_some()).count(), MAX_LISTS);
    let full = |row: Row| (row.why == ForwardReason::TooMany).then_some((row.segment, row.port));
    let full: Vec<_> = snooper.rows().filter_map(full).collect();
    assert_eq!(
        full,
        [13, 14, 15].map(|port| (SegmentId(15), PortId(port))),
        "they get every group"
    );
    snooper.follow(&BTreeMap::new(), seconds(6));
    assert_eq!(snooper.groups, 0);
}

#[test]
fn groups_of_the_link_are_not_kept() {
    let mut rig = Rig::known();
    for link in ["224.0.0.251", "ff02::fb", "ff01::1"] {
        rig.join(HERE[0], link.parse().unwrap());
    }
    assert!(rig.groups.is_empty());
}

#[test]
fn a_network_that_goes_leaves_nothing() {
    let mut rig = Rig::known();
    rig.join(HERE[0], group(2));
    rig.snooper.follow(&BTreeMap::new(), rig.now);
    let GroupUpdates { groups, open } = rig.snooper.news();
    assert_eq!(groups, BTreeMap::from([((SEGMENT, group(2)), Vec::new())]));
    assert!(open.is_empty() && rig.snooper.agenda.len() == 0);
}

/// What may happen, by port and group.
#[derive(Debug, Clone, Copy)]
enum Event {
    Join(usize, u16),
    Leave(usize, u16),
    Ask(usize, bool),
    Move(u8),
    Pass(u64),
}

fn event() -> impl Strategy<Value = Event> {
    prop_oneof![
        5 => (0usize..5, 0u16..9).prop_map(|(port, group)| Event::Join(port, group)),
        3 => (0usize..5, 0u16..9).prop_map(|(port, group)| Event::Leave(port, group)),
        1 => (0usize..5, any::<bool>()).prop_map(|(port, ours)| Event::Ask(port, ours)),
        1 => any::<u8>().prop_map(Event::Move),
        2 => (0u64..200).prop_map(Event::Pass),
    ]
}

proptest! {
    /// Who has joined, and was not asked to leave nor forgotten, gets what it wants; and what is shown
    /// is what is said (see [`Rig::take`]).
    #[test]
    fn members_get_what_they_want(events in prop::collection::vec(event(), 1..67)) {
        let all = [HERE[0], HERE[1], HERE[2], PEERS[0], PEERS[1]];
        let mut rig = Rig::known();
        let mut there = 0xff;
        for event in events {
            match event {
                Event::Join(port, number) => {
                    rig.join(all[port], group(number));
                    let is_there = there & 1 << port != 0;
                    prop_assert_eq!(rig.groups.get(&group(number)).is_some_and(|members| {
                        members.contains(&all[port])
                    }), is_there);
                }
                Event::Leave(port, number) => rig.leave(all[port], group(number)),
                Event::Ask(port, ours) => {
                    rig.say(all[port], if ours { "0.0.0.0" } else { "10.0.9.7" }, query(None, 10));
                }
                Event::Move(ports) => {
                    there = ports;
                    let is_there = |number: &usize| ports & 1 << number != 0;
                    rig.follow((0..5).filter(is_there).map(|number| all[number]));
                    rig.attend(|_| Some(1));
                }
                Event::Pass(tenths) => rig.pass(Duration::from_millis(100 * tenths)),
            }
        }
        rig.pass(seconds(600));
        prop_assert!(rig.groups.is_empty() && rig.open.is_empty());
    }
}
