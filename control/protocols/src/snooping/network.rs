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
use super::{
    Context, ForwardReason, GroupUpdates, LAST_MEMBER_INTERVAL, MAX_GROUPS_PER_NETWORK,
    MAX_GROUPS_PER_PORT, MEMBERSHIP_INTERVAL, MIN_REPORT_INTERVAL, OTHER_QUERIER_INTERVAL,
    Outgoing, PortKind, QUERY_INTERVAL, QUERY_RESPONSE_INTERVAL, ROBUSTNESS, Row, Timer,
};

#[derive(Debug, Default)]
pub(super) struct Network {
    segment: SegmentId,
    pub(super) gateway_port: PortId,
    ports: BTreeMap<PortId, Port>,
    /// The member ports of each multicast group. Groups without members are removed.
    groups: BTreeMap<IpAddr, BTreeMap<PortId, Member>>,
    /// The groups that have been reported to peers as wanted on this host.
    reported_groups: BTreeSet<IpAddr>,
    /// The groups whose state change must be reported to peers, each with the number of
    /// transmissions left.
    pending_reports: BTreeMap<IpAddr, u8>,
    next_report: Option<Duration>,
    last_report: Duration,
    next_query: Duration,
    /// The groups whose member ports must be updated in the tables.
    changed_groups: BTreeSet<IpAddr>,
    have_flood_ports_changed: bool,
    is_requesting_all_groups: bool,
}

#[derive(Debug, Clone, Copy)]
struct Member {
    expiry: Duration,
    is_leaving: bool,
    /// The time of the next group-specific query, and how many remain.
    next_group_query: Option<(Duration, u8)>,
}

impl Network {
    pub(super) fn new(segment: SegmentId, gateway_port: PortId) -> Self {
        Self { segment, gateway_port, have_flood_ports_changed: true, ..Self::default() }
    }

    pub(super) fn clear(&mut self, cx: &mut Context) {
        self.set_ports(&BTreeMap::new(), cx);
        cx.timers.set((Timer::Network, self.segment), None);
    }

    pub(super) fn set_ports(&mut self, ports: &BTreeMap<PortId, PortKind>, cx: &mut Context) {
        let id_if_removed =
            |(id, port): (&PortId, &Port)| (ports.get(id) != Some(&port.kind)).then_some(*id);
        let removed_ports: Vec<PortId> = self.ports.iter().filter_map(id_if_removed).collect();
        for port in removed_ports {
            self.remove_memberships(port, cx);
            self.ports.remove(&port);
            cx.timers.set((Timer::Port(port), self.segment), None);
        }
        for (id, kind) in ports {
            self.ports.entry(*id).or_insert_with(|| Port::new(*kind));
        }
        // Recompiling the network's table row resets it to flood to all ports, so the ports that
        // receive every group must be published again.
        self.have_flood_ports_changed = true;
        if self.next_query == Duration::ZERO {
            self.next_query = cx.now + QUERY_INTERVAL;
        }
        self.update_timer(cx);
    }

    /// Records which ports have been closed or reopened. A peer that was reachable keeps its state
    /// until the underlay port is reopened.
    pub(super) fn update_port_states(
        &mut self,
        is_underlay_reopened: bool,
        open_count: impl Fn(PortId, PortKind) -> Option<u32>,
        cx: &mut Context,
    ) {
        let stays_reachable = |port: &Port| {
            port.kind == PortKind::Peer && port.open_count.is_some() && !is_underlay_reopened
        };
        let state_change = |(id, port): (&PortId, &Port)| {
            let new_open_count =
                if stays_reachable(port) { port.open_count } else { open_count(*id, port.kind) };
            (new_open_count != port.open_count).then_some((*id, new_open_count))
        };
        let changed_ports: Vec<_> = self.ports.iter().filter_map(state_change).collect();
        for (id, open_count) in changed_ports {
            self.remove_memberships(id, cx);
            if let Some(port) = self.ports.get_mut(&id) {
                port.reset(open_count, cx.now);
            }
            self.have_flood_ports_changed = true;
            self.on_port_timer(id, cx);
        }
    }

    pub(super) fn receive(&mut self, from: PortId, message: &ReceivedMessage, cx: &mut Context) {
        if !self.ports.contains_key(&from) {
            return;
        }
        match &message.message {
            Message::Query(query) => self.on_query(from, message.source, *query, cx),
            Message::Report(records) => {
                for record in records.iter().filter(|record| !is_link_scoped(record.group)) {
                    match record.interest {
                        Interest::Wanted => self.join(from, record.group, cx),
                        Interest::Left => self.leave(from, record.group, cx),
                    }
                }
            }
        }
        self.update_timer(cx);
    }

    /// Sends the general query and the state-change report when they are due.
    pub(super) fn on_timer(&mut self, cx: &mut Context) {
        if self.next_query <= cx.now {
            self.next_query = cx.now + QUERY_INTERVAL;
            for frame in frames::general(QUERY_RESPONSE_INTERVAL, QuerierRole::Switch) {
                cx.outbox.push(Outgoing { host: self.gateway_port, to: None, frame });
            }
            self.schedule_reports(cx);
        }
        if self.next_report.is_some_and(|due| due <= cx.now) {
            self.send_state_changes(cx);
        }
        self.update_timer(cx);
    }

    pub(super) fn on_port_timer(&mut self, id: PortId, cx: &mut Context) {
        let Some(port) = self.ports.get_mut(&id) else { return };
        let old_reason = port.flood_reason().map(|(reason, _)| reason);
        let actions = port.on_timer(cx.now);
        self.have_flood_ports_changed |= old_reason != port.flood_reason().map(|(why, _)| why);
        cx.timers.set((Timer::Port(id), self.segment), port.next_deadline());
        if actions.send_query {
            self.send(id, frames::general(LAST_MEMBER_INTERVAL, QuerierRole::Switch), cx);
        }
        if actions.send_report {
            self.send_current_state(id, cx);
        }
        self.update_timer(cx);
    }

    pub(super) fn on_member_timer(&mut self, id: PortId, group: IpAddr, cx: &mut Context) {
        let member = self.groups.get_mut(&group).and_then(|members| members.get_mut(&id));
        let Some(member) = member else { return };
        if member.expiry <= cx.now {
            return self.remove_member(id, group, cx);
        }
        let due_query = member.next_group_query.take_if(|(due, _)| *due <= cx.now);
        if let Some((_, remaining @ 2..)) = due_query {
            member.next_group_query = Some((cx.now + LAST_MEMBER_INTERVAL, remaining - 1));
        }
        let due = member.next_group_query.map_or(member.expiry, |(due, _)| due.min(member.expiry));
        cx.timers.set((Timer::Member(id, group), self.segment), Some(due));
        if due_query.is_some()
            && self.ports.get(&id).is_some_and(|port| port.try_admit_query(cx.now))
        {
            self.send(id, [frames::group_query(group, LAST_MEMBER_INTERVAL)], cx);
        }
    }

    pub(super) fn rows(&self) -> impl Iterator<Item = Row> + '_ {
        let segment = self.segment;
        let flood_rows = self.ports.iter().filter_map(move |(&port, state)| {
            let (why, until) = state.flood_reason()?;
            Some(Row { segment, group: None, port, until, why })
        });
        let members = self.groups.iter().flat_map(move |(&group, members)| {
            members.iter().map(move |(&port, member)| {
                let reason =
                    if member.is_leaving { ForwardReason::Leaving } else { ForwardReason::Member };
                Row { segment, group: Some(group), port, until: Some(member.expiry), why: reason }
            })
        });
        flood_rows.chain(members)
    }

    pub(super) fn take_updates(&mut self, updates: &mut GroupUpdates) {
        for group in std::mem::take(&mut self.changed_groups) {
            let members = self.groups.get(&group);
            let ports = members.map(|members| members.keys().copied().collect());
            updates.groups.insert((self.segment, group), ports.unwrap_or_default());
        }
        if std::mem::take(&mut self.have_flood_ports_changed) {
            let flood_ports = self.ports.iter().filter(|(_, port)| port.flood_reason().is_some());
            updates.open.insert(self.segment, flood_ports.map(|(id, _)| *id).collect());
        }
    }

    /// Processes a query. Its port becomes a router port, unless the sender is a switch.
    fn on_query(&mut self, from: PortId, source: IpAddr, query: Query, cx: &mut Context) {
        let Some(port) = self.ports.get_mut(&from) else { return };
        if !frames::is_from_switch(source) {
            self.have_flood_ports_changed |=
                port.router_expiry.replace(cx.now + OTHER_QUERIER_INTERVAL).is_none();
        }
        match query.group {
            // Ignore a query sent on behalf of a peer's multicast router. The peer gets periodic
            // reports anyway, and if this host had a router too, each answer would contain a query
            // and the two hosts would loop.
            None if frames::is_for_router(source) => {}
            None => {
                let due = cx.random_deadline(query.patience.min(QUERY_RESPONSE_INTERVAL) * 3 / 4);
                port.report_due = Some(port.report_due.map_or(due, |old_due| old_due.min(due)));
            }
            Some(group) => {
                if self.has_receivers(group, from) {
                    let record = Record { group, interest: Interest::Wanted };
                    self.send(from, frames::report_frames(&[record], false), cx);
                }
            }
        }
        self.set_port_timer(from, cx);
    }

    fn join(&mut self, from: PortId, group: IpAddr, cx: &mut Context) {
        let Some(port) = self.ports.get_mut(&from) else { return };
        let group_members = self.groups.get(&group);
        let is_new = group_members.is_none_or(|members| !members.contains_key(&from));
        let is_first_member = group_members.is_none();
        let is_table_full =
            self.groups.len() >= MAX_GROUPS_PER_NETWORK || cx.group_count >= MAX_LISTS;
        let is_full = port.groups.len() >= MAX_GROUPS_PER_PORT || is_first_member && is_table_full;
        if is_new && is_full {
            self.have_flood_ports_changed |=
                port.overflow_expiry.replace(cx.now + MEMBERSHIP_INTERVAL).is_none();
            return self.set_port_timer(from, cx);
        }
        port.groups.insert(group);
        cx.group_count += usize::from(is_first_member);
        let expiry = cx.now + MEMBERSHIP_INTERVAL;
        let member = Member { expiry, is_leaving: false, next_group_query: None };
        self.groups.entry(group).or_default().insert(from, member);
        cx.timers.set((Timer::Member(from, group), self.segment), Some(expiry));
        if is_new {
            self.on_members_changed(group, cx);
        }
    }

    /// Processes a leave: queries the port for remaining listeners.
    fn leave(&mut self, from: PortId, group: IpAddr, cx: &mut Context) {
        let member = self.groups.get_mut(&group).and_then(|members| members.get_mut(&from));
        let Some(member) = member.filter(|member| !member.is_leaving) else { return };
        let deadline = cx.now + LAST_MEMBER_INTERVAL * u32::from(ROBUSTNESS);
        let next_group_query = Some((cx.now, ROBUSTNESS));
        *member =
            Member { expiry: member.expiry.min(deadline), is_leaving: true, next_group_query };
        self.on_member_timer(from, group, cx);
    }

    fn remove_member(&mut self, from: PortId, group: IpAddr, cx: &mut Context) {
        cx.timers.set((Timer::Member(from, group), self.segment), None);
        if let Some(port) = self.ports.get_mut(&from) {
            port.groups.remove(&group);
        }
        if let Some(members) = self.groups.get_mut(&group) {
            members.remove(&from);
            if members.is_empty() {
                self.groups.remove(&group);
                cx.group_count -= 1;
            }
        }
        self.on_members_changed(group, cx);
        self.update_timer(cx);
    }

    fn remove_memberships(&mut self, port: PortId, cx: &mut Context) {
        let groups = self.ports.get(&port).map(|port| port.groups.clone());
        for group in groups.unwrap_or_default() {
            self.remove_member(port, group, cx);
        }
    }

    /// Records that a group's members have changed, and schedules a report if needed.
    fn on_members_changed(&mut self, group: IpAddr, cx: &mut Context) {
        self.changed_groups.insert(group);
        let has_members = self.has_local_members(group);
        let is_new_state = match has_members {
            true => self.reported_groups.insert(group),
            false => self.reported_groups.remove(&group),
        };
        if is_new_state || self.ports.values().any(|port| port.router_expiry.is_some()) {
            self.pending_reports.insert(group, ROBUSTNESS);
            let due = cx.now.max(self.last_report + MIN_REPORT_INTERVAL);
            self.next_report = Some(self.next_report.map_or(due, |old_due| old_due.min(due)));
        }
    }

    /// Sends a state-change report to peers and router ports. It carries each group's current
    /// state, which may differ from when it was queued.
    fn send_state_changes(&mut self, cx: &mut Context) {
        let groups: Vec<IpAddr> = self.pending_reports.keys().copied().collect();
        let new_record = |group, is_wanted| {
            let interest = if is_wanted { Interest::Wanted } else { Interest::Left };
            Record { group, interest }
        };
        let local_reports =
            groups.iter().map(|&group| new_record(group, self.has_local_members(group)));
        let local_reports = frames::report_frames(&local_reports.collect::<Vec<_>>(), true);
        for (&id, port) in &self.ports {
            match (port.kind, port.router_expiry) {
                (PortKind::Peer, _) if port.open_count.is_some() => {
                    self.send(id, local_reports.iter().cloned(), cx);
                }
                (PortKind::Endpoint, Some(_)) => {
                    let to_record = |&group| new_record(group, self.has_receivers(group, id));
                    let records: Vec<_> = groups.iter().map(to_record).collect();
                    self.send(id, frames::report_frames(&records, true), cx);
                }
                _ => {}
            }
        }
        self.last_report = cx.now;
        self.pending_reports.values_mut().for_each(|remaining| *remaining -= 1);
        self.pending_reports.retain(|_, remaining| *remaining > 0);
        self.next_report =
            (!self.pending_reports.is_empty()).then_some(cx.now + LAST_MEMBER_INTERVAL);
    }

    /// Schedules current-state reports to all peers, whose memberships would otherwise expire.
    fn schedule_reports(&mut self, cx: &mut Context) {
        let peers = self.ports.iter_mut().filter(|(_, port)| port.kind == PortKind::Peer);
        let reachable_peers = peers.filter(|(_, port)| port.open_count.is_some());
        for (&id, port) in reachable_peers {
            port.report_due = Some(cx.random_deadline(LAST_MEMBER_INTERVAL));
            cx.timers.set((Timer::Port(id), self.segment), port.next_deadline());
        }
    }

    /// Sends port `to` a current-state report of the groups that have receivers on other ports.
    fn send_current_state(&self, to: PortId, cx: &mut Context) {
        let wanted_groups = self.groups.keys().filter(|group| self.has_receivers(**group, to));
        let records: Vec<Record> =
            wanted_groups.map(|&group| Record { group, interest: Interest::Wanted }).collect();
        self.send(to, frames::report_frames(&records, false), cx);
        if self.is_peer(to) && self.needs_all_groups() {
            self.send(to, frames::general(QUERY_RESPONSE_INTERVAL, QuerierRole::Router), cx);
        }
    }

    /// Rearms the network's timer. When a local port starts to need every group, this also asks the
    /// peers to forward all groups.
    fn update_timer(&mut self, cx: &mut Context) {
        let needs_all_groups = self.needs_all_groups();
        if needs_all_groups && !self.is_requesting_all_groups {
            self.schedule_reports(cx);
        }
        self.is_requesting_all_groups = needs_all_groups;
        let due = self.next_report.map_or(self.next_query, |report| report.min(self.next_query));
        cx.timers.set((Timer::Network, self.segment), Some(due));
    }

    fn set_port_timer(&self, id: PortId, cx: &mut Context) {
        let due = self.ports.get(&id).and_then(Port::next_deadline);
        cx.timers.set((Timer::Port(id), self.segment), due);
    }

    fn send(&self, port: PortId, frames: impl IntoIterator<Item = Arc<[u8]>>, cx: &mut Context) {
        let to = Some(Egress { port, segment: self.segment });
        let to_outgoing = |frame| Outgoing { host: self.gateway_port, to, frame };
        cx.outbox.extend(frames.into_iter().map(to_outgoing));
    }

    fn is_peer(&self, port: PortId) -> bool {
        self.ports.get(&port).is_some_and(|port| port.kind == PortKind::Peer)
    }

    fn has_local_members(&self, group: IpAddr) -> bool {
        let members = self.groups.get(&group);
        members.is_some_and(|members| members.keys().any(|member| !self.is_peer(*member)))
    }

    /// Whether another port wants a group that arrives on `port`. Traffic from one peer is never
    /// forwarded to another.
    fn has_receivers(&self, group: IpAddr, port: PortId) -> bool {
        let Some(members) = self.groups.get(&group) else { return false };
        let from_peer = self.is_peer(port);
        let is_receiver =
            |member: &PortId| *member != port && !(from_peer && self.is_peer(*member));
        members.keys().any(is_receiver)
    }

    fn needs_all_groups(&self) -> bool {
        let mut endpoints = self.ports.values().filter(|port| port.kind == PortKind::Endpoint);
        endpoints.any(Port::needs_all_groups)
    }
}
