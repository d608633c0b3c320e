//! Sends the changes of the descriptor store to the service manager (`FDSTORE=1` in sd_notify(3)).
//!
//! A thread sends them, because a send blocks while systemd is busy, and a sandboxed thread cannot
//! open the socket.

use std::env;
use std::io::{self, IoSlice};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::UnixDatagram;
use std::time::Duration;

use rustix::io::retry_on_intr;
use rustix::net::{
    SendAncillaryBuffer, SendAncillaryMessage, SendFlags, SocketAddrUnix, sendmsg_addr,
};

use crate::service_thread::ServiceThread;

/// How long a busy service manager may take to accept a message, for example while it reloads its
/// units.
const SEND_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug)]
pub(super) enum Request {
    Store(String, OwnedFd),
    Remove(String),
}

/// Starts the thread, if the service has a descriptor store. systemd reports that in `FDSTORE` from
/// version 254 on, and heddle's unit sets the variable for earlier ones.
pub(super) fn connect() -> io::Result<Option<ServiceThread<Request>>> {
    let capacity = env::var("FDSTORE").ok().and_then(|text| text.parse::<u32>().ok());
    let (Some(1..), Some(path)) = (capacity, env::var_os("NOTIFY_SOCKET")) else { return Ok(None) };
    let address = match path.as_bytes() {
        [b'@', name @ ..] => SocketAddrUnix::new_abstract_name(name)?,
        _ => SocketAddrUnix::new(path.as_os_str())?,
    };
    let socket = UnixDatagram::unbound()?;
    socket.set_write_timeout(Some(SEND_TIMEOUT))?;
    let thread = ServiceThread::start("store", move |mut requests| {
        let mut is_failing = false;
        while let Some(request) = requests.blocking_recv() {
            // Wait only once for a service manager that is stuck, so that it does not hold up this
            // process's exit.
            let flags = if is_failing { SendFlags::DONTWAIT } else { SendFlags::empty() };
            let result = send(&socket, &address, &request, flags);
            if let (Err(error), false) = (&result, is_failing) {
                tracing::warn!(%error, "cannot update systemd's descriptor store: a restart may lose packets");
            }
            is_failing = result.is_err();
        }
    });
    thread.map(Some)
}

fn send(
    socket: &UnixDatagram,
    address: &SocketAddrUnix,
    request: &Request,
    flags: SendFlags,
) -> io::Result<()> {
    let (text, descriptors) = match request {
        // Without `FDPOLL=0`, systemd drops a packet socket when its device goes down.
        Request::Store(name, descriptor) => {
            (format!("FDSTORE=1\nFDPOLL=0\nFDNAME={name}\n"), vec![descriptor.as_fd()])
        }
        Request::Remove(name) => (format!("FDSTOREREMOVE=1\nFDNAME={name}\n"), Vec::new()),
    };
    let mut buffer = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut control = SendAncillaryBuffer::new(&mut buffer);
    if !descriptors.is_empty() {
        control.push(SendAncillaryMessage::ScmRights(&descriptors));
    }
    let message = [IoSlice::new(text.as_bytes())];
    retry_on_intr(|| sendmsg_addr(socket, address, &message, &mut control, flags))?;
    Ok(())
}
