//! A service thread: a named thread that handles requests from the control thread over a channel.

use std::io;
use std::thread::{Builder, JoinHandle};

use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};

/// A running thread with a request channel. Dropping it closes the channel and joins the thread.
#[derive(Debug)]
pub struct ServiceThread<Request> {
    requests: Option<UnboundedSender<Request>>,
    thread: Option<JoinHandle<()>>,
}

impl<Request: Send + 'static> ServiceThread<Request> {
    /// Starts a thread called `name`, which runs `work` with the receiving end of the request
    /// channel.
    pub fn start(
        name: &str,
        work: impl FnOnce(UnboundedReceiver<Request>) + Send + 'static,
    ) -> io::Result<Self> {
        let (requests, receiver) = unbounded_channel();
        let thread = Builder::new().name(name.to_owned()).spawn(move || work(receiver))?;
        Ok(Self { requests: Some(requests), thread: Some(thread) })
    }

    /// Sends a request. It is dropped if the thread has exited.
    pub fn ask(&self, request: Request) {
        if let Some(requests) = &self.requests {
            let _ = requests.send(request);
        }
    }
}

impl<Request> ServiceThread<Request> {
    /// Closes the channel and joins the thread.
    pub fn end(&mut self) {
        self.requests = None;
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

impl<Request> Drop for ServiceThread<Request> {
    fn drop(&mut self) {
        self.end();
    }
}
