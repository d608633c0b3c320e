//! The far ends of the guest's three cards, as separate cables that carry raw frames.

use std::collections::BTreeMap;

use dataplane::offload::Offload;
use netdev::netns::Netns;
use tests::raw::Raw;

use super::Guest;

/// The ports, by the number of their card and its TAP.
pub(crate) const PORTS: [usize; 3] = [0, 1, 2];

/// Precedes the number at the end of each test frame. An ICMP error does not quote that far.
const TRAILER: [u8; 4] = *b"hdl#";

pub(crate) struct Cables {
    sockets: [Raw; 3],
    sent_count: u32,
    /// The ports and bytes of the copies that have arrived, by the frame's number.
    arrivals: BTreeMap<u32, Vec<(usize, Vec<u8>)>>,
}

/// A frame that was sent.
pub(crate) struct Sent {
    number: u32,
    pub(crate) bytes: Vec<u8>,
}

impl Cables {
    /// Takes the TAPs out of the wire's bridge. Their MTU leaves room for tags on jumbo frames.
    pub(crate) fn connect(guest: &Guest) -> Self {
        guest.wire().run("for tap in tap0 tap1 tap2; do ip link set $tap nomaster mtu 9100; done");
        let wire = Netns::current().unwrap();
        let sockets = PORTS.map(|port| Raw::open(&wire, &format!("tap{port}")));
        Self { sockets, sent_count: 0, arrivals: BTreeMap::new() }
    }

    /// Sends a frame whose last eight bytes are replaced by a unique mark.
    pub(crate) fn send(&mut self, port: usize, mut bytes: Vec<u8>) -> Sent {
        self.sent_count += 1;
        let mark = [TRAILER, self.sent_count.to_be_bytes()].concat();
        bytes.truncate(bytes.len() - mark.len());
        bytes.extend(mark);
        self.sockets[port].send(&bytes, Offload::PLAIN);
        Sent { number: self.sent_count, bytes }
    }

    /// The ports at which a frame has arrived so far, sorted, and once for each copy. Panics if a
    /// copy differs from the frame.
    pub(crate) fn ports_of(&mut self, sent: &Sent) -> Vec<usize> {
        self.receive();
        let mut ports = Vec::new();
        for (port, bytes) in self.arrivals.get(&sent.number).into_iter().flatten() {
            assert!(
                *bytes == sent.bytes,
                "{} arrived on port {port} as {}",
                describe(&sent.bytes),
                describe(bytes)
            );
            ports.push(*port);
        }
        ports.sort_unstable();
        ports
    }

    fn receive(&mut self) {
        for (port, socket) in self.sockets.iter_mut().enumerate() {
            for (bytes, _) in socket.take_queued(&[]) {
                if let Some(number) = number_of(&bytes) {
                    self.arrivals.entry(number).or_default().push((port, bytes));
                }
            }
        }
    }
}

/// A frame's length, addresses and tags.
pub(crate) fn describe(frame: &[u8]) -> String {
    format!("the frame of {} bytes {:02x?}", frame.len(), &frame[..22])
}

fn number_of(frame: &[u8]) -> Option<u32> {
    let (rest, number) = frame.split_last_chunk()?;
    rest.ends_with(&TRAILER).then(|| u32::from_be_bytes(*number))
}
