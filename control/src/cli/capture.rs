//! `heddle capture`: reads a pcapng stream from the API and writes it out or prints a line per
//! frame.

use std::fs::File;
use std::io::{self, IsTerminal, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::time::Duration;

use api::query;
use api::secrets::Secrets;
use base::files::create_output;
use client::Client;
use diagnostics::containers::Labels;
use diagnostics::trace::FrameSummary;
use pcap_file::pcapng::blocks::enhanced_packet::{EnhancedPacketBlock, EnhancedPacketOption};
use pcap_file::pcapng::blocks::interface_description::InterfaceDescriptionOption;
use pcap_file::pcapng::blocks::interface_statistics::InterfaceStatisticsOption;
use pcap_file::pcapng::blocks::opt_common::CommonOption::Comment;
use pcap_file::pcapng::{Block, PcapNgParser};

use super::args::Capture;
use super::output::stdout_error;
use super::{Failure, print};

const STDOUT_PATH: &str = "-";
const SUMMARY_SNAPLEN: u32 = 128;
/// Upper bound on a frame's original length, which comes from untrusted input.
const MAX_FRAME_LEN: u32 = 1 << 18;

/// Captures until the frame count is reached, or until Ctrl-C.
pub(super) fn run(client: &Client, arguments: &Capture) -> Result<(), Failure> {
    if arguments.write.as_deref() == Some(Path::new(STDOUT_PATH)) && io::stdout().is_terminal() {
        let advice = "refusing to write pcapng to a terminal: pipe it to a program, name a file \
                      with -w, or omit -w to print one line per frame";
        return Err(Failure::wrong(advice));
    }
    let mut sink = arguments.write.as_deref().map(|path| Sink { path, file: None });
    if let Some(path) = &arguments.keys {
        write_keys(client, path)?;
    }
    let mut blocks = BlockSplitter::default();
    let mut reader = BlockReader { names: super::names::fetch(client), ..BlockReader::default() };
    let result = client.until_interrupted("/v1/capture", &query_string(arguments), |chunk| {
        blocks.push_chunk(chunk);
        while let Some(block) = blocks.next_block() {
            reader.read(block, arguments.write.is_none())?;
            sink.iter_mut().try_for_each(|sink| sink.write(block))?;
        }
        // Flush at once, so that a live reader such as Wireshark sees frames without delay.
        io::stdout().flush().map_err(|error| stdout_error(&error))
    });
    if let (Err(_), None, Some(path)) = (&result, &reader.parser, &arguments.keys) {
        // The capture was refused: remove the key file, so that a corrected command can create it.
        let _ = std::fs::remove_file(path);
    }
    result?;
    eprintln!("{}", reader.summary());
    Ok(())
}

/// Writes the current ESP keys to a new file that only its owner can read.
fn write_keys(client: &Client, path: &Path) -> Result<(), Failure> {
    let secrets = client.fetch("/v1/secrets")?;
    let secrets: Secrets = serde_json::from_value(secrets).map_err(Failure::version_mismatch)?;
    // Use `create_new`, because other users may already have an existing file open and could read
    // the keys.
    let file = File::options().write(true).create_new(true).mode(0o600).open(path);
    let result = file.and_then(|mut file| file.write_all(secrets.to_string().as_bytes()));
    result.map_err(|error| Failure::of_file(path, error))
}

fn query_string(arguments: &Capture) -> String {
    let Capture { port, filter, write, count, snaplen, buffer, keys: _ } = arguments;
    let port = query::encode(port);
    let filter = query::encode(&filter.join(" "));
    let mut query = format!("port={port}&filter={filter}");
    let snaplen = snaplen.or(write.is_none().then_some(SUMMARY_SNAPLEN));
    let buffer = buffer.as_ref().map(|buffer| buffer.0);
    for (key, value) in [("count", *count), ("snaplen", snaplen.map(u64::from)), ("buffer", buffer)]
    {
        query.extend(value.map(|value| format!("&{key}={value}")));
    }
    query
}

/// The destination of `--write`.
struct Sink<'a> {
    path: &'a Path,
    /// The output file, created when the first block arrives so that a refused request leaves no
    /// file.
    file: Option<File>,
}

impl Sink<'_> {
    fn write(&mut self, block: &[u8]) -> Result<(), Failure> {
        if self.path == Path::new(STDOUT_PATH) {
            return io::stdout().write_all(block).map_err(|error| stdout_error(&error));
        }
        let file = self.file.take().map_or_else(|| create_output(self.path), Ok);
        let result = file.and_then(|file| self.file.insert(file).write_all(block));
        result.map_err(|error| Failure::of_file(self.path, error))
    }
}

/// Splits the stream into pcapng blocks, so that a file never ends inside one.
#[derive(Default)]
struct BlockSplitter {
    buffer: Vec<u8>,
    /// The offset of the next block in `buffer`.
    offset: usize,
}

impl BlockSplitter {
    fn push_chunk(&mut self, chunk: &[u8]) {
        self.buffer.drain(..self.offset);
        self.offset = 0;
        self.buffer.extend_from_slice(chunk);
    }

    /// The next pcapng block, if it is complete. Bytes 4 to 7 of a block hold its length, which
    /// heddle writes in little-endian order.
    fn next_block(&mut self) -> Option<&[u8]> {
        let unread_bytes = self.buffer.get(self.offset..)?;
        let length = u32::from_le_bytes(*unread_bytes.get(4..)?.first_chunk()?);
        let block = unread_bytes.get(..usize::try_from(length).ok()?.max(12))?;
        self.offset += block.len();
        Some(block)
    }
}

/// Parses pcapng blocks for frame summaries and statistics.
#[derive(Default)]
struct BlockReader {
    parser: Option<PcapNgParser>,
    /// As of the capture's start.
    names: Labels,
    frame_count: u64,
    missed_count: u64,
    comments: Vec<String>,
    /// Whether the statistics block, which ends a capture, has arrived.
    has_statistics: bool,
}

const ENHANCED_PACKET_BLOCK: [u8; 4] = 6_u32.to_le_bytes();

impl BlockReader {
    fn read(&mut self, block: &[u8], prints_frames: bool) -> Result<(), Failure> {
        let is_frame = block.starts_with(&ENHANCED_PACKET_BLOCK);
        self.frame_count += u64::from(is_frame);
        if is_frame && !prints_frames {
            return Ok(());
        }
        let Some(parser) = &mut self.parser else {
            self.parser = Some(PcapNgParser::new(block).map_err(Failure::version_mismatch)?.1);
            return Ok(());
        };
        match parser.next_block(block).map_err(Failure::version_mismatch)?.1 {
            Block::EnhancedPacket(frame) => {
                let port = self.names.replace(&port_name(parser, &frame));
                print(summary_line(&frame, &port))
            }
            Block::InterfaceStatistics(statistics) => {
                self.has_statistics = true;
                for option in &statistics.options {
                    match option {
                        InterfaceStatisticsOption::IsbIfDrop(missed) => self.missed_count += missed,
                        InterfaceStatisticsOption::Common(Comment(text)) => {
                            self.comments.push(text.to_string());
                        }
                        _ => {}
                    }
                }
                Ok(())
            }
            _ => Ok(()),
        }
    }

    fn summary(&self) -> String {
        let mut lines = vec![match (self.frame_count, self.missed_count) {
            (frames, 0) => format!("{frames} frames"),
            (frames, missed) => format!(
                "{frames} frames, {missed} missed: use a filter, a smaller --snaplen or a larger \
                 --buffer to miss fewer"
            ),
        }];
        if !self.has_statistics {
            let note = "note: the capture is truncated and has no count of missed frames: heddle \
                       ends a capture that is not read for 30 seconds";
            lines.push(note.to_owned());
        }
        lines.extend(self.comments.iter().map(|comment| format!("note: {comment}")));
        lines.join("\n")
    }
}

fn port_name(parser: &PcapNgParser, frame: &EnhancedPacketBlock<'_>) -> String {
    let options = parser.packet_interface(frame).map_or(&[][..], |i| &i.options);
    let name = options.iter().find_map(|option| match option {
        InterfaceDescriptionOption::IfName(name) => Some(name.to_string()),
        _ => None,
    });
    name.unwrap_or_default()
}

/// The time of day (UTC), port, direction, length, headers and comments of a frame.
fn summary_line(frame: &EnhancedPacketBlock<'_>, port: &str) -> String {
    let mut direction = "in";
    let mut comments = String::new();
    for option in &frame.options {
        match option {
            EnhancedPacketOption::Flags(flags) if flags & 3 == 2 => direction = "out",
            EnhancedPacketOption::Common(Comment(text)) => comments.push_str(&format!("; {text}")),
            _ => {}
        }
    }
    // Pad a truncated frame to its original length, so that its headers parse.
    let mut bytes = frame.data.to_vec();
    let padded_len = usize::try_from(frame.original_len.min(MAX_FRAME_LEN)).unwrap_or(0);
    bytes.resize(bytes.len().max(padded_len), 0);
    let summary = FrameSummary { layers: pipelines::packet::parse::parse(&bytes), bytes: &bytes };
    let time = time_of_day(frame.timestamp);
    let length = frame.original_len;
    format!("{time} {port} {direction}, {length} bytes: {summary}{comments}")
}

fn time_of_day(since_epoch: Duration) -> String {
    let seconds = since_epoch.as_secs() % 86_400;
    let nanos = since_epoch.subsec_nanos();
    let hours = seconds / 3600;
    let minutes = seconds / 60 % 60;
    format!("{hours:02}:{minutes:02}:{:02}.{nanos:09}", seconds % 60)
}

#[cfg(test)]
mod tests {
    use std::borrow::Cow;

    use etherparse::PacketBuilder;

    use super::*;

    #[test]
    fn pcapng_blocks_are_reassembled_from_chunks_of_any_size() {
        let new_block = |kind: u32, words: usize| {
            let length = u32::try_from(4 * words).unwrap();
            let mut block = [kind.to_le_bytes(), length.to_le_bytes()].concat();
            block.resize(4 * words, 7);
            block
        };
        let expected = [new_block(1, 3), new_block(6, 67), new_block(5, 4), new_block(6, 257)];
        let bytes = expected.concat();
        for size in [1, 3, 7, 67, 257, bytes.len()] {
            let mut splitter = BlockSplitter::default();
            let mut actual = Vec::new();
            for chunk in bytes.chunks(size) {
                splitter.push_chunk(chunk);
                while let Some(block) = splitter.next_block() {
                    actual.push(block.to_vec());
                }
            }
            assert_eq!(actual, expected, "chunks of {size}");
        }
        // A length of zero must not cause an endless loop.
        let mut blocks = BlockSplitter::default();
        blocks.push_chunk(&[0; 24]);
        assert_eq!((blocks.next_block().map(<[u8]>::len), blocks.offset.min(12)), (Some(12), 12));
    }

    #[test]
    fn frame_summary_has_time_port_direction_headers_and_comment() {
        let mut bytes = Vec::new();
        let ip = PacketBuilder::ethernet2([2; 6], [4; 6]).ipv4([10, 0, 9, 65], [10, 0, 9, 66], 64);
        ip.tcp(49_152, 443, 1, 2).write(&mut bytes, &[7; 257]).unwrap();
        let original_len = u32::try_from(bytes.len()).unwrap();
        bytes.truncate(60);
        let comment = "dropped, spoofed_mac: It was.";
        let mut frame = EnhancedPacketBlock {
            interface_id: 0,
            timestamp: Duration::new(1_700_000_000, 67),
            original_len,
            data: Cow::Owned(bytes),
            options: vec![
                EnhancedPacketOption::Flags(1),
                EnhancedPacketOption::Common(Comment(Cow::Borrowed(comment))),
            ],
        };
        let expected = "22:13:20.000000067 web-1 in, 311 bytes: 02:02:02:02:02:02 > \
                        04:04:04:04:04:04 ip 10.0.9.65 > 10.0.9.66 tcp 49152 > 443; \
                        dropped, spoofed_mac: It was.";
        assert_eq!(summary_line(&frame, "web-1"), expected);
        frame.options = vec![EnhancedPacketOption::Flags(2)];
        assert!(summary_line(&frame, "web-1").contains(" web-1 out, 311 bytes: "));
    }

    #[test]
    fn capture_arguments_become_the_api_query() {
        let arguments = Capture {
            port: "web-1".to_owned(),
            filter: vec!["tcp".to_owned(), "l4 port 443".to_owned()],
            write: None,
            count: Some(67),
            snaplen: None,
            buffer: Some(config::units::Size(1 << 20)),
            keys: None,
        };
        let expected =
            "port=web-1&filter=tcp%20l4%20port%20443&count=67&snaplen=128&buffer=1048576";
        assert_eq!(query_string(&arguments), expected);
    }
}
