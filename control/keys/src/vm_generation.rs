//! Notices that this host was restored from a memory snapshot.
//!
//! A hypervisor reports a restore by a new VM generation ID. The kernel then ends WireGuard's
//! sessions, but tells other programs only by a line in its log (`add_vmfork_randomness` in
//! `drivers/char/random.c`).

use std::fs::File;
use std::io::{self, ErrorKind, Seek, SeekFrom};

use rustix::fs::{Mode, OFlags};
use tokio::net::unix::pipe::Receiver;
use tokio::task::coop::consume_budget;

const KERNEL_LOG: &str = "/dev/kmsg";
const RESTORE_MESSAGE: &[u8] = b"random: crng reseeded due to virtual machine fork";
/// A read fails if the next record does not fit.
const MAX_RECORD_BYTES: usize = 8192;

/// The kernel's log from now on, if it is readable.
pub(crate) struct KernelLog(Option<Receiver>);

impl KernelLog {
    /// Call it within a runtime, on a thread that may open files and has `CAP_SYSLOG`.
    pub(crate) fn open() -> Self {
        let open = || {
            let flags = OFlags::RDONLY | OFlags::NONBLOCK | OFlags::CLOEXEC;
            let mut log = File::from(rustix::fs::open(KERNEL_LOG, flags, Mode::empty())?);
            // Without this, a restore before the start would only cause one more key exchange.
            let _ = log.seek(SeekFrom::End(0));
            Receiver::from_file_unchecked(log)
        };
        let log_error = |error: &io::Error| {
            tracing::info!(%error,
                "cannot read {KERNEL_LOG}: keys outlast the restore of a memory snapshot until \
                 their tunnel fails");
        };
        Self(open().inspect_err(log_error).ok())
    }

    /// Waits for the next restore. It is safe to cancel.
    pub(crate) async fn next_restore(&mut self) {
        let mut record = [0; MAX_RECORD_BYTES];
        while let Some(log) = &self.0 {
            // A flood of records must not hold up the key exchanges.
            consume_budget().await;
            match log.readable().await.and_then(|()| log.try_read(&mut record)) {
                Ok(length @ 1..) if reports_restore(&record[..length]) => return,
                Ok(1..) => {}
                // A broken pipe means that unread records were overwritten.
                Err(error)
                    if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::BrokenPipe) => {}
                Ok(0) | Err(_) => self.0 = None,
            }
        }
        std::future::pending().await
    }
}

/// A record is `PRIORITY,SEQUENCE,TIME,FLAGS;MESSAGE\n` (`Documentation/ABI/testing/dev-kmsg`).
/// Only the kernel's own have a priority of one digit.
fn reports_restore(record: &[u8]) -> bool {
    let message = record.splitn(2, |byte| *byte == b';').nth(1);
    record.get(1) == Some(&b',') && message.is_some_and(|text| text.starts_with(RESTORE_MESSAGE))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_kernels_own_line_reports_a_restore() {
        let message = "random: crng reseeded due to virtual machine fork\n";
        let reports = |start: &str| reports_restore(format!("{start}{message}").as_bytes());
        assert!(reports("5,257,67000000,-;"));
        assert!(!reports("13,257,67000000,-;"), "a program has written the line");
        assert!(!reports("4,257,67000000,-;IN=eth0;"), "the line quotes the message");
        assert!(!reports_restore(b""));
    }
}
