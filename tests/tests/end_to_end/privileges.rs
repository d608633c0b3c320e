//! What a running heddle may ask the kernel for, and what others may ask heddle for.

use std::fs;
use std::os::unix::net::UnixStream;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::path::PathBuf;
use std::process::{Command, Output};
use std::time::Instant;

use perf::lab::Error;
use rustix::process::{Pid, Resource, Rlimit, Signal, getrlimit, kill_process, setrlimit};
use rustix::thread::{Uid, set_thread_uid};
use tests::{Family, PATIENCE, Plan, World, eventually, heddle};

/// CAP_NET_BIND_SERVICE, CAP_IPC_LOCK and CAP_SYS_NICE (`linux/capability.h`).
const HARMLESS: u64 = 1 << 10 | 1 << 14 | 1 << 23;
/// `CAP_NET_ADMIN`, `CAP_NET_RAW` and `CAP_IPC_LOCK`.
const FIREWALL: u64 = 1 << 12 | 1 << 13 | 1 << 14;
/// CAP_SYS_MODULE, CAP_SYS_RAWIO, CAP_SYS_BOOT, CAP_SETUID and CAP_MKNOD: nothing of heddle needs them.
const NEVER: u64 = 1 << 16 | 1 << 17 | 1 << 22 | 1 << 7 | 1 << 27;

/// The user `nobody`, and one that has no name.
const NOBODY: u32 = 65_534;
const STRANGER: u32 = 4_000_067;

/// A thread's name, and the lines of its status.
fn threads(pid: u32) -> Vec<(String, String)> {
    let threads = fs::read_dir(format!("/proc/{pid}/task")).unwrap();
    let status = |path: PathBuf| {
        let text = fs::read_to_string(path.join("status")).ok()?;
        Some((field(&text, "Name").to_owned(), text))
    };
    threads.filter_map(|thread| status(thread.ok()?.path())).collect()
}

fn field<'t>(status: &'t str, key: &str) -> &'t str {
    let value = status.lines().find_map(|line| line.strip_prefix(key)?.strip_prefix(':'));
    value.unwrap_or_else(|| panic!("{key}")).trim()
}

fn capabilities(status: &str, key: &str) -> u64 {
    u64::from_str_radix(field(status, key), 16).unwrap()
}

#[test]
fn each_thread_has_what_it_needs() {
    let mut world = World::start(Plan::pair(""));
    assert_eq!(world.ping("a", "b", Family::V4).lost(), 0);
    let threads = threads(world.switch().pid());
    let mut confined = Vec::new();
    for (name, status) in &threads {
        assert_eq!(field(status, "NoNewPrivs"), "1", "{name}");
        assert_eq!(capabilities(status, "CapBnd") & NEVER, 0, "{name}");
        if name == "firewall" {
            // It runs iptables, which would inherit a seccomp filter.
            let all = ["CapEff", "CapPrm", "CapBnd", "CapInh"].map(|key| capabilities(status, key));
            assert_eq!(all.map(|set| set & !FIREWALL), [0; 4], "{name}: {all:x?}");
            continue;
        }
        let is_control = ["heddle", "porter", "netns"].contains(&&**name);
        assert_eq!(field(status, "Seccomp"), if is_control { "0" } else { "2" }, "{name}");
        if !is_control {
            let all = ["CapEff", "CapPrm", "CapBnd", "CapInh"].map(|key| capabilities(status, key));
            assert_eq!(all.map(|set| set & !HARMLESS), [0; 4], "{name}: {all:x?}");
            confined.push(&**name);
        }
    }
    for name in ["worker-0", "host", "names", "keys", "cluster"] {
        assert!(confined.contains(&name), "{name} is not among {confined:?}");
    }
}

/// The keys of peers and of the cluster are in there.
#[test]
fn its_memory_is_its_own() {
    let limit = getrlimit(Resource::Core);
    setrlimit(Resource::Core, Rlimit { current: limit.maximum, ..limit }).unwrap();
    let mut world = World::start(Plan::pair(""));
    let pid = world.switch().pid();
    let (_, status) = threads(pid).into_iter().next().unwrap();
    assert_ne!(field(&status, "VmLck"), "0 kB", "it may come to lie in swap");
    let abort = |pid: u32| {
        let pid = Pid::from_raw(pid.try_into().unwrap()).unwrap();
        kill_process(pid, Signal::ABORT).unwrap();
    };
    // What another program leaves behind.
    let mut other = Command::new("sleep").arg("60").current_dir(world.lab().directory()).spawn();
    let other = other.as_mut().unwrap();
    abort(other.id());
    assert!(other.wait().unwrap().core_dumped(), "there are no core dumps here at all");
    abort(pid);
    let status = eventually("it ends", PATIENCE, || match world.switch().check() {
        Err(Error::Ended { status, .. }) => Some(status),
        _ => None,
    });
    assert_eq!((status.signal(), status.core_dumped()), (Some(Signal::ABORT.as_raw()), false));
}

#[test]
fn users_may_look_if_they_are_named() {
    let world = World::start(Plan::pair("").host("viewers = [\"nobody\"]"));
    let program = world.lab().directory().join("heddle");
    fs::copy(heddle(), &program).unwrap();
    let call = |user: u32, words: &str| {
        let mut command = Command::new(&program);
        command.arg("--api").arg(world.api().0).args(words.split(' ')).uid(user).gid(user);
        let Output { status, stderr, .. } = command.output().unwrap();
        let said = String::from_utf8(stderr).unwrap();
        if status.success() { Ok(()) } else { Err(said) }
    };
    for topic in ["ports", "networks", "counters", "keys", "connections"] {
        call(NOBODY, &format!("show {topic}")).unwrap();
    }
    for refused in [
        "network create x",
        "endpoint rm a",
        "trace --count 1",
        "capture all",
        "reload",
        "stop",
        "cluster token",
    ] {
        let said = call(NOBODY, refused).unwrap_err();
        assert!(said.contains("requires root or the group heddle"), "{refused}: {said}");
    }
    let said = call(STRANGER, "show ports").unwrap_err();
    assert!(said.contains("Permission denied") && said.contains("heddle-view"), "{said}");
    // However many connections they hold, root gets his.
    let api = world.api();
    let hold = move || {
        set_thread_uid(Uid::from_raw(NOBODY)).unwrap();
        (0..257).map(|_| UnixStream::connect(&api.0).unwrap()).collect::<Vec<_>>()
    };
    let (_held, begun) = (std::thread::spawn(hold).join().unwrap(), Instant::now());
    world.call(&["show", "ports"]).unwrap();
    assert!(begun.elapsed() < PATIENCE);
    assert_eq!(world.ping("a", "b", Family::V4).lost(), 0);
}
