//! Process hardening and per-thread sandboxing: capabilities, seccomp filters and memory locking.
//!
//! | thread | capabilities | system calls |
//! |---|---|---|
//! | control, `porter`, and their threads that enter a namespace | `CONTROL` | all |
//! | `firewall`, and the programs that it runs | network administration, raw sockets | all |
//! | workers, `host` | raised scheduling priority | I/O on open file descriptors |
//! | `names`, `proxy`, `pulse` | none | the same, and sockets |
//! | `keys` | binding ports below 1024 | the same |
//! | `cluster` | the same | the same, and files and threads |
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
    /// To move bytes between files that are open.
    Packets,
    /// To talk with others by sockets of its own.
    Talk,
    /// The same, also at ports below 1024.
    Serve,
    /// The same, and to keep what was said.
    Record,
}

/// Devices, namespaces, sockets of all kinds, and files and programs of whoever has them; and to leave threads less.
const CONTROL: CapabilitySet = CapabilitySet::NET_ADMIN
    .union(CapabilitySet::NET_RAW)
    .union(CapabilitySet::NET_BIND_SERVICE)
    .union(CapabilitySet::SYS_ADMIN)
    .union(CapabilitySet::SYS_PTRACE)
    .union(CapabilitySet::DAC_OVERRIDE)
    .union(CapabilitySet::CHOWN)
    .union(CapabilitySet::IPC_LOCK)
    .union(CapabilitySet::SYS_NICE)
    .union(CapabilitySet::SETPCAP);

/// What is given up, and what is so where the kernel refuses that.
type Step = (&'static str, fn() -> io::Result<()>);

/// Drops the privileges that no thread needs and protects the process's memory, which holds keys.
/// Call it before any other thread starts. Steps that the kernel rejects are logged in one warning.
pub fn harden_process() {
    let steps: [Step; 5] = [
        ("can't disable core dumps and debugger access", hide),
        ("can't lock memory, so keys may be swapped out", lock_memory),
        ("can't set no_new_privs", || Ok(set_no_new_privs(true)?)),
        ("can't drop unneeded capabilities", || keep(CONTROL)),
        ("can't install seccomp filters", try_filter),
    ];
    let refused = steps
        .into_iter()
        .filter_map(|(sentence, step)| step().err().map(|error| format!("{sentence} ({error})")));
    let refused: Vec<String> = refused.collect();
    if !refused.is_empty() {
        tracing::warn!("process hardening is incomplete: {}", refused.join("; "));
    }
}

/// Leaves the calling thread what its duty takes. That the kernel refuses it was said at the start.
pub fn confine(duty: SandboxProfile) {
    if let Err(error) = keep(duty.capabilities()).and_then(|()| seccomp::filter(duty)) {
        tracing::debug!(?duty, %error, "can't sandbox this thread");
    }
}

/// Leaves the calling thread the capabilities that `iptables` needs. It gets no seccomp filter,
/// because the programs that it runs would inherit it.
pub fn confine_to_firewall() {
    let needed = CapabilitySet::NET_ADMIN | CapabilitySet::NET_RAW | CapabilitySet::IPC_LOCK;
    if let Err(error) = keep(needed) {
        tracing::debug!(%error, "can't drop the capabilities of the firewall thread");
    }
}

impl SandboxProfile {
    fn capabilities(self) -> CapabilitySet {
        match self {
            Self::Packets => CapabilitySet::IPC_LOCK.union(CapabilitySet::SYS_NICE),
            Self::Talk => CapabilitySet::IPC_LOCK,
            Self::Serve | Self::Record => {
                CapabilitySet::IPC_LOCK.union(CapabilitySet::NET_BIND_SERVICE)
            }
        }
    }
}

/// Nobody but who may trace every process sees its memory, and there are no core dumps.
fn hide() -> io::Result<()> {
    set_dumpable_behavior(DumpableBehavior::NotDumpable)?;
    Ok(())
}

/// Keeps all memory out of swap, from when it is used for the first time.
fn lock_memory() -> io::Result<()> {
    let limit = getrlimit(Resource::Memlock);
    // Where a limit counted for us, memory could be refused later on. Without the right to exceed it, this fails then.
    let is_limited = limit.current.is_some();
    if is_limited {
        setrlimit(Resource::Memlock, Rlimit { current: Some(0), maximum: limit.maximum })?;
    }
    let locked = mlockall(MlockAllFlags::CURRENT | MlockAllFlags::FUTURE | MlockAllFlags::ONFAULT);
    if is_limited {
        setrlimit(Resource::Memlock, limit)?;
    }
    Ok(locked?)
}

/// Leaves the calling thread, and what it starts, these capabilities at most.
fn keep(kept: CapabilitySet) -> io::Result<()> {
    for (_, other) in kept.complement().iter_names() {
        // Older kernels don't know all of them.
        if capability_is_in_bounding_set(other).unwrap_or(false) {
            match remove_capability_from_bounding_set(other) {
                // A thread that has given that up has nothing that it could gain.
                Err(Errno::PERM) if !may(CapabilitySet::SETPCAP)? => {}
                removed => removed?,
            }
        }
    }
    let left = capabilities(None)?.permitted.intersection(kept);
    let inheritable = CapabilitySet::empty();
    Ok(set_capabilities(None, CapabilitySets { effective: left, permitted: left, inheritable })?)
}

fn may(capability: CapabilitySet) -> io::Result<bool> {
    Ok(capabilities(None)?.effective.contains(capability))
}

/// Whether threads can be filtered, tried on one that ends at once.
fn try_filter() -> io::Result<()> {
    let tried = thread::Builder::new().spawn(|| seccomp::filter(SandboxProfile::Packets))?.join();
    tried.unwrap_or_else(|_| Err(io::Error::other("the seccomp probe thread panicked")))
}

#[cfg(test)]
mod tests {
    use std::fs::{self, File};
    use std::net::TcpListener;

    use super::*;

    /// A line of the calling thread's status, as the kernel has it.
    fn status(key: &str) -> String {
        field(&fs::read_to_string("/proc/thread-self/status").unwrap(), key)
    }

    fn field(status: &str, key: &str) -> String {
        let line = status.lines().find_map(|line| line.strip_prefix(key)).unwrap();
        line.trim_start_matches(':').trim().to_owned()
    }

    fn on_a_thread<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
        thread::spawn(work).join().unwrap()
    }

    #[test]
    fn a_duty_is_all_that_is_left() {
        on_a_thread(|| {
            let open = File::open("/etc/passwd").unwrap();
            confine(SandboxProfile::Packets);
            assert!(io::read_to_string(&open).unwrap().contains("root"), "what is open is");
            let refused = File::open("/etc/passwd").unwrap_err();
            assert_eq!(refused.kind(), io::ErrorKind::PermissionDenied);
        });
        let [permitted, seccomp, privileges] = on_a_thread(|| {
            confine(SandboxProfile::Record);
            TcpListener::bind("127.0.0.1:0").unwrap();
            ["CapPrm", "Seccomp", "NoNewPrivs"].map(status)
        });
        // Who tests without being root has had none.
        let ports_and_memory = CapabilitySet::NET_BIND_SERVICE | CapabilitySet::IPC_LOCK;
        let permitted = u64::from_str_radix(&permitted, 16).unwrap();
        assert_eq!(permitted & !ports_and_memory.bits(), 0);
        assert_eq!([&*seccomp, &*privileges], ["2", "1"]);
    }

    /// What control has is what it needs to leave threads less.
    #[test]
    fn threads_of_confined_ones_have_no_more() {
        let bounds = on_a_thread(|| {
            confine(SandboxProfile::Record);
            on_a_thread(|| {
                let own = File::open("/proc/thread-self/status").unwrap();
                confine(SandboxProfile::Talk);
                field(&io::read_to_string(own).unwrap(), "CapEff")
            })
        });
        assert_eq!(u64::from_str_radix(&bounds, 16).unwrap() & !CapabilitySet::IPC_LOCK.bits(), 0);
    }
}
