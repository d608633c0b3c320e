//! Properties of a device that only sysfs reports.

use std::io;

use rustix::fs::{Dir, Mode, OFlags, openat};
use rustix::mount::{FsMountFlags, FsOpenFlags, MountAttrFlags, fsconfig_create, fsmount, fsopen};

/// The number of transmit queues that the network stack uses on a device in the calling thread's
/// namespace (`real_num_tx_queues`). An AF_XDP socket in copy mode silently sends nothing on a
/// queue beyond them. ethtool reports more where the driver adds queues for XDP, as virtio-net
/// does.
///
/// `/sys` shows the namespace in which it was mounted, so this reads a new detached mount.
///
/// # Errors
/// The kernel's error: without `CAP_SYS_ADMIN`, or if there is no such device.
pub fn transmit_queues(device: &str) -> io::Result<u32> {
    let fs_context = fsopen("sysfs", FsOpenFlags::FSOPEN_CLOEXEC)?;
    fsconfig_create(&fs_context)?;
    let sysfs =
        fsmount(&fs_context, FsMountFlags::FSMOUNT_CLOEXEC, MountAttrFlags::MOUNT_ATTR_RDONLY)?;
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
    let queues_dir = openat(&sysfs, format!("class/net/{device}/queues"), flags, Mode::empty())?;
    Dir::new(queues_dir)?.try_fold(0, |count, entry| {
        Ok(count + u32::from(entry?.file_name().to_bytes().starts_with(b"tx-")))
    })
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
            assert!(transmit_queues("c0").is_err());
        });
    }
}
