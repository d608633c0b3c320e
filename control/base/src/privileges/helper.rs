//! A privileged helper thread: it keeps the control thread's privileges and runs closures for a
//! sandboxed thread.

use std::io;
use std::sync::mpsc::{Sender, channel};
use std::thread::{Builder, JoinHandle};

type Job = Box<dyn FnOnce() + Send>;

/// The running helper thread. Dropping it stops the thread.
pub struct PrivilegedHelper {
    errands: Option<Sender<Job>>,
    thread: Option<JoinHandle<()>>,
}

impl PrivilegedHelper {
    /// Starts the thread, with the rights of the calling one.
    pub fn start() -> io::Result<Self> {
        let (errands, asked) = channel::<Job>();
        let work = move || asked.into_iter().for_each(|errand| errand());
        let thread = Builder::new().name("porter".to_owned()).spawn(work)?;
        Ok(Self { errands: Some(errands), thread: Some(thread) })
    }

    /// Has `errand` done, and waits for what comes of it.
    pub fn ask<T: Send + 'static>(
        &self,
        errand: impl FnOnce() -> T + Send + 'static,
    ) -> io::Result<T> {
        let ended = || io::Error::other("the privileged helper thread has exited");
        let (done, outcome) = channel();
        let errand = Box::new(move || _ = done.send(errand()));
        let errands = self.errands.as_ref().ok_or_else(ended)?;
        errands.send(errand).map_err(|_| ended())?;
        outcome.recv().map_err(|_| ended())
    }
}

impl Drop for PrivilegedHelper {
    fn drop(&mut self) {
        self.errands = None;
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}
