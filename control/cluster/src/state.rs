//! The managers' replicated state and the Raft commands that change it. Every manager applies the
//! same commands in the same order; there is no I/O here.

pub mod catalog;
pub mod gossip_keys;
pub mod members;
pub mod network_members;
pub(crate) mod recovery;
pub mod version;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use base::secret_string::SecretString;
use serde::{Deserialize, Serialize};

use super::{HostId, Role};
use crate::ipam::allocator::{
    AllocError, AllocRequest, Allocations, Grant, NetworkDefinition, Settings,
};
use catalog::{Catalog, CatalogChange};
use gossip_keys::GossipKeyring;
use members::{Change, MemberTable};
use network_members::NetworkMembers;

/// Maximum allocation operations in one request.
const MAX_OPERATIONS_PER_REQUEST: usize = 64;

/// What managers put into their log.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Command {
    /// The time since 1970, as the manager who leads says.
    pub time: Duration,
    /// What is to be done.
    pub wish: RaftOperation,
}

/// The payload of a Raft log entry.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum RaftOperation {
    /// Gives a host what it asks for.
    Serve(Request),
    /// Changes who belongs to the cluster.
    Change(Change),
    /// Goes on with the keys by which hosts seal datagrams, if it is time, or wished before that.
    Turn {
        /// For a new key, if there is to be one: 256 bits in hex.
        secret: SecretString,
        /// Whether it is wished.
        is_wished: bool,
    },
    /// The same, if it is wished, by a new kind of command: so there is one that an older version does not know.
    #[cfg(feature = "next")]
    Renew(SecretString),
}

/// What a host asks for: several things at once, each done once however often the request comes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Request {
    /// Who asks.
    pub host: HostId,
    /// Since when it has been asking.
    pub session: Session,
    /// Counts its requests since then.
    pub serial: u64,
    /// What it asks for, in this order.
    pub asks: Vec<AllocRequest>,
}

/// From one start of a host to the next.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Session {
    /// Higher than that of every session before.
    pub generation: u64,
    /// A random number: what was asked before the start may still be on its way.
    pub start: u64,
}

/// What becomes of a command.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Reply {
    /// There was nothing to reply to.
    Nothing,
    /// Done.
    Done {
        /// The request's.
        serial: u64,
        /// To each ask.
        answers: Vec<Result<Grant, AllocError>>,
    },
    /// Nothing was done: the host has another session, or has asked for something else meanwhile.
    Late {
        /// That of the host's latest session.
        generation: u64,
    },
    /// Whom a change of the cluster was about, or why there was none.
    Changed(Result<HostId, members::MembershipError>),
}

/// What the managers have agreed on.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct State {
    clock: Clock,
    last: BTreeMap<HostId, LastReply>,
    /// Who has what.
    pub allocations: Allocations,
    /// Who belongs to the cluster.
    pub roster: MemberTable,
    /// Which hosts are in which networks.
    #[serde(default)]
    pub presence: NetworkMembers,
    #[serde(default)]
    ring: GossipKeyring,
    #[serde(default)]
    catalog: Catalog,
    revision: u64,
    /// The place in the log of the last change that every host is told of.
    #[serde(default)]
    pub(crate) told: u64,
}

/// The time of all managers together.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Clock {
    /// What was heard last.
    heard: Duration,
    now: Duration,
}

/// A host's last request and its results, kept to answer retries.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct LastReply {
    session: Session,
    serial: u64,
    answers: Vec<Result<Grant, AllocError>>,
}

impl Request {
    /// How many of these, from the first on, go into one request: no more than one of them is [long](AllocRequest::is_long).
    pub(crate) fn room_for<'a>(asks: impl Iterator<Item = &'a AllocRequest>) -> usize {
        let mut long = 0;
        let fits = |ask: &&AllocRequest| {
            long += usize::from(ask.is_long());
            long <= 1
        };
        asks.take(MAX_OPERATIONS_PER_REQUEST).take_while(fits).count()
    }

    /// Whether it may go into the managers' log.
    pub(crate) fn is_bounded(&self) -> bool {
        Self::room_for(self.asks.iter()) == self.asks.len()
            && self.asks.iter().all(AllocRequest::is_bounded)
    }
}

impl State {
    /// Obeys.
    pub fn apply(&mut self, Command { time, wish }: Command) -> Reply {
        let now = self.clock.pass(time);
        self.roster.note_command(version::since(&wish));
        match wish {
            RaftOperation::Serve(request) => self.serve(request, now),
            RaftOperation::Change(change) => Reply::Changed(self.change(change, now)),
            #[cfg(feature = "next")]
            RaftOperation::Renew(secret) => {
                self.apply(Command { time, wish: RaftOperation::Turn { secret, is_wished: true } })
            }
            RaftOperation::Turn { secret, is_wished } => {
                if is_wished {
                    self.ring.want();
                }
                self.revision += u64::from(self.ring.turn(secret, now));
                Reply::Nothing
            }
        }
    }

    /// Counts changes of hosts and networks, of which every host is told.
    pub fn revision(&self) -> u64 {
        self.revision
    }

    /// The networks and the entries of the catalog, sorted by name.
    pub(crate) fn definitions(&self) -> Vec<NetworkDefinition> {
        let mut all: Vec<_> = self.catalog.envelopes().chain(self.allocations.networks()).collect();
        all.sort_by(|one, other| one.name.cmp(&other.name));
        all
    }

    /// The keys by which hosts seal datagrams.
    pub fn ring(&self) -> &GossipKeyring {
        &self.ring
    }

    /// Whether it is time to go on with them, when somebody takes this for the time.
    pub(crate) fn is_turn_due(&self, time: Duration) -> bool {
        let mut clock = self.clock;
        self.ring.is_due(clock.pass(time))
    }

    fn change(
        &mut self,
        change: Change,
        now: Duration,
    ) -> Result<HostId, members::MembershipError> {
        let leaves = matches!(change, Change::Dismiss(_));
        let pools = if let Change::Configure(pools) = &change { Some(pools.clone()) } else { None };
        let host = self.roster.apply(change)?;
        if leaves {
            self.release(host, now);
        }
        if let Some(pools) = pools {
            let settings = self.allocations.settings().clone();
            self.allocations.configure(Settings { pools, ..settings });
        }
        self.revision += 1;
        Ok(host)
    }

    /// Takes back all that a removed host had.
    fn release(&mut self, host: HostId, now: Duration) {
        self.allocations.forget(host, now);
        self.presence.forget(host);
        self.catalog.forget_host(host);
        self.last.remove(&host);
        // It knows the keys.
        self.ring.want();
    }

    /// Does what a host asks for, unless it is done.
    fn serve(&mut self, request: Request, now: Duration) -> Reply {
        let Request { host, session, serial, asks } = request;
        if let Some(last) = self.last.get(&host) {
            let generation = last.session.generation;
            let is_next = if last.session == session {
                if last.serial == serial {
                    return Reply::Done { serial, answers: last.answers.clone() };
                }
                last.serial < serial
            } else {
                generation < session.generation
            };
            if !is_next {
                return Reply::Late { generation };
            }
        }
        // It may have asked before it heard of that. Nobody would give back what it gets now.
        if self.roster.was_dismissed(host) {
            return Reply::Done { serial, answers: vec![Err(AllocError::NotHeld); asks.len()] };
        }
        let changes = |ask: &AllocRequest| {
            matches!(
                ask,
                AllocRequest::CreateNetwork { .. }
                    | AllocRequest::RemoveNetwork { .. }
                    | AllocRequest::Publish { .. }
                    | AllocRequest::Unpublish { .. }
            )
        };
        self.revision += u64::from(asks.iter().any(changes));
        let underlay: Vec<_> = self.roster.underlay().collect();
        let answer = |ask| self.answer(host, ask, &underlay, now);
        let answers: Vec<_> = asks.into_iter().map(answer).collect();
        self.last.insert(host, LastReply { session, serial, answers: answers.clone() });
        Reply::Done { serial, answers }
    }

    fn answer(
        &mut self,
        host: HostId,
        ask: AllocRequest,
        underlay: &[IpAddr],
        now: Duration,
    ) -> Result<Grant, AllocError> {
        if let Some(change) = CatalogChange::of(&ask) {
            return self.change_catalog(host, change, now).map(|()| Grant::Done);
        }
        match &ask {
            AllocRequest::Attend { networks } => {
                self.presence.attend(host, networks.clone());
                Ok(Grant::Done)
            }
            AllocRequest::RemoveNetwork { name } if self.catalog.has_services_in(name) => {
                Err(AllocError::InUse { network: name.clone(), hosts: vec![HostId::default()] })
            }
            AllocRequest::RemoveNetwork { name } => {
                let removed = self.allocations.apply(host, ask.clone(), underlay, now);
                removed.inspect(|_| self.catalog.forget_network(name))
            }
            _ => self.allocations.apply(host, ask, underlay, now),
        }
    }

    fn change_catalog(
        &mut self,
        caller: HostId,
        change: CatalogChange,
        now: Duration,
    ) -> Result<(), AllocError> {
        let role = |host| self.roster.members().get(&host).map(|member| member.role);
        // A member's node determines its role.
        if let CatalogChange::BindNode { host, .. } = change
            && (role(caller) != Some(Role::Manager) || role(host).is_none())
        {
            return Err(AllocError::NotHeld);
        }
        self.catalog.apply(change, self.revision, &mut self.allocations, now)
    }
}

impl Clock {
    /// Goes on by what has passed since somebody said the time. That one who leads has a clock of its own, which may be
    /// wrong, shifts the time once, and never stops it.
    fn pass(&mut self, time: Duration) -> Duration {
        self.now += time.saturating_sub(self.heard);
        self.heard = time;
        self.now
    }
}

#[cfg(test)]
mod tests {
    use config::Fingerprint;

    use super::*;
    use crate::state::members::Member;

    fn request((generation, start): (u64, u64), serial: u64) -> Command {
        let ask = AllocRequest::Publish {
            protocol: 6,
            port: None,
            service: "web".to_owned(),
            network: String::new(),
        };
        let (host, session) = (HostId(1), Session { generation, start });
        let wish = RaftOperation::Serve(Request { host, session, serial, asks: vec![ask] });
        Command { time: Duration::from_secs(7), wish }
    }

    fn member(role: Role, number: u8) -> Member {
        Member {
            name: format!("host-{number}"),
            role,
            address: ([192, 0, 2, number], 7946).into(),
            underlay: vec![[192, 0, 2, number].into()],
            fingerprint: Fingerprint([number; 32]),
            version: 1,
        }
    }

    #[test]
    fn who_is_no_member_any_more_gets_nothing() {
        let mut state = State::default();
        for number in [1, 2] {
            let admit = Change::Admit(member(Role::Manager, number));
            state.change(admit, Duration::ZERO).unwrap();
        }
        state.change(Change::Dismiss(HostId(1)), Duration::ZERO).unwrap();
        let reply = state.apply(request((1, 1), 1));
        assert_eq!(reply, Reply::Done { serial: 1, answers: vec![Err(AllocError::NotHeld)] });
        assert!(state.allocations.publishing().is_empty());
    }

    #[test]
    fn a_request_is_done_once() {
        let mut state = State::default();
        let (one, other, next) = ((1, 67), (1, 257), (2, 257));
        let first = state.apply(request(one, 1));
        assert_eq!(state.apply(request(one, 1)), first);
        let second = state.apply(request(one, 2));
        assert_ne!(second, first);
        for late in [request(one, 1), request(other, 2), request(other, 3)] {
            assert_eq!(state.apply(late), Reply::Late { generation: 1 });
        }
        assert!(matches!(state.apply(request(next, 1)), Reply::Done { serial: 1, .. }));
        assert_eq!(state.apply(request(one, 3)), Reply::Late { generation: 2 });
        assert_eq!(state.allocations.held_by(HostId(1)).len(), 3);
    }

    #[test]
    fn a_wrong_clock_does_not_stop_the_time() {
        let mut clock = Clock::default();
        let pass = |clock: &mut Clock, seconds| clock.pass(Duration::from_secs(seconds)).as_secs();
        assert_eq!(pass(&mut clock, 100), 100);
        assert_eq!(pass(&mut clock, 1_000_000), 1_000_000);
        assert_eq!(pass(&mut clock, 110), 1_000_000);
        assert_eq!(pass(&mut clock, 120), 1_000_010);
    }

    #[test]
    fn hosts_get_other_keys_in_time_and_when_somebody_leaves() {
        // As one is stored that knows of no keys yet.
        let mut stored = serde_json::to_value(State::default()).unwrap();
        stored.as_object_mut().unwrap().remove("ring").unwrap();
        let mut state: State = serde_json::from_value(stored).unwrap();
        let turn = |state: &mut State, minutes: u64| {
            let time = Duration::from_secs(60 * minutes);
            let (before, is_due) = (state.revision(), state.is_turn_due(time));
            let wish =
                RaftOperation::Turn { secret: SecretString::random::<32>(), is_wished: false };
            assert_eq!(state.apply(Command { time, wish }), Reply::Nothing);
            assert_eq!(state.revision() > before, is_due);
            is_due
        };
        assert_eq!([1, 2, 700].map(|minutes| turn(&mut state, minutes)), [true, false, false]);
        for member in [member(Role::Manager, 1), member(Role::Worker, 2)] {
            state.change(Change::Admit(member), Duration::ZERO).unwrap();
        }
        assert!(!turn(&mut state, 701));
        state.change(Change::Dismiss(HostId(2)), Duration::ZERO).unwrap();
        assert!(turn(&mut state, 702), "that one knows the keys");
    }
}
