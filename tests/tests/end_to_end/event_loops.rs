//! Every descriptor that an event loop polls is non-blocking. A blocking one can stall its thread.
//! tokio checks this only in a debug build, where it panics.

use rustix::fs::OFlags;
use tests::prelude::*;

#[test]
fn polled_descriptors_are_non_blocking_after_a_start_and_an_upgrade() {
    let plan = overlay_pair(V4, "udp").encrypted();
    let backends = [json!({ "address": plan.addresses(0)[0] })];
    let ports = ["8080:80/tcp", "8080:80/udp"];
    let service =
        service_toml("front", json!({ "vip": VIP, "ports": ports, "backends": backends }));
    let mut testbed = Testbed::start(plan.with_toml(&service));
    testbed.wait_for_encryption();
    assert_non_blocking(testbed.switch(0).pid());
    testbed.upgrade(0);
    testbed.wait_for_encryption();
    assert_non_blocking(testbed.switch(0).pid());
}

#[track_caller]
fn assert_non_blocking(pid: u32) {
    let polled = polled_descriptors(pid);
    assert!(!polled.is_empty());
    let blocking: Vec<_> =
        polled.iter().filter(|(_, flags)| !flags.contains(OFlags::NONBLOCK)).collect();
    assert!(blocking.is_empty(), "blocking descriptors in an epoll instance: {blocking:?}");
}

/// The target and the flags of each descriptor in the epoll instances of a process. See
/// proc_pid_fdinfo(5).
fn polled_descriptors(pid: u32) -> Vec<(PathBuf, OFlags)> {
    let files = fs::read_dir(format!("/proc/{pid}/fdinfo")).unwrap().flatten();
    let infos: String = files.filter_map(|file| fs::read_to_string(file.path()).ok()).collect();
    let entries = infos.lines().filter(|line| line.starts_with("tfd:"));
    entries.filter_map(|entry| descriptor_of(pid, entry)).collect()
}

/// Looks up an entry of an epoll instance. Returns `None` if its descriptor has been closed or
/// reused meanwhile.
fn descriptor_of(pid: u32, entry: &str) -> Option<(PathBuf, OFlags)> {
    let fd = field(entry, "tfd:", 10);
    let target = fs::read_link(format!("/proc/{pid}/fd/{fd}")).ok()?;
    let info = fs::read_to_string(format!("/proc/{pid}/fdinfo/{fd}")).ok()?;
    let flags = OFlags::from_bits_retain(field(&info, "flags:", 8).try_into().unwrap());
    (field(&info, "ino:", 10) == field(entry, "ino:", 16)).then_some((target, flags))
}

/// The number after the first occurrence of `key`.
fn field(text: &str, key: &str, radix: u32) -> u64 {
    let (_, rest) = text.split_once(key).unwrap();
    u64::from_str_radix(rest.split_whitespace().next().unwrap(), radix).unwrap()
}
