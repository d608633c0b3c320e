//! `heddle gen`: the traffic generator. `heddle perf search` shares the options of its devices
//! and its stream.

mod devices;
mod given;
mod hints;
mod reflect;
mod replay;
mod stream;

use std::net::IpAddr;
use std::time::Duration;

use ::perf::document::{Document, Figure, HEDDLE, Key, Note};
use ::perf::generator::pace::line_rate;
use ::perf::generator::replay::Replay;
use ::perf::generator::{Amount, Outcome, Plan, Rate, Source, Timeouts, Transport, pktgen};
use clap::Args;
use config::units::{BitRate, Interval, PacketRate};
use dataplane::ids::MacAddr;
use dataplane::wire::vlan::Tag;

use self::devices::EngineName;
pub(super) use self::devices::{DeviceArgs, last_core};
use self::hints::Traffic;
pub(super) use self::reflect::{Reflect, run_reflector};
use self::replay::ReplayArgs;
pub(super) use self::stream::{StreamArgs, random_run_id};
use super::lab::cancel_on_signals;
use super::perf::Output;
use super::{Failure, print};

#[derive(Debug, Args)]
pub(super) struct Generate {
    #[command(flatten)]
    devices: DeviceArgs,
    #[command(flatten)]
    stream: StreamArgs,
    /// The rate of each direction in frames, frame bits or percent of the link: 100kpps, 1Gbps, 50%
    /// or max. Default: max, or a replay's own timing.
    #[arg(long, value_name = "RATE", value_parser = parse_rate)]
    rate: Option<RateArg>,
    /// Frames per burst. Bursts are evenly spaced.
    #[arg(long, value_name = "N", default_value_t = 1)]
    burst: u64,
    /// The duration. Default: 10s, or the whole replay.
    #[arg(long, value_name = "DURATION")]
    time: Option<Interval>,
    /// Send this many frames instead of sending for a duration.
    #[arg(long, value_name = "N", conflicts_with = "time")]
    count: Option<u64>,
    /// Frames that arrive this long after the last one was sent are late.
    #[arg(long, value_name = "DURATION", default_value = "2s")]
    drain: Interval,
    /// After --drain, missing frames are lost when none has arrived for this long.
    #[arg(long, value_name = "DURATION", default_value = "1s")]
    late_wait: Interval,
    /// Answer each frame from the receive device, as a server would, so that both directions pass
    /// NAT and firewalls. TCP connections then have a handshake.
    #[arg(long, requires = "from", conflicts_with = "reflector")]
    both_ways: bool,
    /// The router to which the receive device sends. Default: the sender of each frame.
    #[arg(long, value_name = "ADDRESS", requires = "both_ways")]
    return_gateway: Option<IpAddr>,
    /// That router's MAC address, instead of resolving it.
    #[arg(long, value_name = "MAC", requires = "both_ways", conflicts_with = "return_gateway")]
    return_mac: Option<MacAddr>,
    #[command(flatten)]
    replay: ReplayArgs,
    #[command(flatten)]
    output: Output,
}

#[derive(Clone, Copy, PartialEq, Debug)]
pub(super) enum RateArg {
    Absolute(Rate),
    /// Percent of the link's speed, counting FCS, preamble and inter-frame gap.
    Percent(f64),
}

/// What a run sends.
struct Frames {
    source: Source,
    /// The other side of a replayed conversation.
    second_side: Option<Replay>,
    return_mac: Option<MacAddr>,
    plan: Plan,
    traffic: Traffic,
    skipped_records: Option<u64>,
}

/// The table of the report's figures and notes.
const TABLE: &str = "generator";

const DEFAULT_DURATION: Duration = Duration::from_secs(10);

pub(super) fn run(arguments: &Generate) -> Result<(), Failure> {
    let Generate { devices, rate, output, .. } = arguments;
    let is_percent = matches!(rate, Some(RateArg::Percent(_)));
    devices.given.warn_if(!is_percent, &["link_speed"], "unless --rate is in percent");
    if devices.engine == EngineName::Kernel {
        return arguments.run_pktgen();
    }
    let Frames { source, second_side, return_mac, plan, traffic, skipped_records } =
        arguments.frames()?;
    let cancel = cancel_on_signals()?;
    let mut bench = devices.open_bench(source, &cancel, |setup| {
        (setup.answers, setup.return_mac, setup.reverse_replay) =
            (arguments.both_ways, return_mac, second_side);
    })?;
    bench.set_timeouts(Timeouts::new(arguments.drain.duration(), arguments.late_wait.duration()));
    let live_rates = bench.show_live_rates();
    let outcomes = devices.on_first_core(|| bench.trials(&plan, &cancel))?;
    drop(live_rates);
    let (modes, hint) = (bench.modes(), traffic.hint(&outcomes, &bench));
    bench.close().map_err(Failure::from_error)?;
    if devices.reflector && outcomes[0].forward_lost.is_none() {
        eprintln!("warning: the reflector did not report, so the direction of any loss is unknown");
    }
    let (mut document, mut text) = report(&outcomes);
    let skipped_key = Key::new(TABLE, "capture", "skipped", HEDDLE);
    document.figures.extend(
        skipped_records.map(|count| Figure::new(skipped_key, "records", None, [count as f64])),
    );
    for line in modes.into_iter().chain(hint.map(|hint| format!("note: {hint}"))) {
        text += &format!("{line}\n");
        document.notes.push(Note { table: TABLE.to_owned(), text: line });
    }
    output.print_report(&document, &text)?;
    check_sent(&outcomes)
}

/// Fails if frames were due, and none could be sent.
fn check_sent(outcomes: &[Outcome]) -> Result<(), Failure> {
    let is_due = outcomes.iter().any(|outcome| outcome.asked > 0 && !outcome.is_interrupted);
    if !is_due || outcomes.iter().any(|outcome| outcome.sent > 0) {
        return Ok(());
    }
    Err(Failure::failed(match outcomes[0].oversized {
        0 => "no frame could be sent: check the transmit device, or lower --rate",
        _ => {
            "no frame could be sent: they exceed the transmit device's MTU, so raise it, or send shorter frames"
        }
    }))
}

impl Generate {
    fn frames(&self) -> Result<Frames, Failure> {
        if self.both_ways && self.devices.receiver()?.is_none() {
            return Err(Failure::wrong("--both-ways needs two devices"));
        }
        match self.replay.load(&self.devices, self.rate.is_some())? {
            Some(replay) => self.replayed_frames(replay),
            None => self.generated_frames(),
        }
    }

    fn generated_frames(&self) -> Result<Frames, Failure> {
        let stream = self.stream.build_stream(&self.devices)?;
        let is_tcp = stream.spec().transport == Transport::Tcp;
        self.devices.given.warn_if(is_tcp && self.both_ways, &["order"], "on TCP with --both-ways");
        let mean_len = if self.both_ways { stream.mean_answered_len() } else { stream.mean_len() };
        let (destination, tags) = self.stream.far_end();
        Ok(Frames {
            source: Source::Stream(Box::new(stream)),
            second_side: None,
            return_mac: self.return_mac(Some(destination), &tags)?,
            plan: self.plan(mean_len, mean_len, Amount::Time(DEFAULT_DURATION))?,
            traffic: if is_tcp && !self.both_ways {
                Traffic::TcpWithoutHandshake
            } else {
                Traffic::Stream
            },
            skipped_records: None,
        })
    }

    fn replayed_frames(&self, mut replay: Replay) -> Result<Frames, Failure> {
        let Self { devices, stream, .. } = self;
        let skipped_records = Some(replay.skipped().count);
        let whole = Amount::Frames(replay.frame_count());
        let plan = self.plan(replay.mean_len(), replay.mean_padded_len(), whole)?;
        let return_mac = self.return_mac(None, &replay.first_tags())?;
        let ((first, second_side), traffic) = if self.both_ways {
            (replay::address_both_ways(replay, devices, stream, return_mac)?, Traffic::Replay)
        } else {
            let traffic = replay::address_one_way(&mut replay, devices, stream)?;
            ((replay, None), traffic)
        };
        Ok(Frames {
            source: Source::Replay(first),
            second_side,
            return_mac,
            plan,
            traffic,
            skipped_records,
        })
    }

    /// The MAC address of the router at the receive device, if one is named. Without --from-address,
    /// the request is that of `host`.
    fn return_mac(&self, host: Option<IpAddr>, tags: &[Tag]) -> Result<Option<MacAddr>, Failure> {
        let Some((device, gateway)) = self.devices.receiver()?.zip(self.return_gateway) else {
            return Ok(self.return_mac);
        };
        let source = self.devices.from_address.first().copied().or(host);
        let source = source
            .ok_or_else(|| Failure::wrong("a replay with --return-gateway needs --from-address"))?;
        let advice = "note: in another VLAN, omit --return-gateway, or use --return-mac";
        device.resolve([source, gateway], tags).map(Some).inspect_err(|_| eprintln!("{advice}"))
    }

    /// The plan for frames of this mean length, without and with Ethernet's padding. `amount` is
    /// the default.
    fn plan(&self, mean_len: f64, padded_len: f64, amount: Amount) -> Result<Plan, Failure> {
        if let (Amount::Frames(available), Some(count)) = (amount, self.count)
            && count > available
        {
            eprintln!("warning: the replay has only {available} frames: raise --loops");
        }
        let rate = self.frames_per_second(mean_len, padded_len)?;
        Ok(Plan { rate, burst: self.burst, amount: self.amount().unwrap_or(amount) })
    }

    fn amount(&self) -> Option<Amount> {
        self.count.map(Amount::Frames).or(self.time.map(|time| Amount::Time(time.duration())))
    }

    /// The rate for frames of this mean length, without and with Ethernet's padding.
    fn frames_per_second(&self, mean_len: f64, padded_len: f64) -> Result<Option<f64>, Failure> {
        match self.rate {
            None => Ok(None),
            Some(RateArg::Absolute(rate)) => Ok(rate.packets_per_second(mean_len)),
            Some(RateArg::Percent(percent)) => {
                let unknown = || Failure::wrong("the link's speed is unknown: use --link-speed");
                let speed = self.devices.link_speed()?.ok_or_else(unknown)?;
                Ok(Some(line_rate(speed, padded_len) * percent / 100.0))
            }
        }
    }

    /// Runs the kernel's pktgen, which reports only the number of frames sent.
    fn run_pktgen(&self) -> Result<(), Failure> {
        let Self { devices, stream, .. } = self;
        devices.check()?;
        let unsupported = [
            "replay",
            "speed",
            "loops",
            "burst",
            "connection",
            "dscp",
            "copy",
            "seed",
            "both_ways",
            "drain",
            "late_wait",
            "json",
            "report",
        ];
        devices.given.warn_if(true, &unsupported, "with --engine kernel");
        devices.given.warn_if(true, &["from"], "with --engine kernel, except for its MAC address");
        let device = devices.sender()?.ok_or_else(|| Failure::wrong("--to is missing"))?;
        let spec = stream.spec(devices)?;
        let size = spec.sizes[0].0.into();
        let rate = self.frames_per_second(size, size)?;
        let amount = self.amount().unwrap_or(Amount::Time(DEFAULT_DURATION));
        let target = (&*device.name, devices.first_core()?);
        // A signal must not end the process before it has removed the device from pktgen.
        let cancel = cancel_on_signals()?;
        let totals = device
            .netns
            .run(|| pktgen::run_until(pktgen::ROOT.as_ref(), target, &spec, rate, amount, &cancel));
        let totals = totals.map_err(Failure::from_error)?.map_err(Failure::from_error)?;
        print(format!("{} frames sent, {} rejected by the device", totals.frames, totals.errors))
    }
}

/// The report and its text. Two directions are told apart by their workloads and by headings.
fn report(outcomes: &[Outcome]) -> (Document, String) {
    let mut document = Document::new(std::env::args().skip(1));
    document.seconds = outcomes.iter().map(|outcome| outcome.seconds).fold(0.0, f64::max);
    if let [outcome] = outcomes {
        document.figures = outcome.figures();
        return (document, outcome.to_string());
    }
    let mut text = String::new();
    for (outcome, direction) in outcomes.iter().zip(["forward", "reverse"]) {
        for mut figure in outcome.figures() {
            direction.clone_into(&mut figure.key.workload);
            document.figures.push(figure);
        }
        text += &format!("{direction}:\n{outcome}");
    }
    (document, text)
}

pub(super) fn parse_rate(text: &str) -> Result<RateArg, &'static str> {
    if let Some(percent) = text.strip_suffix('%') {
        let percent = percent.parse().ok().filter(|percent| *percent > 0.0 && *percent <= 100.0);
        return percent.map(RateArg::Percent).ok_or("expected a percentage above 0, up to 100%");
    }
    if text == "max" {
        return Ok(RateArg::Absolute(Rate::Unlimited));
    }
    let packet_rate =
        text.parse().map(|rate: PacketRate| Rate::Packets(rate.packets_per_second() as f64));
    let parse_bps = |_| text.parse().map(|rate: BitRate| Rate::Bits(rate.bits_per_second() as f64));
    let rate = packet_rate.or_else(parse_bps).map(RateArg::Absolute);
    rate.map_err(|_| "expected a rate such as 100kpps, 1Gbps, 50% or max")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rates_are_parsed() {
        assert_eq!(parse_rate("100kpps"), Ok(RateArg::Absolute(Rate::Packets(1e5))));
        assert_eq!(parse_rate("2Gbps"), Ok(RateArg::Absolute(Rate::Bits(2e9))));
        assert_eq!(parse_rate("max"), Ok(RateArg::Absolute(Rate::Unlimited)));
        assert_eq!(parse_rate("0.5%"), Ok(RateArg::Percent(0.5)));
        assert!(
            ["7 per minute", "0%", "101%", "NaN%"].iter().all(|text| parse_rate(text).is_err())
        );
    }
}
