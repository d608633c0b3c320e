//! The seccomp(2) filters: the system calls allowed in each sandbox profile.

use std::collections::BTreeMap;
use std::env::consts::ARCH;
use std::io;

use dataplane::sigsys;
use libc::c_long;
use rustix::time::{ClockId, clock_gettime};
use seccompiler::SeccompAction::{Allow, Errno, Trap};
use seccompiler::{
    BpfProgram, SeccompAction, SeccompCmpArgLen, SeccompCmpOp, SeccompCondition, SeccompFilter,
    SeccompRule, apply_filter,
};

use super::SandboxProfile;

type Rules = BTreeMap<i64, Vec<SeccompRule>>;

/// The system calls for memory, time, synchronisation, and thread or process exit.
const BASIC_SYSCALLS: &[c_long] = &[
    libc::SYS_brk,
    libc::SYS_munmap,
    libc::SYS_mremap,
    libc::SYS_madvise,
    libc::SYS_futex,
    libc::SYS_membarrier,
    libc::SYS_rseq,
    libc::SYS_sched_yield,
    libc::SYS_sched_getaffinity,
    libc::SYS_sched_getparam,
    libc::SYS_sched_getscheduler,
    libc::SYS_sched_setscheduler,
    libc::SYS_getcpu,
    libc::SYS_clock_gettime,
    libc::SYS_clock_getres,
    libc::SYS_clock_nanosleep,
    libc::SYS_gettimeofday,
    libc::SYS_nanosleep,
    libc::SYS_restart_syscall,
    libc::SYS_getrandom,
    libc::SYS_getpid,
    libc::SYS_gettid,
    libc::SYS_tgkill,
    libc::SYS_uname,
    libc::SYS_prlimit64,
    libc::SYS_rt_sigprocmask,
    libc::SYS_rt_sigreturn,
    libc::SYS_sigaltstack,
    libc::SYS_exit,
    libc::SYS_exit_group,
];

/// The system calls for I/O on file descriptors that are already open.
const IO_SYSCALLS: &[c_long] = &[
    libc::SYS_read,
    libc::SYS_readv,
    libc::SYS_pread64,
    libc::SYS_write,
    libc::SYS_writev,
    libc::SYS_pwrite64,
    libc::SYS_lseek,
    libc::SYS_fstat,
    libc::SYS_fcntl,
    libc::SYS_dup,
    libc::SYS_close,
    libc::SYS_recvfrom,
    libc::SYS_recvmsg,
    libc::SYS_recvmmsg,
    libc::SYS_sendto,
    libc::SYS_sendmsg,
    libc::SYS_sendmmsg,
    libc::SYS_getsockopt,
    libc::SYS_setsockopt,
    libc::SYS_getsockname,
    libc::SYS_getpeername,
    libc::SYS_shutdown,
    libc::SYS_ppoll,
    libc::SYS_pselect6,
    libc::SYS_eventfd2,
    libc::SYS_timerfd_settime,
    libc::SYS_epoll_create1,
    libc::SYS_epoll_ctl,
    libc::SYS_epoll_pwait,
    libc::SYS_epoll_pwait2,
    #[cfg(target_arch = "x86_64")]
    libc::SYS_epoll_wait,
    #[cfg(target_arch = "x86_64")]
    libc::SYS_poll,
];

const SOCKET_SYSCALLS: &[c_long] = &[
    libc::SYS_bind,
    libc::SYS_connect,
    libc::SYS_listen,
    libc::SYS_accept4,
    // `ioctl` is needed to put sockets into non-blocking mode.
    libc::SYS_ioctl,
];

/// The system calls for changing files and starting threads. DNS lookups need them too: the system
/// resolver runs on other threads.
const FILE_AND_THREAD_SYSCALLS: &[c_long] = &[
    libc::SYS_socket,
    libc::SYS_socketpair,
    libc::SYS_mmap,
    libc::SYS_mprotect,
    libc::SYS_statfs,
    libc::SYS_fstatfs,
    libc::SYS_getdents64,
    libc::SYS_mkdirat,
    libc::SYS_unlinkat,
    SYS_RENAMEAT,
    libc::SYS_renameat2,
    libc::SYS_fchmod,
    libc::SYS_fchmodat,
    libc::SYS_ftruncate,
    libc::SYS_fallocate,
    libc::SYS_fadvise64,
    libc::SYS_fsync,
    libc::SYS_fdatasync,
    libc::SYS_flock,
    libc::SYS_sysinfo,
    libc::SYS_getuid,
    libc::SYS_geteuid,
    libc::SYS_getgid,
    libc::SYS_getegid,
    libc::SYS_clone,
    libc::SYS_clone3,
    libc::SYS_set_robust_list,
    libc::SYS_rt_sigaction,
    // These calls let a new thread drop privileges and install its own filter.
    libc::SYS_capget,
    libc::SYS_capset,
    libc::SYS_seccomp,
    #[cfg(target_arch = "x86_64")]
    libc::SYS_lstat,
    #[cfg(target_arch = "x86_64")]
    libc::SYS_mkdir,
    #[cfg(target_arch = "x86_64")]
    libc::SYS_unlink,
    #[cfg(target_arch = "x86_64")]
    libc::SYS_rename,
    #[cfg(target_arch = "x86_64")]
    libc::SYS_chmod,
];

/// glibc's rename(3) calls renameat(2) on aarch64, where the `libc` crate has no constant for it.
/// The number is from the kernel's `include/uapi/asm-generic/unistd.h`.
#[cfg(target_arch = "aarch64")]
const SYS_RENAMEAT: c_long = 38;
#[cfg(not(target_arch = "aarch64"))]
const SYS_RENAMEAT: c_long = libc::SYS_renameat;

/// Allowed prctl(2) operations: naming the thread and dropping privileges.
const PRCTL_OPERATIONS: &[i32] = &[
    libc::PR_GET_NAME,
    libc::PR_SET_NAME,
    libc::PR_CAPBSET_READ,
    libc::PR_CAPBSET_DROP,
    libc::PR_SET_NO_NEW_PRIVS,
];

/// The system calls that open or look up a path. In profiles without file access they fail with
/// `EACCES` instead of killing the process, because libraries try them, as for a backtrace, and
/// tolerate failure.
const PATH_SYSCALLS: &[c_long] = &[
    libc::SYS_openat,
    libc::SYS_newfstatat,
    libc::SYS_statx,
    libc::SYS_faccessat,
    libc::SYS_faccessat2,
    libc::SYS_readlinkat,
    libc::SYS_getcwd,
    #[cfg(target_arch = "x86_64")]
    libc::SYS_open,
    #[cfg(target_arch = "x86_64")]
    libc::SYS_stat,
    #[cfg(target_arch = "x86_64")]
    libc::SYS_access,
    #[cfg(target_arch = "x86_64")]
    libc::SYS_readlink,
];

/// Installs the profile's filter on the calling thread and the threads that it starts. Any other
/// system call terminates the process.
pub(super) fn install_filter(profile: SandboxProfile) -> io::Result<()> {
    sigsys::install_handler()?;
    // The first clock read opens a file to locate the vDSO, which the filter would forbid.
    let _ = clock_gettime(ClockId::Monotonic);
    let mut rules = rules_for_calls(&[BASIC_SYSCALLS, IO_SYSCALLS, PATH_SYSCALLS]);
    // The third argument of `mmap` and `mprotect` holds the protection flags.
    let exec_flag = SeccompCmpOp::MaskedEq(libc::PROT_EXEC.unsigned_abs().into());
    let no_exec_rules = vec![argument_rule(2, exec_flag, 0)?];
    rules.extend([libc::SYS_mmap, libc::SYS_mprotect].map(|call| (call, no_exec_rules.clone())));
    rules.insert(libc::SYS_prctl, rules_for_values(0, PRCTL_OPERATIONS)?);
    if profile != SandboxProfile::Packets {
        rules.extend(rules_for_calls(&[SOCKET_SYSCALLS]));
        rules.insert(libc::SYS_socket, rules_for_values(0, &[libc::AF_INET, libc::AF_INET6])?);
    }
    if profile == SandboxProfile::Record {
        rules.extend(rules_for_calls(&[FILE_AND_THREAD_SYSCALLS]));
    } else {
        // The kernel evaluates both of the installed filters, and applies the stricter action.
        load_filter(rules_for_calls(&[PATH_SYSCALLS]), Errno(libc::EACCES.unsigned_abs()), Allow)?;
    }
    load_filter(rules, Allow, Trap)
}

/// Builds rules that match the given system calls with any arguments.
fn rules_for_calls(groups: &[&[c_long]]) -> Rules {
    groups.iter().flat_map(|group| group.iter()).map(|&call| (call, Vec::new())).collect()
}

/// Builds rules that match if the system call argument at index `argument` has one of `values`.
fn rules_for_values(argument: u8, values: &[i32]) -> io::Result<Vec<SeccompRule>> {
    let equality_rule =
        |value: &i32| argument_rule(argument, SeccompCmpOp::Eq, value.unsigned_abs().into());
    values.iter().map(equality_rule).collect()
}

/// A rule that compares the lower 32 bits of an argument.
fn argument_rule(argument: u8, comparison: SeccompCmpOp, value: u64) -> io::Result<SeccompRule> {
    let condition = SeccompCondition::new(argument, SeccompCmpArgLen::Dword, comparison, value);
    condition.and_then(|condition| SeccompRule::new(vec![condition])).map_err(io::Error::other)
}

/// Installs a filter with one action for the calls that match a rule, and another for the rest.
fn load_filter(rules: Rules, on_match: SeccompAction, otherwise: SeccompAction) -> io::Result<()> {
    let filter =
        ARCH.try_into().and_then(|arch| SeccompFilter::new(rules, otherwise, on_match, arch));
    let program = filter.and_then(BpfProgram::try_from).map_err(io::Error::other)?;
    apply_filter(&program).map_err(io::Error::other)
}
