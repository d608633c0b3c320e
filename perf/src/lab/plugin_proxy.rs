//! A proxy between Docker Engine and its plugin. It times each call, and can kill the engine during
//! one.

use std::io::{self, ErrorKind, Read, Write};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};
use std::{fs, mem, thread};

use rustix::process::{Pid, Signal, WaitId, WaitIdOptions, kill_process, waitid};

/// The proxy. Dropping it removes the socket that the engine connects to.
#[derive(Debug)]
pub struct PluginProxy {
    socket: PathBuf,
    state: Arc<Mutex<State>>,
}

#[derive(Debug, Default)]
struct State {
    completed_calls: Vec<Call>,
    pending_kill: Option<PendingKill>,
}

/// A completed plugin call from Docker Engine.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Call {
    /// The plugin's response time.
    pub duration: Duration,
    /// The method, such as `NetworkDriver.Join`.
    pub method: String,
}

/// The point of a call at which the engine is killed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum KillPoint {
    /// Before the plugin receives the request.
    Before,
    /// While the plugin handles the request.
    During,
    /// After the plugin has responded, and before the engine receives the response.
    After,
}

#[derive(Debug)]
struct PendingKill {
    engine_pid: Pid,
    /// The number of calls that complete before the kill.
    calls_left: usize,
    kill_point: KillPoint,
}

const READ_ONLY_METHOD: &str = "NetworkDriver.EndpointOperInfo";

impl PluginProxy {
    /// Listens at the socket `engine`, and relays each connection to the socket `plugin`.
    pub fn start(engine: &Path, plugin: &Path) -> io::Result<Self> {
        engine.parent().map_or(Ok(()), fs::create_dir_all)?;
        _ = fs::remove_file(engine);
        let listener = UnixListener::bind(engine)?;
        let state = Arc::<Mutex<State>>::default();
        let proxy = Self { socket: engine.to_owned(), state: Arc::clone(&state) };
        let plugin = plugin.to_owned();
        thread::spawn(move || {
            for engine in listener.incoming() {
                let (state, plugin) = (Arc::clone(&state), UnixStream::connect(&plugin));
                // Errors are ignored, because Docker Engine or the plugin may have exited.
                thread::spawn(move || relay(engine?, plugin?, &state));
            }
        });
        Ok(proxy)
    }

    /// Schedules a SIGKILL of Docker Engine at `kill_point` of the plugin call after `calls_left`
    /// more calls. Read-only calls do not count.
    pub fn schedule_kill(&self, engine_pid: Pid, calls_left: usize, kill_point: KillPoint) {
        lock(&self.state).pending_kill = Some(PendingKill { engine_pid, calls_left, kill_point });
    }

    /// Cancels a scheduled kill. Returns false if it has already happened.
    pub fn cancel_kill(&self) -> bool {
        lock(&self.state).pending_kill.take().is_some()
    }

    /// Returns the calls that have completed since this was last called.
    pub fn take_completed(&self) -> Vec<Call> {
        mem::take(&mut lock(&self.state).completed_calls)
    }
}

impl Drop for PluginProxy {
    fn drop(&mut self) {
        _ = fs::remove_file(&self.socket);
    }
}

impl State {
    /// Counts a call. Returns the process and the kill point if the kill is due in this call.
    fn take_due_kill(&mut self, method: &str) -> Option<(Pid, KillPoint)> {
        let pending_kill = self.pending_kill.as_mut().filter(|_| method != READ_ONLY_METHOD)?;
        if let Some(remaining) = pending_kill.calls_left.checked_sub(1) {
            pending_kill.calls_left = remaining;
            return None;
        }
        self.pending_kill
            .take()
            .map(|pending_kill| (pending_kill.engine_pid, pending_kill.kill_point))
    }
}

fn lock(state: &Mutex<State>) -> MutexGuard<'_, State> {
    state.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Relays requests and responses until either side disconnects.
fn relay(mut engine: UnixStream, mut plugin: UnixStream, state: &Mutex<State>) -> io::Result<()> {
    loop {
        let request = read_message(&mut engine)?;
        let head = String::from_utf8_lossy(&request);
        let method = head.split([' ', '/']).nth(2).unwrap_or_default().to_owned();
        let due_kill = lock(state).take_due_kill(&method);
        let is_due = |moment| due_kill.filter(|(_, point)| *point == moment);
        if let Some((engine, _)) = is_due(KillPoint::Before) {
            return kill(engine);
        }
        let started = Instant::now();
        plugin.write_all(&request)?;
        if let Some((engine, _)) = is_due(KillPoint::During) {
            return kill(engine);
        }
        let response = read_message(&mut plugin)?;
        if let Some((engine, _)) = is_due(KillPoint::After) {
            return kill(engine);
        }
        // Recorded first, so that a `docker` command cannot return before its last call is listed.
        let duration = started.elapsed();
        lock(state).completed_calls.push(Call { duration, method });
        engine.write_all(&response)?;
    }
}

/// Kills a child process and waits for its exit, but leaves it for its owner to reap.
fn kill(process: Pid) -> io::Result<()> {
    kill_process(process, Signal::KILL)?;
    waitid(WaitId::Pid(process), WaitIdOptions::EXITED | WaitIdOptions::NOWAIT)?;
    Ok(())
}

/// Reads one HTTP/1.1 message that has a `Content-Length`.
fn read_message(from: &mut UnixStream) -> io::Result<Vec<u8>> {
    let mut message = Vec::new();
    let mut length = None;
    while length.is_none_or(|length| message.len() < length) {
        let mut bytes = [0; 65_536];
        let count = from.read(&mut bytes)?;
        if count == 0 {
            return Err(ErrorKind::UnexpectedEof.into());
        }
        message.extend_from_slice(&bytes[..count]);
        let header_end = message.windows(4).position(|window| window == b"\r\n\r\n");
        length = header_end.map(|end| end + 4 + content_length(&message[..end]));
    }
    Ok(message)
}

fn content_length(head: &[u8]) -> usize {
    let head = String::from_utf8_lossy(head).to_lowercase();
    let length = head.lines().find_map(|line| line.strip_prefix("content-length:"));
    length.and_then(|length| length.trim().parse().ok()).unwrap_or(0)
}
