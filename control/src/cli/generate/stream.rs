//! The options that describe generated frames.

use std::hash::{BuildHasher, RandomState};
use std::net::IpAddr;

use ::perf::generator::stream::StreamSpecError;
use ::perf::generator::{
    ANSWER_RUN, AddressRange, Flows, Order, Stream, StreamSpec, Transport, Tunnel,
};
use clap::{Args, ValueEnum};
use config::Dscp;
use dataplane::ids::{MacAddr, Vni};
use dataplane::wire::vlan::{Marking, Tag, Vid};
use dataplane::wire::{ethernet, ipv4, ipv6};

use super::devices::{DeviceArgs, EngineName};
use crate::cli::Failure;

/// Contents of the generated frames.
#[derive(Debug, Args)]
pub(in crate::cli) struct StreamArgs {
    /// Frame size in bytes, excluding FCS and tunnel headers: one size, weighted sizes such as
    /// 60:7,590:4,1514:1, or imix for that same mix. The default grows if the headers need it.
    #[arg(long, value_name = "SIZES", default_value = "64", value_parser = parse_sizes)]
    size: Sizes,
    /// The protocol above IP.
    #[arg(long, value_enum, default_value_t = Protocol::Udp)]
    protocol: Protocol,
    /// The first source address.
    #[arg(long, value_name = "ADDRESS", default_value = "198.18.0.1")]
    source: IpAddr,
    /// The first destination address.
    #[arg(long, value_name = "ADDRESS", default_value = "198.19.0.1")]
    destination: IpAddr,
    /// The first source's MAC address. Default: that of the transmit device.
    #[arg(long, value_name = "MAC")]
    pub(super) source_mac: Option<MacAddr>,
    /// The first destination's MAC address. Default: that of the receive device, or of a multicast
    /// group.
    #[arg(long, value_name = "MAC")]
    pub(super) destination_mac: Option<MacAddr>,
    /// Number of sources, at consecutive addresses.
    #[arg(long, value_name = "N", default_value_t = 1)]
    sources: u32,
    /// Number of destinations, at consecutive addresses.
    #[arg(long, value_name = "N", default_value_t = 1)]
    destinations: u32,
    /// Use one MAC address for all sources and one for all destinations, as behind a router.
    #[arg(long)]
    routed: bool,
    /// The destination port.
    #[arg(long, value_name = "PORT", default_value_t = 9)]
    port: u16,
    /// Number of flows. Flows differ in addresses and source ports. Default: enough for all
    /// sources, destinations and cores.
    #[arg(long, value_name = "N")]
    flows: Option<u32>,
    /// Flow selection: round-robin, uniform, or zipf with an optional exponent, as in zipf:1.2.
    #[arg(long, value_name = "ORDER", default_value = "round-robin", value_parser = parse_order)]
    order: Order,
    /// Frames per TCP connection, from SYN to FIN. The flow then opens a new connection.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(2..))]
    connection: Option<u32>,
    /// The DSCP of the frames, and of their tunnel: 0 to 63, or a name such as ef or af41.
    #[arg(long, value_name = "DSCP")]
    dscp: Option<Dscp>,
    /// A VLAN tag; repeatable, outermost first. ad:100 is an 802.1ad tag.
    #[arg(long, value_name = "ID", value_parser = parse_tag)]
    vlan: Vec<Tag>,
    /// Encapsulate the frames in VXLAN with this VNI.
    #[arg(long, value_name = "VNI", value_parser = parse_vni, requires_all = ["outer_source", "outer_destination"])]
    vxlan: Option<Vni>,
    /// The tunnel's source address.
    #[arg(long, value_name = "ADDRESS")]
    outer_source: Option<IpAddr>,
    /// The tunnel's destination address.
    #[arg(long, value_name = "ADDRESS")]
    outer_destination: Option<IpAddr>,
    /// The outer destination MAC address. Default: that of the receive device.
    #[arg(long, value_name = "MAC")]
    outer_destination_mac: Option<MacAddr>,
    /// The tunnel's UDP destination port.
    #[arg(long, value_name = "PORT", default_value_t = 4789)]
    outer_port: u16,
    /// A VLAN tag of the outer frame.
    #[arg(long, value_name = "ID", value_parser = parse_tag)]
    outer_vlan: Vec<Tag>,
    /// Seed for all random choices.
    #[arg(long, value_name = "NUMBER", default_value_t = 0)]
    seed: u64,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum Protocol {
    /// UDP.
    Udp,
    /// TCP. Connections have a handshake only with --both-ways.
    Tcp,
    /// ICMP or ICMPv6 echo requests.
    Echo,
}

/// The most flows. Each takes about 20 bytes of memory.
const MAX_FLOWS: u32 = 1 << 27;

/// The options of the outer headers.
const TUNNEL_OPTIONS: [&str; 5] =
    ["outer_source", "outer_destination", "outer_destination_mac", "outer_port", "outer_vlan"];

impl StreamArgs {
    pub(in crate::cli) fn build_stream(&self, devices: &DeviceArgs) -> Result<Stream, Failure> {
        let (spec, run) = (self.spec(devices)?, random_run_id());
        let stream = match Stream::new(spec.clone(), run) {
            Err(StreamSpecError::TooShort { least, .. }) if !devices.given.contains("size") => {
                let sizes = vec![(u16::try_from(least).unwrap_or(u16::MAX), 1.0)];
                Stream::new(StreamSpec { sizes, ..spec }, run)
            }
            result => result,
        };
        Ok(stream.map_err(|error| Failure::wrong(error.to_string()))?.with_dscp(self.dscp()))
    }

    /// Warns that a command without --both-ways cannot pass a stateful device with TCP.
    pub(in crate::cli) fn warn_about_handshakes(&self) {
        if matches!(self.protocol, Protocol::Tcp) {
            eprintln!(
                "warning: this command sends TCP without a handshake, which a stateful firewall or NAT drops: \
                 use UDP for such a device, or `heddle gen --both-ways`"
            );
        }
    }

    pub(in crate::cli) fn dscp(&self) -> u8 {
        self.dscp.map_or(0, |dscp| dscp.0.number())
    }

    pub(in crate::cli) fn spec(&self, devices: &DeviceArgs) -> Result<StreamSpec, Failure> {
        let given = &devices.given;
        given.warn_if(self.vxlan.is_none(), &TUNNEL_OPTIONS, "without --vxlan");
        given.warn_if(matches!(self.protocol, Protocol::Echo), &["port"], "with --protocol echo");
        let device_macs = devices.macs()?;
        let tunnel = self.tunnel(devices, device_macs)?;
        // The inner frames of a tunnel do not have the devices' MAC addresses.
        let has_devices = tunnel.is_none() && devices.engine != EngineName::Memory;
        let macs = if has_devices { device_macs } else { DEFAULT_MACS.map(Some) };
        let next_hop = if has_devices { self.next_hop(devices)? } else { None };
        Ok(StreamSpec {
            flows: self.flows(
                devices,
                [macs[0], next_hop.or(group_mac(self.destination)).or(macs[1])],
                next_hop.is_some(),
            )?,
            transport: match self.protocol {
                Protocol::Udp => Transport::Udp,
                Protocol::Tcp => Transport::Tcp,
                Protocol::Echo => Transport::Echo,
            },
            sizes: self.size.clone(),
            tags: self.vlan.clone(),
            tunnel,
            seed: self.seed,
        })
    }

    /// The outermost destination address and VLAN tags.
    pub(super) fn far_end(&self) -> (IpAddr, Vec<Tag>) {
        match self.vxlan.and(self.outer_destination) {
            Some(address) => (address, self.outer_vlan.clone()),
            None => (self.destination, self.vlan.clone()),
        }
    }

    /// Resolves the gateway, or else the reflector.
    fn next_hop(&self, devices: &DeviceArgs) -> Result<Option<MacAddr>, Failure> {
        let is_on_link = devices.reflector && self.destination_mac.is_none();
        let target = devices.gateway.or(is_on_link.then_some(self.destination));
        resolve(devices, self.source, target, &self.vlan)
    }

    /// `has_next_hop` says that all destinations are behind the second MAC address.
    fn flows(
        &self,
        devices: &DeviceArgs,
        default_macs: [Option<MacAddr>; 2],
        has_next_hop: bool,
    ) -> Result<Flows, Failure> {
        let host_range = |mac: Option<MacAddr>, address, count, routed| {
            let unknown = "destination MAC unknown: use --destination-mac, --gateway or --from";
            let mac = mac.ok_or_else(|| Failure::wrong(unknown))?;
            Ok::<_, Failure>(AddressRange { mac, address, count, routed })
        };
        let source_mac = self.source_mac.or(default_macs[0]);
        let destination_mac = self.destination_mac.or(default_macs[1]);
        let is_routed = self.routed || has_next_hop || devices.reflector;
        let mut flows = Flows {
            sources: host_range(source_mac, self.source, self.sources, self.routed)?,
            destinations: host_range(
                destination_mac,
                self.destination,
                self.destinations,
                is_routed,
            )?,
            port: self.port,
            count: self.flow_count(devices)?,
            order: self.order,
            connection: self.connection,
        };
        self.separate_macs(&mut flows, devices.macs()?);
        if u64::from(flows.count) > flows.max_distinct() && flows.sources.count > 0 {
            let count = flows.max_distinct();
            eprintln!(
                "warning: the source ports suffice for {count} flows; others may repeat them"
            );
        }
        Ok(flows)
    }

    /// A card's MAC address is often one above that of its other port, so a range that starts at
    /// one would contain the other. Such a range moves to locally administered addresses.
    fn separate_macs(&self, flows: &mut Flows, [sender, receiver]: [Option<MacAddr>; 2]) {
        let Flows { sources, destinations, .. } = flows;
        let relocate =
            |range: &mut AddressRange, other: AddressRange, card: Option<MacAddr>, prefix| {
                let card = card
                    .filter(|mac| *mac != range.mac)
                    .map(|mac| AddressRange::one(mac, range.address));
                let collides =
                    [other].iter().chain(&card).any(|other| range.shares_mac_with(other));
                if collides && range.count > 1 && !range.routed {
                    range.mac = MacAddr([prefix, range.mac.0[4], range.mac.0[5], 0, 0, 0]);
                }
            };
        if self.source_mac.is_none() {
            relocate(sources, *destinations, receiver, 0x06);
        }
        if self.destination_mac.is_none() {
            relocate(destinations, *sources, sender, 0x0a);
        }
        if sources.shares_mac_with(destinations) && sender != receiver {
            eprintln!(
                "warning: a source has the MAC address of a destination, so a switch drops frames: \
                 choose another --source-mac, or add --routed"
            );
        }
    }

    fn flow_count(&self, devices: &DeviceArgs) -> Result<u32, Failure> {
        let hosts = self.sources.max(self.destinations);
        let cores = u32::try_from(devices.core_count()).unwrap_or(u32::MAX);
        let count = self.flows.unwrap_or(hosts.max(cores));
        if count > MAX_FLOWS {
            return Err(Failure::wrong(format!("the maximum is {MAX_FLOWS} flows: lower --flows")));
        }
        if (1..hosts).contains(&count) {
            eprintln!(
                "warning: {count} flows use only {count} of {hosts} addresses: raise --flows"
            );
        }
        Ok(count)
    }

    fn tunnel(
        &self,
        devices: &DeviceArgs,
        [from, to]: [Option<MacAddr>; 2],
    ) -> Result<Option<Tunnel>, Failure> {
        let (Some(vni), Some(source), Some(destination)) =
            (self.vxlan, self.outer_source, self.outer_destination)
        else {
            return Ok(None);
        };
        let gateway = resolve(devices, source, devices.gateway, &self.outer_vlan)?;
        let peer_mac = self.outer_destination_mac.or(gateway).or(to).ok_or_else(|| {
            Failure::wrong(
                "outer destination MAC unknown: use --outer-destination-mac, --gateway or --from",
            )
        })?;
        Ok(Some(Tunnel {
            vni,
            macs: [from.unwrap_or_default(), peer_mac],
            addresses: [source, destination],
            port: self.outer_port,
            tags: self.outer_vlan.clone(),
        }))
    }
}

fn resolve(
    devices: &DeviceArgs,
    source: IpAddr,
    target: Option<IpAddr>,
    vlans: &[Tag],
) -> Result<Option<MacAddr>, Failure> {
    let Some((device, target)) = devices.sender()?.zip(target) else { return Ok(None) };
    device.resolve([*devices.to_address.first().unwrap_or(&source), target], vlans).map(Some)
}

/// An ID that distinguishes this stream's frames from those of other generators. It is neither 0
/// nor, with [`ANSWER_RUN`], 0xffff, which a checksum does not tell apart.
pub(in crate::cli) fn random_run_id() -> u16 {
    let [low, high, ..] = RandomState::new().hash_one(()).to_le_bytes();
    u16::from_le_bytes([low, high]) % (ANSWER_RUN - 2) + 1
}

/// Locally administered MAC addresses for a source and a destination that have no device.
const DEFAULT_MACS: [MacAddr; 2] = [MacAddr([2, 0, 0, 0, 0, 1]), MacAddr([2, 0, 0, 1, 0, 1])];

fn parse_tag(text: &str) -> Result<Tag, &'static str> {
    let (protocol, number) = text
        .strip_prefix("ad:")
        .map_or((ethernet::VLAN, text), |number| (ethernet::SERVICE_VLAN, number));
    let vid = number.parse().ok().and_then(Vid::new);
    let vid = vid.ok_or("expected a number from 1 to 4094, or ad:NUMBER")?;
    Ok(Tag { protocol, ..Tag::new(vid, Marking::NONE) })
}

/// The MAC address of a multicast group; `None` for other addresses.
fn group_mac(address: IpAddr) -> Option<MacAddr> {
    address.is_multicast().then(|| match address {
        IpAddr::V4(group) => ipv4::multicast_mac(group),
        IpAddr::V6(group) => ipv6::multicast_mac(group),
    })
}

fn parse_vni(text: &str) -> Result<Vni, &'static str> {
    text.parse().ok().and_then(Vni::new).ok_or("expected a number from 1 to 16777215")
}

type Sizes = Vec<(u16, f64)>;

/// The simple IMIX: seven small frames, four medium ones and a large one.
const IMIX: &str = "60:7,590:4,1514:1";

fn parse_sizes(text: &str) -> Result<Sizes, &'static str> {
    let text = if text == "imix" { IMIX } else { text };
    let parse_size = |part: &str| {
        let (size, weight) = part.split_once(':').unwrap_or((part, "1"));
        Some((
            size.parse().ok()?,
            weight.parse().ok().filter(|weight| (0.0..f64::INFINITY).contains(weight))?,
        ))
    };
    let sizes: Option<_> = text.split(',').map(parse_size).collect();
    sizes.ok_or("expected sizes such as 64 or 60:7,590:4,1514:1")
}

fn parse_order(text: &str) -> Result<Order, &'static str> {
    let order = match text {
        "round-robin" => Some(Order::RoundRobin),
        "uniform" => Some(Order::Uniform),
        "zipf" => Some(Order::Zipf(1.0)),
        _ => text.strip_prefix("zipf:").and_then(|exponent| exponent.parse().ok()).map(Order::Zipf),
    };
    order.ok_or("expected round-robin, uniform, zipf or zipf:1.2")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn size_and_order_arguments_are_parsed() {
        assert_eq!(parse_sizes("67"), Ok(vec![(67, 1.0)]));
        assert_eq!(parse_sizes("imix").unwrap().len(), 3);
        assert!(["67:-1", "", "70000"].iter().all(|text| parse_sizes(text).is_err()));
        assert_eq!(parse_order("zipf:1.2"), Ok(Order::Zipf(1.2)));
        assert!(parse_order("random").is_err());
    }
}
