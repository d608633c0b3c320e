//! Runs whole requests through the crate `vhost`, which checks and decodes them, calls the
//! [`Backend`] and encodes the replies.
//!
//! That crate reads from a socket pair, and not from the front-end's socket. It would wait there
//! for the rest of a message, and its negotiated features could not be restored in a hot restart.

use std::io::Read;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use vhost::vhost_user::message::{FrontendReq, MAX_MSG_SIZE};
use vhost::vhost_user::{BackendReqHandler, Error as VhostError};

use super::Error;
use super::backend::{Backend, PROTOCOL_FEATURES};
use super::message::Message;
use super::state::State;

pub(super) struct Decoder {
    handler: BackendReqHandler<Mutex<Backend>>,
    /// The other end of the handler's socket.
    relay: UnixStream,
    backend: Arc<Mutex<Backend>>,
}

impl Decoder {
    pub(super) fn new(state: State<Arc<OwnedFd>>) -> Result<Self, Error> {
        let (relay, handler_end) = UnixStream::pair()?;
        relay.set_nonblocking(true)?;
        let backend = Arc::new(Mutex::new(Backend::new(State::new(0)).map_err(Error::Request)?));
        let handler = BackendReqHandler::from_stream(handler_end, Arc::clone(&backend));
        let mut decoder = Self { handler, relay, backend };
        // A new session needs this too: QEMU enables rings before it sets the features.
        let features = (state.features | PROTOCOL_FEATURES).to_ne_bytes();
        let protocol_features = state.protocol_features.to_ne_bytes();
        decoder.handle(&Message::new(FrontendReq::GET_FEATURES, &[]))?;
        decoder.handle(&Message::new(FrontendReq::SET_FEATURES, &features))?;
        decoder.handle(&Message::new(FrontendReq::SET_PROTOCOL_FEATURES, &protocol_features))?;
        *decoder.backend() = Backend::new(state).map_err(Error::Request)?;
        Ok(decoder)
    }

    pub(super) fn backend(&self) -> MutexGuard<'_, Backend> {
        self.backend.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Handles a complete request, and returns its reply, which may be empty.
    pub(super) fn handle(&mut self, message: &Message<Arc<OwnedFd>>) -> Result<Vec<u8>, Error> {
        let request = message.request();
        let request = request.ok_or(Error::Request("it has sent an unknown request".to_owned()))?;
        message.send(self.relay.as_fd())?;
        self.handler.handle_request().map_err(|error| match error {
            VhostError::ReqHandlerError(reason) => Error::Request(reason.to_string()),
            error => Error::Request(format!("its request {request:?} has failed: {error}")),
        })?;
        let mut reply = vec![0; MAX_MSG_SIZE];
        // The only error is that there is no reply.
        let len = self.relay.read(&mut reply).unwrap_or(0);
        reply.truncate(len);
        Ok(reply)
    }
}
