//! Process hardening and per-thread sandboxing: capabilities, seccomp filters and memory locking.
//!
//! | thread | capabilities | system calls |
//! |---|---|---|
//! | control, `porter`, and their threads that enter a namespace | `CONTROL_THREAD_CAPS` | all |
//! | `firewall`, and the programs that it runs | network administration, raw sockets | all |
//! | workers, `host`, `floating` | raised scheduling priority | I/O on open file descriptors |
//! | `names`, `proxy`, `pulse` | none | the same, and sockets |
//! | `keys` | binding ports below 1024 | the same |
//! | `cluster`, `resolver` | the same | the same, and files and threads |
//!
//! Every thread may lock memory, because all memory is locked. Threads share that memory, so this
//! does not isolate them from each other; it limits what a bug in a parser of untrusted input can
//! be exploited for. A forbidden system call terminates heddle with a message; containers keep
//! their devices for the next process.
//!
//! The control thread has no filter, because the next heddle would inherit it in a hot restart.

mod helper;
mod seccomp;

use std::{io, thread};

use rustix::io::Errno;
use rustix::mm::{MlockAllFlags, mlockall};
use rustix::process::{
    DumpableBehavior, Resource, Rlimit, getrlimit, set_dumpable_behavior, setrlimit,
};
use rustix::thread::{
    CapabilitySet, CapabilitySets, capabilities, capability_is_in_bounding_set,
    remove_capability_from_bounding_set, set_capabilities, set_no_new_privs,
};

pub use helper::PrivilegedHelper;

/// What a sandboxed thread is allowed to do.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SandboxProfile {
    /// I/O on open file descriptors only.
    Packets,
    /// I/O on open file descriptors, and opening IP sockets.
    Talk,
    /// I/O, opening IP sockets, and binding ports below 1024.
    Serve,
    /// I/O, IP sockets on any port, opening files and starting threads.
    Record,
}

/// The control thread's capabilities: for devices, namespaces, all kinds of sockets, other users'
/// files and processes, opening the kernel's log, and dropping the capabilities of other threads.
const CONTROL_THREAD_CAPS: CapabilitySet = CapabilitySet::NET_ADMIN
    .union(CapabilitySet::NET_RAW)
    .union(CapabilitySet::NET_BIND_SERVICE)
    .union(CapabilitySet::SYS_ADMIN)
    .union(CapabilitySet::SYS_PTRACE)
    .union(CapabilitySet::DAC_OVERRIDE)
    .union(CapabilitySet::CHOWN)
    .union(CapabilitySet::IPC_LOCK)
    .union(CapabilitySet::SYS_NICE)
    .union(CapabilitySet::SYSLOG)
    .union(CapabilitySet::SETPCAP);

/// The warning to log if a hardening step fails, and the function that performs the step.
type HardeningStep = (&'static str, fn() -> io::Result<()>);

/// Drops the privileges that no thread needs and protects the process's memory, which holds keys.
/// Call it before any other thread starts. Steps that the kernel rejects are logged in one warning.
pub fn harden_process() {
    let steps: [HardeningStep; 5] = [
        ("can't disable core dumps and debugger access", disable_core_dumps),
        ("can't lock memory, so keys may be swapped out", lock_memory),
        ("can't set no_new_privs", || Ok(set_no_new_privs(true)?)),
        ("can't drop unneeded capabilities", || retain_capabilities(CONTROL_THREAD_CAPS)),
        ("can't install seccomp filters", probe_seccomp),
    ];
    let run_step = |(warning, step): HardeningStep| Some(format!("{warning} ({})", step().err()?));
    let failures: Vec<_> = steps.into_iter().filter_map(run_step).collect();
    if !failures.is_empty() {
        tracing::warn!("process hardening is incomplete: {}", failures.join("; "));
    }
}

/// The names of the capabilities that ports on devices need and the calling thread lacks, separated
/// by commas.
pub fn missing_capabilities() -> String {
    let effective = capabilities(None).map_or(CapabilitySet::empty(), |sets| sets.effective);
    let required = CapabilitySet::NET_ADMIN | CapabilitySet::NET_RAW | CapabilitySet::SYS_ADMIN;
    let missing = required.difference(effective);
    missing.iter_names().map(|(name, _)| format!("CAP_{name}")).collect::<Vec<_>>().join(", ")
}

/// Removes `RLIMIT_MEMLOCK`, if the process may. Before Linux 5.11, BPF maps and programs count
/// against it even with `CAP_IPC_LOCK`. Call it before [`harden_process`].
pub fn lift_memlock_limit() {
    let _ = setrlimit(Resource::Memlock, Rlimit { current: None, maximum: None });
}

/// Restricts the calling thread to a profile. A failure is logged only at debug level, because
/// [`harden_process`] has already warned of it.
pub fn confine(profile: SandboxProfile) {
    let result = retain_capabilities(profile.capabilities());
    if let Err(error) = result.and_then(|()| seccomp::install_filter(profile)) {
        tracing::debug!(?profile, %error, "can't sandbox this thread");
    }
}

/// Restricts the calling thread to the capabilities that `iptables` needs. It gets no seccomp
/// filter, because the programs that it runs would inherit it.
pub fn confine_to_firewall() {
    let required_caps = CapabilitySet::NET_ADMIN | CapabilitySet::NET_RAW | CapabilitySet::IPC_LOCK;
    if let Err(error) = retain_capabilities(required_caps) {
        tracing::debug!(%error, "can't drop the capabilities of the firewall thread");
    }
}

impl SandboxProfile {
    fn capabilities(self) -> CapabilitySet {
        match self {
            Self::Packets => CapabilitySet::IPC_LOCK | CapabilitySet::SYS_NICE,
            Self::Talk => CapabilitySet::IPC_LOCK,
            Self::Serve | Self::Record => CapabilitySet::IPC_LOCK | CapabilitySet::NET_BIND_SERVICE,
        }
    }
}

/// Disables core dumps, and ptrace by processes without `CAP_SYS_PTRACE`.
fn disable_core_dumps() -> io::Result<()> {
    Ok(set_dumpable_behavior(DumpableBehavior::NotDumpable)?)
}

/// Locks all current and future pages into memory when they are first touched.
fn lock_memory() -> io::Result<()> {
    let memlock_limit = getrlimit(Resource::Memlock);
    // With a finite `RLIMIT_MEMLOCK`, locking future pages could make later allocations fail. With
    // a limit of zero, `mlockall` fails at once unless the process may exceed the limit.
    let is_limited = memlock_limit.current.is_some();
    if is_limited {
        setrlimit(Resource::Memlock, Rlimit { current: Some(0), maximum: memlock_limit.maximum })?;
    }
    let result = mlockall(MlockAllFlags::CURRENT | MlockAllFlags::FUTURE | MlockAllFlags::ONFAULT);
    if is_limited {
        setrlimit(Resource::Memlock, memlock_limit)?;
    }
    Ok(result?)
}

/// Drops all capabilities except `allowed`, for the calling thread and the threads that it starts.
fn retain_capabilities(allowed: CapabilitySet) -> io::Result<()> {
    let old_caps = capabilities(None)?;
    for (_, capability) in allowed.complement().iter_names() {
        // Querying a capability that an older kernel does not have fails, and that capability is
        // skipped.
        if capability_is_in_bounding_set(capability).unwrap_or(false) {
            match remove_capability_from_bounding_set(capability) {
                // Without `CAP_SETPCAP` the bounding set cannot be changed. That is harmless,
                // because the thread cannot regain capabilities.
                Err(Errno::PERM) if !old_caps.effective.contains(CapabilitySet::SETPCAP) => {}
                result => result?,
            }
        }
    }
    let permitted = old_caps.permitted.intersection(allowed);
    let inheritable = CapabilitySet::empty();
    Ok(set_capabilities(None, CapabilitySets { effective: permitted, permitted, inheritable })?)
}

/// Tests on a short-lived thread whether seccomp filters can be installed.
fn probe_seccomp() -> io::Result<()> {
    let result =
        thread::Builder::new().spawn(|| seccomp::install_filter(SandboxProfile::Packets))?.join();
    result.unwrap_or_else(|_| Err(io::Error::other("the seccomp probe thread panicked")))
}

#[cfg(test)]
mod tests {
    use std::fs::{self, File};
    use std::net::TcpListener;

    use super::*;

    fn status_field(status: &str, key: &str) -> String {
        let value = status.lines().find_map(|line| line.strip_prefix(key)).unwrap();
        value.trim_start_matches(':').trim().to_owned()
    }

    fn run_on_thread<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
        thread::spawn(work).join().unwrap()
    }

    #[test]
    fn sandbox_profile_restricts_system_calls_and_capabilities() {
        run_on_thread(|| {
            let file = File::open("/etc/passwd").unwrap();
            confine(SandboxProfile::Packets);
            let text = io::read_to_string(&file).expect("open files stay readable");
            assert!(text.contains("root"));
            let error = File::open("/etc/passwd").unwrap_err();
            assert_eq!(error.kind(), io::ErrorKind::PermissionDenied);
        });
        let status = run_on_thread(|| {
            confine(SandboxProfile::Record);
            TcpListener::bind("127.0.0.1:0").unwrap();
            fs::read_to_string("/proc/thread-self/status").unwrap()
        });
        // The test checks for a subset, because a process without root has no capabilities at all.
        let expected_caps = CapabilitySet::NET_BIND_SERVICE | CapabilitySet::IPC_LOCK;
        let permitted = u64::from_str_radix(&status_field(&status, "CapPrm"), 16).unwrap();
        assert_eq!(permitted & !expected_caps.bits(), 0);
        assert_eq!(["Seccomp", "NoNewPrivs"].map(|key| status_field(&status, key)), ["2", "1"]);
    }

    #[test]
    fn thread_started_by_a_confined_thread_can_be_confined_further() {
        let caps = run_on_thread(|| {
            confine(SandboxProfile::Record);
            run_on_thread(|| {
                let status_file = File::open("/proc/thread-self/status").unwrap();
                confine(SandboxProfile::Talk);
                status_field(&io::read_to_string(status_file).unwrap(), "CapEff")
            })
        });
        assert_eq!(u64::from_str_radix(&caps, 16).unwrap() & !CapabilitySet::IPC_LOCK.bits(), 0);
    }
}
