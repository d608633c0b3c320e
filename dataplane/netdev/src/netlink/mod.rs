//! A blocking rtnetlink client: [`link`], [`qdisc`], [`address`], source routing, [`route`] lookup,
//! [`neighbor`], [`xdp`] programs, driver features ([`netdev`]), [`vxlan`] devices,
//! [`nftables`] and [`conntrack`]. Link events come from [`monitor`], routing events from
//! [`paths`].
//!
//! It is blocking because each use is short and runs on a thread that has entered a namespace;
//! an asynchronous client would need a runtime per namespace. Every wait is bounded.

pub mod address;
mod bridge_bypass;
pub mod conntrack;
pub mod container_route;
mod decode;
pub mod host_route;
pub mod link;
mod mark_route;
pub mod metric_route;
pub mod monitor;
pub mod neighbor;
pub mod netdev;
mod netfilter;
mod nexthop;
pub mod nftables;
pub mod on_link;
pub mod paths;
pub mod port_route;
pub mod qdisc;
mod raw;
pub mod route;
mod route_dump;
mod source;
pub mod tap;
pub mod token_bucket;
pub mod vxlan;
pub mod xdp;

use std::io;
use std::os::fd::OwnedFd;
use std::time::Duration;

use netlink_packet_core::{
    Emitable, NLM_F_ACK, NLM_F_CREATE, NLM_F_DUMP, NLM_F_DUMP_INTR, NLM_F_EXCL, NLM_F_REQUEST,
    NetlinkHeader, NetlinkMessage, NetlinkPayload,
};
use netlink_packet_route::RouteNetlinkMessage;
use rustix::io::Errno;
use rustix::net::sockopt::{Timeout, set_socket_timeout};
use rustix::net::{AddressFamily, Protocol, RecvFlags, SendFlags, SocketFlags, SocketType};
use thiserror::Error;

use decode::{Message, decode_messages};
pub use link::{Link, TransmitCounts};
pub use monitor::{Events, LinkEvents, Monitor};
pub use qdisc::NO_QUEUE;

/// The timeout for one response. The kernel responds within the system call, but may wait for the
/// RTNL lock, for example while a namespace is being removed.
pub const TIMEOUT: Duration = Duration::from_secs(10);

/// The receive buffer's size. A dump's messages have at most 32 KiB (`netlink_dump`,
/// `net/netlink`).
const RECV_BUFFER_LEN: usize = 64 << 10;

/// The maximum number of attempts at a dump that concurrent changes keep interrupting.
const DUMP_ATTEMPTS: u32 = 10;

/// An error of a netlink request.
#[derive(Debug, Error)]
pub enum Error {
    /// The netlink socket could not be opened.
    #[error("cannot open a netlink socket: {0}")]
    Open(io::Error),
    /// The kernel refused an operation.
    #[error("cannot {operation} {device}: {source}")]
    Refused {
        /// The operation that failed.
        operation: &'static str,
        /// The device's name, or `device` and its index if it has none.
        device: String,
        /// The kernel's error.
        source: io::Error,
    },
    /// The socket failed, or there was no response within [`TIMEOUT`].
    #[error("no answer from rtnetlink to `{operation} {device}`: {source}")]
    NoAnswer {
        /// The operation that failed.
        operation: &'static str,
        /// The device's name, or `device` and its index if it has none.
        device: String,
        /// The socket's error.
        source: io::Error,
    },
    /// The kernel's response could not be decoded.
    #[error("unreadable answer from rtnetlink to `{operation} {device}`: {detail}")]
    Unreadable {
        /// The operation that failed.
        operation: &'static str,
        /// The device's name, or `device` and its index if it has none.
        device: String,
        /// The reason.
        detail: String,
    },
}

impl Error {
    /// The errno of a refused request.
    pub fn errno(&self) -> Option<i32> {
        match self {
            Self::Refused { source, .. } => source.raw_os_error(),
            _ => None,
        }
    }

    fn has_errno(&self, errno: Errno) -> bool {
        self.errno() == Some(errno.raw_os_error())
    }
}

/// Converts a failure with one of `errnos` into success, for errors that mean there was nothing to
/// do.
fn ignore_errnos(errnos: &[Errno], result: Result<(), Error>) -> Result<(), Error> {
    result.or_else(|error| {
        if errnos.iter().any(|errno| error.has_errno(*errno)) { Ok(()) } else { Err(error) }
    })
}

/// An rtnetlink socket. It stays in the namespace in which it was opened.
///
/// Every request can fail with [`Error::NoAnswer`], [`Error::Unreadable`] or [`Error::Refused`].
/// The methods list only the error numbers that are specific to them.
#[derive(Debug)]
pub struct Netlink {
    socket: OwnedFd,
    buffer: Vec<u8>,
    sequence: u32,
}

/// The operation and the device of a request, for error messages.
#[derive(Clone, Copy)]
struct Context<'a> {
    operation: &'static str,
    device: &'a str,
}

impl Netlink {
    /// Connects to rtnetlink of the calling thread's namespace.
    pub fn open() -> Result<Self, Error> {
        Self::connect(None)
    }

    /// Opens a socket for a netlink protocol; `None` is rtnetlink.
    fn connect(protocol: Option<Protocol>) -> Result<Self, Error> {
        let open_socket = || {
            let flags = SocketFlags::CLOEXEC;
            let family = AddressFamily::NETLINK;
            let socket = rustix::net::socket_with(family, SocketType::RAW, flags, protocol)?;
            set_socket_timeout(&socket, Timeout::Recv, Some(TIMEOUT))?;
            Ok(socket)
        };
        let socket = open_socket().map_err(|e: Errno| Error::Open(e.into()))?;
        Ok(Self { socket, buffer: vec![0; RECV_BUFFER_LEN], sequence: 0 })
    }

    /// Sends a request that modifies kernel state, and waits for its acknowledgement.
    fn modify(
        &mut self,
        context: Context<'_>,
        message: impl Message,
        flags: u16,
    ) -> Result<(), Error> {
        self.request(context, message, NLM_F_ACK | flags, &mut drop).map(drop)
    }

    /// Sends a request that modifies a device, and waits for its acknowledgement. An error includes
    /// the device's name.
    fn modify_device<M: Message>(
        &mut self,
        operation: &'static str,
        index: u32,
        message: M,
        flags: u16,
    ) -> Result<(), Error> {
        let context = Context { operation, device: &format!("device {index}") };
        let mut result = self.modify(context, message, flags);
        if let Err(Error::Refused { device, .. }) = &mut result
            && let Ok(Some(link)) = self.link_at(index)
        {
            *device = link.name;
        }
        result
    }

    /// Sends a request that adds something to a device, such as an address. It succeeds if that
    /// already exists.
    fn add_if_missing(
        &mut self,
        operation: &'static str,
        index: u32,
        request: RouteNetlinkMessage,
    ) -> Result<(), Error> {
        let result = self.modify_device(operation, index, request, NLM_F_CREATE | NLM_F_EXCL);
        ignore_errnos(&[Errno::EXIST], result)
    }

    /// Sends a request that deletes something from a device, such as an address or a route. The
    /// errnos in `absent` count as success.
    fn remove_if_present(
        &mut self,
        operation: &'static str,
        index: u32,
        request: RouteNetlinkMessage,
        absent: &[Errno],
    ) -> Result<(), Error> {
        ignore_errnos(absent, self.modify_device(operation, index, request, 0))
    }

    fn query<M: Message>(&mut self, context: Context<'_>, message: M) -> Result<Option<M>, Error> {
        let mut response = None;
        self.request(context, message, NLM_F_ACK, &mut |object| response = Some(object))?;
        Ok(response)
    }

    /// Dumps all objects of a kind, and retries until the dump is consistent.
    fn dump<M: Message + Clone>(
        &mut self,
        context: Context<'_>,
        message: &M,
    ) -> Result<Vec<M>, Error> {
        for _ in 0..DUMP_ATTEMPTS {
            let mut objects = Vec::new();
            let mut collect = |object| objects.push(object);
            if self.request(context, message.clone(), NLM_F_DUMP, &mut collect)? {
                return Ok(objects);
            }
        }
        Err(context.decode_error("the dump was repeatedly interrupted by changes"))
    }

    /// Sends a single request message, and passes the objects of the response to `visit`: see
    /// [`Netlink::send_and_receive`].
    fn request<M: Message>(
        &mut self,
        context: Context<'_>,
        message: M,
        flags: u16,
        visit: &mut dyn FnMut(M),
    ) -> Result<bool, Error> {
        let datagram = self.encode(context, [(message, flags)])?;
        self.send_and_receive(context, &datagram, &mut |object| {
            visit(object);
            true
        })
    }

    /// Encodes messages into one netlink datagram, all with the same new sequence number.
    fn encode<M: Message>(
        &mut self,
        context: Context<'_>,
        messages: impl IntoIterator<Item = (M, u16)>,
    ) -> Result<Vec<u8>, Error> {
        self.sequence = self.sequence.wrapping_add(1);
        let mut datagram = Vec::new();
        for (message, flags) in messages {
            let payload = NetlinkPayload::InnerMessage(message);
            let mut message = NetlinkMessage::new(NetlinkHeader::default(), payload);
            message.header.flags = NLM_F_REQUEST | flags;
            message.header.sequence_number = self.sequence;
            let invalid = |error| io::Error::new(io::ErrorKind::InvalidInput, error);
            message.emit(&mut datagram).map_err(|error| context.kernel_error(invalid(error)))?;
        }
        Ok(datagram)
    }

    /// Sends a request, and passes the objects of the response to `visit` until it returns false.
    /// Returns false if a dump was interrupted by changes.
    fn send_and_receive<M: Message>(
        &mut self,
        context: Context<'_>,
        datagram: &[u8],
        visit: &mut dyn FnMut(M) -> bool,
    ) -> Result<bool, Error> {
        let socket_error = |errno| context.socket_error(errno);
        rustix::net::send(&self.socket, datagram, SendFlags::empty()).map_err(socket_error)?;
        let mut is_consistent = true;
        loop {
            let received = rustix::net::recv(&self.socket, &mut self.buffer[..], RecvFlags::TRUNC);
            let Some(response) = self.buffer.get(..received.map_err(socket_error)?.1) else {
                return Err(context.decode_error("the message exceeds the receive buffer"));
            };
            for message in decode_messages(response) {
                let message = message.map_err(|error| context.decode_error(&error.to_string()))?;
                // Skip messages with other sequence numbers: they are late responses to requests
                // that timed out.
                if message.header.sequence_number == self.sequence {
                    is_consistent &= message.header.flags & NLM_F_DUMP_INTR == 0;
                    if context.handle_response(message.payload, visit)? {
                        return Ok(is_consistent);
                    }
                }
            }
        }
    }
}

impl Context<'_> {
    /// Handles one message of a netlink response. Returns true if it ends the response.
    fn handle_response<M: Message>(
        self,
        payload: NetlinkPayload<M>,
        visit: &mut dyn FnMut(M) -> bool,
    ) -> Result<bool, Error> {
        match payload {
            NetlinkPayload::InnerMessage(object) => Ok(!visit(object)),
            NetlinkPayload::Error(response) if !response.is_ack() => {
                Err(self.kernel_error(response.to_io()))
            }
            NetlinkPayload::Done(status) if let Some(code @ ..0) = status.code => {
                Err(self.kernel_error(io::Error::from_raw_os_error(code.saturating_abs())))
            }
            NetlinkPayload::Error(_) | NetlinkPayload::Done(_) => Ok(true),
            NetlinkPayload::Overrun(_) => Err(self.socket_error(Errno::NOBUFS)),
            _ => Ok(false),
        }
    }

    fn kernel_error(self, source: io::Error) -> Error {
        Error::Refused { operation: self.operation, device: self.device.to_owned(), source }
    }

    fn socket_error(self, errno: Errno) -> Error {
        let source = errno.into();
        Error::NoAnswer { operation: self.operation, device: self.device.to_owned(), source }
    }

    fn decode_error(self, detail: &str) -> Error {
        let operation = self.operation;
        let device = self.device.to_owned();
        Error::Unreadable { operation, device, detail: detail.to_owned() }
    }
}
