//! The capture port: writes transmitted packets to a pcap file.
//!
//! It receives nothing. A replay gets its input frames and the current time by merging the records
//! of several [`Reader`]s in time order.

mod link;
mod pcapng;
mod reader;

use std::io::{self, Write};
use std::os::fd::BorrowedFd;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use pcap_file::pcap::{PcapHeader, PcapPacket, PcapTsResolution, PcapWriteError, PcapWriter};

use super::{Port, ReceiveStatus, Refused};
use crate::counters::PortCounters;
use crate::ids::PortId;
use crate::memory::{Frame, Packet, Pool};
use crate::offload::Capabilities;
use crate::time::Nanos;

pub use reader::{CaptureError, Fault, Reader, Record};

/// The state that all capture ports of one replay share: the current time, and the first write
/// error.
#[derive(Debug, Default)]
pub struct ReplayClock {
    now: AtomicU64,
    first_error: Mutex<Option<(PortId, io::Error)>>,
}

impl ReplayClock {
    /// Sets the time stamp for subsequent records.
    pub fn set(&self, now: Nanos) {
        self.now.store(now.0, Ordering::Relaxed);
    }

    /// Takes the first write error since the last call, with its port.
    pub fn failure(&self) -> Option<(PortId, io::Error)> {
        self.first_error.lock().unwrap_or_else(PoisonError::into_inner).take()
    }

    fn record_error(&self, port: PortId, error: io::Error) {
        let mut first_error = self.first_error.lock().unwrap_or_else(PoisonError::into_inner);
        first_error.get_or_insert((port, error));
    }
}

/// A port that writes a capture, with nanosecond time stamps from the replay clock.
pub struct Capture<W: Write> {
    port: PortId,
    writer: PcapWriter<W>,
    clock: Arc<ReplayClock>,
}

/// The snap length of written captures: tcpdump's default, which exceeds the largest packet buffer.
const SNAPLEN: u32 = 256 << 10;

impl<W: Write> Capture<W> {
    /// A port that writes to `writer`, which is flushed when the port is closed.
    pub fn new(port: PortId, writer: W, clock: Arc<ReplayClock>) -> io::Result<Self> {
        let header = PcapHeader {
            ts_resolution: PcapTsResolution::NanoSecond,
            snaplen: SNAPLEN,
            // A replay writes the same bytes on every machine.
            endianness: pcap_file::Endianness::Big,
            ..PcapHeader::default()
        };
        let writer = PcapWriter::with_header(writer, header).map_err(to_io_error)?;
        Ok(Self { port, writer, clock })
    }

    fn write(&mut self, packet: &Packet) -> io::Result<()> {
        let now = Nanos(self.clock.now.load(Ordering::Relaxed));
        let length = u32::try_from(packet.len()).unwrap_or(u32::MAX);
        let record = PcapPacket::new(Duration::from(now), length, packet.data())
            .map_err(io::Error::other)?;
        self.writer.write_packet(&record).map(|_| ()).map_err(to_io_error)
    }
}

impl<W: Write + Send> Port for Capture<W> {
    fn receive(
        &mut self,
        _pool: &mut Pool,
        _batch: &mut Vec<Packet>,
        _budget: usize,
        _now: Nanos,
        _counters: &PortCounters,
    ) -> ReceiveStatus {
        ReceiveStatus::Empty
    }

    fn transmit(&mut self, pool: &mut Pool, packets: &mut Vec<Packet>) -> Refused {
        let mut refused = Refused::default();
        for packet in packets.drain(..) {
            if let Err(error) = self.write(&packet) {
                refused.failed(&packet);
                self.clock.record_error(self.port, error);
            }
            pool.give(packet.into_frame());
        }
        refused
    }

    /// No offloads: a capture shows frames as they would be on a wire.
    fn capabilities(&self) -> Capabilities {
        Capabilities::default()
    }

    fn readiness(&self) -> Vec<BorrowedFd<'_>> {
        Vec::new()
    }

    fn close(self: Box<Self>, _frames: &mut Vec<Frame>) {
        if let Err(error) = self.writer.into_inner().flush() {
            self.clock.record_error(self.port, error);
        }
    }
}

fn to_io_error(error: PcapWriteError) -> io::Error {
    match error {
        PcapWriteError::Io(error) | PcapWriteError::FieldWriteFailed(_, error) => error,
        other => io::Error::other(other),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_packets::pool;

    fn new_packets(pool: &mut Pool, lengths: &[usize]) -> Vec<Packet> {
        let bytes = vec![7; 66_000];
        let new_packet = |len: &usize| Packet::holding(pool, PortId(0), &bytes[..*len]).unwrap();
        lengths.iter().map(new_packet).collect()
    }

    #[test]
    fn written_records_are_read_back_with_their_time_stamps() {
        let (mut pool, clock, mut file) =
            (pool(8, 2), Arc::new(ReplayClock::default()), Vec::new());
        let mut port = Capture::new(PortId(3), &mut file, Arc::clone(&clock)).unwrap();
        for (time, len) in [(67, 1), (1_000_000_257, 66_000)] {
            clock.set(Nanos(time));
            let mut batch = new_packets(&mut pool, &[len]);
            assert_eq!(port.transmit(&mut pool, &mut batch), Refused::default());
        }
        Box::new(port).close(&mut Vec::new());
        assert_eq!(pool.free(), (8, 2));
        assert!(clock.failure().is_none());
        let mut reader = Reader::new(&file[..]).unwrap();
        let mut next_record =
            || reader.record().unwrap().map(|record| (record.time.0, record.bytes.len()));
        assert_eq!(next_record(), Some((67, 1)));
        assert_eq!(next_record(), Some((1_000_000_257, 66_000)));
        assert_eq!(next_record(), None);
    }

    #[test]
    fn write_error_is_reported_with_its_port() {
        let (mut pool, clock) = (pool(8, 2), Arc::new(ReplayClock::default()));
        // This buffer has room for only the pcap header and one record, so the second write fails.
        let mut file = [0; 24 + 16 + 67];
        assert!(Capture::new(PortId(3), &mut file[..3], Arc::clone(&clock)).is_err());
        let mut port = Capture::new(PortId(3), &mut file[..], Arc::clone(&clock)).unwrap();
        let mut batch = new_packets(&mut pool, &[67, 67]);
        let refused = port.transmit(&mut pool, &mut batch);
        assert_eq!(refused, Refused { failed: 1, bytes: 67, ..Refused::default() });
        let (port, error) = clock.failure().unwrap();
        assert_eq!((port, error.kind()), (PortId(3), io::ErrorKind::WriteZero));
        assert_eq!(pool.free(), (8, 2));
    }
}
