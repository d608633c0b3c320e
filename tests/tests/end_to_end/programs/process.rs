//! Runs the shell scripts of servers and clients in namespaces.
//!
//! | variable | value |
//! |---|---|
//! | `ADDRESS` | a server's own address, or a client's destination |
//! | `PORT`, `LAST_PORT` | the program's range of ports |
//! | `NUMBER` | tells concurrent clients apart |
//! | `TIMEOUT` | the seconds after which a greeting or a datagram counts as lost |
//!
//! Clients run in the directory of [`Files`], and each server in an empty subdirectory.

use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::io::{self, BufRead, BufReader, PipeReader};

use perf::lab::host::Lab;
use perf::lab::{Cancel, process};
use tests::prelude::*;

use super::program::{Program, Reply};

/// The time limit for a server to start, and for a client to run.
const PROCESS_TIMEOUT: Duration = Duration::from_secs(90);
const LOOPBACK: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);
const FORWARDER_PORT: u16 = 5401;
/// The number of 16-byte words in the test payload, which is about 4 MiB.
const PAYLOAD_WORDS: u32 = (1 << 18) + 257;

/// The files that all runs of a test share.
pub(super) struct Files {
    lab: Lab,
    /// The contents of the file `payload`: hexadecimal digits, which need no quoting.
    pub(super) payload: Vec<u8>,
}

/// A server in its own PID, mount and IPC namespaces, which end when it is dropped or the test is
/// killed.
pub(super) struct Server {
    init: Child,
    directory: TempDir,
}

/// The parameters for starting a program's client processes.
#[derive(Clone, Copy)]
pub(super) struct Client<'a> {
    pub(super) files: &'a Files,
    pub(super) program: Program,
    pub(super) netns: &'a Netns,
    pub(super) destination: SocketAddr,
}

/// A running client process. The errors of its methods include its output.
pub(super) struct Session {
    child: Child,
    /// The client's combined standard output and standard error.
    output: BufReader<PipeReader>,
}

impl Files {
    pub(super) fn create(programs: &BTreeSet<Program>) -> Self {
        let (hasher, mut payload) = (BuildHasherDefault::<DefaultHasher>::new(), Vec::new());
        for word in 0..PAYLOAD_WORDS {
            write!(payload, "{:016x}", hasher.hash_one(word)).unwrap();
        }
        let files = Self { lab: Lab::new(Cancel::new()).unwrap(), payload };
        fs::write(files.lab.directory().join("payload"), &files.payload).unwrap();
        for script in programs.iter().filter_map(|program| program.spec().prepare_script) {
            process::run(files.command("sh").args(["-ec", script])).unwrap();
        }
        files
    }

    /// Builds a command with a clean environment, because the user's could select proxies and
    /// configuration files.
    fn command(&self, program: &str) -> Command {
        let mut command = Command::new(program);
        command.env_clear().env("PATH", "/usr/sbin:/usr/bin:/sbin:/bin");
        command.env("HOME", self.lab.directory()).current_dir(self.lab.directory());
        command
    }
}

impl Server {
    /// Starts a program's server, and waits until it answers on its loopback device.
    pub(super) fn start(files: &Files, program: Program, netns: &Netns, address: IpAddr) -> Self {
        let server =
            Self::spawn(Client::new(files, program, netns, address), program.spec().server_script);
        server.wait_until_ready(Client::new(files, program, netns, LOOPBACK));
        server
    }

    /// Starts a DNS forwarder in the namespace of the client `upstream`. Returns the forwarder and
    /// a client that queries it.
    pub(super) fn start_forwarder(upstream: Client<'_>) -> (Self, Client<'_>) {
        let script = include_str!("servers/forwarder.sh");
        let server = Self::spawn(upstream, &format!("FORWARDER_PORT={FORWARDER_PORT}\n{script}"));
        let client = Client { destination: (LOOPBACK, FORWARDER_PORT).into(), ..upstream };
        server.wait_until_ready(client);
        (server, client)
    }

    /// Runs a script with the network namespace and the variables of `context`.
    fn spawn(context: Client<'_>, script: &str) -> Self {
        let directory = TempDir::new_in(context.files.lab.directory()).unwrap();
        let mut command = context.command("unshare");
        command.args(["--pid", "--fork", "--mount-proc", "--ipc"]);
        command.args(["sh", "-ec", include_str!("servers/init.sh"), "init", script]);
        let log = directory.path().join("log");
        Self { init: context.netns.spawn_logged(command.current_dir(&directory), &log), directory }
    }

    fn wait_until_ready(&self, client: Client<'_>) {
        let deadline = Instant::now() + PROCESS_TIMEOUT;
        while let Err(error) = client.request_once(0, client.program.spec().request) {
            let log = || fs::read_to_string(self.directory.path().join("log")).unwrap();
            let program = client.program;
            assert!(Instant::now() < deadline, "{program:?} does not start: {error}\n{}", log());
            // Each attempt starts processes, so `eventually` would poll too often.
            thread::sleep(Duration::from_millis(100));
        }
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        // `wait` first closes the child's standard input, which makes it exit.
        let _ = self.init.wait();
    }
}

impl<'a> Client<'a> {
    pub(super) fn new(files: &'a Files, program: Program, netns: &'a Netns, ip: IpAddr) -> Self {
        Self { files, program, netns, destination: (ip, program.spec().port).into() }
    }

    /// Connects, sends one request and disconnects.
    pub(super) fn request_once(self, number: u16, request: &str) -> Result<Reply, String> {
        let spec = self.program.spec();
        let mut session = self.spawn(number, spec.one_shot_script.unwrap_or(spec.session_script));
        let reply = session.request(request)?;
        session.finish().map(|_| reply)
    }

    pub(super) fn spawn(self, number: u16, script: &str) -> Session {
        let (reader, writer) = io::pipe().unwrap();
        let mut command = self.command("timeout");
        command.args(["--verbose", &PROCESS_TIMEOUT.as_secs().to_string(), "sh", "-ec", script]);
        command.env("NUMBER", number.to_string()).stdout(writer.try_clone().unwrap());
        Session { child: self.netns.spawn(command.stderr(writer)), output: BufReader::new(reader) }
    }

    fn command(self, wrapper: &str) -> Command {
        // An absolute path lets `Command` use `posix_spawn`, which avoids forking this large
        // process.
        let mut command = self.files.command(&format!("/usr/bin/{wrapper}"));
        command.stdin(Stdio::piped()).envs([
            ("ADDRESS", self.destination.ip().to_string()),
            ("PORT", self.destination.port().to_string()),
            ("LAST_PORT", self.program.listen_ports().1.end().to_string()),
            ("TIMEOUT", TIMEOUT.as_secs().to_string()),
        ]);
        command
    }
}

impl Session {
    pub(super) fn request(&mut self, request: &str) -> Result<Reply, String> {
        // A write error is ignored: it means that the client has exited, and its output then
        // contains the reply or the error.
        let _ = self.child.stdin.as_ref().unwrap().write_all(request.as_bytes());
        let mut text = String::new();
        while self.output.read_line(&mut text).map_err(|error| error.to_string())? > 0 {
            if let Some(reply) = Reply::parse(&text) {
                return Ok(reply);
            }
        }
        Err(format!("no reply: {}", text.trim()))
    }

    /// Closes the client's standard input, and returns its remaining output if it exits
    /// successfully.
    pub(super) fn finish(mut self) -> Result<Vec<u8>, String> {
        drop(self.child.stdin.take());
        let mut bytes = Vec::new();
        self.output.read_to_end(&mut bytes).unwrap();
        let status = self.child.wait().unwrap();
        if status.success() {
            return Ok(bytes);
        }
        let tail = &bytes[bytes.len().saturating_sub(200)..];
        Err(format!("{status}: {}", String::from_utf8_lossy(tail)))
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        let _ = self.child.wait();
    }
}
