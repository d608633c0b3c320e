//! Malformed input: a frame generator, a switch on in-memory ports that processes its frames, and
//! the entry points of the fuzz targets.

mod front_ends;
mod generator;
mod switch;
mod templates;

use std::time::Duration;

use ::switch::adjacency::PeerPaths;
use ::switch::compile;
use config::Configuration;
use dataplane::ids::PortId;
use dataplane::wire::vnet;
use model::{Desired, Inventory};
use zerocopy::{FromBytes, IntoBytes};

pub use self::switch::{PORT_COUNT, TestSwitch};
pub use front_ends::run_plugin_requests;
pub use generator::Generator;

/// A frame that enters the switch, with its metadata.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct InputFrame {
    /// The ingress port.
    pub port: PortId,
    /// Seconds since the previous frame.
    pub delay_secs: u8,
    /// The frame's virtio-net header.
    pub header: vnet::Header,
    /// The frame, from its Ethernet header on.
    pub frame: Vec<u8>,
}

/// The length of the header before each frame in a fuzz input: port, seconds, length and virtio-net
/// header.
const RECORD_HEADER_LEN: usize = 4 + vnet::HEADER_LEN;

impl InputFrame {
    /// Appends the frame to a script, the input format of the fuzz target. Panics above 65,535
    /// bytes.
    pub fn write_to(&self, script: &mut Vec<u8>) {
        let length = u16::try_from(self.frame.len()).expect("scripts hold frames of 16 bits");
        script.extend([self.port.0.to_be_bytes()[1], self.delay_secs]);
        script.extend(length.to_be_bytes());
        script.extend(self.header.as_bytes());
        script.extend(&self.frame);
    }

    /// Parses a fuzz input into frames. Any input is valid: port numbers wrap around, and the last
    /// frame may be truncated.
    pub fn parse_script(mut script: &[u8]) -> Vec<Self> {
        let mut inputs = Vec::new();
        while let Some((record, rest)) = script.split_at_checked(RECORD_HEADER_LEN) {
            let length = usize::from(u16::from_be_bytes([record[2], record[3]])).min(rest.len());
            let header = vnet::Header::read_from_bytes(&record[4..]).unwrap_or_default();
            let port = PortId(u16::from(record[0]) % PORT_COUNT);
            inputs.push(Self {
                port,
                delay_secs: record[1],
                header,
                frame: rest[..length].to_vec(),
            });
            script = &rest[length..];
        }
        inputs
    }
}

/// The fuzz target `frame`: injects the frames of a script into a switch, and checks that no buffer
/// leaks and every frame is counted.
pub fn run_frames(script: &[u8]) {
    let mut switch = TestSwitch::create();
    switch.inject(&InputFrame::parse_script(script));
    assert_eq!(switch.check_accounting(), Ok(()));
}

/// The fuzz target `message`, for key exchange messages.
pub use keys::fuzz::listen as run_key_exchange;

/// The fuzz target `names`, for DNS messages.
pub use protocols::dns::fuzz::ask as run_dns;

/// The fuzz targets `datagram` and `request`, for gossip datagrams and cluster requests.
pub use cluster::fuzz::{hear as run_gossip, serve as run_cluster_requests};

/// The fuzz target `config`: parses a configuration, and compiles a valid one into tables. The
/// error for an invalid one must name the file.
pub fn run_config(text: &str) {
    match Configuration::parse(text, "fuzz.toml") {
        Ok(config) => {
            let (desired, _) = Desired::of(&config, &[]);
            if let Ok(plan) = Inventory::default().plan_all(&desired, Duration::ZERO) {
                compile::compile_all(plan.next.objects(), &PeerPaths::default(), 67);
            }
        }
        Err(report) => assert!(report.to_string().contains("fuzz.toml")),
    }
}

/// SplitMix64 (Steele, Lea, Flood 2014), a deterministic random number generator that accepts any
/// seed.
#[derive(Debug, Clone)]
pub struct Random(u64);

impl Random {
    /// Seeds a generator.
    pub fn new(seed: u64) -> Self {
        Self(seed)
    }

    /// The next 64 bits.
    pub fn next_u64(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }

    /// A number below `limit`, which must not be zero.
    pub fn below(&mut self, limit: usize) -> usize {
        let product = u128::from(self.next_u64()) * limit as u128;
        usize::try_from(product >> 64).unwrap_or(0)
    }

    /// A random element of a non-empty slice.
    pub fn choose<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.below(choices.len())]
    }

    /// A random byte.
    pub fn byte(&mut self) -> u8 {
        self.next_u64().to_be_bytes()[0]
    }

    /// A random 16-bit word.
    pub fn next_u16(&mut self) -> u16 {
        let [a, b, ..] = self.next_u64().to_be_bytes();
        u16::from_be_bytes([a, b])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frames_round_trip_through_the_fuzz_input_encoding() {
        let mut generator = Generator::new(67);
        let fits_u16_len = |input: &InputFrame| input.frame.len() <= usize::from(u16::MAX);
        let inputs = std::iter::repeat_with(|| generator.next_frame()).filter(fits_u16_len);
        let inputs: Vec<_> = inputs.take(257).collect();
        let mut script = Vec::new();
        inputs.iter().for_each(|input| input.write_to(&mut script));
        assert_eq!(InputFrame::parse_script(&script), inputs);
        assert_eq!(InputFrame::parse_script(&[7; RECORD_HEADER_LEN - 1]), []);
    }

    #[test]
    fn random_numbers_cover_their_whole_range() {
        let mut random = Random::new(0);
        let mut seen = [false; 67];
        (0..10_000).for_each(|_| seen[random.below(67)] = true);
        assert!(seen.iter().all(|&seen| seen));
    }
}
