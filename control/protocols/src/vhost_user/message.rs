//! Assembles a request from a socket without blocking.

use std::io::{self, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::Arc;

use rustix::io::Errno;
use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, ReturnFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags, recvmsg, sendmsg,
};
use serde::{Deserialize, Serialize};
use vhost::vhost_user::message::{FrontendReq, MAX_ATTACHED_FD_ENTRIES, MAX_MSG_SIZE};

use super::Error;

/// The request's number, its flags and the length of its body, as 32-bit words.
const HEADER_LEN: usize = 12;
const VERSION: u32 = 1;
const CONTROL_LEN: usize = rustix::cmsg_space!(ScmRights(MAX_ATTACHED_FD_ENTRIES));

/// A request or its start, with the file descriptors that it carries.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Message<F> {
    bytes: Vec<u8>,
    files: Vec<F>,
}

impl<F> Default for Message<F> {
    fn default() -> Self {
        Self { bytes: Vec::new(), files: Vec::new() }
    }
}

impl<F> Message<F> {
    pub(super) fn new(request: FrontendReq, body: &[u8]) -> Self {
        let header = [request.into(), VERSION, u32::try_from(body.len()).unwrap_or(u32::MAX)];
        let bytes = [header.map(u32::to_ne_bytes).as_flattened(), body].concat();
        Self { bytes, files: Vec::new() }
    }

    pub(super) fn request(&self) -> Option<FrontendReq> {
        self.header_word(0)?.try_into().ok()
    }

    pub(super) fn map_files<G>(
        &self,
        convert: &mut dyn FnMut(&F) -> io::Result<G>,
    ) -> io::Result<Message<G>> {
        let files = self.files.iter().map(convert).collect::<io::Result<_>>()?;
        Ok(Message { bytes: self.bytes.clone(), files })
    }

    fn header_word(&self, index: usize) -> Option<u32> {
        self.bytes.as_chunks().0.get(index).copied().map(u32::from_ne_bytes)
    }
}

impl Message<Arc<OwnedFd>> {
    /// Reads what the message lacks, and nothing of the next. Returns whether it is complete.
    pub(super) fn receive(&mut self, socket: BorrowedFd<'_>) -> Result<bool, Error> {
        loop {
            let body_len = self.header_word(2).unwrap_or(0) as usize;
            if body_len > MAX_MSG_SIZE {
                return Err(Error::Request("it does not speak vhost-user".to_owned()));
            }
            let mut bytes = vec![0; HEADER_LEN + body_len - self.bytes.len()];
            if bytes.is_empty() {
                return Ok(true);
            }
            let mut space = [MaybeUninit::uninit(); CONTROL_LEN];
            let mut control = RecvAncillaryBuffer::new(&mut space);
            let flags = RecvFlags::DONTWAIT | RecvFlags::CMSG_CLOEXEC;
            let received =
                match recvmsg(socket, &mut [IoSliceMut::new(&mut bytes)], &mut control, flags) {
                    Ok(received) if received.bytes == 0 => return Err(Error::Closed),
                    Ok(received) => received,
                    Err(Errno::AGAIN) => return Ok(false),
                    Err(error) => return Err(io::Error::from(error).into()),
                };
            self.bytes.extend(&bytes[..received.bytes]);
            for message in control.drain() {
                if let RecvAncillaryMessage::ScmRights(files) = message {
                    self.files.extend(files.map(Arc::new));
                }
            }
            if received.flags.contains(ReturnFlags::CTRUNC)
                || self.files.len() > MAX_ATTACHED_FD_ENTRIES
            {
                return Err(Error::Request("a request has too many file descriptors".to_owned()));
            }
        }
    }

    pub(super) fn send(&self, socket: BorrowedFd<'_>) -> io::Result<()> {
        let files = Vec::from_iter(self.files.iter().map(AsFd::as_fd));
        let mut space = [MaybeUninit::uninit(); CONTROL_LEN];
        let mut control = SendAncillaryBuffer::new(&mut space);
        if !files.is_empty() {
            control.push(SendAncillaryMessage::ScmRights(&files));
        }
        sendmsg(socket, &[IoSlice::new(&self.bytes)], &mut control, SendFlags::NOSIGNAL)?;
        Ok(())
    }
}
