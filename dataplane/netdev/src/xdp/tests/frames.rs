//! Test frames of every kind that the rules match, intact and damaged.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::{Index, select};

use wire::ids::MacAddr;
use wire::{ethernet, protocol};

/// A MAC address that some rules match.
pub(super) const ENDPOINT_MAC: MacAddr = MacAddr([2, 0, 0, 0, 0, 1]);
/// The device's own MAC address.
pub(super) const HOST_MAC: MacAddr = MacAddr([2, 0, 0, 0, 0, 2]);
/// Local addresses that some rules match.
pub(super) const LOCAL_ADDRESSES: [IpAddr; 2] = [
    IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1)),
    IpAddr::V6(Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1)),
];
/// The last byte of the peer's addresses, which are in the subnets of the local ones.
const PEER_LAST_OCTET: u8 = 9;

/// The description of a test frame, with optional truncation and bit flips.
#[derive(Clone, Debug)]
pub(super) struct FrameSpec {
    pub(super) destination: MacAddr,
    /// The TPID and the TCI of each VLAN tag.
    pub(super) tags: Vec<(u16, u16)>,
    pub(super) network: Network,
    pub(super) padding: usize,
    pub(super) truncation: Option<Index>,
    pub(super) bit_flips: Vec<(Index, u8)>,
}

#[derive(Clone, Debug)]
pub(super) enum Network {
    Ipv4 { destination: u8, option_words: u8, fragment: u16, id: u16, transport: Transport },
    Ipv6 { destination: u8, extensions: Vec<Extension>, transport: Transport },
    Other(u16),
}

#[derive(Clone, Debug)]
pub(super) enum Extension {
    Options { kind: u8, length: u8 },
    Routing { segments_left: u8 },
    Fragment { offset_more: u16, id: u8 },
}

#[derive(Clone, Debug)]
pub(super) enum Transport {
    Udp { port: u16, wrong_length: Option<u16>, payload: Payload },
    Tcp { port: u16 },
    Esp { spi: u32 },
    IcmpError { is_v4: bool, kind: u8, quoted_source: u8, fragment: u8, protocol: u8, port: u16 },
    Other(u8),
}

#[derive(Clone, Debug)]
pub(super) enum Payload {
    Vxlan { flags: u8, vni: u32 },
    Spi(u32),
    Bytes(Vec<u8>),
}

impl FrameSpec {
    /// A valid UDP datagram.
    pub(super) fn udp(family: usize, port: u16, payload: Payload) -> Self {
        Self::with_l4(family, Transport::Udp { port, wrong_length: None, payload })
    }

    /// A valid packet with this transport header. `family` is 0 for IPv4 and 1 for IPv6.
    pub(super) fn with_l4(family: usize, transport: Transport) -> Self {
        let network = match family {
            0 => Network::Ipv4 { destination: 1, option_words: 0, fragment: 0, id: 0, transport },
            _ => Network::Ipv6 { destination: 1, extensions: vec![], transport },
        };
        let (tags, bit_flips) = (vec![], vec![]);
        Self { destination: HOST_MAC, tags, network, padding: 0, truncation: None, bit_flips }
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        let mut frame = [self.destination.0, [2, 0, 0, 0, 0, 9]].concat();
        let tags = self.tags.iter().flat_map(|&(ethertype, control)| [ethertype, control]);
        frame.extend(tags.flat_map(u16::to_be_bytes));
        self.network.write(&mut frame);
        frame.extend(std::iter::repeat_n(0, self.padding));
        for (index, bits) in &self.bit_flips {
            let index = index.index(frame.len());
            frame[index] ^= bits;
        }
        let length = self.truncation.map_or(frame.len(), |end| end.index(frame.len()));
        // BPF_PROG_TEST_RUN needs at least an Ethernet header.
        frame.truncate(length.max(ethernet::HEADER_LEN));
        frame
    }
}

impl Network {
    fn write(&self, frame: &mut Vec<u8>) {
        match self {
            Self::Other(ethertype) => frame.extend(ethertype.to_be_bytes()),
            Self::Ipv4 { destination, option_words, fragment, id, transport } => {
                let (body, next) = transport.encode();
                let header_len = 20 + 4 * usize::from(*option_words);
                frame.extend(ethernet::IPV4.to_be_bytes());
                frame.extend([0x45 + option_words, 0]);
                frame.extend(u16::try_from(header_len + body.len()).unwrap().to_be_bytes());
                frame.extend([id.to_be_bytes(), fragment.to_be_bytes()].concat());
                frame.extend([64, next, 0, 0]);
                frame.extend(address_pair(0, [PEER_LAST_OCTET, *destination]));
                frame.extend(std::iter::repeat_n(1, header_len - 20));
                frame.extend(body);
            }
            Self::Ipv6 { destination, extensions, transport } => {
                let (mut body, mut next) = transport.encode();
                for extension in extensions.iter().rev() {
                    let (mut header, kind) = extension.encode(next);
                    header.extend(body);
                    (body, next) = (header, kind);
                }
                frame.extend(ethernet::IPV6.to_be_bytes());
                frame.extend([0x60, 0, 0, 0]);
                frame.extend(u16::try_from(body.len()).unwrap().to_be_bytes());
                frame.extend([next, 64]);
                frame.extend(address_pair(1, [PEER_LAST_OCTET, *destination]));
                frame.extend(body);
            }
        }
    }
}

impl Extension {
    fn encode(&self, next: u8) -> (Vec<u8>, u8) {
        match *self {
            Self::Options { kind, length } => {
                let mut header = vec![next, length];
                header.resize(8 + 8 * usize::from(length), 0);
                (header, kind)
            }
            Self::Routing { segments_left } => {
                (vec![next, 0, 4, segments_left, 0, 0, 0, 0], protocol::ROUTING)
            }
            Self::Fragment { offset_more, id } => {
                let [high, low] = offset_more.to_be_bytes();
                (vec![next, 0, high, low, 0, 0, 0, id], protocol::FRAGMENT)
            }
        }
    }
}

impl Transport {
    fn encode(&self) -> (Vec<u8>, u8) {
        match self {
            Self::Udp { port, wrong_length, payload } => {
                let payload = payload.encode();
                let length = wrong_length.unwrap_or(u16::try_from(8 + payload.len()).unwrap());
                let header = [40_000, *port, length, 0].map(u16::to_be_bytes);
                ([header.concat(), payload].concat(), protocol::UDP)
            }
            Self::Tcp { port } => {
                let header = [40_000, *port, 0, 1, 0, 0, 0x5002, 0xffff, 0, 0];
                (header.map(u16::to_be_bytes).concat(), protocol::TCP)
            }
            Self::Esp { spi } => (Payload::Spi(*spi).encode(), protocol::ESP),
            Self::IcmpError { is_v4, kind, quoted_source, fragment, protocol, port } => {
                let mut icmp = vec![*kind, 0, 0, 0, 0, 0, 0, 0];
                let addresses =
                    address_pair(usize::from(!is_v4), [*quoted_source, PEER_LAST_OCTET]);
                if *is_v4 {
                    icmp.extend([0x46, 0, 0, 28, 0, 0, 0, *fragment, 64, *protocol, 0, 0]);
                    icmp.extend([addresses, vec![1; 4]].concat());
                } else {
                    icmp.extend([0x60, 0, 0, 0, 0, 8, *protocol, 64]);
                    icmp.extend(addresses);
                }
                icmp.extend([port.to_be_bytes(), [0x9c, 0x40]].concat());
                (icmp, if *is_v4 { protocol::ICMP } else { protocol::ICMPV6 })
            }
            Self::Other(next) => (vec![0; 8], *next),
        }
    }
}

impl Payload {
    fn encode(&self) -> Vec<u8> {
        match self {
            Self::Vxlan { flags, vni } => {
                [[*flags, 0, 0, 0], (vni << 8 | 0x5a).to_be_bytes()].concat()
            }
            Self::Spi(spi) => [spi.to_be_bytes(), [0, 0, 0, 1]].concat(),
            Self::Bytes(bytes) => bytes.clone(),
        }
    }
}

/// The source and the destination address in the subnet of a local address, given their last bytes.
fn address_pair(family: usize, last_octets: [u8; 2]) -> Vec<u8> {
    let prefix = match LOCAL_ADDRESSES[family] {
        IpAddr::V4(v4) => v4.octets()[..3].to_vec(),
        IpAddr::V6(v6) => v6.octets()[..15].to_vec(),
    };
    last_octets.map(|last| [&prefix[..], &[last]].concat()).concat()
}

/// Generates mostly frames that a rule can match, some of them corrupted, and occasionally random
/// bytes.
pub(super) fn any_frame() -> impl Strategy<Value = Vec<u8>> {
    prop_oneof![
        15 => any_spec().prop_map(|spec| spec.encode()),
        1 => vec(any::<u8>(), 14..150),
    ]
}

fn any_spec() -> impl Strategy<Value = FrameSpec> {
    let destination = select(vec![HOST_MAC, HOST_MAC, HOST_MAC, ENDPOINT_MAC, MacAddr::BROADCAST]);
    let tag = (select(vec![ethernet::VLAN, ethernet::SERVICE_VLAN]), select(vec![0, 0xa000, 0x2a]));
    let tags = prop_oneof![3 => Just(vec![]), 1 => vec(tag, 0..4)];
    let truncation = prop_oneof![6 => Just(None), 1 => any::<Index>().prop_map(Some)];
    let flips = prop_oneof![6 => Just(vec![]), 1 => vec((any::<Index>(), any::<u8>()), 1..4)];
    (destination, tags, any_network(), 0..20_usize, truncation, flips).prop_map(|parts| {
        let (destination, tags, network, padding, truncation, bit_flips) = parts;
        FrameSpec { destination, tags, network, padding, truncation, bit_flips }
    })
}

fn any_network() -> impl Strategy<Value = Network> {
    // Unfragmented packets, and first, middle and last fragments.
    let fragment = select(vec![0, 0, 0, 0x4000, 0x2000, 0x2000, 0x2001, 0x0001, 0x00ff]);
    let ipv4 = (1..3_u8, 0..11_u8, fragment, 0..3_u16, any_transport()).prop_map(|parts| {
        let (destination, option_words, fragment, id, transport) = parts;
        Network::Ipv4 { destination, option_words, fragment, id, transport }
    });
    let extensions = prop_oneof![1 => Just(vec![]), 1 => vec(any_extension(), 0..9)];
    let ipv6 =
        (1..3_u8, extensions, any_transport()).prop_map(|(destination, extensions, transport)| {
            Network::Ipv6 { destination, extensions, transport }
        });
    let non_ip = select(vec![ethernet::ARP, 0x05dc, 0x86dc]).prop_map(Network::Other);
    prop_oneof![8 => ipv4, 8 => ipv6, 1 => non_ip]
}

fn any_extension() -> impl Strategy<Value = Extension> {
    let next_header = select(vec![protocol::HOP_BY_HOP, protocol::DESTINATION_OPTIONS]);
    let options = (next_header, prop_oneof![7 => 0..3_u8, 1 => 40..48_u8])
        .prop_map(|(kind, length)| Extension::Options { kind, length });
    let routing = (0..2_u8).prop_map(|segments_left| Extension::Routing { segments_left });
    let fragment = (select(vec![0, 1, 1, 8, 9, 0xfff8]), 0..3_u8)
        .prop_map(|(offset_more, id)| Extension::Fragment { offset_more, id });
    prop_oneof![2 => options, 1 => routing, 2 => fragment]
}

fn any_transport() -> impl Strategy<Value = Transport> {
    let any_port =
        || select(vec![53, 443, 2039, 2040, 2047, 2048, 2060, 2061, 4500, 4789, 65535, 0]);
    let wrong_length = prop_oneof![6 => Just(None), 1 => any::<u16>().prop_map(Some), 1 => (0..20_u16).prop_map(Some)];
    let udp = (any_port(), wrong_length, any_payload())
        .prop_map(|(port, wrong_length, payload)| Transport::Udp { port, wrong_length, payload });
    let tcp = any_port().prop_map(|port| Transport::Tcp { port });
    let esp = any_spi().prop_map(|spi| Transport::Esp { spi });
    let icmp_type = select(vec![1, 2, 3, 5, 8, 11, 12, 128, 133]);
    let protocol = select(vec![protocol::TCP, protocol::UDP, protocol::ICMP]);
    let icmp_error =
        (any::<bool>(), icmp_type, 1..3_u8, 0..2_u8, protocol, any_port()).prop_map(|parts| {
            let (is_v4, kind, quoted_source, fragment, protocol, port) = parts;
            Transport::IcmpError { is_v4, kind, quoted_source, fragment, protocol, port }
        });
    let other_protocol = select(vec![1, 51, 58, 59]).prop_map(Transport::Other);
    prop_oneof![6 => udp, 2 => tcp, 2 => esp, 4 => icmp_error, 1 => other_protocol]
}

fn any_payload() -> impl Strategy<Value = Payload> {
    let flags = prop_oneof![3 => Just(8), 1 => any::<u8>()];
    prop_oneof![
        2 => (flags, 6..9_u32).prop_map(|(flags, vni)| Payload::Vxlan { flags, vni }),
        2 => any_spi().prop_map(Payload::Spi),
        1 => vec(any::<u8>(), 0..12).prop_map(Payload::Bytes),
    ]
}

fn any_spi() -> impl Strategy<Value = u32> {
    prop_oneof![Just(0), Just(0xd000_0001), Just(0xdfff_ffff), Just(0xe000_0000), any::<u32>()]
}
