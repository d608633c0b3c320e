//! Scenario `secure`: two hosts with one encrypted and one unencrypted network, and an on-path
//! attacker that captures, replays and forges packets.

use std::net::IpAddr;
use std::thread;
use std::time::{Duration, Instant};

use serde_json::Value;

use super::bridge::BRIDGE;
use super::checks::{Checks, FAMILIES, streams_text};
use super::host::{Container, Lab};
use super::overlay::{Encryption, Family, HostKind, Plan, Topology, VNI};
use super::report::{Report, Row};
use super::traffic::inject::Injector;
use super::traffic::listen::Listener;
use super::traffic::tcp::Bulk;
use super::tunnelled::Tunnelled;
use super::underlay::Underlay;
use super::{Error, Options, RunningScenario, query};
use crate::machine::Machine;

const BASELINE: &str = "an unencrypted network between the same hosts";

const REPEATS: usize = 5;
const THROUGHPUT_TIME: Duration = Duration::from_millis(250);
/// Time allowed for the key exchange, and for injected frames to be counted.
const STEP_TIMEOUT: Duration = Duration::from_secs(5);
/// Frames of each kind that somebody else sends.
const FORGED: usize = 67;

/// Where a frame over IPv4 has UDP's checksum; the number of its network, in VXLAN's header; and ESP's
/// sequence number in UDP.
const CHECKSUM: usize = 14 + 20 + 6;
const NUMBER: usize = 14 + 20 + 8 + 4;
const SEQUENCE_NUMBER: usize = 14 + 20 + 8 + 4;

/// Builds the scenario and makes its checks.
///
/// # Errors
/// If it can't be built, a heddle ends, or the lab is cancelled; a check that fails is a row.
pub fn run(lab: &Lab, options: &Options) -> Result<(Report, RunningScenario), Error> {
    let machine = Machine::current();
    let started = Instant::now();
    let checks = Checks::new(lab.cancel());
    checks.begin("building two hosts");
    let underlay = Underlay { tapped: true, plain: options.plain_underlay, ..Underlay::default() };
    let plan = Plan {
        encryption: Some(Encryption::Agreed),
        has_open: true,
        ..Plan::pair("", underlay, [HostKind::Heddle; 2])
    };
    let topology = Topology::start(lab, &options.heddle, plan)?;
    let mut secure = Secure { options, topology, checks };
    secure.keys()?;
    secure.traffic()?;
    secure.wire()?;
    secure.speed()?;
    let (seconds, rows) = (started.elapsed().as_secs_f64(), secure.checks.rows);
    let report =
        Report { scenario: "secure", peer: BASELINE, machine, rows, seconds, kept: Vec::new() };
    Ok((report, secure.topology.standing()))
}

/// The scenario while its checks are made.
struct Secure<'a> {
    options: &'a Options,
    topology: Topology,
    checks: Checks,
}

impl Secure<'_> {
    fn note(&mut self, row: Row) -> Result<(), Error> {
        self.checks.note(row, self.topology.switches())
    }

    fn show(&self, host: usize, topic: &str) -> Result<Value, Error> {
        query::topic(&self.options.heddle, self.topology.api(host), topic)
    }

    /// That the hosts agree on keys by themselves.
    fn keys(&mut self) -> Result<(), Error> {
        let begun = Instant::now();
        let cipher = loop {
            let keys = self.show(0, "keys")?;
            match keys["peers"][0]["cipher"].as_str() {
                Some(cipher) => break Some(cipher.to_owned()),
                None if begun.elapsed() > STEP_TIMEOUT => break None,
                None => thread::sleep(Duration::from_millis(5)),
            }
        };
        let check = "the hosts negotiate keys".to_owned();
        let note = cipher.as_deref().unwrap_or("no keys were negotiated").to_owned();
        self.note(Row::plain(check, cipher.is_some(), note))
    }

    /// That containers notice nothing of it.
    fn traffic(&mut self) -> Result<(), Error> {
        for (family, name) in Family::BOTH.into_iter().zip(FAMILIES) {
            let [ours, clear] = self.sides(family);
            let row = self.checks.ping(format!("ping {name}"), 56, &ours, Some(&clear))?;
            self.note(row)?;
            let check = format!("TCP {name}, 8 streams, data intact, both directions");
            let row = self.checks.contents(check, 8, &self.topology.pair(0, 1, family))?;
            self.note(row)?;
        }
        Ok(())
    }

    fn sides(&self, family: Family) -> [super::traffic::Pair<'_>; 2] {
        [self.topology.pair(0, 1, family), self.topology.open_pair(0, 1, family)]
    }

    /// What somebody on the wire can do.
    fn wire(&mut self) -> Result<(), Error> {
        let middle = self.topology.wire().middle();
        let middle = middle.ok_or_else(|| {
            Error::Unavailable("the underlay has no bridge to capture on".to_owned())
        })?;
        let (secret, clear) = (self.overhear(middle, 0)?, self.overhear(middle, 1)?);
        let injector = Injector::open(middle.netns(), BRIDGE)?;
        let [here, there] = self.sides(Family::V4).map(|pair| pair.address);
        let read = |frames: &[Vec<u8>], address| {
            frames.iter().filter(|frame| names(frame, address)).count()
        };
        let (of_secret, of_clear) = (read(&secret, here), read(&clear, there));
        let check = "underlay traffic is encrypted".to_owned();
        let note = format!(
            "inner MAC visible in {of_secret} of {} encrypted and {of_clear} of {} unencrypted \
             frames",
            secret.len(),
            clear.len()
        );
        let row = Row::plain(check, of_secret == 0 && !secret.is_empty() && of_clear > 0, note);
        self.note(row)?;

        // As packets that are still to come: of those that have, nobody looks at the rest.
        let altered = |mut frame: Vec<u8>| {
            frame[CHECKSUM..CHECKSUM + 2].fill(0);
            frame[SEQUENCE_NUMBER] ^= 1;
            frame
        };
        let disguised = |mut frame: Vec<u8>| {
            frame[CHECKSUM..CHECKSUM + 2].fill(0);
            frame[NUMBER..NUMBER + 3].copy_from_slice(&VNI.to_u32().to_be_bytes()[1..]);
            frame
        };
        let clear = clear.into_iter().filter(|frame| Tunnelled::parse(frame).is_some());
        let forgeries: [(&str, &str, Vec<_>); 3] = [
            ("replayed packets are dropped", "replayed", secret.clone()),
            ("modified packets are dropped", "bad_icv", secret.into_iter().map(altered).collect()),
            ("cleartext packets are dropped", "cleartext", clear.map(disguised).collect()),
        ];
        for (check, reason, frames) in forgeries {
            let row = self.forge(check, reason, &frames, &injector)?;
            self.note(row)?;
        }
        Ok(())
    }

    /// What is heard on the wire for the second host while containers of one network talk.
    fn overhear(&self, middle: &Container, network: usize) -> Result<Vec<Vec<u8>>, Error> {
        let listener = Listener::open(middle.netns())?;
        let pair = &self.sides(Family::V4)[network];
        let row = self.checks.ping(String::new(), 56, pair, None)?;
        let mut frames = listener.frames()?;
        let receiver = self.topology.plan().host_address(1);
        frames.retain(|frame| row.passed && is_for(frame, receiver));
        frames.truncate(FORGED);
        Ok(frames)
    }

    /// Sends frames to the second host, which is to refuse them all for this reason.
    fn forge(
        &self,
        check: &str,
        reason: &str,
        frames: &[Vec<u8>],
        injector: &Injector,
    ) -> Result<Row, Error> {
        let refused = || {
            let drops = self.show(1, "drops")?;
            let found = drops["drops"].as_array().into_iter().flatten();
            let found = found.filter(|drop| drop["reason"] == reason);
            Ok::<_, Error>(found.filter_map(|drop| drop["count"].as_u64()).sum::<u64>())
        };
        let (before, begun) = (refused()?, Instant::now());
        frames.iter().for_each(|frame| injector.send(frame));
        let mut count = 0;
        while count < frames.len() as u64 && begun.elapsed() < STEP_TIMEOUT {
            thread::sleep(Duration::from_millis(5));
            count = refused()? - before;
        }
        let note = format!("{count} of {} frames: {reason}", frames.len());
        let passed = !frames.is_empty() && count == frames.len() as u64;
        Ok(Row::plain(check.to_owned(), passed, note))
    }

    /// What it costs.
    fn speed(&mut self) -> Result<(), Error> {
        for streams in [1, 8] {
            let check = format!("TCP v4, {}", streams_text(streams));
            let plan = Bulk::throughput(streams, THROUGHPUT_TIME);
            let row = self.checks.throughput(&check, REPEATS, &plan, self.sides(Family::V4))?;
            self.note(row)?;
        }
        Ok(())
    }
}

/// Whether an Ethernet frame has an IPv4 packet for this address.
fn is_for(frame: &[u8], receiver: IpAddr) -> bool {
    matches!(receiver, IpAddr::V4(v4) if frame.get(30..34) == Some(&v4.octets()))
}

/// Whether the address of a container's device, which is made of its IPv4 address, is in a frame.
fn names(frame: &[u8], address: IpAddr) -> bool {
    let IpAddr::V4(v4) = address else { return false };
    let mac = [&[0x02, 0x42][..], &v4.octets()].concat();
    frame.windows(mac.len()).any(|window| window == mac)
}
