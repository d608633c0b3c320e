//! Reads the states of keepalived's VRRP instances from its `vrrp_notify_fifo`.
//!
//! keepalived keeps the FIFO open for reading and writing, so its messages wait there while heddle
//! is down. It sends only changes, so the states are stored for the next process.
//!
//! The FIFO has no writer after keepalived has died, but also during a reload. A new keepalived
//! reports every instance. After a reload it says nothing about an instance that stays the master,
//! even with `fifo_write_vrrp_states_on_reload` (`vrrp_init_state` in its source).

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, ErrorKind, Read};
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use base::state_files::{KEEPALIVED_INSTANCES, KEEPALIVED_MASTERS, Unreadable};
use rustix::fs::{CWD, Mode, OFlags};

use super::FailoverProblem;

const FIFO_NAME: &str = "keepalived.fifo";
/// The capacity of a pipe. keepalived writes each line at once, so a read of this size splits none.
const READ_LEN: usize = 64 << 10;
const MAX_INSTANCES: usize = 10_000;
const MAX_LISTED_INSTANCES: usize = 8;
/// How long a master's VIPs outlast the FIFO's writer. A reload takes milliseconds, and a backup
/// takes over after three missed advertisements: 1.5 s in the example.
const RELOAD_GRACE: Duration = Duration::from_secs(1);
/// The time within which a new keepalived reports its instances: it waits for their scripts first.
const REPORT_TIME: Duration = Duration::from_secs(5);
/// After this time without a writer, the next writer is not a keepalived that has reloaded.
const MAX_RELOAD_TIME: Duration = Duration::from_secs(30);

#[derive(Debug)]
pub(super) struct Keepalived {
    state_dir: PathBuf,
    fifo: Option<File>,
    masters: BTreeSet<String>,
    /// The masters that have not been reported since the FIFO was last without a writer.
    unconfirmed: BTreeSet<String>,
    /// The reported instances. `None` if a previous process may have read reports that it has not stored.
    instances: Option<BTreeSet<String>>,
    /// `None` before the first poll.
    writer: Option<Writer>,
}

#[derive(Debug)]
struct Writer {
    /// `None` while keepalived has the FIFO open.
    absence: Option<Absence>,
    /// When keepalived came or went.
    since: Instant,
}

#[derive(Debug)]
enum Absence {
    Closed,
    Unreadable(io::Error),
}

/// The state of a VRRP instance on this host.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Role {
    Master,
    /// It was the master before keepalived reloaded or died.
    Unconfirmed,
    Other,
}

impl Keepalived {
    pub(super) fn restore(state_dir: &Path) -> Result<Self, Unreadable> {
        Ok(Self {
            state_dir: state_dir.to_owned(),
            fifo: None,
            masters: KEEPALIVED_MASTERS.load(state_dir)?.unwrap_or_default(),
            unconfirmed: BTreeSet::new(),
            instances: KEEPALIVED_INSTANCES.load(state_dir).flatten(),
            writer: None,
        })
    }

    pub(super) fn role(&self, instance: &str, now: Instant) -> Role {
        match &self.writer {
            _ if !self.masters.contains(instance) => Role::Other,
            Some(Writer { absence: Some(_), since }) if now >= *since + RELOAD_GRACE => Role::Other,
            _ if self.unconfirmed.contains(instance) => Role::Unconfirmed,
            _ => Role::Master,
        }
    }

    /// Why no state of an instance arrives, if that is so.
    pub(super) fn problem(&self, instance: &str, now: Instant) -> Option<FailoverProblem> {
        let Writer { absence, since } = self.writer.as_ref()?;
        let path = self.fifo_path();
        let (cause, fix) = match absence {
            Some(_) if self.role(instance, now) == Role::Unconfirmed => return None,
            Some(Absence::Closed) => (
                format!("keepalived is not running, or does not write to {}", path.display()),
                format!(
                    "start keepalived with `vrrp_notify_fifo {}`. If it runs, that line probably \
                     precedes `script_user`, and a reload has dropped the FIFO: move the line below \
                     `script_user`, and restart keepalived",
                    path.display()
                ),
            ),
            Some(Absence::Unreadable(error)) => {
                (format!("cannot read {}: {error}", path.display()), "remove that file".to_owned())
            }
            None => {
                let instances = self.instances.as_ref().filter(|_| now >= *since + REPORT_TIME)?;
                if instances.contains(instance) {
                    return None;
                }
                let names = instances.iter().take(MAX_LISTED_INSTANCES);
                let names = Vec::from_iter(names.map(|name| format!("`{}`", name.escape_debug())));
                let others = if names.is_empty() { "none".to_owned() } else { names.join(", ") };
                (
                    format!(
                        "keepalived has not reported the instance `{instance}` (reported: {others})"
                    ),
                    "use the name of a `vrrp_instance`, and let no other program read the FIFO. Then \
                     restart keepalived: a reload does not report a master"
                        .to_owned(),
                )
            }
        };
        Some(FailoverProblem { cause, fix })
    }

    /// Reads the new messages.
    pub(super) fn poll(&mut self, now: Instant) {
        let old = (self.masters.clone(), self.instances.clone());
        let absence = match self.read_messages() {
            Ok(has_writer) => (!has_writer).then_some(Absence::Closed),
            Err(error) => Some(Absence::Unreadable(error)),
        };
        let old_writer =
            self.writer.take().filter(|old| old.absence.is_some() == absence.is_some());
        let since = old_writer.map_or(now, |old| old.since);
        if absence.is_none() && now >= since + REPORT_TIME {
            self.unconfirmed.clear();
        } else if absence.is_some() && now >= since + MAX_RELOAD_TIME {
            self.masters.clear();
            self.instances = Some(BTreeSet::new());
        } else if absence.is_some() {
            self.unconfirmed.clone_from(&self.masters);
            self.instances.get_or_insert_with(|| self.masters.clone());
        }
        self.writer = Some(Writer { absence, since });
        if self.masters != old.0 {
            KEEPALIVED_MASTERS.store_or_log(&self.state_dir, &self.masters);
        }
        if let Some(instances) = self.instances.as_ref().filter(|_| self.instances != old.1) {
            KEEPALIVED_INSTANCES.store_or_log(&self.state_dir, instances);
        }
    }

    fn fifo_path(&self) -> PathBuf {
        self.state_dir.join(FIFO_NAME)
    }

    /// Returns whether the FIFO has a writer. keepalived removes a FIFO that it has created, so the
    /// path is opened again if it has changed.
    fn read_messages(&mut self) -> io::Result<bool> {
        let path = self.fifo_path();
        match rustix::fs::mkfifoat(CWD, &path, Mode::RUSR | Mode::WUSR) {
            Ok(()) | Err(rustix::io::Errno::EXIST) => {}
            Err(error) => return Err(error.into()),
        }
        let metadata = fs::symlink_metadata(&path)?;
        if !metadata.file_type().is_fifo() {
            return Err(io::Error::other("it is not a FIFO"));
        }
        if let Some(fifo) = self.fifo.take() {
            let has_writer = self.read_from(&fifo)?;
            if fifo.metadata()?.ino() == metadata.ino() {
                self.fifo = Some(fifo);
                return Ok(has_writer);
            }
        }
        let flags = OFlags::RDONLY | OFlags::NONBLOCK | OFlags::CLOEXEC | OFlags::NOFOLLOW;
        let fifo = rustix::fs::open(&path, flags, Mode::empty())?.into();
        let has_writer = self.read_from(&fifo);
        self.fifo = Some(fifo);
        has_writer
    }

    fn read_from(&mut self, mut fifo: &File) -> io::Result<bool> {
        let mut buffer = vec![0; READ_LEN];
        match fifo.read(&mut buffer) {
            Ok(len) => {
                self.apply(&String::from_utf8_lossy(&buffer[..len]));
                Ok(len > 0)
            }
            Err(error) if error.kind() == ErrorKind::WouldBlock => Ok(true),
            Err(error) => Err(error),
        }
    }

    fn apply(&mut self, messages: &str) {
        for (instance, state) in messages.lines().filter_map(parse) {
            let (is_master, exists) = match state {
                "MASTER" | "MASTER_PRIORITY" | "MASTER_RX_LOWER_PRI" => (true, true),
                "BACKUP" | "FAULT" => (false, true),
                "STOP" | "DELETED" => (false, false),
                // A master writes `BACKUP_PRIORITY` during a reload.
                _ => continue,
            };
            self.unconfirmed.remove(instance);
            set_member(&mut self.masters, instance, is_master);
            // Reports that wait for a new process are those of keepalived's start.
            if self.writer.is_none() {
                self.instances.get_or_insert_with(|| self.masters.clone());
            }
            if let Some(instances) = &mut self.instances {
                set_member(instances, instance, exists);
            }
        }
    }
}

fn set_member(names: &mut BTreeSet<String>, name: &str, is_member: bool) {
    if !is_member {
        names.remove(name);
    } else if names.len() < MAX_INSTANCES {
        names.insert(name.to_owned());
    }
}

/// The instance and the state in a line such as `INSTANCE "web" MASTER 100`.
fn parse(line: &str) -> Option<(&str, &str)> {
    let (instance, rest) = line.strip_prefix("INSTANCE \"")?.rsplit_once("\" ")?;
    Some((instance, rest.split(' ').next()?))
}

#[cfg(test)]
mod tests;
