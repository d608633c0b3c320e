//! The lifecycle events, and how the test causes each.

use std::io::{Seek, SeekFrom};

use tests::prelude::*;

use super::site::{Layout, Site};
use crate::upgrade::MISSING_KEY_CONFIG;

/// A time in which every probe sends a request.
const MOMENT: Duration = Duration::from_millis(200);
/// Peers notice a host that is silent for this long.
const NOTICED_SILENCE: Duration = Duration::from_secs(5);
/// Longer than the 30 s for which kernel flows admit new connections.
const LONG_STOP: Duration = Duration::from_secs(45);

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Event {
    /// A reload that adds or removes a network and a service.
    Reload,
    Upgrade,
    /// The new process is suspended in the handoff, for longer than failure detection takes.
    SlowUpgrade,
    /// The new process is killed in the handoff.
    KilledUpgrade,
    /// The new process rejects its configuration after it has received the state.
    RefusedUpgrade,
    /// `systemctl restart`.
    Restart,
    RestartWithOtherWorkers,
    /// SIGKILL, and a start at once.
    Crash,
    /// SIGKILL, and a start after peers have noticed.
    CrashAndLateStart,
    /// SIGSTOP, and SIGCONT after peers have noticed.
    Suspension,
    /// `systemctl stop`, and a start after peers have noticed.
    Stop,
    /// Like [`Event::Stop`], for [`LONG_STOP`]. The containers also have to resolve their
    /// neighbours again.
    LongStop,
}

/// When the steps of an event happened.
pub(super) struct Timeline {
    pub(super) began: Instant,
    /// When the process had exited, if the event ends it.
    pub(super) exited: Option<Instant>,
    /// When the daemon was ready again.
    pub(super) ready: Instant,
}

impl Event {
    /// All events but the long stop.
    pub(super) const SHORT: [Self; 11] = [
        Self::Reload,
        Self::Upgrade,
        Self::SlowUpgrade,
        Self::KilledUpgrade,
        Self::RefusedUpgrade,
        Self::Restart,
        Self::RestartWithOtherWorkers,
        Self::Crash,
        Self::CrashAndLateStart,
        Self::Suspension,
        Self::Stop,
    ];

    /// Causes the event. While the daemon is down or its successor is suspended, calls `hold` with
    /// the least time to stay so.
    pub(super) fn cause(self, site: &mut Site, mut hold: impl FnMut(Duration)) -> Timeline {
        let silence = if site.layout == Layout::Alone { MOMENT } else { NOTICED_SILENCE };
        let began = Instant::now();
        let exited = self.end_process(site);
        match self {
            Self::Reload => {
                site.settings.has_extras ^= true;
                site.reload();
            }
            Self::Upgrade => {
                let report = stdout_of(&mut site.host.upgrade_command());
                site.follow_upgrade(&report);
            }
            Self::SlowUpgrade => {
                let report = interrupt_upgrade(site, || hold(silence), Signal::CONT);
                site.follow_upgrade(&report.unwrap());
            }
            Self::KilledUpgrade => {
                let error = interrupt_upgrade(site, || hold(MOMENT), Signal::KILL).unwrap_err();
                assert_contains(&error, "signal: 9");
            }
            Self::RefusedUpgrade => {
                site.write_configuration(MISSING_KEY_CONFIG);
                let error = result_of(&mut site.host.upgrade_command()).unwrap_err();
                assert_contains(&error, "/nowhere");
                site.write_configuration("");
            }
            Self::Restart | Self::Crash => hold(MOMENT),
            Self::RestartWithOtherWorkers => {
                site.settings.has_one_worker ^= true;
                hold(MOMENT);
            }
            Self::CrashAndLateStart | Self::Stop => hold(silence),
            Self::LongStop => {
                hold(LONG_STOP);
                site.flush_neighbours();
                hold(MOMENT);
            }
            Self::Suspension => {
                let pid = site.host.switch().pid();
                send_signal(pid, Signal::STOP);
                hold(silence);
                send_signal(pid, Signal::CONT);
            }
        }
        if exited.is_some() {
            site.launch();
        }
        Timeline { began, exited, ready: Instant::now() }
    }

    /// Ends the daemon if the event does so, and returns when it had exited.
    fn end_process(self, site: &mut Site) -> Option<Instant> {
        match self {
            Self::Restart | Self::RestartWithOtherWorkers => site.host.end(Exit::Stopped),
            Self::Crash | Self::CrashAndLateStart => site.host.end(Exit::Killed),
            Self::Stop | Self::LongStop => site.host.stop(),
            _ => return None,
        }
        Some(Instant::now())
    }
}

impl Timeline {
    pub(super) fn duration(&self) -> Duration {
        self.ready - self.began
    }
}

/// Runs `heddle upgrade`, suspends the new process during `hold`, and then sends it `signal`.
/// Returns the command's output.
fn interrupt_upgrade(site: &Site, hold: impl FnOnce(), signal: Signal) -> Result<String, String> {
    let mut log = fs::File::open(site.log_path()).unwrap();
    log.seek(SeekFrom::End(0)).unwrap();
    let mut command = site.host.upgrade_command();
    thread::scope(|scope| {
        let suspension = scope.spawn(|| suspend_new_process(log));
        let upgrade = scope.spawn(|| result_of(&mut command));
        let pid = suspension.join().unwrap();
        hold();
        send_signal(pid, signal);
        upgrade.join().unwrap()
    })
}

/// Suspends the new process as soon as the log says that the handoff begins. Returns its PID.
fn suspend_new_process(mut log: fs::File) -> u32 {
    // With this priority, the calling thread acts before the handoff ends, even on a busy machine.
    rustix::process::setpriority_process(Some(rustix::thread::gettid()), -20).unwrap();
    let started = Instant::now();
    let mut text = String::new();
    loop {
        log.read_to_string(&mut text).unwrap();
        if let Some(pid) = new_process_id(&text) {
            send_signal(pid, Signal::STOP);
            return pid;
        }
        assert!(started.elapsed() < TIMEOUT, "no handoff has begun: {text}");
        thread::sleep(Duration::from_millis(1));
    }
}

fn new_process_id(log: &str) -> Option<u32> {
    let (_, rest) = log.split_once("handing over to the new process")?;
    let (line, _) = rest.split_once('\n')?;
    line.split(' ').find_map(|field| field.strip_prefix("pid="))?.parse().ok()
}
