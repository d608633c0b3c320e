//! Finds out, without connecting, whether a connection to the engine's socket would start the
//! engine. `docker.socket` goes on listening after `systemctl stop docker`, and also while the
//! engine is still shutting down.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};

/// What is known of each socket. All clients of an engine share it, since a search reads every
/// process's name.
static LISTENERS: Mutex<BTreeMap<PathBuf, Listener>> = Mutex::new(BTreeMap::new());

struct Listener {
    /// The socket file's inode and change time.
    file: (u64, i64, i64),
    /// The socket as the target of a link in `/proc/PID/fd`, if systemd has it open.
    activated_socket: Option<PathBuf>,
    /// The engine's descriptor for that socket.
    engine_descriptor: Option<PathBuf>,
}

/// Whether systemd listens on Docker's socket, and no engine does.
pub(super) fn would_start_engine(socket: &Path) -> bool {
    let Ok(path) = socket.canonicalize() else { return false };
    let Ok(metadata) = path.metadata() else { return false };
    let file = (metadata.ino(), metadata.ctime(), metadata.ctime_nsec());
    let mut listeners = LISTENERS.lock().unwrap_or_else(PoisonError::into_inner);
    listeners.retain(|other, listener| *other != path || listener.file == file);
    let listener = listeners.entry(path).or_insert_with_key(|path| {
        let activated_socket = listening_sockets(path)
            .into_iter()
            .find(|socket| find_descriptor("systemd", socket).is_some());
        Listener { file, activated_socket, engine_descriptor: None }
    });
    let Some(socket) = &listener.activated_socket else { return false };
    if !listener.engine_descriptor.as_ref().is_some_and(|descriptor| refers_to(descriptor, socket))
    {
        listener.engine_descriptor = find_descriptor("dockerd", socket);
    }
    listener.engine_descriptor.is_none()
}

fn listening_sockets(path: &Path) -> Vec<PathBuf> {
    const LISTENING: &str = "00010000";
    let table = fs::read("/proc/thread-self/net/unix").unwrap_or_default();
    let to_socket = |line: &str| {
        let columns: Vec<_> = line.split_whitespace().collect();
        let [_, _, _, LISTENING, _, _, inode, bound] = columns[..] else { return None };
        let is_at_path = bound.ends_with("docker.sock") && fs::canonicalize(bound).ok()? == path;
        is_at_path.then(|| format!("socket:[{inode}]").into())
    };
    String::from_utf8_lossy(&table).lines().filter_map(to_socket).collect()
}

/// A descriptor for `socket` in a process whose name starts with `program`.
fn find_descriptor(program: &str, socket: &Path) -> Option<PathBuf> {
    let entries = |directory: &Path| {
        fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path())
    };
    let is_program = |process: &PathBuf| {
        fs::read(process.join("comm")).is_ok_and(|name| name.starts_with(program.as_bytes()))
    };
    let processes = entries(Path::new("/proc")).filter(is_program);
    processes
        .flat_map(|process| entries(&process.join("fd")))
        .find(|descriptor| refers_to(descriptor, socket))
}

fn refers_to(descriptor: &Path, socket: &Path) -> bool {
    descriptor.read_link().is_ok_and(|target| target == socket)
}
