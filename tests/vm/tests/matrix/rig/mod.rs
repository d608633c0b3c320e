//! A QEMU guest, the network around it, and heddle inside it.
//!
//! ```text
//! guest                                          network namespace of the test
//!   container ── heddle ── eth0 ──────── tap0 ─┐
//!                          eth1 ──────── tap1 ─┼─ bridge `wire`: the peer
//!                          eth2 ──────── tap2 ─┘
//! ```
//!
//! `eth0` and `eth1` are the NIC under test; bonds and switches use `eth1`. The kernel that runs the tests
//! may lack VLANs, IPIP and ESP. For those the peer is a namespace in the guest, behind the virtio
//! NIC `eth2`.

mod cables;
mod guest;
mod heddle;
mod lan;
mod machine;
mod session;
mod shell;
mod wire;

use std::panic::{self, AssertUnwindSafe};
use std::sync::{Mutex, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

pub(crate) use cables::{Cables, PORTS, Sent, describe};
pub(crate) use guest::Guest;
pub(crate) use heddle::Heddle;
pub(crate) use lan::{Family, Lan};
pub(crate) use machine::{Cpus, Kernel, Machine, Nic};
pub(crate) use session::Session;
pub(crate) use shell::HANDSHAKES;

/// The time after which a wait fails.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(60);

/// Runs `case` in a guest of type `machine`. The previous test's guest is reused if it has the same
/// type and that test passed.
pub(crate) fn run(name: &str, machine: Machine, case: fn(&Guest)) {
    static LAST_GUEST: Mutex<Option<Guest>> = Mutex::new(None);
    let mut previous = LAST_GUEST.lock().unwrap_or_else(PoisonError::into_inner);
    let reusable_guest = previous.take().filter(|guest| guest.machine == machine);
    let mut guest = reusable_guest.unwrap_or_else(|| Guest::boot(machine));
    guest.begin_test(name);
    if let Err(failure) = panic::catch_unwind(AssertUnwindSafe(|| case(&guest))) {
        guest.print_state();
        panic::resume_unwind(failure);
    }
    guest.end_test();
    *previous = Some(guest);
}

/// Repeats `attempt` until it succeeds. Panics with its last error after [`TIMEOUT`].
#[track_caller]
pub(crate) fn eventually<T>(mut attempt: impl FnMut() -> Result<T, String>) -> T {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        match attempt() {
            Ok(value) => return value,
            Err(error) => assert!(Instant::now() < deadline, "timed out: {error}"),
        }
        thread::sleep(Duration::from_millis(200));
    }
}
