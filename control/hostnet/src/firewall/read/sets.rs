//! Lists the elements of an nftables set or map (`NFT_MSG_GETSETELEM`).

use std::ops::RangeInclusive;

use netdev::netlink::nftables::{Attributes, ChainId};
use rustix::net::netlink::NETFILTER;
use rustix::net::{AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType};

/// An element of a set or map.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Element {
    pub keys: RangeInclusive<Vec<u8>>,
    /// The attributes in `NFTA_SET_ELEM_DATA`; empty in a set.
    pub data: Vec<u8>,
}

/// The elements of a set in the table of `chain`. `None` if it cannot be read, has a catch-all
/// element, or has more than [`MAX_ELEMENTS`].
pub(super) fn elements(chain: &ChainId, set: &str) -> Option<Vec<Element>> {
    let mut bounds = dump(&request(chain, set)?)?;
    let is_interval_set = bounds.iter().any(|bound| !bound.is_start);
    // Where two intervals are adjacent, the end of the first sorts before the start of the second.
    bounds.sort();
    let element = |(index, bound): (usize, &Bound)| {
        let last = match bounds.get(index + 1) {
            _ if !is_interval_set => bound.key.clone(),
            Some(end) => predecessor(end.key.clone()),
            None => vec![u8::MAX; bound.key.len()],
        };
        Element { keys: bound.key.clone()..=last, data: bound.data.clone() }
    };
    Some(bounds.iter().enumerate().filter(|(_, bound)| bound.is_start).map(element).collect())
}

/// A key as the kernel stores it. An interval is its first key and the key after its last.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Bound {
    key: Vec<u8>,
    is_start: bool,
    data: Vec<u8>,
}

fn request(chain: &ChainId, set: &str) -> Option<Vec<u8>> {
    let mut body = vec![chain.family, 0, 0, 0];
    for (kind, text) in [(1_u16, chain.table.as_str()), (2, set)] {
        body.extend(u16::try_from(text.len() + 5).ok()?.to_ne_bytes());
        body.extend(kind.to_ne_bytes());
        body.extend(text.bytes());
        body.resize((body.len() + 1).next_multiple_of(4), 0);
    }
    let length = u32::try_from(HEADER_LEN + body.len()).ok()?.to_ne_bytes();
    Some(
        [&length[..], &MSG_GETSETELEM.to_ne_bytes(), &DUMP_FLAGS.to_ne_bytes(), &[0; 8], &body]
            .concat(),
    )
}

fn dump(request: &[u8]) -> Option<Vec<Bound>> {
    // The kernel queues each part of a dump before the previous call returns.
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    let socket =
        rustix::net::socket_with(AddressFamily::NETLINK, SocketType::RAW, flags, Some(NETFILTER));
    let socket = socket.ok()?;
    rustix::net::send(&socket, request, SendFlags::empty()).ok()?;
    let (mut bounds, mut buffer) = (Vec::new(), vec![0; 1 << 16]);
    while bounds.len() <= MAX_ELEMENTS {
        let (length, _) = rustix::net::recv(&socket, &mut buffer[..], RecvFlags::empty()).ok()?;
        let mut messages = &buffer[..length];
        while let Some(&[a, b, c, d, e, f]) = messages.first_chunk() {
            let length = usize::try_from(u32::from_ne_bytes([a, b, c, d])).ok()?;
            match u16::from_ne_bytes([e, f]) {
                NLMSG_DONE => return Some(bounds),
                MSG_NEWSETELEM => {}
                _ => return None,
            }
            for (_, element) in Attributes(messages.get(HEADER_LEN + 4..length)?).nested(3) {
                let element = Attributes(element);
                bounds.push(Bound {
                    key: element.nested(1).bytes(1)?.to_vec(),
                    is_start: element.number(3).is_none_or(|flags| flags & INTERVAL_END_FLAG == 0),
                    data: element.nested(2).0.to_vec(),
                });
            }
            messages = messages.get(length.next_multiple_of(4)..).unwrap_or_default();
        }
    }
    None
}

/// Subtracts one from a big-endian number.
fn predecessor(mut key: Vec<u8>) -> Vec<u8> {
    for byte in key.iter_mut().rev() {
        *byte = byte.wrapping_sub(1);
        if *byte != u8::MAX {
            break;
        }
    }
    key
}

/// The largest set that is read. It bounds the time and memory that a large block list costs.
const MAX_ELEMENTS: usize = 4096;
/// The size of `struct nlmsghdr`.
const HEADER_LEN: usize = 16;
/// `NLM_F_REQUEST | NLM_F_DUMP`.
const DUMP_FLAGS: u16 = 0x301;
const NLMSG_DONE: u16 = 3;
const MSG_NEWSETELEM: u16 = 10 << 8 | 12;
const MSG_GETSETELEM: u16 = 10 << 8 | 13;
/// `NFT_SET_ELEM_INTERVAL_END`.
const INTERVAL_END_FLAG: u32 = 1;
