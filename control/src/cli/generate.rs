//! `heddle perf gen`: options of the traffic generator, which `heddle perf search` shares.

use std::fs::File;
use std::io::BufReader;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::thread;
use std::time::Duration;

use ::perf::document::Document;
use ::perf::generator::replay::Replay;
use ::perf::generator::{
    AddressRange, Amount, Bench, DeviceRef, Flows, Order, Plan, Rate, SendBackend, Source, Stream,
    StreamSpec, Transport, Tunnel, pktgen,
};
use ::perf::pipeline::measure;
use clap::{Args, ValueEnum};
use config::units::{BitRate, Interval, PacketRate};
use dataplane::ids::{MacAddr, Vni};
use dataplane::wire::vlan::{Marking, Tag, Vid};
use netdev::netlink::Netlink;
use netdev::netns::Netns;
use netdev::xdp::{MOUNT_POINT, Pins};

use super::lab::cancel_on_signals;
use super::perf::Output;
use super::{Failure, print};

#[derive(Debug, Args)]
pub(super) struct Generate {
    #[command(flatten)]
    devices: DeviceArgs,
    #[command(flatten)]
    stream: StreamArgs,
    /// The rate, in frames or frame bits: 100kpps, 1Gbps. Default: as fast as possible.
    #[arg(long, value_name = "RATE", value_parser = parse_rate)]
    rate: Option<Rate>,
    /// Frames per burst. Bursts are evenly spaced.
    #[arg(long, value_name = "N", default_value_t = 1)]
    burst: u64,
    /// The duration. Default: 10s.
    #[arg(long, value_name = "DURATION")]
    time: Option<Interval>,
    /// Send this many frames instead of sending for a duration.
    #[arg(long, value_name = "N", conflicts_with = "time")]
    count: Option<u64>,
    /// Send the frames of this capture (pcap or pcapng) with their original timing, or at --rate.
    #[arg(long, value_name = "FILE")]
    replay: Option<PathBuf>,
    /// Speed-up factor for the capture's timing.
    #[arg(long, value_name = "FACTOR", default_value_t = 1.0, requires = "replay")]
    speed: f64,
    #[command(flatten)]
    output: Output,
}

/// The generator's engine, devices and core.
#[derive(Debug, Args)]
pub(super) struct DeviceArgs {
    /// The transmit engine.
    #[arg(long, value_enum, default_value_t = EngineName::AfXdp)]
    engine: EngineName,
    /// The transmit device.
    #[arg(long, value_name = "DEVICE", required_if_eq_any = [("engine", "af-xdp"), ("engine", "af-packet"), ("engine", "kernel")])]
    to: Option<String>,
    /// The transmit device's network namespace, by name or path.
    #[arg(long, value_name = "NETNS")]
    to_netns: Option<PathBuf>,
    /// The receive device, on which frames are checked. The generator consumes all of its traffic
    /// during the run.
    #[arg(long, value_name = "DEVICE")]
    from: Option<String>,
    /// The receive device's network namespace, by name or path.
    #[arg(long, value_name = "NETNS")]
    from_netns: Option<PathBuf>,
    /// The core to pin the generator to. Default: the last core.
    #[arg(long, value_name = "CORE")]
    core: Option<usize>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum EngineName {
    /// heddle's generator, over AF_XDP.
    AfXdp,
    /// heddle's generator, over a packet socket. UDP bursts are sent as GSO packets, which the
    /// kernel segments.
    AfPacket,
    /// heddle's generator, into a private worker over in-memory ports. Needs no device.
    Memory,
    /// The kernel's pktgen.
    Kernel,
}

/// Contents of the generated frames.
#[derive(Debug, Args)]
pub(super) struct StreamArgs {
    /// Frame size in bytes, excluding FCS and tunnel headers: one size, weighted sizes such as
    /// 60:7,590:4,1514:1, or imix for that same mix.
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
    source_mac: Option<MacAddr>,
    /// The first destination's MAC address. Default: that of the receive device.
    #[arg(long, value_name = "MAC")]
    destination_mac: Option<MacAddr>,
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
    /// Number of flows. Flows differ in addresses and source ports.
    #[arg(long, value_name = "N", default_value_t = 1)]
    flows: u32,
    /// Flow selection: round-robin, uniform, or zipf with an optional exponent, as in zipf:1.2.
    #[arg(long, value_name = "ORDER", default_value = "round-robin", value_parser = parse_order)]
    order: Order,
    /// Frames per TCP connection, from SYN to FIN. The flow then opens a new connection.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(2..))]
    connection: Option<u32>,
    /// A VLAN tag; repeatable, outermost first.
    #[arg(long, value_name = "ID", value_parser = parse_vid)]
    vlan: Vec<Vid>,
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
    #[arg(long, value_name = "ID", value_parser = parse_vid)]
    outer_vlan: Vec<Vid>,
    /// Seed for all random choices.
    #[arg(long, value_name = "NUMBER", default_value_t = 0)]
    seed: u64,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum Protocol {
    /// UDP.
    Udp,
    /// TCP: one side of connections.
    Tcp,
    /// ICMP or ICMPv6 echo requests.
    Echo,
}

const DEFAULT_DURATION: Duration = Duration::from_secs(10);

/// How long `gen` waits for missing frames (RFC 2544, section 23).
const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);

/// A non-zero ID that distinguishes this process's frames from those of other runs.
fn run_id() -> u16 {
    let [low, high, ..] = std::process::id().to_le_bytes();
    u16::from_le_bytes([low, high]).max(1)
}

pub(super) fn run(arguments: &Generate) -> Result<(), Failure> {
    let cancel = cancel_on_signals()?;
    let Generate { devices, stream, rate, burst, output, .. } = arguments;
    let run_length = match (arguments.count, arguments.time) {
        (Some(count), _) => Amount::Frames(count),
        (None, time) => Amount::Time(time.map_or(DEFAULT_DURATION, Interval::duration)),
    };
    if devices.engine == EngineName::Kernel {
        return run_pktgen(arguments, run_length);
    }
    let source = match &arguments.replay {
        Some(path) => Source::Replay(open_replay(path, arguments.speed)?),
        None => Source::Stream(Box::new(stream.build_stream(devices)?)),
    };
    let rate = rate.and_then(|rate| rate.packets_per_second(source.mean_len()));
    let plan = Plan { rate, burst: *burst, amount: run_length };
    let run_result = devices.with_bench(source, |bench| {
        if devices.from.is_some() || devices.engine == EngineName::Memory {
            bench.set_drain_timeout(DRAIN_TIMEOUT);
        }
        bench.run(&plan, &cancel)
    })?;
    let mut document = Document::new(std::env::args().skip(1));
    document.figures = run_result.figures();
    document.seconds = run_result.seconds;
    output.print_report(&document, &run_result)
}

fn open_replay(path: &Path, speed: f64) -> Result<Replay, Failure> {
    let file_error = |error: String| Failure::wrong(format!("{}: {error}", path.display()));
    let file = File::open(path).map_err(|error| file_error(error.to_string()))?;
    Replay::read(BufReader::new(file), speed).map_err(|error| file_error(error.to_string()))
}

/// Runs the kernel's pktgen, which reports only the number of frames sent.
fn run_pktgen(arguments: &Generate, amount: Amount) -> Result<(), Failure> {
    let Generate { devices, stream, rate, .. } = arguments;
    let device = devices.to.as_deref().unwrap_or_default();
    let spec = stream.spec(devices)?;
    let rate = rate.and_then(|rate| rate.packets_per_second(spec.sizes[0].0.into()));
    let netns = open_netns(devices.to_netns.as_ref())?;
    let core = devices.core()?;
    let totals =
        netns.run(|| pktgen::run(pktgen::ROOT.as_ref(), (device, core), &spec, rate, amount));
    let totals = totals.map_err(Failure::from_error)?.map_err(Failure::from_error)?;
    print(format!("{} frames sent, {} rejected by the device", totals.frames, totals.errors))
}

impl DeviceArgs {
    /// Opens the transmit and receive ports, pins this thread to the generator's core, and runs
    /// `work`.
    pub(super) fn with_bench<T>(
        &self,
        source: Source,
        work: impl FnOnce(&mut Bench) -> T,
    ) -> Result<T, Failure> {
        let [core, worker_core] = measure::pair(self.core()?).map_err(Failure::from_error)?;
        let pin_name = format!("generator-{}", std::process::id());
        let pins = Pins::open(MOUNT_POINT, &pin_name).map_err(Failure::from_error)?;
        let mut bench = match &self.to {
            Some(device) if self.engine != EngineName::Memory => {
                let is_xdp = self.engine != EngineName::AfPacket;
                let backend = if is_xdp { SendBackend::AfXdp } else { SendBackend::PacketSocket };
                let to = open_netns(self.to_netns.as_ref())?;
                let from = open_netns(self.from_netns.as_ref())?;
                let receiver =
                    self.from.as_deref().map(|device| DeviceRef { netns: &from, device });
                Bench::between(&pins, (DeviceRef { netns: &to, device }, backend), receiver, source)
            }
            _ => Bench::in_memory(worker_core, source),
        }
        .map_err(Failure::from_error)?;
        measure::pin(core).map_err(Failure::from_error)?;
        let result = work(&mut bench);
        bench.close().map_err(Failure::from_error)?;
        pins.close().map(|()| result).map_err(Failure::from_error)
    }

    fn core(&self) -> Result<usize, Failure> {
        let last_core = || thread::available_parallelism().map(|cores| cores.get() - 1);
        self.core.map_or_else(last_core, Ok).map_err(Failure::from_error)
    }

    /// The MAC addresses of the transmit and receive devices.
    fn device_macs(&self) -> Result<[Option<MacAddr>; 2], Failure> {
        let mac_of = |device: &Option<String>, netns_path: &Option<PathBuf>| {
            let Some(device) = device else { return Ok::<_, Failure>(None) };
            let link = open_netns(netns_path.as_ref())?.run(|| Netlink::open()?.link(device));
            let link = link.map_err(Failure::from_error)?.map_err(Failure::from_error)?;
            Ok(Some(link.ok_or_else(|| Failure::wrong(format!("no device `{device}`")))?.mac))
        };
        Ok([mac_of(&self.to, &self.to_netns)?, mac_of(&self.from, &self.from_netns)?])
    }
}

fn open_netns(netns_path: Option<&PathBuf>) -> Result<Netns, Failure> {
    netns_path.map_or_else(Netns::current, Netns::open).map_err(Failure::from_error)
}

impl StreamArgs {
    pub(super) fn build_stream(&self, devices: &DeviceArgs) -> Result<Stream, Failure> {
        Stream::new(self.spec(devices)?, run_id())
            .map_err(|error| Failure::wrong(error.to_string()))
    }

    fn spec(&self, devices: &DeviceArgs) -> Result<StreamSpec, Failure> {
        let device_macs = devices.device_macs()?;
        let tunnel = self.tunnel(device_macs)?;
        // The inner frames of a tunnel do not have the devices' MAC addresses.
        let has_devices = tunnel.is_none() && devices.engine != EngineName::Memory;
        let macs = if has_devices { device_macs } else { DEFAULT_MACS.map(Some) };
        let host_range = |mac: Option<MacAddr>, address, count| {
            let mac = mac.ok_or("destination MAC unknown: use --destination-mac or --from");
            mac.map(|mac| AddressRange { mac, address, count, routed: self.routed })
        };
        let sources = host_range(self.source_mac.or(macs[0]), self.source, self.sources);
        let destinations =
            host_range(self.destination_mac.or(macs[1]), self.destination, self.destinations);
        Ok(StreamSpec {
            flows: Flows {
                sources: sources.map_err(Failure::wrong)?,
                destinations: destinations.map_err(Failure::wrong)?,
                port: self.port,
                count: self.flows,
                order: self.order,
                connection: self.connection,
            },
            transport: match self.protocol {
                Protocol::Udp => Transport::Udp,
                Protocol::Tcp => Transport::Tcp,
                Protocol::Echo => Transport::Echo,
            },
            sizes: self.size.clone(),
            tags: vlan_tags(&self.vlan),
            tunnel,
            seed: self.seed,
        })
    }

    fn tunnel(&self, [from, to]: [Option<MacAddr>; 2]) -> Result<Option<Tunnel>, Failure> {
        let (Some(vni), Some(source), Some(destination)) =
            (self.vxlan, self.outer_source, self.outer_destination)
        else {
            return Ok(None);
        };
        let peer_mac = self.outer_destination_mac.or(to);
        let peer_mac = peer_mac.ok_or_else(|| {
            Failure::wrong("outer destination MAC unknown: use --outer-destination-mac or --from")
        })?;
        Ok(Some(Tunnel {
            vni,
            macs: [from.unwrap_or_default(), peer_mac],
            addresses: [source, destination],
            port: self.outer_port,
            tags: vlan_tags(&self.outer_vlan),
        }))
    }
}

/// Locally administered MAC addresses for a source and a destination that have no device.
const DEFAULT_MACS: [MacAddr; 2] = [MacAddr([2, 0, 0, 0, 0, 1]), MacAddr([2, 0, 0, 1, 0, 1])];

fn vlan_tags(vlans: &[Vid]) -> Vec<Tag> {
    vlans.iter().map(|vid| Tag::new(*vid, Marking::NONE)).collect()
}

fn parse_vid(text: &str) -> Result<Vid, &'static str> {
    text.parse().ok().and_then(Vid::new).ok_or("expected a number from 1 to 4094")
}

fn parse_vni(text: &str) -> Result<Vni, &'static str> {
    text.parse().ok().and_then(Vni::new).ok_or("expected a number from 1 to 16777215")
}

fn parse_rate(text: &str) -> Result<Rate, &'static str> {
    let packet_rate =
        text.parse().map(|rate: PacketRate| Rate::Packets(rate.packets_per_second() as f64));
    let parse_bps = |_| text.parse().map(|rate: BitRate| Rate::Bits(rate.bits_per_second() as f64));
    packet_rate.or_else(parse_bps).map_err(|_| "expected a rate such as 100kpps or 1Gbps")
}

type Sizes = Vec<(u16, f64)>;

/// The simple IMIX: seven small frames, four medium ones and a large one.
const IMIX: &str = "60:7,590:4,1514:1";

fn parse_sizes(text: &str) -> Result<Sizes, &'static str> {
    let text = if text == "imix" { IMIX } else { text };
    let parse_size = |part: &str| {
        let (size, weight) = part.split_once(':').unwrap_or((part, "1"));
        Some((size.parse().ok()?, weight.parse().ok().filter(|weight| *weight >= 0.0)?))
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
    fn rate_size_and_order_arguments_are_parsed() {
        assert_eq!(parse_rate("100kpps"), Ok(Rate::Packets(1e5)));
        assert_eq!(parse_rate("2Gbps"), Ok(Rate::Bits(2e9)));
        assert!(parse_rate("7 per minute").is_err());
        assert_eq!(parse_sizes("67"), Ok(vec![(67, 1.0)]));
        assert_eq!(parse_sizes("imix").unwrap().len(), 3);
        assert!(["67:-1", "", "70000"].iter().all(|text| parse_sizes(text).is_err()));
        assert_eq!(parse_order("zipf:1.2"), Ok(Order::Zipf(1.2)));
        assert!(parse_order("random").is_err());
    }
}
