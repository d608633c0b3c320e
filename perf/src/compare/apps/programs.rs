//! Runs the servers and the client of a workload, in turns of a few milliseconds.
//!
//! wrk cannot run for less than a second. So a client runs for the whole row, is stopped between
//! its turns, and its progress is read from the kernel's I/O accounting (proc_pid_io(5)), which
//! costs the programs nothing.

use std::net::{IpAddr, SocketAddr, TcpStream};
use std::os::unix::process::CommandExt;
use std::process::Command;
use std::time::{Duration, Instant};
use std::{fs, thread};

use rustix::process::Signal;

use crate::lab::cpu::Meter;
use crate::lab::daemon::Daemon;
use crate::lab::host::{Container, Lab};
use crate::lab::process::{require_program, set_paused};
use crate::lab::{Cancel, Error, Result, write_file};

/// The ports of nginx and of Redis.
pub(super) const SERVER_PORTS: [u16; 2] = [80, 6379];

/// The unmeasured start of a client's time slice, in which it reads the responses that arrived
/// while it was suspended.
const WARM_UP_TIME: Duration = Duration::from_millis(10);

/// How long a time slice waits for its first request: longer than the retransmission timeout of a
/// SYN.
const MAX_STALL: Duration = Duration::from_millis(1500);

const START_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// A server program together with the kind of request that its client sends.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Program {
    /// A page of 1 kB from nginx, on 32 persistent connections.
    KeepAlive,
    /// A page of 1 kB from nginx with a new connection per request, and this many concurrent
    /// connections.
    NewConnections(u8),
    /// A file of 1 MB from nginx, on 8 persistent connections.
    LargeFiles,
    /// Sequential Redis `GET` requests on one connection.
    Redis,
}

/// The client container, the virtual IP and the server replicas of a benchmarked service.
pub(crate) struct Service<'a> {
    pub(crate) client: &'a Container,
    pub(crate) address: IpAddr,
    pub(crate) replicas: Vec<(&'a Container, IpAddr)>,
}

/// Running servers and their client, which is suspended between measurements. All are killed on
/// drop.
pub(super) struct RunningPrograms {
    program: Program,
    client: Daemon,
    servers: Vec<Daemon>,
}

/// The result of the measured part of one time slice of the client.
pub(super) struct Sample {
    /// The work done: gigabits transferred for [`Program::LargeFiles`], and otherwise the number of
    /// requests.
    pub(super) work_done: f64,
    pub(super) seconds: f64,
    /// The CPU time of the whole machine.
    pub(super) cpu_seconds: f64,
}

impl Program {
    /// Fails with [`Error::Unavailable`] if the server, the client or the I/O accounting is
    /// missing.
    pub(super) fn check_installed(self) -> Result<()> {
        if fs::metadata("/proc/self/io").is_err() {
            return Err(Error::Unavailable("the kernel has no /proc/PID/io".to_owned()));
        }
        let redis = [redis_server(), "redis-benchmark"];
        let binaries = if self == Self::Redis { redis } else { ["nginx", "wrk"] };
        binaries.into_iter().chain(["nft"]).try_for_each(require_program)
    }

    fn port(self) -> u16 {
        SERVER_PORTS[usize::from(self == Self::Redis)]
    }

    fn server(self, lab: &Lab, replica: &Container) -> Result<Command> {
        let (directory, port) = (lab.directory(), self.port());
        if self == Self::Redis {
            let mut redis = Command::new(redis_server());
            redis.arg0("redis-server").current_dir(directory);
            redis.args(["--port", &port.to_string(), "--protected-mode", "no", "--save", ""]);
            return Ok(redis);
        }
        let page_len = if self == Self::LargeFiles { 1_000_000 } else { 1000 };
        let file_path = |extension| directory.join(replica.name()).with_extension(extension);
        write_file(&file_path("html"), &"x".repeat(page_len))?;
        let (root, name) = (directory.display(), replica.name());
        let config = format!(
            "daemon off;\nmaster_process off;\npid {root}/{name}.nginx;\nevents {{}}\n\
             http {{\n  access_log off;\n  sendfile on;\n  keepalive_requests 1000000000;\n  \
             server {{ listen {port}; location = /page {{ alias {root}/{name}.html; }} }}\n}}\n"
        );
        write_file(&file_path("conf"), &config)?;
        let mut nginx = Command::new("nginx");
        nginx.args(["-e", "stderr", "-c"]).arg(file_path("conf"));
        Ok(nginx)
    }

    /// Builds the load generator's command line. It is limited to an hour or 100 million requests,
    /// so that it ends if this process is killed.
    fn client_command(self, address: IpAddr) -> Command {
        let connections = match self {
            Self::KeepAlive => 32,
            Self::NewConnections(count) => count,
            Self::LargeFiles => 8,
            Self::Redis => {
                let mut benchmark = Command::new("redis-benchmark");
                benchmark.args(format!("-q -t get -c 1 -n 100000000 -h {address}").split(' '));
                return benchmark;
            }
        };
        let mut wrk = Command::new("wrk");
        wrk.args(format!("-t 1 -c {connections} -d 1h http://{address}/page").split(' '));
        if let Self::NewConnections(_) = self {
            wrk.args(["-H", "Connection: close"]);
        }
        wrk
    }
}

/// The name of the Redis server executable. Debian's `redis-tools` has it under another name,
/// without installing a system service.
fn redis_server() -> &'static str {
    let is_in_tools =
        require_program("redis-server").is_err() && require_program("redis-check-rdb").is_ok();
    if is_in_tools { "redis-check-rdb" } else { "redis-server" }
}

impl RunningPrograms {
    /// Starts the servers and the client, and suspends the client once its first requests have been
    /// served.
    pub(super) fn start(lab: &Lab, program: Program, service: &Service<'_>) -> Result<Self> {
        let Service { client, address, replicas } = service;
        let mut servers = Vec::new();
        for (replica, _) in replicas {
            // Without this setting, TCP would return to slow start each time the client is resumed.
            replica.set_sysctl("ipv4/tcp_slow_start_after_idle", "0")?;
            servers.push(Daemon::spawn(lab, replica.netns(), program.server(lab, replica)?)?);
        }
        for (server, (_, address)) in servers.iter_mut().zip(replicas) {
            let address = SocketAddr::new(*address, program.port());
            let connect =
                || TcpStream::connect_timeout(&address, Duration::from_millis(200)).is_ok();
            lab.cancel().poll(&address.to_string(), POLL_INTERVAL, START_TIMEOUT, &mut || {
                server.check_running()?;
                Ok(client.netns().run(connect)?)
            })?;
        }
        let client = Daemon::spawn(lab, client.netns(), program.client_command(*address))?;
        let mut programs = Self { program, client, servers };
        let writes_before = programs.server_writes();
        lab.cancel().poll("the first responses", POLL_INTERVAL, START_TIMEOUT, &mut || {
            programs.client.check_running()?;
            Ok(programs.server_writes() > writes_before + 16)
        })?;
        programs.pause(lab.cancel())?;
        Ok(programs)
    }

    /// Resumes the client for a warm-up and a measurement of length `time`, and then suspends it.
    pub(super) fn run_slice(&self, time: Duration, cancel: &Cancel) -> Result<Sample> {
        set_paused(self.client.pid(), false);
        thread::sleep(WARM_UP_TIME);
        let meter = Meter::start(None);
        let (work_before, started) = (self.total_work(), Instant::now());
        thread::sleep(time);
        // Extend a measurement until a request completes: zero progress gives no ratio, and the
        // whole stall should be counted.
        while self.total_work() <= work_before && started.elapsed() < MAX_STALL {
            cancel.check()?;
            thread::sleep(POLL_INTERVAL);
        }
        let (work_done, seconds) =
            (self.total_work() - work_before, started.elapsed().as_secs_f64());
        let cpu_seconds = meter.read().busy_seconds;
        self.pause(cancel)?;
        Ok(Sample { work_done, seconds, cpu_seconds })
    }

    /// Ends the programs, and describes the failures of the whole run, if there were any.
    pub(super) fn finish(mut self) -> Option<String> {
        // redis-benchmark exits at its first error.
        let status =
            self.servers.iter_mut().chain([&mut self.client]).try_for_each(Daemon::check_running);
        if let Err(error) = status {
            return Some(error.to_string());
        }
        if self.program == Program::Redis {
            return None;
        }
        set_paused(self.client.pid(), false);
        self.client.stop(Signal::INT);
        wrk_failures(&self.client.output())
    }

    /// Suspends the client, and waits for the responses in flight, which would otherwise slow the
    /// next measurement.
    fn pause(&self, cancel: &Cancel) -> Result<()> {
        set_paused(self.client.pid(), true);
        let (path, mut previous) = (format!("/proc/{}/net/dev", self.client.pid()), None);
        cancel.poll("the end of the traffic", POLL_INTERVAL, START_TIMEOUT, &mut || {
            let net_dev = fs::read_to_string(&path).unwrap_or_default();
            Ok(previous.replace(net_dev.clone()) == Some(net_dev))
        })?;
        cancel.check()
    }

    /// The client's total requests or gigabits so far (see [`Sample::work_done`]). Each wrk request
    /// and each Redis reply is one write(2).
    fn total_work(&self) -> f64 {
        match self.program {
            Program::LargeFiles => io_counter(&self.client, "rchar: ") as f64 * 8e-9,
            Program::Redis => self.server_writes() as f64,
            _ => io_counter(&self.client, "syscw: ") as f64,
        }
    }

    fn server_writes(&self) -> u64 {
        self.servers.iter().map(|server| io_counter(server, "syscw: ")).sum()
    }
}

/// A counter of `/proc/PID/io`. An exited child keeps its counters until it is reaped.
fn io_counter(program: &Daemon, prefix: &str) -> u64 {
    let text = fs::read_to_string(format!("/proc/{}/io", program.pid())).unwrap_or_default();
    text.lines().find_map(|line| line.strip_prefix(prefix)?.parse().ok()).unwrap_or_default()
}

/// The lines of wrk's summary that count failed requests. It prints them only if there were any.
fn wrk_failures(output: &str) -> Option<String> {
    if !output.contains(" requests in ") {
        return Some("wrk printed no summary".to_owned());
    }
    let is_failure = |line: &&str| line.starts_with("Socket errors") || line.starts_with("Non-2xx");
    let lines: Vec<_> = output.lines().map(str::trim).filter(is_failure).collect();
    (!lines.is_empty()).then(|| format!("failed requests: {}", lines.join("; ")))
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;

    const TIME_SLICE: Duration = Duration::from_millis(50);

    /// Starts a program with one replica, which shares the client's container.
    fn start(program: Program) -> (RunningPrograms, Container, Lab) {
        let lab = Lab::new(Cancel::new()).unwrap();
        let (container, address) = (lab.container("app").unwrap(), Ipv4Addr::LOCALHOST.into());
        let service =
            Service { client: &container, address, replicas: vec![(&container, address)] };
        (RunningPrograms::start(&lab, program, &service).unwrap(), container, lab)
    }

    fn run_until_progress(load: &RunningPrograms, lab: &Lab) {
        assert!(
            (0..100).any(|_| load.run_slice(TIME_SLICE, lab.cancel()).unwrap().work_done > 0.0)
        );
    }

    #[test]
    fn request_count_from_proc_io_matches_the_total_that_wrk_prints() {
        netdev::require_root!();
        for (program, in_flight) in [(Program::KeepAlive, 32.0), (Program::NewConnections(1), 1.0)]
        {
            let (mut load, _container, lab) = start(program);
            run_until_progress(&load, &lab);
            set_paused(load.client.pid(), false);
            // Suspend the servers, so that the client sends no further request and its request
            // count is final.
            load.servers.iter().for_each(|server| set_paused(server.pid(), true));
            let mut requests = 0.0;
            let mut is_count_stable =
                || Ok(std::mem::replace(&mut requests, load.total_work()) == requests);
            lab.cancel()
                .poll("the last request", 4 * TIME_SLICE, START_TIMEOUT, &mut is_count_stable)
                .unwrap();
            load.client.stop(Signal::INT);
            let output = load.client.output();
            let wrk_total = output.lines().find_map(|line| line.trim().split_once(" requests in "));
            let total: f64 = wrk_total.unwrap().0.parse().unwrap();
            assert!((total..=total + in_flight).contains(&requests), "{requests}: {output}");
        }
    }

    #[test]
    fn http_error_responses_are_reported_as_failed_requests() {
        netdev::require_root!();
        let (load, _container, lab) = start(Program::KeepAlive);
        fs::remove_file(lab.directory().join("app.html")).unwrap();
        let requests_before = load.total_work();
        while load.total_work() < requests_before + 100.0 {
            run_until_progress(&load, &lab);
        }
        let failures = load.finish().unwrap();
        assert!(failures.starts_with("failed requests: Non-2xx"), "{failures}");
    }

    #[test]
    fn a_lost_redis_connection_is_reported() {
        netdev::require_root!();
        let (mut load, _container, lab) = start(Program::Redis);
        run_until_progress(&load, &lab);
        load.servers.clear();
        set_paused(load.client.pid(), false);
        let mut has_exited = || Ok(load.client.check_running().is_err());
        lab.cancel().poll("the exit", POLL_INTERVAL, START_TIMEOUT, &mut has_exited).unwrap();
        let failure = load.finish().unwrap();
        assert!(failure.starts_with("`redis-benchmark`: exit status: 1"), "{failure}");
    }

    #[test]
    fn socket_errors_and_a_missing_summary_are_failures() {
        let summary = "  67 requests in 1.00s, 67KB read\n";
        assert_eq!(wrk_failures(summary), None);
        let errors = "Socket errors: connect 0, read 3, write 0, timeout 0";
        let failures = wrk_failures(&format!("{summary}  {errors}\n"));
        assert_eq!(failures, Some(format!("failed requests: {errors}")));
        assert!(wrk_failures("").is_some());
    }
}
