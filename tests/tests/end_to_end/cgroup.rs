//! Gives container runtimes a cgroup v2 subtree without controllers. The subtree is the same on
//! machines with cgroup v1 and v2, and also when the tests run in a container, where their own
//! processes would keep a runtime from enabling controllers.

use tests::prelude::*;

/// Replaces a machine's `/sys/fs/cgroup` by a new cgroup below `$name`. The first mount is made
/// from a cgroup namespace, because it would otherwise reset the hierarchy's options.
const MOUNT_SCRIPT: &str = r#"
    set -e
    unshare --cgroup mount -t cgroup2 cgroup2 /mnt
    mkdir -p /mnt/$name
    umount --lazy /sys/fs/cgroup
    mount --bind "$(mktemp --directory /mnt/$name/boot-XXXXXX)" /sys/fs/cgroup
    umount /mnt
    cd /usr/local/bin
    printf '#!/bin/sh -e\necho $$ > /sys/fs/cgroup/cgroup.procs\nexec unshare --cgroup "$@"\n' > in-cgroup
    chmod +x in-cgroup
"#;

/// The name of a child of the test's cgroup. Dropping this removes the cgroup, so drop the machines
/// that use it first.
pub(super) struct Cgroup(String);

impl Cgroup {
    pub(super) fn new() -> Self {
        let uuid = fs::read_to_string("/proc/sys/kernel/random/uuid").unwrap();
        Self(format!("heddle-{}", uuid.trim()))
    }

    /// Gives a machine a subtree of its own, and the command `in-cgroup`, which runs a program at
    /// its root.
    pub(super) fn mount(&self, machine: &Machine) {
        machine.run(&format!("name={}\n{MOUNT_SCRIPT}", self.0));
    }
}

impl Drop for Cgroup {
    fn drop(&mut self) {
        let script = "mount -t cgroup2 cgroup2 /mnt && find /mnt/$0 -depth -type d -delete";
        let arguments = ["--cgroup", "--mount", "sh", "-c", script, &self.0];
        _ = Command::new("unshare").args(arguments).status();
    }
}
