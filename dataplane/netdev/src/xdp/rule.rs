//! XDP match rules for a device shared with the host, and their encoding in the program's maps.

use std::collections::BTreeMap;
use std::fmt;
use std::net::IpAddr;
use std::ops::RangeInclusive;

use derive_more::Display;
use thiserror::Error;
use zerocopy::byteorder::network_endian::{U16, U32};
use zerocopy::{Immutable, IntoBytes, transmute};

use wire::ids::{MacAddr, Vni};
use wire::ipv6::mapped;
use wire::protocol;
use wire::vlan::Vid;

/// The maximum number of MAC addresses.
pub const MAX_MACS: usize = 4096;
/// The maximum number of IP addresses, over all rules.
pub const MAX_ADDRESSES: usize = 256;
/// The maximum number of VXLAN tunnels.
pub const MAX_TUNNELS: usize = 4096;
/// The maximum number of port bitmaps. Each covers a block of 2,048 ports for one address and
/// protocol.
pub const MAX_BLOCKS: usize = 1024;

/// Selects frames for heddle. A frame is redirected if any rule matches.
///
/// Rules with an IP address match only untagged unicast frames: in a VLAN, the address belongs to
/// another host. IPv4-mapped IPv6 addresses count as IPv4 addresses.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Rule {
    /// A destination MAC address, in any VLAN.
    Mac(MacAddr),
    /// A port range on a local address.
    Ports {
        /// The destination address.
        address: IpAddr,
        /// The transport protocol.
        transport: Transport,
        /// The destination ports.
        ports: PortRange,
    },
    /// VXLAN packets (RFC 7348) with the VNI of one of heddle's networks.
    Vxlan {
        /// The destination address.
        address: IpAddr,
        /// The destination port.
        port: u16,
        /// The VNI.
        vni: Vni,
    },
    /// ESP (RFC 4303), directly on IP or in UDP to port 4500 (RFC 3948). There can be only one ESP
    /// rule per address.
    Esp {
        /// The destination address.
        address: IpAddr,
        /// The local SPIs.
        spis: SpiPrefix,
    },
    /// Restricts all other rules to frames with this IEEE 802.1Q tag, and strips the tag from
    /// redirected frames. It is used on the lower device of a VLAN device. A program can have only
    /// one VLAN rule.
    Vlan(Vid),
}

/// A protocol with ports.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Transport {
    /// TCP.
    Tcp,
    /// UDP.
    Udp,
}

/// A non-empty range of non-zero ports.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct PortRange {
    first: u16,
    last: u16,
}

impl PortRange {
    /// The range `first..=last`; `None` if it is empty or includes zero.
    pub const fn new(first: u16, last: u16) -> Option<Self> {
        if first == 0 || first > last { None } else { Some(Self { first, last }) }
    }

    /// The ports as a range.
    pub const fn ports(self) -> RangeInclusive<u16> {
        self.first..=self.last
    }
}

/// A range of SPIs with a common prefix.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Display)]
#[display("{spi:#010x}/{prefix_len}")]
pub struct SpiPrefix {
    spi: u32,
    prefix_len: u8,
}

impl SpiPrefix {
    /// The SPIs whose upper `length` bits equal those of `value`; `None` if `length` is not 1 to
    /// 32, or `value` has lower bits set.
    pub const fn new(spi: u32, prefix_len: u8) -> Option<Self> {
        if prefix_len == 0 || prefix_len > 32 {
            return None;
        }
        let prefix = Self { spi, prefix_len };
        if spi & !prefix.mask() == 0 { Some(prefix) } else { None }
    }

    /// The prefix, in the upper bits.
    pub const fn value(self) -> u32 {
        self.spi
    }

    /// The prefix length, from 1 to 32.
    pub const fn length(self) -> u8 {
        self.prefix_len
    }

    const fn mask(self) -> u32 {
        u32::MAX << (32 - self.prefix_len)
    }
}

/// Why a set of rules is invalid.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum BadRules {
    /// A MAC rule has a multicast address, whose frames must also reach the host.
    #[error("{0} is a multicast address, not a unicast MAC address")]
    GroupMac(MacAddr),
    #[error("{0} has two ESP SPI prefixes; only one is allowed")]
    TwoPrefixes(IpAddr),
    #[error("the XDP rules need {count} {what}; the maximum is {most}")]
    TooMany { what: &'static str, count: usize, most: usize },
}

/// The rules, encoded as the keys and values of each BPF map in `dataplane/xdp/rules.c`.
#[derive(Clone, PartialEq, Eq, Default)]
pub(super) struct CompiledRules {
    pub(super) rule_kinds: u32,
    pub(super) macs: BTreeMap<[u8; 8], [u8; 4]>,
    pub(super) addresses: BTreeMap<[u8; 16], [u8; size_of::<LocalAddress>()]>,
    pub(super) tunnels: BTreeMap<[u8; size_of::<Tunnel>()], [u8; 4]>,
    pub(super) ports: BTreeMap<[u8; size_of::<PortBlock>()], [u8; BITMAP_BYTES]>,
}

/// The flags of the kinds of rules that exist. The bits from [`VLAN_SHIFT`] on hold the VLAN ID of
/// a [`Rule::Vlan`], or zero.
const KIND_MACS: u32 = 1;
const KIND_ADDRESSES: u32 = 2;
const VLAN_SHIFT: u32 = 16;

/// The dummy value of entries in BPF maps that serve as sets.
const DUMMY_VALUE: [u8; 4] = [1, 0, 0, 0];

/// The placeholder VNI of the map entry that marks a UDP port as heddle's VXLAN port.
const ANY_VNI: u32 = u32::MAX;

const HAS_VXLAN_RULE: u32 = 1;
const HAS_PORT_RULE: u32 = 2;
const HAS_ESP_RULE: u32 = 4;

/// The rule kinds and the SPI prefix of one local address.
#[derive(Clone, Copy, Default, IntoBytes, Immutable)]
#[repr(C)]
struct LocalAddress {
    rule_flags: u32,
    /// ESP matches if `spi & spi_mask == spi_value`.
    spi_mask: U32,
    spi_value: U32,
}

/// The map key of a VXLAN rule.
#[derive(IntoBytes, Immutable)]
#[repr(C)]
struct Tunnel {
    address: [u8; 16],
    vni: U32,
    port: U16,
    padding: [u8; 2],
}

/// The map key of a bitmap of 2,048 ports, which has the lowest port first.
#[derive(IntoBytes, Immutable)]
#[repr(C)]
struct PortBlock {
    address: [u8; 16],
    protocol: u8,
    block_index: u8,
    padding: [u8; 2],
}

const PORTS_PER_BLOCK: u16 = 2048;
const BITMAP_BYTES: usize = PORTS_PER_BLOCK as usize / 8;

impl CompiledRules {
    pub(super) fn new<'a>(rules: impl IntoIterator<Item = &'a Rule>) -> Result<Self, BadRules> {
        let mut compiled = Self::default();
        let mut local_addrs = BTreeMap::<_, LocalAddress>::new();
        for rule in rules {
            match *rule {
                Rule::Mac(mac) if mac.is_group() => return Err(BadRules::GroupMac(mac)),
                Rule::Mac(MacAddr([a, b, c, d, e, f])) => {
                    compiled.macs.insert([a, b, c, d, e, f, 0, 0], DUMMY_VALUE);
                }
                Rule::Ports { address, transport, ports } => {
                    local_addrs.entry(mapped(address)).or_default().rule_flags |= HAS_PORT_RULE;
                    compiled.add_ports(address, transport, ports);
                }
                Rule::Vxlan { address, port, vni } => {
                    local_addrs.entry(mapped(address)).or_default().rule_flags |= HAS_VXLAN_RULE;
                    compiled.add_tunnel(address, port, vni);
                }
                Rule::Esp { address, spis } => {
                    local_addrs.entry(mapped(address)).or_default().add_esp(address, spis)?
                }
                Rule::Vlan(vid) => compiled.rule_kinds = u32::from(vid.number()) << VLAN_SHIFT,
            }
        }
        compiled.addresses =
            local_addrs.into_iter().map(|(key, local)| (key, transmute!(local))).collect();
        compiled.finalize()
    }

    fn finalize(mut self) -> Result<Self, BadRules> {
        check_limit("stations", self.macs.len(), MAX_MACS)?;
        check_limit("addresses", self.addresses.len(), MAX_ADDRESSES)?;
        let tunnels = self.tunnels.keys().filter(|key| key[16..20] != ANY_VNI.to_be_bytes());
        check_limit("VXLAN tunnels", tunnels.count(), MAX_TUNNELS)?;
        check_limit("blocks of ports", self.ports.len(), MAX_BLOCKS)?;
        let flag_if = |kind, used: bool| if used { kind } else { 0 };
        self.rule_kinds |= flag_if(KIND_MACS, !self.macs.is_empty())
            | flag_if(KIND_ADDRESSES, !self.addresses.is_empty());
        Ok(self)
    }

    fn add_tunnel(&mut self, address: IpAddr, port: u16, vni: Vni) {
        for vni in [vni.to_u32() << 8, ANY_VNI] {
            let address = mapped(address);
            let vni = U32::new(vni);
            let port = U16::new(port);
            let key = Tunnel { address, vni, port, padding: [0; 2] };
            self.tunnels.insert(transmute!(key), DUMMY_VALUE);
        }
    }

    fn add_ports(&mut self, address: IpAddr, transport: Transport, ports: PortRange) {
        let PortRange { first, last } = ports;
        let protocol = match transport {
            Transport::Tcp => protocol::TCP,
            Transport::Udp => protocol::UDP,
        };
        for number in first / PORTS_PER_BLOCK..=last / PORTS_PER_BLOCK {
            let block_index = number.to_le_bytes()[0];
            let key =
                PortBlock { address: mapped(address), protocol, block_index, padding: [0; 2] };
            let port_bitmap = self.ports.entry(transmute!(key)).or_insert([0; BITMAP_BYTES]);
            let base_port = number * PORTS_PER_BLOCK;
            for port in first.max(base_port)..=last.min(base_port + (PORTS_PER_BLOCK - 1)) {
                let bit = port - base_port;
                port_bitmap[usize::from(bit / 8)] |= 1 << (bit % 8);
            }
        }
    }
}

impl LocalAddress {
    fn add_esp(&mut self, address: IpAddr, spis: SpiPrefix) -> Result<(), BadRules> {
        let mask = U32::new(spis.mask());
        let value = U32::new(spis.spi);
        if self.rule_flags & HAS_ESP_RULE != 0 && (self.spi_mask, self.spi_value) != (mask, value) {
            return Err(BadRules::TwoPrefixes(address));
        }
        self.rule_flags |= HAS_ESP_RULE;
        self.spi_mask = mask;
        self.spi_value = value;
        Ok(())
    }
}

fn check_limit(what: &'static str, count: usize, limit: usize) -> Result<(), BadRules> {
    if count > limit { Err(BadRules::TooMany { what, count, most: limit }) } else { Ok(()) }
}

impl fmt::Display for PortRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.first == self.last {
            self.first.fmt(f)
        } else {
            write!(f, "{}-{}", self.first, self.last)
        }
    }
}

#[cfg(test)]
wire::c_header! {
    "rule_maps.h";
    const MAX_MACS, MAX_ADDRESSES, MAX_TUNNELS, MAX_BLOCKS;
    const KIND_MACS, KIND_ADDRESSES, VLAN_SHIFT;
    const HAS_VXLAN_RULE, HAS_PORT_RULE, HAS_ESP_RULE;
    const ANY_VNI, PORTS_PER_BLOCK, BITMAP_BYTES;
    struct local_address = LocalAddress { rule_flags, spi_mask, spi_value }
    struct tunnel = Tunnel { address: [U32; 4], vni, port, padding: u16 }
    struct port_block = PortBlock { address: [U32; 4], protocol, block_index, padding: u16 }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LOCAL_ADDRESS: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(192, 0, 2, 1));

    #[test]
    fn port_ranges_and_spi_prefixes_are_validated() {
        assert!(PortRange::new(0, 1).is_none() && PortRange::new(2, 1).is_none());
        assert_eq!(PortRange::new(1, 65535).unwrap().to_string(), "1-65535");
        assert!(SpiPrefix::new(0, 0).is_none() && SpiPrefix::new(0, 33).is_none());
        assert!(SpiPrefix::new(0xd000_0001, 4).is_none());
        assert_eq!(SpiPrefix::new(0xd000_0000, 4).unwrap().to_string(), "0xd0000000/4");
        assert_eq!(SpiPrefix::new(0xdead_beef, 32).unwrap().mask(), u32::MAX);
    }

    #[test]
    fn port_range_compiles_to_bitmap_blocks() {
        let ports = PortRange::new(2047, 4096).unwrap();
        let rule = Rule::Ports { address: LOCAL_ADDRESS, transport: Transport::Udp, ports };
        let compiled = CompiledRules::new([&rule]).unwrap();
        assert_eq!(compiled.rule_kinds, KIND_ADDRESSES);
        let blocks: Vec<_> = compiled.ports.iter().collect();
        assert_eq!(blocks.len(), 3);
        assert_eq!(blocks[0].0[16..], [17, 0, 0, 0]);
        assert_eq!((blocks[0].1[254], blocks[0].1[255]), (0, 0x80));
        assert_eq!(blocks[1].1, &[0xff; 256]);
        assert_eq!((blocks[2].0[17], blocks[2].1[0], blocks[2].1[1]), (2, 1, 0));
    }

    #[test]
    fn vxlan_and_esp_rules_share_one_address_entry() {
        let spis = SpiPrefix::new(0xd000_0000, 4).unwrap();
        let vni = Vni::new(0x0a_0b_0c).unwrap();
        let rules = [
            Rule::Vxlan { address: LOCAL_ADDRESS, port: 4789, vni },
            Rule::Esp { address: LOCAL_ADDRESS, spis },
            Rule::Esp { address: LOCAL_ADDRESS, spis },
        ];
        let compiled = CompiledRules::new(&rules).unwrap();
        let address_entry = compiled.addresses.values().next().unwrap();
        assert_eq!(compiled.addresses.len(), 1);
        assert_eq!(address_entry, &[5, 0, 0, 0, 0xf0, 0, 0, 0, 0xd0, 0, 0, 0]);
        let tunnel_key = compiled.tunnels.keys().next().unwrap();
        assert_eq!(tunnel_key[10..], [0xff, 0xff, 192, 0, 2, 1, 10, 11, 12, 0, 0x12, 0xb5, 0, 0]);
    }

    #[test]
    fn invalid_and_excess_rules_are_rejected() {
        let multicast_error = CompiledRules::new([&Rule::Mac(MacAddr::BROADCAST)]).err();
        assert_eq!(multicast_error, Some(BadRules::GroupMac(MacAddr::BROADCAST)));
        let esp =
            |value| Rule::Esp { address: LOCAL_ADDRESS, spis: SpiPrefix::new(value, 4).unwrap() };
        let conflict_error = CompiledRules::new([&esp(0xd000_0000), &esp(0xe000_0000)]).err();
        assert_eq!(conflict_error, Some(BadRules::TwoPrefixes(LOCAL_ADDRESS)));
        let mac_rules: Vec<_> = (0..4097).map(|n| Rule::Mac(MacAddr::from_u64(n))).collect();
        let error = CompiledRules::new(&mac_rules).err().unwrap();
        assert_eq!(error, BadRules::TooMany { what: "stations", count: 4097, most: 4096 });
        assert!(CompiledRules::new(&mac_rules[1..]).is_ok());
    }
}
