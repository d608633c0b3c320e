//! The host's idle time, from `/proc/uptime` (proc_uptime(5)).

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::time::Duration;

use crate::time::Nanos;

/// `/proc/uptime`, which is opened in advance because a sandboxed worker cannot open files.
#[derive(Debug)]
pub(super) struct IdleTime(Option<File>);

impl IdleTime {
    pub(super) fn open() -> Self {
        Self(File::open("/proc/uptime").ok())
    }

    /// The idle time of all cores together since boot, with a resolution of 10 ms; `None` without
    /// `/proc`.
    #[cold]
    pub(super) fn read(&self) -> Option<Nanos> {
        let mut bytes = [0; 64];
        let len = self.0.as_ref()?.read_at(&mut bytes, 0).ok()?;
        let idle_seconds = str::from_utf8(&bytes[..len]).ok()?.split_ascii_whitespace().nth(1)?;
        Duration::try_from_secs_f64(idle_seconds.parse().ok()?).ok().map(Nanos::from)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn idle_time_can_be_read_repeatedly() {
        let idle_time = IdleTime::open();
        let (first, second) = (idle_time.read().unwrap(), idle_time.read().unwrap());
        assert!(Nanos(0) < first && first <= second);
    }
}
