//! The send rate of heddle's packet generator on one core, beside trafgen, tcpreplay and testpmd.

use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};
use std::{fs, thread};

use dataplane::ids::MacAddr;
use rustix::process::Signal;

use super::Comparison;
use super::table::{Reading, Table};
use crate::document::{Better, HEDDLE};
use crate::generator::replay::encode_pcap;
use crate::generator::{AddressRange, stamp};
use crate::lab::daemon::Daemon;
use crate::lab::host::Container;
use crate::lab::network::DEVICE;
use crate::lab::peers::{Setup, Testbed, bridge};
use crate::lab::process::{cpu_time, require_program};
use crate::lab::{Error, Result};
use crate::pipeline::measure::on_core;

/// The name of each generator, and the function that returns its command line.
const GENERATORS: [(&str, CommandLine); 5] = [
    (HEDDLE, heddle),
    ("trafgen", trafgen),
    ("tcpreplay", tcpreplay),
    ("testpmd, af_packet", |task| testpmd(task, "net_af_packet0")),
    ("testpmd, af_xdp", |task| testpmd(task, "net_af_xdp0")),
];

type CommandLine = fn(&Task<'_>) -> Result<Vec<String>>;

/// In bytes, without the FCS.
const FRAME_SIZES: [u16; 2] = [60, 1514];

/// No device has this address, so the receiving kernel drops the frames early.
const DESTINATION: MacAddr = MacAddr([2, 0, 0, 0, 0x67, 1]);

const ROUNDS: usize = 11;
const SEND_RATE: &str = "send rate";
const CPU_RATE: &str = "frames per CPU second";

/// The frames after which a generator counts as warm.
const WARM_UP_FRAMES: u64 = 20_000;
const START_TIMEOUT: Duration = Duration::from_secs(20);
/// The time after which a generator ends, even if this process has been killed.
const MAX_RUN_TIME: &str = "30s";

/// What a generator has to send, and where.
struct Task<'a> {
    testbed: &'a Testbed<'a>,
    frame_size: u16,
    core: usize,
}

pub(super) fn measure(context: &Comparison<'_>, table: &mut Table<'_>) -> Result<()> {
    table.add_note(
        "Each generator sends single UDP frames from one core into a new veth, whose peer counts \
         and drops them on that core. Only heddle numbers and time-stamps its frames.",
    );
    table.measure_rows(FRAME_SIZES, |table, frame_size| {
        let row = format!("{frame_size} B");
        let mut generators = GENERATORS.to_vec();
        for _ in 0..context.rounds(ROUNDS) {
            let mut available = Vec::new();
            for (name, command_line) in generators {
                context.show_progress(&format!("{row}: {name}"));
                let result = measure_once(context, command_line, frame_size);
                let subject = format!("{name}, {row}");
                let Some(readings) = table.or_unavailable(&subject, result)? else { continue };
                readings.into_iter().for_each(|reading| table.add(&row, name, reading));
                available.push((name, command_line));
            }
            generators = available.into_iter().rev().collect();
        }
        for (baseline, _) in &GENERATORS[1..] {
            table.set_target(&row, SEND_RATE, baseline, 1.0);
        }
        Ok(())
    })
}

fn measure_once(
    context: &Comparison<'_>,
    command_line: CommandLine,
    frame_size: u16,
) -> Result<[Reading; 2]> {
    let (testbed, _veth) = context.connect(&Setup("veth", bridge::connect_veth), "generators")?;
    // trafgen always pins its first process to core 0.
    let task = Task { testbed: &testbed, frame_size, core: 0 };
    let mut command = Command::new("timeout");
    command.args(["--kill-after=2s", MAX_RUN_TIME]).args(command_line(&task)?);
    let [sender, receiver] = &testbed.containers;
    let mut generator =
        on_core(task.core, || Daemon::spawn(context.lab, sender.netns(), command))??;
    let readings = measure_rates(context, &mut generator, receiver);
    generator.stop(Signal::TERM);
    readings
}

fn measure_rates(
    context: &Comparison<'_>,
    generator: &mut Daemon,
    receiver: &Container,
) -> Result<[Reading; 2]> {
    let mut is_warm = || {
        generator.check_running()?;
        Ok(received_frames(receiver)? > WARM_UP_FRAMES)
    };
    context.cancel.poll(
        "the first frames",
        Duration::from_millis(20),
        START_TIMEOUT,
        &mut is_warm,
    )?;
    let sample = || {
        Ok::<_, Error>((received_frames(receiver)?, Instant::now(), tree_cpu_time(generator.pid())))
    };
    let (first_count, start, first_cpu_time) = sample()?;
    thread::sleep(2 * context.budget.time);
    let (last_count, end, last_cpu_time) = sample()?;
    let millions = (last_count - first_count) as f64 / 1e6;
    let cpu_seconds = last_cpu_time.saturating_sub(first_cpu_time).as_secs_f64().max(1e-3);
    generator.check_running()?;
    Ok([
        Reading::new(SEND_RATE, "Mpps", Better::Higher, millions / (end - start).as_secs_f64()),
        Reading::new(CPU_RATE, "millions", Better::Higher, millions / cpu_seconds),
    ])
}

/// The second column of the device's line in `/proc/net/dev`.
fn received_frames(container: &Container) -> Result<u64> {
    let path = Path::new("/proc/thread-self/net/dev");
    let text = container.netns().run(|| fs::read_to_string(path))?;
    let text = text.map_err(|error| Error::file_io("read", path, error))?;
    let line = text.lines().find_map(|line| line.trim().strip_prefix(DEVICE)?.strip_prefix(':'));
    let count = line.and_then(|line| line.split_whitespace().nth(1)?.parse().ok());
    count.ok_or_else(|| Error::Unavailable(format!("{} has no {DEVICE}", path.display())))
}

/// The CPU time of a process and of its running descendants.
fn tree_cpu_time(pid: u32) -> Duration {
    let children =
        fs::read_to_string(format!("/proc/{pid}/task/{pid}/children")).unwrap_or_default();
    let children = children.split_whitespace().filter_map(|child| child.parse().ok());
    cpu_time(pid).unwrap_or_default() + children.map(tree_cpu_time).sum::<Duration>()
}

fn heddle(task: &Task<'_>) -> Result<Vec<String>> {
    let Task { testbed, frame_size, core } = task;
    let arguments = format!(
        "gen --to {DEVICE} --destination-mac {DESTINATION} --size {frame_size} --core {core} \
         --time {MAX_RUN_TIME}"
    );
    Ok([testbed.heddle.display().to_string()].into_iter().chain(words(&arguments)).collect())
}

/// Without its first two options, trafgen would change the host's sysctls and IRQ affinities.
fn trafgen(task: &Task<'_>) -> Result<Vec<String>> {
    require_program("trafgen")?;
    let bytes: Vec<String> = task.frame()?.iter().map(u8::to_string).collect();
    let line = format!("trafgen --no-sock-mem --notouch-irq --cpus 1 --dev {DEVICE} --in");
    let configuration = task.write_file("frame.cfg", format!("{{ {} }}", bytes.join(", ")))?;
    Ok(words(&line).chain([configuration]).collect())
}

fn tcpreplay(task: &Task<'_>) -> Result<Vec<String>> {
    const FRAMES_PER_LOOP: usize = 4096;
    require_program("tcpreplay")?;
    let frames = std::iter::repeat_n((Duration::ZERO, task.frame()?), FRAMES_PER_LOOP);
    let capture = encode_pcap(frames).map_err(|error| Error::Unavailable(error.to_string()))?;
    let line = format!("tcpreplay --topspeed --preload-pcap --no-flow-stats --loop 0 -i {DEVICE}");
    Ok(words(&line).chain([task.write_file("frames.pcap", capture)?]).collect())
}

/// testpmd's main thread sleeps between the statistics, and does not read its standard input.
fn testpmd(task: &Task<'_>, driver: &str) -> Result<Vec<String>> {
    require_program("dpdk-testpmd")?;
    let Task { frame_size, core, .. } = task;
    let line = format!(
        "dpdk-testpmd --no-pci --no-telemetry --no-huge --no-shconf -m 256 \
         --lcores 0@{core},1@{core} --vdev {driver},iface={DEVICE} -- --forward-mode txonly \
         --txpkts {frame_size} --burst 64 --eth-peer 0,{DESTINATION} --total-num-mbufs 16384 \
         --no-mlockall --stats-period 60"
    );
    Ok(words(&line).collect())
}

fn words(line: &str) -> impl Iterator<Item = String> {
    line.split(' ').map(str::to_owned)
}

impl Task<'_> {
    /// A frame of heddle's generator, which the others repeat.
    fn frame(&self) -> Result<Vec<u8>> {
        let destination = AddressRange::one(DESTINATION, self.testbed.address(1, false));
        let mut frame = vec![0; self.frame_size.into()];
        let mut stream = self.testbed.udp_stream_to(destination, self.frame_size)?;
        stream.write(&mut frame, stamp::Instant::now());
        Ok(frame)
    }

    /// Writes a file into the lab's directory, and returns its path.
    fn write_file(&self, name: &str, contents: impl AsRef<[u8]>) -> Result<String> {
        let path = self.testbed.lab.directory().join(name);
        fs::write(&path, contents).map_err(|error| Error::file_io("write", &path, error))?;
        Ok(path.display().to_string())
    }
}
