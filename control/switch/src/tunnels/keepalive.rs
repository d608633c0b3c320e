//! Keepalives in the encrypted tunnels to static peers. They hold NAT mappings, show the peer a new
//! mapping, and find tunnels that do not carry packets both ways.
//!
//! A path with NAT gets one at the interval of `host.keepalive`; if that is long, only one of the
//! two hosts sends them. Any path gets them while this host sends and receives nothing, or the peer
//! does. A peer that another one can replace gets one in each round with traffic. Time is counted in
//! rounds, so that a stalled control thread reports no fault.

use std::collections::{BTreeMap, BTreeSet};

use dataplane::ids::PortId;
use dataplane::pipeline::Egress;
use keys::PeerId;
use pipelines::tables::Role;
use protocols::guest::Event;
use protocols::guest::notice::{MtuProbe, Notice};
use protocols::pmtu::Probe;
use protocols::snooping::Outgoing;

use super::Tunnels;
use super::next_hops::peer_by_port;
use crate::SwitchError;
use crate::part::Context;
use crate::sa::negotiated::NegotiatedSas;

/// The fewest rounds between keepalives on a working path with NAT.
const NAT_INTERVAL: u32 = 2;
/// With a longer interval, a host that gets the peer's keepalives waits this much longer with its
/// own.
const FOLLOWER_DELAY: u32 = 3;
/// The rounds of sending without receiving after which a path without NAT is tested.
const ONE_WAY_ROUNDS: u32 = 3;
/// How many rounds a reply vouches for a path without NAT.
const REPLY_LIFETIME: u32 = 10;
/// A tunnel is faulty after this many keepalives without a reply.
const MAX_LOST: u32 = 4;
/// The rounds between requests for new keys while a tunnel is faulty.
const REKEY_INTERVAL: u32 = 5;
/// After this many lost keepalives, they are sent only every [`SLOW_INTERVAL`] rounds.
const MAX_FAST_RETRIES: u32 = 60;
const SLOW_INTERVAL: u32 = 5;

/// How a tunnel fails to carry packets both ways.
#[derive(Debug, Clone, Copy, PartialEq, Eq, derive_more::Display)]
pub enum Fault {
    /// The peer's keepalives arrive, and this host's get no reply.
    #[display(
        "carries packets one way only: the peer's arrive here, but this host's do not reach it"
    )]
    ReceivesOnly,
    /// Nothing arrives, so it is unknown whether the peer receives.
    #[display(
        "carries packets one way at most: this host sends, but nothing arrives from the peer"
    )]
    ReceivesNothing,
}

pub(crate) type Keepalives = BTreeMap<PortId, Schedule>;

/// The keepalive state of one tunnel. It does no I/O.
#[derive(Debug, Default)]
pub(crate) struct Schedule {
    /// The packets sent and received by the last round.
    counts: [u64; 2],
    /// The keepalives and replies that this host has sent since then.
    own_packets: u64,
    /// Whether nothing has arrived in the round before it.
    is_silent: bool,
    /// Whether another peer can take the tunnel's packets.
    has_alternative: bool,
    /// The rounds since this host began to send without receiving.
    one_way_rounds: u32,
    /// The rounds since the last reply.
    reply_age: Option<u32>,
    /// The rounds since the peer's last keepalive.
    request_age: Option<u32>,
    /// Whether that keepalive closely followed another, as when its replies are lost.
    is_request_repeated: bool,
    /// The rounds since the first keepalive without a reply, including that round.
    unanswered_rounds: u32,
    /// The rounds in which keepalives were rare, and none was unanswered.
    pub(super) quiet_rounds: u64,
}

impl Tunnels {
    /// Runs one round. Returns the peers that may have lost their keys.
    pub(super) fn send_keepalives(
        &mut self,
        context: &mut Context<'_>,
    ) -> Result<Vec<PeerId>, SwitchError> {
        let paths = context.paths.negotiated_paths().clone();
        self.keepalives.retain(|port, _| paths.contains_key(port));
        let mut silent_peers = Vec::new();
        let replaceable = super::sites::with_alternatives(context.model());
        let replaceable = BTreeSet::from_iter(replaceable.map(|peer| peer.id));
        for (port, path) in paths {
            self.follow_peer(port, context)?;
            let sas = context.paths.negotiated_sas(port).filter(|sas| sas.sealing.is_some());
            let Some(sas) = sas else {
                self.keepalives.remove(&port);
                continue;
            };
            let has_nat = path.path().has_nat();
            let rounds = u32::try_from(self.keepalive_interval.as_secs()).unwrap_or(u32::MAX);
            let interval = rounds.max(NAT_INTERVAL);
            let schedule = self.keepalives.entry(port).or_default();
            schedule.has_alternative = replaceable.contains(&port);
            let old_fault = schedule.fault();
            let is_due = schedule.tick(sas.packet_counts(), has_nat, interval);
            if schedule.needs_keys(has_nat) {
                silent_peers.push(sas.peer());
            }
            if let (None, Some(fault)) = (old_fault, schedule.fault()) {
                tracing::warn!(peer = peer_name(port, context), "the tunnel {fault}");
            }
            if is_due {
                self.send_notice(port, &Notice::Keepalive, context);
            }
        }
        self.sites.choose_peers(1, &self.keepalives, context);
        Ok(silent_peers)
    }

    /// Returns the peer that has asked for keys, if any.
    pub(super) fn receive_notice(
        &mut self,
        event: &Event,
        notice: &Notice,
        context: &mut Context<'_>,
    ) -> Result<Option<PeerId>, SwitchError> {
        let port = event.from;
        let tables = context.plane.tables();
        let segment = tables.port(event.subject).role.segment();
        if !tables.port(port).role.encrypts(segment)
            || context.paths.negotiated_path(port).is_none()
        {
            return Ok(None);
        }
        self.follow_peer(port, context)?;
        let schedule = self.keepalives.entry(port).or_default();
        let reply = |notice: Notice| {
            let to = Some(Egress { port, segment });
            let reply = Outgoing { host: event.subject, to, frame: notice.frame(0).into() };
            context.plane.send_from_host_stack(vec![reply]);
        };
        match *notice {
            Notice::Keepalive => {
                schedule.on_request();
                reply(Notice::KeepaliveReply);
            }
            Notice::MtuProbe(probe) => reply(Notice::MtuProbeReply(probe)),
            Notice::MtuProbeReply(MtuProbe { size, sequence, token }) => {
                let probe = Probe { size, sequence, token };
                self.pmtu.prober().inspect(|prober| prober.on_tunnel_reply(port, probe));
            }
            Notice::KeepaliveReply => {
                let had_fault = schedule.fault().is_some();
                schedule.on_reply();
                if had_fault {
                    tracing::info!(peer = peer_name(port, context), "the tunnel works again");
                }
            }
            Notice::RekeyRequest => {
                return Ok(context.paths.negotiated_sas(port).map(NegotiatedSas::peer));
            }
            _ => {}
        }
        Ok(None)
    }

    /// Sends a notice to a peer. The peer may lack a network, so only the first keepalive is sent in
    /// just one.
    pub(super) fn send_notice(&self, port: PortId, notice: &Notice, context: &Context<'_>) {
        let tables = context.plane.tables();
        let Role::Tunnel(tunnel) = &tables.port(port).role else { return };
        let encrypted = tunnel.networks.iter().filter(|network| network.encrypted);
        let lost = self.keepalives.get(&port).map_or(0, |schedule| schedule.unanswered_rounds);
        let count = if lost > 1 || *notice == Notice::RekeyRequest { usize::MAX } else { 1 };
        let frames = encrypted.take(count).filter_map(|network| {
            let host = tables.segment(network.segment)?.host.as_ref()?.port;
            let to = Some(Egress { port, segment: network.segment });
            Some(Outgoing { host, to, frame: notice.frame(0).into() })
        });
        context.plane.send_from_host_stack(frames.collect());
    }
}

fn peer_name<'a>(port: PortId, context: &Context<'a>) -> Option<&'a str> {
    peer_by_port(context.model(), port).map(|peer| &*peer.name)
}

impl Schedule {
    /// Begins a round with the SAs' packets sent and received. Returns whether a keepalive is due.
    fn tick(&mut self, counts: [u64; 2], has_nat: bool, interval: u32) -> bool {
        let [old_sent, old_received] = std::mem::replace(&mut self.counts, counts);
        let has_traffic = counts[0].wrapping_sub(old_sent) > self.own_packets;
        self.is_silent = counts[1] == old_received;
        if !self.is_silent {
            self.one_way_rounds = 0;
        } else if counts[0] != old_sent || self.one_way_rounds > 0 {
            self.one_way_rounds = self.one_way_rounds.saturating_add(1);
        }
        for age in [&mut self.reply_age, &mut self.request_age].into_iter().flatten() {
            *age = age.saturating_add(1);
        }
        let is_reply_older = |rounds| self.reply_age.is_none_or(|age| age >= rounds);
        let is_rare = interval > NAT_INTERVAL;
        let is_follower =
            is_rare && self.request_age.is_some_and(|age| age < interval + FOLLOWER_DELAY);
        let is_asked = self.request_age == Some(1) && (self.is_request_repeated || !is_rare);
        let is_doubtful = self.one_way_rounds >= ONE_WAY_ROUNDS || is_asked;
        // Rare keepalives would find a restarted peer too late for the packets that are being sent.
        let reply_lifetime = if is_rare { ONE_WAY_ROUNDS } else { REPLY_LIFETIME };
        let needs_reply = self.unanswered_rounds > 0
            || self.has_alternative && has_traffic
            || has_nat && is_reply_older(interval) && !is_follower
            || is_doubtful && is_reply_older(reply_lifetime);
        self.unanswered_rounds = self.unanswered_rounds.saturating_add(needs_reply.into());
        let rounds = self.unanswered_rounds;
        self.quiet_rounds += u64::from(has_nat && is_rare && rounds == 0);
        let is_due =
            needs_reply && (rounds <= MAX_FAST_RETRIES || rounds.is_multiple_of(SLOW_INTERVAL));
        self.own_packets = is_due.into();
        is_due
    }

    /// Whether an alternative should get the packets: two keepalives are lost, or one while nothing
    /// else has arrived either.
    pub(super) const fn is_down(&self) -> bool {
        self.unanswered_rounds > 2 || self.unanswered_rounds == 2 && self.is_silent
    }

    fn on_request(&mut self) {
        self.own_packets += 1;
        self.is_request_repeated =
            self.request_age.replace(0).is_some_and(|age| age <= NAT_INTERVAL);
    }

    fn on_reply(&mut self) {
        self.reply_age = Some(0);
        self.unanswered_rounds = 0;
    }

    pub(super) fn fault(&self) -> Option<Fault> {
        let is_receiving =
            self.request_age.is_some_and(|age| age < self.unanswered_rounds.min(2 * SLOW_INTERVAL));
        let fault = if is_receiving { Fault::ReceivesOnly } else { Fault::ReceivesNothing };
        (self.unanswered_rounds > MAX_LOST).then_some(fault)
    }

    /// Without NAT, a restarted peer starts an exchange itself, so the requests become rarer.
    fn needs_keys(&self, has_nat: bool) -> bool {
        let rounds = self.unanswered_rounds;
        let is_due = has_nat || (rounds / REKEY_INTERVAL).is_power_of_two();
        self.fault().is_some() && rounds.is_multiple_of(REKEY_INTERVAL) && is_due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Simulates one round per character. Before it, `s` sends a packet, `b` also receives one, and
    /// `k` receives a keepalive. `+` in `replies` answers the round's keepalive. The result has `k`
    /// for a keepalive, or `O` or `N` for a fault.
    fn simulate(has_nat: bool, traffic: &str, replies: &str) -> String {
        simulate_with(NAT_INTERVAL, has_nat, traffic, replies)
    }

    fn simulate_with(interval: u32, has_nat: bool, traffic: &str, replies: &str) -> String {
        let mut schedule = Schedule::default();
        let [mut sent, mut received] = [0, 0];
        let round = |(traffic, reply)| {
            sent += u64::from(traffic != '.');
            received += u64::from(matches!(traffic, 'b' | 'k'));
            if traffic == 'k' {
                schedule.on_request();
            }
            let is_due = schedule.tick([sent, received], has_nat, interval);
            sent += u64::from(is_due);
            if is_due && reply == '+' {
                received += 1;
                schedule.on_reply();
            }
            match schedule.fault() {
                Some(Fault::ReceivesOnly) => 'O',
                Some(Fault::ReceivesNothing) => 'N',
                None if is_due => 'k',
                None => '.',
            }
        };
        traffic.chars().zip(replies.chars()).map(round).collect()
    }

    #[test]
    fn a_path_with_nat_always_gets_keepalives() {
        assert_eq!(simulate(true, "....bbbb", "++++++++"), "k.k.k.k.");
    }

    #[test]
    fn rare_keepalives_come_from_one_host_and_find_a_fault_soon_after_traffic() {
        let rare = |traffic, replies| simulate_with(6, true, traffic, replies);
        assert_eq!(rare("..............", "++++++++++++++"), "k.....k.....k.");
        assert_eq!(rare("k.....k.........", "++++++++++++++++"), "..............k.");
        assert_eq!(rare("..s........", "+----------"), "k...kkkkNNN");
        assert_eq!(rare("kkkkkkk", "-------"), ".kkkkOO");
    }

    #[test]
    fn a_path_without_nat_gets_keepalives_only_in_doubt() {
        assert_eq!(simulate(false, "....bbbb....", "++++++++++++"), "............");
        assert_eq!(simulate(false, "ssssssssssssss", "++++++++++++++"), "..k.........k.");
        assert_eq!(simulate(false, ".k.k........", "++++++++++++"), ".k..........");
    }

    #[test]
    fn a_peer_with_an_alternative_is_tested_while_it_has_traffic() {
        let rounds_until_down = |receives: u64| {
            let mut schedule = Schedule { has_alternative: true, ..Schedule::default() };
            assert!(schedule.tick([67, 67], false, NAT_INTERVAL));
            schedule.on_reply();
            assert!(!schedule.tick([68, 68], false, NAT_INTERVAL), "only the keepalive was sent");
            (1..9).find(|round| {
                assert!(schedule.tick(
                    [68 + 9 * round, 68 + receives * round],
                    false,
                    NAT_INTERVAL
                ));
                schedule.is_down()
            })
        };
        assert_eq!([0, 9].map(rounds_until_down), [Some(2), Some(3)]);
    }

    #[test]
    fn lost_keepalives_show_which_direction_works() {
        assert_eq!(simulate(true, "..........", "+-------++"), "k.kkkkNNk.");
        assert_eq!(simulate(true, "kk........", "+-------++"), "k.kkkkNNk.");
        assert_eq!(simulate(true, "kkkkkkkkkk", "+-------++"), "k.kkkkOOk.");
        assert_eq!(simulate(false, "s.........", "--------++"), "..kkkkNNk.");
    }

    #[test]
    fn a_faulty_tunnel_without_nat_gets_new_keys_ever_more_rarely() {
        let needs_keys = |rounds: &u32| {
            Schedule { unanswered_rounds: *rounds, ..Schedule::default() }.needs_keys(false)
        };
        assert!((0..100).filter(needs_keys).eq([5, 10, 20, 40, 80]));
    }

    #[test]
    fn a_silent_peer_gets_fewer_keepalives_and_new_keys_every_five_rounds() {
        let mut schedule = Schedule::default();
        let rounds = Vec::from_iter(
            (0..100)
                .map(|_| (schedule.tick([0, 0], true, NAT_INTERVAL), schedule.needs_keys(true))),
        );
        assert_eq!(rounds.iter().filter(|(is_due, _)| *is_due).count(), 60 + 8);
        let rekeys = (1..).zip(&rounds).filter(|(_, (_, needs_keys))| *needs_keys);
        assert!(rekeys.map(|(round, _)| round).eq((5..=100).step_by(5)));
    }
}
