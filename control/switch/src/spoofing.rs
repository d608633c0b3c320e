//! Finds the endpoints whose packets anti-spoofing drops, from the drop counters of their ports.
//!
//! An ARP or neighbour discovery message that claims another address counts at once. Packets with
//! another source address count only above a rate: a kernel whose IPv6 link-local address does not
//! follow from its MAC address (RFC 7217) sends router solicitations from it for as long as it
//! runs.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};

use dataplane::drops::Reason;
use dataplane::ids::PortId;
use dataplane::time::Tick;
use model::objects::{Endpoint, Model};
use pipelines::drops::{SPOOFED_ARP, SPOOFED_IP, SPOOFED_MAC, SPOOFED_ND};

use crate::plane::{Port, PortOwner, Ports};

/// The endpoints that have had packets dropped by anti-spoofing.
#[derive(Debug, Default)]
pub struct Spoofing {
    records: BTreeMap<PortId, Record>,
    last_sample: Option<Tick>,
}

/// An endpoint that uses an address which is not its own.
#[derive(Debug, Clone)]
pub struct Finding {
    /// The name of the endpoint's container. It is looked up later, and shared between clones so
    /// that all of them see the result.
    pub container: Arc<OnceLock<String>>,
    /// The packets that anti-spoofing has dropped at its port.
    pub packets: u64,
    /// Whether most of those had another source MAC address.
    pub has_other_mac: bool,
    /// Whether the endpoint has `kind = "device"`.
    pub is_device: bool,
    /// Whether it is a LAN port. A host behind it has then claimed an address of the network.
    pub is_lan_port: bool,
    /// Whether it is a guest.
    pub is_guest: bool,
    endpoint: Arc<Endpoint>,
}

#[derive(Debug)]
struct Record {
    endpoint: Arc<Endpoint>,
    container_name: Arc<OnceLock<String>>,
    drops: Drops,
    /// The fill level of a leaky bucket, in seconds. Each packet with a spoofed source adds
    /// `SOLICITATION_SECS`; it drains in real time.
    bucket_secs: u64,
    /// When the port's drops last indicated that the endpoint uses an address which is not its own.
    last_detection: Option<Tick>,
    is_reported: bool,
    is_device: bool,
    is_lan_port: bool,
    is_guest: bool,
}

/// The anti-spoofing counters of a port.
#[derive(Debug, Clone, Copy, Default)]
struct Drops {
    /// The number of dropped ARP and neighbour discovery messages that claimed an address which is
    /// not the endpoint's.
    false_claims: u64,
    /// The number of dropped packets whose source IP or MAC address is not the endpoint's.
    spoofed_sources: u64,
    /// How many of those had another MAC address.
    spoofed_macs: u64,
}

impl Finding {
    /// The endpoint.
    pub fn endpoint(&self) -> &Endpoint {
        &self.endpoint
    }
}

impl Spoofing {
    /// The endpoints that have used another address within the last hour.
    pub fn findings(&self) -> impl Iterator<Item = Finding> {
        self.records.values().filter_map(Record::finding)
    }

    /// The spoofing endpoints that no earlier call has returned.
    pub fn take_unreported(&mut self) -> Vec<Finding> {
        let unreported = self.records.values_mut().filter(|record| !record.is_reported);
        let mark_reported =
            |record: &mut Record| record.finding().inspect(|_| record.is_reported = true);
        unreported.filter_map(mark_reported).collect()
    }

    /// Reads the counters. Call it about once per second.
    pub(crate) fn sample(&mut self, ports: &Ports, model: &Model, now: Tick) {
        // Treat the first interval as infinite: the first sample includes drops from before a hot
        // restart, whose rate is unknown.
        let elapsed_secs = self.last_sample.replace(now).map_or(u32::MAX, |last| last.age(now));
        let mut old_records = std::mem::take(&mut self.records);
        for (id, port) in ports.iter() {
            let (PortOwner::Endpoint(endpoint), drops) = (port.owner(), Drops::of(port)) else {
                continue;
            };
            if drops.total() == 0 {
                continue;
            }
            let is_same_endpoint = |old: &Record| old.endpoint.generation == endpoint.generation;
            let old_record = old_records.remove(id).filter(is_same_endpoint);
            let is_known = old_record.is_some();
            let mut record = old_record.unwrap_or_else(|| Record::new(endpoint));
            record.endpoint = Arc::clone(endpoint);
            record.update(drops, elapsed_secs, now);
            record.is_device = model.is_device_port(endpoint);
            record.is_guest = model.guest(&endpoint.spec.name).is_some();
            let is_lan_port = model.is_lan_port(&endpoint.spec.name);
            let was_lan_port = std::mem::replace(&mut record.is_lan_port, is_lan_port);
            // The earlier drops of a port that has become a LAN port had another cause.
            let is_checked = match model.networks.get(&endpoint.spec.network) {
                Some(network) if is_lan_port => network.spec.anti_spoof,
                _ => model.has_anti_spoof(endpoint),
            };
            if is_known && is_lan_port != was_lan_port || !is_checked {
                record.last_detection = None;
            }
            self.records.insert(*id, record);
        }
    }
}

impl Record {
    fn new(endpoint: &Arc<Endpoint>) -> Self {
        let (container_name, drops, bucket_secs, last_detection, is_reported) = Default::default();
        let endpoint = Arc::clone(endpoint);
        Self {
            endpoint,
            container_name,
            drops,
            bucket_secs,
            last_detection,
            is_reported,
            is_device: false,
            is_lan_port: false,
            is_guest: false,
        }
    }

    fn update(&mut self, drops: Drops, elapsed_secs: u32, now: Tick) {
        let old_drops = std::mem::replace(&mut self.drops, drops);
        let added_secs = drops
            .spoofed_sources
            .saturating_sub(old_drops.spoofed_sources)
            .saturating_mul(SOLICITATION_SECS);
        let level_secs =
            self.bucket_secs.saturating_add(added_secs).saturating_sub(elapsed_secs.into());
        self.bucket_secs = level_secs.min(BUCKET_SECS);
        if drops.false_claims > old_drops.false_claims || level_secs > BUCKET_SECS {
            self.last_detection = Some(now);
        }
        self.last_detection = self.last_detection.filter(|last| last.age(now) <= FINDING_TTL_SECS);
    }

    fn finding(&self) -> Option<Finding> {
        self.last_detection.map(|_| Finding {
            endpoint: Arc::clone(&self.endpoint),
            container: Arc::clone(&self.container_name),
            packets: self.drops.total(),
            has_other_mac: self.drops.spoofed_macs > self.drops.total() / 2,
            is_device: self.is_device,
            is_lan_port: self.is_lan_port,
            is_guest: self.is_guest,
        })
    }
}

impl Drops {
    fn of(port: &Port) -> Self {
        let sum_drops = |reasons: [Reason; 2]| -> u64 {
            let workers = port.counters.iter();
            workers.flat_map(|worker| reasons.map(|reason| worker.drops.of(reason).read())).sum()
        };
        Self {
            false_claims: sum_drops([SPOOFED_ARP, SPOOFED_ND]),
            spoofed_sources: sum_drops([SPOOFED_IP, SPOOFED_MAC]),
            spoofed_macs: port
                .counters
                .iter()
                .map(|worker| worker.drops.of(SPOOFED_MAC).read())
                .sum(),
        }
    }

    fn total(self) -> u64 {
        self.false_claims + self.spoofed_sources
    }
}

/// The interval between router solicitations (RFC 4861, section 10).
const SOLICITATION_SECS: u64 = 4;
/// The capacity of the leaky bucket, in seconds. It holds two dropped packets, so three within two
/// seconds overflow it.
const BUCKET_SECS: u64 = 2 * SOLICITATION_SECS;
/// How long an endpoint is reported as spoofing after the last detection, in seconds.
const FINDING_TTL_SECS: u32 = 3600;
