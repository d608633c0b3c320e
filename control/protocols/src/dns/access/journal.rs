//! The file of one endpoint's resolved addresses. A line is `EXPIRY ADDRESS NAME;`, with the expiry
//! in seconds since the Unix epoch.
//!
//! The DNS thread appends before it responds. Nothing is synchronised to disk: programs that hold
//! addresses do not outlive a reboot.

use std::fs::{self, File};
use std::io::{self, Write};
use std::net::IpAddr;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

/// An address, and a name that has resolved to it.
pub(super) type Pair = (IpAddr, String);

pub(super) struct Journal {
    path: PathBuf,
    file: File,
    lines: usize,
    has_warned: bool,
}

impl Journal {
    pub(super) fn open(path: PathBuf) -> Option<Self> {
        let file = fs::create_dir_all(path.parent()?).and_then(|()| open_file(&path));
        let file = file.inspect_err(|error| warn(&path, error)).ok()?;
        Some(Self { path, file, lines: 0, has_warned: false })
    }

    pub(super) const fn len(&self) -> usize {
        self.lines
    }

    /// The entries, oldest first. An incomplete line is skipped.
    pub(super) fn read(&mut self) -> Vec<(Pair, u64)> {
        // The previous process may have replaced the file.
        if let Ok(file) = open_file(&self.path) {
            self.file = file;
        }
        let bytes =
            fs::read(&self.path).inspect_err(|error| warn(&self.path, error)).unwrap_or_default();
        let text = String::from_utf8_lossy(&bytes);
        self.lines = text.lines().count();
        text.lines().filter_map(parse_line).collect()
    }

    pub(super) fn append(&mut self, pair: &Pair, expires: u64) {
        self.lines += 1;
        if let Err(error) = self.file.write_all(line((pair, expires)).as_bytes())
            && !std::mem::replace(&mut self.has_warned, true)
        {
            warn(&self.path, &error);
        }
    }

    pub(super) fn rewrite<'p>(&mut self, entries: impl Iterator<Item = (&'p Pair, u64)>) {
        let lines = Vec::from_iter(entries.map(line));
        self.lines = lines.len();
        let temporary = self.path.with_file_name(".new");
        let result = open_file(&temporary).and_then(|mut file| {
            file.set_len(0)?;
            file.write_all(lines.concat().as_bytes())?;
            fs::rename(&temporary, &self.path).map(|()| file)
        });
        match result {
            Ok(file) => self.file = file,
            Err(error) => warn(&self.path, &error),
        }
    }

    pub(super) fn remove(self) {
        remove_file(&self.path);
    }
}

/// Deletes the files whose names `is_known` rejects.
pub(super) fn remove_others(directory: &Path, is_known: impl Fn(&str) -> bool) {
    for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
        if !entry.file_name().to_str().is_some_and(&is_known) {
            remove_file(&entry.path());
        }
    }
}

fn line(((address, name), expires): (&Pair, u64)) -> String {
    format!("{expires} {address} {name};\n")
}

fn parse_line(line: &str) -> Option<(Pair, u64)> {
    let [expires, address, name] =
        Vec::from_iter(line.strip_suffix(';')?.split(' ')).try_into().ok()?;
    Some(((address.parse().ok()?, name.to_owned()), expires.parse().ok()?))
}

fn open_file(path: &Path) -> io::Result<File> {
    File::options().append(true).create(true).mode(0o600).open(path)
}

fn remove_file(path: &Path) {
    if let Err(error) = fs::remove_file(path) {
        tracing::warn!(path = %path.display(), %error, "cannot remove an endpoint's resolved addresses");
    }
}

fn warn(path: &Path, error: &io::Error) {
    tracing::warn!(path = %path.display(), %error, "resolved addresses will not survive a restart");
}
