//! The Unix socket between the old and the new process in a hot restart: length-prefixed messages,
//! with file descriptors passed by `SCM_RIGHTS`.

use std::io::{self, IoSlice, IoSliceMut, Read, Write};
use std::mem::MaybeUninit;
use std::os::fd::BorrowedFd;
use std::os::unix::net::UnixStream;
use std::time::Duration;

use base::descriptors::FdList;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::retry_on_intr;
use rustix::net::sockopt::socket_peercred;
use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags, recvmsg, sendmsg,
};
use rustix::process::{Pid, PidfdFlags, Signal, getpid, kill_process, pidfd_open};
use serde::{Deserialize, Serialize};
use zeroize::Zeroizing;

use super::Error;

/// Descriptors per `sendmsg` call; the kernel's limit is 253 (`SCM_MAX_FD`).
const MAX_FDS_PER_MESSAGE: usize = 250;
const CMSG_BYTES: usize = rustix::cmsg_space!(ScmRights(MAX_FDS_PER_MESSAGE));
/// Maximum message size. The state of 100,000 endpoints takes about 10 MB.
const MAX_MESSAGE_BYTES: u64 = 1 << 30;

/// A message from the new process to the old one.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum HandoffMessage {
    /// The new process has loaded its configuration.
    #[serde(rename = "here")]
    Hello {
        version: String,
        pid: u32,
        /// Always true. Without it, an old process of version 0.6.0 sends no commit message.
        #[serde(default)]
        adopts_flows: bool,
        /// The newest [format of the state](super::STATE_FORMAT) that the new process reads.
        #[serde(default)]
        state_format: u32,
    },
    /// The new process has imported the state, and its workers are paused.
    Ready {
        /// One warning for each piece of state that was reinitialized instead of taken over.
        #[serde(rename = "anew")]
        reinitialized: Vec<String>,
    },
    /// The new process forwards packets, after a pause of this length.
    #[serde(rename = "forwards")]
    Forwarding { pause_ns: u64 },
    /// The new process has revoked the offloaded flows that it forwards differently.
    FlowsAdopted,
    /// The new process cannot take over, for this reason.
    #[serde(rename = "refuses")]
    Refused(String),
}

#[derive(Debug)]
pub(super) struct HandoffChannel(pub(super) UnixStream);

impl HandoffChannel {
    pub(super) fn set_timeout(&self, timeout: Duration) -> io::Result<()> {
        self.0.set_read_timeout(Some(timeout))?;
        self.0.set_write_timeout(Some(timeout))
    }

    /// Sends a message, with duplicates of the file descriptors.
    pub(super) fn send(&mut self, bytes: &[u8], files: &FdList) -> io::Result<()> {
        let files: Vec<BorrowedFd<'_>> = files.iter().collect();
        let header = [bytes.len() as u64, files.len() as u64].map(u64::to_le_bytes);
        self.0.write_all(header.as_flattened())?;
        for chunk in files.chunks(MAX_FDS_PER_MESSAGE) {
            let mut cmsg_buffer = [MaybeUninit::uninit(); CMSG_BYTES];
            let mut control = SendAncillaryBuffer::new(&mut cmsg_buffer);
            control.push(SendAncillaryMessage::ScmRights(chunk));
            // `SCM_RIGHTS` needs at least one byte of data.
            let dummy_byte = [IoSlice::new(&[0])];
            retry_on_intr(|| sendmsg(&self.0, &dummy_byte, &mut control, SendFlags::NOSIGNAL))?;
        }
        self.0.write_all(bytes)
    }

    /// Receives one message. The bytes may be key material.
    pub(super) fn receive(&mut self) -> io::Result<(Zeroizing<Vec<u8>>, FdList)> {
        let mut header = [0; 16];
        self.0.read_exact(&mut header)?;
        let (words, _) = header.as_chunks();
        let [length, count] = [0, 1].map(|index| u64::from_le_bytes(words[index]));
        if length > MAX_MESSAGE_BYTES {
            return Err(io::ErrorKind::InvalidData.into());
        }
        let mut files = Vec::new();
        while (files.len() as u64) < count {
            let mut cmsg_buffer = [MaybeUninit::uninit(); CMSG_BYTES];
            let mut control = RecvAncillaryBuffer::new(&mut cmsg_buffer);
            let fds_before = files.len();
            let mut dummy_byte = [0];
            let iovecs = &mut [IoSliceMut::new(&mut dummy_byte)];
            retry_on_intr(|| recvmsg(&self.0, iovecs, &mut control, RecvFlags::CMSG_CLOEXEC))?;
            for message in control.drain() {
                if let RecvAncillaryMessage::ScmRights(chunk) = message {
                    files.extend(chunk);
                }
            }
            if files.len() == fds_before {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        }
        let mut bytes = Zeroizing::new(vec![0; usize::try_from(length).unwrap_or_default()]);
        self.0.read_exact(&mut bytes)?;
        Ok((bytes, files.into_iter().collect()))
    }

    pub(super) fn send_bytes(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.send(bytes, &FdList::default())
    }

    pub(super) fn send_message(&mut self, message: &HandoffMessage) -> io::Result<()> {
        self.send_bytes(&serde_json::to_vec(message)?)
    }

    pub(super) fn receive_message(&mut self) -> Result<HandoffMessage, Error> {
        let (bytes, _) = self.receive()?;
        serde_json::from_slice(&bytes).map_err(|_| Error::Confused)
    }

    /// Waits for the peer to close the socket and exit, which releases all its resources. Returns
    /// false on a timeout.
    pub(super) fn wait_for_exit(&mut self) -> bool {
        // Use `read_exact`, which retries on EINTR: even an ignored SIGCHLD interrupts a read that
        // has a timeout.
        if !self.0.read_exact(&mut [0]).is_err_and(|end| end.kind() == io::ErrorKind::UnexpectedEof)
        {
            return false;
        }
        // End of file does not prove that the process has released everything, because it closes
        // its files one by one. So wait on its pidfd.
        let pidfd = self.peer_pid().and_then(|pid| pidfd_open(pid, PidfdFlags::empty()).ok());
        let timeout = self.0.read_timeout().ok().flatten();
        let timeout = timeout.and_then(|timeout| Timespec::try_from(timeout).ok());
        pidfd.is_none_or(|process| {
            retry_on_intr(|| poll(&mut [PollFd::new(&process, PollFlags::IN)], timeout.as_ref()))
                == Ok(1)
        })
    }

    /// Kills the process that created the socket pair, and waits for its exit.
    pub(super) fn kill_peer(&mut self) {
        if let Some(peer_pid) = self.peer_pid() {
            // An error means that the process has already exited.
            let _ = kill_process(peer_pid, Signal::KILL);
            self.wait_for_exit();
        }
    }

    /// The ID of the process that created the socket pair; `None` if this process created it.
    fn peer_pid(&self) -> Option<Pid> {
        let credentials = socket_peercred(&self.0).ok()?;
        (credentials.pid != getpid()).then_some(credentials.pid)
    }
}

/// Encodes the time at which the workers paused, and the sequence number state of each SA.
pub(super) fn encode_sa_counters(started: Duration, sa_counters: &[Vec<u64>]) -> Vec<u8> {
    let started = u64::try_from(started.as_nanos()).unwrap_or(u64::MAX);
    let with_length = |counters: &Vec<u64>| [&[counters.len() as u64], &counters[..]].concat();
    let words = sa_counters.iter().flat_map(with_length);
    [started].into_iter().chain(words).flat_map(u64::to_le_bytes).collect()
}

pub(super) fn decode_sa_counters(bytes: &[u8]) -> Option<(Duration, Vec<Vec<u64>>)> {
    let (words, rest) = bytes.as_chunks();
    let words: Vec<u64> = words.iter().map(|word| u64::from_le_bytes(*word)).collect();
    let (started, mut words) = words.split_first().filter(|_| rest.is_empty())?;
    let mut sa_counters = Vec::new();
    while let Some((length, tail)) = words.split_first() {
        let (counters, tail) = tail.split_at_checked(usize::try_from(*length).ok()?)?;
        sa_counters.push(counters.to_vec());
        words = tail;
    }
    Some((Duration::from_nanos(*started), sa_counters))
}

#[cfg(test)]
mod tests {
    use std::fs::File;
    use std::thread;

    use rustix::fs::fstat;

    use super::*;

    #[test]
    fn channel_carries_large_message_with_hundreds_of_descriptors() {
        let (sender, receiver) = UnixStream::pair().unwrap();
        let [mut sender, mut receiver] = [sender, receiver].map(HandoffChannel);
        let directory = tempfile::tempdir().unwrap();
        let create_file =
            |number: usize| File::create(directory.path().join(number.to_string())).unwrap();
        let files: FdList =
            (0..MAX_FDS_PER_MESSAGE * 2 + 67).map(|number| create_file(number).into()).collect();
        let inodes_of = |files: &FdList| -> Vec<_> {
            files.iter().map(|file| fstat(file).unwrap().st_ino).collect()
        };
        let expected = inodes_of(&files);
        let payload = vec![67; 1 << 20];
        let bytes = payload.clone();
        let sender_thread = thread::spawn(move || {
            sender.send(&bytes, &files).unwrap();
            sender.send_message(&HandoffMessage::Refused("no".to_owned())).unwrap();
        });
        let (received, files) = receiver.receive().unwrap();
        assert!(*received == payload && inodes_of(&files) == expected);
        let message = receiver.receive_message();
        std::assert_matches!(message, Ok(HandoffMessage::Refused(reason)) if reason == "no");
        sender_thread.join().unwrap();
        assert!(receiver.wait_for_exit());
        std::assert_matches!(receiver.receive_message(), Err(Error::Broken(_)));
    }

    #[test]
    fn sa_counters_round_trip_and_truncation_is_rejected() {
        let sa_counters = vec![vec![1, 2], vec![], vec![u64::MAX; 20]];
        let started = Duration::from_nanos(67);
        let bytes = encode_sa_counters(started, &sa_counters);
        assert_eq!(decode_sa_counters(&bytes), Some((started, sa_counters)));
        for end in [0, 7, 15, 17, bytes.len() - 8] {
            assert_eq!(decode_sa_counters(&bytes[..end]), None, "{end}");
        }
    }
}
