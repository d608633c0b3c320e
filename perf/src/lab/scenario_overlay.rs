//! Scenario `overlay`: an overlay network of two heddle hosts over IPv4 and IPv6 underlays,
//! interoperation with kernel VXLAN, and TCP throughput against two kernel VXLAN hosts,
//! interleaved.

use std::time::Duration;

use super::checks::{Checks, FAMILIES, failed, streams_text};
use super::host::Lab;
use super::network::Kind;
use super::overlay::{DEVICE, Family, HostKind, Plan, Topology};
use super::report::{Report, Row};
use super::traffic::listen::Listener;
use super::traffic::multicast::{self, GroupMember};
use super::traffic::{Pair, ping};
use super::tunnelled::Tunnelled;
use super::underlay::Underlay;
use super::{Error, Options, RunningScenario, query};

const BASELINE: &str = "two hosts with the kernel's bridge and VXLAN device";

/// Repeats of each measurement, for heddle and for the kernel.
const REPEATS: usize = 5;
const THROUGHPUT_TIME: Duration = Duration::from_millis(250);
const ROUND_TRIP_TIME: Duration = Duration::from_millis(100);

/// Datagrams in the multicast check.
const DATAGRAMS: u16 = 67;

/// The length of the IP and ICMP headers of an echo request, for IPv4 and IPv6.
const ECHO_HEADERS: [u32; 2] = [20 + 8, 40 + 8];

const FIRST_REPLY_TIMEOUT: Duration = Duration::from_secs(10);

/// Builds the scenario and runs its checks.
///
/// # Errors
/// If it cannot be built, a heddle exits, or the lab is cancelled. A failed check is only a row of the report.
pub fn run(lab: &Lab, options: &Options) -> Result<(Report, RunningScenario), Error> {
    let mut overlay = Overlay { lab, options, checks: Checks::new(lab) };
    let (over_v4, over_v6) = (overlay.compare_over(Family::V4)?, overlay.compare_over(Family::V6)?);
    let mut running = over_v4.standing().merge(over_v6.standing());
    for family in Family::BOTH {
        running = running.merge(overlay.interop(family)?.standing());
    }
    Ok((overlay.checks.finish("overlay", BASELINE), running))
}

struct Overlay<'a> {
    lab: &'a Lab,
    options: &'a Options,
    checks: Checks,
}

impl Overlay<'_> {
    /// Compares two heddle hosts with two kernel VXLAN hosts, over an underlay of this family.
    fn compare_over(&mut self, family: Family) -> Result<Topologies, Error> {
        let name = name_of(family);
        let start =
            |kind: &str, host_kind| self.start(&format!("{name}-{kind}"), family, [host_kind; 2]);
        let mut topologies = Topologies {
            family,
            heddle: start("heddle", HostKind::Heddle)?,
            kernel: start("kernel", HostKind::Kernel)?,
        };
        self.underlay(&mut topologies)?;
        self.suppression(&mut topologies)?;
        self.pings(&mut topologies)?;
        self.tcp_integrity(&format!("over {name}"), &mut topologies.heddle, &[1, 8])?;
        self.multicast(&mut topologies)?;
        self.round_trips(&mut topologies)?;
        self.throughput(&mut topologies)?;
        Ok(topologies)
    }

    /// Checks interoperation between a heddle host and a kernel VXLAN host.
    fn interop(&mut self, family: Family) -> Result<Topology, Error> {
        let name = name_of(family);
        let mut topology =
            self.start(&format!("{name}-mixed"), family, [HostKind::Heddle, HostKind::Kernel])?;
        let label = format!("with kernel VXLAN over {name}");
        // The kernel activates an IPv6 address in a work queue, and a lost solicitation is repeated after a second.
        for Pair { client, address, .. } in Family::BOTH.map(|inner| topology.pair(0, 1, inner)) {
            ping::until_answered(client, address, FIRST_REPLY_TIMEOUT, self.lab.cancel())?;
        }
        self.full_size_pings(&label, &mut topology, None)?;
        self.tcp_integrity(&label, &mut topology, &[3])?;
        Ok(topology)
    }

    fn start(&self, name: &str, family: Family, hosts: [HostKind; 2]) -> Result<Topology, Error> {
        self.checks.begin(&format!("building {name}"));
        // Over a veth with offloads, the kernel leaves inner checksums unfinished without marking the packets.
        // Mixed hosts therefore always get an underlay without offloads.
        let plain = self.options.plain_underlay && hosts[0] == hosts[1];
        let underlay = Underlay { family, plain, ..Underlay::default() };
        let plan = Plan {
            kind: Kind::VethByPacketSockets,
            ..Plan::pair(&format!("{name}-"), underlay, hosts)
        };
        Topology::start(self.lab, &self.options.heddle, plan)
    }

    /// Checks the underlay's I/O mode and the containers' MTU.
    fn underlay(&mut self, topologies: &mut Topologies) -> Result<(), Error> {
        let mode = |host| {
            let ports = query::topic(&self.options.heddle, topologies.heddle.api(host), "ports");
            ports.map(|ports| query::mode(&ports, "kind", "underlay"))
        };
        let modes = [mode(0)?, mode(1)?];
        let passed = modes.iter().all(|mode| mode.starts_with("udp") || mode.starts_with("af_xdp"));
        let offloads = if self.options.plain_underlay { "with" } else { "without" };
        let (modes, mtu) = (query::describe_modes(&modes), topologies.heddle.plan().underlay.mtu);
        let check = format!("over {}: underlay I/O mode", name_of(topologies.family));
        let note = format!("{modes}; veth {offloads} offloads, mtu {mtu}");
        self.record(Row::plain(check, passed, note), &mut topologies.heddle)?;
        self.mtu(topologies)
    }

    /// Checks that the containers' MTU is the underlay's minus the encapsulation overhead.
    fn mtu(&mut self, topologies: &mut Topologies) -> Result<(), Error> {
        let expected = topologies.heddle.plan().underlay.inner_mtu();
        let mut mtus = Vec::new();
        for member in [0, 1] {
            let link =
                topologies.heddle.container(member).netlink(|netlink| netlink.link(DEVICE))?;
            mtus.push(link.map_or(0, |link| link.mtu));
        }
        let check = format!("over {}: container MTU is {expected}", name_of(topologies.family));
        let passed = mtus.iter().all(|mtu| *mtu == expected);
        let note = if passed { String::new() } else { format!("{mtus:?}") };
        self.record(Row::plain(check, passed, note), &mut topologies.heddle)
    }

    /// Checks ARP and ND suppression: no request for a known address crosses the underlay.
    fn suppression(&mut self, topologies: &mut Topologies) -> Result<(), Error> {
        let check = format!("over {}: ARP and ND are answered locally", name_of(topologies.family));
        let listener = Listener::open(topologies.heddle.host(1).netns()).map_err(Error::from)?;
        for family in Family::BOTH {
            let row =
                self.checks.ping(String::new(), 56, &topologies.heddle.pair(0, 1, family), None)?;
            if !row.passed {
                return self.record(Row { check, ..row }, &mut topologies.heddle);
            }
        }
        let frames = listener.frames().map_err(Error::from)?;
        let inner_frames: Vec<_> =
            frames.iter().filter_map(|frame| Tunnelled::parse(frame)).collect();
        let members = [0, 1].map(|member| topologies.heddle.plan().addresses(member));
        let is_request = |frame: &&Tunnelled<'_>| {
            members.iter().flatten().any(|address| frame.asks_for(*address))
        };
        let requests = inner_frames.iter().filter(is_request).count();
        let passed = requests == 0 && !inner_frames.is_empty();
        let note =
            format!("{requests} of {} underlay frames are ARP or ND requests", inner_frames.len());
        self.record(Row::plain(check, passed, note), &mut topologies.heddle)
    }

    fn pings(&mut self, topologies: &mut Topologies) -> Result<(), Error> {
        let Topologies { family: outer, heddle, kernel } = topologies;
        for (family, name) in Family::BOTH.into_iter().zip(FAMILIES) {
            let check = format!("over {}: ping {name}", name_of(*outer));
            let peer = kernel.pair(0, 1, family);
            let row = self.checks.ping(check, 56, &heddle.pair(0, 1, family), Some(&peer))?;
            self.record(row, heddle)?;
        }
        self.full_size_pings(&format!("over {}", name_of(*outer)), heddle, Some(kernel))
    }

    /// Pings with packets of exactly the MTU, in both directions.
    fn full_size_pings(
        &mut self,
        label: &str,
        topology: &mut Topology,
        peer: Option<&Topology>,
    ) -> Result<(), Error> {
        let mtu = topology.plan().underlay.inner_mtu();
        for ((family, name), headers) in Family::BOTH.into_iter().zip(FAMILIES).zip(ECHO_HEADERS) {
            let bytes = usize::try_from(mtu - headers).unwrap_or_default();
            for (from, to, direction) in [(0, 1, "forward"), (1, 0, "reverse")] {
                let check = format!("{label}: ping {name} of {mtu} bytes, {direction}");
                let baseline = peer.map(|peer| peer.pair(from, to, family));
                let pair = topology.pair(from, to, family);
                let row = self.checks.ping(check, bytes, &pair, baseline.as_ref())?;
                self.record(row, topology)?;
            }
        }
        Ok(())
    }

    fn tcp_integrity(
        &mut self,
        label: &str,
        topology: &mut Topology,
        streams: &[usize],
    ) -> Result<(), Error> {
        for (family, name) in Family::BOTH.into_iter().zip(FAMILIES) {
            for &streams in streams {
                let check = format!(
                    "{label}: TCP {name}, {}, data intact, both directions",
                    streams_text(streams)
                );
                let row =
                    self.checks.tcp_integrity(check, streams, &topology.pair(0, 1, family))?;
                self.record(row, topology)?;
            }
        }
        Ok(())
    }

    /// Checks that multicast reaches the other host.
    fn multicast(&mut self, topologies: &mut Topologies) -> Result<(), Error> {
        for (family, name) in FAMILIES.iter().enumerate() {
            let check = format!("over {}: multicast {name}", name_of(topologies.family));
            self.checks.begin(&check);
            let [from, to] = [
                group_member(&topologies.heddle, 0, family)?,
                group_member(&topologies.heddle, 1, family)?,
            ];
            let row = match multicast::flood(from, to, DATAGRAMS) {
                Ok(arrived) => {
                    let note = format!("{arrived} of {DATAGRAMS} datagrams");
                    Row::plain(check, arrived == DATAGRAMS, note)
                }
                Err(error) => failed(check, error)?,
            };
            self.record(row, &mut topologies.heddle)?;
        }
        Ok(())
    }

    /// Compares TCP throughput with kernel VXLAN.
    fn throughput(&mut self, topologies: &mut Topologies) -> Result<(), Error> {
        // An IPv6 underlay adds only 20 bytes of headers and a mandatory checksum, so one inner family is
        // enough.
        let families = match topologies.family {
            Family::V4 => &Family::BOTH[..],
            Family::V6 => &[Family::V4],
        };
        for family in families {
            let label = format!("over {}: TCP {}", name_of(topologies.family), name_of(*family));
            let sides = topologies.sides(*family);
            for row in self.checks.throughput(&label, REPEATS, THROUGHPUT_TIME, sides)? {
                self.record(row, &mut topologies.heddle)?;
            }
        }
        Ok(())
    }

    fn round_trips(&mut self, topologies: &mut Topologies) -> Result<(), Error> {
        let check = format!("over {}: UDP round trip, p50", name_of(topologies.family));
        let row = self.checks.round_trips(
            &check,
            REPEATS,
            ROUND_TRIP_TIME,
            topologies.sides(Family::V4),
        )?;
        self.record(row, &mut topologies.heddle)
    }

    fn record(&mut self, row: Row, topology: &mut Topology) -> Result<(), Error> {
        self.checks.record(row, topology.switches())
    }
}

/// The heddle and kernel topologies over one underlay family.
struct Topologies {
    family: Family,
    heddle: Topology,
    kernel: Topology,
}

impl Topologies {
    fn sides(&self, family: Family) -> [super::traffic::Pair<'_>; 2] {
        [&self.heddle, &self.kernel].map(|topology| topology.pair(0, 1, family))
    }

    fn standing(self) -> RunningScenario {
        self.heddle.standing().merge(self.kernel.standing())
    }
}

fn group_member(
    topology: &Topology,
    member: usize,
    family: usize,
) -> Result<GroupMember<'_>, Error> {
    let container = topology.container(member);
    let link = container.netlink(|netlink| netlink.link(DEVICE))?;
    let device = link.map_or(0, |link| link.index);
    let address = topology.plan().addresses(member)[family];
    Ok(GroupMember { netns: container.netns(), device, address })
}

fn name_of(family: Family) -> &'static str {
    FAMILIES[usize::from(family == Family::V6)]
}
