//! Reads the states of keepalived's VRRP instances from its `vrrp_notify_fifo`.
//!
//! keepalived keeps the FIFO open for reading and writing, so its messages wait there while heddle
//! is down, and the end of the file means that it is not running. It sends only changes, so the
//! states are stored for the next process.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, ErrorKind, Read};
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};

use rustix::fs::{CWD, Mode, OFlags};

const FIFO_NAME: &str = "keepalived.fifo";
/// The names of the instances that are the master, as a JSON list, in format 1.
const FILE_NAME: &str = "keepalived-1.json";
/// The capacity of a pipe. keepalived writes each line at once, so a read of this size splits none.
const READ_LEN: usize = 64 << 10;
const MAX_INSTANCES: usize = 10_000;

#[derive(Debug)]
pub(super) struct Keepalived {
    state_dir: PathBuf,
    fifo: Option<File>,
    masters: BTreeSet<String>,
    /// `None` while keepalived has the FIFO open.
    absence: Option<String>,
}

impl Keepalived {
    pub(super) fn restore(state_dir: &Path) -> Self {
        let stored = fs::read(state_dir.join(FILE_NAME)).unwrap_or_default();
        let masters = serde_json::from_slice(&stored).unwrap_or_default();
        Self { state_dir: state_dir.to_owned(), fifo: None, masters, absence: None }
    }

    pub(super) fn is_master(&self, instance: &str) -> bool {
        self.masters.contains(instance)
    }

    /// Why no states arrive, if none can.
    pub(super) fn absence(&self) -> Option<&str> {
        self.absence.as_deref()
    }

    pub(super) fn fifo_path(&self) -> PathBuf {
        self.state_dir.join(FIFO_NAME)
    }

    /// Reads the new messages.
    pub(super) fn poll(&mut self) {
        let old_masters = self.masters.clone();
        let mut buffer = vec![0; READ_LEN];
        self.absence = match self.read(&mut buffer) {
            Ok(0) => {
                Some("keepalived is not running, or does not write to heddle's FIFO".to_owned())
            }
            Ok(len) => {
                self.apply(&String::from_utf8_lossy(&buffer[..len]));
                None
            }
            Err(error) if error.kind() == ErrorKind::WouldBlock => None,
            Err(error) => Some(format!("cannot read {}: {error}", self.fifo_path().display())),
        };
        if self.absence.is_some() {
            self.masters.clear();
        }
        if self.masters != old_masters {
            self.store();
        }
    }

    /// keepalived removes a FIFO that it has created, so the path is opened again if it has changed.
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let path = self.fifo_path();
        match rustix::fs::mkfifoat(CWD, &path, Mode::RUSR | Mode::WUSR) {
            Ok(()) | Err(rustix::io::Errno::EXIST) => {}
            Err(error) => return Err(error.into()),
        }
        let metadata = fs::symlink_metadata(&path)?;
        if !metadata.file_type().is_fifo() {
            return Err(io::Error::other("it is not a FIFO"));
        }
        let is_current = |fifo: &File| fifo.metadata().is_ok_and(|it| it.ino() == metadata.ino());
        let fifo = match self.fifo.take().filter(is_current) {
            Some(fifo) => fifo,
            None => {
                let flags = OFlags::RDONLY | OFlags::NONBLOCK | OFlags::CLOEXEC | OFlags::NOFOLLOW;
                rustix::fs::open(&path, flags, Mode::empty())?.into()
            }
        };
        self.fifo.insert(fifo).read(buffer)
    }

    fn apply(&mut self, messages: &str) {
        for (instance, state) in messages.lines().filter_map(parse) {
            // `MASTER_PRIORITY` and `MASTER_RX_LOWER_PRI` are events of a master.
            if state.starts_with("MASTER") && self.masters.len() < MAX_INSTANCES {
                self.masters.insert(instance.to_owned());
            } else {
                self.masters.remove(instance);
            }
        }
    }

    fn store(&self) {
        let text = serde_json::to_string(&self.masters).unwrap_or_default();
        if let Err(error) = base::files::write_private(self.state_dir.as_path(), FILE_NAME, &text) {
            tracing::warn!(%error, "cannot write {FILE_NAME}");
        }
    }
}

/// The instance and the state in a line such as `INSTANCE "web" MASTER 100`.
fn parse(line: &str) -> Option<(&str, &str)> {
    let (instance, rest) = line.strip_prefix("INSTANCE \"")?.rsplit_once("\" ")?;
    Some((instance, rest.split(' ').next()?))
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use super::*;

    fn open_as_keepalived(reader: &Keepalived) -> File {
        File::options().read(true).write(true).open(reader.fifo_path()).unwrap()
    }

    #[test]
    fn master_state_lasts_until_another_state_or_the_end_of_keepalived() {
        let directory = tempfile::tempdir().unwrap();
        let mut reader = Keepalived::restore(directory.path());
        reader.poll();
        assert!(reader.absence().is_some());
        let mut fifo = open_as_keepalived(&reader);
        for (messages, is_master) in [
            ("INSTANCE \"web\" BACKUP 100\nINSTANCE \"web\" MASTER 100\n", true),
            ("GROUP \"web\" FAULT 0\nINSTANCE \"db\" FAULT 90\nnonsense\n", true),
            ("", true),
            ("INSTANCE \"web\" FAULT 100\n", false),
            ("INSTANCE \"web\" MASTER_RX_LOWER_PRI 100\n", true),
        ] {
            fifo.write_all(messages.as_bytes()).unwrap();
            reader.poll();
            assert_eq!(
                (reader.is_master("web"), reader.absence()),
                (is_master, None),
                "{messages}"
            );
        }
        drop(fifo);
        reader.poll();
        assert!(!reader.is_master("web") && reader.absence().is_some());
    }

    #[test]
    fn next_process_has_the_stored_states_and_the_messages_in_between() {
        let directory = tempfile::tempdir().unwrap();
        let mut first = Keepalived::restore(directory.path());
        first.poll();
        let mut fifo = open_as_keepalived(&first);
        fifo.write_all(b"INSTANCE \"web\" MASTER 100\nINSTANCE \"db\" MASTER 100\n").unwrap();
        first.poll();
        drop(first);
        fifo.write_all(b"INSTANCE \"db\" BACKUP 100\n").unwrap();
        let mut second = Keepalived::restore(directory.path());
        second.poll();
        assert!(second.is_master("web") && !second.is_master("db"));
        drop((second, fifo));
        let mut third = Keepalived::restore(directory.path());
        third.poll();
        assert!(!third.is_master("web"), "keepalived has ended meanwhile");
    }
}
