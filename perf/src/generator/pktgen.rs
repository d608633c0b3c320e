//! Drives the kernel's packet generator by writing commands to files under `/proc/net/pktgen`
//! (networking/pktgen.rst in the kernel's documentation).

use std::fs::{self, File};
use std::io::{self, Write};
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::thread;
use std::time::{Duration, Instant};

use thiserror::Error;

use super::flows::{AddressRange, Order};
use super::frame::Transport;
use super::stream::StreamSpec;
use super::tester::Amount;
use crate::cancel::{CANCEL_POLL_INTERVAL, Cancel};

/// pktgen's directory for the calling thread's network namespace.
pub const ROOT: &str = "/proc/thread-self/net/pktgen";

/// An error of the kernel's pktgen.
#[derive(Debug, Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum KernelError {
    #[error("this kernel has no /proc/net/pktgen: load the module `pktgen`")]
    NotThere,
    #[error("the kernel's pktgen does not support {0}: omit `--engine kernel`")]
    Unable(&'static str),
    #[error("{}: `{command}`: {source}", path.display())]
    Refused { path: PathBuf, command: String, source: io::Error },
}

/// The counters of a pktgen run.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Sent {
    /// Frames that the device accepted.
    pub frames: u64,
    /// Frames that the device rejected.
    pub errors: u64,
}

/// Sends a stream on a device of the calling thread's namespace, from the kernel thread of `core`.
/// pktgen's frames have no stamp, so a sink can only count them.
pub fn run(
    root: &Path,
    target: (&str, usize),
    spec: &StreamSpec,
    rate: Option<f64>,
    amount: Amount,
) -> Result<Sent, KernelError> {
    run_until(root, target, spec, rate, amount, &Cancel::new())
}

/// Like [`run`], and stops early if `cancel` is set.
pub fn run_until(
    root: &Path,
    (device, core): (&str, usize),
    spec: &StreamSpec,
    rate: Option<f64>,
    amount: Amount,
    cancel: &Cancel,
) -> Result<Sent, KernelError> {
    if !root.join("pgctrl").exists() {
        return Err(KernelError::NotThere);
    }
    let commands = device_commands(spec, rate, amount)?;
    let kthread = root.join(format!("kpktgend_{core}"));
    write_command(&kthread, "rem_device_all")?;
    write_command(&kthread, &format!("add_device {device}"))?;
    let path = root.join(device);
    let configured = commands.iter().try_for_each(|line| write_command(&path, line));
    let result = configured.and_then(|()| send(&root.join("pgctrl"), amount, cancel));
    let status = fs::read_to_string(&path).unwrap_or_default();
    result.and(write_command(&kthread, "rem_device_all"))?;
    Ok(Sent { frames: field(&status, "pkts-sofar:"), errors: field(&status, "errors:") })
}

fn send(pgctrl: &Path, amount: Amount, cancel: &Cancel) -> Result<(), KernelError> {
    let (running, ended) = mpsc::channel::<()>();
    thread::scope(|scope| {
        scope.spawn(move || stop_when_due(pgctrl, amount, cancel, &ended));
        // The write blocks until all frames are sent or pktgen is stopped.
        let result = write_command(pgctrl, "start");
        drop(running);
        result
    })
}

/// Stops pktgen after the run's time or a cancellation. The command is repeated until the sender of
/// `ended` is dropped, because it has no effect before the start.
fn stop_when_due(pgctrl: &Path, amount: Amount, cancel: &Cancel, ended: &Receiver<()>) {
    let started = Instant::now();
    let time = if let Amount::Time(time) = amount { time } else { Duration::MAX };
    let mut wait = time.min(CANCEL_POLL_INTERVAL);
    while ended.recv_timeout(wait) == Err(RecvTimeoutError::Timeout) {
        wait = time.saturating_sub(started.elapsed()).min(CANCEL_POLL_INTERVAL);
        if wait.is_zero() || cancel.is_cancelled() {
            // This fails only if pktgen has already finished.
            let _ = write_command(pgctrl, "stop");
            wait = CANCEL_POLL_INTERVAL;
        }
    }
}

fn write_command(path: &Path, line: &str) -> Result<(), KernelError> {
    let result = File::options().append(true).open(path);
    let result = result.and_then(|mut file| file.write_all(format!("{line}\n").as_bytes()));
    result.map_err(|source| KernelError::Refused {
        path: path.into(),
        command: line.into(),
        source,
    })
}

/// The pktgen commands that configure the stream, to be written to the device's file under `/proc`.
fn device_commands(
    spec: &StreamSpec,
    rate: Option<f64>,
    amount: Amount,
) -> Result<Vec<String>, KernelError> {
    let StreamSpec { flows, transport, sizes, tags, tunnel, .. } = spec;
    let reject_if = |condition: bool, feature| {
        if condition { Err(KernelError::Unable(feature)) } else { Ok(()) }
    };
    reject_if(*transport != Transport::Udp, "protocols other than UDP")?;
    reject_if(sizes.len() != 1, "multiple frame sizes")?;
    reject_if(tunnel.is_some(), "tunnels")?;
    reject_if(tags.len() > 1, "multiple VLAN tags")?;
    reject_if(matches!(flows.order, Order::Zipf(_)), "Zipf-distributed flows")?;
    reject_if(flows.sources.address.is_ipv6() && flows.count > 1, "multiple IPv6 flows")?;
    let count = if let Amount::Frames(count) = amount { count } else { 0 };
    let mut commands = vec![
        format!("count {count}"),
        "clone_skb 0".to_owned(),
        format!("pkt_size {}", sizes[0].0),
        format!("src_mac {}", flows.sources.mac),
        format!("dst_mac {}", flows.destinations.mac),
        format!("udp_dst_min {}", flows.port),
        format!("udp_dst_max {}", flows.port),
        "udp_src_min 1024".to_owned(),
        // The bound is exclusive, and pktgen stores it in 16 bits.
        format!("udp_src_max {}", 1024 + flows.count.min(64_511)),
    ];
    commands.extend(range_commands("src", &flows.sources, flows.order));
    commands.extend(range_commands("dst", &flows.destinations, flows.order));
    commands.extend(rate.map(|rate| format!("ratep {rate:.0}")));
    commands.extend(tags.first().map(|tag| format!("vlan_id {}", tag.vid())));
    if flows.order == Order::Uniform {
        commands
            .extend(["IPSRC_RND", "IPDST_RND", "UDPSRC_RND"].map(|flag| format!("flag {flag}")));
    }
    Ok(commands)
}

/// The commands for an address range. `side` is `src` or `dst`.
fn range_commands(side: &str, hosts: &AddressRange, order: Order) -> Vec<String> {
    match hosts.address {
        IpAddr::V4(first) => {
            // pktgen's maximum is inclusive in sequence, and exclusive at random.
            let span = hosts.count.saturating_sub((order != Order::Uniform).into());
            let last = std::net::Ipv4Addr::from(first.to_bits().wrapping_add(span));
            vec![format!("{side}_min {first}"), format!("{side}_max {last}")]
        }
        IpAddr::V6(address) => vec![format!("{side}6 {address}")],
    }
}

fn field(status: &str, name: &str) -> u64 {
    let rest = status.split_once(name).map_or("", |(_, rest)| rest);
    rest.split_whitespace().next().and_then(|word| word.parse().ok()).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn spec() -> StreamSpec {
        let mut spec = StreamSpec::example(3, false);
        spec.flows.order = Order::Uniform;
        spec
    }

    /// Ordinary files replace pktgen's `/proc` interface here, so only the commands and their order
    /// are tested.
    #[test]
    fn stream_is_translated_to_pktgen_commands() {
        let root = tempfile::tempdir().unwrap();
        for name in ["pgctrl", "kpktgend_1", "eth0"] {
            File::create(root.path().join(name)).unwrap();
        }
        fs::write(root.path().join("eth0"), "pkts-sofar: 257  errors: 3\n").unwrap();
        let sent = run(root.path(), ("eth0", 1), &spec(), Some(1e5), Amount::Frames(257)).unwrap();
        assert_eq!(sent, Sent { frames: 257, errors: 3 });
        let read_file = |name| fs::read_to_string(root.path().join(name)).unwrap();
        assert_eq!(read_file("kpktgend_1"), "rem_device_all\nadd_device eth0\nrem_device_all\n");
        assert_eq!(read_file("pgctrl"), "start\n");
        let device_file = read_file("eth0");
        let expected =
            ["count 257", "pkt_size 60", "src_max 10.0.9.4", "dst_min 10.0.9.101", "ratep 100000"];
        assert!(
            expected.iter().all(|line| device_file.lines().any(|status| status == *line)),
            "{device_file}"
        );
    }

    #[test]
    fn pktgen_is_stopped_after_its_time_or_a_cancellation() {
        let cancelled = Cancel::new();
        cancelled.cancel();
        let short = Amount::Time(Duration::from_millis(1));
        for (amount, cancel) in [(Amount::Frames(67), cancelled), (short, Cancel::new())] {
            let pgctrl = tempfile::NamedTempFile::new().unwrap();
            let (path, (running, ended)) = (pgctrl.path().to_owned(), mpsc::channel());
            let stopper = thread::spawn(move || stop_when_due(&path, amount, &cancel, &ended));
            let is_stopped = || fs::read_to_string(&pgctrl).unwrap().starts_with("stop\n");
            let started = Instant::now();
            while !is_stopped() {
                assert!(started.elapsed() < Duration::from_secs(15), "{amount:?}");
                thread::sleep(Duration::from_millis(5));
            }
            drop(running);
            stopper.join().unwrap();
        }
    }

    #[test]
    fn missing_pktgen_and_unsupported_streams_are_errors() {
        let run =
            |root: &Path, spec: &StreamSpec| run(root, ("lo", 0), spec, None, Amount::Frames(1));
        let root = tempfile::tempdir().unwrap();
        std::assert_matches!(run(root.path(), &spec()), Err(KernelError::NotThere));
        File::create(root.path().join("pgctrl")).unwrap();
        let tcp = StreamSpec { transport: Transport::Tcp, ..spec() };
        let error = run(root.path(), &tcp).unwrap_err().to_string();
        assert!(error.contains("protocols other than UDP"));
    }
}
