//! Reads the frames of a capture that can be sent, up to the limit on their size.

use std::io::Read;

use dataplane::port::pcap::{CaptureError, Fault, Reader, Record};
use dataplane::wire::ethernet;

use super::{BadCapture, MAX_CAPTURE_BYTES};

/// The records of a capture that cannot be sent.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Skipped {
    /// Their number. An unreadable rest of the file counts as one.
    pub count: u64,
    /// The number of the first, and what is wrong with it.
    pub first: Option<String>,
}

/// Calls `take` for each frame that can be sent. It fails if there is none.
pub(super) fn read(source: impl Read, mut take: impl FnMut(Record)) -> Result<Skipped, BadCapture> {
    let mut reader = Reader::new(source)?;
    let (mut total_bytes, mut frame_count) = (0, 0);
    let (mut skipped_count, mut first_error) = (0, None);
    for number in 1.. {
        let (error, is_last) = match reader.record() {
            Ok(None) => break,
            Ok(Some(record)) => match record.bytes.len() {
                length if length < ethernet::HEADER_LEN || length > u16::MAX.into() => {
                    (BadCapture::Frame { number, length }, false)
                }
                length if total_bytes + length > MAX_CAPTURE_BYTES => {
                    return Err(BadCapture::TooLarge);
                }
                length => {
                    total_bytes += length;
                    frame_count += 1;
                    take(record);
                    continue;
                }
            },
            Err(error @ CaptureError { fault: Fault::Format(_), .. }) => (error.into(), true),
            Err(error) => (error.into(), false),
        };
        skipped_count += 1;
        first_error.get_or_insert(error);
        if is_last {
            break;
        }
    }
    if frame_count == 0 {
        return Err(first_error.unwrap_or(BadCapture::Empty));
    }
    Ok(Skipped { count: skipped_count, first: first_error.map(|error| error.to_string()) })
}
