//! Runs a program as root of a new user namespace, in which it can create network namespaces and
//! devices without privileges (user_namespaces(7)).
#![allow(unsafe_code)]

use std::ffi::CStr;
use std::io;
use std::os::unix::process::CommandExt;
use std::process::Command;

use rustix::fs::{Mode, OFlags};
use rustix::mount::{MountFlags, mount};
use rustix::process::{getegid, geteuid};
use rustix::thread::{UnshareFlags, unshare_unsafe};

/// Makes `command` start in new user, mount and network namespaces, with an empty `/run`. It fails
/// to start if the host forbids that. With `exec`, the calling process must have a single thread.
pub fn run_as_root(command: &mut Command) -> &mut Command {
    let user_map = format!("0 {} 1", geteuid().as_raw());
    let group_map = format!("0 {} 1", getegid().as_raw());
    let enter = move || {
        let namespaces = UnshareFlags::NEWUSER | UnshareFlags::NEWNS | UnshareFlags::NEWNET;
        // SAFETY: the file table is not unshared.
        unsafe { unshare_unsafe(namespaces) }?;
        write(c"/proc/self/uid_map", &user_map)?;
        // An unprivileged process may map its group only after this.
        write(c"/proc/self/setgroups", "deny")?;
        write(c"/proc/self/gid_map", &group_map)?;
        Ok(mount(c"tmpfs", c"/run", c"tmpfs", MountFlags::empty(), c"mode=755")?)
    };
    // SAFETY: `enter` only makes system calls. It does not allocate, and takes no lock.
    unsafe { command.pre_exec(enter) }
}

fn write(path: &CStr, text: &str) -> io::Result<()> {
    let file = rustix::fs::open(path, OFlags::WRONLY | OFlags::CLOEXEC, Mode::empty())?;
    Ok(rustix::io::write(file, text.as_bytes()).map(drop)?)
}
