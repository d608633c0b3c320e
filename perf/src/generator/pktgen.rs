//! Drives the kernel's packet generator by writing commands to files under `/proc/net/pktgen`
//! (networking/pktgen.rst in the kernel's documentation).

use std::fs::{self, File};
use std::io::{self, Write};
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::thread;
use std::time::Duration;

use thiserror::Error;

use super::flows::{AddressRange, Order};
use super::frame::Transport;
use super::stream::StreamSpec;
use super::tester::Amount;

/// Where the kernel has it, for the namespace of the calling thread.
pub const ROOT: &str = "/proc/thread-self/net/pktgen";

/// Why the kernel does not generate.
#[derive(Debug, Error)]
pub enum KernelError {
    /// There is no such generator.
    #[error("this kernel has no /proc/net/pktgen: load the module `pktgen`")]
    NotThere,
    /// The generator is not made for this.
    #[error("the kernel's pktgen does not support {0}: omit `--engine kernel`")]
    Unable(&'static str),
    /// It refuses a command.
    #[error("{}: `{command}`: {source}", path.display())]
    Refused {
        /// The file.
        path: PathBuf,
        /// The line.
        command: String,
        /// What the kernel said.
        source: io::Error,
    },
}

/// What the kernel's generator did.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Sent {
    /// Frames that the device took.
    pub frames: u64,
    /// Frames that it refused.
    pub errors: u64,
}

/// Sends frames of a shape by a device of the calling thread's namespace, by the kernel thread of core `core`.
/// Its frames have a header of their own, so a sink can only count them.
///
/// # Errors
///
/// [`KernelError`].
pub fn run(
    root: &Path,
    (device, core): (&str, usize),
    shape: &StreamSpec,
    rate: Option<f64>,
    amount: Amount,
) -> Result<Sent, KernelError> {
    if !root.join("pgctrl").exists() {
        return Err(KernelError::NotThere);
    }
    let commands = commands(shape, rate, amount)?;
    let kthread = root.join(format!("kpktgend_{core}"));
    command(&kthread, "rem_device_all")?;
    command(&kthread, &format!("add_device {device}"))?;
    let path = root.join(device);
    commands.iter().try_for_each(|line| command(&path, line))?;
    let control = &root.join("pgctrl");
    thread::scope(|scope| {
        if let Amount::Time(time) = amount {
            scope.spawn(move || stop_after(control, time));
        }
        // This comes back when everything was sent, or it was stopped.
        command(control, "start")
    })?;
    let said = fs::read_to_string(&path).unwrap_or_default();
    command(&kthread, "rem_device_all")?;
    Ok(Sent { frames: field(&said, "pkts-sofar:"), errors: field(&said, "errors:") })
}

fn stop_after(control: &Path, time: Duration) {
    thread::sleep(time);
    // Refused only if it has ended by itself.
    let _ = command(control, "stop");
}

fn command(path: &Path, line: &str) -> Result<(), KernelError> {
    let written = File::options().append(true).open(path);
    let written = written.and_then(|mut file| file.write_all(format!("{line}\n").as_bytes()));
    written.map_err(|source| KernelError::Refused {
        path: path.to_owned(),
        command: line.to_owned(),
        source,
    })
}

/// What the device's file is to be told.
fn commands(
    shape: &StreamSpec,
    rate: Option<f64>,
    amount: Amount,
) -> Result<Vec<String>, KernelError> {
    let StreamSpec { flows, transport, sizes, tags, tunnel, .. } = shape;
    let unable = |is: bool, what| if is { Err(KernelError::Unable(what)) } else { Ok(()) };
    unable(*transport != Transport::Udp, "protocols other than UDP")?;
    unable(sizes.len() != 1, "multiple frame sizes")?;
    unable(tunnel.is_some(), "tunnels")?;
    unable(tags.len() > 1, "multiple VLAN tags")?;
    unable(matches!(flows.order, Order::Zipf(_)), "Zipf-distributed flows")?;
    unable(flows.sources.address.is_ipv6() && flows.count > 1, "multiple IPv6 flows")?;
    let count = if let Amount::Frames(count) = amount { count } else { 0 };
    let mut commands = vec![
        format!("count {count}"),
        "clone_skb 0".to_owned(),
        // It counts the FCS.
        format!("pkt_size {}", u32::from(sizes[0].0) + 4),
        format!("src_mac {}", flows.sources.mac),
        format!("dst_mac {}", flows.destinations.mac),
        format!("udp_dst_min {0}\nudp_dst_max {0}", flows.port),
        "udp_src_min 1024".to_owned(),
        format!("udp_src_max {}", 1024 + flows.count.min(64_512)),
    ];
    commands.extend(range("src", &flows.sources));
    commands.extend(range("dst", &flows.destinations));
    commands.extend(rate.map(|rate| format!("ratep {rate:.0}")));
    commands.extend(tags.first().map(|tag| format!("vlan_id {}", tag.vid())));
    if flows.order == Order::Uniform {
        commands
            .extend(["IPSRC_RND", "IPDST_RND", "UDPSRC_RND"].map(|flag| format!("flag {flag}")));
    }
    Ok(commands.iter().flat_map(|lines| lines.lines()).map(str::to_owned).collect())
}

/// The addresses of stations, which are `src` or `dst`.
fn range(which: &str, stations: &AddressRange) -> Vec<String> {
    match stations.address {
        IpAddr::V4(first) => {
            let last = std::net::Ipv4Addr::from(first.to_bits().wrapping_add(stations.count - 1));
            vec![format!("{which}_min {first}"), format!("{which}_max {last}")]
        }
        IpAddr::V6(address) => vec![format!("{which}6 {address}")],
    }
}

/// The number behind a word of the device's file.
fn field(said: &str, name: &str) -> u64 {
    let after = said.split_once(name).map_or("", |(_, rest)| rest);
    after.split_whitespace().next().and_then(|word| word.parse().ok()).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use dataplane::ids::MacAddr;

    use super::*;
    use crate::generator::flows::Flows;

    fn shape() -> StreamSpec {
        let stations = |host| AddressRange {
            count: 3,
            ..AddressRange::one(MacAddr([2, 0, 0, 0, 0, host]), [10, 0, 9, host].into())
        };
        let flows = Flows {
            sources: stations(1),
            destinations: stations(101),
            port: 53,
            count: 67,
            order: Order::Uniform,
            connection: None,
        };
        let (sizes, tags) = (vec![(60, 1.0)], Vec::new());
        StreamSpec { flows, transport: Transport::Udp, sizes, tags, tunnel: None, seed: 0 }
    }

    /// Files as the kernel has them: what is written to a device's is not what it says, so they only tell which
    /// commands came, and in which order.
    #[test]
    fn the_kernel_is_told_what_to_send() {
        let root = tempfile::tempdir().unwrap();
        for name in ["pgctrl", "kpktgend_1", "eth0"] {
            File::create(root.path().join(name)).unwrap();
        }
        fs::write(root.path().join("eth0"), "pkts-sofar: 257  errors: 3\n").unwrap();
        let sent = run(root.path(), ("eth0", 1), &shape(), Some(1e5), Amount::Frames(257)).unwrap();
        assert_eq!(sent, Sent { frames: 257, errors: 3 });
        let said = |name| fs::read_to_string(root.path().join(name)).unwrap();
        assert_eq!(said("kpktgend_1"), "rem_device_all\nadd_device eth0\nrem_device_all\n");
        assert_eq!(said("pgctrl"), "start\n");
        let device = said("eth0");
        let lines =
            ["count 257", "pkt_size 64", "src_max 10.0.9.3", "dst_min 10.0.9.101", "ratep 100000"];
        assert!(lines.iter().all(|line| device.lines().any(|said| said == *line)), "{device}");
    }

    #[test]
    fn what_the_kernel_lacks_is_named() {
        let run =
            |root: &Path, shape: &StreamSpec| run(root, ("lo", 0), shape, None, Amount::Frames(1));
        let root = tempfile::tempdir().unwrap();
        assert!(matches!(run(root.path(), &shape()), Err(KernelError::NotThere)));
        File::create(root.path().join("pgctrl")).unwrap();
        let tcp = StreamSpec { transport: Transport::Tcp, ..shape() };
        assert!(
            run(root.path(), &tcp).unwrap_err().to_string().contains("protocols other than UDP")
        );
    }
}
