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
/// Maximum message size. The state of 100,000 endpoints takes about 10 MB.
const MAX_MESSAGE_BYTES: u64 = 1 << 30;

/// A message from the new process to the old one.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum HandoffMessage {
    /// It is there, and has read its configuration.
    Here {
        /// Its version.
        version: String,
        /// Its process.
        pid: u32,
    },
    /// It could begin.
    Ready {
        /// What it has to begin anew, a sentence each.
        anew: Vec<String>,
    },
    /// It has begun.
    Forwards {
        /// Nanoseconds in which nobody did.
        pause_ns: u64,
    },
    /// It can't.
    Refuses(String),
}

/// One end of the socket.
#[derive(Debug)]
pub(super) struct HandoffChannel(UnixStream);

impl HandoffChannel {
    pub(super) fn new(stream: UnixStream) -> Self {
        Self(stream)
    }

    /// Waits no longer than that for anything.
    pub(super) fn set_patience(&self, patience: Duration) -> io::Result<()> {
        self.0.set_read_timeout(Some(patience))?;
        self.0.set_write_timeout(Some(patience))
    }

    /// Sends bytes, and copies of descriptors with them.
    pub(super) fn send(&mut self, bytes: &[u8], files: &FdList) -> io::Result<()> {
        let files: Vec<BorrowedFd<'_>> = files.iter().collect();
        let head = [bytes.len() as u64, files.len() as u64].map(u64::to_le_bytes);
        self.0.write_all(head.as_flattened())?;
        for some in files.chunks(MAX_FDS_PER_MESSAGE) {
            let mut space =
                [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(MAX_FDS_PER_MESSAGE))];
            let mut control = SendAncillaryBuffer::new(&mut space);
            control.push(SendAncillaryMessage::ScmRights(some));
            // At least one byte has to go with them.
            retry_on_intr(|| {
                sendmsg(&self.0, &[IoSlice::new(&[0])], &mut control, SendFlags::NOSIGNAL)
            })?;
        }
        self.0.write_all(bytes)
    }

    /// Receives what was sent at once. The bytes may be secret.
    pub(super) fn receive(&mut self) -> io::Result<(Zeroizing<Vec<u8>>, FdList)> {
        let mut head = [0; 16];
        self.0.read_exact(&mut head)?;
        let (words, _) = head.as_chunks();
        let [length, count] = [0, 1].map(|at| u64::from_le_bytes(words[at]));
        if length > MAX_MESSAGE_BYTES {
            return Err(io::ErrorKind::InvalidData.into());
        }
        let mut files = Vec::new();
        while (files.len() as u64) < count {
            let mut space =
                [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(MAX_FDS_PER_MESSAGE))];
            let mut control = RecvAncillaryBuffer::new(&mut space);
            let before = files.len();
            let mut byte = [0];
            let vectors = &mut [IoSliceMut::new(&mut byte)];
            retry_on_intr(|| recvmsg(&self.0, vectors, &mut control, RecvFlags::CMSG_CLOEXEC))?;
            for message in control.drain() {
                if let RecvAncillaryMessage::ScmRights(some) = message {
                    files.extend(some);
                }
            }
            if files.len() == before {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        }
        let mut bytes = Zeroizing::new(vec![0; usize::try_from(length).unwrap_or_default()]);
        self.0.read_exact(&mut bytes)?;
        Ok((bytes, files.into_iter().collect()))
    }

    pub(super) fn say(&mut self, word: &HandoffMessage) -> io::Result<()> {
        self.send(&serde_json::to_vec(word)?, &FdList::default())
    }

    pub(super) fn hear(&mut self) -> Result<HandoffMessage, Error> {
        let (bytes, _) = self.receive()?;
        serde_json::from_slice(&bytes).map_err(|_| Error::Confused)
    }

    /// Waits until nobody has the other end any more, and the process that has made the line has let go of all that it
    /// had. Answers whether that is so.
    pub(super) fn wait_for_end(&mut self) -> bool {
        // A read with a timeout is interrupted even by an ignored SIGCHLD; `read_exact` tries again.
        if !self.0.read_exact(&mut [0]).is_err_and(|end| end.kind() == io::ErrorKind::UnexpectedEof)
        {
            return false;
        }
        // Its files are closed one by one, and then it has ended.
        let process = self.maker().and_then(|pid| pidfd_open(pid, PidfdFlags::empty()).ok());
        let patience = self.0.read_timeout().ok().flatten();
        let patience = patience.and_then(|patience| Timespec::try_from(patience).ok());
        process.is_none_or(|process| {
            retry_on_intr(|| poll(&mut [PollFd::new(&process, PollFlags::IN)], patience.as_ref()))
                == Ok(1)
        })
    }

    /// Ends the process that has made the line, and waits until it has ended.
    pub(super) fn end_other(&mut self) {
        if let Some(maker) = self.maker() {
            // One that has ended meanwhile needs nothing more.
            let _ = kill_process(maker, Signal::KILL);
            self.wait_for_end();
        }
    }

    /// The process that has made the line, if that is another one.
    fn maker(&self) -> Option<Pid> {
        let maker = socket_peercred(&self.0).ok()?;
        (maker.pid != getpid()).then_some(maker.pid)
    }
}

/// How far each security association is, and when the workers began to rest.
pub(super) fn write_progress(started: Duration, progress: &[Vec<u64>]) -> Vec<u8> {
    let started = u64::try_from(started.as_nanos()).unwrap_or(u64::MAX);
    let each = progress.iter().flat_map(|one| [one.len() as u64].into_iter().chain(one.clone()));
    [started].into_iter().chain(each).flat_map(u64::to_le_bytes).collect()
}

/// The same, read again.
pub(super) fn read_progress(bytes: &[u8]) -> Option<(Duration, Vec<Vec<u64>>)> {
    let (words, rest) = bytes.as_chunks();
    let words: Vec<u64> = words.iter().map(|word| u64::from_le_bytes(*word)).collect();
    let (started, mut words) = words.split_first().filter(|_| rest.is_empty())?;
    let mut progress = Vec::new();
    while let Some((length, more)) = words.split_first() {
        let (one, more) = more.split_at_checked(usize::try_from(*length).ok()?)?;
        progress.push(one.to_vec());
        words = more;
    }
    Some((Duration::from_nanos(*started), progress))
}

#[cfg(test)]
mod tests {
    use std::fs::File;
    use std::thread;

    use rustix::fs::fstat;

    use super::*;

    #[test]
    fn bytes_and_many_descriptors_cross() {
        let (one, other) = UnixStream::pair().unwrap();
        let [mut one, mut other] = [one, other].map(HandoffChannel::new);
        let directory = tempfile::tempdir().unwrap();
        let file = |number: usize| File::create(directory.path().join(number.to_string())).unwrap();
        let files: FdList =
            (0..MAX_FDS_PER_MESSAGE * 2 + 67).map(|number| file(number).into()).collect();
        let inodes = |files: &FdList| -> Vec<_> {
            files.iter().map(|file| fstat(file).unwrap().st_ino).collect()
        };
        let expected = inodes(&files);
        let sent = vec![67; 1 << 20];
        let bytes = sent.clone();
        let sending = thread::spawn(move || {
            one.send(&bytes, &files).unwrap();
            one.say(&HandoffMessage::Refuses("no".to_owned())).unwrap();
        });
        let (received, files) = other.receive().unwrap();
        assert!(*received == sent && inodes(&files) == expected);
        assert!(matches!(other.hear(), Ok(HandoffMessage::Refuses(why)) if why == "no"));
        sending.join().unwrap();
        assert!(other.wait_for_end());
        assert!(matches!(other.hear(), Err(Error::Broken(_))));
    }

    #[test]
    fn progress_is_read_as_it_was_written() {
        let progress = vec![vec![1, 2], vec![], vec![u64::MAX; 20]];
        let started = Duration::from_nanos(67);
        let bytes = write_progress(started, &progress);
        assert_eq!(read_progress(&bytes), Some((started, progress)));
        for end in [0, 7, 15, 17, bytes.len() - 8] {
            assert_eq!(read_progress(&bytes[..end]), None, "{end}");
        }
    }
}
