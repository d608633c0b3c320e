//! Scenario `overlay`: an overlay network of two heddle hosts over IPv4 and IPv6 underlays,
//! interoperation with kernel VXLAN, and TCP throughput against two kernel VXLAN hosts,
//! interleaved.

use std::fmt::Display;
use std::path::Path;
use std::time::{Duration, Instant};

use super::checks::{Checks, FAMILIES, Sample, failed, streams_text};
use super::host::Lab;
use super::network::Kind;
use super::overlay::{DEVICE, Family, HostKind, Plan, Topology};
use super::report::{Report, Row, Unit};
use super::traffic::listen::Listener;
use super::traffic::multicast::{self, GroupMember};
use super::traffic::tcp::Bulk;
use super::traffic::udp;
use super::tunnelled::Tunnelled;
use super::underlay::Underlay;
use super::{Error, Options, RunningScenario, query};
use crate::machine::Machine;

const BASELINE: &str = "two hosts with the kernel's bridge and VXLAN device";

/// Repeats of each measurement, for heddle and for the kernel.
const REPEATS: usize = 5;
const THROUGHPUT_TIME: Duration = Duration::from_millis(250);
const ROUND_TRIP_TIME: Duration = Duration::from_millis(100);

/// Datagrams to a group.
const DATAGRAMS: u16 = 67;

/// Bytes of an echo in front of its contents: IP's and ICMP's headers.
const ECHO_HEADERS: [u32; 2] = [20 + 8, 40 + 8];

/// Builds the scenario and makes its checks.
///
/// # Errors
/// If it can't be built, a heddle ends, or the lab is cancelled; a check that fails is a row.
pub fn run(lab: &Lab, options: &Options) -> Result<(Report, RunningScenario), Error> {
    let machine = Machine::current();
    let started = Instant::now();
    let mut overlay = Overlay { lab, options, checks: Checks::new(lab.cancel()) };
    let (one, other) = (overlay.over(Family::V4)?, overlay.over(Family::V6)?);
    let mut standing = one.standing().and(other.standing());
    for family in Family::BOTH {
        standing = standing.and(overlay.interop(family)?.standing());
    }
    let (seconds, rows) = (started.elapsed().as_secs_f64(), overlay.checks.rows);
    let report =
        Report { scenario: "overlay", peer: BASELINE, machine, rows, seconds, kept: Vec::new() };
    Ok((report, standing))
}

/// The scenario while its checks are made.
struct Overlay<'a> {
    lab: &'a Lab,
    options: &'a Options,
    checks: Checks,
}

impl Overlay<'_> {
    /// Two heddles, and beside them two hosts of the kernel's.
    fn over(&mut self, family: Family) -> Result<Pairs, Error> {
        let name = name_of(family);
        let start = |kind: &str, by| self.start(&format!("{name}-{kind}"), family, [by; 2]);
        let mut pairs = Pairs {
            family,
            heddle: start("heddle", HostKind::Heddle)?,
            kernel: start("kernel", HostKind::Kernel)?,
        };
        self.underlay(&mut pairs)?;
        self.suppression(&mut pairs)?;
        self.pings(&mut pairs)?;
        self.contents(&format!("over {name}"), &mut pairs.heddle, &[1, 8])?;
        self.multicast(&mut pairs)?;
        self.round_trips(&mut pairs)?;
        self.speed(&mut pairs)?;
        Ok(pairs)
    }

    /// A heddle and a host of the kernel's.
    fn interop(&mut self, family: Family) -> Result<Topology, Error> {
        let name = name_of(family);
        let mut mixed =
            self.start(&format!("{name}-mixed"), family, [HostKind::Heddle, HostKind::Kernel])?;
        let what = format!("with kernel VXLAN over {name}");
        self.exact_pings(&what, &mut mixed, None)?;
        self.contents(&what, &mut mixed, &[3])?;
        Ok(mixed)
    }

    fn start(&self, name: &str, family: Family, hosts: [HostKind; 2]) -> Result<Topology, Error> {
        self.checks.begin(&format!("building {name}"));
        // Over a plain veth the kernel leaves inner checksums to hardware that is not there, and no
        // packet says so: what both are to understand is a wire.
        let plain = self.options.plain_underlay && hosts[0] == hosts[1];
        let underlay = Underlay { family, plain, ..Underlay::default() };
        let plan = Plan {
            kind: Kind::VethByPacketSockets,
            ..Plan::pair(&format!("{name}-"), underlay, hosts)
        };
        Topology::start(self.lab, &self.options.heddle, plan)
    }

    /// How the underlay is driven, and what it is.
    fn underlay(&mut self, pairs: &mut Pairs) -> Result<(), Error> {
        let heddle: &Path = &self.options.heddle;
        let modes = [0, 1].map(|host| {
            let shown = query::topic(heddle, pairs.heddle.api(host), "ports")?;
            Ok::<_, Error>(query::mode(&shown, "kind", "underlay"))
        });
        let [one, other] = modes;
        let (one, other) = (one?, other?);
        let is_driven = |mode: &str| ["udp", "af_xdp"].iter().any(|known| mode.starts_with(known));
        let passed = is_driven(&one) && is_driven(&other);
        let mode = if one == other { one } else { format!("{one}; {other}") };
        let wire = if self.options.plain_underlay {
            "veth with offloads"
        } else {
            "veth without offloads"
        };
        let check = format!("over {}: underlay I/O mode", name_of(pairs.family));
        let mtu = pairs.heddle.plan().underlay.mtu;
        self.note(
            Row::plain(check, passed, format!("{mode}; {wire}, mtu {mtu}")),
            &mut pairs.heddle,
        )?;
        self.mtu(pairs)
    }

    /// What the encapsulation leaves.
    fn mtu(&mut self, pairs: &mut Pairs) -> Result<(), Error> {
        let expected = pairs.heddle.plan().underlay.inner_mtu();
        let mut found = Vec::new();
        for member in [0, 1] {
            let link = pairs.heddle.container(member).netlink(|netlink| netlink.link(DEVICE))?;
            found.push(link.map_or(0, |link| link.mtu));
        }
        let check = format!("over {}: container MTU is {expected}", name_of(pairs.family));
        let passed = found.iter().all(|mtu| *mtu == expected);
        let note = if passed { String::new() } else { format!("{found:?}") };
        self.note(Row::plain(check, passed, note), &mut pairs.heddle)
    }

    /// That nobody asks across the wire for an address that the own host knows.
    fn suppression(&mut self, pairs: &mut Pairs) -> Result<(), Error> {
        let check = format!("over {}: ARP and ND are answered locally", name_of(pairs.family));
        let listener = Listener::open(pairs.heddle.host(1).netns()).map_err(Error::from)?;
        for family in Family::BOTH {
            let row =
                self.checks.ping(String::new(), 56, &pairs.heddle.pair(0, 1, family), None)?;
            if !row.passed {
                return self.note(Row { check, ..row }, &mut pairs.heddle);
            }
        }
        let frames = listener.frames().map_err(Error::from)?;
        let inner: Vec<_> = frames.iter().filter_map(|frame| Tunnelled::parse(frame)).collect();
        let members = [0, 1].map(|member| pairs.heddle.plan().addresses(member));
        let asks = |frame: &&Tunnelled<'_>| {
            members.iter().flatten().any(|address| frame.asks_for(*address))
        };
        let asked = inner.iter().filter(asks).count();
        let passed = asked == 0 && !inner.is_empty();
        let note = format!("{asked} of {} underlay frames are ARP or ND requests", inner.len());
        self.note(Row::plain(check, passed, note), &mut pairs.heddle)
    }

    fn pings(&mut self, pairs: &mut Pairs) -> Result<(), Error> {
        let Pairs { family: outer, heddle, kernel } = pairs;
        for (family, name) in Family::BOTH.into_iter().zip(FAMILIES) {
            let check = format!("over {}: ping {name}", name_of(*outer));
            let peer = kernel.pair(0, 1, family);
            let row = self.checks.ping(check, 56, &heddle.pair(0, 1, family), Some(&peer))?;
            self.note(row, heddle)?;
        }
        self.exact_pings(&format!("over {}", name_of(*outer)), heddle, Some(kernel))
    }

    /// Packets that fill the MTU, both ways.
    fn exact_pings(
        &mut self,
        what: &str,
        topology: &mut Topology,
        peer: Option<&Topology>,
    ) -> Result<(), Error> {
        let mtu = topology.plan().underlay.inner_mtu();
        for ((family, name), headers) in Family::BOTH.into_iter().zip(FAMILIES).zip(ECHO_HEADERS) {
            let bytes = usize::try_from(mtu - headers).unwrap_or_default();
            for (from, to, way) in [(0, 1, "forward"), (1, 0, "reverse")] {
                let check = format!("{what}: ping {name} of {mtu} bytes, {way}");
                let theirs = peer.map(|peer| peer.pair(from, to, family));
                let ours = topology.pair(from, to, family);
                let row = self.checks.ping(check, bytes, &ours, theirs.as_ref())?;
                self.note(row, topology)?;
            }
        }
        Ok(())
    }

    /// That TCP delivers every byte right.
    fn contents(
        &mut self,
        what: &str,
        topology: &mut Topology,
        streams: &[usize],
    ) -> Result<(), Error> {
        for (family, name) in Family::BOTH.into_iter().zip(FAMILIES) {
            for &streams in streams {
                let check = format!(
                    "{what}: TCP {name}, {}, data intact, both directions",
                    streams_text(streams)
                );
                let row = self.checks.contents(check, streams, &topology.pair(0, 1, family))?;
                self.note(row, topology)?;
            }
        }
        Ok(())
    }

    /// That what is for a group reaches the other host.
    fn multicast(&mut self, pairs: &mut Pairs) -> Result<(), Error> {
        for (family, name) in FAMILIES.iter().enumerate() {
            let check = format!("over {}: multicast {name}", name_of(pairs.family));
            self.checks.begin(&check);
            let [from, to] =
                [station(&pairs.heddle, 0, family)?, station(&pairs.heddle, 1, family)?];
            let row = match multicast::flood(from, to, DATAGRAMS) {
                Ok(arrived) => {
                    let note = format!("{arrived} of {DATAGRAMS} datagrams");
                    Row::plain(check, arrived == DATAGRAMS, note)
                }
                Err(error) => failed(check, error)?,
            };
            self.note(row, &mut pairs.heddle)?;
        }
        Ok(())
    }

    /// Latency and throughput beside the kernel.
    fn speed(&mut self, pairs: &mut Pairs) -> Result<(), Error> {
        // What differs over IPv6 are 20 bytes of headers, and a checksum that v4 has by choice.
        let inner = match pairs.family {
            Family::V4 => &Family::BOTH[..],
            Family::V6 => &[Family::V4],
        };
        for family in inner {
            for streams in [1, 8] {
                let (outer, name) = (name_of(pairs.family), name_of(*family));
                let check = format!("over {outer}: TCP {name}, {}", streams_text(streams));
                let plan = Bulk::throughput(streams, THROUGHPUT_TIME);
                let row = self.checks.throughput(&check, REPEATS, &plan, pairs.sides(*family))?;
                self.note(row, &mut pairs.heddle)?;
            }
        }
        Ok(())
    }

    fn round_trips(&mut self, pairs: &mut Pairs) -> Result<(), Error> {
        let check = format!("over {}: UDP round trip, p50", name_of(pairs.family));
        let cancel = self.checks.cancel.clone();
        let measure = |pair: &mut _| {
            let trips = udp::round_trips(pair, 64, ROUND_TRIP_TIME, &cancel)?;
            Ok(Sample { value: trips.p50_us, ..Sample::default() })
        };
        let mut sides = pairs.sides(Family::V4);
        let row = self.checks.compare(&check, REPEATS, Unit::Microseconds, &mut sides, measure)?;
        self.note(row, &mut pairs.heddle)
    }

    fn note(&mut self, row: Row, topology: &mut Topology) -> Result<(), Error> {
        self.checks.note(row, topology.switches())
    }
}

/// The hosts that are compared, over one family.
struct Pairs {
    family: Family,
    heddle: Topology,
    kernel: Topology,
}

impl Pairs {
    fn sides(&self, family: Family) -> [super::traffic::Pair<'_>; 2] {
        [&self.heddle, &self.kernel].map(|topology| topology.pair(0, 1, family))
    }

    fn standing(self) -> RunningScenario {
        self.heddle.standing().and(self.kernel.standing())
    }
}

fn station(topology: &Topology, member: usize, family: usize) -> Result<GroupMember<'_>, Error> {
    let container = topology.container(member);
    let link = container.netlink(|netlink| netlink.link(DEVICE))?;
    let device = link.map_or(0, |link| link.index);
    let address = topology.plan().addresses(member)[family];
    Ok(GroupMember { netns: container.netns(), device, address })
}

fn name_of(family: Family) -> impl Display + Copy {
    match family {
        Family::V4 => FAMILIES[0],
        Family::V6 => FAMILIES[1],
    }
}
