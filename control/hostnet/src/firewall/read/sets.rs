//! Lists the elements of an nftables set or map (`NFT_MSG_GETSETELEM`).

use std::ops::RangeInclusive;

use netdev::netlink::nftables::{Attributes, ChainId, Nftables};

/// An element of a set or map.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Element {
    pub keys: RangeInclusive<Vec<u8>>,
    /// The raw attributes of a map element's value (`NFTA_SET_ELEM_DATA`); empty for an element of
    /// a plain set.
    pub data: Vec<u8>,
}

/// The elements of a set in the table of `chain`. `None` if it cannot be read, has a catch-all
/// element, or has more than [`MAX_ELEMENTS`].
pub(super) fn read_elements(chain: &ChainId, set: &str) -> Option<Vec<Element>> {
    let raw_elements = Nftables::open().ok()?.set_elements(chain, set, MAX_ELEMENTS).ok()??;
    let mut bounds: Vec<_> =
        raw_elements.iter().map(|bytes| parse_bound(Attributes(bytes))).collect::<Option<_>>()?;
    let is_interval_set = bounds.iter().any(|bound| !bound.is_start);
    // Where two intervals are adjacent, the end of the first sorts before the start of the second.
    bounds.sort();
    let to_element = |(index, bound): (usize, &Bound)| {
        let last_key = match bounds.get(index + 1) {
            _ if !is_interval_set => bound.key.clone(),
            Some(end) => decrement(end.key.clone()),
            None => vec![u8::MAX; bound.key.len()],
        };
        Element { keys: bound.key.clone()..=last_key, data: bound.data.clone() }
    };
    Some(bounds.iter().enumerate().filter(|(_, bound)| bound.is_start).map(to_element).collect())
}

/// One boundary of a set interval. The kernel stores an interval as its first key and the key after
/// its last.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Bound {
    key: Vec<u8>,
    is_start: bool,
    data: Vec<u8>,
}

fn parse_bound(element: Attributes<'_>) -> Option<Bound> {
    Some(Bound {
        key: element.nested(1).bytes(1)?.to_vec(),
        is_start: element.number(3).is_none_or(|flags| flags & INTERVAL_END_FLAG == 0),
        data: element.nested(2).0.to_vec(),
    })
}

/// Subtracts one from a big-endian number.
fn decrement(mut key: Vec<u8>) -> Vec<u8> {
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
/// `NFT_SET_ELEM_INTERVAL_END`.
const INTERVAL_END_FLAG: u32 = 1;
