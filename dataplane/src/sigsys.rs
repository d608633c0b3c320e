//! The SIGSYS handler: when the seccomp(2) filter traps a system call, it prints the thread and the
//! call and exits, since the kernel would kill the process without a message.
#![allow(unsafe_code)]

use std::io::{self, Write};
use std::sync::Once;
use std::{mem, ptr};

use libc::{c_int, c_uint, c_void, siginfo_t};

/// The SIGSYS part of `siginfo_t` (`asm-generic/siginfo.h`, `_sigsys`).
#[repr(C)]
struct SigsysInfo {
    signal: c_int,
    errno: c_int,
    code: c_int,
    call_addr: *mut c_void,
    syscall: c_int,
    arch: c_uint,
}

/// Installs the handler, which prints a line on standard error and exits with status 1.
pub fn install_handler() -> io::Result<()> {
    static INSTALL_ONCE: Once = Once::new();
    let mut result = Ok(());
    INSTALL_ONCE.call_once(|| {
        // SAFETY: all zeroes are a valid action, without flags or mask.
        let mut action: libc::sigaction = unsafe { mem::zeroed() };
        action.sa_sigaction = on_sigsys as extern "C" fn(_, _, _) as usize;
        action.sa_flags = libc::SA_SIGINFO;
        // SAFETY: the action outlives the call, and its handler is async-signal-safe.
        if unsafe { libc::sigaction(libc::SIGSYS, &action, ptr::null_mut()) } != 0 {
            result = Err(io::Error::last_os_error());
        }
    });
    result
}

/// The SIGSYS handler. It must not allocate or lock, since the signal may have interrupted the
/// allocator or a lock holder.
extern "C" fn on_sigsys(_signal: c_int, info: *const siginfo_t, _context: *const c_void) {
    // SAFETY: with SA_SIGINFO, `info` points to a `siginfo_t`, which is larger than the part that
    // is read.
    let syscall = unsafe { (*info.cast::<SigsysInfo>()).syscall };
    let mut thread_name = [0_u8; 16];
    // SAFETY: the kernel writes 16 bytes at most.
    unsafe { libc::prctl(libc::PR_GET_NAME, thread_name.as_mut_ptr()) };
    let name_len = thread_name.iter().position(|&byte| byte == 0).unwrap_or(thread_name.len());
    let name = str::from_utf8(&thread_name[..name_len]).unwrap_or("?");
    let mut message = [0_u8; 160];
    let mut rest = &mut message[..];
    let _ = writeln!(
        rest,
        "heddle is exiting: thread `{name}` made system call {syscall}, which its seccomp filter forbids. Please report this."
    );
    let message_len = 160 - rest.len();
    // SAFETY: the line outlives the calls.
    unsafe {
        libc::write(libc::STDERR_FILENO, message.as_ptr().cast(), message_len);
        libc::_exit(1)
    }
}
