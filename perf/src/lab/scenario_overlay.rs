//! Scenario `overlay`: an overlay network of two heddle hosts over IPv4 and IPv6 underlays,
//! interoperation with kernel VXLAN, and TCP throughput against two kernel VXLAN hosts,
//! interleaved.

use std::time::Duration;

use super::checks::{Checks, FAMILY_NAMES, failed_row, streams_label};
use super::host::Lab;
use super::network::Kind;
use super::overlay::{DEVICE, Family, HostKind, Plan, Topology};
use super::report::{Report, Row};
use super::traffic::listen::Listener;
use super::traffic::multicast::{self, GroupMember};
use super::traffic::{Pair, ping};
use super::tunnelled::Tunnelled;
use super::underlay::Underlay;
use super::{Options, Result, RunningScenario, query};

const BASELINE: &str = "two hosts with the kernel's bridge and VXLAN device";

const REPEATS: usize = 5;
const THROUGHPUT_TIME: Duration = Duration::from_millis(250);
const ROUND_TRIP_TIME: Duration = Duration::from_millis(100);

const MULTICAST_COUNT: u16 = 67;

/// The length of the IP and ICMP headers of an echo request, for IPv4 and IPv6.
const ECHO_HEADER_LEN: [u32; 2] = [20 + 8, 40 + 8];

const FIRST_REPLY_TIMEOUT: Duration = Duration::from_secs(10);

/// Builds the scenario and runs its checks. It fails as [`super::run`] does; a failed check is only
/// a row of the report.
pub fn run(lab: &Lab, options: &Options) -> Result<(Report, RunningScenario)> {
    let (mut checks, mut running) = (Checks::new(lab), RunningScenario::new([], Vec::new()));
    let start_hosts = |checks: &Checks, family: Family, role: &str, hosts: [HostKind; 2]| {
        let name = format!("{}-{role}", family_name(family));
        checks.show_progress(&format!("building {name}"));
        // Over a veth with offloads, the kernel leaves inner checksums unfinished without marking
        // the packets. Mixed hosts therefore always get an underlay without offloads.
        let has_offloads = options.plain_underlay && hosts[0] == hosts[1];
        let underlay = Underlay { family, plain: has_offloads, ..Underlay::default() };
        let plan = Plan::pair(&format!("{name}-"), underlay, hosts);
        Topology::start(lab, &options.heddle, Plan { kind: Kind::VethByPacketSockets, ..plan })
    };
    for family in Family::BOTH {
        let topology = start_hosts(&checks, family, "heddle", [HostKind::Heddle; 2])?;
        let kernel = start_hosts(&checks, family, "kernel", [HostKind::Kernel; 2])?;
        let label = format!("over {}", family_name(family));
        let mut overlay = OverlayScenario { checks: &mut checks, label, topology };
        overlay.compare(options, &kernel)?;
        running = running.merge(overlay.topology.standing()).merge(kernel.standing());
    }
    for family in Family::BOTH {
        let topology = start_hosts(&checks, family, "mixed", [HostKind::Heddle, HostKind::Kernel])?;
        let label = format!("with kernel VXLAN over {}", family_name(family));
        let mut overlay = OverlayScenario { checks: &mut checks, label, topology };
        overlay.check_interop()?;
        running = running.merge(overlay.topology.standing());
    }
    Ok((checks.finish("overlay", BASELINE), running))
}

struct OverlayScenario<'a> {
    checks: &'a mut Checks,
    /// The prefix of the checks' names.
    label: String,
    topology: Topology,
}

impl OverlayScenario<'_> {
    /// Checks two heddle hosts, and compares them with two kernel VXLAN hosts.
    fn compare(&mut self, options: &Options, kernel: &Topology) -> Result<()> {
        self.record([self.check_io_mode(options)?, self.check_mtu()?])?;
        self.record([self.check_arp_suppression()?])?;
        for family in Family::BOTH {
            let check = format!("{}: ping {}", self.label, family_name(family));
            let [heddle, baseline] = self.both_pairs(kernel, family);
            self.record([self.checks.ping(check, 56, &heddle, Some(&baseline))?])?;
        }
        self.full_size_pings(Some(kernel))?;
        self.check_tcp_data(&[1, 8])?;
        self.record([self.check_multicast(Family::V4)?, self.check_multicast(Family::V6)?])?;
        let check = format!("{}: UDP round trip, p50", self.label);
        let sides = self.both_pairs(kernel, Family::V4);
        self.record([self.checks.compare_rtt(&check, REPEATS, ROUND_TRIP_TIME, sides)?])?;
        // An IPv6 underlay adds only 20 bytes of headers and a mandatory checksum, so one inner
        // family is enough.
        let family_count = if kernel.plan().underlay.family == Family::V4 { 2 } else { 1 };
        Family::BOTH.into_iter().take(family_count).try_for_each(|family| {
            let label = format!("{}: TCP {}", self.label, family_name(family));
            let sides = self.both_pairs(kernel, family);
            self.record(self.checks.compare_tcp(&label, REPEATS, THROUGHPUT_TIME, sides)?)
        })
    }

    /// Checks interoperation between a heddle host and a kernel VXLAN host.
    fn check_interop(&mut self) -> Result<()> {
        // Wait for connectivity first: the kernel activates IPv6 addresses asynchronously, and
        // retries a lost solicitation only after 1 s.
        for family in Family::BOTH {
            let Pair { client, address, .. } = self.topology.pair(0, 1, family);
            ping::until_answered(client, address, FIRST_REPLY_TIMEOUT, &self.checks.cancel)?;
        }
        self.full_size_pings(None)?;
        self.check_tcp_data(&[3])
    }

    fn check_io_mode(&self, options: &Options) -> Result<Row> {
        let mode_of = |host| {
            let report = query::show_json(&options.heddle, self.topology.api(host), "ports");
            report.map(|ports| query::port_mode(&ports, "kind", "underlay"))
        };
        let modes = [mode_of(0)?, mode_of(1)?];
        let passed = modes.iter().all(|mode| mode.starts_with("udp") || mode.starts_with("af_xdp"));
        let with_or_without = if options.plain_underlay { "with" } else { "without" };
        let (modes, mtu) = (query::describe_modes(&modes), self.topology.plan().underlay.mtu);
        let note = format!("{modes}; veth {with_or_without} offloads, mtu {mtu}");
        Ok(Row::plain(format!("{}: underlay I/O mode", self.label), passed, note))
    }

    /// Checks that the containers' MTU is the underlay's minus the encapsulation overhead.
    fn check_mtu(&self) -> Result<Row> {
        let expected = self.topology.plan().underlay.inner_mtu();
        let link = |member| self.topology.container(member).link(DEVICE);
        let mtus = [link(0)?.mtu, link(1)?.mtu];
        let passed = mtus == [expected; 2];
        let note = if passed { String::new() } else { format!("{mtus:?}") };
        Ok(Row::plain(format!("{}: container MTU is {expected}", self.label), passed, note))
    }

    /// Checks ARP and ND suppression: no request for a known address crosses the underlay.
    fn check_arp_suppression(&self) -> Result<Row> {
        let check = format!("{}: ARP and ND are answered locally", self.label);
        let listener = Listener::open(self.topology.host(1).netns())?;
        for family in Family::BOTH {
            let row =
                self.checks.ping(String::new(), 56, &self.topology.pair(0, 1, family), None)?;
            if !row.passed {
                return Ok(Row { check, ..row });
            }
        }
        let frames = listener.frames()?;
        let frames: Vec<_> = frames.iter().filter_map(|frame| Tunnelled::parse(frame)).collect();
        let addresses = [0, 1].map(|member| self.topology.plan().addresses(member)).concat();
        let is_request = |frame: &&Tunnelled<'_>| addresses.iter().any(|ip| frame.asks_for(*ip));
        let requests = frames.iter().filter(is_request).count();
        let note = format!("{requests} of {} underlay frames are ARP or ND requests", frames.len());
        Ok(Row::plain(check, requests == 0 && !frames.is_empty(), note))
    }

    /// Pings with packets of exactly the MTU, in both directions.
    fn full_size_pings(&mut self, kernel: Option<&Topology>) -> Result<()> {
        let mtu = self.topology.plan().underlay.inner_mtu();
        for (family, headers) in Family::BOTH.into_iter().zip(ECHO_HEADER_LEN) {
            let (name, bytes) = (family_name(family), usize::try_from(mtu - headers).unwrap_or(0));
            for (from, to, direction) in [(0, 1, "forward"), (1, 0, "reverse")] {
                let check = format!("{}: ping {name} of {mtu} bytes, {direction}", self.label);
                let baseline = kernel.map(|kernel| kernel.pair(from, to, family));
                let pair = self.topology.pair(from, to, family);
                self.record([self.checks.ping(check, bytes, &pair, baseline.as_ref())?])?;
            }
        }
        Ok(())
    }

    fn check_tcp_data(&mut self, stream_counts: &[usize]) -> Result<()> {
        for family in Family::BOTH {
            for &streams in stream_counts {
                let workload = format!("TCP {}, {}", family_name(family), streams_label(streams));
                let check = format!("{}: {workload}, data intact, both directions", self.label);
                let pair = self.topology.pair(0, 1, family);
                self.record([self.checks.check_tcp_data(check, streams, &pair)?])?;
            }
        }
        Ok(())
    }

    fn check_multicast(&self, family: Family) -> Result<Row> {
        let check = format!("{}: multicast {}", self.label, family_name(family));
        self.checks.show_progress(&check);
        let group_member = |member| {
            let container = self.topology.container(member);
            let address = self.topology.plan().addresses(member)[usize::from(family == Family::V6)];
            let link = container.link(DEVICE);
            link.map(|link| GroupMember { netns: container.netns(), device: link.index, address })
        };
        match multicast::flood(group_member(0)?, group_member(1)?, MULTICAST_COUNT) {
            Ok(count) => {
                let note = format!("{count} of {MULTICAST_COUNT} datagrams");
                Ok(Row::plain(check, count == MULTICAST_COUNT, note))
            }
            Err(error) => failed_row(check, error),
        }
    }

    /// The client and server pairs through heddle and through the kernel.
    fn both_pairs<'a>(&'a self, kernel: &'a Topology, family: Family) -> [Pair<'a>; 2] {
        [&self.topology, kernel].map(|topology| topology.pair(0, 1, family))
    }

    fn record(&mut self, rows: impl IntoIterator<Item = Row>) -> Result<()> {
        self.checks.record(rows, self.topology.switches())
    }
}

fn family_name(family: Family) -> &'static str {
    FAMILY_NAMES[usize::from(family == Family::V6)]
}
