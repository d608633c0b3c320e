//! Free space for the state directory.

use std::path::Path;

use rustix::fs::statvfs;

use crate::Check;

/// Free space below which the state store cannot grow, and below which a warning is given.
const FULL_THRESHOLD_MIB: u64 = 1;
const LOW_THRESHOLD_MIB: u64 = 64;

pub(crate) fn check(state: &Path) -> Check {
    let check = Check::new("disk", state.display());
    // Before the first start, the directory does not exist.
    let Some(disk) = state.ancestors().find_map(|path| statvfs(path).ok()) else {
        return check.skip("cannot read the file system's usage");
    };
    let free_mib = disk.f_bavail.saturating_mul(disk.f_frsize) >> 20;
    let fix = "free space on that file system";
    if free_mib < FULL_THRESHOLD_MIB {
        check.fail("the disk is full, so changes are refused and a manager cannot vote", fix)
    } else if disk.f_files > 0 && disk.f_favail == 0 {
        check.fail("the disk is full: it has no free inodes", fix)
    } else if free_mib < LOW_THRESHOLD_MIB {
        check.warn(format!("only {free_mib} MiB are free"), fix)
    } else {
        check.ok(format!("at least {LOW_THRESHOLD_MIB} MiB are free"))
    }
}
