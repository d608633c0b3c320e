//! Raft types and timing for `openraft`, and its single-threaded runtime with seedable randomness
//! for simulations.

use std::cell::RefCell;
use std::time::Duration;

use openraft::rt::AsyncRuntime;
use openraft::type_config::alias;
use openraft::{BasicNode, Config, OptionalSend, SnapshotPolicy};
use openraft_rt_tokio::TokioRuntime;
use rand::rngs::SmallRng;
use rand::{SeedableRng, TryRng};

use crate::HostId;
use crate::state::{Command, Reply};

openraft::declare_raft_types!(
    /// The types of the managers' Raft group.
    pub RaftTypes:
        D = Command,
        R = Reply,
        NodeId = HostId,
        Node = BasicNode,
        AsyncRuntime = Runtime,
);

/// An entry of the log.
pub type Entry = alias::EntryOf<RaftTypes>;
/// The index of a log entry, and the term and leader that wrote it.
pub type LogId = alias::LogIdOf<RaftTypes>;
/// A term and its leader.
pub type LeaderId = alias::LeaderIdOf<RaftTypes>;
/// A manager's current vote.
pub type Vote = alias::VoteOf<RaftTypes>;
/// The voters and learners, with the ID of the entry that has set them.
pub type Membership = alias::StoredMembershipOf<RaftTypes>;
/// The last log ID and membership that a snapshot includes.
pub type SnapshotMeta = alias::SnapshotMetaOf<RaftTypes>;
/// A snapshot as openraft passes it: the replicated state in JSON.
pub type RaftSnapshot = alias::SnapshotOf<RaftTypes, String>;

/// How long a follower has to store entries and respond.
pub(super) const RPC_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a voter has to store its vote and respond.
pub(super) const VOTE_TIMEOUT: Duration = Duration::from_millis(1_400);
/// For this long after a heartbeat from the leader, a follower votes for no other manager.
pub(super) const LEADER_LEASE: Duration = Duration::from_secs(2);

/// The Raft configuration. A snapshot is taken every `entries` log entries, and `entries / 8` are
/// retained for lagging followers.
pub fn config(entries: u64) -> Config {
    let to_ms = |time: Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
    Config {
        cluster_name: "heddle".to_owned(),
        // The `election` module replaces openraft's timers. The three intervals below therefore
        // only set the RPC timeout, the vote timeout and the leader lease.
        enable_tick: false,
        enable_heartbeat: false,
        enable_elect: false,
        heartbeat_interval: to_ms(RPC_TIMEOUT),
        election_timeout_min: to_ms(VOTE_TIMEOUT),
        election_timeout_max: to_ms(LEADER_LEASE),
        // Otherwise a leader never repairs a follower whose log was restored from a copy.
        allow_log_reversion: Some(true),
        // A restarted leader waits for an election. Its log may have been rolled back, and another
        // manager may be the leader.
        enable_leader_restore: Some(false),
        install_snapshot_timeout: 30_000,
        snapshot_policy: SnapshotPolicy::LogsSinceLast(entries),
        replication_lag_threshold: entries,
        max_in_snapshot_log_to_keep: entries / 8,
        ..Config::default()
    }
}

/// The async runtime for openraft: Tokio, with a [seedable](seed) random number generator.
#[derive(Debug)]
pub struct Runtime(TokioRuntime);

/// This thread's random number generator.
#[derive(Debug)]
pub struct Random;

thread_local! {
    static RANDOM: RefCell<SmallRng> = RefCell::new(rand::make_rng());
}

/// Seeds this thread's generator, so that a simulation is reproducible.
pub fn seed(seed: u64) {
    RANDOM.set(SmallRng::seed_from_u64(seed));
}

impl TryRng for Random {
    type Error = !;

    fn try_next_u32(&mut self) -> Result<u32, !> {
        RANDOM.with_borrow_mut(TryRng::try_next_u32)
    }

    fn try_next_u64(&mut self) -> Result<u64, !> {
        RANDOM.with_borrow_mut(TryRng::try_next_u64)
    }

    fn try_fill_bytes(&mut self, bytes: &mut [u8]) -> Result<(), !> {
        RANDOM.with_borrow_mut(|random| random.try_fill_bytes(bytes))
    }
}

impl AsyncRuntime for Runtime {
    type JoinError = <TokioRuntime as AsyncRuntime>::JoinError;
    type JoinHandle<T: OptionalSend + 'static> = <TokioRuntime as AsyncRuntime>::JoinHandle<T>;
    type Sleep = <TokioRuntime as AsyncRuntime>::Sleep;
    type Instant = <TokioRuntime as AsyncRuntime>::Instant;
    type TimeoutError = <TokioRuntime as AsyncRuntime>::TimeoutError;
    type Timeout<R, T: Future<Output = R> + OptionalSend> =
        <TokioRuntime as AsyncRuntime>::Timeout<R, T>;
    type ThreadLocalRng = Random;
    type Mpsc = <TokioRuntime as AsyncRuntime>::Mpsc;
    type Watch = cfg_select! {
        test => { crate::simulation::watch::OrderedWatch }
        _ => { <TokioRuntime as AsyncRuntime>::Watch }
    };
    type Oneshot = <TokioRuntime as AsyncRuntime>::Oneshot;
    type Mutex<T: OptionalSend + 'static> = <TokioRuntime as AsyncRuntime>::Mutex<T>;

    fn new(threads: usize) -> Self {
        Self(TokioRuntime::new(threads))
    }

    fn block_on<F: Future<Output = T>, T>(&mut self, future: F) -> T {
        self.0.block_on(future)
    }

    fn spawn<T>(future: T) -> Self::JoinHandle<T::Output>
    where
        T: Future + OptionalSend + 'static,
        T::Output: OptionalSend + 'static,
    {
        TokioRuntime::spawn(future)
    }

    fn sleep(duration: Duration) -> Self::Sleep {
        TokioRuntime::sleep(duration)
    }

    fn sleep_until(deadline: Self::Instant) -> Self::Sleep {
        TokioRuntime::sleep_until(deadline)
    }

    fn timeout<R, F: Future<Output = R> + OptionalSend>(
        duration: Duration,
        future: F,
    ) -> Self::Timeout<R, F> {
        TokioRuntime::timeout(duration, future)
    }

    fn timeout_at<R, F: Future<Output = R> + OptionalSend>(
        deadline: Self::Instant,
        future: F,
    ) -> Self::Timeout<R, F> {
        TokioRuntime::timeout_at(deadline, future)
    }

    fn is_panic(error: &Self::JoinError) -> bool {
        TokioRuntime::is_panic(error)
    }

    fn thread_rng() -> Self::ThreadLocalRng {
        Random
    }
}
