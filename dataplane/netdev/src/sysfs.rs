//! Properties of a device that only sysfs reports.

use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;

use rustix::fs::{Dir, Mode, OFlags, openat};
use rustix::mount::{FsMountFlags, FsOpenFlags, MountAttrFlags, fsconfig_create, fsmount, fsopen};

/// The number of transmit queues that the network stack uses on a device in the calling thread's
/// namespace (`real_num_tx_queues`). An AF_XDP socket in copy mode silently sends nothing on a
/// queue beyond them. ethtool reports more where the driver adds queues for XDP, as virtio-net
/// does.
///
/// # Errors
/// The kernel's error: without `CAP_SYS_ADMIN`, or if there is no such device.
pub fn transmit_queues(device: &str) -> io::Result<u32> {
    count_queues(device, b"tx-")
}

/// The number of active receive queues (`real_num_rx_queues`).
///
/// # Errors
/// As [`transmit_queues`].
pub fn receive_queues(device: &str) -> io::Result<u32> {
    count_queues(device, b"rx-")
}

/// The link's speed in bits per second; `None` if the device is down or its driver reports none.
///
/// # Errors
/// As [`transmit_queues`].
pub fn link_speed(device: &str) -> io::Result<Option<u64>> {
    // Reading fails with EINVAL, or gives -1, if the speed is unknown.
    let text = io::read_to_string(File::from(open(device, "speed")?)).unwrap_or_default();
    let megabits = text.trim().parse::<u32>().ok().filter(|megabits| *megabits > 0);
    Ok(megabits.map(|megabits| u64::from(megabits) * 1_000_000))
}

fn count_queues(device: &str, prefix: &[u8]) -> io::Result<u32> {
    Dir::new(open(device, "queues")?)?.try_fold(0, |count, entry| {
        Ok(count + u32::from(entry?.file_name().to_bytes().starts_with(prefix)))
    })
}

/// `/sys` shows the namespace in which it was mounted, so this reads a new detached mount.
fn open(device: &str, entry: &str) -> io::Result<OwnedFd> {
    let fs_context = fsopen("sysfs", FsOpenFlags::FSOPEN_CLOEXEC)?;
    fsconfig_create(&fs_context)?;
    let sysfs =
        fsmount(&fs_context, FsMountFlags::FSMOUNT_CLOEXEC, MountAttrFlags::MOUNT_ATTR_RDONLY)?;
    let flags = OFlags::RDONLY | OFlags::CLOEXEC;
    Ok(openat(&sysfs, format!("class/net/{device}/{entry}"), flags, Mode::empty())?)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ethtool::{self, Queues};
    use crate::testing::TempNetns;

    #[test]
    fn tx_queue_count_is_read_in_the_calling_threads_namespace() {
        crate::require_root!();
        TempNetns::create().with_netlink(|netlink| {
            netlink.add_veth("a0", "b0", 5, None).unwrap();
            ethtool::set_queues("a0", Queues { receive: 5, send: 3 }).unwrap();
            assert_eq!(transmit_queues("a0").unwrap(), 3);
            assert_eq!(receive_queues("a0").unwrap(), 5);
            assert!(transmit_queues("c0").is_err());
        });
    }
}
