//! Scenario `secure`: two hosts with one encrypted and one unencrypted network, and an on-path
//! attacker that captures, replays and forges packets.

use std::net::IpAddr;
use std::time::Duration;

use dataplane::wire::protocol;
use serde_json::Value;

use super::bridge::BRIDGE;
use super::checks::{Checks, FAMILY_NAMES};
use super::host::{Container, Lab};
use super::overlay::{Encryption, Family, HostKind, Plan, Topology, VNI};
use super::report::{Report, Row};
use super::traffic::inject::Injector;
use super::traffic::listen::Listener;
use super::tunnelled::Tunnelled;
use super::underlay::Underlay;
use super::{Error, Options, Result, RunningScenario, query};

const BASELINE: &str = "an unencrypted network between the same hosts";

const REPEATS: usize = 5;
const THROUGHPUT_TIME: Duration = Duration::from_millis(250);
/// Time allowed for the key exchange, and for injected frames to be counted.
const STEP_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(5);
const MAX_INJECTED: usize = 67;

/// Offsets in an IPv4 underlay frame: the IP protocol, the UDP checksum, the VXLAN VNI, and the
/// sequence number of ESP in UDP.
const PROTOCOL_OFFSET: usize = 14 + 9;
const CHECKSUM_OFFSET: usize = 14 + 20 + 6;
const VNI_OFFSET: usize = 14 + 20 + 8 + 4;
const SEQUENCE_OFFSET: usize = 14 + 20 + 8 + 4;

/// Builds the scenario and runs its checks. It fails as [`super::run`] does; a failed check is only
/// a row of the report.
pub fn run(lab: &Lab, options: &Options) -> Result<(Report, RunningScenario)> {
    let checks = Checks::new(lab);
    checks.show_progress("building two hosts");
    let underlay = Underlay { tapped: true, plain: options.plain_underlay, ..Underlay::default() };
    let mut plan = Plan::pair("", underlay, [HostKind::Heddle; 2]);
    (plan.encryption, plan.has_open) = (Some(Encryption::Agreed), true);
    let topology = Topology::start(lab, &options.heddle, plan)?;
    let mut scenario = SecureScenario { options, topology, checks };
    scenario.check_keys()?;
    scenario.check_traffic()?;
    scenario.check_attacks()?;
    let pairs = scenario.both_pairs(Family::V4);
    scenario.record(scenario.checks.compare_tcp("TCP v4", REPEATS, THROUGHPUT_TIME, pairs)?)?;
    Ok((scenario.checks.finish("secure", BASELINE), scenario.topology.standing()))
}

struct SecureScenario<'a> {
    options: &'a Options,
    topology: Topology,
    checks: Checks,
}

impl SecureScenario<'_> {
    fn record(&mut self, rows: impl IntoIterator<Item = Row>) -> Result<()> {
        self.checks.record(rows, self.topology.switches())
    }

    fn show(&self, host: usize, topic: &str) -> Result<Value> {
        query::show_json(&self.options.heddle, self.topology.api(host), topic)
    }

    fn check_keys(&mut self) -> Result<()> {
        let mut cipher = None;
        self.checks.cancel.wait_until(POLL_INTERVAL, STEP_TIMEOUT, &mut || {
            // Require keys on both hosts, because one host may have its outbound SA before the
            // other can reply.
            cipher = self.cipher_in_use(0)?.and(self.cipher_in_use(1)?);
            Ok(cipher.is_some())
        })?;
        let note = cipher.as_deref().unwrap_or("no keys were negotiated");
        self.record([Row::plain("the hosts negotiate keys", cipher.is_some(), note)])
    }

    /// The cipher of a host's outbound key, once the SAs of both directions are installed.
    fn cipher_in_use(&self, host: usize) -> Result<Option<String>> {
        let cipher = self.show(host, "keys")?["peers"][0]["cipher"].as_str().map(str::to_owned);
        let sa_count = self.show(host, "sas")?["sas"].as_array().map_or(0, Vec::len);
        Ok(cipher.filter(|_| sa_count >= 2))
    }

    fn check_traffic(&mut self) -> Result<()> {
        for (family, name) in Family::BOTH.into_iter().zip(FAMILY_NAMES) {
            let [encrypted, clear] = self.both_pairs(family);
            let ping = self.checks.ping(format!("ping {name}"), 56, &encrypted, Some(&clear))?;
            let check = format!("TCP {name}, 8 streams, data intact, both directions");
            self.record([ping, self.checks.check_tcp_data(check, 8, &encrypted)?])?;
        }
        Ok(())
    }

    fn both_pairs(&self, family: Family) -> [super::traffic::Pair<'_>; 2] {
        [self.topology.pair(0, 1, family), self.topology.open_pair(0, 1, family)]
    }

    /// Checks that an on-path attacker can neither read, replay nor forge traffic.
    fn check_attacks(&mut self) -> Result<()> {
        let no_bridge =
            || Error::Unavailable("the underlay has no bridge to capture on".to_owned());
        let bridge = self.topology.wire().middle().ok_or_else(no_bridge)?;
        let (encrypted, clear) = (self.capture(bridge, 0)?, self.capture(bridge, 1)?);
        let injector = Injector::open(bridge.netns(), BRIDGE)?;
        let [encrypted_ip, clear_ip] = self.both_pairs(Family::V4).map(|pair| pair.address);
        let count_visible = |frames: &[Vec<u8>], address| {
            frames.iter().filter(|frame| contains_mac_of(frame, address)).count()
        };
        let (visible_encrypted, visible_clear) =
            (count_visible(&encrypted, encrypted_ip), count_visible(&clear, clear_ip));
        let note = format!(
            "inner MAC visible in {visible_encrypted} of {} encrypted and {visible_clear} of {} unencrypted \
             frames",
            encrypted.len(),
            clear.len()
        );
        let passed = visible_encrypted == 0 && !encrypted.is_empty() && visible_clear > 0;
        self.record([Row::plain("underlay traffic is encrypted", passed, note)])?;

        // Change the ESP sequence number, so that the frame passes the replay check and fails ICV
        // verification.
        let corrupt_sequence = |mut frame: Vec<u8>| {
            frame[CHECKSUM_OFFSET..CHECKSUM_OFFSET + 2].fill(0);
            frame[SEQUENCE_OFFSET] ^= 1;
            frame
        };
        let with_encrypted_vni = |mut frame: Vec<u8>| {
            frame[CHECKSUM_OFFSET..CHECKSUM_OFFSET + 2].fill(0);
            frame[VNI_OFFSET..VNI_OFFSET + 3].copy_from_slice(&VNI.to_u32().to_be_bytes()[1..]);
            frame
        };
        let clear_vxlan = clear.into_iter().filter(|frame| Tunnelled::parse(frame).is_some());
        // The capture can also have probes of the path, key exchanges and the other network's VXLAN.
        let esp = Vec::from_iter(encrypted.into_iter().filter(|frame| is_esp_in_udp(frame)));
        let attacks: [(&str, &str, Vec<_>); 3] = [
            ("replayed packets are dropped", "replayed", esp.clone()),
            (
                "modified packets are dropped",
                "bad_icv",
                esp.into_iter().map(corrupt_sequence).collect(),
            ),
            (
                "cleartext packets are dropped",
                "cleartext",
                clear_vxlan.map(with_encrypted_vni).collect(),
            ),
        ];
        attacks.into_iter().try_for_each(|(check, reason, frames)| {
            let (passed, note) = self.inject(reason, &frames, &injector)?;
            self.record([Row::plain(check, passed, note)])
        })
    }

    /// Captures the underlay frames to the second host during pings in one network.
    fn capture(&self, bridge: &Container, network: usize) -> Result<Vec<Vec<u8>>> {
        let listener = Listener::open(bridge.netns())?;
        let pair = &self.both_pairs(Family::V4)[network];
        let row = self.checks.ping(String::new(), 56, pair, None)?;
        let mut frames = listener.frames()?;
        let receiver = self.topology.plan().host_address(1);
        frames.retain(|frame| row.passed && has_destination(frame, receiver));
        frames.truncate(MAX_INJECTED);
        Ok(frames)
    }

    /// Injects frames towards the second host, and returns whether it drops all of them for
    /// `reason`, with a note.
    fn inject(
        &self,
        reason: &str,
        frames: &[Vec<u8>],
        injector: &Injector,
    ) -> Result<(bool, String)> {
        let read_drops = || {
            let drops = self.show(1, "drops")?;
            let entries = drops["drops"].as_array().into_iter().flatten();
            let entries = entries.filter(|drop| drop["reason"] == reason);
            Ok::<_, Error>(entries.filter_map(|drop| drop["count"].as_u64()).sum::<u64>())
        };
        let before = read_drops()?;
        frames.iter().for_each(|frame| injector.send(frame));
        let mut dropped = 0;
        self.checks.cancel.wait_until(POLL_INTERVAL, STEP_TIMEOUT, &mut || {
            dropped = read_drops()? - before;
            Ok(dropped >= frames.len() as u64)
        })?;
        let note = format!("{dropped} of {} frames: {reason}", frames.len());
        Ok((!frames.is_empty() && dropped == frames.len() as u64, note))
    }
}

/// Whether an Ethernet frame has an IPv4 packet for this address.
fn has_destination(frame: &[u8], receiver: IpAddr) -> bool {
    matches!(receiver, IpAddr::V4(v4) if frame.get(30..34) == Some(&v4.octets()))
}

/// Whether an IPv4 underlay frame is UDP, but neither VXLAN nor a keepalive (RFC 3948, 2.3).
fn is_esp_in_udp(frame: &[u8]) -> bool {
    frame.get(PROTOCOL_OFFSET) == Some(&protocol::UDP)
        && frame.len() > SEQUENCE_OFFSET + 4
        && Tunnelled::parse(frame).is_none()
}

/// Whether a frame contains the MAC address that is derived from a container's IPv4 address.
fn contains_mac_of(frame: &[u8], address: IpAddr) -> bool {
    let IpAddr::V4(v4) = address else { return false };
    let mac = [&[0x02, 0x42][..], &v4.octets()].concat();
    frame.windows(mac.len()).any(|window| window == mac)
}
