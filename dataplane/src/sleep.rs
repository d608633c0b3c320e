//! Sleep and wake-up of a worker, without lost wake-ups.
//!
//! The worker marks itself asleep, *then* checks once more for work, then sleeps. A producer
//! publishes work, *then* checks whether the worker is asleep, and only then pays for a wake-up. A
//! sequentially consistent fence separates the two steps on either side, so at least one side sees
//! the other. With either pair swapped or a fence missing, the worker could sleep with work
//! pending.
//!
//! | state | writer | reader |
//! |---|---|---|
//! | `asleep` | the worker sets it; the worker or the first producer clears it | producers |

use std::io;

use crossbeam_utils::CachePadded;

use crate::sync::{AtomicBool, Ordering, fence};

/// Wakes a sleeping worker. As with an eventfd, a wake-up before the sleep begins must also end it.
pub trait Wake {
    /// Ends the current sleep, or the next one.
    fn wake(&self) -> io::Result<()>;
}

impl Wake for mio::Waker {
    fn wake(&self) -> io::Result<()> {
        Self::wake(self)
    }
}

/// Wakes a thread that sleeps in epoll.
pub type Bell = Doorbell<mio::Waker>;

/// Wakes one worker, if it sleeps. Shared by the worker and all its producers.
#[derive(Debug)]
pub struct Doorbell<W> {
    asleep: CachePadded<AtomicBool>,
    waker: W,
}

impl<W: Wake> Doorbell<W> {
    /// Wraps the waker of a worker that is currently awake.
    pub fn new(waker: W) -> Self {
        Self { asleep: CachePadded::new(AtomicBool::new(false)), waker }
    }

    /// Marks the worker as asleep until the guard is dropped. Only the worker may call this. It
    /// must check for work afterwards, and sleep only if there is none:
    ///
    /// ```
    /// # fn sleep_until_woken() {}
    /// # use dataplane::sleep::{Doorbell, Wake};
    /// # fn example<W: Wake>(doorbell: &Doorbell<W>, found_work: impl Fn() -> bool) {
    /// let asleep = doorbell.prepare();
    /// if !found_work() {
    ///     sleep_until_woken();
    /// }
    /// drop(asleep);
    /// # }
    /// ```
    #[must_use = "the worker is asleep until this is dropped"]
    pub fn prepare(&self) -> Asleep<'_> {
        self.asleep.store(true, Ordering::Relaxed);
        fence(Ordering::SeqCst);
        Asleep { asleep_flag: &self.asleep }
    }

    /// Wakes the worker if it sleeps and has not been woken yet. Call it after publishing work,
    /// such as a push to its ring. It costs a fence and a load, so call it once per batch.
    ///
    /// # Errors
    /// The waker's error; the worker then sleeps until its own timeout.
    #[inline]
    pub fn ring(&self) -> io::Result<()> {
        fence(Ordering::SeqCst);
        if self.asleep.load(Ordering::Relaxed) && self.asleep.swap(false, Ordering::Relaxed) {
            self.waker.wake()?;
        }
        Ok(())
    }
}

/// A guard that marks its worker as asleep.
pub struct Asleep<'a> {
    asleep_flag: &'a AtomicBool,
}

impl Drop for Asleep<'_> {
    fn drop(&mut self) {
        self.asleep_flag.store(false, Ordering::Relaxed);
    }
}

#[cfg(all(test, not(loom)))]
mod tests {
    use std::time::{Duration, Instant};

    use super::*;

    #[derive(Default)]
    struct WakeCount(std::sync::atomic::AtomicU32);

    impl Wake for &WakeCount {
        fn wake(&self) -> io::Result<()> {
            self.0.fetch_add(1, Ordering::Relaxed);
            Ok(())
        }
    }

    #[test]
    fn only_a_sleeping_worker_is_woken_and_only_once() {
        let wake_count = WakeCount::default();
        let doorbell = Doorbell::new(&wake_count);
        let ring_and_count = || {
            doorbell.ring().unwrap();
            wake_count.0.load(Ordering::Relaxed)
        };
        assert_eq!(ring_and_count(), 0, "awake");
        let sleep_guard = doorbell.prepare();
        assert_eq!((ring_and_count(), ring_and_count()), (1, 1));
        drop(sleep_guard);
        assert_eq!(ring_and_count(), 1, "awake again");
        drop(doorbell.prepare());
        assert_eq!(ring_and_count(), 1, "found work before it slept");
    }

    #[test]
    fn wake_up_before_the_sleep_is_not_lost() {
        let mut poll = mio::Poll::new().unwrap();
        let waker = mio::Waker::new(poll.registry(), mio::Token(0)).unwrap();
        let doorbell = Doorbell::new(waker);
        let sleep_guard = doorbell.prepare();
        doorbell.ring().unwrap();
        let (begin, timeout) = (Instant::now(), Duration::from_secs(10));
        poll.poll(&mut mio::Events::with_capacity(1), Some(timeout)).unwrap();
        drop(sleep_guard);
        assert!(begin.elapsed() < timeout);
    }
}

#[cfg(all(test, loom))]
mod loom_tests {
    use loom::{sync::Condvar, thread};

    use super::*;
    use crate::sync::{Arc, AtomicU32, Mutex};

    /// A model of an eventfd: a wake-up before the wait also ends it.
    #[derive(Default)]
    struct Event {
        woken: Mutex<bool>,
        condition: Condvar,
    }

    impl Event {
        fn wait(&self) {
            let mut woken = self.woken.lock().unwrap();
            while !*woken {
                woken = self.condition.wait(woken).unwrap();
            }
            *woken = false;
        }
    }

    impl Wake for Event {
        fn wake(&self) -> io::Result<()> {
            *self.woken.lock().unwrap() = true;
            self.condition.notify_one();
            Ok(())
        }
    }

    /// Consumes work items until `amount` have arrived, sleeping in between. A lost wake-up causes
    /// a deadlock, which loom reports.
    fn work_until(amount: u32, doorbell: &Doorbell<Event>, work: &AtomicU32) {
        while work.load(Ordering::Relaxed) < amount {
            let sleep_guard = doorbell.prepare();
            if work.load(Ordering::Relaxed) < amount {
                doorbell.waker.wait();
            }
            drop(sleep_guard);
        }
    }

    fn check_wake_ups(producers: u32) {
        let mut model = loom::model::Builder::new();
        // Bound the preemptions, since exploring all interleavings of two producers would take
        // hours.
        model.preemption_bound = Some(3);
        model.check(move || {
            let doorbell = Arc::new(Doorbell::new(Event::default()));
            let work_count = Arc::new(AtomicU32::new(0));
            let threads: Vec<_> = (0..producers)
                .map(|_| {
                    let (doorbell, work_count) = (doorbell.clone(), work_count.clone());
                    thread::spawn(move || {
                        work_count.fetch_add(1, Ordering::Relaxed);
                        doorbell.ring().unwrap();
                    })
                })
                .collect();
            work_until(producers, &doorbell, &work_count);
            for thread in threads {
                thread.join().unwrap();
            }
        });
    }

    #[test]
    fn loom_no_wake_up_is_lost() {
        check_wake_ups(1);
    }

    #[test]
    fn loom_no_wake_up_is_lost_with_two_producers() {
        check_wake_ups(2);
    }
}
