//! A stand-in for a virtual machine: a network namespace is its kernel, and a thread that copies
//! frames between two TAPs is its hypervisor.

use std::io::{self, PipeReader, PipeWriter};
use std::os::fd::OwnedFd;
use std::path::Path;
use std::sync::Arc;
use std::thread::{self, JoinHandle};

use dataplane::ids::MacAddr;
use dataplane::port::tap::device::{disable_offloads, enable_tunnel_offloads, open_as_hypervisor};
use dataplane::wire::ethernet::TAG_LEN;
use rustix::event::{PollFd, PollFlags, poll};

use crate::lab::host::{Container, Lab};
use crate::lab::{Error, Result};

/// The length of the virtio-net header before each frame.
const HEADER_LEN: usize = 10;
const BUFFER_LEN: usize = 70_000;

/// The queues of a TAP, opened as a hypervisor opens them.
#[derive(Debug, Clone)]
pub struct Tap(Arc<[OwnedFd]>);

impl Tap {
    /// Opens a TAP of a host, or creates it. It has no offloads, so its frames are those of a wire.
    pub fn open(host: &Container, name: &str) -> Result<Self> {
        let tap = Self::with_offloads(host, name, 1)?;
        disable_offloads(&tap.0[0])
            .map_err(|error| Error::file_io("configure", Path::new(name), error.into()))?;
        Ok(tap)
    }

    pub(crate) fn with_offloads(host: &Container, name: &str, queues: usize) -> Result<Self> {
        let open = || (0..queues).map(|_| open_as_hypervisor(name, queues > 1)).collect();
        let queues: Result<_, _> = host.netns().run(open)?;
        queues
            .map(Self)
            .map_err(|error| Error::file_io("open", Path::new(name), io::Error::other(error)))
    }

    /// Sends a frame to the host.
    pub fn send(&self, frame: &[u8]) -> Result<()> {
        let written = rustix::io::write(&self.0[0], &[&[0; HEADER_LEN], frame].concat());
        written.map(drop).map_err(|error| Error::file_io("write", Path::new("a TAP"), error.into()))
    }

    /// Sends the RARP request by which QEMU announces a guest that has migrated.
    pub fn announce(&self, MacAddr(mac): MacAddr) -> Result<()> {
        let header = [0x80, 0x35, 0, 1, 8, 0, 6, 4, 0, 3];
        self.send(&[&[0xff; 6][..], &mac, &header, &mac, &[0; 4], &mac, &[0; 22]].concat())
    }

    /// The frames that the host has sent since the last call.
    pub fn take_frames(&self) -> Vec<Vec<u8>> {
        let mut buffer = vec![0; BUFFER_LEN];
        let mut frames = Vec::new();
        for queue in self.0.iter() {
            while let Ok(length @ HEADER_LEN..) = rustix::io::read(queue, &mut buffer) {
                frames.push(buffer[HEADER_LEN..length].to_vec());
            }
        }
        frames
    }
}

/// A guest whose card is `eth0`.
#[derive(Debug, derive_more::Deref)]
pub struct StandIn {
    #[deref]
    kernel: Container,
    mac: MacAddr,
    card: Tap,
    hypervisor: Option<Hypervisor>,
}

/// A thread that copies frames between a guest's card and a host's TAP, until it is dropped.
#[derive(Debug)]
pub(crate) struct Hypervisor(Option<(PipeWriter, JoinHandle<()>)>);

impl Hypervisor {
    /// With a `vlan`, frames have its tag on the host's TAP, which is the second of the `ends`.
    pub(crate) fn start(ends: [Tap; 2], vlan: Option<u16>) -> Result<Self> {
        let (stop, stopper) = io::pipe().map_err(Error::Thread)?;
        let thread = thread::Builder::new().spawn(move || relay(&ends, vlan, &stop));
        Ok(Self(Some((stopper, thread.map_err(Error::Thread)?))))
    }
}

impl Drop for Hypervisor {
    fn drop(&mut self) {
        if let Some((stopper, thread)) = self.0.take() {
            drop(stopper);
            _ = thread.join();
        }
    }
}

impl StandIn {
    /// Creates a guest that has no IP address, and is on no host.
    pub fn create(lab: &Lab, name: &str, mac: MacAddr) -> Result<Self> {
        let kernel = lab.container(name)?;
        let card = Tap::with_offloads(&kernel, "eth0", 1)?;
        kernel.run("ip", &format!("link set eth0 address {mac} up; link set lo up"))?;
        Ok(Self { kernel, mac, card, hypervisor: None })
    }

    /// Opens the guest's TAP, `hdv-NAME`, on a host.
    pub fn attach(&mut self, host: &Container, queues: usize) -> Result<Tap> {
        self.detach();
        let tap = Tap::with_offloads(host, &format!("hdv-{}", self.name()), queues)?;
        self.hypervisor = Some(Hypervisor::start([self.card.clone(), tap.clone()], None)?);
        Ok(tap)
    }

    /// Lets the guest send and receive GSO packets in UDP tunnels through `tap`. Returns false if the
    /// kernel cannot.
    pub fn enable_tunnel_offloads(&self, tap: &Tap) -> bool {
        [&self.card, tap].iter().all(|end| enable_tunnel_offloads(&end.0[0]).is_ok())
    }

    /// Moves the guest to a host, and announces it there once.
    pub fn migrate(&mut self, host: &Container) -> Result<()> {
        self.attach(host, 1)?.announce(self.mac)
    }

    /// Closes the TAP on the host.
    pub fn detach(&mut self) {
        self.hypervisor = None;
    }
}

/// Copies frames between the guest's card and the host's TAP, until `stop` is closed or a device is
/// removed.
fn relay([card, tap]: &[Tap; 2], vlan: Option<u16>, stop: &PipeReader) {
    let mut paths = Vec::from_iter(tap.0.iter().map(|queue| (queue, &card.0[0])));
    paths.push((&card.0[0], &tap.0[tap.0.len() - 1]));
    let mut polled =
        Vec::from_iter(paths.iter().map(|(from, _)| PollFd::new(*from, PollFlags::IN)));
    polled.push(PollFd::new(stop, PollFlags::IN));
    let mut buffer = vec![0; BUFFER_LEN];
    while polled.iter().all(|fd| PollFlags::IN.contains(fd.revents())) {
        _ = poll(&mut polled, None);
        for ((from, to), fd) in paths.iter().zip(&polled) {
            if fd.revents() == PollFlags::IN
                && let Ok(length) = rustix::io::read(from, &mut buffer[TAG_LEN..])
            {
                let frame = &mut buffer[..TAG_LEN + length];
                let frame = match vlan {
                    None => Some(&frame[TAG_LEN..]),
                    Some(vlan) => retag(frame, vlan, std::ptr::eq(*from, &card.0[0])),
                };
                frame.inspect(|frame| _ = rustix::io::write(to, frame));
            }
        }
    }
}

/// Adds or removes a VLAN's tag. `buffer` has room for one in front of the virtio-net header. `None`
/// for a frame of another VLAN.
fn retag(buffer: &mut [u8], vlan: u16, adds: bool) -> Option<&[u8]> {
    const FRONT_LEN: usize = HEADER_LEN + 12;
    /// `hdr_len` and `csum_start`, which are zero if they are unused.
    const OFFSET_FIELDS: [usize; 2] = [2, 6];
    let tag = (0x8100_0000 | u32::from(vlan)).to_be_bytes();
    let start = if adds { 0 } else { 2 * TAG_LEN };
    if !adds && buffer.get(TAG_LEN + FRONT_LEN..start + FRONT_LEN)? != tag {
        return None;
    }
    buffer.copy_within(TAG_LEN..TAG_LEN + FRONT_LEN, start);
    let frame = &mut buffer[start..];
    if adds {
        frame[FRONT_LEN..][..TAG_LEN].copy_from_slice(&tag);
    }
    for field in OFFSET_FIELDS {
        let bytes = frame[field..].first_chunk_mut()?;
        let offset = u16::from_ne_bytes(*bytes);
        if offset != 0 {
            *bytes = offset.wrapping_add_signed(if adds { 4 } else { -4 }).to_ne_bytes();
        }
    }
    Some(frame)
}
