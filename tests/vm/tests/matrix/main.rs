//! Which case runs on which kernel and hardware. `tests/vm/run` runs these tests.

#![forbid(unsafe_code)]
#![allow(dead_code, unused_imports)]

mod cases;
mod rig;

/// Defines a module per guest, with a test per case.
macro_rules! guests {
    ($($name:ident($kernel:ident, $nic:ident, $cpus:ident): $($case:ident),+;)+) => {$(
        mod $name {
            use crate::rig::{self, Cpus, Kernel, Machine, Nic};

            const MACHINE: Machine =
                Machine { kernel: Kernel::$kernel, nic: Nic::$nic, cpus: Cpus::$cpus };
            $(
                #[test]
                #[ignore = "needs QEMU and Debian's kernels: use tests/vm/run"]
                fn $case() {
                    let name = concat!(stringify!($name), "::", stringify!($case));
                    rig::run(name, MACHINE, crate::cases::$case);
                }
            )+
        }
    )+};
}

mod default {
    guests! {
        igb(Newest, Igb, Two): overlay, published, parent, restarts;
        virtio(Newest, Virtio, Two): overlay, published, parent, restarts;
    }
}
