//! Noisy-neighbour benchmark: the share of TCP throughput that two containers lose while a third
//! floods heddle.
//!
//! Generating frames takes CPU time, as any other program could. The baseline is therefore the
//! throughput while the same frames are sent to the flooding container's loopback device.

use std::net::{IpAddr, Ipv4Addr};
use std::thread;
use std::time::Duration;

use dataplane::ids::MacAddr;
use netdev::netlink;

use super::Comparison;
use super::table::{Reading, Table};
use crate::document::{Better, HEDDLE};
use crate::headers::udp_frame;
use crate::lab::host::{Container, Lab};
use crate::lab::network::{self, DEVICE, Kind};
use crate::lab::peers::{Heddle, NETWORK, Testbed};
use crate::lab::traffic::inject::Injector;
use crate::lab::traffic::tcp::{self, Bulk};
use crate::lab::{Error, Result};
use crate::pipeline::traffic::Random;
use crate::spread::Spread;
use crate::threads::join;

/// The maximum throughput loss of the other containers while the flooding one has [`RATE_LIMITS`],
/// in percent.
const MAX_LOSS_PERCENT: f64 = 25.0;
const RATE_LIMITS: &str = "limits = { rate = [\"1Gbps\", \"20kpps\"] }\n";
/// The number of samples per round when the flooder is rate-limited. On few cores, consecutive
/// samples differ by up to 50 %.
const SAMPLES_PER_ROUND: usize = 49;
/// The uncertainty of the median loss after one round of samples, in percentage points. It shrinks
/// with the square root of the rounds.
const UNCERTAINTY_PERCENT: f64 = 8.0;
const MAX_ROUNDS: u8 = 10;
const SAMPLE_TIME: Duration = Duration::from_millis(300);
const LOSS_QUANTITY: &str = "throughput lost";
/// The index of the flooding container in the network. Indices 0 and 1 are the TCP client and
/// server.
const FLOODER_INDEX: u8 = 2;

/// Ethernet frames that the flooding container sends repeatedly.
type Frames = Vec<Vec<u8>>;
type MacAndIp = (MacAddr, Ipv4Addr);

pub(super) fn measure(context: &Comparison<'_>, table: &mut Table<'_>) -> Result<()> {
    table.add_note(
        "One TCP stream between two containers while a third floods heddle, relative to the same frames sent to its \
         loopback device. Nothing is pinned.",
    );
    for (label, limits) in [("unlimited", ""), ("limited to 20 kpps", RATE_LIMITS)] {
        let testbed = context.new_testbed("flood")?;
        let attacker = context.lab.container(&format!("{}-3", testbed.name))?;
        let port = network::port(&NETWORK, Kind::Tap, FLOODER_INDEX, &attacker) + limits;
        let instance = Heddle { kind: Kind::Tap, pinned: false }.start(&testbed, &port)?;
        context.lab.wait_until_running(DEVICE, [&attacker])?;
        for (flood, frames) in flood_frames(&testbed, &attacker)? {
            let workload = format!("{flood}, {label}");
            context.show_progress(&workload);
            let measure_loss = || throughput_loss(context, &testbed, &attacker, &frames);
            let losses = if limits.is_empty() || context.options.quick {
                (0..context.budget.repeats).map(|_| measure_loss()).collect()
            } else {
                sample_until_significant(measure_loss)
            };
            for loss in losses? {
                table.add(&workload, HEDDLE, Reading::new(LOSS_QUANTITY, "%", Better::Lower, loss));
            }
            if !limits.is_empty() {
                table.set_target(&workload, LOSS_QUANTITY, HEDDLE, MAX_LOSS_PERCENT);
            }
        }
        instance.switch.stop()?;
    }
    Ok(())
}

/// Samples the throughput loss until its median is below [`MAX_LOSS_PERCENT`] by more than the
/// uncertainty, for at most [`MAX_ROUNDS`].
fn sample_until_significant(sample: impl Fn() -> Result<f64>) -> Result<Vec<f64>> {
    let mut losses = Vec::new();
    for round in 1..=MAX_ROUNDS {
        for _ in 0..SAMPLES_PER_ROUND {
            losses.push(sample()?);
        }
        let margin = UNCERTAINTY_PERCENT / f64::from(round).sqrt();
        let spread = Spread::of(losses.iter().copied());
        if spread.is_some_and(|spread| spread.median + margin < MAX_LOSS_PERCENT) {
            break;
        }
    }
    Ok(losses)
}

/// Measures the throughput loss once, in percent.
fn throughput_loss(
    context: &Comparison<'_>,
    testbed: &Testbed<'_>,
    attacker: &Container,
    frames: &Frames,
) -> Result<f64> {
    let time = if context.options.quick { context.budget.time } else { SAMPLE_TIME };
    let (pair, plan, cancel) = (testbed.pair(false), Bulk::throughput(1, time), context.cancel);
    let bps_flooding = |device| {
        let injector = Injector::open(attacker.netns(), device)?;
        let transfer = thread::scope(|scope| {
            let transfer = scope.spawn(|| tcp::bulk(&pair, &plan, cancel));
            while !transfer.is_finished() {
                frames.iter().for_each(|frame| injector.send(frame));
            }
            join(transfer)
        });
        Ok::<_, Error>(transfer?.bits_per_second())
    };
    let baseline_bps = bps_flooding("lo")?;
    Ok(100.0 * (1.0 - bps_flooding(DEVICE)? / baseline_bps))
}

fn flood_frames(
    testbed: &Testbed<'_>,
    attacker: &Container,
) -> Result<[(&'static str, Frames); 5]> {
    let flooder =
        resolve_mac(testbed.lab, &testbed.containers[0], testbed.address(FLOODER_INDEX, false))?;
    let victim = resolve_mac(testbed.lab, attacker, testbed.address(1, false))?;
    let gateway = resolve_mac(testbed.lab, attacker, NETWORK.gateways()[0])?;
    let broadcast = (MacAddr::BROADCAST, Ipv4Addr::BROADCAST);
    let dns_query = b"\0\x43\x01\0\0\x01\0\0\0\0\0\0\x04none\x04test\0\0\x01\0\x01";
    let build_udp = |from: MacAndIp, to: MacAndIp, port, payload: &[u8]| {
        udp_frame([from.0, to.0], &[], [(from.1, 4000).into(), (to.1, port).into()], payload)
    };
    let small_datagram = |source, destination| build_udp(source, destination, 9, &[0; 18]);
    Ok([
        ("small datagrams", vec![small_datagram(flooder, victim)]),
        ("spoofed source", vec![small_datagram(victim, gateway)]),
        ("broadcast", vec![small_datagram(flooder, broadcast)]),
        ("malformed frames", corrupt_copies(&small_datagram(flooder, victim))),
        ("DNS queries", vec![build_udp(flooder, gateway, 53, dns_query)]),
    ])
}

fn resolve_mac(lab: &Lab, container: &Container, address: IpAddr) -> Result<MacAndIp> {
    let timeout = netlink::TIMEOUT;
    container.time_to_reply(address, timeout, lab.cancel())?;
    let mac = container.arp_lookup(address)?.and_then(|mac| mac.parse().ok());
    let host = container.name().to_owned();
    match (mac, address) {
        (Some(mac), IpAddr::V4(address)) if mac != MacAddr([0; 6]) => Ok((mac, address)),
        _ => Err(Error::Unreachable { host, address, within: timeout }),
    }
}

/// Returns 1,000 copies of a frame, each with up to three bytes overwritten at random. The seed is
/// fixed.
fn corrupt_copies(frame: &[u8]) -> Frames {
    let mut random = Random(67);
    let corrupt_copy = |_| {
        let mut frame = frame.to_vec();
        for _ in 0..3 {
            let [.., position, value] = random.below(1 << 16).to_be_bytes();
            let position = usize::from(position) % frame.len();
            frame[position] = value;
        }
        frame
    };
    (0..1000).map(corrupt_copy).collect()
}
