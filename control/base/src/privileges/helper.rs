//! A privileged helper thread: it keeps the control thread's privileges and runs closures for a
//! sandboxed thread.

use std::io;
use std::sync::mpsc::channel;

use crate::service_thread::ServiceThread;

type Job = Box<dyn FnOnce() + Send>;

/// The running helper thread. Dropping it stops the thread.
pub struct PrivilegedHelper(ServiceThread<Job>);

impl PrivilegedHelper {
    /// Starts the thread, with the privileges of the calling thread.
    pub fn start() -> io::Result<Self> {
        let thread = ServiceThread::<Job>::start("porter", |mut jobs| {
            while let Some(job) = jobs.blocking_recv() {
                job();
            }
        });
        thread.map(Self)
    }

    /// Drops a value on a thread of its own, for one whose descriptors are slow to close.
    pub fn drop_in_background(&self, value: impl Send + 'static) {
        self.0.ask(Box::new(move || _ = std::thread::Builder::new().spawn(move || drop(value))));
    }

    /// Runs `job` on the helper thread and waits for its result.
    pub fn ask<T: Send + 'static>(
        &self,
        job: impl FnOnce() -> T + Send + 'static,
    ) -> io::Result<T> {
        let (sender, result) = channel();
        // If the thread has exited, the job is dropped along with `sender`, and `recv` fails.
        self.0.ask(Box::new(move || _ = sender.send(job())));
        result.recv().map_err(|_| io::Error::other("the privileged helper thread has exited"))
    }
}
