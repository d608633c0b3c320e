//! Measures the CPU time of a switch that has nothing to do.

use std::thread;
use std::time::Duration;

use super::host::{Host, Port};
use super::rig::Rig;
use crate::lab::network::Kind;
use crate::lab::{Error, Result};

/// The window is long because the kernel reports CPU time in units of 10 ms.
pub(super) fn cpu_time_without_traffic(rig: &Rig<'_>) -> Result<Duration> {
    let host = Host::start(rig, Port::Created(Kind::VethByPacketSockets), "")?;
    cpu_time_in(&host, Duration::from_secs(9))
}

/// heddle's own changes to a device must not cause further work.
pub(super) fn cpu_time_after_device_change(rig: &Rig<'_>) -> Result<Duration> {
    let host = Host::start(rig, Port::Existing("af_packet"), "")?;
    host.hide_and_restore_device()?;
    cpu_time_in(&host, Duration::from_secs(1))
}

fn cpu_time_in(host: &Host<'_>, window: Duration) -> Result<Duration> {
    let read = || host.cpu_time().ok_or_else(|| Error::Shown("heddle has exited".to_owned()));
    let before = read()?;
    thread::sleep(window);
    Ok(read()? - before)
}
