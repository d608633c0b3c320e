//! Runs DPDK's testpmd, and reads its counters from its telemetry socket.

use std::os::fd::OwnedFd;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};
use std::{fs, io};

use rustix::net::{AddressFamily, SocketAddrUnix, SocketType};
use serde::Deserialize;

use super::{CLIENT, Function, SERVER, SERVER_PORT, Site, VIP};
use crate::generator::replay::encode_pcap;
use crate::generator::stamp;
use crate::generator::{AddressRange, Stream, StreamSpec};
use crate::lab::daemon::Daemon;
use crate::lab::process::require_program;
use crate::lab::{Error, Result};

const TESTPMD: &str = "dpdk-testpmd";
/// The memory of one testpmd in MiB, and the pages of 2 MiB that all programs of a row need.
const TESTPMD_MEMORY: u32 = 128;
const HUGE_PAGES: u32 = 1200;
const FRAME_LEN: u16 = 64;
/// Each flow's frame has a buffer of its own. With the default size of 2 KiB, TLB misses halve
/// testpmd's rate at 10,000 flows.
const BUFFERS: &str = "--total-num-mbufs 28000 --mbuf-size 384 --max-pkt-len 128";
/// testpmd's numbers of the vhost-user ports.
const CLIENT_DEVICE: u16 = 1;
const SERVER_DEVICE: u16 = 3;
/// The requests and replies after which a switch counts as warm.
const WARM_UP_FRAMES: u64 = 200_000;
const START_TIMEOUT: Duration = Duration::from_secs(30);

/// testpmd as the client and the server.
///
/// Each vhost-user port is paired with one that repeats a capture, of requests or of their replies,
/// and discards what arrives. testpmd so reads no frame, which would make it slower than a switch.
pub(super) struct Generator {
    testpmd: Daemon,
    telemetry: OwnedFd,
}

#[derive(Deserialize)]
struct StatisticsReply {
    #[serde(rename = "/ethdev/stats")]
    statistics: Option<Statistics>,
}

#[derive(Deserialize)]
struct Statistics {
    ipackets: u64,
}

impl Generator {
    pub(super) fn start(site: &Site<'_>) -> Result<Self> {
        let directory = site.context.lab.directory().join(site.host.name());
        let mut devices = Vec::new();
        for (number, socket) in site.sockets.iter().enumerate() {
            let path = directory.with_extension(format!("{number}.pcap"));
            let frames = capture(site, number == 0)?;
            fs::write(&path, frames).map_err(|error| Error::file_io("write", &path, error))?;
            // Open vSwitch's manual advises against mergeable buffers.
            devices.push(format!(
                "--vdev net_pcap{number},rx_pcap={},infinite_rx=1 \
                 --vdev net_virtio_user{number},path={},queue_size=1024,mrg_rxbuf=0",
                path.display(),
                socket.display()
            ));
        }
        // By default the driver frees sent buffers only when its ring is full, which takes many
        // cache misses.
        let options = "--rxd 1024 --txd 1024 --txfreet 960 --burst 64 --no-flush-rx";
        let mut testpmd = start_testpmd(site, 0, &devices.join(" "), options)?;
        let path = directory.join("dpdk/core0/dpdk_telemetry.v2");
        testpmd.wait_for_file(&path)?;
        let connect = || Ok(connect_telemetry(&path).ok());
        let cancel = site.context.cancel;
        let mut telemetry = None;
        cancel.poll(
            "testpmd's telemetry",
            Duration::from_millis(20),
            START_TIMEOUT,
            &mut || {
                connect().map(|socket| {
                    telemetry = socket;
                    telemetry.is_some()
                })
            },
        )?;
        let telemetry = telemetry.ok_or_else(|| Error::timed_out("telemetry", START_TIMEOUT))?;
        let mut generator = Self { testpmd, telemetry };
        let mut is_warm = || {
            let requests = generator.received_on(SERVER_DEVICE)?;
            Ok(requests.min(generator.received_on(CLIENT_DEVICE)?) > WARM_UP_FRAMES)
        };
        cancel.poll("the first replies", Duration::from_millis(20), START_TIMEOUT, &mut is_warm)?;
        Ok(generator)
    }

    pub(super) fn pid(&self) -> u32 {
        self.testpmd.pid()
    }

    /// The frames that the client and the server have received, and the time.
    pub(super) fn received_frames(&mut self) -> Result<(u64, Instant)> {
        let requests = self.received_on(SERVER_DEVICE)?;
        let time = Instant::now();
        Ok((requests + self.received_on(CLIENT_DEVICE)?, time))
    }

    fn received_on(&mut self, port: u16) -> Result<u64> {
        self.testpmd.check_running()?;
        let mut bytes = vec![0; 16 << 10];
        let len = rustix::io::write(&self.telemetry, format!("/ethdev/stats,{port}").as_bytes())
            .and_then(|_| rustix::io::read(&self.telemetry, &mut bytes))
            .map_err(|error| Error::Unavailable(format!("testpmd's telemetry: {error}")))?;
        let reply: Option<StatisticsReply> = serde_json::from_slice(&bytes[..len]).ok();
        Ok(reply.and_then(|reply| reply.statistics).map_or(0, |statistics| statistics.ipackets))
    }
}

/// Starts testpmd on the tester's core (0) or the switch's (1). Its main thread sleeps.
pub(super) fn start_testpmd(
    site: &Site<'_>,
    core_index: usize,
    devices: &str,
    options: &str,
) -> Result<Daemon> {
    require_program(TESTPMD)?;
    let core = site.context.cores[core_index];
    let arguments = format!(
        "{} --lcores 0@{core},1@{core} --file-prefix core{core_index} {devices} -- {options} \
         {BUFFERS} --no-mlockall --stats-period 3600",
        memory_arguments(TESTPMD_MEMORY)
    );
    let directory = site.context.lab.directory().join(site.host.name());
    fs::create_dir_all(&directory).map_err(|error| Error::file_io("create", &directory, error))?;
    let mut command = Command::new(TESTPMD);
    command.args(arguments.split(' ')).env("RUNTIME_DIRECTORY", directory);
    Daemon::spawn(site.context.lab, site.host.netns(), command)
}

/// The EAL's arguments for a program without cards.
pub(super) fn memory_arguments(mebibytes: u32) -> String {
    let kind = if has_huge_pages() {
        "--in-memory --single-file-segments"
    } else {
        "--no-huge --legacy-mem --no-shconf"
    };
    format!("--no-pci {kind} -m {mebibytes}")
}

/// Whether enough were free at the first call.
pub(super) fn has_huge_pages() -> bool {
    static HAS_HUGE_PAGES: std::sync::LazyLock<bool> = std::sync::LazyLock::new(|| {
        let free = fs::read_to_string("/sys/kernel/mm/hugepages/hugepages-2048kB/free_hugepages");
        free.is_ok_and(|free| free.trim().parse().is_ok_and(|free: u32| free >= HUGE_PAGES))
    });
    *HAS_HUGE_PAGES
}

fn connect_telemetry(path: &Path) -> io::Result<OwnedFd> {
    let socket = rustix::net::socket(AddressFamily::UNIX, SocketType::SEQPACKET, None)?;
    rustix::net::connect(&socket, &SocketAddrUnix::new(path)?)?;
    // The greeting.
    rustix::io::read(&socket, &mut [0; 1024])?;
    Ok(socket)
}

/// A capture with one request or one reply for each flow.
fn capture(site: &Site<'_>, has_requests: bool) -> Result<Vec<u8>> {
    const PORTS: std::ops::Range<usize> = 34..38;
    const CHECKSUM: std::ops::Range<usize> = 40..42;
    let server = if site.row.function == Function::VirtualIp { VIP } else { SERVER };
    let ends = if has_requests { [CLIENT, server] } else { [SERVER, CLIENT] };
    let [from, to] = ends.map(|(mac, ip)| AddressRange::one(mac, ip.into()));
    let mut frame = vec![0; FRAME_LEN.into()];
    Stream::new(StreamSpec::udp(from, to, 1, FRAME_LEN), 1)?
        .write(&mut frame, stamp::Instant::now());
    let frames = (0..site.row.flows).map(|flow| {
        let mut frame = frame.clone();
        let mut ports = [SERVER_PORT, 40_000 + flow].map(u16::to_be_bytes);
        ports.rotate_left(has_requests.into());
        frame[PORTS].copy_from_slice(ports.as_flattened());
        frame[CHECKSUM].fill(0);
        let checksum = udp_checksum(&frame);
        frame[CHECKSUM].copy_from_slice(&checksum);
        (Duration::ZERO, frame)
    });
    encode_pcap(frames).map_err(|error| Error::Unavailable(error.to_string()))
}

fn udp_checksum(frame: &[u8]) -> [u8; 2] {
    use dataplane::wire::checksum::Sum;
    let (addresses, datagram) = (&frame[26..34], &frame[34..]);
    let pseudo_header = [addresses, &[0, dataplane::wire::protocol::UDP], &datagram[4..6]].concat();
    Sum::of(&[&pseudo_header[..], datagram].concat()).checksum().to_bytes()
}
