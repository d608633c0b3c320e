//! Reads and writes the pcap files of tshark, scapy and `heddle replay`.

use std::fs::File;
use std::path::Path;
use std::time::Duration;

use pcap_file::pcap::{PcapPacket, PcapReader, PcapWriter};

/// Writes Ethernet frames, 100 ms apart.
pub fn write(path: &Path, frames: &[Vec<u8>]) {
    let mut writer = PcapWriter::new(File::create(path).unwrap()).unwrap();
    for (number, frame) in (0..).zip(frames) {
        let length = u32::try_from(frame.len()).unwrap();
        let packet = PcapPacket::new(Duration::from_millis(100 * number), length, frame).unwrap();
        writer.write_packet(&packet).unwrap();
    }
}

/// Reads the frames of a capture.
pub fn read(path: &Path) -> Vec<Vec<u8>> {
    let mut reader = PcapReader::new(File::open(path).unwrap()).unwrap();
    let mut frames = Vec::new();
    while let Some(packet) = reader.next_packet() {
        frames.push(packet.unwrap().data().to_vec());
    }
    frames
}
