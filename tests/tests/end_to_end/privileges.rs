//! heddle's capabilities and seccomp filters, and access control for its API.

use std::os::unix::process::{CommandExt, ExitStatusExt};

use perf::lab::Error;
use rustix::process::{Resource, Rlimit, Signal, getrlimit, setrlimit};
use rustix::thread::{Gid, Uid, set_thread_gid, set_thread_groups, set_thread_uid};
use tests::prelude::*;

/// The capabilities that sandboxed threads may keep: `CAP_NET_BIND_SERVICE`, `CAP_IPC_LOCK` and
/// `CAP_SYS_NICE` (`linux/capability.h`).
const CONFINED_CAPS: u64 = 1 << 10 | 1 << 14 | 1 << 23;
/// The capabilities that the firewall thread may keep: `CAP_NET_ADMIN`, `CAP_NET_RAW` and
/// `CAP_IPC_LOCK`.
const FIREWALL_CAPS: u64 = 1 << 12 | 1 << 13 | 1 << 14;
/// Capabilities that no thread may have: `CAP_SYS_MODULE`, `CAP_SYS_RAWIO`, `CAP_SYS_BOOT`,
/// `CAP_SETUID` and `CAP_MKNOD`.
const UNUSED_CAPS: u64 = 1 << 16 | 1 << 17 | 1 << 22 | 1 << 7 | 1 << 27;

const NOBODY: u32 = 65_534;
const UNNAMED_USER: u32 = 4_000_067;

/// The name and the `/proc` status text of each thread.
fn thread_statuses(pid: u32) -> Vec<(String, String)> {
    let threads = fs::read_dir(format!("/proc/{pid}/task")).unwrap();
    let read_status = |path: PathBuf| {
        let text = fs::read_to_string(path.join("status")).ok()?;
        Some((status_field(&text, "Name").to_owned(), text))
    };
    threads.filter_map(|thread| read_status(thread.ok()?.path())).collect()
}

fn status_field<'t>(status: &'t str, key: &str) -> &'t str {
    status.lines().find_map(|line| line.strip_prefix(key)?.strip_prefix(':')).expect(key).trim()
}

fn capabilities(status: &str, key: &str) -> u64 {
    u64::from_str_radix(status_field(status, key), 16).unwrap()
}

#[test]
fn threads_have_minimal_capabilities_and_seccomp_filters() {
    let mut testbed = Testbed::start(Plan::pair(""));
    assert_eq!(testbed.ping("a", "b", V4).lost(), 0);
    let threads = thread_statuses(testbed.switch().pid());
    let mut confined_threads = Vec::new();
    for (name, status) in &threads {
        assert_eq!(status_field(status, "NoNewPrivs"), "1", "{name}");
        assert_eq!(capabilities(status, "CapBnd") & UNUSED_CAPS, 0, "{name}");
        let cap_sets =
            ["CapEff", "CapPrm", "CapBnd", "CapInh"].map(|key| capabilities(status, key));
        if name == "firewall" {
            // The firewall thread has no seccomp filter, because the iptables processes that it
            // spawns would inherit one.
            assert_eq!(cap_sets.map(|set| set & !FIREWALL_CAPS), [0; 4], "{name}: {cap_sets:x?}");
            continue;
        }
        // `netns` and `conntrack` do privileged work for the control thread, and exist only for
        // milliseconds.
        let is_control = ["heddle", "porter", "netns", "conntrack"].contains(&&**name);
        assert_eq!(status_field(status, "Seccomp"), if is_control { "0" } else { "2" }, "{name}");
        if !is_control {
            assert_eq!(cap_sets.map(|set| set & !CONFINED_CAPS), [0; 4], "{name}: {cap_sets:x?}");
            confined_threads.push(&**name);
        }
    }
    for name in ["worker-0", "host", "names", "keys", "cluster"] {
        assert!(confined_threads.contains(&name), "{name} is not among {confined_threads:?}");
    }
}

/// heddle's memory must not reach swap or a core dump, because it holds the keys of peers and of
/// the cluster.
#[test]
fn memory_is_locked_and_excluded_from_core_dumps() {
    let rlimit = getrlimit(Resource::Core);
    setrlimit(Resource::Core, Rlimit { current: rlimit.maximum, ..rlimit }).unwrap();
    let mut testbed = Testbed::start(Plan::pair(""));
    let pid = testbed.switch().pid();
    let (_, status) = thread_statuses(pid).into_iter().next().unwrap();
    assert_ne!(status_field(&status, "VmLck"), "0 kB", "no memory is locked");
    // As a control experiment, check that another program does dump core in this environment.
    let mut child = Command::new("sleep").arg("60").current_dir(testbed.directory()).spawn();
    let child = child.as_mut().unwrap();
    send_signal(child.id(), Signal::ABORT);
    assert!(child.wait().unwrap().core_dumped(), "there are no core dumps here at all");
    send_signal(pid, Signal::ABORT);
    let status = eventually("heddle exits", || match testbed.switch().check() {
        Err(Error::Ended { status, .. }) => Some(status),
        _ => None,
    });
    assert_eq!((status.signal(), status.core_dumped()), (Some(Signal::ABORT.as_raw()), false));
}

#[test]
fn viewers_have_read_only_api_access() {
    let testbed = Testbed::start(Plan::pair("").host("viewers = [\"nobody\"]"));
    let program = testbed.directory().join("heddle");
    fs::copy(heddle(), &program).unwrap();
    let run_as =
        |user, words: &str| result_of(testbed.command_with(&program, words).uid(user).gid(user));
    for topic in ["ports", "networks", "counters", "keys", "connections"] {
        run_as(NOBODY, &format!("show {topic}")).unwrap();
    }
    let write_commands = ["network create x", "endpoint rm a", "reload", "stop"];
    let sensitive_reads = ["trace --count 1", "capture all", "cluster token"];
    for arguments in write_commands.into_iter().chain(sensitive_reads) {
        let error = run_as(NOBODY, arguments).unwrap_err();
        assert!(error.contains("requires root or the group heddle"), "{arguments}: {error}");
    }
    let error = run_as(UNNAMED_USER, "show ports").unwrap_err();
    assert_contains_all(&error, &["Permission denied", "heddle-view"]);
    // Root must still be able to connect while a read-only user holds many API connections.
    let socket = testbed.socket().to_owned();
    let open_connections = move || {
        set_thread_uid(Uid::from_raw(NOBODY)).unwrap();
        (0..257).map(|_| UnixStream::connect(&socket).unwrap()).collect::<Vec<_>>()
    };
    let (_connections, started) = (thread::spawn(open_connections).join().unwrap(), Instant::now());
    testbed.run("show ports");
    assert!(started.elapsed() < TIMEOUT);
    assert_eq!(testbed.ping("a", "b", V4).lost(), 0);
}

#[test]
fn only_its_owner_can_read_a_capture() {
    let testbed = Testbed::start(Plan::pair(""));
    let [new, old, target, link] =
        ["new", "old", "target", "link"].map(|name| testbed.directory().join(name));
    for path in [&old, &target] {
        fs::write(path, "").unwrap();
        fs::set_permissions(path, fs::Permissions::from_mode(0o644)).unwrap();
    }
    std::os::unix::fs::symlink(&target, &link).unwrap();
    let earlier_reader = fs::File::open(&old).unwrap();
    for path in [new, old, link] {
        let mut command = testbed.command("capture a --count 1 -w");
        let mut capture = KillOnDrop(command.arg(&path).spawn().unwrap());
        let status = eventually("the capture has a frame", || {
            testbed.ping("a", "b", V4);
            capture.0.try_wait().unwrap()
        });
        let metadata = path.metadata().unwrap();
        assert!(status.success() && metadata.len() > 0);
        assert_eq!(metadata.permissions().mode() & 0o777, 0o600, "{}", path.display());
    }
    assert_eq!(earlier_reader.metadata().unwrap().len(), 0);
}

#[test]
fn a_reload_adds_and_removes_viewers() {
    let plan = |viewers: &str| Plan::pair("").host(&format!("viewers = [{viewers}]"));
    let mut testbed = Testbed::start(plan("\"nobody\""));
    let socket = testbed.socket().to_owned();
    let show_ports = || {
        let request = || {
            set_thread_groups(&[]).unwrap();
            set_thread_gid(Gid::from_raw(NOBODY)).unwrap();
            set_thread_uid(Uid::from_raw(NOBODY)).unwrap();
            let stream = UnixStream::connect(&socket).map_err(|error| error.to_string())?;
            http(stream, "GET", "/v1/ports", "")
        };
        thread::scope(|scope| scope.spawn(request).join().unwrap())
    };
    show_ports().unwrap();
    testbed.reload(plan(""));
    assert_contains(&show_ports().unwrap_err(), "Permission denied");
    testbed.reload(plan("\"nobody\""));
    show_ports().unwrap();
    testbed.reload(plan(""));
    fs::set_permissions(&socket, fs::Permissions::from_mode(0o666)).unwrap();
    assert_contains(&show_ports().unwrap_err(), "403");
}
