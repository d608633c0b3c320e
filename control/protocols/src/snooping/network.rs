//! Snooping state of one network: its ports, group membership, queries, and proxy reports to peers.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use dataplane::ids::{PortId, SegmentId};
use dataplane::pipeline::Egress;
use dataplane::wire::membership::{
    Interest, Message, Query, ReceivedMessage, Record, is_link_scoped,
};
use pipelines::tables::groups::MAX_LISTS;

use super::frames::{self, QuerierRole};
use super::port::Port;
use super::timers::Timer;
use super::{
    Context, ForwardReason, GroupUpdates, LAST_MEMBER, MAX_GROUPS_PER_NETWORK, MAX_GROUPS_PER_PORT,
    MEMBERSHIP, MIN_REPORT_INTERVAL, OTHER_QUERIER, Outgoing, PortKind, QUERY_INTERVAL,
    QUERY_RESPONSE, ROBUSTNESS, Row, SnoopedNetwork,
};

/// A network.
#[derive(Debug)]
pub(super) struct Network {
    segment: SegmentId,
    host: PortId,
    ports: BTreeMap<PortId, Port>,
    /// None without a member.
    groups: BTreeMap<IpAddr, BTreeMap<PortId, Member>>,
    /// The groups that other hosts were told are wanted here.
    told: BTreeSet<IpAddr>,
    /// Changes that they are still to be told, and how often.
    changes: BTreeMap<IpAddr, u8>,
    /// When they are told next.
    report: Option<Duration>,
    /// When they were told last.
    reported: Duration,
    /// When all are asked next.
    query: Duration,
    /// What the tables don't know yet.
    changed: BTreeSet<IpAddr>,
    reopened: bool,
    /// Whether other hosts were asked to send every group.
    wanting: bool,
}

/// That listeners behind a port want a group.
#[derive(Debug, Clone, Copy)]
struct Member {
    until: Duration,
    /// Whether somebody has left.
    leaving: bool,
    /// When they are asked once more whether somebody still does, and how often.
    checking: Option<(Duration, u8)>,
}

impl Network {
    pub(super) fn new(segment: SegmentId, host: PortId) -> Self {
        let (ports, groups, told, changes, changed) = Default::default();
        let (report, reported, query) = (None, Duration::ZERO, Duration::ZERO);
        let (reopened, wanting) = (true, false);
        Self {
            segment,
            host,
            ports,
            groups,
            told,
            changes,
            report,
            reported,
            query,
            changed,
            reopened,
            wanting,
        }
    }

    /// Whether it is that network still.
    pub(super) fn is_at(&self, site: &SnoopedNetwork) -> bool {
        self.host == site.host
    }

    pub(super) fn clear(&mut self, cx: &mut Context<'_>) {
        self.follow(&BTreeMap::new(), cx);
        cx.agenda.set(Timer::Network(self.segment), None);
    }

    /// Takes up which ports there are.
    pub(super) fn follow(&mut self, ports: &BTreeMap<PortId, PortKind>, cx: &mut Context<'_>) {
        let gone =
            |(id, port): (&PortId, &Port)| (ports.get(id) != Some(&port.behind)).then_some(*id);
        let gone: Vec<PortId> = self.ports.iter().filter_map(gone).collect();
        for port in gone {
            self.forget(port, cx);
            self.ports.remove(&port);
            cx.agenda.set(Timer::Port(self.segment, port), None);
        }
        for (id, behind) in ports {
            self.ports.entry(*id).or_insert_with(|| Port::new(*behind));
        }
        // Rows that were made anew have all ports open.
        self.reopened = true;
        if self.query == Duration::ZERO {
            self.query = cx.now + QUERY_INTERVAL;
        }
        self.schedule(cx);
    }

    /// Takes up which ports are served. Those of other hosts are, once they are, until the underlay's
    /// is served anew.
    pub(super) fn attend(
        &mut self,
        anew: bool,
        served: impl Fn(PortId, PortKind) -> Option<u32>,
        cx: &mut Context<'_>,
    ) {
        let stays = |port: &Port| port.behind == PortKind::Peer && port.served.is_some() && !anew;
        let changed = |(id, port): (&PortId, &Port)| {
            let now = if stays(port) { port.served } else { served(*id, port.behind) };
            (now != port.served).then_some((*id, now))
        };
        let changed: Vec<_> = self.ports.iter().filter_map(changed).collect();
        for (id, served) in changed {
            self.forget(id, cx);
            if let Some(port) = self.ports.get_mut(&id) {
                port.begin(served, cx.now);
            }
            self.reopened = true;
            self.tend_port(id, cx);
        }
    }

    /// Takes up what somebody behind a port says.
    pub(super) fn hear(&mut self, from: PortId, heard: &ReceivedMessage, cx: &mut Context<'_>) {
        if !self.ports.contains_key(&from) {
            return;
        }
        match &heard.message {
            Message::Query(query) => self.asked(from, heard.source, *query, cx),
            Message::Report(records) => {
                for record in records.iter().filter(|record| !is_link_scoped(record.group)) {
                    match record.wish {
                        Interest::Wanted => self.join(from, record.group, cx),
                        Interest::Left => self.leave(from, record.group, cx),
                    }
                }
            }
        }
        self.schedule(cx);
    }

    /// All are asked, or other hosts told what has changed.
    pub(super) fn tend(&mut self, cx: &mut Context<'_>) {
        if self.query <= cx.now {
            self.query = cx.now + QUERY_INTERVAL;
            for frame in frames::general(QUERY_RESPONSE, QuerierRole::Switch) {
                cx.outbox.push(Outgoing { host: self.host, to: None, frame });
            }
            self.refresh(cx);
        }
        if self.report.is_some_and(|due| due <= cx.now) {
            self.tell_changes(cx);
        }
        self.schedule(cx);
    }

    pub(super) fn tend_port(&mut self, id: PortId, cx: &mut Context<'_>) {
        let Some(port) = self.ports.get_mut(&id) else { return };
        let before = port.open().map(|(why, _)| why);
        let due = port.tend(cx.now);
        self.reopened |= before != port.open().map(|(why, _)| why);
        cx.agenda.set(Timer::Port(self.segment, id), port.due());
        if due.ask {
            self.send(id, frames::general(LAST_MEMBER, QuerierRole::Switch), cx);
        }
        if due.answer {
            self.answer(id, cx);
        }
        self.schedule(cx);
    }

    pub(super) fn tend_member(&mut self, id: PortId, group: IpAddr, cx: &mut Context<'_>) {
        let member = self.groups.get_mut(&group).and_then(|members| members.get_mut(&id));
        let Some(member) = member else { return };
        if member.until <= cx.now {
            return self.part(id, group, cx);
        }
        if let Some((due, left)) = member.checking
            && due <= cx.now
        {
            member.checking = (left > 1).then_some((cx.now + LAST_MEMBER, left - 1));
            if self.ports.get(&id).is_some_and(|port| port.may_be_asked(cx.now)) {
                self.send(id, [frames::specific(group, LAST_MEMBER)], cx);
            }
        }
        self.plan(id, group, cx);
    }

    /// All that is known here.
    pub(super) fn rows(&self) -> impl Iterator<Item = Row> + '_ {
        let segment = self.segment;
        let open = self.ports.iter().filter_map(move |(&port, known)| {
            let (why, until) = known.open()?;
            Some(Row { segment, group: None, port, until, why })
        });
        let members = self.groups.iter().flat_map(move |(&group, members)| {
            members.iter().map(move |(&port, member)| {
                let why =
                    if member.leaving { ForwardReason::Leaving } else { ForwardReason::Member };
                Row { segment, group: Some(group), port, until: Some(member.until), why }
            })
        });
        open.chain(members)
    }

    /// Puts what the tables don't know yet to the news.
    pub(super) fn tell(&mut self, news: &mut GroupUpdates) {
        for group in std::mem::take(&mut self.changed) {
            let members = self.groups.get(&group);
            let ports = members.map(|members| members.keys().copied().collect());
            news.groups.insert((self.segment, group), ports.unwrap_or_default());
        }
        if std::mem::take(&mut self.reopened) {
            let open = self.ports.iter().filter(|(_, port)| port.open().is_some());
            news.open.insert(self.segment, open.map(|(id, _)| *id).collect());
        }
    }

    /// Somebody asks who listens. Unless it is a switch, it is to get every group.
    fn asked(&mut self, from: PortId, source: IpAddr, query: Query, cx: &mut Context<'_>) {
        let Some(port) = self.ports.get_mut(&from) else { return };
        if !frames::is_ours(source) {
            self.reopened |= port.router.replace(cx.now + OTHER_QUERIER).is_none();
        }
        match query.group {
            // The other host is told anyway. With a router here too, an answer would be a question,
            // and so on for ever.
            None if frames::is_for_router(source) => {}
            None => {
                let due = cx.now + cx.random.below(query.patience.min(QUERY_RESPONSE) * 3 / 4);
                port.answer = Some(port.answer.map_or(due, |before| before.min(due)));
            }
            Some(group) => {
                if self.is_wanted(group, from) {
                    let record = Record { group, wish: Interest::Wanted };
                    self.send(from, frames::reports(&[record], false), cx);
                }
            }
        }
        self.plan_port(from, cx);
    }

    fn join(&mut self, from: PortId, group: IpAddr, cx: &mut Context<'_>) {
        let Some(port) = self.ports.get_mut(&from) else { return };
        let known = self.groups.get(&group);
        let is_new = known.is_none_or(|members| !members.contains_key(&from));
        let is_first = known.is_none();
        let most_are_there = self.groups.len() >= MAX_GROUPS_PER_NETWORK || *cx.groups >= MAX_LISTS;
        let no_room = port.groups.len() >= MAX_GROUPS_PER_PORT || is_first && most_are_there;
        if is_new && no_room {
            self.reopened |= port.full.replace(cx.now + MEMBERSHIP).is_none();
            return self.plan_port(from, cx);
        }
        port.groups.insert(group);
        *cx.groups += usize::from(is_first);
        let until = cx.now + MEMBERSHIP;
        let member = Member { until, leaving: false, checking: None };
        self.groups.entry(group).or_default().insert(from, member);
        self.plan(from, group, cx);
        if is_new {
            self.changed(group, cx);
        }
    }

    /// Somebody has left: those who have not are asked to say so.
    fn leave(&mut self, from: PortId, group: IpAddr, cx: &mut Context<'_>) {
        let member = self.groups.get_mut(&group).and_then(|members| members.get_mut(&from));
        let Some(member) = member.filter(|member| !member.leaving) else { return };
        let most = cx.now + LAST_MEMBER * u32::from(ROBUSTNESS);
        let checking = Some((cx.now, ROBUSTNESS));
        *member = Member { until: member.until.min(most), leaving: true, checking };
        self.tend_member(from, group, cx);
    }

    /// Nobody behind the port wants the group any more.
    fn part(&mut self, from: PortId, group: IpAddr, cx: &mut Context<'_>) {
        cx.agenda.set(Timer::Member(self.segment, from, group), None);
        if let Some(port) = self.ports.get_mut(&from) {
            port.groups.remove(&group);
        }
        if let Some(members) = self.groups.get_mut(&group) {
            members.remove(&from);
            if members.is_empty() {
                self.groups.remove(&group);
                *cx.groups -= 1;
            }
        }
        self.changed(group, cx);
        self.schedule(cx);
    }

    /// Nothing is known of the listeners behind a port any more.
    fn forget(&mut self, port: PortId, cx: &mut Context<'_>) {
        let groups = self.ports.get(&port).map(|port| port.groups.clone());
        for group in groups.unwrap_or_default() {
            self.part(port, group, cx);
        }
    }

    /// Others want a group, or fewer do.
    fn changed(&mut self, group: IpAddr, cx: &mut Context<'_>) {
        self.changed.insert(group);
        let wanted = self.is_wanted_here(group);
        let news = match wanted {
            true => self.told.insert(group),
            false => self.told.remove(&group),
        };
        if news || self.ports.values().any(|port| port.router.is_some()) {
            self.changes.insert(group, ROBUSTNESS);
            let due = cx.now.max(self.reported + MIN_REPORT_INTERVAL);
            self.report = Some(self.report.map_or(due, |before| before.min(due)));
        }
    }

    /// Tells other hosts, and routers behind ports, what has changed: how it is now, since it may have
    /// changed again.
    fn tell_changes(&mut self, cx: &mut Context<'_>) {
        let groups: Vec<IpAddr> = self.changes.keys().copied().collect();
        let record = |group, wanted| {
            let wish = if wanted { Interest::Wanted } else { Interest::Left };
            Record { group, wish }
        };
        let of_here = groups.iter().map(|&group| record(group, self.is_wanted_here(group)));
        let of_here = frames::reports(&of_here.collect::<Vec<_>>(), true);
        for (&id, port) in &self.ports {
            match (port.behind, port.router) {
                (PortKind::Peer, _) if port.served.is_some() => {
                    self.send(id, of_here.iter().cloned(), cx);
                }
                (PortKind::Endpoint, Some(_)) => {
                    let wanted = |&group| record(group, self.is_wanted(group, id));
                    let records: Vec<_> = groups.iter().map(wanted).collect();
                    self.send(id, frames::reports(&records, true), cx);
                }
                _ => {}
            }
        }
        self.reported = cx.now;
        self.changes.values_mut().for_each(|left| *left -= 1);
        self.changes.retain(|_, left| *left > 0);
        self.report = (!self.changes.is_empty()).then_some(cx.now + LAST_MEMBER);
    }

    /// Has other hosts told how things are, in a moment: some of them forget what is not said again.
    fn refresh(&mut self, cx: &mut Context<'_>) {
        let peers = self.ports.iter_mut().filter(|(_, port)| port.behind == PortKind::Peer);
        let served = peers.filter(|(_, port)| port.served.is_some());
        for (&id, port) in served {
            port.answer = Some(cx.now + cx.random.below(LAST_MEMBER));
            cx.agenda.set(Timer::Port(self.segment, id), port.due());
        }
    }

    /// Tells who is behind a port which groups are wanted elsewhere.
    fn answer(&self, to: PortId, cx: &mut Context<'_>) {
        let wanted = self.groups.keys().filter(|group| self.is_wanted(**group, to));
        let records: Vec<Record> =
            wanted.map(|&group| Record { group, wish: Interest::Wanted }).collect();
        self.send(to, frames::reports(&records, false), cx);
        if self.is_peer(to) && self.wants_all() {
            self.send(to, frames::general(QUERY_RESPONSE, QuerierRole::Router), cx);
        }
    }

    /// Notes when something is to be done next, and has other hosts send every group as soon as
    /// somebody here is to get them.
    fn schedule(&mut self, cx: &mut Context<'_>) {
        let wants = self.wants_all();
        if wants && !self.wanting {
            self.refresh(cx);
        }
        self.wanting = wants;
        let due = self.report.map_or(self.query, |report| report.min(self.query));
        cx.agenda.set(Timer::Network(self.segment), Some(due));
    }

    fn plan_port(&self, id: PortId, cx: &mut Context<'_>) {
        let due = self.ports.get(&id).and_then(Port::due);
        cx.agenda.set(Timer::Port(self.segment, id), due);
    }

    fn plan(&self, id: PortId, group: IpAddr, cx: &mut Context<'_>) {
        let member = self.groups.get(&group).and_then(|members| members.get(&id));
        let due = member.map(|member| match member.checking {
            Some((due, _)) => due.min(member.until),
            None => member.until,
        });
        cx.agenda.set(Timer::Member(self.segment, id, group), due);
    }

    fn send(
        &self,
        port: PortId,
        frames: impl IntoIterator<Item = Arc<[u8]>>,
        cx: &mut Context<'_>,
    ) {
        let to = Some(Egress { port, segment: self.segment });
        let outgoing = |frame| Outgoing { host: self.host, to, frame };
        cx.outbox.extend(frames.into_iter().map(outgoing));
    }

    fn is_peer(&self, port: PortId) -> bool {
        self.ports.get(&port).is_some_and(|port| port.behind == PortKind::Peer)
    }

    /// Whether a group is wanted by an endpoint of this host.
    fn is_wanted_here(&self, group: IpAddr) -> bool {
        let members = self.groups.get(&group);
        members.is_some_and(|members| members.keys().any(|member| !self.is_peer(*member)))
    }

    /// Whether a group that comes in by a port is wanted at another one; what comes from one host goes
    /// to no other.
    fn is_wanted(&self, group: IpAddr, port: PortId) -> bool {
        let Some(members) = self.groups.get(&group) else { return false };
        let from_peer = self.is_peer(port);
        let gets = |member: &PortId| *member != port && !(from_peer && self.is_peer(*member));
        members.keys().any(gets)
    }

    fn wants_all(&self) -> bool {
        let mut here = self.ports.values().filter(|port| port.behind == PortKind::Endpoint);
        here.any(Port::wants_all)
    }
}
