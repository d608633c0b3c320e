//! A long-lived TCP connection to the guest's own kernel, like an administrator's SSH session.

use std::net::{IpAddr, SocketAddr};
use std::sync::mpsc::{self, Receiver};
use std::time::Duration;
use std::{io, thread};

use vm::echo;

/// A TCP connection that exchanges data continuously, so that segments arrive during every change
/// to the NIC.
pub(crate) struct Session(Receiver<io::Result<()>>);

impl Session {
    pub(crate) fn open(host: IpAddr) -> Self {
        let mut client = echo::Client::connect(SocketAddr::new(host, echo::PORT)).unwrap();
        let (results, receiver) = mpsc::channel();
        thread::spawn(move || {
            while results.send(client.exchange(257)).is_ok() {
                thread::sleep(Duration::from_millis(50));
            }
        });
        Self(receiver)
    }

    /// Checks all exchanges so far, and one that starts after this call.
    #[track_caller]
    pub(crate) fn check(&self, after: &str) {
        let results: Vec<_> = self.0.try_iter().collect();
        let error = results.into_iter().chain(self.0.iter().take(2)).find_map(Result::err);
        assert!(error.is_none(), "the host's TCP session failed after {after}: {error:?}");
    }
}
